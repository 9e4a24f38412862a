//! `dstack run`, and the sample inputs of `dstack build`.

use std::io::{Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::sync::mpsc::RecvTimeoutError;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use dstack_testkit::cluster::Binaries;
use dstack_testkit::qemu::{Kit, Running};
use dstack_testkit::{SoftwareRoots, images};

use crate::interrupt::interruptible;

const NO_KIT: &str = "DSTACK_ENCLAVE_KIT is not set; `cargo xtask kit` prints it";

/// Runs the enclave and copies its console, until a signal comes or the enclave ends.
pub(crate) fn run(dist: PathBuf, roots: PathBuf) -> anyhow::Result<()> {
    interruptible(move |interrupted| {
        let (kit, host) = (Kit::find()?.context(NO_KIT)?, SoftwareRoots::load(&roots)?.enclave_host("qemu")?);
        let dir = tempfile::Builder::new().prefix("dstack-").tempdir()?;
        eprintln!("booting {} on an emulated processor; nothing in it is protected", dist.join("nitro/app.eif").display());
        let mut running = Running::of_build(&kit, &Binaries::find()?.path("dstack-util")?, &dist, &host, dir.path())?;
        let mut console = std::fs::File::open(running.machine.log())?;
        while interrupted.recv_timeout(Duration::from_millis(100)) == Err(RecvTimeoutError::Timeout) {
            let (has_ended, mut text) = (running.machine.ended().is_some(), Vec::new());
            console.read_to_end(&mut text)?;
            // The firmware and the app could otherwise control the terminal.
            text.retain(|byte| *byte == b'\n' || !byte.is_ascii_control());
            std::io::stdout().write_all(&text)?;
            ensure!(!has_ended, "the enclave has ended; its console says why");
        }
        Ok(())
    })
}

pub(crate) fn samples(dir: &Path) -> anyhow::Result<()> {
    let (kit, layout, package) = (Kit::find()?.context(NO_KIT)?, dir.join("images"), dir.join("os.tar.gz"));
    images::sample(&layout)?;
    images::guest_os(&kit.path("vmlinuz")?, &package)?;
    Ok(writeln!(std::io::stdout(), "images={}\nos={}", layout.display(), package.display())?)
}
