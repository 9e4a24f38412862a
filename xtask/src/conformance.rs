//! Conformance tests: dstack's published SDKs, stand-ins for those of 0.6, and the guest examiner (`conformance/README.md`).
//!
//! Owns: fetching the pinned SDKs, each from its own registry, and running the checks with the addresses of a cluster that the
//! testkit starts. Never: changes a line of an SDK.
//!
//! The Rust SDK is a program of its own with a tree of some three hundred crates, so it is built once and kept in the cache folder by
//! the hash of its sources and lock file. The others are unpacked below the target directory.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, bail};

use crate::cache::{Cache, filled, key};
use crate::shell::{Shell, find_program, is_ci, seconds};
use crate::step::Step;
use crate::{build, setup};

const FOLDER: &str = "conformance";

/// Sets up, builds the programs, and runs all checks.
pub(crate) fn alone(shell: &Shell) -> anyhow::Result<()> {
    setup::for_conformance(shell)?;
    build::programs(shell)?;
    run_python(shell)?;
    run_others(shell).map(drop)
}

/// The part of the default tier, which has built the programs. Returns a summary line.
pub(crate) fn python(shell: &Shell) -> anyhow::Result<String> {
    summary("the Python SDK and dstack's guests", run_python(shell))
}

/// The part of the system tier, which has built the programs. Returns a summary line.
pub(crate) fn other_languages(shell: &Shell) -> anyhow::Result<String> {
    summary("the SDKs for JavaScript and Rust", run_others(shell))
}

/// An unavailable SDK is reported as skipped, and is an error in CI.
fn summary(clients: &str, outcome: anyhow::Result<Duration>) -> anyhow::Result<String> {
    match outcome {
        Ok(elapsed) => Ok(format!("conformance with {clients}: passed, {}", seconds(elapsed))),
        Err(cause) if !is_ci() && cause.is::<Unavailable>() => {
            eprintln!("conformance: {cause:#}");
            Ok(format!("conformance with {clients}: SKIPPED ({cause})"))
        }
        Err(cause) => Err(cause),
    }
}

/// An SDK cannot be fetched here.
#[derive(Debug)]
struct Unavailable(&'static str);

impl std::fmt::Display for Unavailable {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "the {} SDK could not be fetched", self.0)
    }
}

fn run_python(shell: &Shell) -> anyhow::Result<Duration> {
    let python = python_sdk(shell).context(Unavailable("Python"))?;
    by_hand(shell)?;
    let all = shell.run(beside_cluster(shell, &python, &[], &[BY_HAND, PYTHON_CHECKS].concat()))?;
    // The server certificate depends on the platform of the nodes and on the algorithm of the root.
    Ok(all + shell.run(beside_cluster(shell, &python, &["--nitro", "--p256"], r#""$PYTHON" "$PY/examiner""#))?)
}

fn run_others(shell: &Shell) -> anyhow::Result<Duration> {
    let python = python_sdk(shell).context(Unavailable("Python"))?;
    let js = js(shell).context(Unavailable("JavaScript"))?;
    let rust = rust(shell).context(Unavailable("Rust"))?;
    by_hand(shell)?;
    let mut checks = beside_cluster(shell, &python, &[], &[BY_HAND, OTHER_CHECKS].concat());
    checks.env("JS", js).env("RUST", rust);
    shell.run(checks)
}

/// A command that runs `script` with the addresses of a new cluster and its agent.
fn beside_cluster(shell: &Shell, python: &Path, options: &[&str], script: &str) -> Command {
    let mut guest = shell.command(shell.target().join("debug/dstack-testkit"), &["guest", "--examples"]);
    guest.arg(shell.root().join("examples")).args(options).args(["--", "sh", "-ec", script]);
    guest.env("PYTHON", python).env("PY", shell.root().join(FOLDER).join("python")).env("WORK", shell.target().join(FOLDER));
    // With `PYTHONOPTIMIZE`, Python would skip every `assert`.
    guest.env("PYTHONDONTWRITEBYTECODE", "1").env_remove("PYTHONOPTIMIZE");
    guest
}

/// Runs the page's lines with the published Python SDK. `same` demands that another SDK prints the same app and key.
const BY_HAND: &str = r#"line=$("$PYTHON" "$WORK/by_hand.py"); test -n "$line"
same() { other=$("$@"); echo "by hand $other"; test "$other" = "$line"; }
"#;
const PYTHON_CHECKS: &str = r#""$PYTHON" "$PY/examiner" --faults; "$PYTHON" "$PY/sealed_files.py"
"$PYTHON" "$PY/check.py"; "$PYTHON" "$PY/sdk-0.6/check.py"
same env PYTHONPATH="$PY/sdk-0.6" "$PYTHON" "$WORK/by_hand.py""#;
const OTHER_CHECKS: &str = r#"node "$JS/check.mjs"; node "$JS/sdk-0.6/check.mjs"; "$RUST"
same node "$JS/by_hand.mjs"
same node "$JS/sdk-0.6/by_hand.mjs""#;

/// The page whose lines for each SDK are run.
const PAGE: &str = "docs/sdks.md";

/// Writes the page's lines for Python and JavaScript to files. Its lines for Rust have to stand in the check, which is built.
fn by_hand(shell: &Shell) -> anyhow::Result<()> {
    let read = |name: &str| fs::read_to_string(shell.root().join(name)).with_context(|| format!("cannot read {name}"));
    let (page, check) = (read(PAGE)?, read("conformance/rust/src/main.rs")?);
    let missing: Vec<&str> = block(&page, "rust")?.lines().filter(|line| !line.starts_with("//") && !check.contains(line)).collect();
    if !missing.is_empty() {
        bail!("{PAGE} shows lines of Rust that conformance/rust/src/main.rs does not run: {}", missing.join("; "));
    }
    let folder = shell.target().join(FOLDER);
    fs::create_dir_all(folder.join("js/sdk-0.6"))?;
    for (kind, name) in [("python", "by_hand.py"), ("js", "js/by_hand.mjs"), ("js", "js/sdk-0.6/by_hand.mjs")] {
        fs::write(folder.join(name), block(&page, kind)?).with_context(|| format!("cannot write {name}"))?;
    }
    Ok(())
}

/// The only block of a kind.
fn block<'a>(page: &'a str, kind: &str) -> anyhow::Result<&'a str> {
    let begin = format!("\n```{kind}\n");
    let mut found = page.split(&begin).skip(1).filter_map(|rest| rest.split_once("```")).map(|(block, _)| block);
    match (found.next(), found.next()) {
        (Some(block), None) => Ok(block),
        (None, _) => bail!("{PAGE} has no block `{kind}`"),
        _ => bail!("{PAGE} has more than one block `{kind}`"),
    }
}

/// The interpreter of an environment that has the SDK.
pub(crate) fn python_sdk(shell: &Shell) -> anyhow::Result<PathBuf> {
    let list = shell.root().join(FOLDER).join("python/requirements.txt");
    let folder = shell.target().join("conformance/python");
    let interpreter = folder.join("bin/python");
    filled(&folder, &[&list], || {
        let python = find_program("python3").context("no python3")?;
        let mut make = shell.command(python, &["-m", "venv"]);
        make.arg(&folder);
        shell.run(make)?;
        let mut install =
            shell.command(&interpreter, &["-m", "pip", "install", "--quiet", "--no-deps", "--disable-pip-version-check", "-r"]);
        install.arg(&list);
        shell.run(install).map(drop)
    })?;
    Ok(interpreter)
}

/// The folder with the checks and the modules that they import.
fn js(shell: &Shell) -> anyhow::Result<PathBuf> {
    let from = shell.root().join(FOLDER).join("js");
    let folder = shell.target().join("conformance/js");
    let lists = ["package.json", "package-lock.json"].map(|name| from.join(name));
    filled(&folder, &[&lists[0], &lists[1]], || {
        for list in &lists {
            fs::copy(list, folder.join(list.file_name().context("a list has a name")?))?;
        }
        let npm = find_program("npm").context("no npm")?;
        // No script of a package runs.
        let mut install = shell.command(npm, &["ci", "--ignore-scripts", "--omit=optional", "--no-audit", "--no-fund"]);
        install.current_dir(&folder);
        shell.run(install).map(drop)
    })?;
    fs::create_dir_all(folder.join("sdk-0.6"))?;
    for name in ["check.mjs", "sdk-0.6/package.json", "sdk-0.6/index.mjs", "sdk-0.6/check.mjs"] {
        fs::copy(from.join(name), folder.join(name)).with_context(|| format!("cannot copy {name}"))?;
    }
    Ok(folder)
}

/// The built check.
fn rust(shell: &Shell) -> anyhow::Result<PathBuf> {
    const NAME: &str = "conformance-rust";
    const PROGRAM: &str = "dstack-conformance";
    let from = shell.root().join(FOLDER).join("rust");
    let read = |name: &str| fs::read_to_string(from.join(name)).with_context(|| format!("cannot read {name} of the Rust check"));
    let key = key(&[&read("Cargo.toml")?, &read("Cargo.lock")?, &read("src/main.rs")?]);
    let cache = Cache::open()?;
    if let Some(entry) = cache.find(NAME, &key) {
        return Ok(entry.join(PROGRAM));
    }
    let workshop = cache.workshop(NAME)?;
    let step = Step::begin("the Rust SDK's check", "about four minutes of processor time", workshop.join("log"));
    let mut build = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    build.args(["build", "--locked", "--manifest-path"]).arg(from.join("Cargo.toml")).arg("--target-dir").arg(workshop.join("target"));
    build.current_dir(&workshop).env_remove("CARGO_TARGET_DIR");
    step.run(&mut build)?;
    step.end();
    let product = workshop.join("product");
    fs::create_dir_all(&product)?;
    fs::copy(workshop.join("target/debug").join(PROGRAM), product.join(PROGRAM)).context("cargo built no check")?;
    Ok(cache.keep(&workshop, &product, NAME, "1", &key)?.join(PROGRAM))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_block_is_found_by_its_kind() {
        let page = "x\n```sh\nno\n```\n```js\nyes\n```\n";
        assert_eq!(block(page, "js").unwrap(), "yes\n");
        assert!(block(page, "rust").is_err() && block(&page.repeat(2), "js").is_err());
    }
}
