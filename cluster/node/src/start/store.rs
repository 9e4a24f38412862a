//! Opening of the Raft store and the audit log, and quarantine of a log that this node cannot trust.
//!
//! Never: deletes a log that is set aside.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context as _;
use dstack_raft::audit_log::AuditLog;
use dstack_storage::{EngineKind, LogStore, RecordKey, StoreConfig};
use tracing::info;

use super::boot_record::{self, BootRecord};
use crate::adapters::files::move_aside;
use crate::audit::files::FRONTIERS;
use crate::config::Config;

/// Files and folders that belong to one history of the log.
const OF_THE_LOG: [&str; 5] = ["raft", "audit", "certificates", FRONTIERS, "FORK.txt"];

/// The store that a node without a sealing key last had open, for a new start within the same process.
pub(super) struct LastStore {
    key: Arc<RecordKey>,
    open: Option<Arc<LogStore>>,
    /// Sequence number of its last commit. Unlike a new process, this one can tell whether the host restored an older disk.
    sequence: u64,
}

impl LastStore {
    /// Opens it again. `None` if the disk lacks something that was written, or holds records that nobody confirmed.
    fn reopen(&mut self, config: &StoreConfig, node_key: &[u8; 32]) -> anyhow::Result<Option<Arc<LogStore>>> {
        if let Some(store) = self.open.take() {
            self.sequence = store.sequence();
        }
        config.check_room().context("store")?;
        let store = LogStore::open(config, &self.key).context("store")?;
        let marker = boot_record::read_marker(&store, node_key)?;
        if store.sequence() < self.sequence || marker.is_none() {
            return Ok(None);
        }
        let store = self.open.insert(Arc::new(store));
        // This uses up the sequence number of a write that failed, of which the host may have a copy.
        boot_record::write_marker(store, node_key, marker)?;
        Ok(Some(Arc::clone(store)))
    }
}

pub(super) async fn open(
    config: &Config,
    key: Option<Arc<RecordKey>>,
    node_key: [u8; 32],
    last: &mut Option<LastStore>,
) -> anyhow::Result<(Arc<LogStore>, AuditLog, BootRecord)> {
    let (dir, engine, mut taken) = (config.data_dir.clone(), config.engine, last.take());
    let segment_bytes = config.audit_segment_bytes;
    let opening = tokio::task::spawn_blocking(move || {
        let opened = open_store(&dir, engine, key, &node_key, &mut taken).and_then(|(store, disk)| {
            // Unkeyed checksums: `dstack audit verify` reads these files on any machine.
            Ok((store, AuditLog::with_segment_size(dir.join("audit"), None, segment_bytes).context("audit log")?, disk))
        });
        (opened, taken)
    });
    let (opened, taken) = opening.await.context("storage thread")?;
    *last = taken;
    opened
}

fn open_store(
    dir: &Path,
    engine: EngineKind,
    key: Option<Arc<RecordKey>>,
    node_key: &[u8; 32],
    last: &mut Option<LastStore>,
) -> anyhow::Result<(Arc<LogStore>, BootRecord)> {
    let keyless = key.is_none();
    let (disk, config) = (BootRecord::read(dir, keyless)?.after_own_log(last.is_some()), StoreConfig::new(engine, dir.join("raft")));
    if let Some(last) = last
        && let Some(store) = last.reopen(&config, node_key)?
    {
        return Ok((store, disk));
    }
    *last = None;
    // threshold.md §6: without a key to seal with, what this node writes is unreadable after its restart.
    let key = match key {
        Some(key) => key,
        None => Arc::new(disk.key_in_memory(dir)?),
    };
    config.check_room().context("store")?;
    let mut store = LogStore::open(&config, &key).context("store")?;
    // Records that no peer confirmed may be forged.
    let has_marker = boot_record::read_marker(&store, node_key)?.is_some();
    if has_marker && disk.left_unconfirmed() {
        // The last run ended between the two writes.
        disk.note_confirmed(true)?;
    }
    if !has_marker && (!store.is_blank().context("store")? || disk.left_unconfirmed()) {
        drop(store);
        let aside = set_aside(dir)?;
        info!(path = ?aside, "the last run ended before the other nodes confirmed what it received: set aside");
        store = LogStore::open(&config, &key).context("store")?;
        // The host could show the old files again, whose marker a later start would take for that of whatever this run receives.
        anyhow::ensure!(
            store.is_blank().context("store")?,
            "expected an empty store after its files were set aside, got records; check the disk"
        );
    }
    let store = Arc::new(store);
    *last = keyless.then(|| LastStore { key, open: Some(Arc::clone(&store)), sequence: 0 });
    Ok((store, disk))
}

/// Moves the files of one history of the log into a folder of their own. Returns that folder, or `None` if there were no files.
///
/// # Errors
/// A file cannot be moved: the node must not start on it.
pub(crate) fn set_aside(data_dir: &Path) -> anyhow::Result<Option<PathBuf>> {
    move_aside(data_dir, &OF_THE_LOG)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_belongs_to_the_log_is_set_aside() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["raft/store", "audit/1", "certificates/9.cert", "shares/prf", "node-key.sealed", "standing"] {
            let path = dir.path().join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, name).unwrap();
        }
        let first = set_aside(dir.path()).unwrap().unwrap();
        assert!(first.join("raft/store").exists() && first.join("certificates/9.cert").exists());
        let mut left: Vec<_> =
            std::fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        left.sort();
        assert_eq!(left, ["aside-1", "node-key.sealed", "shares", "standing"]);
        assert_eq!(set_aside(dir.path()).unwrap(), None);
        std::fs::write(dir.path().join("FORK.txt"), "again").unwrap();
        assert_ne!(set_aside(dir.path()).unwrap().unwrap(), first, "a second fork does not write over the first");
    }

    #[test]
    fn a_node_that_cannot_seal_resumes_its_own_store_but_no_older_copy() {
        let (dir, mut last) = (tempfile::tempdir().unwrap(), None);
        let (raft, copy) = (dir.path().join("raft"), dir.path().join("copy"));
        let mut start = || open_store(dir.path(), EngineKind::Redb, None, &[1; 32], &mut last).unwrap();
        let (store, disk) = start();
        disk.begin(None).unwrap();
        disk.note_confirmed(true).unwrap();
        boot_record::write_marker(&store, &[1; 32], Some(dstack_ledger::start::Marker::Member)).unwrap();
        store.save_vote(b"first").unwrap();
        assert!(std::process::Command::new("cp").arg("-r").args([&raft, &copy]).status().unwrap().success());
        store.save_vote(b"second").unwrap();
        drop(store);
        assert_eq!(start().0.read_vote().unwrap().as_deref(), Some(&b"second"[..]));

        let last_store = last.as_mut().unwrap();
        last_store.sequence = last_store.open.take().unwrap().sequence();
        std::fs::remove_dir_all(&raft).unwrap();
        std::fs::rename(&copy, &raft).unwrap();
        let (store, _) = open_store(dir.path(), EngineKind::Redb, None, &[1; 32], &mut last).unwrap();
        assert!(store.is_blank().unwrap() && boot_record::read_marker(&store, &[1; 32]).unwrap().is_none());
    }
}
