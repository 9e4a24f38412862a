//! Parameters of a cluster of processes.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::PathBuf;

use super::device::Device;
#[cfg(doc)]
use super::hosts::Hosts;

/// The server name at which nodes present a certificate without evidence. It does not resolve.
pub const PLAIN_HOST: &str = "plain.kms.test";

/// The platform of an emulated machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MachineKind {
    /// Intel TDX.
    Tdx,
    /// Intel TDX on Google Cloud, for nodes only.
    GcpTdx,
    /// AWS Nitro Enclave.
    Nitro,
}

impl MachineKind {
    /// Its name on command lines and in plans.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Tdx => "tdx",
            Self::GcpTdx => "gcp-tdx",
            Self::Nitro => "nitro",
        }
    }
}

/// The default is three TDX nodes, two operators of whom one suffices, no timelock and two guest machines.
#[derive(Debug, Clone)]
pub struct ClusterSpec {
    /// The number of nodes: 1, or at least 3.
    pub nodes: u16,
    /// The platform of all nodes.
    pub kind: MachineKind,
    /// Whether the machines of nodes have a measurement-bound key; without one a node keeps everything in memory.
    pub platform_key: bool,
    /// Whether nodes have one measurement whatever their build, so that a committed backup can allow the builds to come.
    pub fixed_measurement: bool,
    /// Storage engine.
    pub engine: &'static str,
    /// Operators; each gets a key file.
    pub operators: u8,
    /// Approvals that a change needs.
    pub approvals: u8,
    /// Algorithm of root `ca`, as the plan names it.
    pub ca_algorithm: &'static str,
    /// Seconds between the approval of a change and its effect.
    pub timelock_s: u64,
    /// Machines for workloads, by name.
    pub guests: Vec<(String, MachineKind)>,
    /// Replaces the `dstack-kms` binary.
    pub node_program: Option<PathBuf>,
    /// Replaces the binary on single seats. The genesis document allows these measurements too.
    pub seat_programs: BTreeMap<u16, PathBuf>,
    /// Additional lines of the `[node]` section.
    pub more_config: String,
    /// The `[collateral]` section. By default nothing is fetched, because tests must not contact a vendor.
    pub collateral: String,
    /// DER files of additional software roots, for platforms that the test emulates itself.
    pub more_roots: Vec<PathBuf>,
    /// Whether nodes serve legacy mode too, and apps are registered for it.
    pub dstack: bool,
    /// The loopback address of the nodes. With another than 127.0.0.1, apps may get certificates for 127.0.0.1 and `localhost`.
    pub node_ip: Ipv4Addr,
    /// Whether the genesis document has host names instead of IP addresses; see [`Hosts::possible`].
    pub host_names: bool,
    /// The file of a network namespace and an address in it, for each seat that does not run on loopback.
    pub namespaces: BTreeMap<u16, (PathBuf, Ipv4Addr)>,
    /// Environment of every node.
    pub environment: Vec<(String, String)>,
    /// The directory for all files; a temporary one by default.
    pub dir: Option<PathBuf>,
}

impl ClusterSpec {
    /// The default cluster without the signing roots. It forms and restarts much faster, but serves no legacy mode.
    #[must_use]
    pub fn prf_only() -> Self {
        Self { ca_algorithm: "none", ..Self::default() }
    }

    /// The hosts in the attested server certificate of every node.
    pub(crate) fn node_hosts(&self) -> Vec<String> {
        let name = (self.node_ip == Ipv4Addr::LOCALHOST).then(|| "localhost".to_owned());
        std::iter::once(self.node_ip.to_string()).chain(name).collect()
    }

    /// The hosts that every seat is granted.
    pub(crate) fn granted_hosts(&self) -> Vec<String> {
        let mut hosts = [self.node_hosts(), vec!["kms.test".to_owned(), PLAIN_HOST.to_owned()]].concat();
        hosts.sort_unstable();
        hosts
    }

    /// All software roots that nodes trust.
    pub(crate) fn roots(&self, device: &Device) -> Vec<PathBuf> {
        device.roots().into_iter().chain(self.more_roots.iter().cloned()).collect()
    }
}

impl Default for ClusterSpec {
    fn default() -> Self {
        Self {
            nodes: 3,
            kind: MachineKind::Tdx,
            platform_key: true,
            fixed_measurement: false,
            engine: "redb",
            operators: 2,
            approvals: 1,
            ca_algorithm: "ed25519",
            timelock_s: 0,
            guests: vec![("web".to_owned(), MachineKind::Tdx), ("signer".to_owned(), MachineKind::Nitro)],
            node_program: None,
            seat_programs: BTreeMap::new(),
            more_config: String::new(),
            collateral: "mode = \"pinned\"".to_owned(),
            more_roots: Vec::new(),
            dstack: false,
            node_ip: Ipv4Addr::LOCALHOST,
            host_names: false,
            namespaces: BTreeMap::new(),
            environment: Vec::new(),
            dir: None,
        }
    }
}
