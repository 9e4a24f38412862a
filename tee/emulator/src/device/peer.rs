//! Measurement of the caller's executable, found through the socket's peer credentials.
//!
//! The emulation has two gaps that hardware does not have. A process that connects and then executes another program is measured as
//! whichever runs when the connection is accepted, and a script is measured as its interpreter.

use std::collections::HashMap;
use std::fs::{File, Metadata};
use std::io::Read as _;
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Mutex;

use sha2::{Digest as _, Sha384};

use crate::error::EmulatorError;

/// A cache of the SHA-384 digests of executables, keyed by inode, size and times.
///
/// Processes share their digests through the folder that `DSTACK_EMULATOR_DIGESTS` names, if it is set. Every test with a cluster would
/// otherwise hash the same hundred megabytes twice.
#[derive(Debug, Default)]
pub struct Executables {
    known: Mutex<HashMap<FileKey, [u8; 48]>>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct FileKey {
    device: u64,
    inode: u64,
    size: u64,
    modified: (i64, i64),
    /// Cannot be set back, unlike the modification time.
    changed: (i64, i64),
}

impl Executables {
    /// Measures the process that connected `stream`.
    ///
    /// # Errors
    /// [`EmulatorError::Unmeasurable`]: the process ended, or this process may not read its executable.
    pub fn of_peer(&self, stream: &UnixStream) -> Result<[u8; 48], EmulatorError> {
        let peer = rustix::net::sockopt::socket_peercred(stream)
            .map_err(|error| EmulatorError::Unmeasurable { pid: 0, reason: format!("no peer credentials: {error}") })?;
        self.of_process(peer.pid.as_raw_nonzero().get())
    }

    /// Measures the process `pid` by the file it executes, also when that file was unlinked since.
    pub fn of_process(&self, pid: i32) -> Result<[u8; 48], EmulatorError> {
        self.of_file(Path::new(&format!("/proc/{pid}/exe"))).map_err(|error| EmulatorError::Unmeasurable { pid, reason: error.to_string() })
    }

    /// Measures the file at `path`.
    ///
    /// # Errors
    /// It cannot be read, or changed meanwhile.
    pub fn of_file(&self, path: &Path) -> std::io::Result<[u8; 48]> {
        let mut file = File::open(path)?;
        let key = FileKey::of(&file.metadata()?);
        // The lock is held while hashing, so that nodes that start together hash their executable once.
        let mut known = self.lock();
        let shared = std::env::var_os("DSTACK_EMULATOR_DIGESTS").map(|folder| Path::new(&folder).join(key.name()));
        if let Some(digest) = known.get(&key) {
            return Ok(*digest);
        }
        let of_others = shared.as_ref().and_then(|shared| std::fs::read(shared).ok()?.try_into().ok());
        let digest = of_others.map_or_else(|| digest(&mut file), Ok)?;
        if FileKey::of(&file.metadata()?) != key {
            return Err(std::io::Error::other("the executable changed while it was read"));
        }
        if known.len() >= KNOWN_MAX {
            known.clear();
        }
        known.insert(key, digest);
        // A missing or half-written file only makes the next process hash again.
        let _ = shared.filter(|_| of_others.is_none()).map(|shared| std::fs::write(shared, digest));
        Ok(digest)
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, HashMap<FileKey, [u8; 48]>> {
        // A panic cannot leave the map inconsistent.
        self.known.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
    }
}

impl FileKey {
    fn of(file: &Metadata) -> Self {
        Self {
            device: file.dev(),
            inode: file.ino(),
            size: file.size(),
            modified: (file.mtime(), file.mtime_nsec()),
            changed: (file.ctime(), file.ctime_nsec()),
        }
    }

    fn name(&self) -> String {
        let Self { device, inode, size, modified, changed } = self;
        format!("{device}-{inode}-{size}-{}.{}-{}.{}", modified.0, modified.1, changed.0, changed.1)
    }
}

/// SHA-384 of all bytes of `file`.
pub(crate) fn digest(file: &mut File) -> std::io::Result<[u8; 48]> {
    let mut hash = Sha384::new();
    let mut chunk = vec![0; 1 << 16];
    loop {
        match file.read(&mut chunk) {
            Ok(0) => return Ok(hash.finalize().into()),
            Ok(count) => hash.update(chunk.get(..count).unwrap_or_default()),
            Err(error) if error.kind() == std::io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
}

const KNOWN_MAX: usize = 1024;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_is_its_executable() {
        let executables = Executables::default();
        let (ours, _theirs) = UnixStream::pair().unwrap();
        let own = std::fs::read(std::env::current_exe().unwrap()).unwrap();
        let expected: [u8; 48] = Sha384::digest(&own).into();
        assert_eq!(executables.of_peer(&ours).unwrap(), expected);
        assert_eq!(executables.lock().len(), 1);
        assert_eq!(executables.of_peer(&ours).unwrap(), expected);
    }

    #[test]
    fn a_replaced_file_is_measured_anew() {
        // Two programs take the same path in turn. The inode or its times differ, so the cache keeps them apart.
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("program");
        let executables = Executables::default();
        let mut digests = Vec::new();
        for tail in [b"one".as_slice(), b"two".as_slice()] {
            let mut bytes = std::fs::read("/bin/sleep").unwrap();
            bytes.extend(tail);
            let _ = std::fs::remove_file(&path);
            std::fs::write(&path, &bytes).unwrap();
            std::fs::set_permissions(&path, std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
            let mut child = std::process::Command::new(&path).arg("30").spawn().unwrap();
            let digest = executables.of_process(i32::try_from(child.id()).unwrap()).unwrap();
            child.kill().unwrap();
            child.wait().unwrap();
            assert_eq!(digest, <[u8; 48]>::from(Sha384::digest(&bytes)));
            digests.push(digest);
        }
        assert_ne!(digests[0], digests[1]);
    }

    #[test]
    fn an_ended_process_cannot_be_measured() {
        let mut child = std::process::Command::new("/bin/true").spawn().unwrap();
        let pid = i32::try_from(child.id()).unwrap();
        child.wait().unwrap();
        assert!(matches!(Executables::default().of_process(pid), Err(EmulatorError::Unmeasurable { .. })));
    }
}
