//! The two messages with which a connection between nodes begins.
//!
//! A certificate shows only that an allowed node once had its key, and a node key is public. So each side sends a challenge, and the other
//! answers with evidence over it. Whoever has left a node with all its keys cannot answer a later challenge. Source: architecture.md §2.

use crate::binding::ReportData;
use crate::codec::{Writer, sha512};
use crate::ids::{ClusterId, Seat};
use crate::limits::EVIDENCE_BYTES_MAX;
use crate::wire_layout;

/// Exporter label under which the connecting node signs.
pub const EXPORTER_LABEL_CLIENT: &str = "EXPORTER-DKMS-V1-C";
/// Exporter label under which the accepting node signs.
pub const EXPORTER_LABEL_SERVER: &str = "EXPORTER-DKMS-V1-S";
/// Encoded length of a [`Hello`], bytes.
pub const HELLO_BYTES: usize = 13 + 1 + 32 + 2 + 32 + 32;

/// `HELLO = "DKMS-V2-HELLO" ‖ version(1)=1 ‖ cluster_id(32) ‖ seat(2) ‖ node_key(32) ‖ challenge(32)`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Hello {
    /// Cluster the sender belongs to.
    pub cluster_id: ClusterId,
    /// Seat of the sender.
    pub seat: Seat,
    /// The name of the sender's process.
    pub node_key: [u8; 32],
    /// A random value that the sender drew within minutes.
    pub challenge: [u8; 32],
}

wire_layout! {
    Hello, label "DKMS-V2-HELLO", max HELLO_BYTES;
    cluster_id,
    seat,
    node_key,
    challenge,
}

impl Hello {
    /// Report data with which the sender of this HELLO answers the peer's `challenge`:
    /// `SHA-512("DKMS-V1-PRESENT" ‖ cluster_id ‖ seat ‖ node_key ‖ challenge ‖ key)`.
    #[must_use]
    pub fn report_data(&self, challenge: &[u8; 32], key: &[u8; 32]) -> ReportData {
        let mut w = Writer::labelled("DKMS-V1-PRESENT");
        w.raw(&self.cluster_id.0).u16(self.seat.0).raw(&self.node_key).raw(challenge).raw(key);
        sha512(&[&w.into_bytes()])
    }
}

/// The answer to a challenge: `key(32) ‖ sig(64) ‖ lp4(evidence)`. It is sent after its length (4 bytes).
///
/// The evidence covers a key and not the connection, so that one piece serves all connections while the challenge lasts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HelloProof {
    /// An Ed25519 key that the sender drew for this challenge.
    pub key: [u8; 32],
    /// By `key` over [`signed_bytes`].
    pub sig: [u8; 64],
    /// Evidence over [`Hello::report_data`].
    pub evidence: Vec<u8>,
}

wire_layout! {
    HelloProof, max 100 + EVIDENCE_BYTES_MAX;
    key,
    sig,
    evidence: lp4(EVIDENCE_BYTES_MAX),
}

/// `"DKMS-V1-TLS" ‖ cluster_id ‖ seat ‖ exporter`: what the key of a proof signs.
#[must_use]
pub fn signed_bytes(cluster_id: &ClusterId, seat: Seat, exporter: &[u8; 32]) -> Vec<u8> {
    let mut w = Writer::labelled("DKMS-V1-TLS");
    w.raw(&cluster_id.0).u16(seat.0).raw(exporter);
    w.into_bytes()
}
