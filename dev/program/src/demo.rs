//! The demo that the README describes.
//!
//! Never: prints a key (it shows key check values), or leaves a process or a file behind.

use std::path::{Path, PathBuf};
use std::sync::mpsc::Receiver;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use dstack_processes::{Agent, AgentSpec, App, Cluster, ClusterError, MachineKind, process};

use crate::dev;
use crate::interrupt::{interruptible, is_interrupted};

/// With `keep`, an interrupt is the regular end.
pub fn run(examples: PathBuf, keep: bool) -> anyhow::Result<()> {
    interruptible(move |interrupted| match run_steps(&examples, keep, interrupted) {
        Err(_) if keep && is_interrupted(interrupted) => Ok(()),
        outcome => outcome,
    })
}

/// Prints each step with the elapsed time, and fails once the user has interrupted.
pub struct Progress<'a> {
    begun: Instant,
    interrupted: &'a Receiver<()>,
}

impl<'a> Progress<'a> {
    pub fn begin(interrupted: &'a Receiver<()>) -> Self {
        Self { begun: Instant::now(), interrupted }
    }

    pub fn step(&self, text: &str) -> anyhow::Result<()> {
        println!("{:>6.1} s  {text}", self.begun.elapsed().as_secs_f64());
        ensure!(!is_interrupted(self.interrupted), "interrupted");
        Ok(())
    }

    pub fn detail(&self, text: &str) {
        for line in text.lines() {
            println!("          {}", dstack_protocol::printable::line(line));
        }
    }
}

fn run_steps(examples: &Path, keep: bool, interrupted: &Receiver<()>) -> anyhow::Result<()> {
    let progress = Progress::begin(interrupted);
    progress.step("three machines, each with an emulated TEE; the genesis document names them, and the one program that may run there")?;
    let mut cluster = Cluster::plan(&dev::spec())?;
    progress.detail(&format!("cluster {}", short(&cluster.cluster_id)));
    cluster.start_all()?;
    progress.step("three node processes are up: they verify each other, and make a root key that none of them ever holds")?;
    let pin = cluster.init()?;
    progress.step("`dstack cluster init` verified all three proofs and printed the pin, by which workloads know this cluster")?;
    progress.detail(std::fs::read_to_string(&pin)?.trim());
    cluster.wait_ready(dstack_processes::FORMING)?;

    let web = cluster.measure("web-db", &examples.join("web-db/docker-compose.yml"), MachineKind::Tdx)?;
    let signer = cluster.measure("signer", &examples.join("signer/docker-compose.yml"), MachineKind::Nitro)?;
    for app in [&web, &signer] {
        let state = cluster.register(app, &[&app.compose_hash])?;
        ensure!(state == "applied", "registering {} ended as {state}", app.name);
    }
    progress.step("an operator registered two apps, each by the hash of its compose file and the image that it may run on")?;
    for app in [&web, &signer] {
        progress.detail(&format!(
            "{:<7} on {:<5}  app {}  compose {}",
            app.name,
            app.kind.name(),
            short(&app.app_id),
            short(&app.compose_hash)
        ));
    }

    let before = Keys::fetch(&cluster, &web, &signer, "first")?;
    progress.step(&format!("both got their keys: two of three nodes answered each, the agent combined ({})", before.timings()))?;
    progress.detail(&before.text());

    let leader = cluster.leader()?;
    cluster.node(leader).kill();
    let killed = Instant::now();
    progress.step(&format!("node {leader}, the leader, is killed (SIGKILL)"))?;
    let next = cluster.leader()?;
    progress.step(&format!("node {next} leads, {:.1} s later", killed.elapsed().as_secs_f64()))?;
    let after = Keys::fetch(&cluster, &web, &signer, "second")?;
    progress.step(&format!("both started anew and asked again ({})", after.timings()))?;
    progress.detail(&after.text());
    ensure!(before.same(&after), "the keys differ: {} before, {} after", before.text(), after.text());
    progress.detail("the same keys as before");

    api_key(&progress, &cluster, &web)?;
    refused(&progress, &cluster, examples, &web)?;

    cluster.node(leader).start()?;
    cluster.wait_ready(dstack_processes::FORMING)?;
    progress.step(&format!("node {leader} is back, with its sealed share"))?;
    if keep {
        return stay(&progress, &mut cluster, &web, interrupted);
    }
    for (seat, status) in cluster.terminate_all()? {
        ensure!(status.success(), "node {seat} ended with {status}");
    }
    drop(cluster);
    progress.step("all processes ended in order; nothing is left behind")
}

/// Shows that an app opens what its owner has sealed for it.
fn api_key(progress: &Progress<'_>, cluster: &Cluster, web: &App) -> anyhow::Result<()> {
    let [plain, opened] = ["api-key.txt", "api-key.opened"].map(|name| cluster.dir().join(name));
    std::fs::write(&plain, "sk-demo-0123456789")?;
    process::run(cluster.secret("seal", "api-key", &web.app_id)?.arg("--in").arg(&plain))?;
    progress.step("web-db's owner sealed an API key for it, with the pin alone: an age file that no node can read")?;

    let agent = Agent::start(cluster, &dev::instance(web, "web-secret"))?;
    process::run(&mut cluster.open(&agent, "api-key", &opened)?)?;
    agent.stop()?;
    ensure!(std::fs::read(&opened)? == std::fs::read(&plain)?, "the app has opened another API key");
    progress.step("web-db opened it: the two nodes recorded the request, and each gave its part of the file's key")
}

/// Shows that an agent is refused after one byte of its compose file changed.
fn refused(progress: &Progress<'_>, cluster: &Cluster, examples: &Path, web: &App) -> anyhow::Result<()> {
    let original = std::fs::read_to_string(examples.join("web-db/docker-compose.yml"))?;
    let modified = original.replacen("nginx:", "ngimx:", 1);
    ensure!(modified != original, "the example names no nginx image to change");
    let file = cluster.dir().join("modified-docker-compose.yml");
    std::fs::write(&file, modified)?;
    let changed = cluster.measure("modified", &file, MachineKind::Tdx)?;
    progress.step("someone changes one letter of web-db's compose file, and starts it as web-db")?;
    let spec = AgentSpec { machine: "web", device: None, app: &changed, app_id: Some(&web.app_id), instance_seed: None, name: "modified" };
    match Agent::start(cluster, &spec) {
        Err(ClusterError::Ended { log, .. }) => {
            let reason = log.lines().rev().find_map(|line| line.find("COMPOSE_NOT_ALLOWED").and_then(|at| line.get(at..)));
            let reason = reason.with_context(|| format!("the agent ended, but not for its compose file:\n{log}"))?;
            progress.step("refused:")?;
            progress.detail(&reason.replace(": expected", "\n  expected").replace("; got", "\n  got").replace("; to do:", "\n  to do:"));
        }
        Err(other) => return Err(other.into()),
        Ok(_) => bail!("a modified compose file got keys"),
    }
    let mut explain = cluster.dstack()?;
    progress.detail("$ dstack explain COMPOSE_NOT_ALLOWED");
    progress.detail(process::run(explain.args(["explain", "COMPOSE_NOT_ALLOWED"]))?.trim_end());
    Ok(())
}

/// Keeps the cluster running until the user interrupts.
fn stay(progress: &Progress<'_>, cluster: &mut Cluster, web: &App, interrupted: &Receiver<()>) -> anyhow::Result<()> {
    let agent = Agent::start(cluster, &dev::instance(web, "web-db"))?;
    progress.step("the cluster stays up; end it with Ctrl-C")?;
    let (dir, dstack) = (cluster.dir().display().to_string(), cluster.binaries.path("dstack")?.display().to_string());
    progress.detail(&format!(
        "guest API:  curl --unix-socket $AGENT_SOCK http://dstack/Info\n\
         \x20           curl --unix-socket $AGENT_SOCK -d '{{\"path\":\"db/password\"}}' http://dstack/GetKey?json\n\
         operators:  {dstack} cluster status --genesis {dir}/cluster\n\
         \x20           {dstack} policy show --genesis {dir}/cluster {}\n\
         metrics:    curl http://{}/metrics\n\
         logs:       {dir}/node-*.log",
        web.app_id,
        cluster.node(1).admin,
    ));
    for (name, value) in dev::variables(cluster, web, &agent)? {
        println!("{name}={value}");
    }
    // Nothing is ever sent: the sender is dropped on an interrupt.
    while let Err(std::sync::mpsc::RecvTimeoutError::Timeout) = interrupted.recv_timeout(Duration::from_millis(500)) {
        cluster.check_running()?;
    }
    agent.stop()?;
    cluster.terminate_all()?;
    progress.step("all processes ended; nothing is left behind").or(Ok(()))
}

/// The key check values of both apps.
struct Keys {
    web: Vec<(String, String)>,
    signer: Vec<(String, String)>,
    took: [Duration; 2],
}

impl Keys {
    /// Starts both workloads afresh, so that they fetch their keys.
    fn fetch(cluster: &Cluster, web: &App, signer: &App, round: &str) -> anyhow::Result<Self> {
        let begun = Instant::now();
        // Each round has a new state directory, so that the demo compares the keys and not the agent.
        let agent = Agent::start(cluster, &dev::instance(web, &format!("web-{round}")))?;
        let values = agent.check_values()?;
        agent.stop()?;
        let agent_took = begun.elapsed();
        let begun = Instant::now();
        let signer = cluster.fetch_keys("signer", signer, &format!("signer-{round}"))?.check_values;
        Ok(Self { web: values, signer, took: [agent_took, begun.elapsed()] })
    }

    fn timings(&self) -> String {
        let [agent, util] = self.took.map(|took| took.as_millis());
        format!("agent {agent} ms, util {util} ms, from start to keys")
    }

    fn text(&self) -> String {
        let line = |values: &[(String, String)]| {
            values.iter().map(|(class, kcv)| format!("{class} {}", short(kcv))).collect::<Vec<_>>().join(", ")
        };
        format!("check values of web-db: {}\ncheck values of signer: {}", line(&self.web), line(&self.signer))
    }

    fn same(&self, other: &Self) -> bool {
        self.web == other.web && self.web.len() == 3 && self.signer == other.signer && self.signer.len() == 3
    }
}

/// The first digits of a long hex text.
pub fn short(hex: &str) -> String {
    let digits: String = hex.chars().take(12).collect();
    format!("{digits}…")
}
