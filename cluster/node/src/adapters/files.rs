//! Files beside the store: sealed shares, cosigned tree heads and proof of a fork.
//!
//! Owns: writing a file so that it is whole or absent after a crash. Never: a secret in clear.

use std::fs::{self, File, OpenOptions};
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context as _;
use dstack_actors::ceremony::ShareFiles;
use dstack_member::ports::Files;
use dstack_protocol::{Epoch, Generation};
use dstack_secret::{Locked, Secret};
use dstack_threshold::share_file::{SealingKey, ShareName, nonce_of, open, seal};

/// Writes `bytes` to a temporary file, flushes, renames, flushes the directory. Mode 0600.
pub(crate) fn write_durably(path: &Path, bytes: &[u8]) -> anyhow::Result<()> {
    let parent = path.parent().context("a file has a directory")?;
    fs::create_dir_all(parent).with_context(|| format!("cannot create {}", parent.display()))?;
    let mut temporary = path.as_os_str().to_owned();
    temporary.push(".new");
    let temporary = PathBuf::from(temporary);
    let mut file = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(&temporary)
        .with_context(|| format!("cannot write {}", temporary.display()))?;
    file.write_all(bytes).and_then(|()| file.sync_all()).with_context(|| format!("cannot write {}", temporary.display()))?;
    fs::rename(&temporary, path).with_context(|| format!("cannot rename to {}", path.display()))?;
    File::open(parent).and_then(|directory| directory.sync_all()).with_context(|| format!("cannot flush {}", parent.display()))
}

/// The data folder of a node.
pub(crate) struct DataFolder(pub(crate) PathBuf);

impl Files for DataFolder {
    fn read(&self, name: &str) -> Option<Vec<u8>> {
        fs::read(self.0.join(name)).ok()
    }

    fn write(&self, name: &str, bytes: &[u8]) -> anyhow::Result<()> {
        write_durably(&self.0.join(name), bytes)
    }

    fn location(&self) -> &Path {
        &self.0
    }
}

/// Names under which an unreadable share file is set aside.
fn asides(path: &Path) -> impl Iterator<Item = PathBuf> {
    (1..=9).map(|number| path.with_added_extension(format!("unopened-{number}")))
}

/// Renames a file that does not open, to a name that is free.
fn set_aside(path: &Path) -> std::io::Result<PathBuf> {
    let free = asides(path).find(|aside| !aside.exists());
    let free = free.ok_or_else(|| std::io::Error::other("nine of this name are kept already"))?;
    fs::rename(path, &free).map(|()| free)
}

/// The sealing key of the file with a given nonce. It asks the device, and may block.
///
/// One key for all files would not do. A thief who took it once could open each later share, which the host would hand to him.
pub(crate) type Sealer = Arc<dyn Fn(&[u8; 24]) -> anyhow::Result<SealingKey> + Send + Sync>;

pub(crate) fn fresh_nonce() -> anyhow::Result<[u8; 24]> {
    let mut nonce = [0; 24];
    getrandom::fill(&mut nonce).context("randomness")?;
    Ok(nonce)
}

/// Shares sealed in a directory.
pub(crate) struct SealedShares {
    dir: PathBuf,
    key: Option<Sealer>,
}

impl SealedShares {
    /// Shares in `dir`; without a key none is kept.
    pub(crate) fn new(dir: PathBuf, key: Option<Sealer>) -> Self {
        Self { dir, key }
    }

    fn path(&self, name: &ShareName) -> PathBuf {
        let root = name.root.map_or(0, dstack_protocol::RootTag::byte);
        self.dir.join(format!("root-{root}-generation-{}-epoch-{}.sealed", name.generation, name.epoch))
    }
}

impl SealedShares {
    /// Opens a file with `open`. An unreadable file is set aside and retried at each start: a read can fail once, and there may be no other
    /// copy of this share.
    fn opened<T>(path: &Path, open: impl Fn(&[u8]) -> anyhow::Result<T>) -> Option<T> {
        if let Ok(file) = fs::read(path) {
            match open(&file) {
                Ok(secret) => return Some(secret),
                Err(error) => match set_aside(path) {
                    Ok(kept) => tracing::error!(%error, kept = %kept.display(), "a sealed share does not open; it is kept beside"),
                    Err(reason) => tracing::error!(%error, %reason, "a sealed share does not open and cannot be set aside"),
                },
            }
        }
        let opens = |aside: PathBuf| Some((open(&fs::read(&aside).ok()?).ok()?, aside));
        let (secret, aside) = asides(path).find_map(opens)?;
        tracing::warn!(path = %aside.display(), "a sealed share that did not open before opens now");
        if !path.exists()
            && let Err(reason) = fs::rename(&aside, path)
        {
            tracing::warn!(%reason, "it cannot be put back into its place");
        }
        Some(secret)
    }
}

impl ShareFiles for SealedShares {
    fn load(&self, name: &ShareName) -> Option<Secret<32>> {
        let key = self.key.as_deref()?;
        Self::opened(&self.path(name), |file| Ok(open(&key(&nonce_of(file)?)?, name, file)?))
    }

    fn save(&self, name: &ShareName, share: &Locked<32>) -> Result<(), String> {
        let Some(key) = self.key.as_deref() else {
            tracing::info!("this platform has no sealing key, so the share is in memory only; after a restart the other nodes replace it");
            return Ok(());
        };
        let save = || {
            let nonce = fresh_nonce()?;
            write_durably(&self.path(name), &seal(&key(&nonce)?, name, share, nonce))
        };
        save().map_err(|error| format!("{error:#}"))
    }

    /// Files that were set aside or half written go too. A host can always keep a copy, so nothing is gained by overwriting them.
    fn erase(&self, is_obsolete: &dyn Fn(Generation, Epoch) -> bool) -> Result<(), String> {
        let is_old = |name: &str| {
            let numbers = name.strip_prefix("root-")?.split_once("-generation-")?.1.split_once(".sealed")?.0;
            let (its_generation, its_epoch) = numbers.split_once("-epoch-")?;
            let (its_generation, its_epoch) = (Generation(its_generation.parse().ok()?), Epoch(its_epoch.parse().ok()?));
            // Epoch 0 names the node key.
            Some(its_epoch > Epoch(0) && is_obsolete(its_generation, its_epoch))
        };
        let erase = || {
            for file in fs::read_dir(&self.dir)? {
                let file = file?;
                if file.file_name().to_str().and_then(is_old) == Some(true) {
                    fs::remove_file(file.path())?;
                }
            }
            File::open(&self.dir)?.sync_all()
        };
        match erase() {
            Err(error) if self.key.is_some() && self.dir.exists() => Err(format!("cannot erase shares in {}: {error}", self.dir.display())),
            _ => Ok(()),
        }
    }
}

/// Moves those of `names` that exist into a new folder `aside-N`. Returns that folder, or `None` if there were none.
pub(crate) fn move_aside(data_dir: &Path, names: &[&str]) -> anyhow::Result<Option<PathBuf>> {
    let there: Vec<&str> = names.iter().copied().filter(|name| data_dir.join(name).exists()).collect();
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
    use dstack_protocol::{ClusterId, NodeIndex, RootTag};

    use super::*;

    fn key(byte: u8) -> Option<Sealer> {
        let platform = Secret::from_fn(|bytes: &mut [u8; 32]| bytes.fill(byte));
        Some(Arc::new(move |nonce| Ok(SealingKey::derive(&ClusterId([1; 32]), nonce, None, Some(&platform))?)))
    }

    fn names(dir: &Path) -> Vec<String> {
        let mut names: Vec<String> = fs::read_dir(dir).unwrap().map(|file| file.unwrap().file_name().into_string().unwrap()).collect();
        names.sort();
        names
    }

    #[test]
    fn a_share_that_does_not_open_is_kept_and_comes_back() {
        let dir = tempfile::tempdir().unwrap();
        let name = ShareName::share(ClusterId([1; 32]), RootTag::Prf, Generation(0), Epoch(1), NodeIndex(3));
        let shares = |byte| SealedShares::new(dir.path().to_owned(), key(byte));
        let secret = || Locked::new(Secret::from_fn(|bytes: &mut [u8; 32]| bytes.fill(7)));
        shares(1).save(&name, &secret()).unwrap();
        let [file] = names(dir.path()).try_into().unwrap();
        // Another platform key, as after a wrong start; a read that went wrong; a file cut short.
        assert!(shares(2).load(&name).is_none());
        assert_eq!(names(dir.path()), [format!("{file}.unopened-1")]);
        assert!(shares(1).load(&name).unwrap().expose(|bytes| *bytes == [7; 32]));
        assert_eq!(names(dir.path()), std::slice::from_ref(&file));

        let path = dir.path().join(&file);
        let good = fs::read(&path).unwrap();
        fs::write(&path, &good[..50]).unwrap();
        assert!(shares(1).load(&name).is_none());
        fs::write(&path, [&good[..60], &[good[60] ^ 1], &good[61..]].concat()).unwrap();
        assert!(shares(1).load(&name).is_none());
        assert_eq!(names(dir.path()), [format!("{file}.unopened-1"), format!("{file}.unopened-2")]);
        // A new one takes the place, and what was set aside stays.
        shares(1).save(&name, &secret()).unwrap();
        assert!(shares(1).load(&name).is_some());
        assert_eq!(names(dir.path()).len(), 3);

        let newer = ShareName { epoch: Epoch(10), ..name };
        shares(1).save(&newer, &secret()).unwrap();
        shares(1).erase(&|_, epoch| epoch < Epoch(10)).unwrap();
        assert_eq!(names(dir.path()), [file.replace("epoch-1", "epoch-10")]);
    }

    #[test]
    fn an_erasure_takes_older_generations_of_the_same_epoch_but_not_the_node_key() {
        let dir = tempfile::tempdir().unwrap();
        let (shares, cluster_id) = (SealedShares::new(dir.path().to_owned(), key(1)), ClusterId([1; 32]));
        let share = |generation| ShareName::share(cluster_id, RootTag::Prf, Generation(generation), Epoch(2), NodeIndex(3));
        let all = [share(0), share(1), ShareName::node_key(cluster_id, NodeIndex(3))];
        for name in &all {
            shares.save(name, &Locked::new(Secret::from_fn(|bytes: &mut [u8; 32]| bytes.fill(7)))).unwrap();
        }
        shares.erase(&|generation, _| generation < Generation(1)).unwrap();
        assert_eq!(all.map(|name| shares.path(&name).exists()), [false, true, true]);
    }
}
