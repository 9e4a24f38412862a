//! The signing keys of a node, and the signatures of ceremony messages.
//!
//! Owns: Ed25519 signing with keys in locked memory, their renewal and their sealed file, strict verification.
//! Source: threshold.md §0 (`Sign`), §3 (`sig`), §12.

use std::fmt;
use std::sync::{PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use dstack_protocol::ceremony::{Message, MessageKind};
use dstack_protocol::codec::{Reader, sha256};
use dstack_protocol::renewal::Occasion;
use dstack_protocol::{ClusterId, NodeIndex, Wire as _};
use dstack_secret::{Locked, Secret};
use ed25519_dalek::{Signature, Signer as _, SigningKey, VerifyingKey};

use crate::share_file::{self, FILE_BYTES, SealingKey, ShareFileError, ShareName};

/// Keys that are kept beside the one in use. There are more than two only while no tree head is cosigned.
const OTHERS_MAX: usize = 8;

/// The keys with which one process signs tree heads, clock readings and commands.
///
/// It begins with one, whose public half names the process for life. Each later one is drawn for a renewal, and used once the log has put
/// it in force.
pub struct NodeKey {
    public: [u8; 32],
    held: RwLock<Held>,
}

struct Held {
    in_use: Key,
    /// Keys that are offered, or replaced and not erased yet. Ascending by occasion.
    others: Vec<Key>,
}

impl Held {
    fn all(&self) -> impl Iterator<Item = &Key> {
        std::iter::once(&self.in_use).chain(&self.others)
    }
}

struct Key {
    drawn_for: Occasion,
    seed: Locked<32>,
    public: [u8; 32],
    /// Whether it comes from the sealed file. A thief who once took the key of such a file can write one with keys of his own.
    is_loaded: bool,
}

impl Key {
    fn new(drawn_for: Occasion, seed: Secret<32>) -> Self {
        let public = seed.expose(|seed| SigningKey::from_bytes(seed).verifying_key().to_bytes());
        Self { drawn_for, seed: Locked::new(seed), public, is_loaded: false }
    }

    fn sign(&self, bytes: &[u8]) -> [u8; 64] {
        self.seed.expose(|seed| SigningKey::from_bytes(seed).sign(bytes).to_bytes())
    }
}

impl NodeKey {
    /// The first key of a process, from a seed that is fresh from the operating system.
    #[must_use]
    pub fn new(seed: Secret<32>) -> Self {
        let in_use = Key::new(Occasion::ADMISSION, seed);
        Self { public: in_use.public, held: RwLock::new(Held { in_use, others: Vec::new() }) }
    }

    /// The node key: the first public key, also after its secret half is erased.
    #[must_use]
    pub fn public(&self) -> [u8; 32] {
        self.public
    }

    /// Calls `derive` with the seed of the key in use.
    pub fn with_seed<T>(&self, derive: impl FnOnce(&[u8; 32]) -> T) -> T {
        self.read().in_use.seed.expose(derive)
    }

    /// `Sign(key, bytes)` with the key in use.
    #[must_use]
    pub fn sign(&self, bytes: &[u8]) -> [u8; 64] {
        self.read().in_use.sign(bytes)
    }

    /// `Sign(key, bytes)` with the key whose public half is `public`; `None` if that is not held.
    #[must_use]
    pub fn sign_as(&self, public: &[u8; 32], bytes: &[u8]) -> Option<[u8; 64]> {
        self.read().all().find(|key| key.public == *public).map(|key| key.sign(bytes))
    }

    /// The public key to offer on `occasion`. It is made from `seed` unless this process has drawn one, because any earlier offer may
    /// still be accepted. A key from the file is never offered, so fresh evidence vouches for no key that a thief has planted.
    pub fn draw(&self, occasion: Occasion, seed: Secret<32>) -> [u8; 32] {
        let mut held = self.write();
        if let Some(key) = held.all().find(|key| key.drawn_for == occasion && !key.is_loaded) {
            return key.public;
        }
        if held.others.len() >= OTHERS_MAX {
            held.others.remove(0);
        }
        let key = Key::new(occasion, seed);
        let public = key.public;
        held.others.push(key);
        held.others.sort_by_key(|key| key.drawn_for);
        public
    }

    /// Signs with the key `public` from now on. Returns false, and changes nothing, if that is not held.
    pub fn use_key(&self, public: &[u8; 32]) -> bool {
        let Held { in_use, others } = &mut *self.write();
        if let Some(key) = others.iter_mut().find(|key| key.public == *public) {
            std::mem::swap(in_use, key);
            others.sort_by_key(|key| key.drawn_for);
        }
        in_use.public == *public
    }

    /// Erases the keys that are not in use, and that can no longer come into force because the log has reached `now`.
    pub fn erase_before(&self, now: Occasion) {
        self.write().others.retain(|key| key.drawn_for >= now);
    }

    /// The public halves of all held keys, ascending. They change exactly when the sealed file must be written again.
    #[must_use]
    pub fn held(&self) -> Vec<[u8; 32]> {
        let mut keys: Vec<_> = self.read().all().map(|key| key.public).collect();
        keys.sort_unstable();
        keys
    }

    /// The sealed file: `seal(node key) ‖ { occasion ‖ seal(seed) }*`. `nonce` gives 24 fresh bytes at each call.
    ///
    /// # Errors
    /// That of `nonce`.
    pub fn seal<E>(&self, sealing: &SealingKey, name: &ShareName, mut nonce: impl FnMut() -> Result<[u8; 24], E>) -> Result<Vec<u8>, E> {
        // The node key is no secret, but the host must not be able to give one process the name of another.
        let public = Locked::new(Secret::take(&mut self.public.clone()));
        let mut file = share_file::seal(sealing, name, &public, nonce()?);
        for key in self.read().all() {
            file.extend(key.drawn_for.encode());
            file.extend(share_file::seal(sealing, &seed_name(name, &self.public, key.drawn_for), &key.seed, nonce()?));
        }
        Ok(file)
    }

    /// Opens a file of [`Self::seal`].
    ///
    /// # Errors
    /// [`ShareFileError`].
    pub fn open(sealing: &SealingKey, name: &ShareName, file: &[u8]) -> Result<Self, ShareFileError> {
        let mut r = Reader::new(file);
        let public = share_file::open(sealing, name, &r.array::<FILE_BYTES>("node key")?)?.expose(|public| *public);
        let next = |r: &mut Reader<'_>| {
            let drawn_for = Occasion::read(r)?;
            let seed = share_file::open(sealing, &seed_name(name, &public, drawn_for), &r.array::<FILE_BYTES>("signing key")?)?;
            Ok::<_, ShareFileError>(Key { is_loaded: true, ..Key::new(drawn_for, seed) })
        };
        let in_use = next(&mut r)?;
        let count = (file.len() - FILE_BYTES) / (Occasion::BYTES_MAX + FILE_BYTES) - 1;
        let others = (0..count.min(OTHERS_MAX)).map(|_| next(&mut r)).collect::<Result<_, _>>()?;
        r.finish()?;
        Ok(Self { public, held: RwLock::new(Held { in_use, others }) })
    }

    fn read(&self) -> RwLockReadGuard<'_, Held> {
        self.held.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn write(&self) -> RwLockWriteGuard<'_, Held> {
        self.held.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// A signed ceremony message.
    #[must_use]
    pub fn sign_message(&self, cluster_id: &ClusterId, kind: MessageKind, index: NodeIndex, inst: [u8; 32], body: Vec<u8>) -> Message {
        let mut message = Message { kind, index, inst, body, sig: [0; 64] };
        message.sig = self.sign(&message.signed_bytes(cluster_id));
        message
    }
}

/// The name under which a seed is sealed. It binds the seed to its process and its occasion.
fn seed_name(name: &ShareName, public: &[u8; 32], drawn_for: Occasion) -> ShareName {
    ShareName { cluster_id: ClusterId(sha256(&[b"DKMS-V1-SIGNINGKEY", &name.cluster_id.0, public, &drawn_for.encode()])), ..*name }
}

impl fmt::Debug for NodeKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NodeKey").finish_non_exhaustive()
    }
}

/// Strict Ed25519 verification: canonical key and signature, no point of small order.
#[must_use]
pub fn verify(public: &[u8; 32], bytes: &[u8], sig: &[u8; 64]) -> bool {
    canonical(public) && VerifyingKey::from_bytes(public).is_ok_and(|key| key.verify_strict(bytes, &Signature::from_bytes(sig)).is_ok())
}

/// Whether `message` is signed by `node_key` for this cluster.
#[must_use]
pub fn verify_message(message: &Message, cluster_id: &ClusterId, node_key: &[u8; 32]) -> bool {
    verify(node_key, &message.signed_bytes(cluster_id), &message.sig)
}

/// Whether the encoded y coordinate is below p = 2²⁵⁵ − 19; the library also reads the 19 encodings above.
fn canonical(public: &[u8; 32]) -> bool {
    let [lowest, middle @ .., highest] = public;
    highest & 0x7f != 0x7f || *lowest < 0xed || middle.iter().any(|byte| *byte != 0xff)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(byte: u8) -> NodeKey {
        NodeKey::new(Secret::from_fn(|b| b.fill(byte)))
    }

    const CLUSTER: ClusterId = ClusterId([4; 32]);

    #[test]
    fn rfc_8032_test_2() {
        let mut seed: [u8; 32] =
            hex::decode("4ccd089b28ff96da9db6c346ec114e0f5b8a319f35aba624da8cf6ed4fb8a6fb").unwrap().try_into().unwrap();
        let key = NodeKey::new(Secret::take(&mut seed));
        assert_eq!(hex::encode(key.public()), "3d4017c3e843895a92b70aa74d1b7ebc9c982ccf2ec4968cc0cd55f12af4660c");
        assert_eq!(
            hex::encode(key.sign(&[0x72])),
            "92a009a9f0d4cab8720e820b5f642540a2b27b5416503f8fb3762223ebdb69da085ac1e43e15996e458f3613d0f11d8c387b2eaeb4302aeeb00d291612bb0c00"
        );
    }

    fn occasion(members_version: u64) -> Occasion {
        Occasion { members_version, epoch: dstack_protocol::Epoch(2) }
    }

    fn seed(byte: u8) -> Secret<32> {
        Secret::from_fn(|b| b.fill(byte))
    }

    #[test]
    fn a_renewed_key_keeps_the_name_and_the_old_one_is_erased() {
        let keys = key(1);
        let (first, next) = (keys.public(), keys.draw(occasion(0), seed(2)));
        assert_eq!(keys.draw(occasion(0), seed(3)), next, "an offer stands while its occasion lasts");
        keys.erase_before(occasion(0));
        assert!(verify(&first, b"m", &keys.sign(b"m")) && !keys.use_key(&key(3).public()));

        assert!(keys.use_key(&next) && verify(&next, b"m", &keys.sign(b"m")));
        assert!(keys.sign_as(&first, b"m").is_some());
        keys.erase_before(occasion(1));
        assert_eq!((keys.public(), keys.held(), keys.sign_as(&first, b"m")), (first, vec![next], None));
    }

    #[test]
    fn a_key_from_the_file_is_never_offered_but_can_come_into_force() {
        let sealing = SealingKey::derive(&CLUSTER, b"m", None, Some(&seed(5))).unwrap();
        let (name, keys) = (ShareName::node_key(CLUSTER, NodeIndex(2)), key(1));
        let stored = keys.draw(occasion(0), seed(2));
        let opened = NodeKey::open(&sealing, &name, &keys.seal(&sealing, &name, || Ok::<_, ()>([7; 24])).unwrap()).unwrap();
        assert_eq!(opened.draw(occasion(0), seed(3)), key(3).public());
        assert!(opened.use_key(&stored));
    }

    #[test]
    fn the_sealed_file_keeps_all_keys_and_notices_every_change() {
        let sealing = SealingKey::derive(&CLUSTER, b"m", None, Some(&seed(5))).unwrap();
        let name = ShareName::node_key(CLUSTER, NodeIndex(2));
        let sealed = |keys: &NodeKey| keys.seal(&sealing, &name, || Ok::<_, ()>([7; 24])).unwrap();
        let keys = key(1);
        keys.draw(occasion(0), seed(2));
        let file = sealed(&keys);
        let opened = NodeKey::open(&sealing, &name, &file).unwrap();
        assert_eq!((opened.public(), opened.held(), opened.sign(b"m")), (keys.public(), keys.held(), keys.sign(b"m")));

        for at in 0..file.len() {
            let mut changed = file.clone();
            changed[at] ^= 1;
            assert!(NodeKey::open(&sealing, &name, &changed).is_err(), "byte {at}");
        }
        let under_another_name = [&sealed(&key(9))[..FILE_BYTES], &file[FILE_BYTES..]].concat();
        for bad in [&under_another_name, &file[..FILE_BYTES], &file[..file.len() - 1]] {
            assert!(NodeKey::open(&sealing, &name, bad).is_err());
        }
    }

    #[test]
    fn every_field_of_a_message_is_signed() {
        let good = key(1).sign_message(&CLUSTER, MessageKind::Ready, NodeIndex(2), [3; 32], vec![1, 2]);
        let public = key(1).public();
        assert!(verify_message(&good, &CLUSTER, &public));
        assert!(!verify_message(&good, &ClusterId([5; 32]), &public));
        assert!(!verify_message(&good, &CLUSTER, &key(2).public()));
        for bad in [
            Message { kind: MessageKind::Commit, ..good.clone() },
            Message { index: NodeIndex(3), ..good.clone() },
            Message { inst: [0; 32], ..good.clone() },
            Message { body: vec![1], ..good.clone() },
            Message { sig: [0; 64], ..good.clone() },
        ] {
            assert!(!verify_message(&bad, &CLUSTER, &public));
        }
    }

    #[test]
    fn weak_and_non_canonical_keys_are_refused() {
        // Under the identity as key, (R = identity, s = 0) would satisfy the bare equation for any message.
        let mut identity = [0; 32];
        identity[0] = 1;
        let mut forged = [0; 64];
        forged[0] = 1;
        assert!(!verify(&identity, b"anything", &forged));
        let mut above = [0xff; 32];
        above[0] = 0xee;
        above[31] = 0x7f;
        assert!(!canonical(&above));
        above[0] = 0xec;
        assert!(canonical(&above));
        assert!(canonical(&key(1).public()));
    }

    #[test]
    fn signatures_with_s_above_the_order_are_refused() {
        let key = key(7);
        let good = key.sign(b"m");
        assert!(verify(&key.public(), b"m", &good));
        // s + ℓ: the same residue, another encoding.
        let order = hex::decode("edd3f55c1a631258d69cf7a2def9de1400000000000000000000000000000010").unwrap();
        let mut bad = good;
        let mut carry = 0u16;
        for (byte, add) in bad[32..].iter_mut().zip(order) {
            carry += u16::from(*byte) + u16::from(add);
            *byte = carry as u8;
            carry >>= 8;
        }
        assert!(!verify(&key.public(), b"m", &bad));
    }
}
