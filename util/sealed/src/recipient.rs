//! The owner's side: a label as an age recipient, and encryption to such recipients.

use std::collections::HashSet;
use std::fmt;
use std::io::{self, Read, Write};

use age::secrecy::ExposeSecret as _;
use age_core::format::{FileKey, Stanza};
use bech32::{ToBase32 as _, Variant};
use dstack_protocol::Wire as _;
use dstack_protocol::file::Label;
use dstack_secret::Secret;
use dstack_threshold::decryption::{WrapError, wrap};
use dstack_threshold::group::{Group as _, Ristretto255};
use zeroize::Zeroizing;

use crate::{CHUNK_BYTES, RECIPIENTS_MAX, STANZA_TAG, SealedError};

/// A label that every holder can decode. It is displayed in Bech32, as `age1dstack1…`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Recipient(Label);

impl Recipient {
    /// # Errors
    /// [`SealedError::Malformed`] for a bad name, or a list that is too long or does not ascend; [`SealedError::Key`] for a bad `pk_enc`.
    pub fn new(label: &Label) -> Result<Self, SealedError> {
        // The encoder would cut a length that does not fit its field.
        dstack_protocol::file::check_name(&label.name)?;
        if label.compose_hashes.len().max(label.os_images.len()) > dstack_protocol::file::LABEL_HASHES_MAX {
            return Err(dstack_protocol::DecodeError::Field { field: "label", reason: "at most 16 compose hashes and 16 OS images" }.into());
        }
        Self::decode(&label.encode())
    }

    /// Reads the bytes that age has taken out of the Bech32 form.
    ///
    /// # Errors
    /// As [`Self::new`].
    pub fn decode(bytes: &[u8]) -> Result<Self, SealedError> {
        let label = Label::decode(bytes)?;
        Ristretto255::decode(&label.pk_enc).ok_or(WrapError::Encoding("pk_enc"))?;
        Ok(Self(label))
    }

    pub fn label(&self) -> &Label {
        &self.0
    }

    /// Wraps `file_key` with fresh randomness.
    ///
    /// # Errors
    /// [`SealedError::Io`] if the operating system has none.
    pub fn stanza(&self, file_key: &FileKey) -> Result<Stanza, SealedError> {
        let seed = Secret::try_from_fn(|seed: &mut [u8; 64]| getrandom::fill(seed));
        let seed = seed.map_err(|_| SealedError::Io { action: "get random bytes", kind: io::ErrorKind::Other })?;
        let file_key = Secret::from_fn(|key: &mut [u8; 16]| key.copy_from_slice(file_key.expose_secret()));
        Ok(Stanza { tag: STANZA_TAG.to_owned(), args: Vec::new(), body: wrap(&self.0, &file_key, &seed)?.encode() })
    }
}

impl fmt::Display for Recipient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&bech32::encode("age1dstack", self.0.encode().to_base32(), Variant::Bech32).map_err(|_| fmt::Error)?)
    }
}

impl age::Recipient for Recipient {
    fn wrap_file_key(&self, file_key: &FileKey) -> Result<(Vec<Stanza>, HashSet<String>), age::EncryptError> {
        Ok((vec![self.stanza(file_key).map_err(io::Error::other)?], HashSet::new()))
    }
}

/// Encrypts all of `input` to `recipients`, of which there are 1 to 32.
///
/// # Errors
/// [`SealedError::HeaderTooLarge`], [`SealedError::Io`].
pub fn seal(recipients: &[Recipient], input: &mut impl Read, output: impl Write) -> Result<(), SealedError> {
    if recipients.len() > RECIPIENTS_MAX {
        return Err(SealedError::HeaderTooLarge);
    }
    let encryptor = age::Encryptor::with_recipients(recipients.iter().map(|recipient| recipient as _));
    let encryptor = encryptor.map_err(|_| SealedError::Io { action: "wrap the file key", kind: io::ErrorKind::InvalidInput })?;
    let mut output = encryptor.wrap_output(output).map_err(SealedError::writing)?;
    copy(input, &mut output, SealedError::reading)?;
    output.finish().and_then(|mut output| output.flush()).map_err(SealedError::writing)
}

/// Copies through a buffer that is wiped, and tells a failure of the input from one of the output. Returns the number of bytes.
pub(crate) fn copy(input: &mut impl Read, output: &mut impl Write, unreadable: fn(io::Error) -> SealedError) -> Result<u64, SealedError> {
    let (mut buffer, mut total) = (Zeroizing::new(vec![0; CHUNK_BYTES]), 0);
    loop {
        let count = match input.read(&mut buffer) {
            Ok(0) => return Ok(total),
            Ok(count) => count,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            Err(error) => return Err(unreadable(error)),
        };
        output.write_all(buffer.split_at(count).0).map_err(SealedError::writing)?;
        total += count as u64;
    }
}
