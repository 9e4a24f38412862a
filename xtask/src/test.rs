//! `cargo xtask test`: nextest, documentation tests, conformance and the stories of the simulator.
//!
//! The programs that tests start are built first. Never: retries a failure.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context as _;

use crate::shell::{Shell, seconds};
use crate::{chain_kit, conformance, doctests, package, setup, sim, tee};

/// Runs the tests and returns summary lines with the duration of each part.
pub(crate) fn run(shell: &Shell, packages: &[String], filters: &[String]) -> anyhow::Result<Vec<String>> {
    setup::for_tests(shell)?;
    // The kit first: its programs have names of others, which are built after it.
    let with_enclave = packages.is_empty() || packages.iter().any(|package| package == TESTKIT);
    let kit = if with_enclave { tee::kit(shell, false)? } else { None };
    let programs = programs(shell, packages.is_empty() || packages.iter().any(|package| package == NODE))?;
    let mut scope = Vec::new();
    for package in packages {
        scope.extend(["--package", package.as_str()]);
    }
    if packages.is_empty() {
        scope.push("--workspace");
    }

    let mut nextest = shell.cargo(&["nextest", "run", "--locked"]);
    nextest.args(&scope).args(filters);
    nextest.envs(variables(shell, kit)?);
    // Packaging takes a while, so a run of single tests leaves it out.
    if with_enclave && filters.is_empty() {
        nextest.envs(package::kit::variables(shell, packages.is_empty())?);
    }
    nextest.envs(chain_kit::for_tests(shell)?.map(|kit| (chain_kit::VARIABLE, kit)));
    nextest.env(THREADS_VARIABLE, threads().to_string());
    let digests = shell.root().join(shell.target()).join("digests");
    let _ = fs::remove_dir_all(&digests);
    fs::create_dir_all(&digests).with_context(|| format!("cannot make {}", digests.display()))?;
    nextest.env(DIGESTS_VARIABLE, digests);
    let units = shell.run(nextest)?;

    let mut lines = vec![format!("programs of the tests: built, {}", seconds(programs)), format!("tests: passed, {}", seconds(units))];
    if filters.is_empty() && packages.is_empty() {
        lines.push(match doctests::first(shell.root())? {
            None => "documentation tests: there are none".to_owned(),
            Some(first) => {
                let mut doctests = shell.cargo(&["test", "--locked", "--doc"]);
                doctests.args(&scope);
                format!("documentation tests (the first may be in {}): passed, {}", first.display(), seconds(shell.run(doctests)?))
            }
        });
        lines.push(conformance::within_tests(shell)?);
        lines.push(format!("stories of the simulator: passed, {}", seconds(sim::run(shell, &["--stories"])?)));
        lines.push(format!("simulated soak, and the cost of a release: passed, {}", seconds(sim::run(shell, &["1", "--story", "soak"])?)));
        lines.push(format!("slice of the kill table: passed, {}", seconds(sim::run(shell, &["--kill-table", "--slice"])?)));
    }
    for line in &lines {
        eprintln!("{line}");
    }
    Ok(lines)
}

/// Runs tests of devices against something real, and prepares what they need.
pub(crate) fn devices(shell: &Shell) -> anyhow::Result<Duration> {
    setup::for_tests(shell)?;
    let kit = tee::kit(shell, true)?;
    programs(shell, true)?;
    let mut nextest = shell.cargo(&["nextest", "run", "--locked", "--workspace", "-E", tee::TESTS]);
    nextest.envs(variables(shell, kit)?);
    shell.run(nextest)
}

/// The variables that name the kit and the parts of a node image. Both need Debian's kernel, so there are both or none.
fn variables(shell: &Shell, kit: Option<PathBuf>) -> anyhow::Result<Vec<(&'static str, PathBuf)>> {
    let Some(kit) = kit else { return Ok(Vec::new()) };
    let parts = tee::node_parts::make(shell, &shell.target().join("debug/dstack-kms"))?;
    Ok(vec![(tee::KIT_VARIABLE, kit), (tee::node_parts::VARIABLE, parts)])
}

/// Runs only the test of the installed packages, and prepares what it needs.
pub(crate) fn installed(shell: &Shell) -> anyhow::Result<Duration> {
    setup::for_tests(shell)?;
    programs(shell, false)?;
    let mut nextest = shell.cargo(&["nextest", "run", "--locked", "--workspace", "--no-capture", "-E", "binary(installed)"]);
    nextest.envs(package::kit::variables(shell, false)?);
    shell.run(nextest)
}

/// Builds what tests start as processes. The node that exports dealers' constants to the memory search, and lies on command, is built
/// first and moved aside, so that the folder of the others never keeps it.
pub(crate) fn programs(shell: &Shell, with_rogue: bool) -> anyhow::Result<Duration> {
    let mut elapsed = Duration::ZERO;
    if with_rogue {
        elapsed += crate::last_release::build(shell)?;
        let feature = format!("{NODE}/insecure-rogue");
        // The whole workspace, so that crates of others have the features that they have in the next build, and are compiled once.
        let build = ["build", "--locked", "--workspace", "--bin", "dstack-kms", "--features", &feature];
        elapsed += shell.run(shell.cargo(&build))?;
        let aside = shell.target().join("insecure-test");
        fs::create_dir_all(&aside).with_context(|| format!("cannot make {}", aside.display()))?;
        let (from, to) = (shell.target().join("debug/dstack-kms"), aside.join("dstack-kms"));
        // A name of its own first: a running program's file cannot be written over.
        let fresh = aside.join("dstack-kms.new");
        fs::copy(&from, &fresh).and_then(|_| fs::rename(&fresh, &to)).with_context(|| format!("cannot copy {}", from.display()))?;
    }
    elapsed += shell.run(shell.cargo(&["build", "--locked", "--workspace", "--bins", "--tests"]))?;
    Ok(elapsed)
}

/// Tests at once: one more than cores, for most tests of clusters wait for others or for time to pass (`.config/nextest.toml`).
fn threads() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from).saturating_add(1)
}

/// The variable that passes the number of threads to nextest. An argument overrides it.
const THREADS_VARIABLE: &str = "NEXTEST_TEST_THREADS";
/// The variable that names the folder in which software TEEs share the digests of executables.
const DIGESTS_VARIABLE: &str = "DSTACK_EMULATOR_DIGESTS";
/// The package of the test with the enclave.
const TESTKIT: &str = "dstack-testkit";
const NODE: &str = "dstack-node";
