//! Tests of whole files: the known answers, and everything that a host can do to a file.

mod root;

use dstack_protocol::file::{Label, WrappedKey};
use dstack_protocol::release::KeyRequest;
use dstack_protocol::{AppId, ClusterId, Generation, Wire as _};
use dstack_secret::Secret;
use dstack_threshold::decryption::wrap;
use serde_json::{Value, json};

use self::root::Root;
use super::*;

const OWNER: [u8; 32] = [0x0a; 32];
const STRANGER: [u8; 32] = [0x0b; 32];
const APP: AppId = AppId([0x11; 20]);

fn public(seed: [u8; 32]) -> [u8; 32] {
    ed25519_dalek::SigningKey::from_bytes(&seed).verifying_key().to_bytes()
}

fn label() -> Label {
    Label {
        cluster_id: ClusterId([0x22; 32]),
        generation: Generation(1),
        pk_enc: Root.public_key(),
        app_id: APP,
        name: "weights".to_owned(),
        signer: Some(public(OWNER)),
        version: 3,
        not_after_s: Some(1_814_399_999),
        compose_hashes: vec![[0x33; 32], [0x44; 32]],
        os_images: vec![[0x55; 32]],
    }
}

fn expected() -> Expected<'static> {
    Expected { cluster_id: label().cluster_id, app_id: APP, name: "weights", signer: Some(public(OWNER)), min_version: 3 }
}

fn sealed(labels: &[Label], mut plaintext: &[u8]) -> Vec<u8> {
    let mut file = Vec::new();
    seal(&Vec::from_iter(labels.iter().map(|label| Recipient::new(label).unwrap())), &mut plaintext, &mut file).unwrap();
    file
}

fn signature(mut file: &[u8], mut seed: [u8; 32]) -> Vec<u8> {
    Signature::sign(Digests::of(&Header::read(&mut file).unwrap(), file).unwrap(), &Secret::take(&mut seed)).encode()
}

fn opened(file: &[u8], signature: Option<&[u8]>, expected: &Expected<'_>) -> Result<Vec<u8>, SealedError> {
    let (opening, mut plaintext) = (Opening::begin(file, signature, expected)?, Vec::new());
    let key = Root.wrapping_key(opening.wrapped_key())?;
    opening.decrypt(&key, &mut plaintext).map(|_| plaintext)
}

/// `conformance/python/sealed_files.py` has recomputed this file from the specification.
#[test]
fn the_known_answers_hold() {
    let known: Value = serde_json::from_str(include_str!("../vectors/known-answers.json")).unwrap();
    let (root, label, file_key, seed) = (Root, label(), [0x66; 16], [0x77; 64]);
    let wrapped = wrap(&label, &Secret::take(&mut { file_key }), &Secret::take(&mut { seed })).unwrap();
    // Encryption is randomized, so the file is an input.
    let file = hex::decode(known["file"].as_str().unwrap()).unwrap();
    let hexes = |values: &[[u8; 32]]| Vec::from_iter(values.iter().map(hex::encode));
    let computed = json!({
        "secret": hex::encode(root.share(0)),
        "shares": hexes(&[1, 2, 3].map(|index| root.share(index))),
        "signer_seed": hex::encode(OWNER),
        "fields": {
            "cluster_id": label.cluster_id.to_string(), "generation": label.generation.0, "pk_enc": hex::encode(label.pk_enc),
            "app_id": label.app_id.to_string(), "name": label.name, "signer": hex::encode(public(OWNER)), "version": label.version,
            "not_after_s": label.not_after_s, "compose_hashes": hexes(&label.compose_hashes), "os_images": hexes(&label.os_images),
        },
        "label": hex::encode(label.encode()),
        "recipient": Recipient::new(&label).unwrap().to_string(),
        "file_key": hex::encode(file_key),
        "seed": hex::encode(seed),
        "wrapped": hex::encode(wrapped.encode()),
        "ctx_hash": hex::encode(KeyRequest::for_file(&wrapped).ctx_hash()),
        "partials": hexes(&[1, 2, 3].map(|index| root.partial(index, &wrapped).unwrap().elements[0])),
        "k": root.wrapping_key(&wrapped).unwrap().expose(|key| hex::encode(key)),
        "file": hex::encode(&file),
        "file_signature": hex::encode(signature(&file, OWNER)),
        "file_plaintext": hex::encode(opened(&file, Some(&signature(&file, OWNER)), &expected()).unwrap()),
    });
    assert_eq!(computed, known);
}

#[test]
fn files_open_on_both_sides_of_a_chunk_boundary() {
    for length in [0, 1, CHUNK_BYTES, CHUNK_BYTES + 1, 2 * CHUNK_BYTES] {
        let file = sealed(&[label()], &vec![7; length]);
        assert!(opened(&file, Some(&signature(&file, OWNER)), &expected()).unwrap() == vec![7; length], "{length}");
    }
}

#[test]
fn each_expectation_has_its_own_error() {
    let file = sealed(&[label(), Label { app_id: AppId([0x12; 20]), ..label() }], b"secret");
    let good = signature(&file, OWNER);
    let code = |signature: Option<&[u8]>, expected: Expected<'_>| opened(&file, signature, &expected).err().map(|error| error.code());

    assert_eq!(code(Some(&good), Expected { app_id: AppId([0x12; 20]), ..expected() }), None, "one signature serves both apps");
    assert_eq!(code(Some(&good), Expected { app_id: AppId([0x13; 20]), ..expected() }), Some("sealed.recipients"));
    assert_eq!(code(Some(&good), Expected { cluster_id: ClusterId([0; 32]), ..expected() }), Some("sealed.recipients"));
    assert_eq!(code(Some(&good), Expected { name: "banner", ..expected() }), Some("sealed.other_name"));
    assert_eq!(code(Some(&good), Expected { min_version: 4, ..expected() }), Some("sealed.too_old"));
    assert_eq!(code(None, expected()), Some("sealed.signature_missing"));
    assert_eq!(code(None, Expected { signer: None, ..expected() }), Some("sealed.other_signer"));
    for foreign in [signature(&file, STRANGER), signature(&sealed(&[label()], b"secret"), OWNER), b"junk".to_vec()] {
        assert_eq!(code(Some(&foreign), expected()), Some("sealed.signature_invalid"));
    }
    // Whoever may sign some file of the app must not be able to sign this one into their own place.
    let theirs = Expected { signer: Some(public(STRANGER)), ..expected() };
    assert_eq!(code(Some(&signature(&file, STRANGER)), theirs), Some("sealed.other_signer"));
}

#[test]
fn no_altered_shortened_or_lengthened_file_opens_with_or_without_a_signer() {
    for signer in [label().signer, None] {
        let short = Label { signer, compose_hashes: Vec::new(), os_images: Vec::new(), ..label() };
        let (file, expected) = (sealed(&[short], b"secret"), Expected { signer, ..expected() });
        let signature = signature(&file, OWNER);
        let opens = |file: &[u8]| opened(file, Some(&signature), &expected).is_ok();
        assert!(opens(&file) && !opens(&[&file[..], &[0]].concat()));
        for at in 0..file.len() {
            let mut altered = file.clone();
            altered[at] ^= 1;
            assert!(!opens(&altered) && !opens(&file[..at]), "byte {at}");
        }
    }
}

#[test]
fn a_file_that_is_cut_at_a_chunk_boundary_is_truncated() {
    let file = sealed(&[label()], &vec![7; CHUNK_BYTES + 1]);
    assert_eq!(opened(&file[..file.len() - 17], Some(&signature(&file, OWNER)), &expected()), Err(SealedError::Truncated));
}

#[test]
fn a_payload_that_another_recipient_has_made_is_refused() {
    // The owner's signature is over the true header, and over another payload than this valid one.
    let file = sealed(&[label()], b"secret");
    let mut payload = file.as_slice();
    let true_digests = Digests { file_sha256: [0; 32], ..Digests::of(&Header::read(&mut payload).unwrap(), payload).unwrap() };
    let signature = Signature::sign(true_digests, &Secret::take(&mut { OWNER })).encode();
    assert_eq!(opened(&file, Some(&signature), &expected()), Err(SealedError::Altered));
}

#[test]
fn a_header_is_bounded() {
    let read = |mut file: &[u8]| Header::read(&mut file).map(|header| header.keys.len());
    let endless = std::io::Read::chain(&b"age-encryption.org/v1\n"[..], std::io::repeat(b'\n'));
    assert_eq!(Header::read(&mut std::io::BufReader::new(endless)).unwrap_err(), SealedError::HeaderTooLarge);
    assert_eq!(read(b"-----BEGIN AGE ENCRYPTED FILE-----\n"), Err(SealedError::NotAge));

    // The largest labels must still fit, or an owner could seal a file that nobody opens.
    let hashes = Vec::from_iter((0..16).map(|byte| [byte; 32]));
    let largest = Label { name: "n".repeat(128), compose_hashes: hashes.clone(), os_images: hashes, ..label() };
    assert_eq!(wrap(&largest, &Secret::take(&mut [0; 16]), &Secret::take(&mut [0; 64])).unwrap().encode().len(), WrappedKey::BYTES_MAX);
    let file = sealed(&vec![largest; RECIPIENTS_MAX], b"x");
    assert_eq!(read(&file), Ok(RECIPIENTS_MAX));

    let mut file = Vec::new();
    let recipients = vec![Recipient::new(&label()).unwrap(); RECIPIENTS_MAX + 1];
    assert_eq!(seal(&recipients, &mut &b"x"[..], &mut file), Err(SealedError::HeaderTooLarge));
    let encryptor = age::Encryptor::with_recipients(recipients.iter().map(|recipient| recipient as _)).unwrap();
    encryptor.wrap_output(&mut file).unwrap().finish().unwrap();
    assert_eq!(read(&file), Err(SealedError::HeaderTooLarge));
}

#[test]
fn a_label_that_no_holder_would_decode_is_no_recipient() {
    for bad in [
        Label { name: ".env".to_owned(), ..label() },
        Label { name: "a/b".to_owned(), ..label() },
        Label { name: "n".repeat(70_000), ..label() },
        Label { compose_hashes: vec![[2; 32], [1; 32]], ..label() },
        Label { os_images: Vec::from_iter((0..=255).map(|byte| [byte; 32])), ..label() },
        Label { pk_enc: [0; 32], ..label() },
    ] {
        assert!(Recipient::new(&bad).is_err());
    }
}
