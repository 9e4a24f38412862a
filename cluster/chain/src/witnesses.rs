//! The folder in which a node keeps the witnesses of its approvals.
//!
//! Each app has its own files, `<app id>-<number>.witness`. When the folder is full, the app that takes the most room loses its oldest
//! file, so one busy or hostile app cannot push out the history of a quiet one. Thousands of apps can, which the metric shows.
//!
//! Never: stops a release, or waits for the disk to flush. Source: ADR 0070.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::OpenOptions;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use dstack_onchain::witness::{FILE_FULL_BYTES, FOLDER, SUFFIX, Witness};
use dstack_onchain::{Address, B256};

use super::provider::lock;

/// Limit on the apps whose next witness continues a file.
const OPEN_MAX: usize = 256;

pub struct Witnesses {
    dir: PathBuf,
    size_bytes_max: u64,
    files: Mutex<Files>,
}

#[derive(Default)]
struct Files {
    /// The size of each file, by app and number.
    sizes: BTreeMap<Address, BTreeMap<u64, u64>>,
    size_bytes: u64,
    /// The file that takes an app's next witness, and the hashes of the preimages in it.
    open: BTreeMap<Address, (u64, BTreeSet<B256>)>,
}

impl Witnesses {
    /// Takes over the files that a node's data folder has. It never appends to them, because their end may be torn.
    #[must_use]
    pub fn open(data_dir: &Path, size_bytes_max: u64) -> Self {
        let (dir, mut files) = (data_dir.join(FOLDER), Files::default());
        for entry in std::fs::read_dir(&dir).into_iter().flatten().flatten() {
            let parse = |name: &str| {
                let (app, number) = name.strip_suffix(SUFFIX)?.split_once('-')?;
                Some((app.parse().ok()?, number.parse().ok()?, entry.metadata().ok()?.len()))
            };
            entry.file_name().to_str().and_then(parse).into_iter().for_each(|(app, number, size)| files.grow(app, number, size));
        }
        Self { dir, size_bytes_max, files: Mutex::new(files) }
    }

    pub(super) fn keep(&self, app: Address, witness: Witness) {
        let outcome = self.append(app, witness).inspect_err(|error| tracing::warn!(%error, "a witness of an approval is not kept"));
        metrics::counter!("kms_authority_witnesses_total", "outcome" => if outcome.is_ok() { "ok" } else { "error" }).increment(1);
    }

    fn append(&self, app: Address, Witness { call, proof }: Witness) -> io::Result<()> {
        let mut files = lock(&self.files);
        let newest = files.sizes.get(&app).and_then(BTreeMap::last_key_value).map(|(number, size)| (*number, *size));
        // After a failure the file stays closed.
        let (number, mut hashes) = match (files.open.remove(&app), newest) {
            (Some((open, hashes)), Some((number, size))) if open == number && size < FILE_FULL_BYTES as u64 => (open, hashes),
            // A copy of the folder must not meet a name again, even if all files of the app were removed since.
            _ => (call.block.time.max(newest.map_or(0, |(number, _)| number.saturating_add(1))), BTreeSet::new()),
        };
        let is_new = hashes.is_empty();
        let proof = proof.iter().filter(|(hash, _)| hashes.insert(**hash)).map(|(_, bytes)| bytes.clone()).collect();
        let entry = Witness { call, proof }.entry();
        if is_new {
            std::fs::create_dir_all(&self.dir)?;
        }
        let mut file = OpenOptions::new().append(true).create_new(is_new).open(self.path(app, number))?;
        files.grow(app, number, entry.len() as u64);
        file.write_all(&entry)?;
        if files.open.len() >= OPEN_MAX {
            files.open.clear();
        }
        files.open.insert(app, (number, hashes));
        while files.size_bytes > self.size_bytes_max
            && let Some((app, number)) = files.evict()
        {
            metrics::counter!("kms_authority_witnesses_total", "outcome" => "evicted").increment(1);
            // An operator may have moved it away.
            let _ = std::fs::remove_file(self.path(app, number));
        }
        Ok(())
    }

    fn path(&self, app: Address, number: u64) -> PathBuf {
        self.dir.join(format!("{}-{number}{SUFFIX}", hex::encode(app)))
    }
}

impl Files {
    fn grow(&mut self, app: Address, number: u64, size_bytes: u64) {
        *self.sizes.entry(app).or_default().entry(number).or_default() += size_bytes;
        self.size_bytes = self.size_bytes.saturating_add(size_bytes);
    }

    /// Forgets the oldest file of the app that takes the most room.
    fn evict(&mut self) -> Option<(Address, u64)> {
        let (&app, sizes) = self.sizes.iter_mut().max_by_key(|(_, sizes)| sizes.values().sum::<u64>())?;
        let (number, size_bytes) = sizes.pop_first()?;
        self.size_bytes = self.size_bytes.saturating_sub(size_bytes);
        self.sizes.retain(|_, sizes| !sizes.is_empty());
        Some((app, number))
    }
}
