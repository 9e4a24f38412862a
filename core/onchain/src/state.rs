//! The state of a chain, read from Merkle-Patricia proofs under one root.
//!
//! A trie node names its children by their Keccak-256 hashes, and an account names its storage and its code in the same way. So every
//! value is looked up by a hash that the root commits to, and it does not matter who supplies the bytes.
//!
//! Never: takes a missing node for an absent value, or reads the values that an answer of `eth_getProof` states beside its nodes.
//! Source: Ethereum Yellow Paper, appendix D; EIP-1186; ADR 0070.

use std::collections::BTreeMap;
use std::fmt;

use alloy_primitives::{Address, B256, Bytes, U256, keccak256};
use alloy_rlp::{Decodable, decode_exact};
use alloy_trie::nodes::{RlpNode, TrieNode};
use alloy_trie::{EMPTY_ROOT_HASH, KECCAK_EMPTY, Nibbles, TrieAccount};
use dstack_protocol::codec::{Reader, Writer};
use dstack_protocol::{DecodeError, Wire};

/// Limit on the accounts that one call reads.
const ACCOUNTS_MAX: usize = 64;
/// Limit on its storage slots.
const SLOTS_MAX: usize = 512;
/// Limit on the trie nodes and code that prove them, bytes.
pub const PROOF_BYTES_MAX: usize = 1024 * 1024;
/// Limit on their number. Nodes below 32 bytes are part of their parent, so the limit on bytes comes first.
const PREIMAGES_MAX: usize = PROOF_BYTES_MAX / 32 + ACCOUNTS_MAX;

/// The part of the state for which a preimage is needed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Wanted {
    Account(Address),
    Slot(Address, U256),
    Code(Address),
}

impl fmt::Display for Wanted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Account(address) => write!(f, "the account {address}"),
            Self::Slot(address, slot) => write!(f, "slot {slot:#x} of {address}"),
            Self::Code(address) => write!(f, "the code of {address}"),
        }
    }
}

/// Why a value has no proof.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ProofError {
    /// The source has no bytes with the right hash. Ask another one.
    #[error("no proof of {0}")]
    Missing(Wanted),
    /// The root commits to something that is no trie of Ethereum. Such a chain cannot be used.
    #[error("the proof of {0} is not in Ethereum's format")]
    Malformed(Wanted),
    /// The reader has reached a limit. It is the fault of the contract that runs.
    #[error("reads more than {ACCOUNTS_MAX} accounts, {SLOTS_MAX} slots or 1 MiB of proofs and code")]
    TooMuch,
}

/// Trie nodes and code by their hashes: `count(2) ‖ { lp4(bytes) }*`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Preimages {
    by_hash: BTreeMap<B256, Bytes>,
    size_bytes: usize,
}

impl Preimages {
    /// Adds bytes under their own hash, and returns it.
    pub fn insert(&mut self, bytes: Bytes) -> B256 {
        let hash = keccak256(&bytes);
        self.put(hash, bytes);
        hash
    }

    fn put(&mut self, hash: B256, bytes: Bytes) {
        let size_bytes = bytes.len();
        if self.by_hash.insert(hash, bytes).is_none() {
            self.size_bytes += size_bytes;
        }
    }

    pub fn append(&mut self, other: &Self) {
        other.iter().for_each(|(hash, bytes)| self.put(*hash, bytes.clone()));
    }

    #[must_use]
    pub fn get(&self, hash: &B256) -> Option<Bytes> {
        self.by_hash.get(hash).cloned()
    }

    pub fn iter(&self) -> impl Iterator<Item = (&B256, &Bytes)> {
        self.by_hash.iter()
    }

    #[must_use]
    pub const fn size_bytes(&self) -> usize {
        self.size_bytes
    }
}

impl<B: Into<Bytes>> FromIterator<B> for Preimages {
    fn from_iter<I: IntoIterator<Item = B>>(all: I) -> Self {
        let mut preimages = Self::default();
        all.into_iter().for_each(|bytes| _ = preimages.insert(bytes.into()));
        preimages
    }
}

impl Wire for Preimages {
    const BYTES_MAX: usize = 2 + 4 * PREIMAGES_MAX + PROOF_BYTES_MAX;
    fn write(&self, w: &mut Writer) {
        w.count2(self.by_hash.len());
        self.by_hash.values().for_each(|bytes| _ = w.lp4(bytes));
    }
    fn read(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let count = r.count2("preimages", PREIMAGES_MAX)?;
        (0..count).map(|_| r.lp4("preimage", PROOF_BYTES_MAX).map(Bytes::copy_from_slice)).collect()
    }
}

/// Gives the bytes with this hash, which are needed for that part of the state. Nothing that it returns is believed.
pub type Source<'a> = &'a mut dyn FnMut(B256, Wanted) -> Option<Bytes>;

/// A reader of the state under one root, within the limits of one call.
pub struct ProvenState<'a> {
    root: B256,
    source: Source<'a>,
    used: Preimages,
    accounts: BTreeMap<Address, Option<TrieAccount>>,
    slots_read: usize,
}

impl<'a> ProvenState<'a> {
    pub fn new(root: [u8; 32], source: Source<'a>) -> Self {
        Self { root: root.into(), source, used: Preimages::default(), accounts: BTreeMap::new(), slots_read: 0 }
    }

    /// The preimages that prove all that was read.
    #[must_use]
    pub fn into_proof(self) -> Preimages {
        self.used
    }

    /// `None` if the state provably has no such account.
    pub fn account(&mut self, address: Address) -> Result<Option<TrieAccount>, ProofError> {
        if let Some(known) = self.accounts.get(&address) {
            return Ok(*known);
        }
        if self.accounts.len() >= ACCOUNTS_MAX {
            return Err(ProofError::TooMuch);
        }
        let account = self.find(self.root, keccak256(address), Wanted::Account(address))?;
        self.accounts.insert(address, account);
        Ok(account)
    }

    /// A slot that was never written is zero.
    pub fn slot(&mut self, address: Address, slot: U256) -> Result<U256, ProofError> {
        self.slots_read += 1;
        if self.slots_read > SLOTS_MAX {
            return Err(ProofError::TooMuch);
        }
        let root = self.account(address)?.unwrap_or_default().storage_root;
        Ok(self.find(root, keccak256(B256::from(slot)), Wanted::Slot(address, slot))?.unwrap_or_default())
    }

    /// An account without code has an empty one.
    pub fn code(&mut self, address: Address) -> Result<Bytes, ProofError> {
        match self.account(address)?.unwrap_or_default().code_hash {
            KECCAK_EMPTY => Ok(Bytes::new()),
            hash => self.preimage(hash, Wanted::Code(address)),
        }
    }

    /// Walks from `root` along `key`. The value is absent only where a node shows that the path ends.
    fn find<T: Decodable>(&mut self, root: B256, key: B256, wanted: Wanted) -> Result<Option<T>, ProofError> {
        if root == EMPTY_ROOT_HASH {
            return Ok(None);
        }
        let (mut path, mut next, malformed) = (Nibbles::unpack(key), RlpNode::word_rlp(&root), ProofError::Malformed(wanted));
        loop {
            let node = match next.as_hash() {
                Some(hash) => decode_exact(self.preimage(hash, wanted)?),
                None => decode_exact(next.as_slice()),
            };
            let (child, nibbles) = match node.map_err(|_| malformed)? {
                TrieNode::Leaf(leaf) => return (leaf.key == path).then(|| decode_exact(&leaf.value).map_err(|_| malformed)).transpose(),
                TrieNode::Extension(extension) if !extension.key.is_empty() => {
                    (path.starts_with(&extension.key).then_some(extension.child), extension.key.len())
                }
                TrieNode::Branch(branch) => {
                    let nibble = path.first().ok_or(malformed)?;
                    (branch.as_ref().children().find(|(index, _)| *index == nibble).and_then(|(_, child)| child.cloned()), 1)
                }
                TrieNode::Extension(_) | TrieNode::EmptyRoot => return Err(malformed),
            };
            let Some(child) = child else { return Ok(None) };
            (next, path) = (child, path.slice(nibbles..));
        }
    }

    fn preimage(&mut self, hash: B256, wanted: Wanted) -> Result<Bytes, ProofError> {
        if let Some(bytes) = self.used.get(&hash) {
            return Ok(bytes);
        }
        let bytes = (self.source)(hash, wanted).filter(|bytes| keccak256(bytes) == hash).ok_or(ProofError::Missing(wanted))?;
        if self.used.size_bytes + bytes.len() > PROOF_BYTES_MAX {
            return Err(ProofError::TooMuch);
        }
        self.used.put(hash, bytes.clone());
        Ok(bytes)
    }
}

#[cfg(test)]
mod tests {
    use alloy_trie::HashBuilder;
    use alloy_trie::proof::ProofRetainer;
    use proptest::prelude::*;

    use super::*;

    /// Keys that differ in few places, so that the trie has extensions, and nodes that are part of their parent.
    fn key() -> impl Strategy<Value = B256> {
        (0..3u8, 0..3u8, 0..40u8).prop_map(|(first, middle, last)| {
            let mut key = B256::ZERO;
            (key[0], key[9], key[31]) = (first, middle << 4, last);
            key
        })
    }

    proptest! {
        #[test]
        fn each_key_has_its_value_or_none_and_needs_its_whole_path(values in prop::collection::btree_map(key(), 1..300u64, 0..40), key in key()) {
            let mut builder = HashBuilder::default().with_proof_retainer(ProofRetainer::new(vec![Nibbles::unpack(key)]));
            values.iter().for_each(|(key, value)| builder.add_leaf(Nibbles::unpack(key), &alloy_rlp::encode(value)));
            let (root, wanted) = (builder.root(), Wanted::Account(Address::ZERO));
            let nodes = Preimages::from_iter(builder.take_proof_nodes().into_inner().into_values());
            let find = |without| {
                let mut source = |hash, _| nodes.get(&hash).filter(|_| hash != without);
                let mut state = ProvenState::new(root.0, &mut source);
                (state.find::<u64>(root, key, wanted), state.into_proof())
            };
            let (found, used) = find(B256::ZERO);
            prop_assert_eq!(found, Ok(values.get(&key).copied()));
            for (hash, _) in used.iter() {
                prop_assert_eq!(find(*hash).0, Err(ProofError::Missing(wanted)));
            }
            prop_assert_eq!(Preimages::decode(&used.encode()), Ok(used));
        }

        #[test]
        fn a_root_over_any_bytes_causes_no_panic(length in 0..40usize, tag in 0..0x40u8, child in prop::collection::vec(any::<u8>(), 0..40)) {
            for node in [child.clone(), alloy_rlp::encode(vec![Bytes::from([&[tag][..], &vec![0; length]].concat()), child.into()])] {
                let mut source = |_, _| Some(Bytes::from(node.clone()));
                let _ = ProvenState::new([0; 32], &mut source).find::<u64>(keccak256(&node), B256::ZERO, Wanted::Code(Address::ZERO));
            }
        }
    }
}
