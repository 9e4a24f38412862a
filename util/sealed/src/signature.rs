//! The owner's detached signature, `FILE.sig`.
//!
//! The labels in the header name the cluster, the app, the file's name, its version and its signer, so one signature serves all apps. The
//! header has a digest of its own, which a guest can check before it asks for a key. The whole file has another, because every recipient
//! learns the file key and could put a payload of its own behind the header.

use std::io::{self, BufRead, Read};

use dstack_protocol::codec::{Writer, sha256};
use dstack_protocol::wire_layout;
use dstack_secret::Secret;
use ed25519_dalek::{Signer as _, SigningKey, VerifyingKey};
use sha2::{Digest as _, Sha256};

use crate::recipient::copy;
use crate::{Header, SealedError};

/// What a signature says about a file: `header_sha256(32) ‖ file_sha256(32) ‖ file_bytes(8)`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Digests {
    pub header_sha256: [u8; 32],
    /// As `sha256sum` prints it for the sealed file.
    pub file_sha256: [u8; 32],
    pub file_bytes: u64,
}

wire_layout! {
    Digests, max 72;
    header_sha256,
    file_sha256,
    file_bytes,
}

impl Digests {
    /// Hashes `header`, and the payload that follows it to its end.
    ///
    /// # Errors
    /// [`SealedError::Io`].
    pub fn of(header: &Header, payload: impl BufRead) -> Result<Self, SealedError> {
        let mut file = Hashing::new(header.bytes.as_slice().chain(payload));
        copy(&mut file, &mut io::sink(), SealedError::reading)?;
        Ok(file.digests(header))
    }

    fn signed_bytes(&self) -> Vec<u8> {
        let mut w = Writer::labelled("DKMS-V1-FILESIGNED");
        w.value(self);
        w.into_bytes()
    }
}

/// `"DKMS-V1-FILESIG" ‖ version(1)=1 ‖ lp(Digests) ‖ sig(64)`, where `sig` is Ed25519 over `"DKMS-V1-FILESIGNED" ‖ Digests`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Signature {
    digests: Digests,
    sig: [u8; 64],
}

wire_layout! {
    Signature, label "DKMS-V1-FILESIG", max 160;
    digests: lp(72),
    sig,
}

impl Signature {
    /// Signs with the Ed25519 key whose seed is `key`.
    pub fn sign(digests: Digests, key: &Secret<32>) -> Self {
        Self { digests, sig: key.expose(|seed| SigningKey::from_bytes(seed).sign(&digests.signed_bytes()).to_bytes()) }
    }

    /// Verifies that `signer` has signed a file with this header. Returns the digests that the rest of the file must have.
    ///
    /// # Errors
    /// [`SealedError::SignatureInvalid`].
    pub fn verify(&self, header: &Header, signer: &[u8; 32]) -> Result<Digests, SealedError> {
        let sig = ed25519_dalek::Signature::from_bytes(&self.sig);
        let is_signed = VerifyingKey::from_bytes(signer).is_ok_and(|key| key.verify_strict(&self.digests.signed_bytes(), &sig).is_ok());
        if is_signed && self.digests.header_sha256 == sha256(&[&header.bytes]) {
            Ok(self.digests)
        } else {
            Err(SealedError::SignatureInvalid)
        }
    }
}

/// A reader that hashes and counts what passes through it.
pub(crate) struct Hashing<R> {
    input: R,
    hash: Sha256,
    count: u64,
}

impl<R> Hashing<R> {
    pub(crate) fn new(input: R) -> Self {
        Self { input, hash: Sha256::new(), count: 0 }
    }

    pub(crate) fn digests(self, header: &Header) -> Digests {
        Digests { header_sha256: sha256(&[&header.bytes]), file_sha256: self.hash.finalize().into(), file_bytes: self.count }
    }
}

impl<R: Read> Read for Hashing<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.input.read(buffer)?;
        self.hash.update(buffer.split_at(count).0);
        self.count += count as u64;
        Ok(count)
    }
}
