//! Opening of the Raft store and the audit log, and quarantine of a log that this node cannot trust.
//!
//! Never: deletes a log that is set aside.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context as _;
use dstack_raft::audit_log::AuditLog;
use dstack_storage::{LogStore, RecordKey, StoreConfig};
use tracing::info;

use super::boot_record::{self, BootRecord};
use crate::config::Config;

/// Files and folders that belong to one history of the log.
const OF_THE_LOG: [&str; 4] = ["raft", "audit", "certificates", "FORK.txt"];

pub(super) async fn open(config: &Config, key: Option<Arc<RecordKey>>) -> anyhow::Result<(Arc<LogStore>, AuditLog, BootRecord)> {
    let (dir, engine) = (config.data_dir.clone(), config.engine);
    tokio::task::spawn_blocking(move || {
        let disk = BootRecord::read(&dir, key.is_none())?;
        // threshold.md §6: without a key to seal with, what this node writes is unreadable after its restart.
        let key = match key {
            Some(key) => key,
            None => Arc::new(disk.key_in_memory(&dir)?),
        };
        let config = StoreConfig::new(engine, dir.join("raft"));
        config.check_room().context("store")?;
        let mut store = LogStore::open(&config, &key).context("store")?;
        // Records that no peer confirmed may be forged.
        let doubtful = !store.is_blank().context("store")? && !boot_record::is_confirmed(&store)?;
        if doubtful || disk.left_unconfirmed() {
            drop(store);
            let aside = set_aside(&dir)?;
            info!(path = ?aside, "the last run ended before the other nodes confirmed what it received: set aside");
            store = LogStore::open(&config, &key).context("store")?;
        }
        // Unkeyed checksums: `dstack audit verify` reads these files on any machine.
        let audit = AuditLog::open(dir.join("audit"), None).context("audit log")?;
        Ok((Arc::new(store), audit, disk))
    })
    .await
    .context("storage thread")?
}

/// Moves the files of one history of the log into a folder of their own. Returns that folder, or `None` if there were no files.
///
/// # Errors
/// A file cannot be moved: the node must not start on it.
pub(crate) fn set_aside(data_dir: &Path) -> anyhow::Result<Option<PathBuf>> {
    let there: Vec<&str> = OF_THE_LOG.into_iter().filter(|name| data_dir.join(name).exists()).collect();
    if there.is_empty() {
        return Ok(None);
    }
    let free = (1u32..).map(|number| data_dir.join(format!("aside-{number}"))).find(|path| !path.exists());
    let aside = free.context("no name is left for the records")?;
    std::fs::create_dir(&aside).with_context(|| format!("cannot create {}", aside.display()))?;
    for name in there {
        let from = data_dir.join(name);
        std::fs::rename(&from, aside.join(name)).with_context(|| format!("cannot move {}", from.display()))?;
    }
    Ok(Some(aside))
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
}
