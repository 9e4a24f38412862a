//! A `dstack-agent` process on an emulated TDX machine.

use std::io::{Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use serde_json::Value;

use super::app::App;
use super::error::ClusterError;
use super::process::Process;
use super::wait::until;
use super::{Cluster, FORMING};

const UTIL_CONFIG: &str = "util.toml";

#[derive(Debug)]
pub struct Agent {
    process: Process,
    socket: PathBuf,
    state_dir: PathBuf,
}

#[derive(Debug, Clone)]
pub struct AgentSpec<'a> {
    /// The name of the emulated machine.
    pub machine: &'a str,
    /// A device string to use instead of the machine's.
    pub device: Option<&'a str>,
    pub app: &'a App,
    /// Overrides the app id derived from the compose document.
    pub app_id: Option<&'a str>,
    /// Seed of the instance id, in hex. By default each state directory gets a new one.
    pub instance_seed: Option<&'a str>,
    /// The stem of the agent's file names.
    pub name: &'a str,
}

impl Agent {
    /// Starts an agent and waits until it serves its keys.
    ///
    /// # Errors
    /// [`ClusterError::Ended`] with the agent's log if it gets no keys.
    pub fn start(cluster: &Cluster, spec: &AgentSpec<'_>) -> Result<Self, ClusterError> {
        let [config, _, socket, state_dir] = files(cluster, spec.name);
        let texts = config_texts(cluster, spec, &socket, &state_dir);
        for (file, text) in [config, socket.with_extension(UTIL_CONFIG)].into_iter().zip(texts) {
            std::fs::write(&file, text).map_err(|error| ClusterError::file(&file, error))?;
        }
        Self::start_configured(cluster, spec.name, &[])
    }

    /// Starts the agent `name` again with the configuration and the state of its last start. `environment` overrides keys.
    ///
    /// # Errors
    /// As [`Agent::start`].
    pub fn start_configured(cluster: &Cluster, name: &str, environment: &[(&str, &str)]) -> Result<Self, ClusterError> {
        let [config, log, socket, state_dir] = files(cluster, name);
        let mut command = Command::new(cluster.binaries.path("dstack-agent")?);
        command.arg("--config").arg(&config).envs(environment.iter().copied());
        let mut agent = Self { process: Process::spawn(name, &command, &log)?, socket, state_dir };
        until("the agent to hold its keys", FORMING, || {
            agent.process.check_running()?;
            agent.call("Version", "{}")
        })?;
        Ok(agent)
    }

    /// The guest socket.
    #[must_use]
    pub fn socket(&self) -> &Path {
        &self.socket
    }

    /// Socket of the legacy API.
    #[must_use]
    pub fn tappd_socket(&self) -> PathBuf {
        self.socket.with_extension("tappd")
    }

    /// Settings with which `dstack-util` takes its evidence from this agent. In a real guest, the build puts them beside that program.
    #[must_use]
    pub fn util_config(&self) -> PathBuf {
        self.socket.with_extension(UTIL_CONFIG)
    }

    #[must_use]
    pub fn state_dir(&self) -> &Path {
        &self.state_dir
    }

    pub fn process(&mut self) -> &mut Process {
        &mut self.process
    }

    /// Calls a method of the guest API. Any status other than 200 is an error.
    pub fn call(&self, method: &str, arguments: &str) -> Result<Value, ClusterError> {
        let wrong = |reason: &dyn ToString| ClusterError::unexpected(format!("{method} at {}", self.socket.display()), reason.to_string());
        let mut stream = UnixStream::connect(&self.socket).map_err(|error| wrong(&error))?;
        stream.set_read_timeout(Some(Duration::from_secs(20))).map_err(|error| wrong(&error))?;
        let head = format!(
            "POST /{method} HTTP/1.1\r\nhost: dstack\r\ncontent-type: application/json\r\ncontent-length: {}\r\nconnection: close\r\n\r\n",
            arguments.len()
        );
        stream.write_all(head.as_bytes()).and_then(|()| stream.write_all(arguments.as_bytes())).map_err(|error| wrong(&error))?;
        let mut answer = Vec::new();
        stream.take(4 << 20).read_to_end(&mut answer).map_err(|error| wrong(&error))?;
        let answer = String::from_utf8_lossy(&answer);
        let (head, body) = answer.split_once("\r\n\r\n").ok_or_else(|| wrong(&"no HTTP"))?;
        if !head.starts_with("HTTP/1.1 200") {
            return Err(wrong(&format!("{}: {body}", head.lines().next().unwrap_or_default())));
        }
        serde_json::from_str(body).map_err(|error| wrong(&error))
    }

    /// The key check values by class. They show whether keys are equal without revealing them.
    pub fn check_values(&self) -> Result<Vec<(String, String)>, ClusterError> {
        check_values(&self.state_dir.join("kcv.json"))
    }

    /// Sends SIGTERM and waits for the exit.
    pub fn stop(mut self) -> Result<(), ClusterError> {
        self.process.terminate(super::ENDING).map(drop)
    }
}

/// Configuration, log, socket and state directory of an agent.
fn files(cluster: &Cluster, name: &str) -> [PathBuf; 4] {
    ["toml", "log", "agent.sock", "state"].map(|ending| cluster.dir().join(format!("{name}.{ending}")))
}

/// Reads a file of key check values.
pub(crate) fn check_values(file: &Path) -> Result<Vec<(String, String)>, ClusterError> {
    let text = std::fs::read_to_string(file).map_err(|error| ClusterError::file(file, error))?;
    let wrong = || ClusterError::file(file, "no check values in it");
    let document: Value = serde_json::from_str(&text).map_err(|_| wrong())?;
    let kcvs = document.get("kcvs").and_then(Value::as_object).ok_or_else(wrong)?;
    kcvs.iter().map(|(class, kcv)| Ok((class.clone(), kcv.as_str().ok_or_else(wrong)?.to_owned()))).collect()
}

/// The settings of the agent, and those of `dstack-util` beside it.
fn config_texts(cluster: &Cluster, spec: &AgentSpec<'_>, socket: &Path, state_dir: &Path) -> [String; 2] {
    let quoted = |path: &Path| format!("{:?}", path.display().to_string());
    let urls: Vec<String> = cluster.kms_urls().split(',').map(|url| format!("{url:?}")).collect();
    let roots: Vec<String> = cluster.device.roots().iter().map(|path| quoted(path)).collect();
    let member = |name: &str, value: Option<&str>| value.map(|value| format!("{name} = {value:?}\n")).unwrap_or_default();
    let dstack = cluster.dstack_urls();
    let dstack_urls = if dstack.is_empty() { String::new() } else { format!("dstack_urls = {dstack:?}\n") };
    let boot = format!("[boot]\n{}{}", member("app_id", spec.app_id), member("instance_seed", spec.instance_seed));
    let (compose, urls) = (quoted(&spec.app.compose), urls.join(", "));
    let trust = format!("[trust]\nsoftware_roots = [{}]\ncollateral = {}\n", roots.join(", "), quoted(&cluster.device.collateral()));
    let agent = format!(
        "device = {:?}\napp_compose = {compose}\nkms_urls = [{urls}]\n{dstack_urls}state_dir = {}\n\n\
         [api]\nsocket = {}\ntappd_socket = {}\nsocket_mode = \"0600\"\n\n{trust}\n[log]\nformat = \"pretty\"\n\n{boot}",
        spec.device.map_or_else(|| cluster.device.text(spec.machine), str::to_owned),
        quoted(state_dir),
        quoted(socket),
        quoted(&socket.with_extension("tappd")),
    );
    [agent, format!("device = {:?}\ncompose = {compose}\nkms_urls = [{urls}]\n\n{trust}", format!("agent:{}", socket.display()))]
}
