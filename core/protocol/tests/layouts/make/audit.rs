//! Generators of pages and proofs of the audit log.

use std::collections::BTreeMap;

use dstack_protocol::audit::{AuditPage, AuditProof};
use dstack_protocol::log::CosignedTreeHead;

use super::{Make, Source};

impl Make for AuditPage {
    fn make(s: &mut Source<'_>) -> Self {
        let records = (0..s.below(4)).map(|_| (Make::make(s), s.bytes(0, 20))).collect();
        let heads: BTreeMap<u64, _> = s.list::<CosignedTreeHead>(0, 2).into_iter().map(|cosigned| (cosigned.head.size, cosigned)).collect();
        let heads = heads.into_values().collect();
        Self { first_kept: Make::make(s), size: Make::make(s), certified_size: Make::make(s), records, heads }
    }
}

impl Make for AuditProof {
    fn make(s: &mut Source<'_>) -> Self {
        Self { cosigned: Make::make(s), path: s.list(0, 4) }
    }
}
