//! HELLO message of a connection between nodes.
//!
//! Each side signs a TLS exporter value, which binds its long-lived node key to this connection. Source: architecture.md §2.

use crate::codec::Writer;
use crate::ids::{ClusterId, Seat};
use crate::wire_layout;

/// Exporter label under which the connecting node signs.
pub const EXPORTER_LABEL_CLIENT: &str = "EXPORTER-DKMS-V1-C";
/// Exporter label under which the accepting node signs.
pub const EXPORTER_LABEL_SERVER: &str = "EXPORTER-DKMS-V1-S";
/// Encoded length of a [`Hello`], bytes.
pub const HELLO_BYTES: usize = 13 + 1 + 32 + 2 + 32 + 64;

/// `HELLO = "DKMS-V1-HELLO" ‖ version(1)=1 ‖ cluster_id(32) ‖ seat(2) ‖ node_key(32) ‖ sig(64)`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Hello {
    /// Cluster the sender belongs to.
    pub cluster_id: ClusterId,
    /// Seat of the sender.
    pub seat: Seat,
    /// Ed25519 key of the node.
    pub node_key: [u8; 32],
    /// Signature over [`signed_bytes`].
    pub sig: [u8; 64],
}

/// `"DKMS-V1-TLS" ‖ cluster_id ‖ seat ‖ exporter`: what the node key signs.
#[must_use]
pub fn signed_bytes(cluster_id: &ClusterId, seat: Seat, exporter: &[u8; 32]) -> Vec<u8> {
    let mut w = Writer::labelled("DKMS-V1-TLS");
    w.raw(&cluster_id.0).u16(seat.0).raw(exporter);
    w.into_bytes()
}

wire_layout! {
    Hello, label "DKMS-V1-HELLO", max HELLO_BYTES;
    cluster_id,
    seat,
    node_key,
    sig,
}
