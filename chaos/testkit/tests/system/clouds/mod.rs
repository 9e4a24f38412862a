//! `dstack build` and `dstack deploy` against real things: an enclave in QEMU, OVMF, a registry, umoci, and the parsers of gcloud, aws and systemd.
//!
//! A test whose kit or Debian package is missing is skipped, except in CI, where it fails.

mod enclave;
mod google;
mod guest_boot;
mod images;
mod node_console;
mod node_image;
mod node_sealing;
mod nodes;
mod secrets;

use std::path::Path;
use std::process::Command;

use dstack_processes::process;
use dstack_qemu::Kit;

#[test]
fn the_demo_builds_for_both_clouds() {
    let Some(kit) = kit().and(std::env::var_os("DSTACK_ENCLAVE_KIT")) else { return };
    let told = process::run(Command::new(env!("CARGO_BIN_EXE_dstack-testkit")).args(["clouds", "--kit"]).arg(kit)).unwrap();
    assert!(told.contains("enclave image "), "{told}");
}

/// Runs a script of `sh -eu` in `dir`, and returns its output.
fn sh(dir: &Path, script: &str) -> String {
    // `cargo xtask test --system` unpacks some programs there.
    let script = format!("PATH=$PATH:/usr/sbin:/sbin:'{}/../tools/bin'\n{script}", env!("CARGO_TARGET_TMPDIR"));
    process::run(Command::new("sh").args(["-euc", &script]).current_dir(dir)).unwrap_or_else(|error| panic!("{error}"))
}

fn is_installed(program: &str) -> bool {
    !sh(Path::new("/"), &format!("command -v {program} || true")).is_empty()
}

/// Whether all `programs` are there. `cargo xtask test --system` installs them.
fn has(programs: &[&str]) -> bool {
    programs.iter().find(|program| !is_installed(program)).inspect(|program| skip(program)).is_none()
}

/// The kit, if the tools that make the samples are there too.
fn kit() -> Option<Kit> {
    let kit = Kit::find().unwrap();
    if kit.is_none() {
        skip("the enclave kit");
    }
    kit.filter(|_| has(&["umoci", "pesign", "sgdisk", "mkfs.vfat", "mcopy"]))
}

fn skip(what: &str) {
    assert!(std::env::var_os("CI").is_none(), "{what} is missing; `cargo xtask test --system` prepares it");
    eprintln!("SKIPPED: {what} is missing; `cargo xtask test --system` prepares it");
}
