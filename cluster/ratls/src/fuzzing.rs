//! Entry point for fuzzing the certificate parser.
//!
//! It is in this crate because the parser is private. Product code does not call it.

use crate::peer_certificate::ParsedPeer;

/// Parses an untrusted certificate and discards the result.
pub fn certificate(der: &[u8]) {
    drop(ParsedPeer::parse(der));
}
