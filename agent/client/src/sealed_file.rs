//! Opening of sealed files. The holders' partials are combined here, so no node sees a file's key.
//!
//! Source: docs/spec/sealed-files.md.

use std::io::{BufRead, Write};

use dstack_protocol::file::WrappedKey;
use dstack_protocol::release::KeyRequest;
use dstack_sealed::{Expected, Opening};
use dstack_secret::SecretBytes;

use crate::client::KmsClient;
use crate::error::ClientError;
use crate::pin::Pin;
use crate::release::ReleasedKeys;

impl KmsClient {
    /// Checks a sealed file, has the cluster release its key, and streams the plaintext to `output`. `signature` is the content of
    /// `FILE.sig`. Returns the release, whose receipt proves that the opening is in the audit log.
    ///
    /// **Use the output only after `Ok`**, because the signature over the payload is checked at its end. The decryption blocks the calling
    /// task; a program that serves meanwhile uses [`Opening`] and [`Self::release_file_key`], and decrypts on another thread.
    ///
    /// # Errors
    /// [`ClientError::Sealed`] if the file is not the expected one; otherwise as [`Self::release`].
    pub async fn open_file(
        &self,
        file: impl BufRead,
        signature: Option<&[u8]>,
        expected: &Expected<'_>,
        output: &mut impl Write,
    ) -> Result<ReleasedKeys, ClientError> {
        let opening = Opening::begin(file, signature, expected)?;
        let released = self.release_file_key(opening.wrapped_key()).await?;
        opening.decrypt(released.keys.first().expect("one key was requested").bytes(), output)?;
        Ok(released)
    }

    /// As [`Self::open_file`], for a file that fits into memory.
    ///
    /// # Errors
    /// As [`Self::open_file`].
    pub async fn open_secret(&self, file: &[u8], signature: Option<&[u8]>, expected: &Expected<'_>) -> Result<SecretBytes, ClientError> {
        // The plaintext is shorter than the file, so the buffer never grows and leaves no copy.
        let mut plaintext = Vec::with_capacity(file.len());
        let opened = self.open_file(file, signature, expected, &mut plaintext).await;
        let plaintext = SecretBytes::take(plaintext);
        opened.map(|_| plaintext)
    }

    /// Requests the one key, of class `file`, that [`Opening::decrypt`] takes.
    ///
    /// The partials are verified against the public key in the label, which the owner's signature covers.
    ///
    /// # Errors
    /// As [`Self::release`].
    pub async fn release_file_key(&self, wrapped: &WrappedKey) -> Result<ReleasedKeys, ClientError> {
        let pin = Pin { generation: wrapped.label.generation, ..self.pin() };
        self.release_under(Some(pin), &wrapped.label.app_id, &[KeyRequest::for_file(wrapped)]).await
    }
}
