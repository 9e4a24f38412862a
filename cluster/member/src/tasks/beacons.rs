//! Beacons: signed clock readings that advance log time.
//!
//! The leader collects the readings and proposes them. A voter signs a reading only if its clock is plausible. Source: threshold.md §2.6
//! "Beacons and log time".

mod clock_reference;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use dstack_actors::ports::{Log, Now, Peers, read};
use dstack_ledger::commands::beacon::leap;
use dstack_ledger::view;
use dstack_protocol::ceremony::CeremonyKind;
use dstack_protocol::codec::Reader;
use dstack_protocol::command::Command;
use dstack_protocol::limits::{BEACON_EVERY_MS, CLOCK_SKEW_MS_MAX};
use dstack_protocol::log::{BeaconBody, Reading};
use dstack_protocol::rpc::{ClockAsk, PATH_PEER_CLOCK};
use dstack_protocol::{ClusterId, NodeIndex, Refusal, RefusalCode, Seat, UnixMillis, Wire};
use dstack_threshold::node_key::{NodeKey, verify};
use tokio::time::Instant;
use tracing::{debug, error, warn};

use clock_reference::ClockReference;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
const READ_TIMEOUT: Duration = Duration::from_secs(1);
/// Greatest difference between the readings of the first beacon, ms. Log time makes up for a smaller one by itself.
const FIRST_SPREAD_MS_MAX: u64 = 23 * 3_600_000;
const PATIENCE: Duration = Duration::from_secs(5);
/// While an action's timelock has ended by this node's clock, log time moves this often.
const HURRY: Duration = Duration::from_secs(1);
/// Interval between warnings that log time stands still.
const WARN_EVERY: Duration = Duration::from_secs(30);

pub(crate) struct Beacons {
    pub(crate) cluster_id: ClusterId,
    pub(crate) seat: Seat,
    pub(crate) node_key: Arc<NodeKey>,
    pub(crate) log: Arc<dyn Log>,
    pub(crate) peers: Arc<dyn Peers>,
    pub(crate) now: Now,
    pub(crate) clock_reference: Mutex<ClockReference>,
}

struct Due {
    ask: ClockAsk,
    voters: BTreeMap<NodeIndex, [u8; 32]>,
    t: usize,
    hurry: bool,
}

impl Beacons {
    /// Reads this node's clock for the leader.
    ///
    /// # Errors
    /// [`RefusalCode::NotYet`] when this node has another latest beacon, [`RefusalCode::ClockSkew`] when its clock left log time.
    pub(crate) fn reading(&self, ask: ClockAsk) -> Result<Reading, Refusal> {
        let unix_ms = (self.now)();
        self.expected(unix_ms);
        let (key, seat) = (self.node_key.public(), self.seat);
        let (latest, index) = read(&*self.log, |state| {
            let latest = view::latest_beacon(state).map_or((0, self.cluster_id.0), |(pos, row)| (pos, row.value));
            (latest, state.seats.get(&seat).filter(|row| row.node_key == key).map(|row| row.index))
        })?;
        if latest != (ask.prev_beacon_pos, ask.prev_beacon) {
            let expected = format!("beacon at {}", latest.0);
            return Err(Refusal::new(RefusalCode::NotYet, expected, format!("beacon at {}", ask.prev_beacon_pos)).retry_after(100));
        }
        let index = index.ok_or_else(|| Refusal::new(RefusalCode::NotAdmitted, "an admitted key", "this node is not admitted yet"))?;
        // A fast clock could move log time forward irreversibly, and a slow one would hold it back.
        if let Some(expected) = self.clock_reference().deviates(unix_ms, Instant::now()) {
            let want = format!("a clock within {CLOCK_SKEW_MS_MAX} ms of log time, {expected} by this node's monotonic clock");
            return Err(Refusal::new(RefusalCode::ClockSkew, want, unix_ms.to_string()).retry_after(1000));
        }
        let mut rand = [0u8; 32];
        getrandom::fill(&mut rand).map_err(|error| Refusal::new(RefusalCode::Internal, "randomness", error.to_string()))?;
        let mut reading =
            Reading { prev_beacon_pos: ask.prev_beacon_pos, prev_beacon: ask.prev_beacon, index, unix_ms, rand, sig: [0; 64] };
        reading.sig = self.node_key.sign(&reading.signed_bytes(&self.cluster_id));
        Ok(reading)
    }

    /// The current log time, extrapolated by the monotonic clock.
    fn expected(&self, wall: UnixMillis) -> Option<UnixMillis> {
        let latest = read(&*self.log, |state| view::latest_beacon(state).map(|(pos, row)| (pos, row.log_time))).ok().flatten();
        let (mut clock_reference, at) = (self.clock_reference(), Instant::now());
        if let Some((pos, log_time)) = latest {
            clock_reference.note(pos, log_time, wall, at);
        }
        clock_reference.expected(at)
    }

    /// This node's clock minus the cluster's time, ms; `None` before the first beacon.
    pub(crate) fn skew_ms(&self) -> Option<i64> {
        self.clock_reference().skew_ms((self.now)(), Instant::now())
    }

    fn clock_reference(&self) -> MutexGuard<'_, ClockReference> {
        self.clock_reference.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Proposes beacons while this node leads: on election, every 30 s.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut led = false;
        let mut last = Instant::now();
        let mut logged: Option<Instant> = None;
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            // Followers track log time too, because their clocks are compared with it before they sign.
            self.expected((self.now)());
            let leads = self.log.leads();
            let elected = leads && !led;
            led = leads;
            if !leads {
                continue;
            }
            #[cfg(feature = "insecure-rogue")]
            if dstack_raft::rogue::withholds() {
                continue;
            }
            let Ok(Some(due)) = read(&*self.log, |state| self.due(state)) else { continue };
            let every = if due.hurry { HURRY } else { Duration::from_millis(BEACON_EVERY_MS) };
            let first = due.ask.prev_beacon_pos == 0;
            if !elected && !first && last.elapsed() < every {
                continue;
            }
            match self.propose(&due).await {
                Ok(()) => last = Instant::now(),
                Err(refusal) if refusal.code.retryable() => {
                    if refusal.code == RefusalCode::ClockStep && logged.is_none_or(|logged| logged.elapsed() >= WARN_EVERY) {
                        error!(code = %refusal.code, expected = refusal.expected, got = refusal.got, fix = refusal.code.fix(), "log time stands still");
                        logged = Some(Instant::now());
                    }
                    debug!(code = %refusal.code, got = refusal.got, "beacon not made");
                    // Retry soon, but not at every poll.
                    last = Instant::now().checked_sub(every.saturating_sub(Duration::from_secs(1))).unwrap_or(last);
                }
                Err(refusal) => warn!(code = %refusal.code, expected = refusal.expected, got = refusal.got, "beacon refused"),
            }
        }
    }

    fn due(&self, state: &dstack_protocol::state::State) -> Option<Due> {
        let voters = view::signers(state).map(|_| view::timekeepers(state))?;
        let (prev_beacon_pos, prev_beacon) = view::latest_beacon(state).map_or((0, self.cluster_id.0), |(pos, row)| (pos, row.value));
        let timelock_ms = state.governance.timelock_s.saturating_mul(1000);
        let now = (self.now)();
        // Once log time has passed the end of the timelock too, further beacons do not speed up the activation.
        let ended = |since| now.since(since) >= timelock_ms && state.log_time.since(since) < timelock_ms;
        let generates_keys = state.attempt.as_ref().is_some_and(|attempt| attempt.open.what == CeremonyKind::Dkg);
        let hurry = state.governance.pending.values().filter_map(|row| row.ready_since).any(ended) || generates_keys;
        Some(Due { ask: ClockAsk { prev_beacon_pos, prev_beacon }, voters, t: view::clocks_needed(state), hurry })
    }

    /// Whether `apply` would accept a reading. One invalid reading would make it reject the whole beacon.
    fn counts(&self, due: &Due, reading: &Reading) -> bool {
        let current = (reading.prev_beacon_pos, reading.prev_beacon) == (due.ask.prev_beacon_pos, due.ask.prev_beacon);
        let key = due.voters.get(&reading.index);
        current && key.is_some_and(|key| verify(key, &reading.signed_bytes(&self.cluster_id), &reading.sig))
    }

    /// The readings that the beacon is made of, by ascending index.
    ///
    /// # Errors
    /// [`RefusalCode::ClockStep`] where log time may not go so far: then nothing is proposed, since each refused beacon would be a leaf.
    fn pick(&self, readings: Vec<Reading>, t: usize) -> Result<Vec<Reading>, Refusal> {
        let expected = self.clock_reference().expected(Instant::now());
        let least = |picked: &[Reading]| picked.iter().map(|reading| reading.unix_ms).min().unwrap_or_default();
        let mut picked = agreeing(readings.clone(), t, expected);
        let wanted = least(&picked);
        let (log_time, may_go) = read(&*self.log, |state| (state.log_time, leap(state, wanted).is_ok()))?;
        // No log time bounds the first beacon, and a clock that is years behind would put it where the others cannot follow.
        let latest = picked.iter().map(|reading| reading.unix_ms).max().unwrap_or_default();
        if log_time == UnixMillis(0) && latest.since(wanted) > FIRST_SPREAD_MS_MAX {
            return Err(Refusal::new(RefusalCode::ClockStep, "clocks within a day of each other", format!("{wanted} and {latest}")));
        }
        if !may_go {
            // Most clocks are far ahead. One that goes on where log time stands may be the right one.
            picked = readings;
            picked.sort_by_key(|reading| reading.unix_ms);
            picked.truncate(t);
            let next = least(&picked);
            if next <= log_time || read(&*self.log, |state| leap(state, next).is_err())? {
                let want = format!("clocks at most a day ahead of log time, {log_time}");
                return Err(Refusal::new(RefusalCode::ClockStep, want, format!("clocks that show {wanted}")));
            }
        }
        picked.sort_by_key(|reading| reading.index);
        Ok(picked)
    }

    /// The beacon that the log would take now.
    ///
    /// # Errors
    /// As for the leader: too few readings, clocks that do not agree.
    pub(crate) async fn make(&self) -> Result<BeaconBody, Refusal> {
        let due = read(&*self.log, |state| self.due(state))?;
        let unformed = || Refusal::new(RefusalCode::NotReady, "a cluster that is formed", "one that is not");
        self.collect(&due.ok_or_else(unformed)?).await
    }

    async fn propose(&self, due: &Due) -> Result<(), Refusal> {
        let answer = self.log.propose(Command::Beacon(self.collect(due).await?), PATIENCE).await?;
        match answer.outcomes.first().and_then(|outcome| RefusalCode::from_number(outcome.code)) {
            None => Ok(()),
            Some(code) => Err(Refusal::new(code, "a beacon that the log accepts", "rejected")),
        }
    }

    async fn collect(&self, due: &Due) -> Result<BeaconBody, Refusal> {
        // Others' clocks suffice where this node's own is wrong.
        let own = self.reading(due.ask);
        let mut by_index: BTreeMap<NodeIndex, Reading> = own.iter().map(|own| (own.index, *own)).collect();
        let others = read(&*self.log, |state| view::other_voters(state, self.seat))?;
        let asked = others.iter().map(|seat| self.peers.post(*seat, PATH_PEER_CLOCK, due.ask.encode(), READ_TIMEOUT));
        let answers = futures::future::join_all(asked).await;
        let elsewhere = answers.iter().filter(|answer| answer.as_ref().is_err_and(|refusal| refusal.code == RefusalCode::NotYet)).count();
        for answer in answers.into_iter().flatten() {
            let mut reader = Reader::new(&answer);
            if let Ok((cluster_id, reading)) = Reading::read(&mut reader)
                && reader.finish().is_ok()
                && cluster_id == self.cluster_id
                && self.counts(due, &reading)
            {
                by_index.entry(reading.index).or_insert(reading);
            }
        }
        if by_index.len() < due.t {
            own?;
            if by_index.len() + elsewhere >= due.t {
                let got = format!("{elsewhere} with another latest beacon");
                return Err(Refusal::new(RefusalCode::NotYet, format!("readings of {} nodes", due.t), got).retry_after(500));
            }
            return Err(Refusal::new(RefusalCode::TooFewReadings, due.t.to_string(), by_index.len().to_string()).retry_after(500));
        }
        let readings = self.pick(by_index.into_values().collect(), due.t)?;
        Ok(BeaconBody { cluster_id: self.cluster_id, readings })
    }
}

/// Chooses `t` readings. The earliest of them sets log time, so the latest readings that agree with `expected` come first: one slow clock
/// must not hold time back. Other readings fill up, the nearest first. Without `expected` the median takes its place.
fn agreeing(mut readings: Vec<Reading>, t: usize, expected: Option<UnixMillis>) -> Vec<Reading> {
    readings.sort_by_key(|reading| reading.unix_ms);
    let middle = readings.get(readings.len() / 2).map(|reading| reading.unix_ms);
    let right = expected.or(middle).unwrap_or_default();
    readings.sort_by_key(|reading| match reading.unix_ms.0.abs_diff(right.0) {
        off if off <= CLOCK_SKEW_MS_MAX => (0, u64::MAX - reading.unix_ms.0),
        off => (1, off),
    });
    readings.truncate(t);
    readings
}

#[cfg(test)]
mod tests;
