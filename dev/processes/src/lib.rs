//! Harness for a cluster of real processes on one machine.
//!
//! Owns: starting the processes, injecting faults, and ending exactly those that it started.
//! Never: builds a binary, ignores an unexpected exit, or accesses a node other than by its listeners, signals and files.
//!
//! - [`ClusterSpec`] → [`Cluster::plan`] (only the device runs) or [`Cluster::start`] (formed, ready and pinned).
//! - [`Node`], [`Device`], [`Agent`] and [`Process`] are the processes. [`Operator`] and [`App`] come from the `dstack` command.
//! - [`until`] waits for a condition.
#![forbid(unsafe_code)]

mod agent;
mod app;
mod binaries;
mod custodians;
mod device;
mod enclave;
mod error;
mod hosts;
pub mod http;
mod membership;
mod node;
mod plan;
mod ports;
pub mod process;
mod recovery;
mod sealed_files;
mod small_disk;
mod spec;
mod wait;

use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::time::Duration;

use serde_json::Value;

pub use agent::{Agent, AgentSpec};
pub use app::{App, emulated_guests};
pub use binaries::Binaries;
pub use custodians::{AGE_RECIPIENT, Custodian};
pub use device::{Device, Machine, measure_executable, value};
pub use enclave::{KeyFetcher, KeyFile};
pub use error::ClusterError;
pub use hosts::Hosts;
pub use membership::SETTLING;
pub use node::Node;
pub use plan::Operator;
pub use ports::free_port;
pub use process::Process;
pub use small_disk::SmallDisk;
pub use spec::{ClusterSpec, MachineKind, PLAIN_HOST};
pub use wait::until;

/// How long a cluster may take to form, and to elect.
pub const FORMING: Duration = Duration::from_secs(60);
/// How long a node may take to end after SIGTERM.
pub const ENDING: Duration = Duration::from_secs(30);

/// A cluster of processes. Ends all of them when dropped.
#[derive(Debug)]
pub struct Cluster {
    /// Nodes by seat, from 1.
    nodes: Vec<Node>,
    pub operators: Vec<Operator>,
    /// The emulated machines.
    pub device: Device,
    /// The machines of the nodes that were added later.
    later_devices: Vec<Device>,
    pub binaries: Binaries,
    /// Cluster id in hex.
    pub cluster_id: String,
    /// Present if [`ClusterSpec::host_names`] is set.
    pub hosts: Option<Hosts>,
    spec: ClusterSpec,
    genesis: PathBuf,
    pin: Option<PathBuf>,
    dir: PathBuf,
    /// Last, so that the files outlive the processes.
    _temporary: Option<tempfile::TempDir>,
}

impl Cluster {
    /// Prepares machines, operator keys, genesis document and configurations, but starts no node.
    pub fn plan(spec: &ClusterSpec) -> Result<Self, ClusterError> {
        let binaries = Binaries::find()?;
        let temporary = match &spec.dir {
            Some(_) => None,
            None => Some(
                tempfile::Builder::new().prefix("dstack-").tempdir().map_err(|error| ClusterError::file("temporary directory", error))?,
            ),
        };
        let dir = temporary.as_ref().map(|dir| dir.path().to_owned()).or_else(|| spec.dir.clone()).unwrap_or_default();
        let program = match &spec.node_program {
            Some(program) => program.clone(),
            None => binaries.path("dstack-kms")?,
        };
        let hosts = if spec.host_names { Some(Hosts::new(&dir, spec.nodes)?) } else { None };
        let mut nodes = Vec::new();
        for seat in 1..=spec.nodes {
            let ports = [free_port()?, free_port()?];
            let program = spec.seat_programs.get(&seat).unwrap_or(&program);
            let mut node = Node::new(seat, ports, program.clone(), spec.environment.clone(), dir.clone());
            node.address.set_ip(spec.node_ip.into());
            node.hosts.clone_from(&hosts);
            if let Some((namespace, ip)) = spec.namespaces.get(&seat) {
                node.move_to(namespace, *ip);
            }
            nodes.push(if spec.dstack { node.serving_dstack(free_port()?) } else { node });
        }
        let of_node = |node: &Node| Machine {
            name: node.name(),
            kind: spec.kind,
            platform_key: spec.platform_key,
            fixed_measurement: spec.fixed_measurement,
        };
        let mut machines: Vec<Machine> = nodes.iter().map(of_node).collect();
        machines.extend(spec.guests.iter().cloned().map(|(name, kind)| Machine {
            name,
            kind,
            platform_key: true,
            fixed_measurement: false,
        }));
        let device = Device::start(&binaries, &dir, &machines)?;
        let operators = plan::operators(&binaries, &dir, spec.operators)?;
        let (genesis, cluster_id) = plan::genesis(&binaries, &dir, spec, &device, &nodes, &operators)?;
        let (later_devices, spec) = (Vec::new(), spec.clone());
        let cluster = Self {
            nodes,
            operators,
            device,
            later_devices,
            binaries,
            cluster_id,
            hosts,
            spec,
            genesis,
            pin: None,
            dir,
            _temporary: temporary,
        };
        cluster.nodes.iter().try_for_each(|node| cluster.configure(node))?;
        Ok(cluster)
    }

    fn configure(&self, node: &Node) -> Result<(), ClusterError> {
        let config = node::NodeConfig {
            node,
            genesis: &self.genesis,
            device: &self.device.text(&node.name()),
            roots: &self.spec.roots(&self.device),
            engine: self.spec.engine,
            hosts: &self.spec.node_hosts(),
            more: &self.spec.more_config,
            collateral: &self.spec.collateral,
        };
        std::fs::write(node.config(), config.text()).map_err(|error| ClusterError::file(node.config(), error))
    }

    /// Starts a cluster, and waits until it has formed and all nodes are ready.
    pub fn start(spec: &ClusterSpec) -> Result<Self, ClusterError> {
        let mut cluster = Self::plan(spec)?;
        cluster.start_all()?;
        if spec.nodes >= 3 {
            cluster.init()?;
        }
        cluster.wait_ready(FORMING)?;
        Ok(cluster)
    }

    /// Starts every node that does not run.
    pub fn start_all(&mut self) -> Result<(), ClusterError> {
        for node in &mut self.nodes {
            if !node.runs() {
                node.start()?;
            }
        }
        Ok(())
    }

    /// Sends SIGTERM to all running nodes at once, and returns their seats and exit statuses.
    ///
    /// # Errors
    /// [`ClusterError::TimedOut`] if one does not exit. The rest are killed when the cluster is dropped.
    pub fn terminate_all(&mut self) -> Result<Vec<(u16, ExitStatus)>, ClusterError> {
        self.nodes.iter_mut().try_for_each(Node::send_sigterm)?;
        let mut ends = Vec::new();
        for node in &mut self.nodes {
            ends.extend(node.terminate(ENDING)?.map(|status| (node.seat, status)));
        }
        Ok(ends)
    }

    /// Runs `dstack cluster init`, which waits for the roots and verifies every node's genesis attestation. Returns the path of the pin, or
    /// fails as soon as a node exits.
    pub fn init(&mut self) -> Result<PathBuf, ClusterError> {
        let pin = self.dir.join("pin.json");
        let mut command = self.dstack()?;
        // The pairwise setups of P-256 take several times as long as all the rest.
        let patience = if self.spec.ca_algorithm == "p256" { 3 * FORMING } else { FORMING };
        command.args(["cluster", "init", "--timeout", &format!("{}s", patience.as_secs()), "--genesis"]).arg(&self.genesis);
        command.arg("--pin-out").arg(&pin);
        let log = self.dir.join("init.log");
        let mut init = Process::spawn("cluster init", &command, &log)?;
        until("the pin", patience + Duration::from_secs(10), || {
            self.check_running()?;
            match init.ended() {
                None => Err(ClusterError::unexpected("cluster init", "runs")),
                Some(status) if status.success() => Ok(()),
                Some(_) => init.check_running(),
            }
        })?;
        self.pin = Some(pin.clone());
        Ok(pin)
    }

    /// Fails if a started node has exited.
    pub fn check_running(&mut self) -> Result<(), ClusterError> {
        self.nodes.iter_mut().filter(|node| node.pid().is_some()).try_for_each(Node::check_running)
    }

    /// Waits until every running node serves.
    ///
    /// # Errors
    /// [`ClusterError::TimedOut`] with the last reason, [`ClusterError::Ended`].
    pub fn wait_ready(&mut self, patience: Duration) -> Result<(), ClusterError> {
        until("every running node to be ready", patience, || {
            self.nodes.iter_mut().filter(|node| node.pid().is_some()).try_for_each(Node::check_ready)
        })
    }

    /// The node on `seat`. Panics if there is none.
    #[must_use]
    pub fn node(&mut self, seat: u16) -> &mut Node {
        self.nodes.iter_mut().find(|node| node.seat == seat).expect("the test names a seat of its cluster")
    }

    #[must_use]
    pub fn nodes(&mut self) -> &mut [Node] {
        &mut self.nodes
    }

    /// Waits until a majority of the running nodes report the same running leader, and returns its seat.
    pub fn leader(&mut self) -> Result<u16, ClusterError> {
        until("a leader", FORMING, || {
            let running: Vec<u16> = self.nodes.iter_mut().filter_map(|node| node.runs().then_some(node.seat)).collect();
            let mut named = Vec::new();
            for node in self.nodes.iter_mut().filter(|node| running.contains(&node.seat)) {
                named.push(node.status().map(|status| leader_of(&status)));
            }
            let votes = |seat: u16| named.iter().filter(|named| matches!(named, Ok(Some(leader)) if *leader == seat)).count();
            let elected = running.iter().copied().find(|seat| votes(*seat) * 2 > running.len());
            elected.ok_or_else(|| ClusterError::unexpected("the nodes", format!("no majority: {named:?}")))
        })
    }

    /// Waits until the share holders that answer know equally many apps. A registration returns as soon as `t` nodes have applied it.
    pub fn wait_for_equal_apps(&self) -> Result<(), ClusterError> {
        let apps = |node: &Node| {
            let status: serde_json::Value = serde_json::from_str(&http::get(node.admin, "/status").ok()?.1).ok()?;
            status.pointer("/state/apps")?.as_u64().filter(|_| status.get("role").is_some_and(|role| role == "holder"))
        };
        until("all holders to know the same apps", FORMING, || match Vec::from_iter(self.nodes.iter().filter_map(apps)) {
            counts if counts.iter().min() == counts.iter().max() => Ok(()),
            counts => Err(ClusterError::unexpected("the nodes", format!("{counts:?} apps"))),
        })
    }

    /// Waits until every running node knows an env public key of each app. It is computed a moment after the registration, or a minute
    /// later if the node that was named for it has stopped.
    pub fn wait_for_env_keys(&mut self) -> Result<(), ClusterError> {
        until("the env keys of all apps", 3 * FORMING, || {
            self.nodes.iter_mut().filter(|node| node.pid().is_some()).try_for_each(|node| {
                let status = node.status()?;
                match ["/state/env_keys", "/state/apps"].map(|field| status.pointer(field).and_then(Value::as_u64)) {
                    [Some(keys), Some(apps)] if keys >= apps => Ok(()),
                    [keys, apps] => Err(ClusterError::unexpected(node.name(), format!("{keys:?} env keys of {apps:?} apps"))),
                }
            })
        })
    }

    /// Addresses of all nodes for clients, comma separated.
    #[must_use]
    pub fn kms_urls(&self) -> String {
        self.nodes.iter().map(Node::url).collect::<Vec<_>>().join(",")
    }

    /// The URLs of the legacy-mode listeners.
    #[must_use]
    pub fn dstack_urls(&self) -> Vec<String> {
        self.nodes.iter().filter_map(|node| node.dstack).map(|address| format!("https://{address}")).collect()
    }

    /// Folder of the genesis document.
    #[must_use]
    pub fn genesis(&self) -> &Path {
        &self.genesis
    }

    /// File with the pin.
    ///
    /// # Errors
    /// [`ClusterError::Unexpected`] before [`Cluster::init`].
    pub fn pin(&self) -> Result<&Path, ClusterError> {
        self.pin.as_deref().ok_or_else(|| ClusterError::unexpected("cluster", "not formed yet"))
    }

    /// The directory with all files of this cluster.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// A command that runs `dstack`, the operators' tool.
    pub fn dstack(&self) -> Result<Command, ClusterError> {
        self.binaries.path("dstack").map(|program| Hosts::command(self.hosts.as_ref(), &program))
    }
}

/// The leader's seat in a node's status.
fn leader_of(status: &Value) -> Option<u16> {
    let leader = status.get("leader").or_else(|| status.get("raft").and_then(|raft| raft.get("leader")))?;
    leader.as_u64().and_then(|seat| u16::try_from(seat).ok())
}
