//! Host names that a test controls.
//!
//! Each process of the cluster runs in its own mount namespace, with a private file bound over `/etc/hosts`. The system's file is not
//! changed. This needs root.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use super::error::ClusterError;

/// Binds both files inside the namespace, then executes the program under the same process id.
const SCRIPT: &str = r#"mount --bind "$1" /etc/hosts && mount --bind "$2" /etc/resolv.conf && shift 2 && exec "$@""#;

/// The cluster's hosts file. Clones refer to the same file.
#[derive(Debug, Clone)]
pub struct Hosts {
    file: PathBuf,
    resolver: PathBuf,
}

impl Hosts {
    /// Whether this process may create mount namespaces.
    #[must_use]
    pub fn possible() -> bool {
        let mut probe = Command::new("unshare");
        let probe = probe.args(["--mount", "mount", "--bind", "/etc/hosts", "/etc/hosts"]).stdout(Stdio::null()).stderr(Stdio::null());
        probe.status().is_ok_and(|status| status.success())
    }

    /// All nodes at 127.0.0.1.
    pub(crate) fn new(dir: &Path, nodes: u16) -> Result<Self, ClusterError> {
        let hosts = Self { file: dir.join("hosts"), resolver: dir.join("resolv.conf") };
        std::fs::write(&hosts.resolver, "nameserver 127.0.0.1\noptions timeout:1 attempts:1\n")
            .map_err(|error| ClusterError::file(&hosts.resolver, error))?;
        let rows: Vec<(u16, &str)> = (1..=nodes).map(|seat| (seat, "127.0.0.1")).collect();
        hosts.set(&rows)?;
        Ok(hosts)
    }

    /// A file for one node alone, in which all `nodes` are at `address`.
    pub(crate) fn for_node(&self, seat: u16, nodes: u16, address: &str) -> Result<Self, ClusterError> {
        let hosts = Self { file: self.file.with_extension(seat.to_string()), ..self.clone() };
        hosts.set(&(1..=nodes).map(|seat| (seat, address)).collect::<Vec<_>>()).map(|()| hosts)
    }

    #[must_use]
    pub fn name(seat: u16) -> String {
        format!("node-{seat}.test")
    }

    /// Replaces all entries, keeping their order. A seat may have several addresses or none.
    pub fn set(&self, rows: &[(u16, &str)]) -> Result<(), ClusterError> {
        let rows: String = rows.iter().map(|(seat, address)| format!("{address} {}\n", Self::name(*seat))).collect();
        // The file is rewritten in place, because a bind mount follows the inode and not the name.
        std::fs::write(&self.file, format!("127.0.0.1 localhost\n{rows}")).map_err(|error| ClusterError::file(&self.file, error))
    }

    /// A command of `program` that resolves these names; its arguments follow.
    pub(crate) fn command(hosts: Option<&Self>, program: &Path) -> Command {
        let Some(hosts) = hosts else { return Command::new(program) };
        let mut command = Command::new("unshare");
        command.args(["--mount", "sh", "-c", SCRIPT, "sh"]).arg(&hosts.file).arg(&hosts.resolver).arg(program);
        command
    }
}
