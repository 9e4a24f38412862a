//! Entry point for fuzzing the decoders of Raft messages, Raft records and audit leaves.
//!
//! It is in this crate because the decoders are private. Product code does not call it.

use crate::{audit_log, format, rpc};

/// Number of decoders that [`any`] knows.
pub const DECODERS: u8 = 16;

/// Asserts that a decoded message survives a round trip. The bytes may differ, because postcard accepts padded integers.
macro_rules! round_trip {
    ($bytes:expr, $decode:expr, $encode:expr) => {
        if let Ok(value) = $decode($bytes) {
            let written = $encode(&value).expect("what was read can be written");
            let value = $decode(&written).expect("and read again");
            assert_eq!($encode(&value).expect("and written again"), written, "the same");
        }
    };
}

/// Asserts that a stored record has exactly one encoding.
macro_rules! exact {
    ($bytes:expr, $decode:expr, $encode:expr) => {
        if let Ok(value) = $decode($bytes) {
            assert_eq!($encode(&value).expect("what was read can be written"), $bytes, "one encoding for each record");
        }
    };
}

/// Decodes `bytes` with the decoder numbered `selected`.
///
/// # Panics
/// If a round trip fails, which is a finding.
pub fn any(selected: u8, bytes: &[u8]) {
    match selected % DECODERS {
        0 => round_trip!(bytes, rpc::decode_append, rpc::encode_append),
        1 => round_trip!(bytes, rpc::decode_vote_request, rpc::encode_vote_request),
        2 => round_trip!(bytes, rpc::decode_vote_response, rpc::encode_vote_response),
        3 => round_trip!(bytes, rpc::decode_transfer, rpc::encode_transfer),
        4 => round_trip!(bytes, rpc::decode::<rpc::SnapshotChunk<'_>>, rpc::encode),
        5 => round_trip!(bytes, rpc::decode::<rpc::ProposeRequest<'_>>, rpc::encode),
        6 => round_trip!(bytes, rpc::decode::<rpc::AppendResponseWire>, rpc::encode),
        7 => round_trip!(bytes, rpc::decode::<rpc::SnapshotResponseWire>, rpc::encode),
        8 => round_trip!(bytes, rpc::decode::<rpc::ProposeResponse<'_>>, rpc::encode),
        9 => round_trip!(bytes, rpc::decode::<rpc::ReadIndexResponse>, rpc::encode),
        10 => round_trip!(bytes, rpc::decode::<rpc::TransferResponseWire>, rpc::encode),
        11 => exact!(bytes, format::decode_entry, format::encode_entry),
        12 => exact!(bytes, format::decode_vote, format::encode_vote),
        13 => exact!(bytes, format::decode_log_id, format::encode_log_id),
        14 => exact!(bytes, format::decode_snapshot_meta, format::encode_snapshot_meta),
        _ => exact!(bytes, |bytes| audit_log::decode(0, bytes), audit_log::encode),
    }
}

#[cfg(test)]
mod tests {
    use openraft::entry::RaftEntry as _;

    use super::*;
    use crate::types::{Command, Entry, LeaderId, LogId, Payload, Vote};

    /// These messages, prefixed by their selector byte, are also the fuzzer's seeds.
    #[test]
    fn real_messages_survive_the_round_trips() {
        let log_id = LogId::new(LeaderId { term: 3, node_id: 2 }, 9);
        let vote = Vote { leader_id: LeaderId { term: 3, node_id: 2 }, committed: true };
        let entry = Entry::new(log_id, Payload::Normal(Command(vec![7; 30])));
        let append = rpc::AppendRequest { vote, prev_log_id: Some(log_id), entries: vec![entry.clone()], leader_commit: None };
        let transfer = rpc::TransferRequest::new(vote, 3, Some(log_id));
        let seeds: Vec<(u8, &str, Vec<u8>)> = vec![
            (0, "append", rpc::encode_append(&append).unwrap()),
            (1, "vote-request", rpc::encode_vote_request(&rpc::VoteRequest::new(vote, Some(log_id))).unwrap()),
            (3, "transfer", rpc::encode_transfer(&transfer).unwrap()),
            (5, "propose", rpc::encode(&rpc::ProposeRequest { patience_ms: 500, command: &[1, 2, 3] }).unwrap()),
            (7, "snapshot-next", rpc::encode(&rpc::SnapshotResponseWire::Next(4096)).unwrap()),
            (8, "applied", rpc::encode(&rpc::ProposeResponse::Applied { index: 9, term: 3, response: &[5; 4] }).unwrap()),
            (9, "read-index", rpc::encode(&rpc::ReadIndexResponse::NotLeader(Some(2))).unwrap()),
            (11, "entry", format::encode_entry(&entry).unwrap()),
            (12, "vote", format::encode_vote(&vote).unwrap()),
            (13, "log-id", format::encode_log_id(&log_id).unwrap()),
        ];
        let folder = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../../fuzz/seeds/raft");
        for (selected, name, bytes) in seeds {
            any(selected, &bytes);
            let seed = [&[selected], bytes.as_slice()].concat();
            assert_eq!(std::fs::read(folder.join(name)).ok().map(hexed), Some(hexed(seed)), "fuzz/seeds/raft/{name}");
        }
    }

    fn hexed(bytes: Vec<u8>) -> String {
        bytes.iter().map(|byte| format!("{byte:02x}")).collect()
    }
}
