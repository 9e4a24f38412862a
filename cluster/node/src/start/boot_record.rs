//! Boot record: the readability of local records, and whether this node ever voted.
//!
//! Owns: the file `standing`, and the in-memory record key of a node that cannot seal. Never: touches records that were written under a
//! device's key. Source: threshold.md §6; architecture.md §7 "Rollback of a disk", §8.
//!
//! The file is not secret and proves nothing. A host that alters it gains no vote, because a node without its records votes only after its
//! peers confirmed its position (`dstack_raft::Confirmation`).

use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use dstack_member::joining::FirstRun;
use dstack_secret::Secret;
use dstack_storage::{LogStore, RecordKey};
use tracing::warn;

use crate::adapters::files::write_durably;

const FILE: &str = "standing";
const RAFT: &str = "raft";
/// Files that only a device with a sealing key writes.
const SEALED: [&str; 2] = ["node-key.sealed", "shares"];

/// Content of the file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Record {
    /// The records are under a key that was in memory only.
    keyless: bool,
    /// This node took part in the cluster.
    took_part: bool,
    /// The others confirmed what the last run received.
    confirmed: bool,
}

#[derive(Debug)]
pub(crate) struct BootRecord {
    path: PathBuf,
    keyless: bool,
    before: Option<Record>,
}

impl BootRecord {
    /// Reads what earlier runs noted.
    ///
    /// # Errors
    /// The text reports what is in the way and what to do; nothing was changed.
    pub(crate) fn read(data_dir: &Path, keyless: bool) -> anyhow::Result<Self> {
        let path = data_dir.join(FILE);
        let before = match std::fs::read_to_string(&path) {
            Ok(text) => {
                Some(parse(&text).with_context(|| format!("{}: not written by a node; move the data directory away", path.display()))?)
            }
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => None,
            Err(error) => return Err(error).with_context(|| format!("cannot read {}", path.display())),
        };
        Ok(Self { path, keyless, before })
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
            if !self.before.is_some_and(|before| before.keyless) {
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
        self.before.is_some_and(|before| !before.confirmed)
    }

    /// Whether this node must be confirmed by the others before it votes, and if so whether it knows that it never took part.
    /// `own_record`: the store holds records that were confirmed. Notes it durably.
    ///
    /// # Errors
    /// The file cannot be written.
    pub(crate) fn begin(&self, own_record: bool) -> anyhow::Result<Option<FirstRun>> {
        if own_record {
            return Ok(None);
        }
        // A node with a share took part, regardless of this file.
        let shares = self.path.with_file_name("shares");
        let has_share = shares.read_dir().is_ok_and(|mut entries| entries.next().is_some());
        let took_part = has_share || self.before.is_some_and(|before| before.took_part);
        self.note(if took_part { RETURNING } else { UNCONFIRMED })?;
        Ok(Some(FirstRun(!took_part)))
    }

    /// Notes that this node takes part from now on: in the store, which the host cannot write, and in this file.
    ///
    /// # Errors
    /// One of them cannot be written; the node must not vote.
    pub(crate) fn note_confirmed(&self, store: &LogStore) -> anyhow::Result<()> {
        store.save_state(CONFIRMED, &[1]).context("store")?;
        self.note(CONFIRMED)
    }

    fn note(&self, standing: &str) -> anyhow::Result<()> {
        write_durably(&self.path, format!("{} {standing}\n", if self.keyless { KEYLESS } else { SEALING }).as_bytes())
    }
}

/// Whether the records of a store were confirmed by the others, or are the node's own from the first day.
///
/// # Errors
/// The store cannot be read.
pub(crate) fn is_confirmed(store: &LogStore) -> anyhow::Result<bool> {
    Ok(store.load_state(CONFIRMED).context("store")?.is_some())
}

const KEYLESS: &str = "key-in-memory";
const SEALING: &str = "key-of-device";
const CONFIRMED: &str = "confirmed";
/// It never took part.
const UNCONFIRMED: &str = "unconfirmed";
/// It took part, and lost its records since.
const RETURNING: &str = "returning";

fn parse(text: &str) -> anyhow::Result<Record> {
    let (key, standing) = text.trim_end().split_once(' ').context("want two words")?;
    let keyless = match key {
        KEYLESS => true,
        SEALING => false,
        _ => bail!("want {KEYLESS} or {SEALING}"),
    };
    let (took_part, confirmed) = match standing {
        CONFIRMED => (true, true),
        RETURNING => (true, false),
        UNCONFIRMED => (false, false),
        _ => bail!("want {CONFIRMED}, {RETURNING} or {UNCONFIRMED}"),
    };
    Ok(Record { keyless, took_part, confirmed })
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
    fn a_device_with_a_key_votes_by_its_own_record_once_it_was_confirmed() {
        let dir = tempfile::tempdir().unwrap();
        let store = store();
        assert!(!is_confirmed(&store).unwrap());
        assert_eq!(at(dir.path(), false).begin(false).unwrap(), Some(FirstRun(true)));
        // It ended before it was confirmed: what it received meanwhile is no record of votes.
        assert!(at(dir.path(), false).left_unconfirmed());
        assert_eq!(at(dir.path(), false).begin(false).unwrap(), Some(FirstRun(true)));
        at(dir.path(), false).note_confirmed(&store).unwrap();
        assert!(is_confirmed(&store).unwrap() && !at(dir.path(), false).left_unconfirmed());
        assert_eq!(at(dir.path(), false).begin(true).unwrap(), None);
        // Its records vanished: it knows that it took part, and nothing that it is sent then counts as its own at the start after.
        for _ in 0..2 {
            assert_eq!(at(dir.path(), false).begin(false).unwrap(), Some(FirstRun(false)));
            assert!(at(dir.path(), false).left_unconfirmed());
        }
    }

    #[test]
    fn a_host_that_removes_the_note_makes_no_first_run_of_a_node_with_a_share() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("shares")).unwrap();
        std::fs::write(dir.path().join("shares/prf"), b"sealed").unwrap();
        assert_eq!(at(dir.path(), false).begin(false).unwrap(), Some(FirstRun(false)));
    }

    fn store() -> LogStore {
        let key = RecordKey::new(Secret::from_fn(|bytes: &mut [u8; 32]| bytes.fill(9)));
        LogStore::open(&dstack_storage::StoreConfig::new(dstack_storage::EngineKind::Memory, "unused"), &key).unwrap()
    }

    #[test]
    fn a_device_without_a_key_is_confirmed_anew_at_each_start_and_remembers_that_it_took_part() {
        let dir = tempfile::tempdir().unwrap();
        let first = at(dir.path(), true);
        first.key_in_memory(dir.path()).unwrap();
        assert_eq!(first.begin(false).unwrap(), Some(FirstRun(true)));
        with_records(dir.path());
        first.note_confirmed(&store()).unwrap();
        let second = at(dir.path(), true);
        second.key_in_memory(dir.path()).unwrap();
        assert!(!dir.path().join(RAFT).exists(), "unreadable records stay");
        assert_eq!(second.begin(false).unwrap(), Some(FirstRun(false)));
    }

    #[test]
    fn records_under_a_device_key_are_never_removed() {
        for (file, note) in [("node-key.sealed", None), ("raft/store", None), ("raft/store", Some("key-of-device confirmed\n"))] {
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
        for text in ["", "key-in-memory", "key-in-memory sure", "confirmed key-in-memory", "key-in-memory confirmed confirmed"] {
            std::fs::write(dir.path().join(FILE), text).unwrap();
            assert!(BootRecord::read(dir.path(), true).is_err(), "{text:?}");
        }
    }
}
