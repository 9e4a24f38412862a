//! Simulated processes on one thread.
//!
//! Each process has its own tokio runtime. In every step of virtual time the runtimes run in a drawn order, each until it is idle. Dropping a
//! runtime ends all tasks of the process, those of openraft included.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use dstack_protocol::Seat;
use dstack_rules::{Event, StopCause};
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::task::{LocalSet, yield_now};

use crate::cell::SyncCell;
use crate::random::{between, shuffled};
use crate::{heap, system, timeline};

/// Time advances after this many polls, even if a task never waits.
const POLLS_MAX: u32 = 500;

static PROCESSES: SyncCell<Vec<(Arc<Process>, Arc<Runtime>)>> = SyncCell::new(Vec::new());
static CURRENT: SyncCell<Option<Arc<Process>>> = SyncCell::new(None);
static STEP_MS_MAX: AtomicU64 = AtomicU64::new(6);

#[derive(Debug)]
pub(crate) struct Process {
    pub(crate) seat: Seat,
    pub(crate) runtime: Handle,
    pub(crate) paused: AtomicBool,
    /// Whether it runs beside the process that the machine's process manager has started.
    pub(crate) is_second: bool,
    is_honest: bool,
    alive: AtomicBool,
}

impl Process {
    pub(crate) fn start(seat: Seat, is_honest: bool) -> Arc<Self> {
        Self::spawn(seat, is_honest, false)
    }

    /// Its ports record nothing, because the rules know one process on each seat. They see what it does to the others.
    pub(crate) fn start_second(seat: Seat) -> Arc<Self> {
        Self::spawn(seat, false, true)
    }

    fn spawn(seat: Seat, is_honest: bool, is_second: bool) -> Arc<Self> {
        let runtime = runtime();
        let process =
            Arc::new(Self { seat, runtime: runtime.handle().clone(), paused: false.into(), is_second, is_honest, alive: true.into() });
        PROCESSES.borrow().push((Arc::clone(&process), Arc::new(runtime)));
        process
    }

    pub(crate) fn of(seat: Seat) -> Option<Arc<Self>> {
        PROCESSES
            .borrow()
            .iter()
            .map(|(process, _)| process)
            .find(|process| process.seat == seat && !process.is_second && process.is_alive())
            .cloned()
    }

    /// The process whose code is running; `None` for clients and faults.
    pub(crate) fn current() -> Option<Arc<Self>> {
        CURRENT.borrow().clone()
    }

    pub(crate) fn is_alive(&self) -> bool {
        self.alive.load(Relaxed)
    }

    /// Ends the process. Its code may run to the end of this step, but its ports have no effect from here on.
    pub(crate) fn stop(&self, cause: StopCause) {
        self.record(Event::Stopped { node: self.seat, cause });
        self.alive.store(false, Relaxed);
    }

    /// Records an observation of this process, unless it has ended or lies.
    pub(crate) fn record(&self, event: Event) {
        if self.is_alive() && self.is_honest {
            timeline::record(event);
        }
    }
}

/// Runs `scenario` and all processes until it ends.
pub(crate) fn run(scenario: impl Future<Output = ()> + 'static) {
    let (outside, local) = (runtime(), LocalSet::new());
    let scenario = local.spawn_local(scenario);
    while !scenario.is_finished() {
        local.block_on(&outside, step());
        let processes = PROCESSES.borrow().clone();
        for (process, runtime) in shuffled(processes) {
            *CURRENT.borrow() = Some(Arc::clone(&process));
            if !process.is_alive() {
                PROCESSES.borrow().retain(|(other, _)| !Arc::ptr_eq(other, &process));
                // A runtime may drop its tasks in any order, but task ids, and so that order, are the same in every run.
                drop(runtime);
            } else if !process.paused.load(Relaxed) {
                heap::counted(true, || runtime.block_on(step()));
            }
        }
        *CURRENT.borrow() = None;
        system::advance(between(1, STEP_MS_MAX.load(Relaxed)));
    }
}

/// Sets the longest step of time. A timer fires up to one step late, and a message takes up to one step longer.
pub(crate) fn set_step_ms_max(ms: u64) {
    STEP_MS_MAX.store(ms, Relaxed);
}

pub(crate) async fn sleep(ms: u64) {
    if ms > 0 {
        tokio::time::sleep(Duration::from_millis(ms)).await;
    }
}

/// Polls until `found` returns a value, for at most `patience_ms`.
pub(crate) async fn until<T>(patience_ms: u64, mut found: impl FnMut() -> Option<T>) -> Option<T> {
    let deadline = system::elapsed_ms() + patience_ms;
    loop {
        match found() {
            None if system::elapsed_ms() < deadline => sleep(10).await,
            result => return result,
        }
    }
}

fn runtime() -> Runtime {
    Builder::new_current_thread().enable_time().event_interval(POLLS_MAX).build().unwrap()
}

/// A yield returns after the other tasks are idle and the due timers have fired. The second one lets the tasks of those timers run.
async fn step() {
    yield_now().await;
    yield_now().await;
}

/// The seats that have a second process, and whether that is mute.
pub(crate) static TAKEN: SyncCell<BTreeMap<Seat, bool>> = SyncCell::new(BTreeMap::new());

/// Whether a second process may take the seat at any time, so that no other fault may rely on its node.
pub(crate) fn is_contested(seat: Seat) -> bool {
    TAKEN.borrow().get(&seat) == Some(&false)
}

/// Whether the second process of `seat` only answers.
pub(crate) fn is_mute(seat: Seat) -> bool {
    TAKEN.borrow().get(&seat) == Some(&true)
}
