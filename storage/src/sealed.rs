//! Authenticated record store: encrypts every record and verifies the whole store at start.
//!
//! Owns: the store header, the *head* record (commit sequence, a fingerprint of each tree, the ends of the log), which every commit
//! replaces in the same batch, the anchor file, and the check at start.
//! Never: interprets a value; repairs a record that does not authenticate.
//!
//! What the check at start detects:
//! * A record that was altered, moved to another key or tree, or taken from another store: its authentication tag covers tree, key, version
//!   and stamp (index and term of a log entry).
//! * A record that was removed, added, or replaced by an older version: the fingerprint of its tree in the head differs.
//! * An engine that went back to an older, consistent commit: the anchor holds the sequence of the newest acknowledged commit.
//!
//! Every later read is compared with the result of that check (module `manifest`).
//!
//! Not detected here: all files, anchor included, replaced by an older state together. The other nodes notice that (ADR 0056).
//!
//! The anchor is written after the engine's flush and before the commit is acknowledged. It is synced when the writer is idle, and at the
//! latest after `SYNC_ANCHOR_EVERY` commits. A killed process therefore never loses it. A power cut may set it back by that many commits,
//! which matters only if the same power cut also damages the engine's newest commits.
//! Source: ADR 0001.

mod anchor;
mod head;
mod manifest;
mod record;

use std::path::Path;
use std::sync::{Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard};

use self::anchor::Anchor;
pub use self::head::LogBounds;
use self::head::{Head, KEY_HEAD};
use self::manifest::{Changes, Manifest};
pub(crate) use self::record::hex;
use self::record::{KEY_STORE, Keys, StoreId};
pub use self::record::{OpenedRecord, RecordKey, Stamp};
use crate::engine::{Batch, Engine, Page, scan};
use crate::error::{EngineError, StoreError};
use crate::tree::Tree;

/// One change of a [`SealedBatch`].
#[derive(Debug)]
enum Change {
    Put { tree: Tree, key: Vec<u8>, stamp: Stamp, value: Vec<u8> },
    Delete { tree: Tree, key: Vec<u8> },
    DeleteRange { tree: Tree, start: Vec<u8>, end: Option<Vec<u8>> },
}

/// Changes that become durable atomically, with the new ends of the log.
#[derive(Debug, Default)]
pub struct SealedBatch {
    changes: Vec<Change>,
    bounds: Option<LogBounds>,
}

impl SealedBatch {
    /// Adds a put. Callers must not write to [`Tree::Meta`], which belongs to the store.
    pub fn put(&mut self, tree: Tree, key: &[u8], stamp: Stamp, value: &[u8]) {
        self.changes.push(Change::Put { tree, key: key.to_vec(), stamp, value: value.to_vec() });
    }

    pub fn delete(&mut self, tree: Tree, key: &[u8]) {
        self.changes.push(Change::Delete { tree, key: key.to_vec() });
    }

    /// Adds a range delete, `start` inclusive, `end` exclusive.
    pub fn delete_range(&mut self, tree: Tree, start: &[u8], end: Option<&[u8]>) {
        self.changes.push(Change::DeleteRange { tree, start: start.to_vec(), end: end.map(<[u8]>::to_vec) });
    }

    /// Sets the ends of the log as of this commit.
    pub fn set_bounds(&mut self, bounds: LogBounds) {
        self.bounds = Some(bounds);
    }

    pub fn is_empty(&self) -> bool {
        self.changes.is_empty() && self.bounds.is_none()
    }
}

/// Outcome of a write that was unknown until the engine was reopened.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Recovered {
    /// All of the write is on disk.
    Applied,
    /// Nothing of the write is on disk.
    Absent,
}

/// The authenticated store on one engine.
#[derive(Debug)]
pub struct Sealed {
    engine: Box<dyn Engine>,
    keys: Keys,
    writing: Mutex<Writing>,
    /// Changed only by the holder of `writing`. It has a lock of its own, so that a read does not wait for a flush.
    manifest: RwLock<Manifest>,
}

/// State of the commit path, used by one writer at a time.
#[derive(Debug)]
struct Writing {
    head: Head,
    anchor: Option<Anchor>,
    unsynced_commits: u32,
    /// Set while the outcome of a write is unknown: the head that this write would have stored.
    unknown: Option<Head>,
}

impl Sealed {
    /// Opens the store on `engine`, or creates one if the engine is empty, and verifies every record.
    ///
    /// `anchor_path`: the anchor file; `None` for engines that are not durable.
    ///
    /// # Errors
    /// [`StoreError`]: do not start. The message states what is wrong and how to rejoin.
    pub fn open(engine: Box<dyn Engine>, key: &RecordKey, anchor_path: Option<&Path>) -> Result<Self, StoreError> {
        let stored = engine.get(Tree::Meta, KEY_STORE)?;
        let (keys, head, anchor) = match stored {
            Some(header) => {
                let id = StoreId::parse(&header)?;
                let keys = Keys::derive(key, &id);
                let head = read_head(engine.as_ref(), &keys)?;
                let anchor = anchor_path.map(|path| Anchor::open(path, &keys)).transpose()?;
                if let Some(anchor) = &anchor {
                    anchor.check(&head, &keys)?;
                }
                (keys, head, anchor)
            }
            None => create(engine.as_ref(), key, anchor_path)?,
        };
        let manifest = check_trees(engine.as_ref(), &keys, &head)?;
        let mut writing = Writing { head, anchor, unsynced_commits: 0, unknown: None };
        // The engine may be one commit ahead, if the process was killed between flush and anchor. That commit now counts as acknowledged.
        writing.advance_anchor(&keys)?;
        writing.sync_anchor()?;
        Ok(Self { engine, keys, writing: Mutex::new(writing), manifest: RwLock::new(manifest) })
    }

    /// Reads and authenticates the record at `key`.
    ///
    /// # Errors
    /// [`StoreError::Tampered`] if this store never wrote it there; [`StoreError::TreeChanged`] if it is not that of the last commit.
    pub fn get(&self, tree: Tree, key: &[u8]) -> Result<Option<OpenedRecord>, StoreError> {
        self.read_current(tree, || {
            let stored = self.engine.get(tree, key)?;
            let record = stored.as_ref().map(|stored| self.keys.open(tree, key, stored)).transpose()?;
            let found = stored.map(|stored| self.keys.fingerprint(tree, key, &stored)).transpose()?;
            Ok((self.manifest().get(tree, key) == found).then_some(record))
        })
    }

    /// Records of `start..end` in order, as many as `page` allows.
    ///
    /// # Errors
    /// As [`Sealed::get`].
    pub fn range(&self, tree: Tree, start: &[u8], end: Option<&[u8]>, page: Page) -> Result<Vec<OpenedRecord>, StoreError> {
        self.read_current(tree, || {
            let stored = self.engine.range(tree, start, end, page)?;
            let (mut records, mut found, mut bytes) = (Vec::new(), Vec::new(), 0usize);
            for (key, value) in &stored {
                records.push(self.keys.open(tree, key, value)?);
                found.push((key.as_slice(), self.keys.fingerprint(tree, key, value)?));
                bytes = bytes.saturating_add(key.len()).saturating_add(value.len());
            }

            // Only a full page may end before the range does.
            let expected_count = if page.is_full(found.len(), bytes) { found.len() } else { usize::MAX };
            let is_current = self.manifest().range(tree, start, end).take(expected_count).eq(found);
            Ok(is_current.then_some(records))
        })
    }

    /// Runs `read`, which returns `None` if the engine and the manifest differ.
    fn read_current<T>(&self, tree: Tree, read: impl Fn() -> Result<Option<T>, StoreError>) -> Result<T, StoreError> {
        if let Some(current) = read()? {
            return Ok(current);
        }

        // They also differ during a commit, so the second try excludes the writer.
        let writing = self.lock();
        read()?.ok_or_else(|| match writing.unknown {
            Some(_) => StoreError::Down { cause: Box::new(EngineError::Closed.into()) },
            None => StoreError::TreeChanged { tree, sequence: writing.head.sequence },
        })
    }

    /// The ends of the log as of the last commit.
    pub fn bounds(&self) -> LogBounds {
        self.lock().head.bounds
    }

    /// Sequence number of the last commit.
    pub fn sequence(&self) -> u64 {
        self.lock().head.sequence
    }

    pub fn engine(&self) -> crate::engine::EngineKind {
        self.engine.kind()
    }

    /// Applies all of `batch` durably or nothing.
    ///
    /// # Errors
    /// [`EngineError::Full`] and [`EngineError::TooLarge`]: nothing was written, and the store continues to work. After any other engine
    /// error the outcome is unknown, and every write returns [`StoreError::Down`] until [`Sealed::recover`] succeeds.
    pub fn write(&self, batch: SealedBatch) -> Result<(), StoreError> {
        let mut writing = self.lock();
        if writing.unknown.is_some() {
            return Err(StoreError::Down { cause: Box::new(EngineError::Closed.into()) });
        }
        let (sealed, head, changes) = self.seal(&writing.head, batch)?;
        match self.engine.write(&sealed) {
            Ok(()) => {
                let mut manifest = self.manifest.write().unwrap_or_else(PoisonError::into_inner);
                changes.into_iter().for_each(|(name, fingerprint)| manifest.set(name, fingerprint));
                drop(manifest);
                let before = std::mem::replace(&mut writing.head, head);
                writing.advance_anchor(&self.keys).inspect_err(|_| {
                    // Durable in the engine but not in the anchor: the outcome is unknown until `recover`.
                    let attempted = std::mem::replace(&mut writing.head, before);
                    writing.unknown = Some(attempted);
                })
            }
            Err(error @ (EngineError::Full { .. } | EngineError::TooLarge { .. })) => Err(error.into()),
            Err(error) => {
                writing.unknown = Some(head);
                Err(error.into())
            }
        }
    }

    /// Whether the outcome of a write is unknown, so that [`Sealed::recover`] is needed.
    pub fn is_down(&self) -> bool {
        self.lock().unknown.is_some()
    }

    /// Reopens the engine after a failed write and determines whether that write is on disk.
    ///
    /// # Errors
    /// The store stays down; call again when the cause is gone.
    pub fn recover(&self) -> Result<Recovered, StoreError> {
        let mut writing = self.lock();
        let Some(attempted) = writing.unknown.clone() else { return Ok(Recovered::Applied) };
        self.engine.reopen()?;
        let head = read_head(self.engine.as_ref(), &self.keys)?;
        let outcome = if head == attempted {
            Recovered::Applied
        } else if head == writing.head {
            Recovered::Absent
        } else {
            return Err(StoreError::Forked { sequence: head.sequence });
        };
        let manifest = check_trees(self.engine.as_ref(), &self.keys, &head)?;
        *self.manifest.write().unwrap_or_else(PoisonError::into_inner) = manifest;
        writing.head = head;
        writing.advance_anchor(&self.keys)?;
        writing.unknown = None;
        Ok(outcome)
    }

    /// Syncs the anchor file if commits were written to it since the last sync. Call it when the writer is idle.
    ///
    /// # Errors
    /// The error of the file system, as [`StoreError::Engine`].
    pub fn sync_anchor(&self) -> Result<(), StoreError> {
        self.lock().sync_anchor()
    }

    fn lock(&self) -> MutexGuard<'_, Writing> {
        // The head is replaced only after the engine's write. A panic in between leaves the old head, so that at worst the next start
        // finds a mismatch and refuses.
        self.writing.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn manifest(&self) -> RwLockReadGuard<'_, Manifest> {
        self.manifest.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Encrypts `batch`, and computes the head after it and the changes of the manifest.
    ///
    /// The records that it replaces are taken from the manifest. If the engine named them, the host could make a head for a mix of commits.
    fn seal(&self, before: &Head, batch: SealedBatch) -> Result<(Batch, Head, Changes), StoreError> {
        let manifest = self.manifest();
        let (mut sealed, mut changes) = (Batch::new(), Changes::new());
        for change in batch.changes {
            match change {
                Change::Put { tree, key, stamp, value } => {
                    let stored = self.keys.seal(tree, &key, stamp, &value)?;
                    changes.insert((tree, key.clone()), Some(self.keys.fingerprint(tree, &key, &stored)?));
                    sealed.put(tree, key, stored);
                }
                Change::Delete { tree, key } => {
                    changes.insert((tree, key.clone()), None);
                    sealed.delete(tree, key);
                }
                Change::DeleteRange { tree, start, end } => {
                    let is_in_range = |key: &Vec<u8>| *key >= start && end.as_ref().is_none_or(|end| key < end);
                    changes.retain(|(of, key), _| *of != tree || !is_in_range(key));
                    changes.extend(manifest.range(tree, &start, end.as_deref()).map(|(key, _)| ((tree, key.to_vec()), None)));
                    sealed.delete_range(tree, start, end);
                }
            }
        }

        let mut head = before.clone();
        head.sequence = head.sequence.saturating_add(1);
        head.bounds = batch.bounds.unwrap_or(head.bounds);
        for ((tree, key), new) in &changes {
            head.replace(*tree, manifest.get(*tree, key).as_ref(), new.as_ref());
        }
        sealed.put(Tree::Meta, KEY_HEAD, self.keys.seal(Tree::Meta, KEY_HEAD, Stamp::default(), &head.encode())?);
        Ok((sealed, head, changes))
    }
}

impl Writing {
    fn advance_anchor(&mut self, keys: &Keys) -> Result<(), StoreError> {
        let Some(anchor) = &mut self.anchor else { return Ok(()) };
        anchor.write(&self.head, keys)?;
        self.unsynced_commits = self.unsynced_commits.saturating_add(1);
        if self.unsynced_commits >= SYNC_ANCHOR_EVERY {
            self.sync_anchor()?;
        }
        Ok(())
    }

    fn sync_anchor(&mut self) -> Result<(), StoreError> {
        if let (Some(anchor), true) = (&mut self.anchor, self.unsynced_commits > 0) {
            anchor.sync()?;
            self.unsynced_commits = 0;
        }
        Ok(())
    }
}

/// Creates an empty store. The anchor is created first, so that a store without an anchor is always damaged.
fn create(engine: &dyn Engine, key: &RecordKey, anchor_path: Option<&Path>) -> Result<(Keys, Head, Option<Anchor>), StoreError> {
    for tree in Tree::ALL {
        // Records without a header: the header was removed or lost.
        if engine.last(tree)?.is_some() {
            return Err(StoreError::Tampered { tree: Tree::Meta, key: hex(KEY_STORE), detail: "missing, while other records exist" });
        }
    }
    let id = StoreId::random()?;
    let keys = Keys::derive(key, &id);
    let head = Head::default();
    let anchor = anchor_path.map(|path| Anchor::create(path, &head, &keys)).transpose()?;
    let mut batch = Batch::new();
    batch.put(Tree::Meta, KEY_STORE, id.encode());
    batch.put(Tree::Meta, KEY_HEAD, keys.seal(Tree::Meta, KEY_HEAD, Stamp::default(), &head.encode())?);
    engine.write(&batch)?;
    Ok((keys, head, anchor))
}

fn read_head(engine: &dyn Engine, keys: &Keys) -> Result<Head, StoreError> {
    let Some(stored) = engine.get(Tree::Meta, KEY_HEAD)? else {
        return Err(StoreError::Tampered { tree: Tree::Meta, key: hex(KEY_HEAD), detail: "missing" });
    };
    Head::decode(&keys.open(Tree::Meta, KEY_HEAD, &stored)?.value)
}

/// Authenticates every record and compares the fingerprint of each tree with the head.
fn check_trees(engine: &dyn Engine, keys: &Keys, head: &Head) -> Result<Manifest, StoreError> {
    let mut manifest = Manifest::default();
    for tree in Tree::ALL {
        let mut found = Head::default();
        scan::<StoreError>(engine, tree, &[], None, |key, stored| {
            if tree == Tree::Meta {
                // Both were verified before; no other record belongs in this tree.
                return if key == KEY_STORE || key == KEY_HEAD {
                    Ok(())
                } else {
                    Err(StoreError::Tampered { tree, key: hex(key), detail: "does not belong there" })
                };
            }
            keys.open(tree, key, stored)?;
            let fingerprint = keys.fingerprint(tree, key, stored)?;
            found.replace(tree, None, Some(&fingerprint));
            manifest.set((tree, key.to_vec()), Some(fingerprint));
            Ok(())
        })?;
        if found.fingerprint(tree) != head.fingerprint(tree) {
            return Err(StoreError::TreeChanged { tree, sequence: head.sequence });
        }
    }
    Ok(manifest)
}

/// Commits after which the anchor is synced even if the writer is never idle.
const SYNC_ANCHOR_EVERY: u32 = 64;
