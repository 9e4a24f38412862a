//! Errors of the cluster harness.

use std::path::PathBuf;

/// Failure of the harness or of a process that it runs.
#[non_exhaustive]
#[derive(Debug, thiserror::Error)]
pub enum ClusterError {
    /// A binary has not been built.
    #[error(
        "{name} is not in {folder}; run `cargo build --workspace --bins` (`cargo xtask test` and `demo` do), or name its folder in DSTACK_BIN_DIR",
        folder = folder.display()
    )]
    NotBuilt { name: String, folder: PathBuf },
    /// A file or directory of the harness cannot be used.
    #[error("{path}: {reason}", path = path.display())]
    File { path: PathBuf, reason: String },
    /// A process cannot be started or signalled.
    #[error("process {name}: {reason}")]
    Process { name: String, reason: String },
    /// A process exited unexpectedly.
    #[error("{name} ended by itself ({status}); its last lines:\n{log}")]
    Ended { name: String, status: String, log: String },
    /// A command that should succeed failed.
    #[error("`{command}` failed ({status}):\n{output}")]
    Command { command: String, status: String, output: String },
    /// A condition did not come true in time.
    #[error("waited {waited_s} s for {what}; last seen: {seen}")]
    TimedOut {
        what: String,
        waited_s: u64,
        /// The last reason why the condition did not hold.
        seen: String,
    },
    /// A process gave an unexpected answer.
    #[error("{from} answers what was not expected: {got}")]
    Unexpected { from: String, got: String },
}

impl ClusterError {
    pub fn file(path: impl Into<PathBuf>, reason: impl ToString) -> Self {
        Self::File { path: path.into(), reason: reason.to_string() }
    }

    pub fn unexpected(from: impl ToString, got: impl ToString) -> Self {
        Self::Unexpected { from: from.to_string(), got: got.to_string() }
    }
}
