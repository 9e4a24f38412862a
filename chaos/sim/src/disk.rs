//! Simulated disk of a node: its Raft store, audit leaves, small files and shares.
//!
//! A write is atomic and durable once it is made. What waits in the storage writer's queue is lost with the process.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;

use dstack_actors::ceremony::ShareFiles;
use dstack_ledger::Leaf;
use dstack_ledger::start::Marker;
use dstack_member::ports::{Files, StartRecords};
use dstack_protocol::{ClusterId, Epoch, Generation, NodeIndex, RootTag, Seat, Wire as _, log};
use dstack_raft::LeafSink;
use dstack_rules::Event;
use dstack_secret::{Locked, Secret};
use dstack_storage::engine::{MemoryEngine, Op, Record};
use dstack_storage::{Batch, Engine, EngineError, EngineKind, Page, Tree};
use dstack_threshold::node_key::NodeKey;
use dstack_threshold::share_file::{SealingKey, ShareName};

use crate::cell::SyncCell;
use crate::executor::Process;
use crate::heap;
use crate::injection::{self, Effect, Port, strikes, survives};
use crate::random::{self, between, chance};

/// The text of an injected error. A node may stop only with a reason that contains it.
pub(crate) const INJECTED: &str = "injected disk error";

#[derive(Debug, Clone, Default)]
pub(crate) struct Disk {
    engine: MemoryEngine,
    leaves: BTreeMap<u64, Leaf>,
    next_leaf: u64,
    pub(crate) files: BTreeMap<String, Vec<u8>>,
    shares: BTreeMap<(Epoch, Generation, Option<RootTag>, NodeIndex), [u8; 32]>,
    /// The seed of the first key. A node uses it only while there is no `key_file`.
    pub(crate) node_key: [u8; 32],
    /// The sealed keys, and their public halves.
    key_file: Option<(Vec<u8>, Vec<[u8; 32]>)>,
    /// Whether a node has used its key on this disk.
    pub(crate) took_part: bool,
    pub(crate) marker: Option<Marker>,
}

impl Disk {
    pub(crate) fn empty() -> Self {
        Self { node_key: random::bytes(), ..Self::default() }
    }

    /// What a restart leaves on a platform that cannot seal: only the public files.
    pub(crate) fn unsealed(&self) -> Self {
        Self {
            engine: MemoryEngine::new(),
            shares: BTreeMap::new(),
            node_key: random::bytes(),
            key_file: None,
            marker: None,
            ..self.clone()
        }
    }

    /// The keys and shares, without the log.
    pub(crate) fn without_log(&self) -> Self {
        let Self { shares, node_key, key_file, took_part, .. } = self.clone();
        Self { shares, node_key, key_file, took_part, ..Self::default() }
    }

    /// The keys with which a node starts on this disk.
    pub(crate) fn keys(&self) -> NodeKey {
        let (sealing, name) = sealing();
        let opened = self.key_file.as_ref().map(|(file, _)| NodeKey::open(&sealing, &name, file).unwrap());
        opened.unwrap_or_else(|| NodeKey::new(Secret::take(&mut self.node_key.clone())))
    }

    /// The epoch and the generation of each sealed share of `root`.
    pub(crate) fn shares_of(&self, root: RootTag) -> Vec<(Epoch, Generation)> {
        self.shares.keys().filter(|(_, _, of, _)| *of == Some(root)).map(|(epoch, generation, ..)| (*epoch, *generation)).collect()
    }

    pub(crate) fn has_leaf_with(&self, body: &[u8]) -> bool {
        self.leaves.values().any(|leaf| leaf.body == body)
    }

    pub(crate) fn has_records(&self) -> bool {
        self.engine.last(Tree::Meta).unwrap().is_some()
    }

    pub(crate) fn backup(&self) -> Self {
        let (engine, mut batch) = (MemoryEngine::new(), Batch::new());
        for tree in Tree::ALL {
            for (key, value) in self.engine.range(tree, &[], None, Page { entries_max: usize::MAX, bytes_max: usize::MAX }).unwrap() {
                batch.put(tree, key, value);
            }
        }
        engine.write(&batch).unwrap();
        Self { engine, ..self.clone() }
    }
}

fn sealing() -> (SealingKey, ShareName) {
    let cluster_id = ClusterId([0; 32]);
    (SealingKey::derive(&cluster_id, b"", None, Some(&Secret::take(&mut [1; 32]))).unwrap(), ShareName::node_key(cluster_id, NodeIndex(1)))
}

/// The time that a slow disk adds to one operation.
pub(crate) fn delay_ms(node: Seat) -> u64 {
    injection::find(node, |effect| if let Effect::SlowDisk(ms) = effect { Some(between(0, *ms)) } else { None }).unwrap_or(0)
}

/// A disk as one process uses it.
#[derive(Debug, Clone)]
pub(crate) struct Mounted {
    pub(crate) disk: Arc<SyncCell<Disk>>,
    pub(crate) process: Arc<Process>,
    pub(crate) seals: bool,
}

impl Mounted {
    pub(crate) fn leaf(&self, pos: u64) -> Option<Leaf> {
        self.disk.borrow().leaves.get(&pos).cloned()
    }

    pub(crate) fn change(&self, port: Port, change: impl FnOnce(&mut Disk) -> io::Result<()>) -> io::Result<()> {
        if !survives(&self.process, port) {
            return Err(io::Error::other("the process has ended"));
        }
        // An error ends the process at a moment that nobody controls. Without a sealing key, that could be one lost share too many.
        let is_full = self.seals
            && strikes(self.process.seat, |effect| matches!((effect, port), (Effect::FullDisk, _) | (Effect::FailingShares, Port::Share)));
        let fails = is_full || (self.seals && strikes(self.process.seat, |effect| matches!(effect, Effect::FailingDisk)));
        if !fails || (!is_full && chance(50)) {
            heap::counted(false, || change(&mut self.disk.borrow()))?;
        }
        survives(&self.process, port);
        let kind = if is_full { io::ErrorKind::StorageFull } else { io::ErrorKind::Other };
        if fails { Err(io::Error::new(kind, INJECTED)) } else { Ok(()) }
    }
}

impl Engine for Mounted {
    fn kind(&self) -> EngineKind {
        EngineKind::Memory
    }

    fn get(&self, tree: Tree, key: &[u8]) -> Result<Option<Vec<u8>>, EngineError> {
        self.disk.borrow().engine.get(tree, key)
    }

    fn range(&self, tree: Tree, start: &[u8], end: Option<&[u8]>, page: Page) -> Result<Vec<Record>, EngineError> {
        self.disk.borrow().engine.range(tree, start, end, page)
    }

    fn last(&self, tree: Tree) -> Result<Option<Record>, EngineError> {
        self.disk.borrow().engine.last(tree)
    }

    fn write(&self, batch: &Batch) -> Result<(), EngineError> {
        let port = batch.ops().iter().find_map(|op| match op {
            Op::Put { tree: Tree::Vote, .. } => Some(Port::FlushVote),
            Op::Put { tree: Tree::Snapshot, .. } => Some(Port::FlushSnapshot),
            _ => None,
        });
        let written = self.change(port.unwrap_or(Port::Flush), |disk| disk.engine.write(batch).map_err(io::Error::other));
        written.map_err(|error| EngineError::from_io("flush", &error))
    }

    fn reopen(&self) -> Result<(), EngineError> {
        Ok(())
    }
}

impl LeafSink for Mounted {
    fn append(&mut self, leaves: &[Leaf]) -> io::Result<()> {
        self.change(Port::Leaves, |disk| {
            for leaf in leaves {
                if disk.leaves.get(&leaf.pos) == Some(leaf) {
                    continue;
                }
                let record = log::Record::decode(&leaf.record).unwrap();
                self.process.record(Event::Leaf { node: self.process.seat, record, body: leaf.body.clone() });
                if leaf.pos > disk.next_leaf || disk.leaves.insert(leaf.pos, leaf.clone()).is_some() {
                    return Err(io::Error::other(format!("leaf {} leaves a gap or differs from the stored one", leaf.pos)));
                }
                disk.next_leaf = disk.next_leaf.max(leaf.pos + 1);
            }
            Ok(())
        })
    }

    fn skip_to(&mut self, size: u64) -> io::Result<()> {
        self.change(Port::Leaves, |disk| {
            disk.next_leaf = disk.next_leaf.max(size);
            Ok(())
        })
    }
}

impl StartRecords for Mounted {
    fn keep_key(&self, node_key: &NodeKey) -> anyhow::Result<()> {
        let held = node_key.held();
        let is_stored = |disk: &Disk| disk.took_part && (!self.seals || disk.key_file.as_ref().is_some_and(|(_, stored)| *stored == held));
        if is_stored(&self.disk.borrow()) {
            return Ok(());
        }
        Ok(self.change(Port::File, |disk| {
            let (sealing, name) = sealing();
            disk.key_file = self.seals.then(|| (node_key.seal(&sealing, &name, || Ok::<_, ()>([0; 24])).unwrap(), held));
            disk.took_part = true;
            Ok(())
        })?)
    }

    fn keep_marker(&self, marker: Option<Marker>) -> anyhow::Result<()> {
        Ok(self.change(Port::File, |disk| {
            disk.marker = marker;
            Ok(())
        })?)
    }
}

impl Files for Mounted {
    fn read(&self, name: &str) -> Option<Vec<u8>> {
        self.disk.borrow().files.get(name).cloned()
    }

    fn write(&self, name: &str, bytes: &[u8]) -> anyhow::Result<()> {
        Ok(self.change(Port::File, |disk| {
            disk.files.insert(name.to_owned(), bytes.to_vec());
            Ok(())
        })?)
    }

    fn location(&self) -> &Path {
        Path::new("disk")
    }
}

impl ShareFiles for Mounted {
    fn load(&self, name: &ShareName) -> Option<Secret<32>> {
        let share = self.disk.borrow().shares.get(&(name.epoch, name.generation, name.root, name.index)).copied();
        share.map(|mut share| Secret::take(&mut share))
    }

    fn save(&self, name: &ShareName, share: &Locked<32>) -> Result<(), String> {
        let saved = self.change(Port::Share, |disk| {
            disk.shares.extend(self.seals.then(|| ((name.epoch, name.generation, name.root, name.index), share.expose(|bytes| *bytes))));
            Ok(())
        });
        saved.map_err(|error| error.to_string())
    }

    fn erase(&self, is_obsolete: &dyn Fn(Generation, Epoch) -> bool) -> Result<(), String> {
        let old: Vec<_> = self.disk.borrow().shares.keys().copied().filter(|name| is_obsolete(name.1, name.0)).collect();
        let erased = old.into_iter().try_for_each(|name| {
            self.change(Port::Share, |disk| {
                // A share that would stay in a later generation is left from an abandoned attempt, and was never in force.
                if is_obsolete(Generation(u32::MAX), name.0) {
                    self.process.record(Event::ShareErased { node: self.process.seat, epoch: name.0 });
                }
                disk.shares.remove(&name);
                Ok(())
            })
        });
        erased.map_err(|error| error.to_string())
    }
}
