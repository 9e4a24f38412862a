//! Lookup of the workspace's binaries, which must already be built.

use std::env;
use std::path::{Path, PathBuf};

use super::error::ClusterError;

/// Folder with the programs of this workspace.
#[derive(Debug, Clone)]
pub struct Binaries {
    folder: PathBuf,
}

impl Binaries {
    /// Uses `DSTACK_BIN_DIR`, or else the cargo output directory of the running executable.
    ///
    /// # Errors
    /// [`ClusterError::NotBuilt`] if a binary that every cluster needs is missing.
    pub fn find() -> Result<Self, ClusterError> {
        let folder = match env::var_os("DSTACK_BIN_DIR") {
            Some(folder) => PathBuf::from(folder),
            None => beside_us()?,
        };
        let found = Self { folder };
        for name in ["dstack-kms", "dstack", "dstack-emulator"] {
            found.path(name)?;
        }
        Ok(found)
    }

    pub fn path(&self, name: &str) -> Result<PathBuf, ClusterError> {
        let path = self.folder.join(name);
        if path.is_file() { Ok(path) } else { Err(ClusterError::NotBuilt { name: name.to_owned(), folder: self.folder.clone() }) }
    }

    #[must_use]
    pub fn folder(&self) -> &Path {
        &self.folder
    }
}

fn beside_us() -> Result<PathBuf, ClusterError> {
    let exe = env::current_exe().map_err(|error| ClusterError::file("/proc/self/exe", error))?;
    let folder = exe.parent().unwrap_or_else(|| Path::new("/"));
    let up = if folder.file_name().is_some_and(|name| name == "deps") { folder.parent() } else { None };
    Ok(up.unwrap_or(folder).to_owned())
}
