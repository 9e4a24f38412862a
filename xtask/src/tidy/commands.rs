//! Check that a test runs every command block of the site.
//!
//! Owns: the list of blocks that cannot run. A block counts as run if a test names its page, or its section, in a call of
//! `dstack_fixtures::pages`.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use crate::docs::{Token, tokens};
use crate::tidy::files;

/// A test gives these blocks' command lines to the argument parsers of our programs.
const NEEDS_TEE: &str = "sh needs-tee";
/// A test gives these blocks' command lines to the parser of the cloud's own tool.
const NEEDS_CLOUD: &str = "sh needs-cloud";
/// A test below gives these blocks' `cargo xtask` lines to our own argument parser.
const REPOSITORY: &str = "sh repository";

/// The blocks that no test runs: page, section and kind. A row stands for one block.
const EXEMPT: &[(&str, &str, &str)] = &[
    // They need a guest with its disk, a gateway, an enclave's vsock, or hardware.
    ("agent.md", "`dstack-util setup`", NEEDS_TEE),
    ("agent.md", "Other subcommands", NEEDS_TEE),
    ("agent.md", "In a Nitro enclave", NEEDS_TEE),
    ("checked.md", "If you have real hardware", NEEDS_TEE),
    ("clouds.md", "On AWS", NEEDS_CLOUD),
    // They build the workspace, and run for minutes.
    ("adr/0001-storage-engine.md", "Trials", REPOSITORY),
    ("chaos.md", "", REPOSITORY),
    ("simulation.md", "", REPOSITORY),
    ("style.md", "14. Dev loop", REPOSITORY),
];

/// Kinds under which commands would escape the runner.
const OTHER_SHELLS: &[&str] = &["sh", "bash", "zsh", "fish", "shell", "console"];
/// Beginnings of lines that are commands, in a block without a kind.
const COMMANDS: &[&str] = &["$ ", "dstack ", "dstack-", "cargo ", "curl ", "sudo ", "systemctl "];

/// Pages that tests run, each with a section or as a whole.
type Followed = BTreeSet<(String, Option<String>)>;

/// All findings below `root`.
pub(crate) fn check(root: &Path) -> anyhow::Result<Vec<String>> {
    let mut followed = Followed::new();
    for file in files::sources(root)?.iter().filter(|file| file.iter().any(|part| part == "tests")) {
        followed.extend(calls(&fs::read_to_string(root.join(file))?));
    }
    let (docs, mut exempt, mut findings) = (root.join("docs"), EXEMPT.to_vec(), Vec::new());
    for page in files::all(&docs)?.iter().filter(|page| page.extension().is_some_and(|end| end == "md")) {
        findings.extend(page_findings(&page.to_string_lossy(), &fs::read_to_string(docs.join(page))?, &followed, &mut exempt));
    }
    findings.extend(exempt.iter().map(|(page, section, kind)| format!("{}: {page} has no block `{kind}` in \"{section}\"", file!())));
    Ok(findings)
}

/// What the calls of `follow`, `follow_page` and `follow_pages` in a source file name.
fn calls(source: &str) -> Followed {
    let code: Vec<&str> = source.lines().filter(|line| !line.trim_start().starts_with("//")).collect();
    let mut followed = Followed::new();
    for call in code.join("\n").split("follow").skip(1) {
        let Some((function, arguments)) = call.split_once('(') else { continue };
        let mut texts = tokens(arguments).into_iter().map_while(|token| Token::quoted(token).ok());
        match function {
            "" => followed.extend(texts.next().zip(texts.next().map(Some))),
            "_page" | "_pages" => followed.extend(texts.map(|page| (page, None))),
            _ => {}
        }
    }
    followed
}

/// Takes the rows that it uses out of `exempt`.
fn page_findings(page: &str, text: &str, followed: &Followed, exempt: &mut Vec<(&str, &str, &str)>) -> Vec<String> {
    let (mut findings, mut section) = (Vec::new(), "");
    let mut lines = (1_u32..).zip(text.lines());
    while let Some((number, line)) = lines.next() {
        section = line.strip_prefix("## ").unwrap_or(section);
        let Some(kind) = line.trim_start().strip_prefix("```") else { continue };
        let body: Vec<&str> = lines.by_ref().map(|(_, line)| line.trim()).take_while(|line| *line != "```").collect();
        let fault = if kind == "sh" {
            let is_run = [None, Some(section.to_owned())].into_iter().any(|part| followed.contains(&(page.to_owned(), part)));
            (!is_run).then(|| "no test runs this block; name its page in a call of `dstack_fixtures::pages`".to_owned())
        } else if let Some(row) = exempt.iter().position(|row| *row == (page, section, kind)) {
            exempt.remove(row);
            None
        } else {
            let is_shell = kind.split([' ', ',']).next().is_some_and(|language| OTHER_SHELLS.contains(&language));
            let has_commands = kind.is_empty() && body.iter().any(|line| COMMANDS.iter().any(|command| line.starts_with(command)));
            (is_shell || has_commands).then(|| format!("commands need a block `sh` that a test runs, or a row in {}", file!()))
        };
        findings.extend(fault.map(|fault| format!("docs/{page}:{number}: {fault}")));
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_commands_that_nothing_runs() {
        let followed = calls("follow(\"a.md\", \"One\", dir);\n// follow_page(\"a.md\", dir);\nfollow_pages(&[\"b.md\",\n\"c.md\"], dir);");
        let count = |page: &str, text: &str| page_findings(page, text, &followed, &mut vec![("a.md", "Two", REPOSITORY)]).len();
        let two_sections = "## One\n```sh\n## x\n```\n```sh\n```\n## Two\n  ```sh\n  ```\n```toml\n```\n";
        assert_eq!(["a.md", "c.md", "d.md"].map(|page| count(page, two_sections)), [1, 0, 3]);
        for disguised in ["```bash\n```", "```sh needs-tee\n```", "```\ndstack version\n```"] {
            assert_eq!(count("c.md", disguised), 1, "{disguised}");
        }
        let listed = "## Two\n```sh repository\ncargo xtask tidy # rules\n```\n";
        assert_eq!([listed, &listed.repeat(2)].map(|text| count("a.md", text)), [0, 1]);
    }

    #[test]
    fn the_exempt_lines_of_this_program_are_accepted_by_its_parser() {
        use clap::Parser as _;
        let docs = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs");
        let text: String = EXEMPT.iter().map(|(page, ..)| fs::read_to_string(docs.join(page)).unwrap()).collect();
        let lines: Vec<&str> = text.lines().filter(|line| line.starts_with("cargo xtask ")).collect();
        assert!(!lines.is_empty());
        for line in lines {
            assert!(crate::Arguments::try_parse_from(line.split_whitespace().skip(1).take_while(|word| *word != "#")).is_ok(), "{line}");
        }
    }
}
