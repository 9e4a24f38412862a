//! Boot record: the layout of the data folder, the readability of its records, and the marker in the store.
//!
//! Never: touches records that were written under a device's key. Source: threshold.md §6; architecture.md §7, §8; ADR 0074.
//!
//! The files here are not secret and prove nothing. Whether the records count is decided by the marker, which the host cannot write.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use anyhow::{Context as _, bail};
use dstack_ledger::start::{Marker, Phase};
use dstack_member::ports::StartRecords;
use dstack_secret::Secret;
use dstack_storage::{LogStore, RecordKey};
use dstack_threshold::node_key::NodeKey;
use tracing::warn;

use super::identity::KeyFile;
use crate::adapters::files::write_durably;

const FILE: &str = "standing";
/// It exists while the audit log beside it holds what nobody has confirmed. A node that cannot seal has no marker to tell that by.
const UNCONFIRMED_FILE: &str = "unconfirmed";
const RAFT: &str = "raft";
/// Files that only a device with a sealing key writes.
const SEALED: [&str; 2] = ["node-key.sealed", "shares"];
/// The name of the marker in the store.
const MARKER: &str = "marker";

/// The two contents of the file.
const KEYLESS: &str = "layout 2 key-in-memory";
const SEALING: &str = "layout 2 key-of-device";

#[derive(Debug)]
pub(crate) struct BootRecord {
    data_dir: PathBuf,
    keyless: bool,
    /// Whether the last run had its record key in memory only.
    was_keyless: bool,
}

/// The records of one log of a running node.
pub(crate) struct Records {
    pub(crate) disk: BootRecord,
    /// Weak, so that a member which outlives its log does not keep the files of the store locked.
    pub(crate) store: Weak<LogStore>,
    pub(crate) node_key: [u8; 32],
    pub(crate) key_file: Arc<KeyFile>,
}

impl Records {
    /// Derives the phase in which this log begins, and notes the start in the folder.
    ///
    /// # Errors
    /// The store cannot be read, or the folder cannot be written.
    pub(crate) fn begin(&self) -> anyhow::Result<Phase> {
        let marker = read_marker(&*self.store()?, &self.node_key)?;
        self.disk.begin(marker)?;
        Ok(Phase::at_start(marker, self.key_file.is_unused()))
    }

    fn store(&self) -> anyhow::Result<Arc<LogStore>> {
        self.store.upgrade().context("the store is closed")
    }
}

impl StartRecords for Records {
    fn keep_key(&self, node_key: &NodeKey) -> anyhow::Result<()> {
        self.key_file.write(node_key)
    }

    fn keep_marker(&self, marker: Option<Marker>) -> anyhow::Result<()> {
        write_marker(&*self.store()?, &self.node_key, marker)?;
        self.disk.note_confirmed(marker.is_some())
    }
}

impl BootRecord {
    /// Reads what earlier runs noted.
    ///
    /// # Errors
    /// The text reports what is in the way and what to do; nothing was changed.
    pub(crate) fn read(data_dir: &Path, keyless: bool) -> anyhow::Result<Self> {
        Ok(Self { data_dir: data_dir.to_owned(), keyless, was_keyless: read_layout(data_dir)? == Some(KEYLESS) })
    }

    /// Adds what the process knows itself: whether it has had a log here under a key in memory. The host may have removed the note of that.
    pub(super) fn after_own_log(self, had_log: bool) -> Self {
        Self { was_keyless: self.was_keyless || had_log, ..self }
    }

    /// The record key of a node whose device has none: new for each run. Removes the records of the run before, which nobody can read
    /// any more, after making sure that they are such.
    ///
    /// # Errors
    /// Something on this disk was written under a device's key: it is kept, and the node does not start.
    pub(crate) fn key_in_memory(&self, data_dir: &Path) -> anyhow::Result<RecordKey> {
        let holds = |name: &&str| {
            let path = data_dir.join(name);
            path.is_file() || path.read_dir().is_ok_and(|mut entries| entries.next().is_some())
        };
        let foreign = "was written with a device key, and this device gives none; restore the device, or move the data directory away to \
                       rejoin as a fresh member without a share";
        if let Some(sealed) = SEALED.iter().find(|name| holds(name)) {
            bail!("{}: {foreign}", data_dir.join(sealed).display());
        }
        let raft = data_dir.join(RAFT);
        if holds(&RAFT) {
            if !self.was_keyless {
                bail!("{}: {foreign}", raft.display());
            }
            std::fs::remove_dir_all(&raft).with_context(|| format!("cannot remove {}", raft.display()))?;
            warn!(path = %raft.display(), "removed the records of the run before: their key was in memory only, so this node starts empty");
        }
        let key = Secret::try_from_fn(|bytes: &mut [u8; 32]| getrandom::fill(bytes));
        key.map(RecordKey::new).map_err(|error| anyhow::anyhow!("randomness: {error}"))
    }

    /// Whether the last run ended before the others confirmed what it had received: anybody may have made that up.
    pub(crate) fn left_unconfirmed(&self) -> bool {
        self.data_dir.join(UNCONFIRMED_FILE).exists()
    }

    /// Notes a start on a store with `marker`.
    pub(super) fn begin(&self, marker: Option<Marker>) -> anyhow::Result<()> {
        // A node with records writes nothing, so that it can start on a full disk.
        if marker.is_some() {
            return Ok(());
        }
        self.note_confirmed(false)?;
        write_durably(&self.data_dir.join(FILE), format!("{}\n", if self.keyless { KEYLESS } else { SEALING }).as_bytes())
    }

    pub(super) fn note_confirmed(&self, is_confirmed: bool) -> anyhow::Result<()> {
        let path = self.data_dir.join(UNCONFIRMED_FILE);
        if !is_confirmed {
            return write_durably(&path, b"");
        }
        match std::fs::remove_file(&path) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                Err(error).with_context(|| format!("cannot remove {}", path.display()))
            }
            _ => Ok(()),
        }
    }
}

/// The content of the file, or `None` in a new folder. It changes nothing.
///
/// # Errors
/// The folder has the layout of another release, or the file is none of ours.
pub(crate) fn read_layout(data_dir: &Path) -> anyhow::Result<Option<&'static str>> {
    let path = data_dir.join(FILE);
    let text = match std::fs::read_to_string(&path) {
        Ok(text) => text,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error).with_context(|| format!("cannot read {}", path.display())),
    };
    if let Some(layout) = [KEYLESS, SEALING].into_iter().find(|layout| *layout == text.trim_end()) {
        return Ok(Some(layout));
    }
    if matches!(text.split_once(' '), Some(("key-in-memory" | "key-of-device", _))) {
        bail!(
            "{}: expected a data folder of layout 2, got one of release 0.2.0, and nothing in it was changed; recover the cluster from a \
             backup into new folders, or move this one away",
            data_dir.display()
        );
    }
    bail!("{}: not written by a node of this release; move the data directory away", path.display())
}

/// The marker that the node with `node_key` has left in `store`. That of another key is none: the host may have removed or exchanged the
/// file of the key, and a new key must not inherit the permissions of the old one.
///
/// # Errors
/// The store cannot be read.
pub(crate) fn read_marker(store: &LogStore, node_key: &[u8; 32]) -> anyhow::Result<Option<Marker>> {
    let stored = store.load_state(MARKER).context("store")?;
    let is_stored = |marker: &Marker| stored.as_deref() == Some(encode_marker(node_key, Some(*marker)).as_slice());
    Ok([Marker::Founding, Marker::Member].into_iter().find(is_stored))
}

pub(super) fn write_marker(store: &LogStore, node_key: &[u8; 32], marker: Option<Marker>) -> anyhow::Result<()> {
    store.save_state(MARKER, &encode_marker(node_key, marker)).context("store")
}

fn encode_marker(node_key: &[u8; 32], marker: Option<Marker>) -> Vec<u8> {
    let kind = match marker {
        None => 0,
        Some(Marker::Founding) => 1,
        Some(Marker::Member) => 2,
    };
    [&[kind], node_key.as_slice()].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(dir: &Path, keyless: bool) -> BootRecord {
        BootRecord::read(dir, keyless).unwrap()
    }

    fn with_records(dir: &Path) {
        std::fs::create_dir_all(dir.join(RAFT)).unwrap();
        std::fs::write(dir.join(RAFT).join("store"), b"records").unwrap();
    }

    #[test]
    fn a_marker_holds_for_its_own_key_until_it_is_cleared() {
        let store = store();
        assert_eq!(read_marker(&store, &[1; 32]).unwrap(), None);
        for marker in [Some(Marker::Founding), Some(Marker::Member), None] {
            write_marker(&store, &[1; 32], marker).unwrap();
            assert_eq!([1, 2].map(|key| read_marker(&store, &[key; 32]).unwrap()), [marker, None]);
        }
    }

    #[test]
    fn refuses_a_folder_of_release_0_2_0() {
        let dir = tempfile::tempdir().unwrap();
        for text in ["key-in-memory confirmed\n", "key-of-device returning\n"] {
            std::fs::write(dir.path().join(FILE), text).unwrap();
            let refused = read_layout(dir.path()).unwrap_err().to_string();
            assert!(refused.contains("got one of release 0.2.0") && refused.contains("from a backup"), "{refused}");
        }
    }

    fn store() -> LogStore {
        let key = RecordKey::new(Secret::from_fn(|bytes: &mut [u8; 32]| bytes.fill(9)));
        LogStore::open(&dstack_storage::StoreConfig::new(dstack_storage::EngineKind::Memory, "unused"), &key).unwrap()
    }

    #[test]
    fn a_device_without_a_key_removes_its_records_and_remembers_whether_they_were_confirmed() {
        let dir = tempfile::tempdir().unwrap();
        let first = at(dir.path(), true);
        first.begin(None).unwrap();
        with_records(dir.path());
        assert!(at(dir.path(), true).left_unconfirmed());
        first.note_confirmed(true).unwrap();
        let second = at(dir.path(), true);
        second.key_in_memory(dir.path()).unwrap();
        assert!(!dir.path().join(RAFT).exists(), "unreadable records stay");
        assert!(!second.left_unconfirmed());
    }

    #[test]
    fn records_under_a_device_key_are_never_removed() {
        for (file, note) in [("node-key.sealed", None), ("raft/store", None), ("raft/store", Some(SEALING))] {
            let dir = tempfile::tempdir().unwrap();
            with_records(dir.path());
            std::fs::write(dir.path().join(file), b"sealed").unwrap();
            if let Some(note) = note {
                std::fs::write(dir.path().join(FILE), note).unwrap();
            }
            let refused = at(dir.path(), true).key_in_memory(dir.path()).unwrap_err().to_string();
            assert!(refused.contains("written with a device key"), "{refused}");
            assert!(dir.path().join("raft/store").exists());
        }
    }

    #[test]
    fn refuses_a_note_that_no_node_wrote() {
        let dir = tempfile::tempdir().unwrap();
        for text in ["", "key-in-memory", "layout 2", "layout 3 key-in-memory"] {
            std::fs::write(dir.path().join(FILE), text).unwrap();
            let refused = BootRecord::read(dir.path(), true).unwrap_err().to_string();
            assert!(refused.contains("not written by a node"), "{text:?}: {refused}");
        }
    }
}
