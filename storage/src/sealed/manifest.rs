//! The fingerprint of every record, in memory.
//!
//! A record's tag shows that this store once wrote it at that key, and not that it is the present one. The host owns the engine's files also
//! while the node runs, so it could answer a read with an earlier or a later version, or with nothing. It could thus pair an old log with a
//! newer record of the trusted sharings. So every read is compared with what the check at start found and what was written since.

use std::collections::BTreeMap;

use super::head::Fingerprint;
use crate::tree::Tree;

/// The effect of one commit; `None` for a record that it removes.
pub(super) type Changes = BTreeMap<(Tree, Vec<u8>), Option<Fingerprint>>;

/// The records of the last commit. Each takes about 100 bytes.
#[derive(Debug, Default)]
pub(super) struct Manifest(BTreeMap<(Tree, Vec<u8>), Fingerprint>);

impl Manifest {
    pub(super) fn get(&self, tree: Tree, key: &[u8]) -> Option<Fingerprint> {
        self.0.get(&(tree, key.to_vec())).copied()
    }

    /// The records of `start..end`, in order.
    pub(super) fn range(&self, tree: Tree, start: &[u8], end: Option<&[u8]>) -> impl Iterator<Item = (&[u8], Fingerprint)> {
        let from_start = self.0.range((tree, start.to_vec())..);
        let within = from_start.take_while(move |((of, key), _)| *of == tree && end.is_none_or(|end| key.as_slice() < end));
        within.map(|((_, key), fingerprint)| (key.as_slice(), *fingerprint))
    }

    pub(super) fn set(&mut self, name: (Tree, Vec<u8>), fingerprint: Option<Fingerprint>) {
        match fingerprint {
            Some(fingerprint) => self.0.insert(name, fingerprint),
            None => self.0.remove(&name),
        };
    }
}
