//! Generators of the replicated state.

use dstack_protocol::Generation;
use dstack_protocol::ceremony::{LiveBody, Step};
use dstack_protocol::command::CommandAnswer;
use dstack_protocol::custodians::{Custodian, Custodians, ProveBody};
use dstack_protocol::state::{
    AdmitRow, AttemptRow, BucketRow, Canonical, EntryRow, Governance, Members, Operators, PackageRow, PendingRow, ProofRow, Resharing,
    RootRow, Rotation, Sources, State, Table,
};
use dstack_protocol::upgrade::Format;

use super::{Make, Source};

impl Make for BucketRow {
    fn make(s: &mut Source<'_>) -> Self {
        Self { tokens_milli: Make::make(s), refilled: Make::make(s) }
    }
}

impl Make for Members {
    fn make(s: &mut Source<'_>) -> Self {
        Self { from_size: Make::make(s), signers: s.map(3) }
    }
}

impl Make for AdmitRow {
    fn make(s: &mut Source<'_>) -> Self {
        Self { admit: Make::make(s), since: Make::make(s), vouches: s.map(2) }
    }
}

impl Make for AttemptRow {
    fn make(s: &mut Source<'_>) -> Self {
        Self {
            open: Make::make(s),
            sources: Sources(s.map(1).into_iter().map(|(root, row)| ((Generation(0), root), row)).collect()),
            custodians: Make::make(s),
            round_since: Make::make(s),
            joins: s.map(2),
            messages: s.list(0, 2),
            awaited: s.list(0, 2).into_iter().collect(),
            ended: Make::make(s),
            convicted: s.list(0, 2).into_iter().collect(),
        }
    }
}

impl Make for CommandAnswer {
    fn make(s: &mut Source<'_>) -> Self {
        Self { outcomes: s.list(0, 5), size: Make::make(s), log_root: Make::make(s) }
    }
}

impl Make for Step {
    fn make(s: &mut Source<'_>) -> Self {
        Self { kind: Make::make(s), join_id: Make::make(s), blamed: s.map::<_, u8>(3).into_keys().collect() }
    }
}

impl Make for LiveBody {
    fn make(s: &mut Source<'_>) -> Self {
        Self { epoch: Make::make(s), transcripts: Make::make(s) }
    }
}

impl Make for Resharing {
    fn make(s: &mut Source<'_>) -> Self {
        Self {
            switched_at: Make::make(s),
            live: s.map(1),
            finalized: s.map(1),
            unerased: s.map(2),
            lost: s.map(2),
            convicted: s.map(2),
            failures: s.map(2),
            aborted: Make::make(s),
            recovering: Make::make(s),
        }
    }
}

impl Make for Custodians {
    fn make(s: &mut Source<'_>) -> Self {
        let (version, threshold, spare) = (s.below(4096) as u64, 2 + s.below(3) as u8, s.below(4) as u8);
        // The first byte keeps the keys distinct.
        let mut key = |first: u8| std::array::from_fn(|at| if at == 0 { first } else { s.byte() });
        Self::numbered(version, threshold, (0..threshold + spare).map(|at| Custodian { ek: key(at), sign_key: key(at + 8) }))
            .expect("at most 7")
    }
}

impl Make for ProveBody {
    fn make(s: &mut Source<'_>) -> Self {
        Self { beacon_pos: Make::make(s), beacon: Make::make(s), log_time: Make::make(s) }
    }
}

impl Make for PackageRow {
    fn make(s: &mut Source<'_>) -> Self {
        Self { attempt: Make::make(s), made: Make::make(s), proofs: s.map(1), spoiled: Make::make(s) }
    }
}

impl Make for RootRow {
    fn make(s: &mut Source<'_>) -> Self {
        Self {
            epoch: Make::make(s),
            t: Make::make(s),
            public_key: Make::make(s),
            vks: s.map(2),
            transcript: Make::make(s),
            inst: Make::make(s),
            attempt: Make::make(s),
        }
    }
}

impl Make for PendingRow {
    fn make(s: &mut Source<'_>) -> Self {
        Self { action: Make::make(s), approvals: s.list(0, 2), ready_since: Make::make(s) }
    }
}

impl Make for ProofRow {
    fn make(s: &mut Source<'_>) -> Self {
        Self { action: Make::make(s), operators: Make::make(s), approvals: s.list(0, 2), monos: s.list(0, 2) }
    }
}

impl Make for Governance {
    fn make(s: &mut Source<'_>) -> Self {
        Self {
            operators: Operators { k: Make::make(s), r: Make::make(s), keys: s.list(0, 3).into_iter().collect() },
            timelock_s: Make::make(s),
            versions: s.table(2),
            revoked: s.list(0, 2).into_iter().collect(),
            pending: s.map(2),
            operator_changes: s.list(0, 2),
            rosters: s.list(1, 2),
            proofs: s.table(2),
            revocations: s.map(1),
            allowed_nodes: (0..s.below(3)).map(|_| (u8::make(s), s.bytes(0, 20))).collect(),
        }
    }
}

impl Make for State {
    fn make(s: &mut Source<'_>) -> Self {
        Self {
            rotation: Rotation::default(),
            app_bytes: 0,
            chain_view: None,
            forgotten: [].into(),
            challenges: [].into(),
            renewals: [].into(),
            old_shares: [].into(),
            format: Format::FIRST,
            builds: s.map(1),
            genesis: Make::make(s),
            lineage: Make::make(s),
            collaterals: s.map(2),
            collateral_id: Make::make(s),
            tcb_known: s.map(2),
            entry: EntryRow { term: Make::make(s), leader: Make::make(s), index: Make::make(s) },
            size: Make::make(s),
            peaks: s.list(0, 3),
            log_time: Make::make(s),
            leaps: Make::make(s),
            epoch: Make::make(s),
            beacons: s.map(2),
            latest_beacon: Make::make(s),
            members: s.map(2),
            members_version: Make::make(s),
            seating: Make::make(s),
            seats: s.map(2),
            admits: s.map(1),
            admissions: s.map(2),
            next_index: Make::make(s),
            attempt: Make::make(s),
            attempts: Make::make(s),
            roots: s.map(1),
            ceremonies: s.map(1),
            resharing: Make::make(s),
            packages: s.map(1),
            governance: Make::make(s),
            apps: s.table(2),
            policies: s.table(2),
            intents: s.map(2).into_iter().collect(),
            signatures: s.table(3),
            env_keys: s.table(2),
            sightings: (0..s.below(3)).map(|_| (Make::make(s), s.table(2))).collect(),
            release_rates: s.map(2),
            node_rates: s.map(2),
            delegation: Make::make(s),
            adopt_rates: s.map(2),
        }
    }
}

impl Source<'_> {
    pub(super) fn table<K: Make + Canonical + Ord + Clone, V: Make + Clone>(&mut self, most: usize) -> Table<K, V> {
        self.map(most).into_iter().collect()
    }
}
