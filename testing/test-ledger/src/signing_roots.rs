//! Roots `ca` and `id` as plain keys, for tests that need their signatures but no threshold signing run.

use dstack_certificates::{PublicKey, issue};
use dstack_protocol::state::{AskRow, Blob, RootRow, State};
use dstack_protocol::{Generation, RootTag};
use dstack_test_keys::genesis::key;
use ed25519_dalek::Signer as _;

/// The secp256k1 secret key of root `id`.
pub const IDENTITY: [u8; 32] = [78; 32];
const CA_SEED: u8 = 77;

/// The public key of root `id`, SEC1 compressed.
pub fn identity() -> Vec<u8> {
    k256::ecdsa::SigningKey::from_slice(&IDENTITY).unwrap().verifying_key().to_sec1_point(true).as_bytes().to_vec()
}

/// Adds both roots to a state, with the holders of its root `prf`.
pub fn insert(state: &mut State) {
    let prf = state.roots[&(Generation(0), RootTag::Prf)].clone();
    for (tag, public_key) in [(RootTag::Ca, key(CA_SEED).verifying_key().to_bytes().to_vec()), (RootTag::Id, identity())] {
        state.roots.insert((Generation(0), tag), RootRow { public_key: Blob(public_key), ..prf.clone() });
    }
}

/// The signature or certificate that a signing run would produce for `ask`.
pub fn sign(state: &State, ask: &AskRow) -> Vec<u8> {
    if let Some(digest) = ask.object.identity_digest() {
        return sign_digest(&digest);
    }
    let root = PublicKey::Ed25519(key(CA_SEED).verifying_key().to_bytes());
    let tbs = issue::to_be_signed(&state.genesis.cluster_id(), ask, &root, &state.kms_hosts()).unwrap();
    issue::assemble(&tbs, &root, &key(CA_SEED).sign(&tbs).to_bytes()).unwrap()
}

/// `r ‖ s ‖ v` by root `id`.
fn sign_digest(digest: &[u8; 32]) -> Vec<u8> {
    let (signature, recovery) = k256::ecdsa::SigningKey::from_slice(&IDENTITY).unwrap().sign_prehash_recoverable(digest);
    [signature.to_bytes().as_slice(), &[recovery.to_byte()]].concat()
}
