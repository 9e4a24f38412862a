//! Runner of the shell commands in the pages of `docs/`.
//!
//! A block ```` ```sh ```` is run, and a block ```` ```json ```` or ```` ```text ```` right behind it is its standard output; without one
//! it must print nothing there. In an output `…` stands for at least one character, or alone in a JSON string for hex digits. A run of
//! spaces matches any other, and a JSON number any number. Blocks of other kinds are passed over.
//!
//! The blocks of a page share one `sh -eu`, which has our programs on its path and a context file of its own. Whatever they leave running
//! is killed before the function returns. `cargo xtask tidy` finds the calls of these functions, so name pages and sections by literals.
#![expect(clippy::unwrap_used, reason = "only tests call this module, and a panic is their failure")]

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};

use rustix::process::{Pid, Signal, kill_process_group};
use serde_json::Value;

use crate::cluster::Binaries;

/// Timeout of the shell, seconds.
const PATIENCE_S: &str = "480";

/// A fenced block of a page.
#[derive(Debug, Clone)]
pub struct Block {
    /// What follows the opening fence.
    pub kind: String,
    pub text: String,
    /// Whether only blank lines separate it from the block before.
    right_behind: bool,
}

/// Runs the blocks below the heading `## section` of `docs/page` in `dir`, with these variables.
pub fn follow(page: &str, section: &str, dir: &Path, variables: &[(&str, String)]) {
    run(&[(page, section_of(&read(page), section))], dir, variables);
}

/// Runs all blocks of `docs/page` in `dir`, with these variables.
pub fn follow_page(page: &str, dir: &Path, variables: &[(&str, String)]) {
    follow_pages(&[page], dir, variables);
}

/// Runs the blocks of a text that a test has put together.
pub fn follow_text(text: &str, dir: &Path, variables: &[(&str, String)]) {
    run(&[("the test's text", text.to_owned())], dir, variables);
}

/// Runs pages one after another. Each has a shell of its own, so they share files and background processes but no variables.
pub fn follow_pages(pages: &[&str], dir: &Path, variables: &[(&str, String)]) {
    run(&pages.iter().map(|page| (*page, read(page))).collect::<Vec<_>>(), dir, variables);
}

/// The folder `docs/`.
#[must_use]
pub fn folder() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs")
}

/// The text of `docs/page`.
#[must_use]
pub fn read(page: &str) -> String {
    std::fs::read_to_string(folder().join(page)).unwrap_or_else(|error| panic!("{page}: {error}"))
}

/// The fenced blocks of a text, without the indentation of their fences.
#[must_use]
pub fn blocks(text: &str) -> Vec<Block> {
    let (mut found, mut right_behind) = (Vec::new(), false);
    let mut lines = text.lines();
    while let Some(line) = lines.next() {
        let Some((indent, kind)) = line.split_once("```").filter(|(indent, _)| indent.trim().is_empty()) else {
            right_behind &= line.trim().is_empty();
            continue;
        };
        let body = lines.by_ref().take_while(|line| line.trim() != "```");
        let text = body.flat_map(|line| [line.strip_prefix(indent).unwrap_or(line), "\n"]).collect();
        found.push(Block { kind: kind.to_owned(), text, right_behind });
        right_behind = true;
    }
    found
}

fn section_of(text: &str, title: &str) -> String {
    let after = text.split_once(&format!("\n## {title}\n")).unwrap_or_else(|| panic!("no section {title}")).1;
    after.split("\n## ").next().unwrap().to_owned()
}

/// The command blocks of a text, each with its expected output.
fn steps(text: &str) -> Vec<(String, Option<Block>)> {
    let mut found = Vec::new();
    let mut blocks = blocks(text).into_iter().peekable();
    while let Some(block) = blocks.next() {
        if block.kind == "sh" {
            found.push((block.text, blocks.next_if(|next| next.right_behind && ["json", "text"].contains(&next.kind.as_str()))));
        }
    }
    found
}

fn run(texts: &[(&str, String)], dir: &Path, variables: &[(&str, String)]) {
    let scratch = tempfile::tempdir().unwrap();
    let stem = |number: usize| format!("{}/{number}", scratch.path().display());
    let (mut script, mut all) = (String::from("set -eu\n"), Vec::new());
    for (page, text) in texts {
        let steps = steps(text);
        assert!(!steps.is_empty(), "{page} has lost its commands");
        script.push_str("(\n");
        for (commands, answer) in steps {
            let stem = stem(all.len());
            let _ = write!(script, "{{\n{commands}}} > '{stem}.out' 2> '{stem}.err'\n: > '{stem}.done'\n");
            all.push((page, commands, answer));
        }
        script.push_str(")\n");
    }
    let status = shell(&script, scratch.path(), dir, variables);
    let mut faults = String::new();
    for (number, (page, commands, answer)) in all.iter().enumerate() {
        let file = |end: &str| std::fs::read_to_string(format!("{}.{end}", stem(number)));
        let (out, err, done) = (file("out").unwrap_or_default(), file("err").unwrap_or_default(), file("done").is_ok());
        if let Err(fault) = if done { compare(answer.as_ref(), &out) } else { Err(format!("failed ({status})")) } {
            let _ = write!(faults, "\n── {page}: {fault}\n{commands}── printed\n{out}── and as errors\n{err}");
        }
        if !done {
            break;
        }
    }
    assert!(faults.is_empty() && status.success(), "{faults}");
}

fn shell(script: &str, scratch: &Path, dir: &Path, variables: &[(&str, String)]) -> ExitStatus {
    std::fs::write(scratch.join("script"), script).unwrap();
    let inherited = std::env::var_os("PATH").unwrap_or_default();
    let ours = Binaries::find().ok().map(|binaries| binaries.folder().to_owned());
    let mut command = Command::new("timeout");
    command.args([PATIENCE_S, "sh"]).arg(scratch.join("script")).current_dir(dir).stdin(Stdio::null()).process_group(0);
    command.env("PATH", std::env::join_paths(ours.into_iter().chain(std::env::split_paths(&inherited))).unwrap());
    command.env("DSTACK_CONTEXT", scratch.join("context.toml")).env_remove("DSTACK_GENESIS").env_remove("DSTACK_KEY");
    let mut child = command.envs(variables.iter().map(|(name, value)| (name, value))).spawn().unwrap();
    let status = child.wait().unwrap();
    // An error only says that nothing was left.
    let _ = kill_process_group(Pid::from_child(&child), Signal::KILL);
    status
}

fn compare(answer: Option<&Block>, out: &str) -> Result<(), String> {
    match answer {
        None if out.is_empty() => Ok(()),
        None => Err("prints what the page does not show".to_owned()),
        Some(Block { kind, text, .. }) if kind == "json" => {
            let expected = serde_json::from_str(text).map_err(|error| format!("{error} in the page"))?;
            same(&expected, &serde_json::from_str(out).map_err(|error| error.to_string())?, "answer")
        }
        Some(Block { text, .. }) if matches(&squeezed(text), &squeezed(out)) => Ok(()),
        Some(Block { text, .. }) => Err(format!("the page says\n{text}── of")),
    }
}

/// Same members, same kinds, same constants.
fn same(expected: &Value, got: &Value, place: &str) -> Result<(), String> {
    match (expected, got) {
        (Value::Object(left), Value::Object(right)) => {
            let names = |object: &serde_json::Map<String, Value>| object.keys().cloned().collect::<BTreeSet<_>>();
            if names(left) != names(right) {
                return Err(format!("{place} has the members {:?}, the page says {:?}", names(right), names(left)));
            }
            left.iter().try_for_each(|(name, value)| same(value, right.get(name).unwrap(), &format!("{place}.{name}")))
        }
        (Value::Array(left), Value::Array(right)) if left.len() == right.len() => {
            left.iter().zip(right).try_for_each(|(left, right)| same(left, right, &format!("{place}[]")))
        }
        (Value::String(left), Value::String(right)) if left == "…" => {
            let is_hex = !right.is_empty() && right.len() % 2 == 0 && right.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
            if is_hex { Ok(()) } else { Err(format!("{place} is no hex: {right:?}")) }
        }
        (Value::String(left), Value::String(right)) if matches(left, right) => Ok(()),
        (Value::Number(left), Value::Number(right)) if left.is_u64() == right.is_u64() => Ok(()),
        (left, right) if left == right => Ok(()),
        (left, right) => Err(format!("{place} is {right}, the page says {left}")),
    }
}

/// The text with one space between words, since the width of a table's columns varies.
fn squeezed(text: &str) -> String {
    text.trim_end().lines().map(|line| line.split_whitespace().collect::<Vec<_>>().join(" ")).collect::<Vec<_>>().join("\n")
}

/// `…` stands for one character and more.
fn matches(pattern: &str, text: &str) -> bool {
    fn behind_one(text: &str) -> Option<&str> {
        text.strip_prefix(|_: char| true)
    }
    let mut parts = pattern.split('…');
    let (Some(first), Some(last)) = (parts.next(), parts.next_back()) else { return pattern == text };
    // The earliest place of each part leaves the most room for the others.
    let rest = text.strip_prefix(first).and_then(|rest| parts.try_fold(rest, |rest, part| Some(behind_one(rest)?.split_once(part)?.1)));
    rest.and_then(behind_one).is_some_and(|rest| rest.ends_with(last))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn passes(texts: &[&str]) -> bool {
        let (dir, texts) = (tempfile::tempdir().unwrap(), texts.iter().map(|text| ("page", (*text).to_owned())).collect::<Vec<_>>());
        std::panic::catch_unwind(|| run(&texts, dir.path(), &[])).is_ok()
    }

    #[test]
    fn a_page_passes_only_if_its_commands_succeed_and_print_what_it_shows() {
        assert!(passes(&[
            "```sh\nA=1; cd /\n```\n```toml\nfalse\n```\n- x\n  ```sh\n  echo \"$A  2\"\n  ```\n\n  ```text\n  1 …\n  ```\n"
        ]));
        assert!(passes(&["```sh\n: > file\n```\n", "```sh\ntest -e file\n```\nand\n```text\nno output\n```\n"]));
        assert!(!passes(&["```sh\nfalse\ntrue\n```\n"]));
        assert!(!passes(&["```sh\necho a\n```\n"]));
        assert!(!passes(&["```sh\necho a\n```\n```text\nb\n```\n"]));
        assert!(!passes(&["```sh\nA=1\n```\n", "```sh\n: $A\n```\n"]));
        assert!(!passes(&["no commands"]));
        assert_eq!(section_of("x\n## One\na\n## Two\nb\n", "One"), "a");
    }

    #[test]
    fn an_answer_that_differs_is_noticed() {
        let page: Value = serde_json::json!({"a": "…", "b": [true, "x…z"], "n": 7});
        let right = serde_json::json!({"a": "00ff", "b": [true, "xyz"], "n": 8});
        assert_eq!(same(&page, &right, ""), Ok(()));
        for (at, value) in [("/a", "00f".into()), ("/a", "".into()), ("/b/0", false.into()), ("/b/1", "xz".into()), ("/n", "7".into())] {
            let mut wrong = right.clone();
            *wrong.pointer_mut(at).unwrap() = value;
            assert!(same(&page, &wrong, "").is_err(), "{at}");
        }
        let mut more = right.clone();
        more.as_object_mut().unwrap().insert("c".to_owned(), 1.into());
        assert!(same(&page, &more, "").is_err() && same(&more, &right, "").is_err());
        assert!(
            matches("a…b…", "axbx") && matches("a…b", "abb") && !matches("a…b…", "axb") && !matches("a…b", "ab") && !matches("a", "ab")
        );
    }
}
