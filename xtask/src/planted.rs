//! `cargo xtask sim --planted`: known bugs that the simulator must find.
//!
//! A bug is a unified diff in `chaos/sim/planted`, below a header. A hunk applies where its old lines occur exactly once in the file,
//! whatever their numbers. Never: changes the working tree; bugs are planted in a copy. Source: docs/simulation.md.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use serde_json::Value;

use crate::shell::Shell;
use crate::{setup, sim, tidy};

const SEEDS_MAX: usize = 500;
const CAUGHT_MIN: usize = 20;
/// Optimizing the simulator's own crate again for each patch takes longer than the seeds that it would speed up.
const BUILD_FLAGS: [&str; 3] = ["--quiet", "--config", "profile.dev.package.dstack-sim.opt-level=0"];

struct Bug {
    number: u32,
    title: String,
    source: String,
    /// The kind of drawn runs to search, or `story` if none has what the bug needs.
    world: String,
    /// A story that must fail too.
    story: Option<String>,
    /// The text of each changed file, without and with the bug.
    files: BTreeMap<PathBuf, (String, String)>,
}

/// Checks that every patch applies, and returns a summary line.
pub(crate) fn check(shell: &Shell) -> anyhow::Result<String> {
    Ok(format!("planted bugs: {} patches apply", bugs(shell.root())?.len()))
}

/// Plants the bugs with these numbers, or all, and prints the table. Each bug that is named must be caught.
pub(crate) fn run(shell: &Shell, numbers: &[String]) -> anyhow::Result<()> {
    let mut bugs = bugs(shell.root())?;
    bugs.retain(|bug| numbers.is_empty() || numbers.contains(&bug.number.to_string()));
    ensure!(bugs.len() >= numbers.len(), "not all of {numbers:?} are numbers of patches in chaos/sim/planted");
    // Neighbours then change the same crate, so fewer crates are built again.
    bugs.sort_by(|one, other| one.files.keys().cmp(other.files.keys()));
    setup::for_build(shell)?;
    let folder = shell.root().join(shell.target()).join("planted");
    let (tree, sound, faulty) = (folder.join("tree"), folder.join("sound"), folder.join("faulty"));
    copy_tree(shell.root(), &tree)?;
    // The program is moved away, so that nobody takes it for that of the working tree.
    let build = |to: &Path| anyhow::Ok(fs::rename(sim::build(shell, &tree, &BUILD_FLAGS)?, to)?);
    build(&sound)?;
    let (mut rows, mut caught) = (BTreeMap::new(), 0);
    for Bug { number, title, source, world, story, files } in &bugs {
        files.iter().try_for_each(|(path, (_, planted))| fs::write(tree.join(path), planted))?;
        let built = build(&faulty);
        files.iter().try_for_each(|(path, (original, _))| fs::write(tree.join(path), original))?;
        built.with_context(|| format!("bug {number} does not compile"))?;
        let catches = |arguments: &[&str]| {
            let violation = violations(shell, &faulty, arguments)?.into_iter().next()?;
            violations(shell, &sound, arguments)?.is_empty().then_some(())?;
            eprintln!("bug {number}, seed {}: {violation}", arguments.join(" "));
            Some(format!("{}: {}", violation.get("rule")?, violation.get("name")?.as_str()?))
        };
        // A story may also end at an assertion of its own, without a verdict.
        let passes = |program, story| violations(shell, program, &["1", "--story", story]).is_some_and(|broken| broken.is_empty());
        let fails_story = story.as_deref().is_none_or(|story| passes(&sound, story) && !passes(&faulty, story));
        let found = match (world.as_str(), story) {
            ("story", Some(story)) => catches(&["1", "--story", story]).map(|rule| (rule, 1)),
            _ => search(world, |seed| catches(&[&seed.to_string()])),
        };
        let (rule, seeds) = match found {
            Some((rule, seeds)) if fails_story => {
                caught += 1;
                (rule, seeds)
            }
            Some((_, seeds)) => ("missed by its story".to_owned(), seeds),
            None if fails_story && story.is_some() && world != "story" => ("only by its story".to_owned(), SEEDS_MAX),
            None => ("not caught".to_owned(), if world == "story" { 1 } else { SEEDS_MAX }),
        };
        let row = format!("| {number} | {title} | {source} | {world} | {rule} | {seeds} |");
        eprintln!("{row}");
        rows.insert(number, row);
    }
    println!("| | bug | source | world | rule | seeds needed |\n| --- | --- | --- | --- | --- | --- |");
    rows.values().for_each(|row| println!("{row}"));
    println!("\n{caught} of {} caught within {SEEDS_MAX} seeds each", bugs.len());
    let needed = if numbers.is_empty() { CAUGHT_MIN } else { bugs.len() };
    ensure!(caught >= needed, "at least {needed} planted bugs must be caught");
    Ok(())
}

/// Tries the seeds of `world` in order, on all cores. Returns the first catch and the number of seeds up to it.
fn search(world: &str, catches: impl Fn(u64) -> Option<String> + Sync) -> Option<(String, usize)> {
    let seeds = (1..u64::MAX).filter(|seed| seed.is_multiple_of(4) == (world == "cluster"));
    let (seeds, catches): (Vec<_>, _) = (seeds.zip(1..=SEEDS_MAX).collect(), &catches);
    seeds.chunks(std::thread::available_parallelism().map_or(1, usize::from)).find_map(|chunk| {
        std::thread::scope(|scope| {
            let runs: Vec<_> = chunk.iter().map(|&(seed, count)| scope.spawn(move || Some((catches(seed)?, count)))).collect();
            runs.into_iter().find_map(|run| run.join().ok()?)
        })
    })
}

/// The broken rules of one run; `None` if it ended without a verdict.
fn violations(shell: &Shell, program: &Path, arguments: &[&str]) -> Option<Vec<Value>> {
    let output = shell.command(program, arguments).arg("--json").output().ok()?;
    serde_json::from_slice::<Value>(&output.stdout).ok()?.get("violations")?.as_array().cloned()
}

/// Brings the copy up to date. Its crates get another version, so that cargo keeps them apart from ours and shares all others.
fn copy_tree(root: &Path, tree: &Path) -> anyhow::Result<()> {
    fs::create_dir_all(tree)?;
    let files = tidy::files::all(root)?;
    tidy::files::all(tree)?.iter().filter(|file| !files.contains(file)).try_for_each(|file| fs::remove_file(tree.join(file)))?;
    for file in files {
        let (mut bytes, to) = (fs::read(root.join(&file))?, tree.join(&file));
        if file == Path::new("Cargo.toml") {
            let version = concat!("\nversion = \"", env!("CARGO_PKG_VERSION"));
            bytes = replace_once(&String::from_utf8(bytes)?, version, &format!("{version}-planted"))?.into_bytes();
        }
        if !fs::read(&to).is_ok_and(|old| old == bytes) {
            fs::create_dir_all(to.parent().unwrap_or(tree))?;
            fs::write(to, bytes)?;
        }
    }
    Ok(())
}

fn bugs(root: &Path) -> anyhow::Result<Vec<Bug>> {
    let folder = root.join("chaos/sim/planted");
    let read = |file: &PathBuf| parse(root, &fs::read_to_string(folder.join(file))?).with_context(|| format!("patch {}", file.display()));
    tidy::files::all(&folder)?.iter().map(read).collect()
}

fn parse(root: &Path, patch: &str) -> anyhow::Result<Bug> {
    let mut files = BTreeMap::new();
    for diff in patch.split("\n--- a/").skip(1) {
        let path = diff.lines().next().unwrap_or_default();
        let original = fs::read_to_string(root.join(path)).with_context(|| format!("cannot read {path}"))?;
        let planted = diff.split("\n@@").skip(1).try_fold(original.clone(), |text, hunk| {
            let without = |sign| {
                let lines = hunk.lines().skip(1).filter(|line: &&str| !line.starts_with(sign));
                lines.flat_map(|line| ["\n", line.get(1..).unwrap_or_default()]).chain(["\n"]).collect::<String>()
            };
            replace_once(&text, &without("+"), &without("-")).with_context(|| format!("a hunk no longer applies to {path}"))
        })?;
        files.insert(path.into(), (original, planted));
    }
    let field = |name: &str| {
        let value = patch.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "));
        value.map(str::to_owned).with_context(|| format!("the header lacks `{name}`"))
    };
    let (number, story) = (field("Number")?.parse()?, field("Story").ok());
    Ok(Bug { number, title: field("Title")?, source: field("Source")?, world: field("World")?, story, files })
}

fn replace_once(text: &str, old: &str, new: &str) -> anyhow::Result<String> {
    let count = text.matches(old).count();
    ensure!(count == 1, "these lines occur {count} times:{old}");
    Ok(text.replace(old, new))
}
