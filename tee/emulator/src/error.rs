//! Errors of the software TEEs.

use std::path::PathBuf;

/// A failure to produce or serve evidence.
#[non_exhaustive]
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum EmulatorError {
    /// A certificate or CRL could not be written, for instance because its validity is empty. Caller's fault: fix the parameters.
    #[error("certificate {subject:?} cannot be written: {reason}")]
    Certificate {
        /// Subject of the certificate, or issuer of the CRL.
        subject: String,
        reason: String,
    },
    /// A file of the root directory is missing or unreadable. Operator's fault: run `init`, check the permissions.
    #[error("{path}: {reason}", path = path.display())]
    File { path: PathBuf, reason: String },
    /// A file of the root directory differs from what `init` writes. Operator's fault: make a new directory.
    #[error("{path} is not what `init` writes: {reason}", path = path.display())]
    Damaged { path: PathBuf, reason: String },
    /// The system gave no random bytes. The machine's fault: retry.
    #[error("no randomness: {0}")]
    Randomness(String),
    /// The caller cannot be measured, because it has exited or its executable is unreadable. Without root, it must stay inspectable
    /// (`Hardening::inspectable`) and belong to the same user.
    #[error("process {pid} cannot be measured: {reason}")]
    Unmeasurable {
        /// Process id from the socket's peer credentials; 0 for a process of another pid namespace.
        pid: i32,
        reason: String,
    },
    /// A machine specification of the command line is malformed. Caller's fault.
    #[error("machine {spec:?}: {reason}")]
    MachineSpec { spec: String, reason: String },
}

impl EmulatorError {
    pub(crate) fn file(path: impl Into<PathBuf>, error: impl ToString) -> Self {
        Self::File { path: path.into(), reason: error.to_string() }
    }

    pub(crate) fn damaged(path: impl Into<PathBuf>, reason: impl ToString) -> Self {
        Self::Damaged { path: path.into(), reason: reason.to_string() }
    }
}
