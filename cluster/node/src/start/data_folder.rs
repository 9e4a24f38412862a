//! The lock on the data folder, and the operator's one-time consent to give its share up.
//!
//! Both guard against slips, not against a hostile host. Source: ADR 0080.

use std::fs::{File, TryLockError};
use std::path::Path;

use anyhow::{Context as _, bail};
use tracing::warn;

use super::identity::NODE_KEY_FILE;
use super::{folder_owner, forming};
use crate::adapters::files::move_aside;
use crate::adapters::pinned_collateral::SAVED_FILE;

/// Acts as `--accept-share-loss` for the next start. An upgrade script can make a file, but cannot easily add a flag for one start.
const CONSENT_FILE: &str = "accept-share-loss";

/// Locks the folder until the result is dropped or the process ends. A second process would take the first one's live files for those of an
/// earlier run, and remove them. The lock is on the directory itself, so it needs no space and leaves no file.
pub(super) fn lock(data_dir: &Path) -> anyhow::Result<File> {
    std::fs::create_dir_all(data_dir).with_context(|| format!("cannot create {}", data_dir.display()))?;
    let folder = File::open(data_dir).with_context(|| format!("cannot open {}", data_dir.display()))?;
    match folder.try_lock() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => bail!(
            "{} is in use by another dstack-kms, and nothing in it was changed; leave that one running, or name another node.data_dir",
            data_dir.display()
        ),
        Err(TryLockError::Error(error)) => warn!(%error, "the data folder cannot be locked; start no second node on it"),
    }
    Ok(folder)
}

pub(super) fn has_consent(data_dir: &Path) -> bool {
    data_dir.join(CONSENT_FILE).exists()
}

/// Removes the consent, so that a later start does not find it.
pub(super) fn use_consent(data_dir: &Path) -> anyhow::Result<()> {
    let path = data_dir.join(CONSENT_FILE);
    std::fs::remove_file(&path).with_context(|| format!("cannot remove {}", path.display()))
}

/// Moves all that another build has written into a folder of its own, from which that build could still start.
pub(super) fn set_aside(data_dir: &Path) -> anyhow::Result<()> {
    let stays = |name: &str| {
        [CONSENT_FILE, folder_owner::FILE, forming::HANDOVER_FILE, SAVED_FILE, "lost+found"].contains(&name) || name.starts_with("aside-")
    };
    let mut names = Vec::new();
    for entry in data_dir.read_dir().with_context(|| format!("cannot list {}", data_dir.display()))? {
        names.extend(entry?.file_name().into_string().ok().filter(|name| !stays(name)));
    }
    // The key goes last, so that the next start completes a move that was interrupted.
    names.sort_by_key(|name| name == NODE_KEY_FILE);
    let aside = move_aside(data_dir, &names.iter().map(String::as_str).collect::<Vec<_>>())?;
    warn!(path = ?aside, "another build has sealed this folder; it is set aside, and this node joins without a share");
    Ok(())
}
