//! Audit log leaves of applied commands.
//!
//! Owns: positions, record layout, log root and head of the state. Source: threshold.md §2.6.

use dstack_audit::{Frontier, RecentNodes};
use dstack_protocol::command::{CommandAnswer, Outcome};
use dstack_protocol::log::{Head, Record, RecordKind, body_hash};
use dstack_protocol::state::State;
use dstack_protocol::{RefusalCode, Wire as _};

use crate::machine::{Applied, Leaf};

/// A leaf that has no position yet.
pub(crate) struct Draft {
    pub(crate) kind: RecordKind,
    pub(crate) outcome: Result<(), RefusalCode>,
    pub(crate) body: Vec<u8>,
}

pub(crate) fn frontier(state: &State) -> Frontier {
    Frontier::from_parts(state.size, state.peaks.clone())
        .expect("size and peaks of the state come from a frontier, and snapshots are checked")
}

/// Appends leaves; log time and epoch are those after applying.
pub(crate) fn append(state: &mut State, drafts: Vec<Draft>) -> (Vec<Leaf>, Vec<Outcome>, RecentNodes) {
    let mut tree = frontier(state);
    let records: Vec<(Record, Vec<u8>)> = drafts
        .into_iter()
        .zip(state.size..)
        .map(|(draft, pos)| {
            let outcome = draft.outcome.err().map_or(0, RefusalCode::number);
            let body_hash = body_hash(draft.kind, &draft.body);
            (Record { pos, log_time: state.log_time, epoch: state.epoch, kind: draft.kind, outcome, body_hash }, draft.body)
        })
        .collect();
    let hashes: Vec<[u8; 32]> = records.iter().map(|(record, _)| record.leaf()).collect();
    let nodes = tree.append_batch(&hashes).expect("2^64 leaves are never reached");
    state.size = tree.size();
    state.peaks = tree.peaks().to_vec();
    let outcomes = records.iter().map(|(record, _)| Outcome { pos: record.pos, code: record.outcome, retry_after_ms: 0 }).collect();
    let leaves = records.into_iter().map(|(record, body)| Leaf { pos: record.pos, record: record.encode(), body }).collect();
    (leaves, outcomes, nodes)
}

/// The tree head of `state`. Only that of a checkpoint position has a `state_root`.
pub(crate) fn head(state: &State, state_root: Option<[u8; 32]>) -> Head {
    Head {
        members_version: state.members_version,
        size: state.size,
        log_root: frontier(state).root(),
        state_root: state_root.unwrap_or_default(),
    }
}

pub(crate) fn answer(state: &State, outcomes: Vec<Outcome>) -> Vec<u8> {
    CommandAnswer { outcomes, size: state.size, log_root: frontier(state).root() }.encode()
}

/// Refuses a command without a leaf, because there is no log yet or the command does not decode.
pub(crate) fn refused(code: RefusalCode) -> Applied {
    let outcomes = vec![Outcome { pos: 0, code: code.number(), retry_after_ms: 0 }];
    let response = CommandAnswer { outcomes, size: 0, log_root: dstack_audit::empty_root() }.encode();
    Applied { response, leaves: Vec::new(), effects: Vec::new() }
}
