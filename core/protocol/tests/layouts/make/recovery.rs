//! Generators of exports and recovery documents.

use dstack_protocol::genesis::Genesis;
use dstack_protocol::recovery::{Export, Landmark, Recover, RecoveryFile};
use dstack_protocol::state::LineageRow;

use super::{Make, Source, plain};

plain! {
    Landmark { lineage, founders, actions, size, log_root, log_time }
}

impl Make for Export {
    fn make(s: &mut Source<'_>) -> Self {
        Self { cosigned: Make::make(s), state: s.bytes(0, 60) }
    }
}

impl Make for Recover {
    fn make(s: &mut Source<'_>) -> Self {
        Self {
            cluster_id: Make::make(s),
            lineage: Make::make(s),
            head: Make::make(s),
            last_head: Make::make(s),
            package: Make::make(s),
            seats: Genesis::make(s).seats,
            revocations: s.list(0, 2),
            collateral_id: Make::make(s),
            made: Make::make(s),
            not_after: Make::make(s),
        }
    }
}

impl Make for RecoveryFile {
    fn make(s: &mut Source<'_>) -> Self {
        let signatures = (0..=s.below(2)).map(|_| (Make::make(s), s.list(1, 2))).collect();
        Self { recover: Make::make(s), signatures, export: Make::make(s), last_cosigned: Make::make(s), collateral: s.bytes(0, 60) }
    }
}

impl Make for LineageRow {
    fn make(s: &mut Source<'_>) -> Self {
        let seats = Genesis::make(s).seats;
        Self { number: Make::make(s), id: Make::make(s), indices_used: Make::make(s), not_after: Make::make(s), seats }
    }
}
