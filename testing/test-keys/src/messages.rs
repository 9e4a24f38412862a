//! Builders of the messages that nodes and operators put into the log.
//!
//! The signing key is always an argument, so the same builders make forgeries.

use dstack_protocol::ceremony::{AdmitBody, CeremonyKind, Message, MessageKind, Open};
use dstack_protocol::genesis::Genesis;
use dstack_protocol::governance::{Action, Approval};
use dstack_protocol::log::{BeaconBody, Reading};
use dstack_protocol::release::{Intent, KeyClass, Mode};
use dstack_protocol::{ClusterId, Epoch, Generation, NodeIndex, RootTag, Seat, UnixMillis, Wire as _};
use ed25519_dalek::{Signer as _, SigningKey};

use crate::genesis::{APP, node_kind};

/// Position and value of a beacon.
pub type Beacon = (u64, [u8; 32]);

/// A ceremony message in the name of `index`.
pub fn ceremony(cluster_id: &ClusterId, key: &SigningKey, kind: MessageKind, index: u16, inst: [u8; 32], body: Vec<u8>) -> Message {
    let mut message = Message { kind, index: NodeIndex(index), inst, body, sig: [0; 64] };
    message.sig = key.sign(&message.signed_bytes(cluster_id)).to_bytes();
    message
}

/// The body of a first Admit of `key`. Its evidence is a placeholder: vouching nodes verify evidence, the ledger does not.
pub fn admit_body(key: &SigningKey, seat: u16, (beacon_pos, beacon): Beacon) -> AdmitBody {
    let node_key = key.verifying_key().to_bytes();
    let host = [seat as u8; 32];
    AdmitBody { seat: Seat(seat), node_key, incarnation: 1, node: node_kind(), host, beacon_pos, beacon, evidence: vec![1, 2, 3] }
}

/// An Admit, and the digest by which a Vouch names it.
pub fn admit(cluster_id: &ClusterId, key: &SigningKey, body: &AdmitBody) -> (Message, [u8; 32]) {
    (ceremony(cluster_id, key, MessageKind::Admit, 0, [0; 32], body.encode()), AdmitBody::digest(&body.encode()))
}

pub fn vouch(cluster_id: &ClusterId, key: &SigningKey, index: u16, admit: [u8; 32]) -> Message {
    ceremony(cluster_id, key, MessageKind::Vouch, index, [0; 32], admit.to_vec())
}

/// The beacon after `previous`, with one reading for each `(index, key, unix_ms)`.
pub fn beacon(cluster_id: &ClusterId, previous: Beacon, clocks: impl Iterator<Item = (u16, SigningKey, u64)>) -> BeaconBody {
    let readings = clocks.map(|(index, key, unix_ms)| {
        let (index, unix_ms) = (NodeIndex(index), UnixMillis(unix_ms));
        let mut reading = Reading { prev_beacon_pos: previous.0, prev_beacon: previous.1, index, unix_ms, rand: [9; 32], sig: [0; 64] };
        reading.sig = key.sign(&reading.signed_bytes(cluster_id)).to_bytes();
        reading
    });
    BeaconBody { cluster_id: *cluster_id, readings: readings.collect() }
}

/// The opening of an attempt to generate root `prf` among all `n` nodes.
pub fn open(n: u16, attempt: u32) -> Open {
    let all: Vec<NodeIndex> = (1..=n).map(NodeIndex).collect();
    Open {
        generation: Generation(0),
        what: CeremonyKind::Dkg,
        old_epoch: Epoch(0),
        new_epoch: Epoch(1),
        attempt,
        t: Genesis::threshold_for(n),
        roots: vec![RootTag::Prf],
        dealers: all.clone(),
        holders: all,
    }
}

pub fn approvals(action: &Action, operators: &[SigningKey]) -> Vec<Approval> {
    operators.iter().map(|key| Approval { operator: key.verifying_key().to_bytes(), sig: key.sign(&action.encode()).to_bytes() }).collect()
}

/// A client-mode intent for one key of [`APP`]. Different nonces give different intents.
pub fn intent(nonce: u8, beacon_pos: u64) -> Intent {
    Intent {
        req_hash: [nonce; 32],
        evidence_hash: [2; 32],
        generation: Generation(0),
        mode: Mode::Client,
        coordinator: NodeIndex(0),
        beacon_pos,
        app_id: APP,
        key_requests: vec![(KeyClass::K256, [0; 32])],
    }
}
