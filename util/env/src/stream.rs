//! The format of dstack's `dstack-util encrypt`: a stream of any length under an app's env key.
//!
//! ```text
//! header = "dstkscrt" ‖ version(1)=0 ‖ ephemeral X25519 key(32) ‖ nonce prefix(8) ‖ chunk size(4)
//! frame  = flags(1; bit 0 = last) ‖ plaintext length(4) ‖ AES-256-GCM output
//! ```
//! Lengths are little-endian. The key is the raw shared secret, the nonce is `prefix ‖ index(4, big-endian)`, and the associated data is
//! `header ‖ index(4) ‖ flags ‖ length`. Every frame but the last is full.
//!
//! The byte order of the index in the associated data is not established. It is written little-endian and read in either order, which is
//! safe because the nonce binds the index too. It makes no difference to a file of one frame.

use std::io::{self, BufRead, Read, Write};

use aes_gcm::aead::{AeadInOut as _, KeyInit as _};
use aes_gcm::{Aes256Gcm, Nonce, Tag};
use dstack_secret::Secret;
use x25519_dalek::{X25519_BASEPOINT_BYTES, x25519};
use zeroize::Zeroizing;

/// The first bytes of a file.
pub const MAGIC: &[u8; 8] = b"dstkscrt";
const HEADER_BYTES: usize = 53;
const CHUNK_BYTES: u32 = 1 << 20;
/// A header asks for a buffer before anything is authenticated.
const CHUNK_BYTES_MAX: u32 = 16 << 20;
const LAST: u8 = 1;

/// Why a stream cannot be written or read. Unless it is `Io`, whoever supplied the file or the key is at fault.
#[non_exhaustive]
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StreamError {
    #[error("expected a header of version 0 with chunks of at most 16 MiB, got another")]
    Header,
    #[error("the X25519 key is of low order, so anybody could decrypt")]
    LowOrder,
    #[error("frame {0} has unknown flags, or a length that does not fit its place")]
    Frame(u32),
    #[error("frame {0} does not open; the file was altered, or is for another app or generation")]
    Tag(u32),
    #[error("the file ends before its last frame")]
    Truncated,
    #[error("the file goes on after its last frame")]
    Trailing,
    #[error("cannot read or write: {0}")]
    Io(io::ErrorKind),
}

impl From<io::Error> for StreamError {
    fn from(error: io::Error) -> Self {
        if error.kind() == io::ErrorKind::UnexpectedEof { Self::Truncated } else { Self::Io(error.kind()) }
    }
}

/// Encrypts `input` to `public_key`. `ephemeral` and `nonce_prefix` are fresh random bytes.
///
/// # Errors
/// [`StreamError::LowOrder`], [`StreamError::Io`].
pub fn encrypt(
    public_key: &[u8; 32],
    (ephemeral, nonce_prefix): (&Secret<32>, [u8; 8]),
    input: &mut impl BufRead,
    output: &mut impl Write,
) -> Result<(), StreamError> {
    let own = ephemeral.expose(|secret| x25519(*secret, X25519_BASEPOINT_BYTES));
    let header = [MAGIC.as_slice(), &[0], &own, &nonce_prefix, &CHUNK_BYTES.to_le_bytes()].concat();
    let frames = Frames::new(ephemeral, public_key, header, nonce_prefix)?;
    output.write_all(&frames.header)?;

    let mut chunk = Zeroizing::new(Vec::with_capacity(CHUNK_BYTES as usize));
    for index in 0..=u32::MAX {
        chunk.clear();
        let length = input.by_ref().take(CHUNK_BYTES.into()).read_to_end(&mut chunk)? as u32;
        let flags = if input.fill_buf()?.is_empty() { LAST } else { 0 };
        let head = [[flags].as_slice(), &length.to_le_bytes()].concat();
        let tag = frames.cipher.encrypt_inout_detached(
            &frames.nonce(index),
            &frames.aad(index.to_le_bytes(), &head),
            chunk.as_mut_slice().into(),
        );
        let tag = tag.map_err(|_| StreamError::Frame(index))?;
        [head.as_slice(), &chunk, &tag].into_iter().try_for_each(|part| output.write_all(part))?;
        if flags == LAST {
            return Ok(());
        }
    }
    Err(StreamError::Io(io::ErrorKind::FileTooLarge))
}

/// Decrypts `input` with an app's env key. Each frame is authenticated before it is written, but only `Ok` shows that none is missing.
///
/// # Errors
/// [`StreamError`].
pub fn decrypt(key: &Secret<32>, input: &mut impl BufRead, output: &mut impl Write) -> Result<(), StreamError> {
    let header: [u8; HEADER_BYTES] = read(input)?;
    let mut fields = header.strip_prefix(MAGIC).and_then(|rest| rest.strip_prefix(&[0])).ok_or(StreamError::Header)?;
    let (ephemeral, nonce_prefix, chunk_bytes) = (read(&mut fields)?, read(&mut fields)?, u32::from_le_bytes(read(&mut fields)?));
    if !(1..=CHUNK_BYTES_MAX).contains(&chunk_bytes) {
        return Err(StreamError::Header);
    }
    let frames = Frames::new(key, &ephemeral, header.to_vec(), nonce_prefix)?;

    let mut buffer = Zeroizing::new(vec![0; chunk_bytes as usize]);
    for index in 0..=u32::MAX {
        let head @ [flags, length @ ..]: [u8; 5] = read(input)?;
        let length = u32::from_le_bytes(length);
        let fits = flags == LAST || (flags == 0 && length == chunk_bytes);
        let chunk = buffer.get_mut(..length as usize).filter(|_| fits).ok_or(StreamError::Frame(index))?;
        input.read_exact(chunk)?;
        let tag = Tag::from(read::<16>(input)?);

        // The cipher verifies the tag before it decrypts, so a failure leaves the chunk as it was.
        let mut opens = |order| {
            frames.cipher.decrypt_inout_detached(&frames.nonce(index), &frames.aad(order, &head), (&mut *chunk).into(), &tag).is_ok()
        };
        if !opens(index.to_le_bytes()) && !opens(index.to_be_bytes()) {
            return Err(StreamError::Tag(index));
        }
        output.write_all(chunk)?;
        if flags == LAST {
            return if input.fill_buf()?.is_empty() { Ok(()) } else { Err(StreamError::Trailing) };
        }
    }
    Err(StreamError::Truncated)
}

/// What the frames of one file have in common.
struct Frames {
    cipher: Aes256Gcm,
    header: Vec<u8>,
    nonce_prefix: [u8; 8],
}

impl Frames {
    fn new(secret: &Secret<32>, public: &[u8; 32], header: Vec<u8>, nonce_prefix: [u8; 8]) -> Result<Self, StreamError> {
        let shared = Zeroizing::new(secret.expose(|secret| x25519(*secret, *public)));
        if shared.iter().fold(0, |sum, byte| sum | byte) == 0 {
            return Err(StreamError::LowOrder);
        }
        Ok(Self { cipher: Aes256Gcm::new((&*shared).into()), header, nonce_prefix })
    }

    fn nonce(&self, index: u32) -> Nonce<aes_gcm::aead::consts::U12> {
        let mut nonce = [0; 12];
        nonce.iter_mut().zip(self.nonce_prefix.into_iter().chain(index.to_be_bytes())).for_each(|(to, from)| *to = from);
        nonce.into()
    }

    fn aad(&self, index: [u8; 4], head: &[u8]) -> Vec<u8> {
        [self.header.as_slice(), &index, head].concat()
    }
}

fn read<const N: usize>(input: &mut impl Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    input.read_exact(&mut bytes).map(|()| bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// "sealed!" in chunks of four bytes, to the key of 32 times 0x07. Python's `cryptography` made them from the description alone.
    const LITTLE_ENDIAN: &str = "6473746b7363727400a4e09292b651c278b9772c569f5fa9bb13d906b46ab68c9df9dc2b4409f8a209020202020202020204\
        00000000040000001fc2ad5cd5ce474ede95e89b88519f8bb0f5f3cf0103000000959d61dada0759b3ea2d366e14c37287c51f03";
    const BIG_ENDIAN: &str = "6473746b7363727400a4e09292b651c278b9772c569f5fa9bb13d906b46ab68c9df9dc2b4409f8a209020202020202020204\
        00000000040000001fc2ad5cd5ce474ede95e89b88519f8bb0f5f3cf0103000000959d61f0ba8f2f8d90da665cb0290966caefe6";

    fn decrypted(mut file: &[u8]) -> Result<Vec<u8>, StreamError> {
        let mut plaintext = Vec::new();
        decrypt(&Secret::take(&mut [7; 32]), &mut file, &mut plaintext).map(|()| plaintext)
    }

    #[test]
    fn files_of_another_implementation_open_in_either_byte_order() {
        for file in [LITTLE_ENDIAN, BIG_ENDIAN] {
            assert_eq!(decrypted(&hex::decode(file).unwrap()).unwrap(), b"sealed!");
        }
    }

    #[test]
    fn no_altered_shortened_or_lengthened_file_opens() {
        let file = hex::decode(LITTLE_ENDIAN).unwrap();
        for at in 0..file.len() {
            let mut altered = file.clone();
            altered[at] ^= 1;
            assert!(decrypted(&altered).is_err(), "byte {at}");
            assert_eq!(decrypted(&file[..at]), Err(StreamError::Truncated));
        }
        assert_eq!(decrypted(&[&file[..], &[0]].concat()), Err(StreamError::Trailing));
    }

    #[test]
    fn a_last_frame_exists_at_every_length() {
        let public_key = x25519([7; 32], X25519_BASEPOINT_BYTES);
        for (length, frames) in [(0, 1), (CHUNK_BYTES as usize, 1), (CHUNK_BYTES as usize + 1, 2)] {
            let (plaintext, mut file) = (vec![5; length], Vec::new());
            encrypt(&public_key, (&Secret::take(&mut [1; 32]), [2; 8]), &mut plaintext.as_slice(), &mut file).unwrap();
            assert_eq!(file.len(), HEADER_BYTES + length + frames * 21);
            assert!(decrypted(&file).unwrap() == plaintext);
        }
        let to_zero = encrypt(&[0; 32], (&Secret::take(&mut [1; 32]), [2; 8]), &mut io::empty(), &mut io::sink());
        assert_eq!(to_zero, Err(StreamError::LowOrder));
    }
}
