//! A node process: its configuration, its files and its admin listener.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::time::Duration;

use rustix::process::Signal;
use serde_json::Value;

use super::error::ClusterError;
use super::hosts::Hosts;
use super::http;
use super::ports::free_port;
use super::process::{Process, run};
use super::spec::PLAIN_HOST;

/// A node, running or not.
#[derive(Debug)]
pub struct Node {
    pub seat: u16,
    /// The listener for nodes and clients.
    pub address: SocketAddr,
    /// The listener for operators.
    pub admin: SocketAddr,
    /// The listener for legacy-mode guests.
    pub dstack: Option<SocketAddr>,
    pub program: PathBuf,
    /// Variables added to the inherited environment.
    pub environment: Vec<(String, String)>,
    /// Arguments in addition to `--config`.
    pub arguments: Vec<String>,
    /// The cluster's hosts file, if it has one.
    pub(crate) hosts: Option<Hosts>,
    /// The file of its network namespace.
    namespace: Option<PathBuf>,
    name: String,
    dir: PathBuf,
    process: Option<Process>,
}

impl Node {
    pub(crate) fn new(seat: u16, ports: [u16; 2], program: PathBuf, environment: Vec<(String, String)>, dir: PathBuf) -> Self {
        let [port, admin] = ports.map(|port| SocketAddr::from((Ipv4Addr::LOCALHOST, port)));
        Self {
            seat,
            address: port,
            admin,
            dstack: None,
            program,
            environment,
            arguments: Vec::new(),
            hosts: None,
            namespace: None,
            name: format!("node-{seat}"),
            dir,
            process: None,
        }
    }

    pub(crate) fn move_to(&mut self, namespace: &Path, ip: Ipv4Addr) {
        self.namespace = Some(namespace.to_owned());
        self.address.set_ip(ip.into());
        self.admin.set_ip(ip.into());
    }

    /// Adds a listener for legacy-mode guests.
    pub(crate) fn serving_dstack(mut self, port: u16) -> Self {
        self.dstack = Some(SocketAddr::new(self.address.ip(), port));
        self
    }

    /// The name of the node's files and of its machine.
    #[must_use]
    pub fn name(&self) -> String {
        self.name.clone()
    }

    /// Configures a second process on this node's machine, with an empty data folder and ports of its own. It does not run yet.
    pub fn second_process(&self) -> Result<Self, ClusterError> {
        let new = Self::new(self.seat, [free_port()?, free_port()?], self.program.clone(), self.environment.clone(), self.dir.clone());
        let second = Self { name: format!("{}-second", self.name), ..new };
        std::fs::copy(self.config(), second.config()).map_err(|error| ClusterError::file(second.config(), error))?;
        second.reconfigure(&format!("{}.data", self.name), &format!("{}.data", second.name))?;
        second.reconfigure(&self.address.to_string(), &second.address.to_string())?;
        second.reconfigure(&self.admin.to_string(), &second.admin.to_string())?;
        Ok(second)
    }

    /// The node's address in the genesis document.
    pub(crate) fn place(&self) -> String {
        match &self.hosts {
            Some(_) => format!("{}:{}", Hosts::name(self.seat), self.address.port()),
            None => self.address.to_string(),
        }
    }

    #[must_use]
    pub fn config(&self) -> PathBuf {
        self.dir.join(format!("{}.toml", self.name()))
    }

    /// Replaces `part` in the configuration file, for the next start. Fails if the file does not contain it.
    pub fn reconfigure(&self, part: &str, by: &str) -> Result<(), ClusterError> {
        let text = std::fs::read_to_string(self.config()).map_err(|error| ClusterError::file(self.config(), error))?;
        if !text.contains(part) {
            return Err(ClusterError::unexpected(self.name(), format!("no `{part}` in its configuration")));
        }
        std::fs::write(self.config(), text.replace(part, by)).map_err(|error| ClusterError::file(self.config(), error))
    }

    #[must_use]
    pub fn data_dir(&self) -> PathBuf {
        self.dir.join(format!("{}.data", self.name()))
    }

    /// Copies the data folder, as a host does that takes a snapshot. The node must not run.
    pub fn copy_disk(&self, name: &str) -> Result<PathBuf, ClusterError> {
        let copy = self.dir.join(format!("{}.{name}", self.name()));
        run(Command::new("cp").arg("-a").arg(self.data_dir()).arg(&copy)).map(|_| copy)
    }

    /// Kills the node, and replaces its data folder by `copy`.
    pub fn restore_disk(&mut self, copy: &Path) -> Result<(), ClusterError> {
        self.kill();
        std::fs::remove_dir_all(self.data_dir()).map_err(|error| ClusterError::file(self.data_dir(), error))?;
        run(Command::new("cp").arg("-a").arg(copy).arg(self.data_dir())).map(drop)
    }

    #[must_use]
    pub fn log(&self) -> PathBuf {
        self.dir.join(format!("{}.log", self.name()))
    }

    /// Everything it logged since the first start.
    #[must_use]
    pub fn log_text(&self) -> String {
        String::from_utf8_lossy(&std::fs::read(self.log()).unwrap_or_default()).into_owned()
    }

    /// The URL for clients.
    #[must_use]
    pub fn url(&self) -> String {
        format!("https://{}", self.address)
    }

    pub fn start(&mut self) -> Result<(), ClusterError> {
        let mut command = Hosts::command(self.hosts.as_ref(), &self.program);
        if let Some(namespace) = &self.namespace {
            // `ip netns exec` would also copy the mounts, and so keep the disks of other nodes mounted.
            let inner = std::mem::replace(&mut command, Command::new("nsenter"));
            command.arg(format!("--net={}", namespace.display())).arg(inner.get_program()).args(inner.get_args());
        }
        command.arg("--config").arg(self.config()).args(&self.arguments).envs(self.environment.iter().map(|(key, value)| (key, value)));
        self.process = Some(Process::spawn(&self.name(), &command, &self.log())?);
        Ok(())
    }

    pub fn runs(&mut self) -> bool {
        self.process.as_mut().is_some_and(|process| process.ended().is_none())
    }

    /// Fails if the node was not started or has exited.
    pub fn check_running(&mut self) -> Result<(), ClusterError> {
        match &mut self.process {
            Some(process) => process.check_running(),
            None => Err(ClusterError::unexpected(self.name(), "not started")),
        }
    }

    /// The process id, from the start until the test stops the node.
    #[must_use]
    pub fn pid(&self) -> Option<u32> {
        self.process.as_ref().map(Process::pid)
    }

    /// `kill -9`.
    pub fn kill(&mut self) {
        if let Some(mut process) = self.process.take() {
            process.kill();
        }
    }

    /// Sends SIGSTOP. As with a machine that hangs, connections stay open but nothing answers.
    pub fn pause(&mut self) -> Result<(), ClusterError> {
        self.process.as_mut().map_or(Ok(()), |process| process.signal(Signal::STOP))
    }

    pub fn resume(&mut self) -> Result<(), ClusterError> {
        self.process.as_mut().map_or(Ok(()), |process| process.signal(Signal::CONT))
    }

    /// SIGTERM, without waiting.
    pub fn send_sigterm(&mut self) -> Result<(), ClusterError> {
        self.process.as_mut().map_or(Ok(()), Process::send_sigterm)
    }

    /// Sends SIGTERM and waits for the exit. After `patience` it kills the process and fails.
    pub fn terminate(&mut self, patience: Duration) -> Result<Option<ExitStatus>, ClusterError> {
        match self.process.take() {
            Some(mut process) => process.terminate(patience).map(Some),
            None => Ok(None),
        }
    }

    /// Waits for the process to exit by itself.
    pub fn wait(&mut self, patience: Duration) -> Result<Option<ExitStatus>, ClusterError> {
        self.process.as_mut().map(|process| process.wait(patience)).transpose()
    }

    /// The answer of `/status`.
    pub fn status(&mut self) -> Result<Value, ClusterError> {
        self.check_running()?;
        let (code, body) = http::get(self.admin, "/status")?;
        if code != 200 {
            return Err(ClusterError::unexpected(self.name(), format!("status {code}: {body}")));
        }
        serde_json::from_str(&body).map_err(|error| ClusterError::unexpected(self.name(), format!("{error}: {body}")))
    }

    /// Fails with the node's own reason if it is not ready.
    pub fn check_ready(&mut self) -> Result<(), ClusterError> {
        self.check_running()?;
        match http::get(self.admin, "/readyz/native")? {
            (200, _) => Ok(()),
            (code, body) => Err(ClusterError::unexpected(self.name(), format!("{code}: {}", body.trim()))),
        }
    }

    /// The metrics in the Prometheus text format.
    pub fn metrics(&self) -> Result<String, ClusterError> {
        http::get(self.admin, "/metrics").map(|(_, body)| body)
    }

    /// The sum of a metric over all labels; 0 if it has no samples.
    pub fn metric(&self, name: &str) -> Result<f64, ClusterError> {
        let text = self.metrics()?;
        let samples = text.lines().filter(|line| {
            let rest = line.strip_prefix(name);
            rest.is_some_and(|rest| rest.starts_with('{') || rest.starts_with(' '))
        });
        Ok(samples.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).sum())
    }
}

pub(crate) struct NodeConfig<'a> {
    pub(crate) node: &'a Node,
    pub(crate) genesis: &'a Path,
    pub(crate) device: &'a str,
    pub(crate) roots: &'a [PathBuf],
    pub(crate) engine: &'a str,
    pub(crate) hosts: &'a [String],
    pub(crate) more: &'a str,
    /// The body of the `[collateral]` section.
    pub(crate) collateral: &'a str,
}

impl NodeConfig<'_> {
    pub(crate) fn text(&self) -> String {
        let Self { node, genesis, device, roots, engine, hosts, more, collateral } = self;
        let quoted = |path: &Path| format!("{:?}", path.display().to_string());
        let roots: Vec<String> = roots.iter().map(|path| quoted(path)).collect();
        let dstack = |address: SocketAddr| {
            format!("\n[dstack]\nlisten = \"{address}\"\nhosts = {hosts:?}\nhosts_without_evidence = [{PLAIN_HOST:?}]\n")
        };
        let dstack = node.dstack.map(dstack).unwrap_or_default();
        format!(
            "[cluster]\ngenesis = {}\ncollateral = {}\n\n[node]\nseat = {}\ndata_dir = {}\nlisten = \"{}\"\nadmin_listen = \"{}\"\n\
             device = {device:?}\nsoftware_roots = [{}]\nengine = {engine:?}\nlog_format = \"pretty\"\n{more}\n\n[collateral]\n{collateral}\n{dstack}",
            quoted(&genesis.join("genesis.bin")),
            quoted(&genesis.join("collateral.json")),
            node.seat,
            quoted(&node.data_dir()),
            node.address,
            node.admin,
            roots.join(", "),
        )
    }
}
