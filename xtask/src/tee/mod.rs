//! The QEMU kit for device tests: a Nitro enclave with a signing NSM, and a machine with a disk.
//!
//! Owns: building each part once, keeping it in the user's cache folder by version and hash of what made it, putting them together as a
//! kit. Never: writes to the system but by apt-get; uses KVM. About ten minutes of processor time on a machine without the cache.

pub(crate) mod apt;
mod kernel;
pub(crate) mod node_parts;
mod own_kernel;
mod programs;
mod qemu;
pub(crate) mod systemd;
mod vsock;

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};

use crate::cache::Cache;
use crate::setup;
use crate::shell::{Shell, is_ci};

/// Names the kit's folder to tests.
pub(crate) const KIT_VARIABLE: &str = "DSTACK_ENCLAVE_KIT";

/// Returns the kit's folder, or `None` if it is unavailable. The enclave test is then skipped, which CI does not accept.
pub(crate) fn kit(shell: &Shell) -> anyhow::Result<Option<PathBuf>> {
    match make(shell, true) {
        Ok(kit) => Ok(Some(kit)),
        Err(cause) if is_ci() => Err(cause.context("no enclave for the tests")),
        Err(cause) => {
            eprintln!("tee: no enclave for the tests ({cause:#}); its test will be SKIPPED");
            Ok(None)
        }
    }
}

/// Builds the kit and the programs, and prints the variable that names the kit.
pub(crate) fn print_kit(shell: &Shell) -> anyhow::Result<()> {
    setup::for_samples(shell)?;
    let kit = make(shell, true)?;
    // Building the kit has removed the programs of the same names.
    crate::build::programs(shell)?;
    println!("export {KIT_VARIABLE}={}", kit.display());
    Ok(())
}

/// Returns a folder with only the kernel and the programs, which suffice for `dstack build`.
pub(crate) fn parts_of_images(shell: &Shell) -> anyhow::Result<PathBuf> {
    make(shell, false)
}

fn make(shell: &Shell, with_emulator: bool) -> anyhow::Result<PathBuf> {
    if !cfg!(all(target_arch = "x86_64", target_os = "linux")) {
        bail!("the enclave's kernel and programs are built on x86-64 Linux only");
    }
    let cache = Cache::open()?;
    let kernel = kernel::have(shell, &cache)?;
    let emulator = if with_emulator { Some((vsock::have(shell, &cache)?, qemu::have(shell, &cache)?)) } else { None };
    let programs = programs::build(shell)?;

    let kit = shell.target().join(if with_emulator { "enclave-kit" } else { "enclave-parts" });
    if kit.exists() {
        fs::remove_dir_all(&kit).with_context(|| format!("cannot empty {}", kit.display()))?;
    }
    fs::create_dir_all(&kit)?;
    let put = |from: &Path, name: &str| {
        let from = from.join(name);
        from.symlink_metadata().with_context(|| format!("{} is missing", from.display()))?;
        symlink(&from, kit.join(name)).with_context(|| format!("cannot link {name}"))
    };
    if let Some((vsock, qemu)) = emulator {
        put(&vsock, vsock::PROGRAM)?;
        [qemu::PROGRAM, qemu::FIRMWARE].into_iter().try_for_each(|name| put(&qemu, name))?;
    }
    for name in [kernel::KERNEL, kernel::MODULES, kernel::DISK_MODULES] {
        put(&kernel, name)?;
    }
    for name in programs::NAMES {
        put(&programs, name)?;
    }
    Ok(kit)
}
