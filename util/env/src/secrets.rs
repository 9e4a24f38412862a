//! The measured list of an app's sealed files, and the unmeasured bundle in which a host supplies them.
//!
//! `dstack build` writes both, and `dstack-util open-secrets` reads them. The list has no ciphertext, so a new value is no new version of
//! the app. Source: docs/spec/sealed-files.md.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

/// The member of app-compose.json that holds the [`Manifest`].
pub const MANIFEST_MEMBER: &str = "dstack_secrets";
/// The member of dstack's `.user-config` that holds the host's files: an object from file names to Base64.
pub const BUNDLE_MEMBER: &str = "dstack_kms_files";
/// The file beside `dstack-util` that lists the nodes, one `host:port` on each line.
pub const NODES_FILE: &str = "nodes.txt";
/// Most files that a guest opens at its start.
pub const FILES_MAX: usize = 64;
/// Limit on each of them, as sealed. An app opens larger ones itself.
pub const FILE_BYTES_MAX: usize = 1 << 20;

/// The sealed files by their names.
pub type Manifest = BTreeMap<String, Entry>;

/// What a guest requires of one file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Entry {
    /// Where the compose file expects the plaintext, relative to itself.
    pub path: String,
    /// The owner's Ed25519 key in hex. Only `unsigned: true` in the compose file leaves it out.
    pub signer: Option<String>,
    pub min_version: u64,
    /// For a file of variables, their names. The signer chooses only the values, and so cannot add a variable such as `LD_PRELOAD`.
    pub variables: Option<BTreeSet<String>>,
}

/// The names under which a host keeps the sealed file `name`, and its signature.
pub fn file_names(name: &str) -> [String; 2] {
    [format!("{name}.age"), format!("{name}.age.sig")]
}

/// The name of a software root beside `dstack-util`. They are numbered from 0, and production has none.
pub fn software_root_file(number: usize) -> String {
    format!("software-root-{number}.der")
}
