//! Fuzz target for Raft messages, stored records and audit leaves.
//!
//! The first byte selects the format. Whatever decodes must survive a round trip.

pub(crate) fn run(data: &[u8]) {
    let Some((selected, bytes)) = data.split_first() else { return };
    dstack_raft::fuzzing::any(*selected, bytes);
}
