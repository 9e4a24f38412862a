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
    // The key goes last, so that the next start completes a move that was interrupted.
    let names = written_by_a_build(data_dir)?;
    if let Some(aside) = move_aside(data_dir, &names.iter().map(String::as_str).collect::<Vec<_>>())? {
        warn!(path = %aside.display(), "what another build has written in this folder is set aside");
    }
    Ok(())
}

/// Undoes the last [`set_aside`] if no node key has been used since, as after the start of a build that the cluster did not admit. The
/// share that was set aside is then still the one in force, and its own build can start on it again.
pub(super) fn take_back(data_dir: &Path) -> anyhow::Result<()> {
    if data_dir.join(NODE_KEY_FILE).exists() {
        return Ok(());
    }
    let asides = (1u32..).map(|number| data_dir.join(format!("aside-{number}"))).take_while(|aside| aside.exists());
    let Some(aside) = asides.last().filter(|aside| aside.join(NODE_KEY_FILE).exists()) else { return Ok(()) };

    // Without a key that build has taken no part in the cluster, but its store would not open here.
    set_aside(data_dir)?;
    // The key comes first, so that a second attempt cannot set aside what the first has brought back.
    for name in written_by_a_build(&aside)?.iter().rev() {
        std::fs::rename(aside.join(name), data_dir.join(name)).with_context(|| format!("cannot move {name} out of {}", aside.display()))?;
    }
    warn!(path = %aside.display(), "no build has joined since these files were set aside, so they are taken back");
    Ok(())
}

/// The entries of `folder` that only one build can use, with the node key at the end.
fn written_by_a_build(folder: &Path) -> anyhow::Result<Vec<String>> {
    let stays = |name: &str| {
        [CONSENT_FILE, folder_owner::FILE, forming::HANDOVER_FILE, SAVED_FILE, "lost+found"].contains(&name) || name.starts_with("aside-")
    };
    let mut names = Vec::new();
    for entry in folder.read_dir().with_context(|| format!("cannot list {}", folder.display()))? {
        names.extend(entry?.file_name().into_string().ok().filter(|name| !stays(name)));
    }
    names.sort_by_key(|name| name == NODE_KEY_FILE);
    Ok(names)
}
