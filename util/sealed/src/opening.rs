//! The guest's side: the checks before a key is requested, and the decryption afterwards.
//!
//! Never: lets a guest request the key of a file that it did not expect. A host could otherwise present any file of the app in any place.

use std::io::{self, BufRead, BufReader, Read as _, Write};

use age::DecryptError;
use age_core::format::{FileKey, Stanza};
use dstack_protocol::file::WrappedKey;
use dstack_protocol::{AppId, ClusterId, Wire as _};
use dstack_secret::Secret;
use dstack_threshold::decryption::unwrap;

use crate::recipient::copy;
use crate::signature::Hashing;
use crate::{Digests, Header, SealedError, Signature};

/// What a guest knows about a file from its measured configuration. The file itself comes from the host.
#[derive(Debug, Clone, Copy)]
pub struct Expected<'a> {
    pub cluster_id: ClusterId,
    pub app_id: AppId,
    pub name: &'a str,
    /// The owner's public key. `None` accepts a file that names no signer, which **anybody can have made**.
    pub signer: Option<[u8; 32]>,
    pub min_version: u64,
}

/// A sealed file whose header is the expected one, and which waits for its key.
#[derive(Debug)]
pub struct Opening<R> {
    header: Header,
    wrapped: WrappedKey,
    /// What the owner signed; `None` for an unsigned file.
    signed: Option<Digests>,
    payload: R,
}

impl<R: BufRead> Opening<R> {
    /// Reads the header of `file`, and checks it. `signature` is the content of `FILE.sig`.
    ///
    /// # Errors
    /// Those of [`Header::read`], or the first expectation that the file does not meet.
    pub fn begin(mut file: R, signature: Option<&[u8]>, expected: &Expected<'_>) -> Result<Self, SealedError> {
        let (header, Expected { cluster_id, app_id, .. }) = (Header::read(&mut file)?, *expected);
        let own: Vec<_> = header.keys.iter().filter(|key| (key.label.cluster_id, key.label.app_id) == (cluster_id, app_id)).collect();
        let [wrapped] = own[..] else { return Err(SealedError::Recipients { cluster_id, app_id, count: own.len() }) };
        let label = &wrapped.label;
        if label.name != expected.name {
            return Err(SealedError::OtherName { expected: expected.name.to_owned(), got: label.name.clone() });
        }
        // Without the signer in the label, whoever may sign one of the app's files could sign another owner's file as their own.
        if label.signer != expected.signer {
            return Err(SealedError::OtherSigner { expected: expected.signer, got: label.signer });
        }
        let verify = |signer: [u8; 32]| {
            let signature = Signature::decode(signature.ok_or(SealedError::SignatureMissing)?);
            signature.map_err(|_| SealedError::SignatureInvalid)?.verify(&header, &signer)
        };
        let signed = expected.signer.map(verify).transpose()?;
        if label.version < expected.min_version {
            return Err(SealedError::TooOld { min: expected.min_version, got: label.version });
        }
        Ok(Self { wrapped: wrapped.clone(), header, signed, payload: file })
    }

    /// What the cluster is asked to open.
    pub fn wrapped_key(&self) -> &WrappedKey {
        &self.wrapped
    }

    /// The size of the whole sealed file, if its owner has signed that.
    pub fn size_bytes(&self) -> Option<u64> {
        self.signed.map(|digests| digests.file_bytes)
    }

    /// Decrypts with the key that the cluster has released, and returns the size of the plaintext.
    ///
    /// **The output is authentic only once this has returned `Ok`.** Until then it may be what another recipient of the file made up.
    ///
    /// # Errors
    /// [`SealedError::Key`], [`SealedError::Truncated`], [`SealedError::Altered`], [`SealedError::Io`].
    pub fn decrypt(self, wrapping_key: &Secret<32>, output: &mut impl Write) -> Result<u64, SealedError> {
        let identity = KnownKey(unwrap(&self.wrapped, wrapping_key)?);
        // One byte more than was signed suffices to refuse the file, so an endless one cannot fill the output.
        let limit = self.size_bytes().map_or(u64::MAX, |size| size.saturating_add(1));
        let mut file = Hashing::new(self.header.bytes.as_slice().chain(self.payload).take(limit));

        let decrypted =
            match age::Decryptor::new_buffered(BufReader::new(&mut file)).and_then(|it| it.decrypt(std::iter::once(&identity as _))) {
                Ok(mut plaintext) => copy(&mut plaintext, output, damage),
                Err(DecryptError::Io(error)) => Err(damage(error)),
                Err(_) => Err(SealedError::Altered),
            };
        let read = file.digests(&self.header);
        match (decrypted, self.signed) {
            (Ok(_), Some(signed)) if read != signed => Err(SealedError::Altered),
            (decrypted, _) => decrypted,
        }
    }
}

/// The library reports a bad payload as an I/O error.
fn damage(error: io::Error) -> SealedError {
    match error.kind() {
        io::ErrorKind::UnexpectedEof => SealedError::Truncated,
        io::ErrorKind::InvalidData => SealedError::Altered,
        _ => SealedError::reading(error),
    }
}

/// An identity that has the file key already. The library still verifies the header's MAC with it.
struct KnownKey(Secret<16>);

impl age::Identity for KnownKey {
    fn unwrap_stanza(&self, _: &Stanza) -> Option<Result<FileKey, DecryptError>> {
        Some(Ok(FileKey::init_with_mut(|key| self.0.expose(|known| key.copy_from_slice(known)))))
    }
}
