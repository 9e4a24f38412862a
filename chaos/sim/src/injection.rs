//! The faults in force, which the network, the disks and the clocks look up.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};

use dstack_protocol::Seat;
use dstack_protocol::command::Command;
use dstack_rules::{Event, StopCause};

use crate::cell::SyncCell;
use crate::executor::{Process, sleep};
use crate::timeline;
use crate::wire::{Request, Response};

static ACTIVE: SyncCell<Vec<Arc<Fault>>> = SyncCell::new(Vec::new());
/// Is asked before each kill, and spares a node whose end the cluster could not survive.
pub(crate) static MAY_KILL: OnceLock<fn(Seat) -> bool> = OnceLock::new();

pub(crate) enum Effect {
    /// Affects packets from the fault's nodes to `peers`, and with `both_ways` also back.
    Link {
        peers: Vec<Seat>,
        both_ways: bool,
        how: Impairment,
    },
    /// The host connects `peers` with the second process of the node's seat, and no longer with the first.
    Routed {
        peers: Vec<Seat>,
    },
    /// The nodes are killed and stay down.
    Down,
    /// The first of the nodes passes `port` this many times. The next time all of them are killed, and stay down.
    Fuse {
        port: Port,
        passes: AtomicU64,
    },
    Paused,
    /// Each flush, and other blocking work, takes up to this many milliseconds.
    SlowDisk(u64),
    /// Blocking work that begins now waits this many milliseconds for its thread.
    StarvedThreads(u64),
    FullDisk,
    /// Flushes report an error, whether or not they wrote.
    FailingDisk,
    /// Only the files of shares cannot be written.
    FailingShares,
    ClockOffset(i64),
    /// The wall clock stays at this many milliseconds after the start.
    ClockStopped(u64),
    /// May alter a request from or to the nodes, and returns whether to deliver it.
    Requests(Box<dyn Fn(&mut Request) -> bool + Send + Sync>),
    /// May alter a response of the nodes.
    Responses(AlterResponse),
    /// May alter a proposal of the nodes' ceremony task, and returns whether to make it.
    Proposals(Box<dyn Fn(&mut Command) -> bool + Send + Sync>),
    /// The fault's own code acts.
    None,
}

pub(crate) type AlterResponse = Box<dyn Fn(&Request, &mut Response) + Send + Sync>;

#[derive(Debug, Clone, Copy)]
pub(crate) enum Impairment {
    /// This percentage of requests and responses vanishes.
    Lose(u64),
    /// The connection is reset during this percentage of requests and responses.
    Reset(u64),
    /// Connections are refused. Those that the other side opens still work.
    Refuse,
    /// Everything arrives after the fault has ended, as TCP retransmits it.
    Hold,
    /// Each message takes up to this many milliseconds longer, so they also overtake each other.
    Delay(u64),
    /// Each message takes exactly this many milliseconds longer.
    Distance(u64),
}

/// The places at which a process can die. A write passes its port twice: before and after it takes effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Port {
    Send,
    Receive,
    Respond,
    /// Just after a vote was granted to a peer.
    Granted,
    Flush,
    FlushVote,
    FlushSnapshot,
    Leaves,
    File,
    Share,
    /// In a fuse, each of the others.
    Any,
}

pub(crate) struct Fault {
    id: u64,
    pub(crate) nodes: Vec<Seat>,
    pub(crate) effect: Effect,
    has_hit: AtomicBool,
}

impl Fault {
    pub(crate) fn hit(&self) {
        if !self.has_hit.swap(true, Relaxed) {
            timeline::record(Event::Hit { id: self.id });
        }
    }

    pub(crate) fn has_hit(&self) -> bool {
        self.has_hit.load(Relaxed)
    }

    fn kill(&self) {
        for process in self.nodes.iter().copied().filter_map(Process::of).filter(|process| MAY_KILL.get().unwrap()(process.seat)) {
            self.hit();
            process.stop(StopCause::Killed);
        }
    }
}

/// A fault that lasts until this is dropped.
#[must_use]
pub(crate) struct Injected(pub(crate) Arc<Fault>);

pub(crate) fn inject(name: &'static str, nodes: &[Seat], effect: Effect) -> Injected {
    let detail = match &effect {
        Effect::Link { peers, both_ways, how } => {
            format!("{how:?} {} {:?}", if *both_ways { "to and from" } else { "to" }, peers.iter().map(|seat| seat.0).collect::<Vec<_>>())
        }
        Effect::Fuse { port, passes } => format!("at {port:?}, after {passes:?} passes"),
        Effect::SlowDisk(ms) | Effect::StarvedThreads(ms) => format!("up to {ms} ms"),
        Effect::ClockOffset(ms) => format!("by {ms} ms"),
        _ => String::new(),
    };
    let fault = Arc::new(Fault { id: timeline::next_id(), nodes: nodes.to_vec(), effect, has_hit: false.into() });
    timeline::record(Event::Fault { id: fault.id, name, nodes: nodes.to_vec(), detail });
    ACTIVE.borrow().push(Arc::clone(&fault));
    if let Effect::Down = fault.effect {
        fault.kill();
    }
    changed(&fault);
    Injected(fault)
}

impl Injected {
    pub(crate) async fn lasting(self, ms: u64) {
        sleep(ms).await;
    }
}

impl Drop for Injected {
    fn drop(&mut self) {
        ACTIVE.borrow().retain(|fault| fault.id != self.0.id);
        changed(&self.0);
        timeline::record(Event::Healed { id: self.0.id });
    }
}

fn changed(fault: &Fault) {
    for &node in &fault.nodes {
        match (&fault.effect, Process::of(node)) {
            (Effect::Paused, Some(process)) => process.paused.store(strikes(node, |effect| matches!(effect, Effect::Paused)), Relaxed),
            (Effect::ClockOffset(_), _) => timeline::record(Event::Clock { node, offset_ms: clock_offset_ms(node) }),
            _ => {}
        }
    }
}

pub(crate) fn active() -> Vec<Arc<Fault>> {
    ACTIVE.borrow().clone()
}

/// The first fault of `node` that `select` matches. It counts as a hit.
pub(crate) fn find<T>(node: Seat, select: impl Fn(&Effect) -> Option<T>) -> Option<T> {
    ACTIVE.borrow().iter().filter(|fault| fault.nodes.contains(&node)).find_map(|fault| select(&fault.effect).inspect(|_| fault.hit()))
}

pub(crate) fn strikes(node: Seat, select: impl Fn(&Effect) -> bool) -> bool {
    find(node, |effect| select(effect).then_some(())).is_some()
}

pub(crate) fn clock_offset_ms(node: Seat) -> i64 {
    find(node, |effect| if let Effect::ClockOffset(ms) = effect { Some(*ms) } else { None }).unwrap_or(0)
}

pub(crate) fn keeps_down(node: Seat) -> bool {
    let is_down = |fault: &Fault| matches!(fault.effect, Effect::Down) || (matches!(fault.effect, Effect::Fuse { .. }) && fault.has_hit());
    ACTIVE.borrow().iter().any(|fault| fault.nodes.contains(&node) && is_down(fault))
}

/// Passes a port, and returns whether the process is still alive.
pub(crate) fn survives(process: &Process, at: Port) -> bool {
    for fault in ACTIVE.borrow().iter().filter(|fault| process.is_alive() && fault.nodes.first() == Some(&process.seat)) {
        if matches!(&fault.effect, Effect::Fuse { port, passes } if [at, Port::Any].contains(port) && passes.fetch_sub(1, Relaxed) == 0) {
            fault.kill();
        }
    }
    process.is_alive()
}
