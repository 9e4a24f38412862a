//! Errors that prevent a manifest from being run.

/// The manifest or its path is invalid.
#[non_exhaustive]
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum ManifestError {
    #[error("manifest {path} cannot be read: {why}")]
    Unreadable { path: String, why: String },
    #[error("manifest has {size_bytes} bytes, at most {limit_bytes} are read")]
    TooLarge { size_bytes: u64, limit_bytes: u64 },
    /// The manifest is not JSON of the expected shape.
    #[error("manifest is malformed: {why}")]
    Malformed { why: String },
    /// The manifest has another format number.
    #[error("manifest has format {got}, this reads format 1")]
    Format { got: u64 },
}
