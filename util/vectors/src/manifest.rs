//! JSON format of a manifest.

use std::{collections::BTreeMap, path::Path};

use serde::Deserialize;

use crate::{ManifestError, files::FileRef};

/// Largest manifest read.
pub const MANIFEST_BYTES_MAX: u64 = 64 * 1024 * 1024;

#[derive(Deserialize)]
pub(crate) struct Manifest {
    pub(crate) format: u64,
    /// Certificates of the vendors; untrusted here, the product has its own roots.
    #[serde(default)]
    pub(crate) roots: Vec<FileRef>,
    pub(crate) vectors: Vec<Vector>,
}

/// One vector. Members that are notes for people are not read.
#[derive(Deserialize)]
pub(crate) struct Vector {
    pub(crate) id: String,
    pub(crate) platform: String,
    pub(crate) kind: Kind,
    pub(crate) base: Option<String>,
    pub(crate) files: BTreeMap<String, FileRef>,
    pub(crate) valid_at: Option<String>,
    pub(crate) expect: Expect,
    pub(crate) expect_as_tdx: Option<Expect>,
    pub(crate) identity: Option<serde_json::Map<String, serde_json::Value>>,
    pub(crate) context: Option<Context>,
}

#[derive(Deserialize, PartialEq, Eq, Clone, Copy)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Kind {
    Real,
    Derived,
}

#[derive(Deserialize)]
pub(crate) struct Context {
    pub(crate) expected: Option<BTreeMap<String, String>>,
    pub(crate) trust_root: Option<String>,
}

#[derive(Deserialize)]
pub(crate) struct Expect {
    pub(crate) result: Outcome,
    pub(crate) class: Option<String>,
    pub(crate) class_any: Option<Vec<String>>,
    pub(crate) level: Option<Level>,
    pub(crate) tcb_status: Option<String>,
    pub(crate) advisory_ids: Option<Vec<String>>,
    pub(crate) platform_status: Option<StatusAndAdvisories>,
    pub(crate) qe_status: Option<StatusAndAdvisories>,
}

#[derive(Deserialize)]
pub(crate) struct StatusAndAdvisories {
    pub(crate) status: String,
    pub(crate) advisory_ids: Vec<String>,
}

#[derive(Deserialize, PartialEq, Eq, Clone, Copy)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Outcome {
    Ok,
    Reject,
}

#[derive(Deserialize, PartialEq, Eq, Clone, Copy)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Level {
    Required,
    Recommended,
}

pub(crate) fn load(path: &Path) -> Result<Manifest, ManifestError> {
    let unreadable = |error: std::io::Error| ManifestError::Unreadable { path: path.display().to_string(), why: error.to_string() };
    let size_bytes = std::fs::metadata(path).map_err(unreadable)?.len();
    if size_bytes > MANIFEST_BYTES_MAX {
        return Err(ManifestError::TooLarge { size_bytes, limit_bytes: MANIFEST_BYTES_MAX });
    }
    let json = std::fs::read(path).map_err(unreadable)?;
    let manifest: Manifest = serde_json::from_slice(&json).map_err(|error| ManifestError::Malformed { why: error.to_string() })?;
    match manifest.format {
        1 => Ok(manifest),
        got => Err(ManifestError::Format { got }),
    }
}
