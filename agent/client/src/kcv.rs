//! Key check values (KCVs), stored in a file beside the data that the keys protect.
//!
//! Owns: one small file of mode 0600.
//! Never: sends a check value; replaces one within its generation: a key that differs is refused, and a person decides.
//! Source: threshold.md §1.4 ("a consumer that holds a KCV refuses a key whose KCV differs").
//!
//! ```json
//! { "generation": 0, "kcvs": { "disk": "<32 hex digits>", "custom:some/path": "…" } }
//! ```

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use dstack_protocol::Generation;
use dstack_protocol::release::{KeyClass, KeyRequest};
use dstack_threshold::keys::{KeyCheckValue, TypedKey};
use serde::{Deserialize, Serialize};

/// Largest file that is read, bytes.
pub const FILE_BYTES_MAX: u64 = 1 << 20;
/// Most check values in one file; a guest requests few classes and paths.
pub const ENTRIES_MAX: usize = 512;

/// Why a key is refused, or the file is unusable.
#[non_exhaustive]
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum KcvError {
    /// The key differs from the one used before: another cluster, root or pin. Do not use it; it does not open the protected data.
    #[error("the {name} key differs from the one used before: check value {kept} kept, {got} derived; restore the pin, or remove {} if the old data is given up", .file.display())]
    Mismatch {
        /// Name of the key in the file, such as `disk` or `custom:some/path`.
        name: String,
        /// Stored check value, hex.
        kept: String,
        /// Check value of the derived key, hex.
        got: String,
        /// Path of the file.
        file: PathBuf,
    },
    /// The file belongs to a later generation of the root. Keys of that one may protect the data by now.
    #[error("check values in {} are of generation {kept}, the key is of {got}: an app cannot go back, so the operators must move it to generation {kept} again", .file.display())]
    OtherGeneration {
        /// Generation of the stored check values.
        kept: Generation,
        /// Generation of the derived key.
        got: Generation,
        /// Path of the file.
        file: PathBuf,
    },
    /// The file does not have the documented form. Restore it, or remove it if no data depends on its keys.
    #[error("check values in {} are unreadable: {reason}", .file.display())]
    Damaged {
        /// Path of the file.
        file: PathBuf,
        /// Description of the defect.
        reason: String,
    },
    /// The file cannot be read or written. The operator has to fix permissions or free space.
    #[error("cannot use {}: {kind}", .file.display())]
    Io {
        /// Path of the file.
        file: PathBuf,
        /// Kind of the I/O error.
        kind: io::ErrorKind,
    },
    /// The file would exceed [`ENTRIES_MAX`] check values.
    #[error("{} holds {ENTRIES_MAX} check values, no more", .file.display())]
    Full {
        /// Path of the file.
        file: PathBuf,
    },
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct KcvFile {
    generation: u32,
    kcvs: BTreeMap<String, String>,
}

/// A file of check values. One process may use it at a time.
#[derive(Debug)]
pub struct KcvStore {
    file: PathBuf,
    one_at_a_time: Mutex<()>,
}

impl KcvStore {
    /// Uses `file`, which need not exist yet; its directory must.
    #[must_use]
    pub fn new(file: impl Into<PathBuf>) -> Self {
        Self { file: file.into(), one_at_a_time: Mutex::new(()) }
    }

    /// Path of the file.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.file
    }

    /// Compares each key with its stored check value and stores the check values of new keys. If one key differs, nothing is stored.
    ///
    /// # Errors
    /// [`KcvError`]; then none of the keys may be used.
    pub fn admit(&self, generation: Generation, key_requests: &[KeyRequest], keys: &[TypedKey]) -> Result<(), KcvError> {
        let _turn = self.one_at_a_time.lock().unwrap_or_else(PoisonError::into_inner);
        let mut kept = match self.read()? {
            Some(kept) if kept.generation == generation.0 => kept,
            Some(kept) if kept.generation > generation.0 => {
                return Err(KcvError::OtherGeneration { kept: Generation(kept.generation), got: generation, file: self.file.clone() });
            }
            Some(_) | None => KcvFile { generation: generation.0, kcvs: BTreeMap::new() },
        };
        let mut is_changed = false;
        for (key_request, key) in key_requests.iter().zip(keys) {
            let name = name_of(key_request);
            match kept.kcvs.get(&name) {
                Some(text) => {
                    let before = self.check_value(&name, text)?;
                    key.check(&before).map_err(|_| self.mismatch(name, &before, &key.kcv()))?;
                }
                None => {
                    kept.kcvs.insert(name, key.kcv().to_string());
                    is_changed = true;
                }
            }
        }
        if kept.kcvs.len() > ENTRIES_MAX {
            return Err(KcvError::Full { file: self.file.clone() });
        }
        if is_changed { self.write(&kept) } else { Ok(()) }
    }

    fn mismatch(&self, name: String, kept: &KeyCheckValue, got: &KeyCheckValue) -> KcvError {
        KcvError::Mismatch { name, kept: kept.to_string(), got: got.to_string(), file: self.file.clone() }
    }

    fn check_value(&self, name: &str, text: &str) -> Result<KeyCheckValue, KcvError> {
        let mut bytes = [0; 16];
        match hex::decode_to_slice(text, &mut bytes) {
            Ok(()) => Ok(KeyCheckValue(bytes)),
            Err(_) => Err(self.damaged(format!("entry {name:?} is not 32 hex digits"))),
        }
    }

    fn damaged(&self, reason: String) -> KcvError {
        KcvError::Damaged { file: self.file.clone(), reason }
    }

    fn read(&self) -> Result<Option<KcvFile>, KcvError> {
        let file = match File::open(&self.file) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(self.io(&error)),
        };
        let mut text = Vec::new();
        file.take(FILE_BYTES_MAX.saturating_add(1)).read_to_end(&mut text).map_err(|error| self.io(&error))?;
        if text.len() as u64 > FILE_BYTES_MAX {
            return Err(self.damaged(format!("more than {FILE_BYTES_MAX} bytes")));
        }
        serde_json::from_slice(&text).map(Some).map_err(|error| self.damaged(error.to_string()))
    }

    fn write(&self, kept: &KcvFile) -> Result<(), KcvError> {
        let text = serde_json::to_vec_pretty(kept).map_err(|error| self.damaged(error.to_string()))?;
        replace_file(&self.file, &text).map_err(|error| self.io(&error))
    }

    fn io(&self, error: &io::Error) -> KcvError {
        KcvError::Io { file: self.file.clone(), kind: error.kind() }
    }
}

/// Writes a new file beside the old one, syncs it and renames it: after a crash there is either the old or the new one.
pub(crate) fn replace_file(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut beside = path.as_os_str().to_owned();
    beside.push(".new");
    let _ = fs::remove_file(&beside);
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&beside)?;
    file.write_all(bytes)?;
    file.sync_all()?;
    fs::rename(&beside, path)?;
    File::open(path.parent().filter(|path| !path.as_os_str().is_empty()).unwrap_or(Path::new(".")))?.sync_all()
}

/// Name of a key in the file: its class, for custom secrets followed by the path.
fn name_of(key_request: &KeyRequest) -> String {
    match key_request.class {
        KeyClass::Custom => format!("custom:{}", String::from_utf8_lossy(&key_request.ctx)),
        KeyClass::Disk | KeyClass::Env | KeyClass::K256 | KeyClass::P256 | KeyClass::File => key_request.class.name().to_owned(),
    }
}
