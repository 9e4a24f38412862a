//! `cargo xtask bench`.
//!
//! `docs/performance.md` records the figures with their conditions.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context as _;

use crate::shell::{Shell, seconds};
use crate::{last_release, setup};

/// The load generator, and the programs that its clusters need.
const PROGRAMS: [&str; 8] =
    ["dstack-load", "dstack-bench-cluster", "dstack-kms", "dstack-agent", "dstack-util", "dstack", "dstack-emulator", "age-plugin-dstack"];
/// What `bench peers` needs of another commit. The first is ours, and is copied into its tree.
const PEER_PROGRAMS: [&str; 3] = ["dstack-bench-cluster", "dstack-kms", "dstack"];
const BENCH_CLUSTER: &str = "chaos/testkit/src/bin/dstack-bench-cluster.rs";
/// The commit of the committed baseline.
const AGAINST: &str = "f4f5f67";

/// Measures in the release profile. `arguments` are `peers` or `load` with theirs, or else select microbenchmarks.
pub(crate) fn run(shell: &Shell, arguments: &[String]) -> anyhow::Result<()> {
    match arguments {
        [first, scenario @ ..] if first == "load" => {
            setup::for_build(shell)?;
            load(shell, true, scenario)?
        }
        [first, options @ ..] if first == "peers" => {
            let (commit, options) = match options.iter().position(|option| option == "--against") {
                None => (AGAINST, options.to_vec()),
                Some(at) => {
                    let mut rest = options.to_vec();
                    rest.drain(at..options.len().min(at + 2));
                    (options.get(at + 1).context("--against needs a commit")?.as_str(), rest)
                }
            };
            setup::for_build(shell)?;
            let (etcd, against) = (setup::etcd(shell)?, build_commit(shell, commit)?);
            let paths = [format!("--etcd={}", etcd.display()), format!("--against={}", against.display())];
            load(shell, true, &[std::slice::from_ref(first), &paths, &options].concat())?
        }
        filter => {
            let mut micro = shell.cargo(&["bench", "--locked", "--package", "dstack-benches", "--bench", "micro", "--"]);
            micro.args(filter);
            shell.run(micro)?
        }
    };
    Ok(())
}

/// Builds the benchmarks in the dev profile and runs each once, to check that they work.
pub(crate) fn once(shell: &Shell) -> anyhow::Result<String> {
    // The whole workspace, so that features and with them artifacts are those of the tests.
    let micro = shell.run(shell.cargo(&["test", "--locked", "--workspace", "--bench", "micro", "--", "--quiet"]))?;
    Ok(format!("benches: each ran once, {}", seconds(micro + load(shell, false, &["check".to_owned()])?)))
}

fn load(shell: &Shell, is_release: bool, scenario: &[String]) -> anyhow::Result<Duration> {
    let built = if is_release {
        let mut build = shell.cargo(&["build", "--locked", "--workspace", "--release"]);
        build.args(PROGRAMS.iter().flat_map(|name| ["--bin", name]));
        shell.run(build)?
    } else {
        crate::build::programs(shell)?
    };
    let mut load = shell.command(shell.target().join(if is_release { "release" } else { "debug" }).join("dstack-load"), &[]);
    load.args(scenario);
    Ok(built + shell.run(load)?)
}

/// Builds the programs of `commit` unless they are there, and returns their folder. It overwrites ours in `target/release`.
fn build_commit(shell: &Shell, commit: &str) -> anyhow::Result<PathBuf> {
    let hash = shell.read(shell.command("git", &["rev-parse", "--verify", "--end-of-options", &format!("{commit}^{{commit}}")]));
    let (hash, target) =
        (hash.with_context(|| format!("--against {commit}: no commit of this checkout"))?, shell.root().join(shell.target()));
    let folder = target.join("against").join(hash.trim());
    let mut settings: Vec<String> = std::env::vars().map(|(name, value)| format!("{name}={value}")).collect();
    settings.retain(|setting| setting.starts_with("CARGO_PROFILE_RELEASE_") || setting.starts_with("RUSTFLAGS="));
    settings.sort();
    let (stamp, inputs) = (folder.join("inputs"), shell.read(shell.cargo(&["--version"]))? + &settings.join("\n"));
    if fs::read_to_string(&stamp).is_ok_and(|built| built == inputs) {
        return Ok(folder);
    }
    let tree = last_release::unpack(shell, hash.trim(), &folder)?;
    fs::create_dir_all(tree.join("chaos/testkit/src/bin"))?;
    let mut source = fs::read_to_string(shell.root().join(BENCH_CLUSTER))?;
    let mut emulator = "dstack-emulator";
    // In older commits, the emulator and the cluster of processes are parts of the testkit.
    if !tree.join("dev/processes").is_dir() {
        source = source.replace("dstack_processes", "dstack_testkit::cluster");
        emulator = "dstack-testkit";
    }
    fs::write(tree.join(BENCH_CLUSTER), source)?;
    let programs = [PEER_PROGRAMS.as_slice(), &[emulator]].concat();
    // Cargo tells its crates from ours by their version, and then updates only them in the lock file.
    let manifest = fs::read_to_string(tree.join("Cargo.toml"))?;
    fs::write(tree.join("Cargo.toml"), manifest.replacen(last_release::OWN_VERSION, "\nversion = \"0.0.0\"", 1))?;
    let mut build = shell.cargo(&["build", "--release", "--workspace"]);
    build.args(programs.iter().flat_map(|name| ["--bin", name])).current_dir(&tree).env("CARGO_TARGET_DIR", &target);
    shell.run(build)?;
    for program in programs {
        fs::copy(target.join("release").join(program), folder.join(program)).with_context(|| format!("cannot copy {program}"))?;
    }
    fs::remove_dir_all(&tree).and_then(|()| fs::write(&stamp, inputs))?;
    Ok(folder)
}
