//! The programs of the last release, which the tests run beside this build.
//!
//! The file `LAST_RELEASE` names its commit. Source: ADR 0058.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};

use crate::build::variant;
use crate::cache::key;
use crate::shell::{Shell, is_ci};

const PROGRAMS: [&str; 2] = ["dstack-kms", "dstack"];
/// Begins the profiles, which end the workspace's manifest.
const PROFILES: &str = "\n[profile.dev]\n";
/// The line of the manifest with this build's version.
pub(crate) const OWN_VERSION: &str = concat!("\nversion = \"", env!("CARGO_PKG_VERSION"), "\"");

/// Builds them into `target/last-release` unless they are there, and returns that folder. Outside CI, a checkout without the commit
/// gives `None`. The build removes the programs of the same names from `target/debug`.
pub(crate) fn build(shell: &Shell) -> anyhow::Result<Option<PathBuf>> {
    let commit = fs::read_to_string(shell.root().join("LAST_RELEASE")).context("cannot read LAST_RELEASE")?.trim().to_owned();
    let target = shell.root().join(shell.target());
    let (folder, stamp) = (target.join("last-release"), target.join("last-release/inputs"));
    let ours = fs::read_to_string(shell.root().join("Cargo.toml"))?;
    let (_, profiles) = ours.split_once(PROFILES).context("Cargo.toml has no dev profile")?;
    let inputs = key(&[&commit]);
    if fs::read_to_string(&stamp).is_ok_and(|built| built == inputs) {
        return Ok(Some(folder));
    }
    if !shell.works(shell.command("git", &["cat-file", "-e", &format!("{commit}^{{commit}}")])) {
        ensure!(!is_ci(), "the last release, {commit}, is not in this checkout; fetch the whole history");
        eprintln!("the last release, {commit}, is not in this checkout, so the tests of upgrades are skipped");
        return Ok(None);
    }
    let tree = unpack(shell, &commit, &folder)?;
    // Cargo tells its crates from ours by their version. With our profiles, it shares those others whose features are the same.
    let theirs = fs::read_to_string(tree.join("Cargo.toml"))?;
    ensure!(!theirs.contains(OWN_VERSION), "raise the version in Cargo.toml after a release");
    let (packages, _) = theirs.split_once(PROFILES).context("the last release has no dev profile")?;
    fs::write(tree.join("Cargo.toml"), [packages, PROFILES, profiles].concat())?;
    let mut build = shell.cargo(&["build", "--locked", "--workspace"]);
    build.current_dir(&tree).env("CARGO_TARGET_DIR", &target).env("CARGO_INCREMENTAL", "0");
    variant(shell, build, &PROGRAMS, "last-release")?;
    fs::remove_dir_all(&tree).and_then(|()| fs::write(&stamp, inputs))?;
    Ok(Some(folder))
}

/// Empties `folder`, and returns a tree of `commit` in it whose files are all new to cargo.
pub(crate) fn unpack(shell: &Shell, commit: &str, folder: &Path) -> anyhow::Result<PathBuf> {
    let (tree, archive) = (folder.join("source"), folder.join("source.tar"));
    if folder.exists() {
        fs::remove_dir_all(folder)?;
    }
    fs::create_dir_all(&tree)?;
    shell.run(shell.command("git", &["archive", "--output", &archive.to_string_lossy(), commit]))?;
    shell.run(shell.command("tar", &["--touch", "-xf", &archive.to_string_lossy(), "-C", &tree.to_string_lossy()]))?;
    fs::remove_file(&archive)?;
    Ok(tree)
}
