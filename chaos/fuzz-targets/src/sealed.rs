//! Sealed files and their companions: age headers, wrapped keys, signatures, `.env` files, and dstack's own streams.
//!
//! The first byte selects the decoder. The seeds are sealed to the root whose secret is 1, so the key of a file can be computed here.

use dstack_env::{dotenv, stream};
use dstack_protocol::Wire as _;
use dstack_protocol::codec::{sha256, sha512};
use dstack_protocol::file::WrappedKey;
use dstack_sealed::{Expected, Header, Opening, Recipient, Signature};
use dstack_secret::Secret;
use dstack_threshold::decryption::VerifiedKey;

pub(crate) fn run(data: &[u8]) {
    let Some((selector, mut bytes)) = data.split_first() else { return };
    match selector % 5 {
        0 => file(bytes),
        1 => {
            if let Ok(wrapped) = WrappedKey::decode(bytes) {
                assert!(wrapped.encode() == bytes, "a wrapped key has one encoding");
                let _ = (VerifiedKey::verify(&wrapped), Recipient::new(&wrapped.label).map(|recipient| recipient.to_string()));
            }
        }
        2 => assert!(Signature::decode(bytes).ok().is_none_or(|signature| signature.encode() == bytes), "a signature has one encoding"),
        3 => {
            if let Ok(variables) = dotenv::parse(bytes) {
                assert!(dotenv::write(&variables).expose(dotenv::parse) == Ok(variables), "written variables read back the same");
            }
        }
        _ => _ = stream::decrypt(&Secret::take(&mut [7; 32]), &mut bytes, &mut std::io::sink()),
    }
}

fn file(bytes: &[u8]) {
    let Some(wrapped) = Header::read(&mut { bytes }).ok().and_then(|header| header.keys.into_iter().next()) else { return };
    let label = &wrapped.label;
    let expected = Expected { cluster_id: label.cluster_id, app_id: label.app_id, name: &label.name, signer: None, min_version: 0 };
    let Ok(opening) = Opening::begin(bytes, None, &expected) else { return };

    // With the secret 1, the shared point is U.
    let mut output = sha512(&[b"\0\x4fDKMS-V1-FILEKEY", &sha256(&[&label.encode()]), &wrapped.u, b"\0\x20", &wrapped.u, b"Finalize"]);
    let mut plaintext = Vec::new();
    if opening.decrypt(&Secret::take_slice(&mut output[..32]).expect("32 bytes"), &mut plaintext).is_ok() {
        assert!(plaintext == b"seed", "nobody but the author of the seed can make a payload");
    }
}
