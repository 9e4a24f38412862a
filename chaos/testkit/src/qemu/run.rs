//! A Nitro enclave under QEMU.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use dstack_runtime::clock::{Clock as _, SystemClock};

use super::kit::Kit;
use super::parent::{Parent, vsock};
use super::report::Report;
use crate::cluster::{ClusterError, Process, until};
use crate::eif::Image;
use crate::nitro::EnclaveHost;

/// Timeout from power-on to power-off. A run takes ten seconds on an idle host.
const RUNNING: Duration = Duration::from_secs(240);
const MEMORY: &str = "512M";
const PARENT_ID: &str = "i-0123456789abcdef0";

#[derive(Debug)]
pub struct Enclave<'a> {
    pub image: &'a Image,
    /// Signs its documents.
    pub host: &'a EnclaveHost,
    /// `host:port` that its parent lets it connect to.
    pub allowed: &'a [String],
    /// A folder to create. Its path must be short enough for unix sockets.
    pub dir: PathBuf,
}

/// Runs the enclave until it powers off. Fails if its report is incomplete.
pub fn run(kit: &Kit, forwarder: &Path, enclave: &Enclave<'_>) -> Result<Report, ClusterError> {
    run_observed(kit, forwarder, enclave, &mut |_, _| Ok(()))
}

/// Like [`run`], but calls `observe` repeatedly with the vsock path and the console so far. To reach a port of the enclave, connect to that
/// path and send the line `CONNECT PORT`. The first error of `observe` is returned after the run.
pub fn run_observed(
    kit: &Kit,
    forwarder: &Path,
    enclave: &Enclave<'_>,
    observe: &mut dyn FnMut(&Path, &str) -> Result<(), ClusterError>,
) -> Result<Report, ClusterError> {
    let dir = &enclave.dir;
    fs::create_dir(dir).map_err(|error| ClusterError::file(dir, error))?;
    let file = dir.join("image.eif");
    fs::write(&file, enclave.image.to_bytes()).map_err(|error| ClusterError::file(&file, error))?;
    let parent = Parent::start(kit, forwarder, dir, enclave.allowed)?;

    let signing = enclave.host.signing_files(dir, SystemClock::new().now().0).map_err(|error| ClusterError::file(dir, error))?;
    let mut command = Command::new(kit.path("qemu-system-x86_64")?);
    let machine = format!(
        "nitro-enclave,vsock=c,rtc=on,id={},parent-role=arn:aws:iam::123456789012:role/test,parent-id={PARENT_ID}",
        enclave.host.module_id()
    );
    // KVM is not used, because nested virtualization may be unable to run this machine.
    command.args(["-M", &machine, "-accel", "tcg", "-cpu", "max", "-m", MEMORY, "-nographic", "-no-reboot", "-kernel"]).arg(&file);
    command.arg("-L").arg(kit.firmware()).arg("-chardev").arg(parent.channel());
    command.envs(signing);
    let mut machine = Process::spawn("enclave", &command, &dir.join("console.log"))?;
    let mut observed = Ok(());
    let status = until("the end of the enclave", RUNNING, || {
        if observed.is_ok() {
            observed = observe(&vsock(dir), &machine.log_text());
        }
        machine.ended().ok_or_else(|| ClusterError::unexpected("enclave", format!("it runs; its console:\n{}", machine.tail())))
    })?;
    observed?;
    let report = Report::of(machine.log_text());
    if !status.success() || !report.has("end") {
        return Err(ClusterError::unexpected("enclave", format!("{status}; its console:\n{}", report.console)));
    }
    Ok(report)
}
