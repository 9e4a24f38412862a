//! Errors that prevent a manifest from being run.

/// Why a manifest could not be run at all. The caller's fault: the path or the manifest is wrong.
#[non_exhaustive]
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum ManifestError {
    /// The manifest cannot be read.
    #[error("manifest {path} cannot be read: {why}")]
    Unreadable {
        /// Its path.
        path: String,
        /// The system's words.
        why: String,
    },
    /// The manifest is larger than it may be.
    #[error("manifest has {size_bytes} bytes, at most {limit_bytes} are read")]
    TooLarge {
        /// Its size.
        size_bytes: u64,
        /// The cap.
        limit_bytes: u64,
    },
    /// The manifest is not JSON of the expected shape.
    #[error("manifest is malformed: {why}")]
    Malformed {
        /// The parser's words.
        why: String,
    },
    /// The manifest has another format number.
    #[error("manifest has format {got}, this reads format 1")]
    Format {
        /// The number found.
        got: u64,
    },
}
