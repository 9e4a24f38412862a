//! Launch tickets and the root chain hash, the two values by which a dstack authority recognizes a launch and a KMS.
//!
//! An authority publishes the hashes of valid tickets, so a hash proves nothing. Messages therefore carry the ticket itself, and each node
//! hashes it for its own authority. Never: writes a ticket to the log. Source: dstack/0.6.7.md §6, §8; ADR 0048.

use std::fmt;
use std::sync::Arc;

use zeroize::Zeroizing;

use crate::codec::{DecodeError, Reader, Writer, keccak256, sha256};
use crate::layout::Field;

/// Shortest launch ticket.
pub const TICKET_BYTES_MIN: usize = 32;
/// Longest launch ticket.
pub const TICKET_BYTES_MAX: usize = 1024;

/// Bearer secret by which an app's owner permits a host to launch the app. Clones share one buffer, which the last one wipes.
#[derive(Clone)]
pub struct LaunchTicket(Arc<Zeroizing<String>>);

/// A malformed launch ticket. Whoever configured the guest must correct it.
#[non_exhaustive]
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum TicketError {
    /// The ticket has this many bytes.
    #[error("launch ticket must be {TICKET_BYTES_MIN} to {TICKET_BYTES_MAX} bytes, got {0}")]
    Length(usize),
    /// The ticket begins or ends with white space, such as the line break of a file.
    #[error("launch ticket has surrounding whitespace")]
    Whitespace,
}

impl LaunchTicket {
    /// Reads a ticket. As in dstack's messages, the empty text stands for none.
    ///
    /// # Errors
    /// [`TicketError`], which never contains the text.
    pub fn parse(text: &str) -> Result<Option<Self>, TicketError> {
        match text.len() {
            0 => Ok(None),
            TICKET_BYTES_MIN..=TICKET_BYTES_MAX if text.trim().len() != text.len() => Err(TicketError::Whitespace),
            TICKET_BYTES_MIN..=TICKET_BYTES_MAX => Ok(Some(Self(Arc::new(Zeroizing::new(text.to_owned()))))),
            bytes => Err(TicketError::Length(bytes)),
        }
    }

    /// The public hash under which an app's owner registers the ticket.
    #[must_use]
    pub fn hash(&self) -> [u8; 32] {
        sha256(&[b"dstack-launch-ticket/v1:", self.0.as_bytes()])
    }

    /// Lends the text, for a request to a KMS.
    pub fn expose<T>(&self, use_it: impl FnOnce(&str) -> T) -> T {
        use_it(&self.0)
    }
}

/// Compares the public hashes, so that timing reveals no common prefix.
impl PartialEq for LaunchTicket {
    fn eq(&self, other: &Self) -> bool {
        self.hash() == other.hash()
    }
}

impl Eq for LaunchTicket {}

impl fmt::Debug for LaunchTicket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("LaunchTicket(redacted)")
    }
}

/// `lp(ticket)`, empty for none.
impl Field for Option<LaunchTicket> {
    fn write_field(&self, w: &mut Writer) {
        w.lp(self.as_ref().map(|ticket| ticket.0.as_bytes()).unwrap_or_default());
    }

    fn read_field(field: &'static str, r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let ticket = std::str::from_utf8(r.lp(field, TICKET_BYTES_MAX)?).ok().and_then(|text| LaunchTicket::parse(text).ok());
        ticket.ok_or(DecodeError::Field { field, reason: "empty, or 32 to 1024 bytes of UTF-8 without surrounding white space" })
    }
}

/// dstack's counters of rotations. The root epoch is the generation.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct KeyEpochs {
    /// Rotations of the KMS's roots.
    pub root: u32,
    /// Rotations of one app's keys.
    pub app: u32,
}

/// The chain hash of each root epoch from 0 on, over its root CA's SPKI in DER and the compressed key of its root `id`.
///
/// Each hash covers the one before, which fixes its position. The number of the epoch is no input, although a draft of dstack had it.
pub fn root_chain_hashes(roots: impl IntoIterator<Item = (Vec<u8>, [u8; 33])>) -> Vec<[u8; 32]> {
    let link = |previous: &mut [u8; 32], (ca_spki, k256): (Vec<u8>, [u8; 33])| {
        *previous = keccak256(&[previous.as_slice(), &keccak256(&[&ca_spki]), &keccak256(&[&k256])]);
        Some(*previous)
    };
    roots.into_iter().scan([0; 32], link).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hashes_match_the_vectors_of_dstack() {
        let ticket = LaunchTicket::parse(&"t".repeat(32)).unwrap().unwrap();
        assert_eq!(hex::encode(ticket.hash()), "8185a84114cfd5c0fb70e2233dee133cfa6467b58537ece8b27137828baabecc");
        let spki = "3059301306072a8648ce3d020106082a8648ce3d0301070342000491f50522407ce29dce3ed7d31a15d80c1c42f13a23552d2b33a0ce09ee11e47b\
                    ce95936f3e7f80d195f879e28e1b144ef37ac9ab8e36a690cbf930b775897b27";
        let k256 = "023c72addb4fdf09af94f0c94d7fe92a386a7e70cf8a1d85916386bb2535c7b1b1";
        let hash = root_chain_hashes([(hex::decode(spki).unwrap(), hex::decode(k256).unwrap().try_into().unwrap())])[0];
        assert_eq!(hex::encode(hash), "df03b928bb27dd9fe8790478d5848b622b56fa743d4d477b3d83c16eee840d70");
    }

    #[test]
    fn a_ticket_is_bounded_trimmed_and_never_printed() {
        let of = |bytes| LaunchTicket::parse(&"t".repeat(bytes));
        assert_eq!([of(0), of(31), of(1025)], [Ok(None), Err(TicketError::Length(31)), Err(TicketError::Length(1025))]);
        assert_eq!(format!("{:?}", of(1024)), "Ok(Some(LaunchTicket(redacted)))");
        for text in [format!(" {}", "t".repeat(32)), format!("{}\n", "t".repeat(32))] {
            assert_eq!(LaunchTicket::parse(&text), Err(TicketError::Whitespace));
        }
    }
}
