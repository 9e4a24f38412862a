//! `dstack run`: the enclave image of a build, in QEMU.

use std::io::{Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::sync::mpsc::RecvTimeoutError;
use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use dstack_emulator::SoftwareRoots;
use dstack_processes::Binaries;
use dstack_protocol::Wire as _;
use dstack_protocol::genesis::Genesis;
use dstack_qemu::{Kit, Running};

use crate::interrupt::interruptible;

/// The error of a command that needs the enclave kit and was given none.
pub const NO_KIT: &str = "DSTACK_ENCLAVE_KIT is not set; `cargo xtask kit` prints it";

/// Runs the enclave and copies its console, until a signal comes or the enclave ends.
pub fn run(dist: PathBuf, roots: PathBuf) -> anyhow::Result<()> {
    interruptible(move |interrupted| {
        let (kit, host) = (Kit::find()?.context(NO_KIT)?, trusted_roots(&dist, &roots)?.enclave_host("qemu")?);
        let dir = tempfile::Builder::new().prefix("dstack-").tempdir()?;
        eprintln!(
            "booting {} on an emulated processor; nothing in it is protected, and it has no ACPI or PCI",
            dist.join("nitro/app.eif").display()
        );
        let mut running = Running::of_build(&kit, &Binaries::find()?.path("dstack-util")?, &dist, &host, dir.path())?;
        let (mut console, mut is_escaped) = (std::fs::File::open(running.machine.log())?, false);
        while interrupted.recv_timeout(Duration::from_millis(100)) == Err(RecvTimeoutError::Timeout) {
            let (has_ended, mut text) = (running.machine.ended().is_some(), Vec::new());
            console.read_to_end(&mut text)?;
            // The firmware and the app could otherwise control the terminal.
            text.retain(|byte| {
                let was_escaped = is_escaped;
                is_escaped = *byte == 0x1b || is_escaped && !byte.is_ascii_alphabetic();
                !was_escaped && (*byte == b'\n' || !byte.is_ascii_control())
            });
            std::io::stdout().write_all(&text)?;
            ensure!(
                !has_ended,
                "the enclave has ended; its console says why\ntry: if it got no keys, `dstack app show APP_ID` lists the refusals"
            );
        }
        Ok(())
    })
}

/// Loads the roots, and checks that the cluster of the build accepts enclaves under them.
fn trusted_roots(dist: &Path, roots: &Path) -> anyhow::Result<SoftwareRoots> {
    let genesis = std::fs::read(dist.join("cluster").join("genesis.bin")).ok().and_then(|bytes| Genesis::decode(&bytes).ok());
    let genesis =
        genesis.with_context(|| format!("{} has no enclave\ntry: give the --out of `dstack build --target nitro`", dist.display()))?;
    let loaded =
        SoftwareRoots::load(roots).map_err(|error| anyhow!("{error}\ntry: give the --dir of `dstack-emulator init` as --roots"))?;
    ensure!(
        genesis.software_roots.iter().any(|root| hex::encode(root) == loaded.summary().nitro_root_spki_sha256),
        "the cluster does not trust {}\ntry: form a test cluster whose plan lists it in software_roots",
        roots.join("nitro-root.der").display()
    );
    Ok(loaded)
}
