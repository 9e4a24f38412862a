//! The health of the shares: the margin, the prospect of a repair, and alarms.
//!
//! Never: decides what is valid. The results inform operators and delay a shutdown.

use std::collections::BTreeSet;

use dstack_protocol::limits::{EPOCHS_KEPT_MAX, REFRESH_EVERY_MS};
use dstack_protocol::state::State;
use dstack_protocol::{NodeIndex, Seat};

use crate::commands::{backup, epochs, old_shares, renewal, upgrade};
use crate::{planner, seating, view};

/// Age of an epoch at which its refresh counts as overdue, ms. The extra hour covers the maintenance of a host.
const OVERDUE_MS: u64 = REFRESH_EVERY_MS + 3_600_000;
/// Age of an epoch at which the renewal of its signing keys counts as overdue, ms.
const RENEWAL_OVERDUE_MS: u64 = 3_600_000;
/// Age at which the proofs of the custodians count as overdue, ms.
const PROOFS_OVERDUE_MS: u64 = 90 * 86_400_000;

/// The nodes that answer, by what each reports of itself. A report of a share counts only if the state agrees.
#[derive(Debug, Default)]
pub struct Attendance {
    pub holding: BTreeSet<Seat>,
    pub awaiting_share: BTreeSet<Seat>,
}

impl Attendance {
    /// The number of holders that answer, minus `t`; `None` without a root.
    #[must_use]
    pub fn margin(&self, state: &State) -> Option<i32> {
        let answering = holders(state).filter(|(seat, _)| self.holding.contains(seat)).count();
        Some(i32::try_from(answering).ok()? - i32::from(epochs::active(state)?.t))
    }

    /// The seats that a repair among these nodes would give a share. It is empty without `t` dealers and `t + 1` recipients.
    #[must_use]
    pub fn repairable(&self, state: &State) -> BTreeSet<Seat> {
        // A convicted holder counts, because it may have been framed and deals as a last resort (ADR 0042).
        let dealers = holders(state).filter(|(seat, _)| self.holding.contains(seat)).count();
        let keepers = seating::keepers(state);
        let recipients = self.holding.union(&self.awaiting_share).filter(|seat| keepers.contains(seat)).count();
        let is_possible = epochs::active(state).is_some_and(|row| dealers >= row.t.into()) && recipients > seating::threshold(state).into();
        if is_possible { &self.awaiting_share & &keepers } else { BTreeSet::new() }
    }
}

fn holders(state: &State) -> impl Iterator<Item = (Seat, NodeIndex)> {
    let nodes = view::seats_in_force(state).map(|(seat, row)| (seat, row.index));
    nodes.filter(|(_, index)| !state.roots.is_empty() && !planner::lacks_share(state, *index))
}

/// The seats that can be relied on to deal in a repair, as far as the state knows.
#[must_use]
pub fn dealers(state: &State) -> BTreeSet<Seat> {
    holders(state)
        .filter(|(_, index)| epochs::may_deal(state, *index) && !epochs::is_convicted(state, *index))
        .map(|(seat, _)| seat)
        .collect()
}

/// The age of the active epoch in ms of log time; `None` while no node can have a share of it.
#[must_use]
pub fn epoch_age_ms(state: &State) -> Option<u64> {
    (!state.roots.is_empty() && state.resharing.recovering.is_none()).then(|| state.log_time.since(state.resharing.switched_at))
}

/// A participant of a ceremony, as operators know it.
#[must_use]
pub fn participant_name(state: &State, index: NodeIndex) -> String {
    match view::seat_of(state, index) {
        Some(seat) => format!("seat {seat}"),
        None if index.is_custodian() => format!("custodian {index}"),
        None => format!("former node {index}"),
    }
}

/// A condition that needs an operator if it lasts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Alarm {
    NoMargin,
    OldSharesKept,
    OldSharesSuffice,
    RefreshOverdue,
    BackupUnproved,
    JoinStalled,
    BuildsMixed,
}

impl Alarm {
    pub const ALL: [Self; 7] = [
        Self::NoMargin,
        Self::OldSharesKept,
        Self::OldSharesSuffice,
        Self::RefreshOverdue,
        Self::BackupUnproved,
        Self::JoinStalled,
        Self::BuildsMixed,
    ];

    #[must_use]
    pub fn is_raised(self, state: &State, attendance: &Attendance) -> bool {
        match self {
            Self::NoMargin => attendance.margin(state).is_some_and(|margin| margin <= 0),
            Self::OldSharesKept => epochs::kept(state) >= EPOCHS_KEPT_MAX,
            Self::OldSharesSuffice => old_shares::overdue(state).any(old_shares::suffice),
            Self::RefreshOverdue => {
                let overdue_ms = if renewal::due(state).is_empty() { OVERDUE_MS } else { RENEWAL_OVERDUE_MS };
                epoch_age_ms(state).is_some_and(|age| age >= overdue_ms)
            }
            Self::BackupUnproved => {
                let proved_at = backup::current(state).and_then(backup::proved_at);
                view::custodians(state).is_some() && proved_at.is_none_or(|at| state.log_time.since(at) >= PROOFS_OVERDUE_MS)
            }
            Self::JoinStalled => {
                let is_overdue = state.log_time.since(state.seating.since) >= u64::from(state.seating.roster.patience_s) * 1000;
                let is_joining = |seat| seating::standing(state, seat) == seating::Standing::Joining;
                is_overdue && !state.members.is_empty() && seating::current(state).any(is_joining)
            }
            Self::BuildsMixed => upgrade::is_mixed(state),
        }
    }

    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::NoMargin => "NO_MARGIN",
            Self::OldSharesKept => "OLD_SHARES_KEPT",
            Self::OldSharesSuffice => "OLD_SHARES_SUFFICE",
            Self::RefreshOverdue => "REFRESH_OVERDUE",
            Self::BackupUnproved => "BACKUP_UNPROVED",
            Self::JoinStalled => "JOIN_STALLED",
            Self::BuildsMixed => "BUILDS_MIXED",
        }
    }

    /// The meaning and the remedy.
    #[must_use]
    pub fn text(self) -> &'static str {
        match self {
            Self::NoMargin => "no share holder is to spare; stop no node, and start those that are down unless they are revoked",
            Self::OldSharesKept => "old shares cannot be erased, and refreshes have stopped; see the nodes in resharing.not_live",
            Self::OldSharesSuffice => "t holders of a past epoch have not reported an erasure; end their VMs, or replace the roots",
            Self::RefreshOverdue => "the daily refresh of shares and keys is not complete; see resharing.failing and the leader's log",
            Self::BackupUnproved => "too few custodians have proved their package within 90 days; they run `dstack custodian prove`",
            Self::JoinStalled => "a new seat is still empty; read the log of its node, or withdraw it with `dstack cluster leave`",
            Self::BuildsMixed => "no collateral is imported until all nodes run one release; see state.builds, and finish the upgrade",
        }
    }
}
