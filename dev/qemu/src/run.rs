//! A Nitro enclave under QEMU.

use std::fs;
use std::io::{Read as _, Write as _};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use dstack_deploy::nitro::Identity;
use dstack_deploy::nitro::eif::Image;
use dstack_init::plan::{FILES_PORT, HEARTBEAT_PORT};
use dstack_runtime::clock::{Clock as _, SystemClock};

use super::kit::Kit;
use super::parent::{Parent, vsock};
use super::report::Report;
use dstack_emulator::nitro::EnclaveHost;
use dstack_processes::{ClusterError, Process, until};

/// Timeout from power-on to power-off. A run takes ten seconds on an idle host.
const RUNNING: Duration = Duration::from_secs(240);
const MEMORY_MIB: u64 = 512;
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
    let parent = Parent::start(kit, forwarder, dir, enclave.allowed, &[])?;
    let Running { mut machine, _parent } = Running::start(kit, parent, &file, MEMORY_MIB, enclave.host, dir)?;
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

/// An enclave and its parent. They end when this is dropped.
pub struct Running {
    /// QEMU, whose log is the console.
    pub machine: Process,
    _parent: Parent,
}

impl Running {
    /// Boots the enclave image in `dist`, and publishes its ports on 127.0.0.1. `dir` is an empty folder with a short path.
    pub fn of_build(kit: &Kit, forwarder: &Path, dist: &Path, host: &EnclaveHost, dir: &Path) -> Result<Self, ClusterError> {
        let path = dist.join(dstack_deploy::IDENTITY_FILE);
        let identity: serde_json::Value = serde_json::from_slice(&super::kit::read(&path)?).unwrap_or_default();
        let identity = identity.get("nitro").and_then(|nitro| serde_json::from_value::<Identity>(nitro.clone()).ok());
        let identity = identity.ok_or_else(|| ClusterError::file(&path, "no build for the target nitro"))?;
        let vsock = vsock(dir).display().to_string();
        let mut more = vec![format!("--share=unix:{vsock}_{FILES_PORT}={}", dist.join("cluster").display())];
        for (address, port) in &identity.publish {
            more.push(format!("--publish=tcp:127.0.0.1:{}=unix:{vsock}:{port}", address.rsplit(':').next().unwrap_or_default()));
        }
        let parent = Parent::start(kit, forwarder, dir, &Vec::from_iter(identity.allow), &more)?;
        // nitro-cli answers the heartbeat on AWS.
        let heartbeat = UnixListener::bind(format!("{vsock}_{HEARTBEAT_PORT}")).map_err(|error| ClusterError::file(dir, error))?;
        std::thread::spawn(move || {
            let (mut stream, mut byte) = (heartbeat.accept()?.0, [0]);
            stream.read_exact(&mut byte).and_then(|()| stream.write_all(&byte)).and_then(|()| stream.read(&mut byte))
        });
        Self::start(kit, parent, &dist.join("nitro/app.eif"), identity.memory_mib, host, dir)
    }

    fn start(kit: &Kit, parent: Parent, image: &Path, memory_mib: u64, host: &EnclaveHost, dir: &Path) -> Result<Self, ClusterError> {
        let signing = host.signing_files(dir, SystemClock::new().now().0).map_err(|error| ClusterError::file(dir, error))?;
        let mut command = Command::new(kit.path("qemu-system-x86_64")?);
        let machine = format!(
            "nitro-enclave,vsock=c,rtc=on,id={},parent-role=arn:aws:iam::123456789012:role/test,parent-id={PARENT_ID}",
            host.module_id()
        );
        // KVM is not used, because nested virtualization may be unable to run this machine.
        command.args(["-M", &machine, "-accel", "tcg", "-cpu", "max", "-m", &format!("{memory_mib}M"), "-nographic", "-no-reboot"]);
        command.arg("-kernel").arg(image).arg("-L").arg(kit.firmware()).arg("-chardev").arg(parent.channel());
        // QEMU leaves copies of the kernel and the ramdisk there if it is killed.
        command.envs(signing).env("TMPDIR", dir);
        Ok(Self { machine: Process::spawn("enclave", &command, &dir.join("console.log"))?, _parent: parent })
    }
}
