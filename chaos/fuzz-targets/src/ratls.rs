//! Fuzz target for the unverified certificate that a peer presents in an RA-TLS handshake.

pub(crate) fn run(data: &[u8]) {
    dstack_ratls::fuzzing::certificate(data);
}
