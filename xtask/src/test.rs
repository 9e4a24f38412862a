//! `cargo xtask test`: the two tiers of tests.
//!
//! The default tier needs only our programs and a few packages. The system tier boots or installs something. A test belongs to it by
//! standing in a module or a binary named `system` (`.config/nextest.toml`).
//!
//! Never: retries a failure, or leaves a test out because time is up. Source: ADR 0061.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::Instant;

use anyhow::Context as _;

use crate::shell::{Shell, beside, seconds};
use crate::{build, chain_kit, conformance, doctests, last_release, package, setup, sim, slowest, tee, variants, workspace};

/// The variable that passes the number of threads to nextest. An argument overrides it.
const THREADS_VARIABLE: &str = "NEXTEST_TEST_THREADS";
/// The variable that names the folder in which emulated TEEs share the digests of executables.
const DIGESTS_VARIABLE: &str = "DSTACK_EMULATOR_DIGESTS";
/// The variable that names an interpreter with the published Python SDK.
const PYTHON_VARIABLE: &str = "DSTACK_SDK_PYTHON";
/// The crate by which tests start our programs.
const PROCESSES: &str = "dstack-processes";

/// Runs the default tier, and with `with_system` the system tier too. Returns summary lines with the duration of each part.
pub(crate) fn all(shell: &Shell, with_system: bool) -> anyhow::Result<Vec<String>> {
    setup::for_tests(shell, with_system)?;
    let mut lines = default_tier(shell)?;
    if with_system {
        lines.extend(system_tier(shell)?);
    }
    Ok(lines)
}

/// Runs the tests of `packages`, or of all, that nextest selects by `filters`.
pub(crate) fn selected(shell: &Shell, with_system: bool, packages: &[String], filters: &[String]) -> anyhow::Result<()> {
    setup::for_tests(shell, with_system)?;
    let mut nextest = nextest(shell)?;
    if with_system {
        nextest.args(["--profile", "system", "--ignore-default-filter"]).envs(prepare_system(shell)?);
    }
    if packages.is_empty() || start_programs(shell, packages)? {
        // With `--package`, cargo would build the programs again with other features, and replace those that the tests start.
        build::programs(shell)?;
        nextest.arg("--workspace").args(packages.iter().flat_map(|name| ["--filterset".to_owned(), format!("package(={name})")]));
    } else {
        nextest.args(packages.iter().flat_map(|name| ["--package", name]));
    }
    nextest.args(filters);
    shell.run(nextest).map(drop)
}

/// It runs without the variables of the system tier, so in CI a test that stands in the wrong tier fails.
fn default_tier(shell: &Shell) -> anyhow::Result<Vec<String>> {
    let mut lines = vec![format!("programs and tests: built, {}", seconds(build::tests(shell)?))];
    let mut nextest = nextest(shell)?;
    // If the SDK cannot be fetched, its own part below says so.
    nextest.envs(conformance::python_sdk(shell).ok().map(|python| (PYTHON_VARIABLE, python)));
    lines.push(run_profile(shell, nextest, "default")?);
    lines.push(match doctests::first(shell.root())? {
        None => "documentation tests: there are none".to_owned(),
        Some(first) => {
            let elapsed = shell.run(shell.cargo(&["test", "--locked", "--doc", "--workspace"]))?;
            format!("documentation tests (the first may be in {}): passed, {}", first.display(), seconds(elapsed))
        }
    });
    // The SDK mostly waits for its cluster, and the simulator never waits.
    let (python, scenarios) = beside(|| conformance::python(shell), || sim::scenarios(shell))?;
    lines.push(python);
    lines.extend(scenarios);
    Ok(lines)
}

/// Runs the system tier alone. The default tier must have built the tests, and [`setup`] installed what both need.
pub(crate) fn system_tier(shell: &Shell) -> anyhow::Result<Vec<String>> {
    let begun = Instant::now();
    let mut nextest = nextest(shell)?;
    nextest.envs(prepare_system(shell)?);
    let mut lines = vec![format!("images, packages and variants of the programs: built, {}", seconds(begun.elapsed()))];
    lines.push(run_profile(shell, nextest, "system")?);
    lines.push(conformance::other_languages(shell)?);
    Ok(lines)
}

/// Builds what the system tier boots, installs or runs beside our programs. Returns the variables that name it to the tests.
fn prepare_system(shell: &Shell) -> anyhow::Result<Vec<(&'static str, PathBuf)>> {
    // These take the paths of the ordinary programs while they are built, so those come last.
    let kit = tee::kit(shell)?;
    last_release::build(shell)?;
    build::rogue(shell)?;
    let node_variants = variants::for_tests(shell)?;
    build::programs(shell)?;

    let mut variables = package::kit::variables(shell, true)?;
    variables.push((variants::VARIABLE, node_variants));
    variables.extend(chain_kit::for_tests(shell)?.map(|kit| (chain_kit::VARIABLE, kit)));
    // The kit and the parts of a node image both need Debian's kernel, so there are both or none.
    if let Some(kit) = kit {
        let parts = tee::node_parts::make(shell, &shell.target().join("debug/dstack-kms"), tee::node_parts::Kernel::Debian)?;
        variables.extend([(tee::KIT_VARIABLE, kit), (tee::node_parts::VARIABLE, parts)]);
        variables.push((tee::systemd::VARIABLE, tee::systemd::have()?));
    }
    Ok(variables)
}

/// Runs all tests of a profile of nextest, prints the slowest, and returns a summary line.
fn run_profile(shell: &Shell, mut nextest: Command, profile: &str) -> anyhow::Result<String> {
    nextest.args(["--workspace", "--profile", profile]);
    let elapsed = shell.run(nextest)?;
    slowest::print(shell, profile)?;
    Ok(format!("{profile} tier of nextest: passed, {}", seconds(elapsed)))
}

/// The command `cargo nextest run`, with an empty folder for digests.
pub(crate) fn nextest(shell: &Shell) -> anyhow::Result<Command> {
    let digests = shell.target().join("digests");
    let _may_be_absent = fs::remove_dir_all(&digests);
    fs::create_dir_all(&digests).with_context(|| format!("cannot make {}", digests.display()))?;

    // Two tests for each core, because a test of processes waits for them about half of the time.
    let threads = std::thread::available_parallelism().map_or(1, usize::from).saturating_mul(2);
    let mut nextest = shell.cargo(&["nextest", "run", "--locked"]);
    nextest.env(THREADS_VARIABLE, threads.to_string()).env(DIGESTS_VARIABLE, digests);
    Ok(nextest)
}

/// Whether the tests of one of `names` start programs of other packages.
fn start_programs(shell: &Shell, names: &[String]) -> anyhow::Result<bool> {
    let mut packages = workspace::packages(shell.root())?;
    packages.retain(|package| names.contains(&package.name));
    Ok(packages.iter().any(|package| package.uses.contains(PROCESSES) || package.tests_use.contains(PROCESSES)))
}
