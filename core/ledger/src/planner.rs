//! The leader's next act in the life of the shares, as a pure function.
//!
//! The leader calls [`next`], proposes the result and looks again. All progress is in the log, so a new leader simply continues. The first
//! rule that applies decides:
//!
//! | condition | act |
//! | --- | --- |
//! | more than `t` holders use the active epoch, and older ones are kept | `Finalized` |
//! | an attempt is open | `Switched` when it is complete, `Aborted` when it cannot complete |
//! | a recovery is pending | open it |
//! | roots are missing, or a new generation is approved and all holders answer | open a key generation |
//! | a keeper lacks a share, a holder is no keeper, `t` is to change, or a generation is to go | open a resharing: the repair |
//! | the custodians have no sound package | open a backup |
//! | the epoch is a day old or came from custodians, or an operator asks | open a resharing: the refresh |
//!
//! Never: decides what is valid. `apply` checks every act, so a wrong plan costs time and nothing else. Source: ADR 0042.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dstack_protocol::ceremony::{CeremonyKind, Open, Step, StepKind};
use dstack_protocol::command::Command;
use dstack_protocol::limits::{CEREMONY_ROUND_MS_MAX, REFRESH_EVERY_MS};
use dstack_protocol::state::{AttemptRow, State};
use dstack_protocol::{ClusterId, Generation, NodeIndex, RootTag, Seat};

use crate::commands::ceremony::{self, opening};
use crate::commands::{backup, epochs};
use crate::{seating, view};

/// Limit on the attempts of a key generation. Each abort lets the last dealer bias the key by one bit (threshold.md §3).
pub const ATTEMPTS_UNATTENDED_MAX: u32 = 8;
/// Time without any message after which the leader gives up on a participant. It grows with each failure, so that slow nodes succeed too.
const PATIENCE: Duration = Duration::from_secs(5);
/// First and longest pause before a node that spoiled an attempt is invited again.
const PAUSE: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(600));
/// Time for which the daily refresh waits for an absent holder, whose share it would make useless.
const AWAY_MS_MAX: u64 = 1_800_000;

/// Everything that the leader's decision depends on.
#[derive(Debug, Clone, Copy)]
pub struct View<'a> {
    pub state: &'a State,
    pub cluster_id: &'a ClusterId,
    /// The seats that do not answer the leader.
    pub silent: &'a BTreeSet<Seat>,
    /// The parties of the open attempt whose evidence or whose Deal the leader rejects.
    pub rejected: &'a BTreeSet<NodeIndex>,
    /// Time since this leader last saw an attempt open, advance or close. Log time is too coarse for that.
    pub waited: Duration,
    /// Time since this leader saw the last failure of each node that has one.
    pub since_failure: &'a BTreeMap<NodeIndex, Duration>,
    /// The roots that the cluster should have.
    pub roots: &'a [RootTag],
}

/// The command that the leader should propose now: an `Open` or a `Step`.
#[must_use]
pub fn next(view: &View<'_>) -> Option<Command> {
    let state = view.state;
    let step = |attempt: &AttemptRow, kind, blamed| Command::Step(Step { kind, join_id: attempt.open.join_id(view.cluster_id), blamed });
    if epochs::may_finalize(state) {
        return Some(step(epochs::origin(state)?, StepKind::Finalized, Vec::new()));
    }
    match &state.attempt {
        Some(attempt) => view.conclusion(attempt).map(|(kind, blamed)| step(attempt, kind, blamed)),
        None if state.latest_beacon.is_none() || view::signers(state).is_none() => None,
        None if state.resharing.aborted && !state.roots.is_empty() && view.waited < PAUSE.0 => None,
        None if state.resharing.recovering.is_some() => view.recovery().map(Command::Open),
        None => view.key_generation().or_else(|| view.repair()).or_else(|| view.backup()).or_else(|| view.refresh()).map(Command::Open),
    }
}

/// Whether a node in force has no share of the active epoch.
#[must_use]
pub fn lacks_share(state: &State, index: NodeIndex) -> bool {
    !state.roots.is_empty() && (!epochs::is_holder(state, index) || epochs::has_lost(state, index))
}

impl View<'_> {
    fn failures(&self, index: NodeIndex) -> u32 {
        self.state.resharing.failures.get(&index).copied().unwrap_or(0)
    }

    fn answers(&self, index: NodeIndex) -> bool {
        view::node_in_force(self.state, index) && view::seat_of(self.state, index).is_some_and(|seat| !self.silent.contains(&seat))
    }

    /// The step that closes `attempt`, with the nodes to blame; `None` while it may still advance.
    fn conclusion(&self, attempt: &AttemptRow) -> Option<(StepKind, Vec<NodeIndex>)> {
        let (state, open) = (self.state, &attempt.open);
        let abort = |blamed: Vec<NodeIndex>| Some((StepKind::Aborted, blamed));
        if attempt.ended {
            return abort(Vec::new());
        }
        if attempt.awaited.is_empty() {
            // A holder that has restarted since its Ready has lost its old share too, so an abort gains nothing while `t` remain.
            let remaining = open.holders.iter().filter(|holder| holder.is_custodian() || self.answers(**holder));
            return if open.what == CeremonyKind::Dkg || remaining.count() >= usize::from(open.t) {
                Some((StepKind::Switched, Vec::new()))
            } else {
                abort(Vec::new())
            };
        }
        // Custodians are people, and take as long as they need.
        let awaited = || ceremony::awaited(state, attempt).into_iter().filter(|index| !index.is_custodian());
        if open.what == CeremonyKind::Dkg {
            return ceremony::has_failed(state, attempt).then(|| (StepKind::Aborted, awaited().collect()));
        }
        if !ceremony::may_receive(state, attempt) {
            return abort(Vec::new());
        }
        // Honest nodes keep silent after a bad Join, so its author alone is blamed.
        if !self.rejected.is_empty() {
            return abort(self.rejected.iter().copied().collect());
        }
        let patience =
            |index| PATIENCE.saturating_mul(self.failures(index).saturating_add(1)).min(Duration::from_millis(CEREMONY_ROUND_MS_MAX));
        let silent: Vec<NodeIndex> = awaited().filter(|index| !self.answers(*index) || self.waited >= patience(*index)).collect();
        if silent.is_empty() { None } else { abort(silent) }
    }

    /// The nodes that answer and have served their pause, ascending. The pause is their own, so one bad node does not hold up the others.
    fn available(&self) -> Vec<NodeIndex> {
        let pause =
            |index| self.failures(index).checked_sub(1).map(|doublings| PAUSE.0.saturating_mul(1 << doublings.min(10)).min(PAUSE.1));
        let is_available =
            |index: &NodeIndex| self.answers(*index) && pause(*index).is_none_or(|pause| self.since_failure.get(index) >= Some(&pause));
        view::clock_keys(self.state).into_keys().filter(is_available).collect()
    }

    /// The available nodes that should hold shares.
    fn recipients(&self) -> Vec<NodeIndex> {
        self.available().into_iter().filter(|index| seating::are_keepers(self.state, [index])).collect()
    }

    /// The `t` most reliable holders that are available. The last resorts are one that reported a loss, whose file may open after
    /// all, and one that was ever convicted, which a leader that forked the log may have framed.
    fn dealers(&self) -> Vec<NodeIndex> {
        let mut dealers = self.available();
        dealers.retain(|index| epochs::may_deal(self.state, *index));
        let is_suspect = |index: NodeIndex| epochs::has_lost(self.state, index) || self.state.resharing.convicted.contains_key(&index);
        dealers.sort_by_key(|index| (is_suspect(*index), self.failures(*index)));
        dealers.truncate(epochs::active(self.state).map_or(0, |row| row.t.into()));
        dealers.sort_unstable();
        dealers
    }

    fn open(&self, what: CeremonyKind, dealers: Vec<NodeIndex>, holders: Vec<NodeIndex>) -> Option<Open> {
        Some(opening(self.state, what, dealers, holders)).filter(|open| ceremony::has_valid_parties(self.state, open))
    }

    fn key_generation(&self) -> Option<Open> {
        let everyone: Vec<NodeIndex> = view::clock_keys(self.state).into_keys().collect();
        let mut open = self.open(CeremonyKind::Dkg, everyone.clone(), everyone)?;
        // An attempt that waits for an absent node would hold up every repair for a minute.
        if open.generation > Generation(0) && self.recipients() != open.holders {
            return None;
        }
        open.roots.retain(|root| self.roots.contains(root));
        let failed = self.state.attempts.saturating_sub(self.state.ceremonies.keys().copied().max().unwrap_or(0));
        (!open.roots.is_empty() && failed < ATTEMPTS_UNATTENDED_MAX).then_some(open)
    }

    /// A holder that is merely down causes no repair: it may return with its sealed share.
    fn repair(&self) -> Option<Open> {
        let holders = self.recipients();
        let is_due = ceremony::is_outdated(self.state) || holders.iter().any(|index| lacks_share(self.state, *index));
        is_due.then(|| self.open(CeremonyKind::Reshare, self.dealers(), holders))?
    }

    fn backup(&self) -> Option<Open> {
        let custodians = view::custodians(self.state).filter(|_| backup::is_due(self.state))?;
        self.open(CeremonyKind::Backup, self.dealers(), custodians.members.into_keys().collect())
    }

    fn refresh(&self) -> Option<Open> {
        let is_anyone_away = epochs::active(self.state)?.vks.keys().any(|holder| !self.answers(*holder));
        let due_ms = REFRESH_EVERY_MS + if is_anyone_away { AWAY_MS_MAX } else { 0 };
        let is_old = self.state.log_time.since(self.state.resharing.switched_at) >= due_ms;
        // Custodians draw their polynomials on machines that nobody attests.
        let is_recovered = epochs::origin(self.state)?.open.what == CeremonyKind::Recovery;
        (is_old || is_recovered || view::refresh_requested(self.state))
            .then(|| self.open(CeremonyKind::Reshare, self.dealers(), self.recipients()))?
    }

    fn recovery(&self) -> Option<Open> {
        self.open(CeremonyKind::Recovery, ceremony::recovery_dealers(self.state)?, self.available())
    }
}
