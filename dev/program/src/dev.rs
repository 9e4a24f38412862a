//! `dstack dev`: three nodes, a registered app and its agent, from the installed programs alone.
//!
//! Owns: that arrangement and its environment variables, which the demo and the conformance suite share.
//! Never: writes anything but the exports to standard output, or removes a folder that the user named.

use std::ffi::OsString;
use std::fs;
use std::io::Write as _;
use std::os::unix::fs::DirBuilderExt as _;
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use dstack_processes::{Agent, AgentSpec, App, Cluster, ClusterError, ClusterSpec, FORMING, MachineKind, http, until};
use rustix::process::{Pid, Signal, kill_process};

use crate::interrupt::{interruptible, is_interrupted};

const WARNING: &str = "WARNING: this cluster protects nothing. Its TEEs are emulated, and every key can be computed from its files.\n\
                       Use it for development and tests only.";
const EXAMPLE: &str = include_str!("../../../examples/web-db/docker-compose.yml");
/// The path of a unix socket has at most 107 bytes, and the sockets are in the folder.
const DIR_BYTES_MAX: usize = 85;
const POLL: Duration = Duration::from_millis(50);
/// The exit statuses of a shell for a command that was interrupted, and for one that it cannot start.
const INTERRUPTED: u8 = 130;
const NOT_STARTED: u8 = 127;

#[derive(clap::Args)]
pub struct Arguments {
    /// docker-compose file of the app.
    #[arg(long)]
    compose: Option<PathBuf>,
    /// New or empty folder for logs and state.
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Command to run against the cluster.
    #[arg(last = true)]
    command: Vec<OsString>,
}

pub fn run(arguments: Arguments) -> anyhow::Result<ExitCode> {
    eprintln!("{WARNING}\n");
    interruptible(move |interrupted| {
        let status = match Running::start(&arguments, interrupted) {
            Ok(running) => running.serve(&arguments.command, interrupted)?,
            // Ctrl-C also ends the command of the current step, whose failure is then of no interest.
            Err(_) if is_interrupted(interrupted) && arguments.command.is_empty() => 0,
            Err(_) if is_interrupted(interrupted) => INTERRUPTED,
            Err(error) => return Err(error),
        };
        Ok(ExitCode::from(status))
    })
}

struct Running {
    agent: Agent,
    cluster: Cluster,
    variables: Vec<(&'static str, String)>,
}

impl Running {
    fn start(arguments: &Arguments, interrupted: &Receiver<()>) -> anyhow::Result<Self> {
        let begun = Instant::now();
        let step = |text: &str| {
            ensure!(!is_interrupted(interrupted), "interrupted");
            eprintln!("{:>5.1} s  {text}", begun.elapsed().as_secs_f64());
            Ok(())
        };
        let compose = match &arguments.compose {
            Some(file) => fs::read_to_string(file).with_context(|| format!("--compose {}", file.display()))?,
            None => EXAMPLE.to_owned(),
        };
        let dir = arguments.dir.as_deref().map(empty_folder).transpose()?;
        step("planning a cluster of three nodes on software TEEs")?;
        let mut cluster = Cluster::plan(&ClusterSpec { dir, operators: 1, ..spec() })?;
        step("starting the nodes, which verify each other and generate the root keys as shares")?;
        form(&mut cluster)?;
        step("registering the app, and starting its agent")?;
        let file = cluster.dir().join("docker-compose.yml");
        fs::write(&file, compose).with_context(|| file.display().to_string())?;
        let app = register(&cluster, if arguments.compose.is_some() { "app" } else { "web-db" }, &file)?;
        let agent = Agent::start(&cluster, &instance(&app, "agent"))?;
        step(&format!("ready; logs are in {}", cluster.dir().display()))?;
        Ok(Self { variables: variables(&mut cluster, &app, &agent)?, agent, cluster })
    }

    /// Runs `command`, or waits for an interrupt if it is empty. Then ends the cluster, and returns the exit status.
    fn serve(mut self, command: &[OsString], interrupted: &Receiver<()>) -> anyhow::Result<u8> {
        let exports: String = self.variables.iter().map(|(name, value)| format!("export {name}={}\n", quoted(value))).collect();
        // Scripts wait for this file, so it appears whole.
        let (fresh, file) = (self.cluster.dir().join("env.new"), self.cluster.dir().join("env"));
        fs::write(&fresh, &exports).and_then(|()| fs::rename(&fresh, &file)).with_context(|| file.display().to_string())?;
        let status = match command.split_first() {
            Some((program, arguments)) => self.run_command(Command::new(program).args(arguments), interrupted),
            None => self.stay(&exports, &file, interrupted),
        };
        let _may_be_gone = fs::remove_file(&file);
        self.agent.stop()?;
        self.cluster.terminate_all()?;
        status
    }

    fn stay(&mut self, exports: &str, file: &Path, interrupted: &Receiver<()>) -> anyhow::Result<u8> {
        std::io::stdout().write_all(exports.as_bytes())?;
        eprintln!(
            "\nIn another shell, try:\n  . {}\n  dstack cluster status\n  \
             curl --unix-socket \"$DSTACK_SIMULATOR_ENDPOINT\" 'http://dstack/GetKey?json&path=db/password'\n\
             Ctrl-C ends the cluster.",
            quoted(&file.display().to_string())
        );
        let mut reported = Vec::new();
        while interrupted.recv_timeout(POLL) == Err(RecvTimeoutError::Timeout) {
            self.report_ends(&mut reported);
        }
        Ok(0)
    }

    fn run_command(&mut self, command: &mut Command, interrupted: &Receiver<()>) -> anyhow::Result<u8> {
        let mut child = match command.envs(self.variables.iter().cloned()).spawn() {
            Ok(child) => child,
            Err(error) => {
                eprintln!("cannot start {}: {error}", command.get_program().display());
                return Ok(NOT_STARTED);
            }
        };
        let mut reported = Vec::new();
        while child.try_wait()?.is_none() {
            if interrupted.recv_timeout(POLL) != Err(RecvTimeoutError::Timeout) {
                // The cluster stays until the command has ended, which may still need it.
                kill_process(Pid::from_child(&child), Signal::TERM)?;
                break;
            }
            self.report_ends(&mut reported);
        }
        let status = child.wait()?;
        Ok(status.code().or_else(|| status.signal().map(|signal| 128 + signal)).and_then(|code| u8::try_from(code).ok()).unwrap_or(1))
    }

    /// Reports once each process that has ended. The others go on, because users kill nodes to try the failover.
    fn report_ends(&mut self, reported: &mut Vec<String>) {
        let mut ended: Vec<String> = self.cluster.nodes().iter_mut().filter_map(|node| (!node.runs()).then(|| node.name())).collect();
        ended.extend(self.agent.process().ended().map(|_| "agent".to_owned()));
        ended.extend(self.cluster.device.process().ended().map(|_| "device".to_owned()));
        for name in ended {
            if !reported.contains(&name) {
                eprintln!("{name} has ended; see {}/{name}.log", self.cluster.dir().display());
                reported.push(name);
            }
        }
    }
}

/// Creates `dir` if necessary, and returns its absolute path.
fn empty_folder(dir: &Path) -> anyhow::Result<PathBuf> {
    let named = || format!("--dir {}", dir.display());
    let dir = std::path::absolute(dir).with_context(named)?;
    let bytes = dir.as_os_str().len();
    ensure!(bytes <= DIR_BYTES_MAX, "{}: sockets need a path of at most {DIR_BYTES_MAX} bytes; got {bytes}; name a shorter one", named());
    fs::DirBuilder::new().recursive(true).mode(0o700).create(&dir).with_context(named)?;
    let is_empty = fs::read_dir(&dir).with_context(named)?.next().is_none();
    ensure!(is_empty, "{} is not empty, and every start makes a new cluster; remove the folder or name another", named());
    Ok(dir)
}

/// Quotes a value for the shell where it needs that.
fn quoted(value: &str) -> String {
    let is_plain = value.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"/:,._-".contains(&byte));
    if is_plain { value.to_owned() } else { format!("'{}'", value.replace('\'', r"'\''")) }
}

/// Three nodes that also serve dstack's protocol.
pub fn spec() -> ClusterSpec {
    // No app gets a certificate for a node's host, and developers need 127.0.0.1 for theirs.
    ClusterSpec { dstack: true, node_ip: [127, 0, 0, 2].into(), ..ClusterSpec::default() }
}

/// Starts a planned cluster, and waits until every node serves keys and has its server certificate.
pub fn form(cluster: &mut Cluster) -> Result<(), ClusterError> {
    cluster.start_all()?;
    cluster.init()?;
    cluster.wait_ready(FORMING)?;
    cluster.nodes().iter().try_for_each(|node| {
        until("the server certificates", FORMING, || match http::get(node.admin, "/readyz/dstack")? {
            (200, _) => Ok(()),
            (_, got) => Err(ClusterError::Unexpected { from: node.name(), got }),
        })
    })
}

/// Measures a docker-compose file, and registers it as an app on TDX.
pub fn register(cluster: &Cluster, name: &str, compose: &Path) -> anyhow::Result<App> {
    let app = cluster.measure(name, compose, MachineKind::Tdx)?;
    let state = cluster.register(&app, &[&app.compose_hash])?;
    ensure!(state == "applied", "registering {name} ended as {state}");
    Ok(app)
}

/// One fixed instance of an app, whose disk key is the same at each start.
pub fn instance<'a>(app: &'a App, name: &'a str) -> AgentSpec<'a> {
    AgentSpec { machine: "web", device: None, app, app_id: None, instance_seed: Some("5eed"), name }
}

/// The environment by which `dstack`, dstack's SDKs and the documented commands find the cluster and the agent.
pub fn variables(cluster: &mut Cluster, app: &App, agent: &Agent) -> anyhow::Result<Vec<(&'static str, String)>> {
    // Whoever gets these variables may ask for the app's env public key at once.
    cluster.wait_for_env_keys()?;
    let text = |path: &Path| path.display().to_string();
    let admin_urls: Vec<String> = cluster.nodes().iter().map(|node| format!("http://{}", node.admin)).collect();
    let dstack_urls = cluster.dstack_urls();
    Ok(vec![
        ("DSTACK_GENESIS", text(cluster.genesis())),
        ("DSTACK_KEY", text(&cluster.operators.first().context("the cluster has no operator")?.key)),
        ("DSTACK_PIN", text(cluster.pin()?)),
        ("DSTACK_DEV_DIR", text(cluster.dir())),
        ("DSTACK_SIMULATOR_ENDPOINT", text(agent.socket())),
        ("TAPPD_SIMULATOR_ENDPOINT", text(&agent.tappd_socket())),
        ("AGENT_SOCK", text(agent.socket())),
        ("TAPPD_SOCK", text(&agent.tappd_socket())),
        ("UTIL_CONFIG", text(&agent.util_config())),
        ("APP_ID", app.app_id.clone()),
        ("KMS", dstack_urls.first().context("the nodes serve no guests of dstack")?.clone()),
        ("ADMIN_URLS", admin_urls.join(",")),
        ("DSTACK_URLS", dstack_urls.join(",")),
        ("KMS_URLS", cluster.kms_urls()),
    ])
}
