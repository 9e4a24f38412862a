//! A node's claim to its seat, and the operator's consent to the loss of a share.
//!
//! A node that can seal makes a new key in an empty folder. If the log admitted that key, the key and the share on the real disk would be
//! useless, and the usual reason for an empty folder is a volume that is not mounted. Such a node therefore exits without
//! requesting its seat or voting, unless an operator accepts the loss. A node that cannot seal has lost its share in any case and joins by
//! itself.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::bail;
use dstack_actors::ports::{Log, read};
use dstack_ledger::seating;
use dstack_protocol::Seat;
use dstack_protocol::state::State;
use tracing::warn;

use crate::ports::Files;

/// Holds the node key whose admission an operator accepted.
const CONSENT_FILE: &str = "share-loss-accepted";

/// Relation between a node key and its seat in the applied state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Claim {
    /// This key holds the seat.
    Held,
    /// The seat is empty, or its node may be replaced (see [`Claimant::claim`]).
    Open,
    /// The seat belongs to another key, which may hold shares, and this one was never admitted.
    ShareAtStake,
    /// The key had the seat, and the log gave it to another one since: no key is admitted twice.
    Earlier,
    /// The seat is a spare, is not listed, or was retired.
    Closed,
}

impl Claim {
    pub fn of(state: &State, seat: Seat, key: &[u8; 32]) -> Self {
        let Some(row) = state.seats.get(&seat) else { return if seating::may_admit(state, seat) { Self::Open } else { Self::Closed } };
        if row.node_key == *key {
            return Self::Held;
        }
        let keys = state.admissions.values().filter_map(|row| dstack_protocol::ceremony::Admitted::of(&row.admit.body).ok());
        if keys.into_iter().any(|body| body.node_key == *key) {
            return Self::Earlier;
        }
        // Whether the other key has a share must not matter: this state may be a prefix of the log from before it got one. A state in
        // which the seat is still empty does no harm, because the log rejects an Admit whose incarnation is not above the seat's.
        Self::ShareAtStake
    }
}

/// A node that requests its seat.
pub struct Claimant {
    pub seat: Seat,
    pub key: [u8; 32],
    /// Whether a share outlives the process.
    pub seals: bool,
    /// Whether the operator accepts the loss by the command line of this start.
    pub accepts_loss: bool,
    /// Whether an operator attended the first boot and let this node join a formed cluster.
    pub(crate) is_onboarded: Box<dyn Fn() -> bool + Send + Sync>,
    pub(crate) files: Arc<dyn Files>,
    /// Whether the loss is accepted, now or at an earlier start.
    pub(crate) accepted: AtomicBool,
}

impl Claimant {
    /// The claim of this node, taking the operator's consent into account.
    pub fn claim(&self, state: &State) -> Claim {
        match Claim::of(state, self.seat, &self.key) {
            Claim::ShareAtStake if !self.seals || self.accepted.load(Ordering::Relaxed) => Claim::Open,
            claim => claim,
        }
    }

    /// The error message for [`Claim::Earlier`].
    pub fn earlier(&self) -> String {
        format!(
            "this disk belongs to an earlier life of seat {}: the log has given the seat to another node key since, and takes none twice; put the \
             newer data folder in its place, or move {} away and start once with --accept-share-loss",
            self.seat,
            self.files.location().display()
        )
    }

    fn accepted_before(&self) -> bool {
        let kept = self.files.read(CONSENT_FILE).is_some_and(|text| String::from_utf8_lossy(&text).trim_end() == hex::encode(self.key));
        // An operator who attends the first boot of a replacement lets it join a formed cluster.
        kept || (self.is_onboarded)()
    }

    /// Checks the claim once, and stores the operator's consent for later starts.
    ///
    /// # Errors
    /// A share is at stake, and no operator accepted its loss: the node must exit.
    pub fn check(&self, log: &dyn Log) -> anyhow::Result<()> {
        // Without a log there is no seat to take. The caller watches for a fork or a stopped Raft separately.
        let Ok(claim) = read(log, |state| self.claim(state)) else { return Ok(()) };
        let (seat, dir) = (self.seat, self.files.location().display());
        match claim {
            Claim::ShareAtStake if self.accepted_before() => {}
            Claim::ShareAtStake if self.accepts_loss => {
                warn!(
                    node_id = seat.0,
                    "joins with a new key: the share of this seat's earlier life is given up, as --accept-share-loss says"
                );
                self.files.write(CONSENT_FILE, format!("{}\n", hex::encode(self.key)).as_bytes())?;
            }
            Claim::ShareAtStake => bail!(
                "{dir} was empty, and the cluster knows seat {seat} by the key of another data folder. Is its volume mounted? Put \
                 the true folder in place of this one, which holds nothing but this try, and start again. Only if that folder is lost for good, start once \
                 with --accept-share-loss: the node then joins with a new key, and gets a new share if t other holders run"
            ),
            Claim::Held | Claim::Open | Claim::Earlier | Claim::Closed => return Ok(()),
        }
        self.accepted.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Checks the claim after each applied entry, until the node stops.
    ///
    /// No claim is final. The Admit of an earlier key may still win an empty seat, and a state that shows this key in the seat may be a
    /// forged one that a snapshot replaces.
    ///
    /// # Errors
    /// As [`Claimant::check`].
    pub async fn watch(&self, log: &dyn Log) -> anyhow::Result<()> {
        let mut applied = log.applied();
        loop {
            applied.mark_unchanged();
            self.check(log)?;
            if applied.changed().await.is_err() {
                return Ok(());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use dstack_test_cluster::cluster::Cluster;

    use super::*;

    /// A node on an empty folder replays the log from its start, and so passes the states from before the key generation.
    #[test]
    fn a_filled_seat_is_not_open_in_a_state_without_shares() {
        let cluster = Cluster::new(3, 0);
        let claim = |key| cluster.log.read(|state| Claim::of(state, Seat(3), &key));

        assert!(cluster.log.read(|state| state.roots.is_empty()));
        assert_eq!(claim(cluster.keys[2].public()), Claim::Held);
        assert_eq!(claim([9; 32]), Claim::ShareAtStake);
    }
}
