//! The seats that a node talks to.
//!
//! While a node follows a leader and has applied the newest roster that it knows of, its state decides. Otherwise the state may be missing
//! or old, so the seats of the [`Directory`] count too. They only get a connection: the log alone admits a node.
//!
//! Source: ADR 0055.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, PoisonError};

use dstack_ledger::reconfiguration::Configuration;
use dstack_ledger::{ClusterDefinition, seating};
use dstack_policy::directory::Directory;
pub use dstack_policy::directory::ROSTER_FILE;
use dstack_policy::governance;
use dstack_protocol::genesis::{AllowedNode, SeatGrant};
use dstack_protocol::governance::Object;
use dstack_protocol::roster::RosterProof;
use dstack_protocol::state::State;
use dstack_protocol::{RefusalCode, Seat, Wire as _};
use dstack_raft::Electorate;
use tokio::sync::watch;

use crate::unrevokes::Unrevokes;

/// Shared and current knowledge of the seats. It exists before Raft starts, because verifiers and connections need it.
pub struct KnownSeats {
    first: Directory,
    /// Held while the directory is extended, so that a slow proof does not overwrite a newer one. Readers do not wait for it.
    extending: Mutex<()>,
    known: watch::Sender<Arc<Known>>,
    /// The revoked nodes that get a connection again.
    pub unrevokes: Unrevokes,
}

/// The knowledge at one moment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Known {
    directory: Directory,
    applied: Option<Applied>,
    grants: Vec<SeatGrant>,
}

/// The part of the applied state that concerns the seats.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Applied {
    roster_version: u64,
    /// The seats that are listed or filled, and those that Raft has not let go yet.
    grants: Vec<SeatGrant>,
    voters: BTreeSet<Seat>,
    /// The highest seat number that a confirmed state knows; it decides about all up to that one.
    decides_to: Seat,
    is_settled: bool,
    follows_leader: bool,
}

impl Applied {
    pub(crate) fn of(state: &State, configuration: &Configuration, is_confirmed: bool, follows_leader: bool) -> Self {
        let is_needed =
            |seat| seating::standing(state, seat).is_current() || configuration.voters.iter().any(|voters| voters.contains(&seat));
        let founders = || state.founders().iter().map(|grant| grant.seat).collect();
        Self {
            roster_version: governance::version(&state.governance, &Object::Roster),
            grants: state.grants().iter().filter(|grant| is_needed(grant.seat)).cloned().collect(),
            voters: if state.members.is_empty() { founders() } else { state.seats.keys().copied().collect() },
            decides_to: if is_confirmed { state.seating.highest() } else { Seat(0) },
            is_settled: seating::is_settled(state),
            follows_leader,
        }
    }
}

impl KnownSeats {
    #[must_use]
    pub fn new(definition: &ClusterDefinition) -> Arc<Self> {
        let first = definition.directory();
        let known = watch::Sender::new(Arc::new(Known::new(first.clone(), None)));
        Arc::new(Self { known, first, extending: Mutex::default(), unrevokes: Unrevokes::default() })
    }

    #[must_use]
    pub fn get(&self) -> Arc<Known> {
        Arc::clone(&self.known.borrow())
    }

    #[must_use]
    pub fn watch(&self) -> watch::Receiver<Arc<Known>> {
        self.known.subscribe()
    }

    /// Adds an encoded [`RosterProof`] from any source.
    ///
    /// # Errors
    /// [`RefusalCode::Malformed`], or the code of [`Directory::extend`].
    pub fn learn(&self, bytes: &[u8]) -> Result<(), RefusalCode> {
        self.extend(&RosterProof::decode(bytes).map_err(|_| RefusalCode::Malformed)?)
    }

    pub(crate) fn extend(&self, proof: &RosterProof) -> Result<(), RefusalCode> {
        let _one_at_a_time = self.extending.lock().unwrap_or_else(PoisonError::into_inner);
        let mut directory = self.get().directory.clone();
        if directory.extend(proof)? {
            self.update(|known| Known::new(directory, known.applied.clone()));
        }
        Ok(())
    }

    /// Forgets all but `proof`, and with it every action that was approved and never activated.
    pub(crate) fn reset(&self, proof: &RosterProof) -> Result<(), RefusalCode> {
        let _one_at_a_time = self.extending.lock().unwrap_or_else(PoisonError::into_inner);
        let mut directory = self.first.clone();
        directory.extend(proof)?;
        self.update(|known| Known::new(directory, known.applied.clone()));
        Ok(())
    }

    pub(crate) fn follow(&self, applied: Option<Applied>) {
        if self.get().applied != applied {
            self.update(|known| Known::new(known.directory.clone(), applied));
        }
    }

    fn update(&self, next: impl FnOnce(&Known) -> Known) {
        self.known.send_if_modified(|known| {
            let next = Arc::new(next(known));
            std::mem::replace(known, Arc::clone(&next)) != next
        });
    }
}

impl Known {
    fn new(directory: Directory, applied: Option<Applied>) -> Self {
        let mut grants = applied.as_ref().map(|applied| applied.grants.clone()).unwrap_or_default();
        let is_newer = applied.as_ref().is_none_or(|applied| directory.version() > applied.roster_version);
        if is_newer || applied.as_ref().is_some_and(|applied| !applied.follows_leader) {
            let decides_to = applied.as_ref().map_or(Seat(0), |applied| applied.decides_to);
            for listed in directory.grants() {
                match grants.iter_mut().find(|grant| grant.seat == listed.seat) {
                    Some(grant) if is_newer => grant.clone_from(listed),
                    None if listed.seat > decides_to => grants.push(listed.clone()),
                    _ => {}
                }
            }
            grants.sort_by_key(|grant| grant.seat);
        }
        Self { directory, applied, grants }
    }

    #[must_use]
    pub fn directory(&self) -> &Directory {
        &self.directory
    }

    /// The seats to talk to, this node's included; ascending.
    #[must_use]
    pub fn grants(&self) -> &[SeatGrant] {
        &self.grants
    }

    #[must_use]
    pub fn grant(&self, seat: Seat) -> Option<&SeatGrant> {
        self.grants.iter().find(|grant| grant.seat == seat)
    }

    /// The last seat of a machine.
    #[must_use]
    pub fn seat_of(&self, platform_identity: &[u8]) -> Option<Seat> {
        self.grants.iter().rfind(|grant| grant.platform_identity == platform_identity).map(|grant| grant.seat)
    }

    /// Whether operators allowed this measurement after genesis, which the state may not show yet.
    #[must_use]
    pub fn allows_since_genesis(&self, node: &AllowedNode) -> bool {
        !self.directory.genesis().allowed_nodes.contains(node) && self.directory.allowed_nodes().any(|allowed| allowed == node)
    }

    /// All seats of [`Known::grants`] but `own`.
    pub(crate) fn others(&self, own: Seat) -> Vec<Seat> {
        self.grants.iter().map(|grant| grant.seat).filter(|seat| *seat != own).collect()
    }

    /// The filled seats of the applied state, or the members of the roster before there is one.
    pub(crate) fn voters(&self) -> BTreeSet<Seat> {
        self.applied.as_ref().map_or_else(|| self.directory.roster().members().collect(), |applied| applied.voters.clone())
    }

    pub(crate) fn electorate(&self) -> Electorate {
        let settled = self.applied.as_ref().filter(|applied| applied.is_settled && applied.roster_version >= self.directory.version());
        Electorate {
            seats: self.grants.iter().map(|grant| grant.seat).collect(),
            members: settled.map_or_else(|| self.directory.roster().members().collect(), |applied| applied.voters.clone()),
            is_fixed: self.directory.version() == 0,
        }
    }
}
