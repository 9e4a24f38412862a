//! Reconstruction of inclusion receipts from the audit log, when the cache lacks them.

use std::sync::Arc;

use dstack_actors::ports::{Log, read};
use dstack_audit::make_receipt;
use dstack_protocol::Wire;
use dstack_protocol::log::Record;
use dstack_protocol::receipt::Receipt;
use dstack_protocol::release::Intent;

use crate::ports::{ReadFrontier, ReadLeaf};

/// Leaves that a receipt is rebuilt from at most.
const REBUILD_LEAVES_MAX: u64 = 100_000;

pub(crate) fn rebuild(log: Arc<dyn Log>, read_leaf: ReadLeaf, read_frontier: ReadFrontier) -> dstack_actors::recorder::Rebuild {
    Arc::new(move |intent: &Intent| -> Option<Receipt> {
        let row = read(&*log, |state| state.intents.get(&intent.id())).ok().flatten()?;
        let mut frontier = read_frontier(row.pos).unwrap_or_default();
        if row.size.saturating_sub(frontier.size()) > REBUILD_LEAVES_MAX {
            return None;
        }
        let record_at = |pos: u64| Record::decode(&read_leaf(pos)?.record).ok();
        let leaves: Option<Vec<_>> = (frontier.size()..row.size).map(|pos| record_at(pos).map(|record| record.leaf())).collect();
        let nodes = frontier.append_batch(&leaves?).ok()?;
        make_receipt(intent.clone(), record_at(row.pos)?, &nodes, row.size).ok().filter(|receipt| receipt.log_root == row.log_root)
    })
}
