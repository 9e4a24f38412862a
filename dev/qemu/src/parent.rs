//! The host side of a QEMU guest: the forwarder to the nodes, and the vsock daemon.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use dstack_init::plan::PROXY_PORT;

use super::kit::Kit;
use dstack_processes::{ClusterError, Process, until};

/// Time for each process to start listening.
const STARTING: Duration = Duration::from_secs(20);

/// Both processes end when this is dropped.
pub(super) struct Parent {
    _forwarder: Process,
    _device: Process,
    socket: PathBuf,
}

impl Parent {
    /// Starts both, with sockets and logs in `dir`. The guest may connect to each `host:port` in `allowed`. `more` are further
    /// arguments of the forwarder.
    pub(super) fn start(kit: &Kit, forwarder: &Path, dir: &Path, allowed: &[String], more: &[String]) -> Result<Self, ClusterError> {
        let (socket, vsock) = (dir.join("device.sock"), vsock(dir));
        let mut command = Command::new(forwarder);
        command.args(["forward", "--listen", &format!("unix:{}_{PROXY_PORT}", vsock.display()), "--allow", &allowed.join(",")]);
        let mut parent = Process::spawn("forwarder", command.args(more), &dir.join("forwarder.log"))?;
        until("the forwarder to listen", STARTING, || {
            parent.check_running()?;
            let is_up = parent.log_text().contains("listening at");
            if is_up { Ok(()) } else { Err(ClusterError::unexpected("forwarder", "not up")) }
        })?;

        let mut command = Command::new(kit.path("vhost-device-vsock")?);
        command.args(["--vm", &format!("guest-cid=4,socket={},uds-path={}", socket.display(), vsock.display())]);
        let mut device = Process::spawn("vsock device", &command, &dir.join("device.log"))?;
        until("the vsock device", STARTING, || {
            device.check_running()?;
            if socket.exists() { Ok(()) } else { Err(ClusterError::unexpected("vsock device", "no socket yet")) }
        })?;
        Ok(Self { _forwarder: parent, _device: device, socket })
    }

    /// The `-chardev` argument, with id `c`, that connects QEMU to the vsock daemon.
    pub(super) fn channel(&self) -> String {
        format!("socket,id=c,path={}", self.socket.display())
    }
}

/// The vsock's base path: port `P` of the parent is the socket `<path>_P`; the machine's own ports are behind the path itself.
pub(super) fn vsock(dir: &Path) -> PathBuf {
    dir.join("vsock")
}
