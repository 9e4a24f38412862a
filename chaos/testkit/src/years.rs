//! The demo of the years of a cluster: it upgrades, grows, shrinks, meets an old disk, loses a node, and outlives its first nodes and roots.
//!
//! The years only name the chapters; no clock is changed. Every step is a real process or a command of `docs/nodes.md`.

use std::path::{Path, PathBuf};
use std::sync::mpsc::Receiver;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use dstack_client::Settings;
use dstack_processes::{
    Agent, App, Cluster, ClusterError, ClusterSpec, ENDING, FORMING, KeyFetcher, MachineKind, SETTLING, emulated_guests, process, until,
};
use serde_json::{Value, json};

use crate::life::{note, register, typed};
use crate::load::{Counts, Guest, Load};
use crate::upgrades::Upgrades;
use dstack_dev::demo::short;
use dstack_dev::dev;
use dstack_dev::interrupt::{interruptible, is_interrupted};

const FOUNDERS: [u16; 3] = [1, 2, 3];
/// The name of the agent's files.
const AGENT: &str = "agent";

/// Tells the story while guests ask for `rate` releases a second.
pub(crate) fn run(examples: PathBuf, rate: u32, upgrades: Upgrades) -> anyhow::Result<()> {
    interruptible(move |interrupted| years(&examples, rate, &upgrades, interrupted))
}

fn years(examples: &Path, rate: u32, upgrades: &Upgrades, interrupted: &Receiver<()>) -> anyhow::Result<()> {
    let begun = Instant::now();
    println!("Ten years of a cluster. The processes are real, the TEEs are emulated, and keys appear only as check values.");
    println!("\nyear  1  Three nodes form a cluster.");
    let mut cluster = Cluster::plan(&ClusterSpec { node_program: upgrades.last_release.clone(), ..spec() })?;
    dev::form(&mut cluster)?;
    let web = register(&cluster, examples, "web-db", MachineKind::Tdx)?;
    let shop = register_busy(&cluster, examples, "shop")?;
    let intranet = register_busy(&cluster, examples, "intranet")?;
    let signer = cluster.measure("signer", &examples.join("signer/docker-compose.yml"), MachineKind::Nitro)?;
    let latecomer = cluster.key_fetcher("signer", &signer, "latecomer")?;
    let agent = Agent::start(&cluster, &dev::instance(&web, AGENT))?;
    let first_key = disk_key(&agent)?;
    agent.stop()?;
    let agent = Agent::start_configured(&cluster, AGENT, &[("DSTACK_AGENT__DISCOVER_S", "5")])?;
    note(format!("from now on, guests that know only these three nodes ask for their keys, up to {rate} times a second"));
    let load = Load::start(&cluster, "shop", &shop, rate)?;
    let mut story = Story { cluster, load, members: FOUNDERS.to_vec(), periods: Vec::new(), interrupted };

    let disks = story.year("upgrades", "New builds arrive. Afterwards the host keeps a copy of each disk.", |story| {
        upgrades.run(&mut story.cluster, &FOUNDERS)?;
        FOUNDERS.into_iter().map(|seat| Ok(copy_disk(&mut story.cluster, seat)?)).collect::<anyhow::Result<Vec<_>>>()
    })?;
    story.year("grow to 5", "Two machines join. They cannot seal, and neither can any later one.", |story| story.grow(3))?;
    story.year("grow to 7", "Two more join.", |story| story.grow(4))?;
    let [older, last] = story.year("shrink to 3", "Seven are too costly. Four nodes leave, the leader among them.", Story::shrink)?;
    let disk = disks.get(usize::from(older) - 1).context("no disk of that node")?;
    story.year("old disk", "An app is revoked. Then a host restores a disk of the second year.", |story| {
        story.restore(older, disk, &intranet)
    })?;
    story.year("spare", "A spare is listed. Later a node dies, and nobody is there to see it.", |story| story.lose(older))?;
    story.year("replace, restart", "The last node of the first year is replaced. Then a node restarts.", |story| story.replace(last))?;
    story.year("afterwards", "web-db reboots, with the pin and the addresses of the first year.", |story| {
        story.reboot(agent, &first_key)?;
        story.admit_late(&signer, latecomer)?;
        story.audit()
    })?;
    let new_key =
        story.year("new roots", "The roots are replaced. Guests that run keep their keys.", |story| story.move_apps(&first_key))?;
    let Story { load, mut cluster, members, periods, .. } = story;
    drop(load);
    println!("\nlater    The last guests of the old roots have stopped.");
    destroy(&mut cluster, &members, &new_key)?;
    report(&periods)?;
    println!("\nNo release failed and no running guest's key changed. The years took {:.0} s.", begun.elapsed().as_secs_f64());
    Ok(())
}

fn spec() -> ClusterSpec {
    let mut spec = dev::spec();
    spec.guests.extend(["shop", "intranet"].map(|name| (name.to_owned(), MachineKind::Tdx)));
    // An audit log that begins with a snapshot cannot be verified, so new nodes get the whole log.
    ClusterSpec { operators: 3, approvals: 2, more_config: "log_kept_entries = 1000000\n".to_owned(), ..spec }
}

/// Registers an app that may ask often.
fn register_busy(cluster: &Cluster, examples: &Path, name: &str) -> anyhow::Result<App> {
    let app = cluster.measure(name, &examples.join("web-db/docker-compose.yml"), MachineKind::Tdx)?;
    let mut propose = cluster.policy("propose")?;
    propose.args(["--app-id", &app.app_id, "--name", name, "--platform", "tdx", "--compose-hash", &app.compose_hash]);
    cluster.apply(propose.args(emulated_guests(app.kind)).args(["--class", "k256", "--rate", "10000"]))?;
    Ok(app)
}

fn disk_key(agent: &Agent) -> anyhow::Result<String> {
    let (_, disk) = agent.check_values()?.into_iter().find(|(class, _)| class == "disk").context("the agent has no disk key")?;
    note(format!("the agent of web-db gets its disk key: {}", short(&disk)));
    Ok(disk)
}

fn start_agent(cluster: &mut Cluster, members: &[u16]) -> Result<Agent, ClusterError> {
    // The listeners that issue certificates are not discovered.
    let listeners: Vec<String> = members.iter().filter_map(|seat| cluster.node(*seat).dstack).map(|at| format!("https://{at}")).collect();
    Agent::start_configured(cluster, AGENT, &[("DSTACK_AGENT__DSTACK_URLS", &json!(listeners).to_string())])
}

/// Waits until all members report this stage of a generation.
fn await_stage(cluster: &mut Cluster, members: &[u16], generation: u32, stage: &str) -> Result<(), ClusterError> {
    until("the next stage of a generation", FORMING, || {
        members.iter().try_for_each(|seat| match cluster.node(*seat).status()?.pointer(&format!("/generations/{generation}/stage")) {
            Some(got) if got == stage => Ok(()),
            got => Err(ClusterError::Unexpected { from: format!("node {seat}"), got: format!("{got:?}") }),
        })
    })
}

fn destroy(cluster: &mut Cluster, members: &[u16], new_key: &str) -> anyhow::Result<()> {
    cluster.apply(cluster.generation("move", 1)?.arg("--at-once"))?;
    cluster.apply(&mut cluster.generation("destroy", 0)?)?;
    await_stage(cluster, members, 0, "destroyed")?;
    typed("generation destroy", "a resharing leaves the old roots out, and the nodes sign that they have erased their shares");
    let agent = start_agent(cluster, members)?;
    ensure!(disk_key(&agent)? == new_key, "the disk key differs from that of the last boot");
    until("a certificate", FORMING, || agent.call("GetTlsKey", r#"{"subject":"web-db"}"#))?;
    note("the pin of the first year still leads to the cluster, and the new root CA signs the app's certificate");
    Ok(agent.stop()?)
}

fn copy_disk(cluster: &mut Cluster, seat: u16) -> Result<PathBuf, ClusterError> {
    cluster.node(seat).pause()?;
    let copy = cluster.node(seat).copy_disk("second-year")?;
    cluster.node(seat).resume().map(|()| copy)
}

struct Story<'a> {
    /// First, so that the guests end before the nodes.
    load: Load,
    cluster: Cluster,
    members: Vec<u16>,
    periods: Vec<(&'static str, Duration, Counts)>,
    interrupted: &'a Receiver<()>,
}

impl Story<'_> {
    /// Prints the headline of the next year, and counts the releases during its `events`.
    fn year<T>(&mut self, name: &'static str, headline: &str, events: impl FnOnce(&mut Self) -> anyhow::Result<T>) -> anyhow::Result<T> {
        ensure!(!is_interrupted(self.interrupted), "interrupted");
        println!("\nyear {:>2}  {headline}", self.periods.len() + 2);
        let begun = Instant::now();
        let outcome = events(self)?;
        self.cluster.check_running()?;
        self.periods.push((name, begun.elapsed(), self.load.take()));
        Ok(outcome)
    }

    fn start_node(&mut self) -> Result<u16, ClusterError> {
        let seat = self.cluster.add_node(false)?;
        self.cluster.node(seat).start().map(|()| seat)
    }

    /// Waits until exactly the members vote and hold shares, and checks the threshold.
    fn settle(&mut self, threshold: u16) -> anyhow::Result<()> {
        let begun = Instant::now();
        let status = self.cluster.wait_members(&self.members)?;
        let t = status.pointer("/state/t").context("the node reports no threshold")?;
        ensure!(*t == threshold, "the threshold is {t}, not {threshold}");
        note(format!("{:.1} s later nodes {:?} vote and hold shares; any {t} release a key", begun.elapsed().as_secs_f64(), self.members));
        Ok(())
    }

    fn grow(&mut self, threshold: u16) -> anyhow::Result<()> {
        let seats = [self.start_node()?, self.start_node()?];
        self.cluster.join(&seats)?;
        typed("cluster join", format!("two of three operators sign a roster with seats {seats:?}"));
        self.members.extend(seats);
        self.settle(threshold)
    }

    /// Returns the two founders that stay.
    fn shrink(&mut self) -> anyhow::Result<[u16; 2]> {
        let leader = self.cluster.leader()?;
        let mut followers = self.members.iter().copied().filter(|seat| *seat != leader);
        let [first, second, newest] = [followers.next(), followers.next(), followers.next_back()].map(Option::unwrap_or_default);
        let leaving: Vec<u16> = self.members.extract_if(.., |seat| ![first, second, newest].contains(seat)).collect();
        self.cluster.leave(&leaving)?;
        typed("cluster leave", format!("nodes {leaving:?}; node {leader} leads"));
        self.settle(2)?;
        for seat in leaving {
            self.cluster.node(seat).terminate(ENDING)?;
        }
        note(format!("node {} leads now, and the four machines are switched off", self.cluster.leader()?));
        Ok([first, second])
    }

    fn restore(&mut self, seat: u16, disk: &Path, app: &App) -> anyhow::Result<()> {
        let alone = Settings { discover_every: None, patience: SETTLING, ..Settings::default() };
        let urls = [vec![self.cluster.node(seat).url()]];
        let guest = Guest::boot(&self.cluster, "intranet", app, &urls, alone)?.pop().context("no guest")?;
        self.load.runtime.block_on(guest.check_values())?;
        self.cluster.apply(self.cluster.policy("revoke")?.args(["--app-id", &app.app_id]))?;
        typed("policy revoke", "intranet gets no keys any more");
        self.cluster.node(seat).restore_disk(disk)?;
        self.cluster.node(seat).start()?;
        note(format!("node {seat} starts with that disk, which knows of no revocation; a guest of intranet keeps asking it"));
        let answer = self.load.runtime.block_on(guest.check_values()).map_err(|error| error.code());
        ensure!(answer == Err("APP_REVOKED"), "the node with the old disk answered {answer:?}");
        note("the node serves nothing until the others have confirmed it; its first answer is APP_REVOKED");
        self.settle(2)
    }

    fn lose(&mut self, dead: u16) -> anyhow::Result<()> {
        let spare = self.start_node()?;
        self.cluster.apply(self.cluster.roster_command("join")?.arg("--spare").args(self.cluster.machine_options(spare)?))?;
        typed("cluster join", format!("node {spare} is a spare: it follows the log, without a vote or a share"));
        let applied = |status: Value| status.pointer("/raft/applied_index").and_then(Value::as_u64);
        let head = applied(self.cluster.node(dead).status()?);
        until("the spare to catch up", SETTLING, || match applied(self.cluster.node(spare).status()?) {
            index if index >= head => Ok(()),
            index => Err(ClusterError::Unexpected { from: "the spare".to_owned(), got: format!("entry {index:?}") }),
        })?;
        self.cluster.apply(self.cluster.roster_command("set")?.args(["--patience", "10s"]))?;
        typed("cluster set", "the spare replaces a member that is silent for 10 s");
        self.cluster.node(dead).kill();
        note(format!("node {dead} dies; no command follows"));
        self.exchange(dead, spare)
    }

    fn replace(&mut self, old: u16) -> anyhow::Result<()> {
        let new = self.start_node()?;
        let mut replace = self.cluster.roster_command("replace")?;
        self.cluster.apply(replace.args([&old.to_string(), "--patience", "1h"]).args(self.cluster.machine_options(new)?))?;
        typed(&format!("cluster replace {old}"), format!("node {new} takes over"));
        self.exchange(old, new)?;
        self.cluster.node(old).terminate(ENDING)?;
        let restarted = *self.members.first().context("no member")?;
        self.cluster.node(restarted).kill();
        self.cluster.node(restarted).start()?;
        note(format!("node {old} is switched off; node {restarted} crashes, and starts empty"));
        self.settle(2)
    }

    fn exchange(&mut self, old: u16, new: u16) -> anyhow::Result<()> {
        self.members.retain(|seat| *seat != old);
        self.members.push(new);
        self.settle(2)
    }

    fn reboot(&mut self, agent: Agent, first_key: &str) -> anyhow::Result<()> {
        ensure!(!FOUNDERS.into_iter().any(|seat| self.cluster.node(seat).runs()), "a node of the first year still runs");
        let (state_dir, survivor) = (agent.state_dir().to_owned(), *self.members.first().context("no member")?);
        let address = self.cluster.node(survivor).address.to_string();
        until("the agent to store a newer roster", FORMING, || match std::fs::read(state_dir.join("roster.bin")) {
            Ok(roster) if String::from_utf8_lossy(&roster).contains(&address) => Ok(()),
            _ => Err(ClusterError::Unexpected { from: "the agent".to_owned(), got: format!("no roster with {address}") }),
        })?;
        agent.stop()?;
        std::fs::remove_file(state_dir.join("kcv.json"))?;
        note("all three addresses are dead, but the agent has stored the rosters that the operators signed");
        let agent = start_agent(&mut self.cluster, &self.members)?;
        ensure!(disk_key(&agent)? == first_key, "the disk key differs from that of the first year");
        until("a certificate", FORMING, || agent.call("GetTlsKey", r#"{"subject":"web-db"}"#))?;
        note("it is the key of the first year, and the pinned root CA signs the app's first certificate");
        Ok(agent.stop()?)
    }

    /// Registers an app whose guest has never seen the cluster.
    fn admit_late(&mut self, app: &App, mut guest: KeyFetcher) -> anyhow::Result<()> {
        ensure!(self.cluster.register(app, &[&app.compose_hash])? == "applied", "the new app is not registered");
        guest.use_records(self.cluster.genesis());
        let keys: Value = serde_json::from_slice(&std::fs::read(guest.fetch_anew()?.path)?)?;
        let signature = keys.get("k256_signature").and_then(Value::as_str).unwrap_or_default();
        ensure!(!signature.is_empty(), "the cluster's identity did not sign the new app's key");
        typed("policy propose", "a new app has the dead addresses too, and the roster from its host; the pinned identity signs its key");
        Ok(())
    }

    /// Returns the check value of the agent's new disk key.
    fn move_apps(&mut self, first_key: &str) -> anyhow::Result<String> {
        self.cluster.apply(&mut self.cluster.generation("new", 1)?)?;
        await_stage(&mut self.cluster, &self.members, 1, "new")?;
        typed("generation new 1", "the nodes generate three new roots, and the old root CA signs their public keys");
        self.cluster.apply(&mut self.cluster.generation("move", 1)?)?;
        await_stage(&mut self.cluster, &self.members, 1, "current")?;
        typed("generation move 1", "each app gets new keys at its next boot");
        let agent = start_agent(&mut self.cluster, &self.members)?;
        let new_key = disk_key(&agent)?;
        ensure!(new_key != first_key, "the disk key is still that of the first year");
        agent.stop()?;
        Ok(new_key)
    }

    fn audit(&mut self) -> anyhow::Result<()> {
        let seat = *self.members.last().context("no member")?;
        let data = self.cluster.node(seat).data_dir();
        // While a batch is being written its end may look torn.
        until("the log to verify", FORMING, || process::run(self.cluster.with_genesis(["audit", "verify"])?.arg("--data").arg(&data)))?;
        typed("audit verify", format!("the log of node {seat} verifies from the genesis document on"));
        Ok(())
    }
}

/// Prints the counts of each period, and fails if a release failed or a key differed.
fn report(periods: &[(&str, Duration, Counts)]) -> anyhow::Result<()> {
    println!("\nreleases            served  a second  slowest  failed  different");
    for (period, took, Counts { served, failures, different, slowest }) in periods {
        let (rate, slowest, failed) = (f64::from(*served) / took.as_secs_f64(), slowest.as_secs_f64(), failures.len());
        println!("  {period:<18}{served:>6}{rate:>10.0}{slowest:>7.1} s{failed:>8}{different:>11}");
    }
    println!("A guest retries by itself, and asks again only once it has its answer. It counts as failed once it gives up.");
    for (period, _, Counts { failures, different, .. }) in periods {
        ensure!(*different == 0, "{period}: a guest got other keys than in the first year");
        ensure!(failures.is_empty(), "{period}: a release failed: {:?}", failures.first());
    }
    Ok(())
}
