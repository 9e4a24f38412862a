//! The header of an age file, and the wrapped keys in it.

use std::cell::RefCell;
use std::io::{BufRead, Read as _};

use age::DecryptError;
use age_core::format::{FileKey, Stanza};
use dstack_protocol::Wire as _;
use dstack_protocol::file::WrappedKey;

use crate::{RECIPIENTS_MAX, STANZA_TAG, SealedError};

const HEADER_BYTES_MAX: u64 = 64 * 1024;
const FIRST_LINE: &[u8] = b"age-encryption.org/v1\n";

/// A parsed header. Nothing in it is authenticated yet.
#[derive(Debug, Clone)]
pub struct Header {
    /// From the first line to the end of the line with the MAC.
    pub(crate) bytes: Vec<u8>,
    /// One for each recipient of this kind, in the order of the file.
    pub keys: Vec<WrappedKey>,
    /// The tags of the other stanzas, such as `X25519`. Whoever has such a recipient's identity opens the file without any cluster.
    pub other_tags: Vec<String>,
}

impl Header {
    /// Reads the header, and leaves `input` at the payload.
    ///
    /// # Errors
    /// [`SealedError::NotAge`], [`SealedError::HeaderTooLarge`], [`SealedError::Truncated`], [`SealedError::Malformed`].
    pub fn read(input: &mut impl BufRead) -> Result<Self, SealedError> {
        // The library's parser has no limit, so it gets only a header that is known to end.
        let (mut limited, mut bytes) = (input.take(HEADER_BYTES_MAX), Vec::new());
        loop {
            let start = bytes.len();
            limited.read_until(b'\n', &mut bytes).map_err(SealedError::reading)?;
            match bytes.get(start..).unwrap_or_default() {
                line if start == 0 && line != FIRST_LINE => return Err(SealedError::NotAge),
                line if line.starts_with(b"--- ") && line.ends_with(b"\n") => break,
                _ if limited.limit() == 0 => return Err(SealedError::HeaderTooLarge),
                [] => return Err(SealedError::Truncated),
                _ => {}
            }
        }

        // It shows the stanzas only to an identity, and wants the payload's nonce first.
        let stanzas = StanzaCollector::default();
        let decryptor = age::Decryptor::new_buffered(bytes.as_slice().chain(&[0; 16][..])).map_err(|_| SealedError::NotAge)?;
        let _no_key = decryptor.decrypt(std::iter::once(&stanzas as _));

        let (ours, others): (Vec<_>, Vec<_>) = stanzas.0.into_inner().into_iter().partition(|(tag, _)| tag == STANZA_TAG);
        if ours.len() > RECIPIENTS_MAX {
            return Err(SealedError::HeaderTooLarge);
        }
        let keys = ours.iter().map(|(_, body)| WrappedKey::decode(body)).collect::<Result<_, _>>()?;
        // The library adds a stanza of random bytes to every header, to keep parsers tolerant.
        let other_tags = others.into_iter().map(|(tag, _)| tag).filter(|tag| !tag.ends_with("-grease")).collect();
        Ok(Self { bytes, keys, other_tags })
    }
}

/// An identity that opens nothing, and keeps the tag and the body of each stanza.
#[derive(Default)]
struct StanzaCollector(RefCell<Vec<(String, Vec<u8>)>>);

impl age::Identity for StanzaCollector {
    fn unwrap_stanza(&self, stanza: &Stanza) -> Option<Result<FileKey, DecryptError>> {
        self.0.borrow_mut().push((stanza.tag.clone(), stanza.body.clone()));
        None
    }
}
