//! Signed records of a cluster's nodes: the genesis document and the operators' actions since.
//!
//! Owns: their verification against the pinned cluster id, and the files `genesis.bin` and `roster.bin`.
//! Never: trusts their source, be it a node, the host or its own disk; fails a release, since configured nodes need no records.
//! Source: ADR 0055.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use dstack_policy::directory::Directory;
pub use dstack_policy::directory::ROSTER_FILE;
use dstack_protocol::genesis::Genesis;
use dstack_protocol::roster::RosterProof;
use dstack_protocol::{ClusterId, Wire};

use crate::error::NodeFault;
use crate::kcv::replace_file;

/// Name of the genesis document in a folder of records, as in the operators' cluster folder.
pub const GENESIS_FILE: &str = "genesis.bin";

/// The newest verified records of one cluster. Clones share them.
#[derive(Debug, Clone)]
pub struct Records {
    cluster_id: ClusterId,
    given: Option<PathBuf>,
    kept: Option<PathBuf>,
    directory: Arc<Mutex<Option<Arc<Directory>>>>,
}

impl Records {
    /// Reads the records in the folders, which need not have any. New records are stored in `kept`. `given` is only read, now and before
    /// each round of discovery.
    #[must_use]
    pub fn open(cluster_id: ClusterId, given: Option<&Path>, kept: Option<&Path>) -> Self {
        let records = Self { cluster_id, given: given.map(Path::to_owned), kept: kept.map(Path::to_owned), directory: Arc::default() };
        // The stored records come first, so that the host cannot displace them by another succession of operators.
        if let Some(kept) = kept {
            records.read(kept);
        }
        records.read_given();
        records
    }

    /// `None` until the genesis document is known.
    pub(crate) fn directory(&self) -> Option<Arc<Directory>> {
        self.held().clone()
    }

    /// Adds and stores the records of the given folder. Blocks.
    pub(crate) fn read_given(&self) {
        if self.given.as_deref().is_some_and(|given| self.read(given)) {
            self.store();
        }
    }

    /// Adds and stores the records that a node sent. Blocks.
    pub(crate) fn accept(&self, genesis: &Genesis, proof: &RosterProof) -> Result<(), NodeFault> {
        if self.extend(genesis, proof)? {
            self.store();
        }
        Ok(())
    }

    /// Returns whether the records changed.
    fn extend(&self, genesis: &Genesis, proof: &RosterProof) -> Result<bool, NodeFault> {
        let (pinned, got) = (self.cluster_id, genesis.cluster_id());
        if got != pinned {
            return Err(NodeFault::WrongCluster { pinned, got });
        }
        let mut held = self.held();
        let mut directory = held.as_deref().cloned().unwrap_or_else(|| Directory::new(genesis));
        let is_changed = directory.extend(proof).map_err(|code| NodeFault::Records { code })? || held.is_none();
        if is_changed {
            tracing::info!(version = directory.version(), seats = directory.roster().seats.len(), "records of the cluster verified");
            *held = Some(Arc::new(directory));
        }
        Ok(is_changed)
    }

    /// Returns whether the records changed.
    fn read(&self, folder: &Path) -> bool {
        let extended = || -> io::Result<bool> {
            let Some(genesis) = decoded(&folder.join(GENESIS_FILE))? else { return Ok(false) };
            let proof = decoded(&folder.join(ROSTER_FILE))?.unwrap_or_default();
            self.extend(&genesis, &proof).map_err(io::Error::other)
        };
        extended().inspect_err(|error| tracing::warn!(folder = %folder.display(), reason = %error, "records ignored")).unwrap_or(false)
    }

    fn store(&self) {
        let (Some(folder), Some(directory)) = (&self.kept, self.directory()) else { return };
        let files = [(GENESIS_FILE, directory.genesis().encode()), (ROSTER_FILE, directory.proof().encode())];
        if let Err(error) = files.iter().try_for_each(|(name, bytes)| replace_file(&folder.join(name), bytes)) {
            tracing::warn!(folder = %folder.display(), reason = %error, "records not stored");
        }
    }

    fn held(&self) -> MutexGuard<'_, Option<Arc<Directory>>> {
        // Plain data, consistent even if a thread panicked while it held the lock.
        self.directory.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// `None` if there is no such file.
fn decoded<T: Wire>(path: &Path) -> io::Result<Option<T>> {
    // Opening a named pipe would block.
    if !path.is_file() {
        return Ok(None);
    }
    let mut bytes = Vec::new();
    File::open(path)?.take(T::BYTES_MAX as u64 + 1).read_to_end(&mut bytes)?;
    T::decode(&bytes).map(Some).map_err(io::Error::other)
}

#[cfg(test)]
pub(crate) mod tests {
    use dstack_protocol::genesis::SeatGrant;
    use dstack_protocol::governance::{Action, ActionKind, Approval, Object, OperatorsBody};
    use dstack_protocol::roster::Roster;
    use dstack_protocol::state::ProofRow;
    use dstack_protocol::{RefusalCode, Seat, UnixMillis};
    use dstack_test_keys::genesis::{document, key};
    use ed25519_dalek::Signer as _;

    use super::*;

    /// An action in the name of the operators after `operators` changes, approved by the keys of these seeds.
    pub(crate) fn signed(action: Action, operators: u32, seeds: &[u8]) -> ProofRow {
        let approval =
            |seed: &u8| Approval { operator: key(*seed).verifying_key().to_bytes(), sig: key(*seed).sign(&action.encode()).to_bytes() };
        ProofRow { approvals: seeds.iter().map(approval).collect(), action, operators, monos: Vec::new() }
    }

    pub(crate) fn action(genesis: &Genesis, kind: ActionKind, object: Object, base_version: u64, body: Vec<u8>) -> Action {
        Action { cluster_id: genesis.cluster_id(), kind, object, base_version, body, not_after: UnixMillis(1) }
    }

    /// Sets a roster of these seats, each at `n<seat>:1`.
    pub(crate) fn roster(genesis: &Genesis, base_version: u64, seats: &[u16]) -> Action {
        let grant = |seat: &u16| SeatGrant {
            seat: Seat(*seat),
            address: format!("n{seat}:1"),
            platform_identity: seat.to_be_bytes().repeat(8),
            hosts: Vec::new(),
        };
        let roster = Roster::founding(0, &seats.iter().map(grant).collect::<Vec<_>>());
        action(genesis, ActionKind::SetRoster, Object::Roster, base_version, roster.encode())
    }

    pub(crate) fn proof(row: ProofRow) -> RosterProof {
        RosterProof { operator_changes: Vec::new(), actions: vec![row] }
    }

    fn seats(records: &Records) -> Vec<u16> {
        records.directory().map(|directory| directory.roster().members().map(|seat| seat.0).collect()).unwrap_or_default()
    }

    fn provide(folder: &Path, genesis: &Genesis, proof: &RosterProof) {
        std::fs::write(folder.join(GENESIS_FILE), genesis.encode()).unwrap();
        std::fs::write(folder.join(ROSTER_FILE), proof.encode()).unwrap();
    }

    #[test]
    fn only_a_quorum_of_the_pinned_clusters_operators_sets_a_roster() {
        let (genesis, other) = (document(3), Genesis { random: [8; 32], ..document(3) });
        let records = Records::open(genesis.cluster_id(), None, None);
        let of_other = proof(signed(roster(&other, 0, &[4, 5, 6]), 0, &[1, 2]));
        assert!(matches!(records.accept(&other, &of_other), Err(NodeFault::WrongCluster { .. })));

        let by = |seeds: &[u8]| signed(roster(&genesis, 0, &[4, 5, 6]), 0, seeds);
        let altered = ProofRow { action: roster(&genesis, 0, &[7, 8, 9]), ..by(&[1, 2]) };
        for (proof, code) in [
            (of_other, RefusalCode::Malformed),
            (proof(altered), RefusalCode::BadApproval),
            (proof(by(&[1])), RefusalCode::NotEnoughApprovals),
            (proof(by(&[1, 1])), RefusalCode::NotEnoughApprovals),
            (proof(by(&[1, 8, 9])), RefusalCode::NotEnoughApprovals),
        ] {
            assert_eq!(records.accept(&genesis, &proof), Err(NodeFault::Records { code }));
            assert!(records.directory().is_none());
        }
        records.accept(&genesis, &proof(by(&[1, 2]))).unwrap();
        assert_eq!(seats(&records), [4, 5, 6]);
    }

    #[test]
    fn former_operators_cannot_replace_the_roster_of_their_successors() {
        let genesis = document(3);
        let handover = |seeds: [u8; 2]| {
            let mut operators = seeds.map(|seed| key(seed).verifying_key().to_bytes()).to_vec();
            operators.sort_unstable();
            let body = OperatorsBody { k: 2, r: 1, operators }.encode();
            vec![signed(action(&genesis, ActionKind::SetOperators, Object::Operators, 0, body), 0, &[1, 2])]
        };
        let records = Records::open(genesis.cluster_id(), None, None);
        let in_the_name_of = |operators, action: Action, seeds: &[u8]| {
            let body = Roster { operators, ..Roster::decode(&action.body).unwrap() }.encode();
            proof(signed(Action { body, ..action }, operators, seeds))
        };
        let present = RosterProof { operator_changes: handover([4, 5]), ..in_the_name_of(1, roster(&genesis, 0, &[4, 5, 6]), &[4, 5]) };
        records.accept(&genesis, &present).unwrap();

        let theirs = |operators| in_the_name_of(operators, roster(&genesis, 99, &[7, 8, 9]), &[1, 2]);
        assert_eq!(records.accept(&genesis, &theirs(0)), Ok(()), "it is a roster of an earlier time");
        assert_eq!(records.accept(&genesis, &theirs(1)), Err(NodeFault::Records { code: RefusalCode::NotEnoughApprovals }));
        let forked = RosterProof { operator_changes: handover([1, 2]), ..theirs(1) };
        assert_eq!(records.accept(&genesis, &forked), Err(NodeFault::Records { code: RefusalCode::Fork }));
        assert_eq!(seats(&records), [4, 5, 6]);
    }

    #[test]
    fn the_newest_roster_outlasts_a_restart_whatever_the_host_provides() {
        let (genesis, other) = (document(3), Genesis { random: [8; 32], ..document(3) });
        let (given, kept) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let open = || Records::open(genesis.cluster_id(), Some(given.path()), Some(kept.path()));
        let version = |base_version, seats: &[u16]| proof(signed(roster(&genesis, base_version, seats), 0, &[1, 2]));
        let records = open();
        assert!(records.directory().is_none());
        provide(given.path(), &genesis, &version(0, &[2, 3, 4]));
        records.read_given();
        assert_eq!(seats(&Records::open(genesis.cluster_id(), None, Some(kept.path()))), [2, 3, 4]);

        records.accept(&genesis, &version(1, &[4, 5, 6])).unwrap();
        assert_eq!(seats(&open()), [4, 5, 6], "the host has an older roster");
        provide(given.path(), &genesis, &proof(signed(roster(&genesis, 2, &[7, 8, 9]), 0, &[1])));
        assert_eq!(seats(&open()), [4, 5, 6], "the host has a forged roster");
        provide(given.path(), &other, &proof(signed(roster(&other, 2, &[7, 8, 9]), 0, &[1, 2])));
        assert_eq!(seats(&open()), [4, 5, 6], "the host has the records of another cluster");

        std::fs::write(kept.path().join(ROSTER_FILE), "damaged").unwrap();
        assert!(open().directory().is_none());
        provide(given.path(), &genesis, &version(2, &[7, 8, 9]));
        assert_eq!(seats(&open()), [7, 8, 9]);
    }
}
