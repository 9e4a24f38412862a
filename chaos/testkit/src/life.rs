//! The demo of a month in the life of a cluster: restarts, a refresh, a total loss and the recovery.
//!
//! The days only pace the story; no clock is changed. Every step is a real process or a command of `docs/runbook.md`.

use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, bail, ensure};
use dstack_processes::{
    Agent, App, Cluster, ClusterError, ClusterSpec, Custodian, ENDING, FORMING, KeyFetcher, MachineKind, process, value,
};

use dstack_dev::demo::short;
use dstack_dev::dev;
use dstack_dev::interrupt::interruptible;

/// Pause between two guests that ask for their keys.
const GUEST_PAUSE: Duration = Duration::from_millis(100);

/// Key check values by class.
type CheckValues = Vec<(String, String)>;

/// Tells the story. Each day lasts at least `day`.
pub(crate) fn run(examples: PathBuf, day: Duration) -> anyhow::Result<()> {
    interruptible(move |interrupted| month(&examples, &Calendar { begun: Instant::now(), day, interrupted }))
}

fn month(examples: &Path, calendar: &Calendar<'_>) -> anyhow::Result<()> {
    println!("A month in a minute. The processes are real, the TEEs are emulated, and keys appear only as check values.");
    calendar.day(1, "Three nodes form a cluster. As on Google Cloud, they cannot seal: a share lives in memory only.")?;
    let mut cluster = Cluster::start(&ClusterSpec { kind: MachineKind::GcpTdx, ..ClusterSpec::default() })?;
    note(format!("cluster {}; any two nodes can release a key, and none ever holds a root", short(&cluster.cluster_id)));
    let web = register(&cluster, examples, "web-db", MachineKind::Tdx)?;
    let signer = register(&cluster, examples, "signer", MachineKind::Nitro)?;
    let first = boot(&cluster, &web, "first-day")?;
    let mut guests = Guests::new(cluster.key_fetcher("signer", &signer, "guest")?)?;
    note("from now on, guests of a second app keep asking for their keys, and each answer is compared with the first");

    let (custodians, routine) = guests.during(|| {
        calendar.day(3, "The operators name three custodians. Any two of them can bring the roots back.")?;
        let custodians = name_custodians(&cluster)?;
        calendar.day(7, "The host of node 1 needs maintenance.")?;
        restart(&mut cluster, 1, Stop::Planned)?;
        calendar.day(11, "Node 2 crashes.")?;
        restart(&mut cluster, 2, Stop::Crash)?;
        calendar.day(15, "The host of node 3 needs maintenance. After that, no node of the first day is left.")?;
        restart(&mut cluster, 3, Stop::Planned)?;
        calendar.day(19, "An operator fears that a share has leaked, and does not wait for the daily refresh.")?;
        refresh(&cluster)?;
        calendar.day(22, "Erin checks her part of the backup. It outlasts every change of the nodes' shares.")?;
        prove(&cluster, &custodians[2])?;
        calendar.day(25, "Disaster: all three nodes die at once, and two disks with them.")?;
        Ok(custodians)
    })?;
    let disk = cluster.destroy(2)?;
    note("every node's share is gone; the disk of node 2 has the public state and the custodians' encrypted package");

    let ((), outage) = guests.during(|| {
        calendar.day(26, "Recovery. Dave cannot be reached, so it is up to Carol and Erin.")?;
        let [carol, _dave, erin] = custodians;
        recover(&mut cluster, &disk, &[carol, erin])
    })?;
    let (last, afterwards) = guests.during(|| {
        calendar.day(30, "web-db reboots, with the compose file and the pin of the first day.")?;
        boot(&cluster, &web, "last-day")
    })?;
    ensure!(first == last, "the keys of web-db differ: {first:?} on the first day, {last:?} now");
    note("the same disk key as on the first day");

    cluster.check_running()?;
    report(&[("restarts and refresh", routine), ("loss and recovery", outage), ("afterwards", afterwards)])?;
    println!("\nNo key changed. The month took {:.0} s.", calendar.begun.elapsed().as_secs_f64());
    Ok(())
}

pub(crate) fn register(cluster: &Cluster, examples: &Path, name: &str, kind: MachineKind) -> anyhow::Result<App> {
    let app = cluster.measure(name, &examples.join(name).join("docker-compose.yml"), kind)?;
    let state = cluster.register(&app, &[&app.compose_hash])?;
    ensure!(state == "applied", "registering {name} ended as {state}");
    Ok(app)
}

/// Boots the web app with a new state directory, so that its keys can only come from the cluster.
fn boot(cluster: &Cluster, web: &App, name: &str) -> anyhow::Result<CheckValues> {
    let agent = Agent::start(cluster, &dev::instance(web, name))?;
    let values = agent.check_values()?;
    agent.stop()?;
    let (_, disk) = values.iter().find(|(class, _)| class == "disk").context("the agent has no disk key")?;
    note(format!("the agent of web-db gets its disk key: {}", short(disk)));
    Ok(values)
}

fn name_custodians(cluster: &Cluster) -> anyhow::Result<[Custodian; 3]> {
    let custodians = [cluster.custodian_keygen("Carol")?, cluster.custodian_keygen("Dave")?, cluster.custodian_keygen("Erin")?];
    typed("policy custodians", cluster.name_custodians(2, &custodians)?);
    custodians.iter().take(2).try_for_each(|custodian| prove(cluster, custodian))?;
    Ok(custodians)
}

fn prove(cluster: &Cluster, custodian: &Custodian) -> anyhow::Result<()> {
    let output = cluster.custodian_prove(custodian)?;
    let (name, proved, needed) = (&custodian.name, value(&output, "proved")?, value(&output, "needed")?);
    typed("custodian prove", format!("{name}'s shares are right ({proved} proved, {needed} needed)"));
    Ok(())
}

enum Stop {
    Planned,
    Crash,
}

fn restart(cluster: &mut Cluster, seat: u16, stop: Stop) -> anyhow::Result<()> {
    // Even the crash waits for the last repair: a second loss at a time is the story of a later day.
    process::run(cluster.with_genesis(["cluster", "may-stop"])?.args([&seat.to_string(), "--wait", "60s"]))?;
    match stop {
        Stop::Planned => {
            typed(&format!("cluster may-stop {seat}"), "yes");
            cluster.node(seat).terminate(ENDING)?;
        }
        Stop::Crash => {
            cluster.node(seat).kill();
            let other = (seat % 3 + 1).to_string();
            let (_, output, _) = process::outcome(cluster.with_genesis(["cluster", "may-stop"])?.arg(&other))?;
            ensure!(value(&output, "may_stop")? == "no", "a second node may stop while node {seat} is down");
            typed(&format!("cluster may-stop {other}"), "no: only two shares are left");
        }
    }
    let started = Instant::now();
    cluster.node(seat).start()?;
    cluster.wait_ready(FORMING)?;
    let (took, status) = (started.elapsed().as_secs_f64(), cluster.node(seat).status()?);
    let epoch = status.pointer("/share/epoch").context("the node reports no share")?;
    note(format!("node {seat} starts empty; {took:.1} s later the others have dealt it a new share (epoch {epoch})"));
    Ok(())
}

fn refresh(cluster: &Cluster) -> anyhow::Result<()> {
    let operator = cluster.operators.first().context("the cluster has no operator")?;
    let output = process::run(cluster.with_genesis(["cluster", "refresh"])?.args(["--yes", "--key"]).arg(&operator.key))?;
    typed("cluster refresh", format!("epoch {}: all shares are new, and an old one does not combine with them", value(&output, "epoch")?));
    Ok(())
}

fn recover(cluster: &mut Cluster, disk: &Path, custodians: &[Custodian]) -> anyhow::Result<()> {
    let begun = Instant::now();
    cluster.use_recovery(&cluster.plan_recovery(disk, &[])?);
    typed("recover plan", "an operator verifies the disk and signs; three empty nodes start");
    cluster.start_all()?;
    let deals = cluster.recovery_deals(custodians)?;
    for Custodian { name, .. } in custodians {
        typed("custodian deal", format!("{name} verifies the new nodes offline, and splits her shares among them"));
    }
    let output = process::run(cluster.recover_submit()?.args(deals))?;
    cluster.wait_ready(FORMING)?;
    typed(
        "recover submit",
        format!("{} after {:.1} s; the roots were whole nowhere", value(&output, "state")?, begun.elapsed().as_secs_f64()),
    );
    Ok(())
}

/// Prints the counts of each period, and fails if any key differed.
fn report(periods: &[(&str, Releases)]) -> anyhow::Result<()> {
    println!("\nreleases                served  failed  different");
    for (period, Releases { served, failed, different }) in periods {
        println!("  {period:<22}{served:>6}{failed:>8}{different:>11}");
    }
    println!("A guest retries by itself, so it may wait out a short outage. It counts as failed once it gives up.");
    ensure!(periods.iter().all(|(_, releases)| releases.different == 0), "a guest got other keys than on the first day");
    Ok(())
}

struct Calendar<'a> {
    begun: Instant,
    day: Duration,
    interrupted: &'a Receiver<()>,
}

impl Calendar<'_> {
    /// Waits for the day `number`, and prints its headline.
    fn day(&self, number: u32, headline: &str) -> anyhow::Result<()> {
        let wait = (self.day * (number - 1)).saturating_sub(self.begun.elapsed());
        if self.interrupted.recv_timeout(wait) == Err(RecvTimeoutError::Disconnected) {
            bail!("interrupted");
        }
        println!("\nday {number:>2}  {headline}");
        Ok(())
    }
}

pub(crate) fn note(text: impl AsRef<str>) {
    println!("        {}", text.as_ref());
}

/// Prints a command without its options, and its result.
pub(crate) fn typed(command: &str, result: impl AsRef<str>) {
    note(format!("$ dstack {command:<20}{}", result.as_ref()));
}

/// Guests that boot one after the other and ask for their keys.
struct Guests {
    fetcher: KeyFetcher,
    first: CheckValues,
}

impl Guests {
    fn new(mut fetcher: KeyFetcher) -> anyhow::Result<Self> {
        Ok(Self { first: fetcher.fetch_anew()?.check_values, fetcher })
    }

    /// Counts the releases, at least one, while `events` take place.
    fn during<T>(&mut self, events: impl FnOnce() -> anyhow::Result<T>) -> anyhow::Result<(T, Releases)> {
        std::thread::scope(|scope| {
            let (running, ended) = channel::<()>();
            let guests = scope.spawn(move || {
                let mut releases = Releases::default();
                loop {
                    releases.count(&self.first, self.fetcher.fetch_anew().map(|file| file.check_values));
                    if ended.recv_timeout(GUEST_PAUSE) == Err(RecvTimeoutError::Disconnected) {
                        return releases;
                    }
                }
            });
            let outcome = events();
            drop(running);
            Ok((outcome?, guests.join().map_err(|_| anyhow!("the guests broke off"))?))
        })
    }
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
struct Releases {
    served: u32,
    failed: u32,
    /// Served with other keys than the first.
    different: u32,
}

impl Releases {
    fn count(&mut self, first: &CheckValues, answer: Result<CheckValues, ClusterError>) {
        self.served += u32::from(answer.is_ok());
        self.failed += u32::from(answer.is_err());
        self.different += u32::from(answer.is_ok_and(|values| values != *first));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_key_fails_the_demo_and_an_outage_does_not() {
        let keys = |value: &str| vec![("disk".to_owned(), value.to_owned())];
        let mut releases = Releases::default();
        releases.count(&keys("aa"), Ok(keys("aa")));
        releases.count(&keys("aa"), Err(ClusterError::Unexpected { from: "node".to_owned(), got: "nothing".to_owned() }));
        assert!(report(&[("month", releases)]).is_ok());
        releases.count(&keys("aa"), Ok(keys("bb")));
        assert_eq!(releases, Releases { served: 2, failed: 1, different: 1 });
        assert!(report(&[("month", releases)]).is_err());
    }
}
