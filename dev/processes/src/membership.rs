//! Nodes that join and leave a running cluster, through the `dstack` command.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::process::Command;
use std::time::Duration;

use serde_json::{Value, json};

use super::Cluster;
use super::device::{Device, Machine, value};
use super::error::ClusterError;
use super::node::Node;
use super::ports::free_port;
use super::process::run;
use super::wait::until;

/// How long the nodes may take to match a roster.
pub const SETTLING: Duration = Duration::from_secs(180);

impl Cluster {
    /// Prepares a machine and a node for the next seat number, and returns that number. Operators must list nodes in this order.
    pub fn add_node(&mut self, platform_key: bool) -> Result<u16, ClusterError> {
        let last = self.nodes.last().ok_or_else(|| ClusterError::unexpected("cluster", "no node"))?;
        let (seat, ports) = (last.seat + 1, [free_port()?, free_port()?]);
        let mut node = Node::new(seat, ports, last.program.clone(), last.environment.clone(), self.dir.clone());
        node.address.set_ip(self.spec.node_ip.into());
        let node = if self.spec.dstack { node.serving_dstack(free_port()?) } else { node };
        let machine = Machine { name: node.name(), kind: self.spec.kind, platform_key, fixed_measurement: self.spec.fixed_measurement };
        self.later_devices.push(Device::start_as(&format!("device-{seat}"), &self.binaries, &self.dir, &[machine])?);
        self.configure(&node)?;
        self.nodes.push(node);
        Ok(seat)
    }

    /// The options of `dstack cluster join` and `replace` that describe the machine of an added node.
    pub fn machine_options(&self, seat: u16) -> Result<Vec<String>, ClusterError> {
        let (address, identity) = self.machine(seat)?;
        let options = ["--address", &address, "--platform", self.spec.kind.name(), "--platform-identity", identity].map(str::to_owned);
        Ok(options.into_iter().chain(self.spec.granted_hosts().into_iter().flat_map(|host| ["--host".to_owned(), host])).collect())
    }

    /// Lists added nodes as members, in one action.
    pub fn join(&self, seats: &[u16]) -> Result<(), ClusterError> {
        let (file, mut text) = (self.dir.join("seats.toml"), String::new());
        for seat in seats {
            let ((address, identity), kind, hosts) = (self.machine(*seat)?, self.spec.kind.name(), self.spec.granted_hosts());
            let _ =
                writeln!(text, "[[seat]]\naddress = {address:?}\nplatform = {kind:?}\nplatform_identity = {identity:?}\nhosts = {hosts:?}");
        }
        std::fs::write(&file, text).map_err(|error| ClusterError::file(&file, error))?;
        self.apply(self.roster_command("join")?.arg("--seats").arg(&file))
    }

    /// Takes seats off the roster.
    pub fn leave(&self, seats: &[u16]) -> Result<(), ClusterError> {
        self.apply(self.roster_command("leave")?.args(seats.iter().map(u16::to_string)))
    }

    /// `dstack cluster <what>` with the first operator's key.
    pub fn roster_command(&self, what: &str) -> Result<Command, ClusterError> {
        self.operator_command(what, 0)
    }

    /// Runs `dstack cluster resume` with the key of the operator at `place`, and returns the state that it prints.
    pub fn resume(&self, place: usize) -> Result<String, ClusterError> {
        value(&run(&mut self.operator_command("resume", place)?)?, "state")
    }

    /// Gives the first operator's consent to the restarted nodes of `seats`, until none of them waits for the reports of others.
    pub fn resume_when_waiting(&mut self, seats: &[u16]) -> Result<(), ClusterError> {
        until("the nodes to vote by the operator's consent", super::FORMING, || {
            for seat in seats {
                if self.node(*seat).status()?.pointer("/raft/votes") != Some(&json!(true)) {
                    return Err(ClusterError::unexpected(format!("node {seat}"), self.resume(0)?));
                }
            }
            Ok(())
        })
    }

    /// Waits until the nodes of `members` are ready, and are the only voters and share holders. Returns the status of the last.
    pub fn wait_members(&mut self, members: &[u16]) -> Result<Value, ClusterError> {
        let voters = json!(members.iter().collect::<BTreeSet<_>>());
        let wanted =
            [("/ready", json!(true)), ("/raft/voters", voters), ("/role", json!("holder")), ("/state/roster/settled", json!(true))];
        until(&format!("the members {members:?}"), SETTLING, || {
            members.iter().try_fold(Value::Null, |_, seat| {
                let status = self.node(*seat).status()?;
                if wanted.iter().all(|(path, value)| status.pointer(path) == Some(value)) {
                    return Ok(status);
                }
                // A status is costly enough to slow the nodes down.
                std::thread::sleep(Duration::from_millis(200));
                Err(ClusterError::unexpected(format!("node {seat}"), status.to_string()))
            })
        })
    }

    /// Makes the node of `seat` look for all others at `address`, from its next start on. It needs [`super::ClusterSpec::host_names`].
    pub fn resolve_all_to(&mut self, seat: u16, address: std::net::Ipv4Addr) -> Result<(), ClusterError> {
        let shared = self.hosts.as_ref().ok_or_else(|| ClusterError::unexpected("cluster", "no host names"))?;
        self.node(seat).hosts = Some(shared.for_node(seat, self.spec.nodes, &address.to_string())?);
        Ok(())
    }

    fn operator_command(&self, what: &str, place: usize) -> Result<Command, ClusterError> {
        let operator = self.operators.get(place).ok_or_else(|| ClusterError::unexpected("cluster", "no such operator"))?;
        let mut command = self.with_genesis(["cluster", what])?;
        command.args(["--yes", "--key"]).arg(&operator.key);
        Ok(command)
    }

    /// Address and platform identity of an added node.
    fn machine(&self, seat: u16) -> Result<(String, &str), ClusterError> {
        let found = self.nodes.iter().find(|node| node.seat == seat).and_then(|node| {
            let identity = self.later_devices.iter().find_map(|device| device.identity(&node.name()).ok())?;
            Some((node.place(), identity))
        });
        found.ok_or_else(|| ClusterError::unexpected("cluster", format!("no added node {seat}")))
    }
}
