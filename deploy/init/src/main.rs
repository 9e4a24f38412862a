//! `dstack-init`: the first process of an enclave that `dstack build` made.
//!
//! It starts the agent, has the secrets opened, and then starts each service in its own root and process namespace. The enclave ends when the agent ends, when a service
//! can never start, or when all services have ended.
//!
//! Never: sees a key; takes a program or a setting from the parent.
//! Source: ADR 0067.
#![forbid(unsafe_code)]

mod container;
mod network;
mod parent;
mod supervisor;

use std::path::Path;
use std::process::{Child, Command, ExitCode};
use std::sync::mpsc;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail, ensure};
use dstack_init::machine;
use dstack_init::plan::{self, Plan};
use rustix::process::{Resource, Rlimit, setrlimit};
use rustix::system::{RebootCommand, reboot};

use crate::parent::Parent;

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    // The first process of a service's namespace has the number 1 too, so the arguments decide.
    let failure = match arguments.as_slice() {
        [verb, name] if verb == container::ENTER => read_plan().and_then(|plan| container::enter(&plan, name)),
        [verb, name, pid] if verb == container::CHECK => read_plan().and_then(|plan| container::check(&plan, name, pid)),
        _ if std::process::id() == 1 && Path::new(plan::PLAN).exists() => {
            // The kernel panics when its first process ends.
            let reason = run().unwrap_or_else(|error| format!("{error:#}"));
            eprintln!("dstack-init: the enclave ends: {reason}");
            reboot(RebootCommand::Restart).context("cannot end the enclave")
        }
        _ => Err(anyhow!("this is the first process of an enclave image; `dstack build` puts it there")),
    };
    if let Err(error) = failure {
        eprintln!("dstack-init: {error:#}");
    }
    // Docker's status for a command that cannot be run.
    ExitCode::from(126)
}

/// Runs the enclave, and returns the reason for its end.
fn run() -> anyhow::Result<String> {
    ensure!(std::fs::read(plan::LAST_FILE).is_ok_and(|last| last == plan::LAST_FILE.as_bytes()), "the image does not fit into its memory");
    // Each relayed connection takes two, and the services inherit the limit.
    setrlimit(Resource::Nofile, Rlimit { current: Some(65_536), maximum: Some(65_536) }).context("cannot raise the limit on open files")?;
    machine::prepare()?;
    machine::await_device("/dev/nsm")?;
    let plan: &'static Plan = Box::leak(Box::new(read_plan()?));
    let parent = Parent::greet()?;
    parent.copy_files(plan::CLUSTER_FILES, plan::CLUSTER_FOLDER)?;
    network::start(plan, parent)?;

    let mut agent = start_agent(parent)?;
    if let Some(names) = &plan.sealed_files {
        open_secrets(parent, names)?;
    }
    let (end, ended) = mpsc::channel();
    supervisor::start(plan, &end)?;
    std::thread::spawn(move || end.send(format!("the agent ended ({})", agent.wait().map_or_else(|e| e.to_string(), |s| s.to_string()))));
    Ok(ended.recv()?)
}

fn read_plan() -> anyhow::Result<Plan> {
    let bytes = std::fs::read(plan::PLAN).with_context(|| format!("cannot read {}", plan::PLAN))?;
    serde_json::from_slice(&bytes).context("the image was built by another version of dstack")
}

/// Starts the agent, and waits until it has the keys. The agent limits that time itself.
fn start_agent(parent: Parent) -> anyhow::Result<Child> {
    std::fs::create_dir(plan::SOCKET_FOLDER)?;
    let mut command = Command::new(plan::AGENT);
    command.args(["--config", plan::AGENT_CONFIG]).env_clear().env("DSTACK_AGENT__PROXY", parent.proxy());
    let mut agent = command.spawn().context("cannot start the agent")?;
    while std::os::unix::net::UnixStream::connect(plan::SOCKET).is_err() {
        if let Some(status) = agent.try_wait()? {
            bail!("the agent got no keys ({status})");
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    Ok(agent)
}

/// Completes the folder of `dstack-util`, and runs it. It verifies the files, and says which one fails.
fn open_secrets(parent: Parent, names: &[String]) -> anyhow::Result<()> {
    let folder = Path::new(plan::UTIL_FOLDER);
    parent.copy_files(plan::CLUSTER_FILES.into_iter().chain(names.iter().map(String::as_str)), plan::UTIL_FOLDER)?;
    std::fs::write(folder.join(plan::PROXY_FILE), parent.proxy())?;
    let mut command = Command::new(folder.join("dstack-util"));
    let status = command.args(["open-secrets", "--into", plan::SECRETS_FOLDER]).env_clear().status().context("cannot start dstack-util")?;
    ensure!(status.success(), "the secrets did not open ({status})");
    Ok(())
}
