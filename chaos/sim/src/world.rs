//! The machines of a simulated cluster, and the process manager that restarts their nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use dstack_member::known_seats::ROSTER_FILE;
use dstack_protocol::state::State;
use dstack_protocol::upgrade::Format;
use dstack_protocol::{RefusalCode, RootTag, Seat};
use dstack_raft::Voting;
use dstack_rules::{Event, StopCause};
use dstack_secret::Secret;
use dstack_threshold::node_key::NodeKey;

use crate::cell::SyncCell;
use crate::census::Census;
use crate::disk::{Disk, Mounted};
use crate::executor::{Process, is_contested, sleep, until};
use crate::injection;
use crate::node::{self, Node};
use crate::plan::Plan;
use crate::platform::Platform;
use crate::random::between;

/// A run has one world, which lives until the process ends.
pub(crate) type World = &'static Machines;

pub(crate) struct Machines {
    pub(crate) plan: Plan,
    pub(crate) platform: Arc<Platform>,
    pub(crate) census: SyncCell<Census>,
    /// The operators' `roster.bin`. A node whose disk has none gets it at its start.
    pub(crate) roster_file: SyncCell<Option<Vec<u8>>>,
    /// The newest format of the build on each seat that does not run this one.
    pub(crate) builds: SyncCell<BTreeMap<Seat, Format>>,
    /// The seats whose nodes have stopped because their builds were too old.
    pub(crate) refused_builds: SyncCell<BTreeSet<Seat>>,
    machines: BTreeMap<Seat, Machine>,
}

struct Machine {
    disk: Arc<SyncCell<Disk>>,
    node: SyncCell<Option<Arc<Node>>>,
    disk_replaced: AtomicBool,
    is_on: AtomicBool,
}

impl Machines {
    pub(crate) fn new(plan: Plan) -> World {
        let machine = || Machine {
            disk: Arc::new(SyncCell::new(Disk::empty())),
            node: SyncCell::default(),
            disk_replaced: false.into(),
            is_on: false.into(),
        };
        let machines = plan.machines().map(|seat| (seat, machine())).collect();
        Box::leak(Box::new(Self {
            platform: Arc::new(Platform::new(&plan)),
            plan,
            census: SyncCell::default(),
            roster_file: SyncCell::default(),
            builds: SyncCell::default(),
            refused_builds: SyncCell::default(),
            machines,
        }))
    }

    pub(crate) fn switch_on(&'static self, seat: Seat) {
        if !self.machines[&seat].is_on.swap(true, Relaxed) {
            tokio::task::spawn_local(self.supervise(seat));
        }
    }

    /// Takes a machine out of the run, whatever it holds.
    pub(crate) fn scrap(&self, seat: Seat) {
        self.machines[&seat].is_on.store(false, Relaxed);
        Process::of(seat).inspect(|process| process.stop(StopCause::Killed));
    }

    /// Starts the node of `seat` whenever it does not run and no fault keeps it down. A node that stopped on a fork waits for an operator.
    async fn supervise(&'static self, seat: Seat) {
        let machine = &self.machines[&seat];
        loop {
            sleep(between(1, 200)).await;
            if !machine.is_on.load(Relaxed) {
                return;
            }
            if injection::keeps_down(seat) {
                continue;
            }
            let seals = self.plan.seals(seat);
            if !seals {
                self.replace_disk(seat, Disk::unsealed);
            }
            if let Some(file) = self.roster_file.borrow().clone() {
                machine.disk.borrow().files.entry(ROSTER_FILE.to_owned()).or_insert(file);
            }
            let process = Process::start(seat, self.plan.liar != Some(seat));
            let kept_records = !machine.disk_replaced.swap(false, Relaxed) && machine.disk.borrow().marker.is_some();
            process.record(Event::Started { node: seat, kept_records });
            let mounted = Mounted { disk: Arc::clone(&machine.disk), process: Arc::clone(&process), seals };
            let running = process.runtime.spawn(async move {
                let build = self.builds.borrow().get(&seat).copied().unwrap_or(Format::NEWEST);
                let cause = match node::run(&self.plan, &self.platform, &mounted, build, |node| *machine.node.borrow() = Some(node)).await {
                    // The operator who installed that build has caused this stop.
                    StopCause::Itself(reason) if reason.contains(RefusalCode::BuildTooOld.text()) => {
                        self.refused_builds.borrow().insert(seat);
                        StopCause::Killed
                    }
                    cause => cause,
                };
                mounted.process.stop(cause.clone());
                cause
            });
            match running.await {
                Ok(StopCause::Fork(_)) => return,
                Ok(StopCause::Itself(_)) => sleep(1000).await,
                _ => {}
            }
        }
    }

    /// Replaces the disk of a node that is down.
    pub(crate) fn replace_disk(&self, seat: Seat, replace: impl FnOnce(&Disk) -> Disk) {
        let machine = &self.machines[&seat];
        let mut disk = machine.disk.borrow();
        *disk = replace(&disk);
        machine.disk_replaced.store(true, Relaxed);
    }

    pub(crate) fn disk<T>(&self, seat: Seat, view: impl FnOnce(&Disk) -> T) -> T {
        view(&self.machines[&seat].disk.borrow())
    }

    /// Writes off the records and shares of `seat` if enough other honest nodes keep theirs, and returns whether it did.
    pub(crate) fn write_off(&self, seat: Seat) -> bool {
        let others =
            self.honest().into_iter().filter(|other| *other != seat && self.is_confirmed(*other) && !is_contested(*other)).collect();
        let configured = self.honest().into_iter().filter_map(|seat| self.last_node(seat)).map(|node| node.member.raft.configuration().0);
        let mut voter_sets: Vec<_> = configured.flat_map(|configuration| configuration.voters).collect();
        let mut census = self.census.borrow();
        voter_sets.push(if census.filled.is_empty() { (1..=self.plan.nodes).map(Seat).collect() } else { census.filled.clone() });
        let is_dispensable = census.suffice(others, &voter_sets);
        if is_dispensable {
            census.lost.insert(seat);
            census.spent.insert(NodeKey::new(Secret::take(&mut self.disk(seat, |disk| disk.node_key))).public());
        }
        is_dispensable
    }

    /// Whether the disk holds records that count after a restart.
    pub(crate) fn is_confirmed(&self, seat: Seat) -> bool {
        self.machines[&seat].disk.borrow().marker.is_some()
    }

    pub(crate) fn node(&self, seat: Seat) -> Option<Arc<Node>> {
        self.last_node(seat).filter(|node| node.process.is_alive())
    }

    /// The node of `seat`, even if its process has ended.
    pub(crate) fn last_node(&self, seat: Seat) -> Option<Arc<Node>> {
        self.machines[&seat].node.borrow().clone()
    }

    /// The seats whose machines are switched on.
    pub(crate) fn seats(&self) -> Vec<Seat> {
        self.machines.iter().filter(|(_, machine)| machine.is_on.load(Relaxed)).map(|(seat, _)| *seat).collect()
    }

    /// All other machines, also those that are switched on later.
    pub(crate) fn others(&self, seats: &[Seat]) -> Vec<Seat> {
        self.machines.keys().copied().filter(|seat| !seats.contains(seat)).collect()
    }

    pub(crate) fn honest(&self) -> Vec<Seat> {
        self.seats().into_iter().filter(|seat| self.plan.liar != Some(*seat)).collect()
    }

    /// The honest nodes that have a seat and that no fault keeps down.
    pub(crate) fn serving(&self) -> Vec<Seat> {
        let filled = self.census.borrow().filled.clone();
        self.honest().into_iter().filter(|seat| !injection::keeps_down(*seat) && (filled.is_empty() || filled.contains(seat))).collect()
    }

    /// The running leader with the highest term.
    pub(crate) fn leader(&self) -> Option<Seat> {
        let known = self.machines.keys().filter_map(|seat| Some((*seat, *self.node(*seat)?.member.raft.watch_leadership().borrow())));
        known.filter(|(_, known)| known.is_leader).max_by_key(|(_, known)| known.term).map(|(seat, _)| seat)
    }

    /// A view of the leader's state.
    pub(crate) fn read<T>(&self, view: impl FnOnce(&State) -> T) -> Option<T> {
        self.node(self.leader()?)?.read(view).ok()
    }

    /// Has the leader hand over to `seat`, and returns whether that seat then leads.
    pub(crate) async fn elect(&self, seat: Seat) -> bool {
        for _ in 0..3 {
            if let Some(leader) = until(5000, || self.node(self.leader()?)).await.filter(|leader| leader.process.seat != seat) {
                let raft = leader.member.raft.clone();
                leader.process.runtime.spawn(async move { raft.transfer_leader(Some(seat), std::time::Duration::from_secs(1)).await });
            }
            if until(1500, || self.leader().filter(|leader| *leader == seat)).await.is_some() {
                return true;
            }
        }
        false
    }

    /// Whether the node runs, is admitted and votes.
    pub(crate) fn takes_part(&self, seat: Seat) -> bool {
        self.node(seat).is_some_and(|node| {
            let is_seated = node.read(|state| state.seats.get(&seat).is_some_and(|row| row.node_key == node.member.node_key.public()));
            is_seated == Ok(true) && node.member.raft.status().voting == Voting::Votes
        })
    }

    /// Whether an honest node has a beacon and all roots.
    pub(crate) fn is_formed(&self) -> bool {
        let mut nodes = self.honest().into_iter().filter_map(|seat| self.node(seat));
        nodes.any(|node| node.read(|state| state.latest_beacon.is_some() && state.roots.len() >= self.plan.roots.len()) == Ok(true))
    }

    pub(crate) fn has_root(&self, root: RootTag) -> bool {
        self.plan.roots.contains(&root)
    }
}
