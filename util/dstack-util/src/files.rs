//! Bounded file reads that follow no link, and atomic writes.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use dstack_secret::SecretBytes;
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use serde::de::{DeserializeOwned, Error as _};

#[non_exhaustive]
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FileError {
    #[error("{} is missing", .path.display())]
    Missing { path: PathBuf },
    /// The path is a link, folder, pipe or device. Its creator is at fault.
    #[error("{} is no regular file", .path.display())]
    NotAFile { path: PathBuf },
    /// The file exceeds its limit. Its creator is at fault.
    #[error("{} has more than the {limit_bytes} bytes allowed", .path.display())]
    TooLarge { path: PathBuf, limit_bytes: u64 },
    /// The output would replace a key, a backup or a sealed file. The user has probably mistyped its name.
    #[error("{} holds a key, a backup or another file of the KMS, which would be lost; name another output", .path.display())]
    Occupied { path: PathBuf },
    /// An I/O error. The operator has to fix permissions or free space.
    #[error("cannot {action} {}: {kind}", .path.display())]
    System { action: &'static str, path: PathBuf, kind: io::ErrorKind },
}

impl FileError {
    pub(crate) fn system(action: &'static str, path: &Path, error: &io::Error) -> Self {
        Self::System { action, path: path.to_owned(), kind: error.kind() }
    }
}

/// Reads a regular file of at most `limit_bytes`. The last path component must not be a link, since the host controls some of these
/// folders.
pub fn read(path: &Path, limit_bytes: u64) -> Result<Vec<u8>, FileError> {
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let file = match rustix::fs::open(path, flags, Mode::empty()) {
        Ok(file) => File::from(file),
        Err(Errno::NOENT) => return Err(FileError::Missing { path: path.to_owned() }),
        Err(Errno::LOOP) => return Err(FileError::NotAFile { path: path.to_owned() }),
        Err(errno) => return Err(FileError::system("open", path, &errno.into())),
    };
    let failed = |error: io::Error| FileError::system("read", path, &error);
    if !file.metadata().map_err(failed)?.is_file() {
        return Err(FileError::NotAFile { path: path.to_owned() });
    }
    let mut bytes = Vec::new();
    file.take(limit_bytes.saturating_add(1)).read_to_end(&mut bytes).map_err(failed)?;
    if u64::try_from(bytes.len()).unwrap_or(u64::MAX) > limit_bytes {
        return Err(FileError::TooLarge { path: path.to_owned(), limit_bytes });
    }
    Ok(bytes)
}

/// As [`read`], but returns `None` for a missing file.
pub fn read_if_there(path: &Path, limit_bytes: u64) -> Result<Option<Vec<u8>>, FileError> {
    match read(path, limit_bytes) {
        Ok(bytes) => Ok(Some(bytes)),
        Err(FileError::Missing { .. }) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Parses a JSON object. Arrays are refused, although serde would accept one for a struct.
pub fn json_object<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, serde_json::Error> {
    match bytes.trim_ascii_start().first() {
        Some(b'[') => Err(serde_json::Error::custom("a list where an object has to be")),
        _ => serde_json::from_slice(bytes),
    }
}

/// Creates the parent folder of `path`.
pub fn make_folder_of(path: &Path) -> Result<(), FileError> {
    match path.parent().filter(|folder| !folder.as_os_str().is_empty()) {
        Some(folder) => fs::create_dir_all(folder).map_err(|error| FileError::system("make", folder, &error)),
        None => Ok(()),
    }
}

/// As [`write()`], for a name that a user chose, and may have mistyped.
///
/// dstack's scripts replace their earlier outputs, so that must succeed. A file that only its owner may read is probably a key, which
/// nothing can make again. It is kept under the first free name `FILE.~N~`.
pub fn write_output(path: &Path, bytes: &[u8], mode: u32) -> Result<(), FileError> {
    require_replaceable(path)?;
    if !read(path, bytes.len() as u64).map(SecretBytes::take).is_ok_and(|old| old.expose(|old| old == bytes)) {
        keep_if_private(path)?;
    }
    write(path, bytes, mode)
}

fn keep_if_private(path: &Path) -> Result<(), FileError> {
    if path.symlink_metadata().is_ok_and(|old| old.is_file() && old.len() > 0 && old.mode() & 0o077 == 0) {
        let mut names = (1u32..).map(|number| path.with_added_extension(format!("~{number}~")));
        let kept = names.find(|name| name.symlink_metadata().is_err()).expect("no folder has that many files");
        fs::hard_link(path, &kept).or_else(|_| fs::rename(path, &kept)).map_err(|error| FileError::system("keep", path, &error))?;
        let _closed_pipe = writeln!(io::stderr(), "note: the former {} is kept as {}", path.display(), kept.display());
    }
    Ok(())
}

/// Fails if `path` begins like a key of an operator or a custodian, a document of the cluster, or an age file.
pub fn require_replaceable(path: &Path) -> Result<(), FileError> {
    let mut beginning = Vec::new();
    if path.is_file() {
        let read = File::open(path).and_then(|file| file.take(32).read_to_end(&mut beginning));
        read.map_err(|error| FileError::system("read", path, &error))?;
    }
    let marks = ["DSTACK-", "DKMS-V1-", "age-encryption.org/", "-----BEGIN AGE ENCRYPTED"];
    if marks.iter().any(|mark| beginning.starts_with(mark.as_bytes())) {
        return Err(FileError::Occupied { path: path.to_owned() });
    }
    Ok(())
}

/// A private file that gets its name only when it is published, and is removed otherwise.
#[derive(Debug)]
pub struct Draft {
    file: File,
    hidden: PathBuf,
    path: PathBuf,
}

impl Draft {
    /// Begins a file for a name that a user chose. A pipe or a device is refused, because nothing written to it can be taken back.
    pub fn of(path: &Path) -> Result<Self, FileError> {
        if path.symlink_metadata().is_ok_and(|old| !old.is_file()) {
            return Err(FileError::NotAFile { path: path.to_owned() });
        }
        require_replaceable(path)?;
        let hidden = path.with_file_name(format!(".dstack-util-{:x}", getrandom::u64().unwrap_or_default()));
        let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&hidden);
        Ok(Self { file: file.map_err(|error| FileError::system("write", path, &error))?, hidden, path: path.to_owned() })
    }

    /// Whether it lies in a tmpfs or a ramfs.
    pub fn is_in_memory(&self) -> bool {
        const MAGICS: [u32; 2] = [0x0102_1994, 0x8584_58f6];
        rustix::fs::fstatfs(&self.file).is_ok_and(|system| MAGICS.contains(&(system.f_type as u32)))
    }

    /// Gives the file its name. A private file of that name is kept, as by [`write_output`].
    pub fn publish(self) -> Result<(), FileError> {
        keep_if_private(&self.path)?;
        let renamed = self.file.sync_all().and_then(|()| fs::rename(&self.hidden, &self.path));
        renamed.map_err(|error| FileError::system("write", &self.path, &error))
    }
}

impl io::Write for Draft {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

impl Drop for Draft {
    fn drop(&mut self) {
        let _gone_if_published = fs::remove_file(&self.hidden);
    }
}

/// Atomically creates or replaces a file with the permissions `mode`.
pub fn write(path: &Path, bytes: &[u8], mode: u32) -> Result<(), FileError> {
    let mut beside = path.as_os_str().to_owned();
    beside.push(".new");
    let beside = PathBuf::from(beside);
    let replace = || -> io::Result<()> {
        match fs::remove_file(&beside) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let mut out = OpenOptions::new().write(true).create_new(true).mode(mode).open(&beside)?;
        out.write_all(bytes)?;
        out.sync_all()?;
        fs::rename(&beside, path)?;
        let directory = path.parent().filter(|path| !path.as_os_str().is_empty()).unwrap_or(Path::new("."));
        File::open(directory)?.sync_all()
    };
    replace().map_err(|error| FileError::system("write", path, &error))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt as _;

    #[test]
    fn an_output_replaces_an_earlier_one_but_no_key_or_backup() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("out");
        for precious in ["DSTACK-OPERATOR-SECRET-KEY-1:00", "DSTACK-CUSTODIAN-KEY-1", "DKMS-V1-EXPORT", "age-encryption.org/v1"] {
            fs::write(&path, precious).unwrap();
            assert_eq!(write_output(&path, b"new", 0o600), Err(FileError::Occupied { path: path.clone() }));
            assert_eq!(fs::read_to_string(&path).unwrap(), precious);
        }
        fs::write(&path, "{}").unwrap();
        for key in ["first", "second", "second", "third"] {
            write_output(&path, key.as_bytes(), 0o600).unwrap();
        }
        let kept = [1, 2, 3].map(|number| fs::read_to_string(dir.path().join(format!("out.~{number}~"))).ok());
        assert_eq!(kept, [Some("first".to_owned()), Some("second".to_owned()), None]);
    }

    #[test]
    fn links_folders_pipes_and_large_files_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        write(&path("file"), b"12345", 0o600).unwrap();
        assert_eq!(fs::metadata(path("file")).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(read(&path("file"), 5).unwrap(), b"12345");
        assert_eq!(read(&path("file"), 4), Err(FileError::TooLarge { path: path("file"), limit_bytes: 4 }));
        std::os::unix::fs::symlink(path("file"), path("link")).unwrap();
        assert_eq!(read(&path("link"), 5), Err(FileError::NotAFile { path: path("link") }));
        assert_eq!(read(dir.path(), 5), Err(FileError::NotAFile { path: dir.path().to_owned() }));
        rustix::fs::mknodat(rustix::fs::CWD, path("pipe"), rustix::fs::FileType::Fifo, Mode::from_raw_mode(0o600), 0).unwrap();
        assert_eq!(read(&path("pipe"), 5), Err(FileError::NotAFile { path: path("pipe") }), "and without waiting for a writer");
        assert_eq!(read_if_there(&path("none"), 5), Ok(None));
        write(&path("file"), b"other", 0o644).unwrap();
        assert_eq!(read(&path("file"), 5).unwrap(), b"other");
    }
}
