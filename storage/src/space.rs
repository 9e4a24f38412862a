//! Free space of a file system.

use std::path::Path;

/// Space that an unprivileged process can still use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FreeSpace {
    pub bytes: u64,
    /// Number of files that can be created; `None` if the file system has no such limit.
    pub files: Option<u64>,
}

impl FreeSpace {
    /// Measures the file system of `dir`.
    ///
    /// # Errors
    /// Those of `statvfs`.
    pub fn of(dir: &Path) -> std::io::Result<Self> {
        let stat = rustix::fs::statvfs(dir)?;
        Ok(Self { bytes: stat.f_bavail.saturating_mul(stat.f_frsize), files: (stat.f_files > 0).then_some(stat.f_favail) })
    }
}
