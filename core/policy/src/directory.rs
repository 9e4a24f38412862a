//! The directory: the operators, machines and node measurements of a cluster, for a party that has no replicated state.
//!
//! Clients, the CLI and starting nodes begin with the genesis document and extend it by [`RosterProof`]s from any source. The operators'
//! signatures are checked by the same function as in a snapshot. Timelocks are not, because that takes the node keys: an action that `k`
//! operators approved counts even if it was never activated. Revocations are not included, since a source could omit them.
//!
//! Never: goes back to an older roster or to other operators than it has seen. Source: ADR 0055.

use std::collections::{BTreeMap, BTreeSet};

use dstack_protocol::genesis::{AllowedNode, Genesis, SeatGrant};
use dstack_protocol::governance::{ActionKind, Object};
use dstack_protocol::limits::APPROVALS_MAX;
use dstack_protocol::roster::{Roster, RosterProof};
use dstack_protocol::state::{Operators, ProofRow, State};
use dstack_protocol::{ClusterId, Platform, RefusalCode, Seat, Wire as _};

use crate::{provenance, roster};

/// Name of the file with an encoded [`RosterProof`], in a genesis folder, a data folder or a state folder.
pub const ROSTER_FILE: &str = "roster.bin";
/// Rosters that a directory keeps. Older ones name no seat that is still leaving.
const ROSTERS_MAX: usize = 8;

/// Verified knowledge of who belongs to a cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Directory {
    cluster_id: ClusterId,
    genesis: Genesis,
    founding: Roster,
    operator_changes: Vec<ProofRow>,
    /// The operators of the genesis document, and those after each change.
    operators: Vec<Operators>,
    /// By the operators that they name and their version, so that former operators cannot outbid later ones.
    rosters: BTreeMap<(u32, u64), (Roster, ProofRow)>,
    allowed: BTreeMap<AllowedNode, ProofRow>,
    grants: Vec<SeatGrant>,
}

impl Directory {
    /// The directory that the genesis document alone gives.
    #[must_use]
    pub fn new(genesis: &Genesis) -> Self {
        Self::of_lineage(genesis, 0, &genesis.seats)
    }

    /// The directory at the beginning of a lineage whose first seats are `founders`.
    #[must_use]
    pub fn of_lineage(genesis: &Genesis, lineage: u32, founders: &[SeatGrant]) -> Self {
        Self {
            cluster_id: genesis.cluster_id(),
            genesis: genesis.clone(),
            founding: Roster::founding(lineage, founders),
            operator_changes: Vec::new(),
            operators: vec![crate::governance::at_genesis(genesis).operators],
            rosters: BTreeMap::new(),
            allowed: BTreeMap::new(),
            grants: founders.to_vec(),
        }
    }

    /// Adds what `proof` proves, and returns whether that changed anything. A proof of an older time is no error.
    ///
    /// # Errors
    /// The code of the first action that is not signed as it must be; [`RefusalCode::Fork`] for other operators than those seen before. The
    /// directory is unchanged then.
    pub fn extend(&mut self, proof: &RosterProof) -> Result<bool, RefusalCode> {
        if proof.operator_changes.iter().chain(&proof.actions).any(|row| row.approvals.len() > APPROVALS_MAX) {
            return Err(RefusalCode::Malformed);
        }
        let mut next = self.clone();
        if self.operator_changes.iter().zip(&proof.operator_changes).any(|(ours, theirs)| ours.action != theirs.action) {
            return Err(RefusalCode::Fork);
        }
        if proof.operator_changes.len() > self.operator_changes.len() {
            next.operators = provenance::operator_sets(&self.genesis, &self.cluster_id, &proof.operator_changes)?;
            next.operator_changes = proof.operator_changes.iter().map(|row| trimmed(row, &next.operators)).collect();
        }
        for row in &proof.actions {
            next.add(row)?;
        }
        while next.rosters.len() > ROSTERS_MAX {
            next.rosters.pop_first();
        }
        let lineage = next.roster().lineage;
        let rosters = std::iter::once(&next.founding).chain(next.rosters.values().map(|(roster, _)| roster));
        next.grants = roster::grants(rosters.filter(|roster| roster.lineage == lineage));
        let has_changed = next != *self;
        *self = next;
        Ok(has_changed)
    }

    fn add(&mut self, row: &ProofRow) -> Result<(), RefusalCode> {
        let verified = |operators| provenance::check_approvals(row, operators, &self.cluster_id).map(|()| trimmed(row, operators));
        match (row.action.kind, &row.action.object, row.action.body.as_slice()) {
            (ActionKind::SetRoster, _, body) => {
                // Nobody signs `row.operators`, so the rank is the roster's own, and the signers must be no earlier operators than it names.
                let roster = Roster::decode(body).ok().filter(|roster| roster.operators <= row.operators).ok_or(RefusalCode::Malformed)?;
                let rank = (roster.operators, row.action.base_version);
                // Of two rosters on one version, one was never activated. The one that was drafted later voided the other more likely.
                let is_new = self.rosters.get(&rank).is_none_or(|(_, known)| known.action.not_after < row.action.not_after);
                if is_new && roster.lineage >= self.founding.lineage {
                    self.rosters.insert(rank, (roster, verified(&self.operators)?));
                }
            }
            (ActionKind::AllowNodeMeasurement, Object::Measurement(measurement), [platform]) => {
                let platform = Platform::from_byte(*platform).ok_or(RefusalCode::Malformed)?;
                let node = AllowedNode { platform, measurement: measurement.clone() };
                if !self.allowed.contains_key(&node) {
                    self.allowed.insert(node, verified(&self.operators)?);
                }
            }
            _ => return Err(RefusalCode::Malformed),
        }
        Ok(())
    }

    /// The proof from which [`Directory::extend`] rebuilds this directory.
    #[must_use]
    pub fn proof(&self) -> RosterProof {
        let actions = self.rosters.values().map(|(_, row)| row).chain(self.allowed.values()).cloned().collect();
        RosterProof { operator_changes: self.operator_changes.clone(), actions }
    }

    /// The genesis document.
    #[must_use]
    pub fn genesis(&self) -> &Genesis {
        &self.genesis
    }

    /// The newest roster. It is of a later lineage than this directory began with if the cluster was recovered since.
    #[must_use]
    pub fn roster(&self) -> &Roster {
        self.rosters.values().next_back().map_or(&self.founding, |(roster, _)| roster)
    }

    /// The version of [`Object::Roster`] that the newest roster made; 0 if none is known.
    #[must_use]
    pub fn version(&self) -> u64 {
        self.rosters.keys().next_back().map_or(0, |(_, base_version)| base_version.saturating_add(1))
    }

    /// The seats of the newest roster and of those before it, which may still be leaving; ascending.
    #[must_use]
    pub fn grants(&self) -> &[SeatGrant] {
        &self.grants
    }

    /// One of [`Directory::grants`].
    #[must_use]
    pub fn grant(&self, seat: Seat) -> Option<&SeatGrant> {
        self.grants.iter().find(|grant| grant.seat == seat)
    }

    /// The last seat that was granted to a machine.
    #[must_use]
    pub fn grant_of(&self, platform_identity: &[u8]) -> Option<&SeatGrant> {
        self.grants.iter().rfind(|grant| grant.platform_identity == platform_identity)
    }

    /// The newest operators.
    #[must_use]
    pub fn operators(&self) -> &Operators {
        self.operators.last().expect("the list begins with the operators of the genesis document")
    }

    /// The value of [`Roster::operators`] in a roster that is proposed now.
    #[must_use]
    pub fn operator_changes(&self) -> u32 {
        u32::try_from(self.operator_changes.len()).unwrap_or(u32::MAX)
    }

    /// The node measurements that the genesis document or the operators allowed at any time.
    pub fn allowed_nodes(&self) -> impl Iterator<Item = &AllowedNode> {
        self.genesis.allowed_nodes.iter().chain(self.allowed.keys())
    }
}

/// The row with only the approvals that count. A source could otherwise pad it until [`Directory::proof`] is too long to be read again.
fn trimmed(row: &ProofRow, operators: &[Operators]) -> ProofRow {
    let in_force = usize::try_from(row.operators).ok().and_then(|version| operators.get(version));
    let mut unseen: BTreeSet<&[u8; 32]> = in_force.iter().flat_map(|operators| &operators.keys).collect();
    let approvals = row.approvals.iter().filter(|approval| unseen.remove(&approval.operator)).cloned().collect();
    ProofRow { action: row.action.clone(), operators: row.operators, approvals, monos: Vec::new() }
}

/// The proof of the roster in force, of the seats that are still leaving, and of the measurements that are allowed and not revoked.
#[must_use]
pub fn proof_of(state: &State) -> RosterProof {
    let governance = &state.governance;
    let mut unproved: Vec<Seat> = state.seats.keys().copied().collect();
    let mut rosters = Vec::new();
    for row in governance.rosters.iter().rev().take(ROSTERS_MAX) {
        let Some(roster) = Roster::decode(&row.action.body).ok().filter(|roster| roster.lineage == state.lineage_number()) else { break };
        let before = unproved.len();
        unproved.retain(|seat| roster.listing(*seat).is_none());
        if rosters.is_empty() || unproved.len() < before {
            rosters.push(row);
        }
    }
    let is_allowed =
        |row: &&ProofRow| row.action.kind == ActionKind::AllowNodeMeasurement && !governance.revoked.contains(&row.action.object);
    // Measurements follow the apps in the order of objects, and there may be a million apps.
    let allowed = governance.proofs.range(Object::Measurement(Vec::new())..).map(|(_, row)| row).filter(is_allowed);
    let without_readings = |row: &ProofRow| ProofRow { monos: Vec::new(), ..row.clone() };
    RosterProof {
        operator_changes: governance.operator_changes.iter().map(without_readings).collect(),
        actions: rosters.into_iter().rev().chain(allowed).map(without_readings).collect(),
    }
}
