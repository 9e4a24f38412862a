//! Second processes on the machines of seats.
//!
//! A host can start the node's program again beside the running node, on an empty folder. Nobody lies: the process has true evidence and a
//! key of its own. The host then decides which peer reaches which of the two.

use std::sync::Arc;

use dstack_ledger::start::Tenure;
use dstack_member::known_seats::ROSTER_FILE;
use dstack_protocol::Seat;
use dstack_protocol::rpc::PATH_PEER_CHECKPOINT;
use dstack_protocol::upgrade::Format;
use dstack_rules::{Event, StopCause};
use dstack_secret::Secret;
use dstack_threshold::node_key::NodeKey;

use crate::cell::SyncCell;
use crate::disk::{Disk, Mounted};
use crate::executor::{Process, TAKEN, sleep, until};
use crate::faults::{Script, impair, lose, lose_disk};
use crate::injection::{Effect, Impairment, Injected, inject};
use crate::node::{self, Node};
use crate::random::{between, chance, pick, shuffled};
use crate::timeline;
use crate::wire::Route;
use crate::world::World;

/// They are drawn apart from [`crate::faults::ALL`], so that most seeds keep their faults.
pub(crate) const FAULTS: [Script; 2] = [|world| Box::pin(split(world)), |world| Box::pin(surround_with_blanks(world))];

/// A second process, which runs until this is dropped. No peer reaches it without [`Second::route`].
pub(crate) struct Second {
    world: World,
    process: Arc<Process>,
    node: Arc<SyncCell<Option<Arc<Node>>>>,
    is_mute: bool,
}

impl Second {
    /// Starts one that answers and calls nobody, and so stays blank.
    pub(crate) fn blank(world: World, seat: Seat) -> Option<Self> {
        Self::start(world, seat, true)
    }

    /// Starts one that asks for the seat, if the cluster can do without the first. When it ends, the seat gets a new node.
    pub(crate) fn rival(world: World, seat: Seat) -> Option<Self> {
        let is_free = !TAKEN.borrow().contains_key(&seat);
        (is_free && world.write_off(seat)).then(|| Self::start(world, seat, false))?
    }

    fn start(world: World, seat: Seat, is_mute: bool) -> Option<Self> {
        if TAKEN.borrow().contains_key(&seat) {
            return None;
        }
        TAKEN.borrow().insert(seat, is_mute);
        let mut disk = Disk::empty();
        disk.files.extend(world.roster_file.borrow().clone().map(|file| (ROSTER_FILE.to_owned(), file)));
        world.census.borrow().spent.insert(NodeKey::new(Secret::take(&mut disk.node_key.clone())).public());

        let (process, node) = (Process::start_second(seat), Arc::new(SyncCell::new(None)));
        let mounted = Mounted { disk: Arc::new(SyncCell::new(disk)), process: Arc::clone(&process), seals: false };
        let started = Arc::clone(&node);
        process.runtime.spawn(async move {
            let cause = node::run(&world.plan, &world.platform, &mounted, Format::NEWEST, |node| *started.borrow() = Some(node)).await;
            mounted.process.stop(cause);
        });
        process.runtime.spawn(record_shares(seat, Arc::clone(&node)));
        Some(Self { world, process, node, is_mute })
    }

    /// Connects `peers` with this process in place of the first.
    pub(crate) fn route(&self, peers: &[Seat]) -> Injected {
        let name = if self.is_mute { "blank node" } else { "second process" };
        inject(name, &[self.process.seat], Effect::Routed { peers: peers.to_vec() })
    }

    pub(crate) async fn node(&self) -> Arc<Node> {
        until(5000, || self.node.borrow().clone()).await.expect("the second process starts")
    }
}

impl Drop for Second {
    fn drop(&mut self) {
        let seat = self.process.seat;
        self.process.stop(StopCause::Killed);
        TAKEN.borrow().remove(&seat);
        if self.is_mute {
            return;
        }
        // The first process may have lost the seat for good, or may still lose it to an Admit that waits. So an operator starts it anew,
        // whatever the other faults have done since: no node of this seat has counted for them.
        let mut census = self.world.census.borrow();
        census.lost.insert(seat);
        census.spent.insert(NodeKey::new(Secret::take(&mut self.world.disk(seat, |disk| disk.node_key))).public());
        drop(census);
        Process::of(seat).inspect(|first| first.stop(StopCause::Killed));
        self.world.replace_disk(seat, Disk::unsealed);
    }
}

/// The others erase their old shares once enough holders use new ones, and a second process may be among those.
async fn record_shares(seat: Seat, node: Arc<SyncCell<Option<Arc<Node>>>>) {
    let mut recorded = None;
    loop {
        sleep(1).await;
        let in_use = node.borrow().as_ref().and_then(|node| node.actors.holder.shares().in_use()).map(|share| share.epoch);
        if let Some(epoch) = in_use.filter(|_| in_use != recorded) {
            timeline::record(Event::ShareInUse { node: seat, epoch });
            recorded = in_use;
        }
    }
}

/// Some peers reach the second process and the others the first. Often the two sides are cut off from each other too.
async fn split(world: World) {
    let seat = pick(&world.honest());
    let Some(second) = world.is_formed().then(|| Second::rival(world, seat)).flatten() else { return };
    let mut others = shuffled(world.seats());
    others.retain(|other| *other != seat);
    // Only a leader can give the second process the log.
    others.sort_by_key(|other| Some(*other) != world.leader());
    let (near, far) = others.split_at(pick(&[others.len() / 2, others.len() / 2, others.len()]));
    let _routed = second.route(near);
    sleep(pick(&[0, 300, 2000])).await;
    let _cut = chance(80).then(|| impair("cut", near, far.to_vec(), Impairment::Lose(100)));
    sleep(between(2000, 6000)).await;
}

/// A new node is admitted, and before anybody has confirmed it, all its connections lead to blank nodes.
async fn surround_with_blanks(world: World) {
    let seat = pick(&world.honest());
    if !world.is_formed() || !world.write_off(seat) {
        return;
    }
    let _unconfirmed = lose(world, move |request| (request.from, request.route) == (seat, Route::Peer(PATH_PEER_CHECKPOINT)));
    lose_disk(world, seat, false).await;
    let is_admitted = |node: &Arc<Node>| node.read(|state| Tenure::of(state, seat, &node.member.node_key.public())) == Ok(Tenure::Holds);
    let Some(node) = until(3000, || world.node(seat).filter(is_admitted)).await.filter(|node| !node.member.confirmed()) else { return };

    let blanks: Vec<Second> = world.others(&[seat]).into_iter().filter_map(|other| Second::blank(world, other)).collect();
    let _routed: Vec<Injected> = blanks.iter().map(|blank| blank.route(&[seat])).collect();
    sleep(between(500, 2000)).await;
    if node.member.confirmed() {
        timeline::record(Event::Breach { attack: "blank reports", detail: format!("node {seat} trusts a state that nobody confirmed") });
    }
}
