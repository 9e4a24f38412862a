//! File access with size limits, private permissions for secrets, no accidental overwriting, and no half-written file.

use std::fs::{File, OpenOptions};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::Path;

use dstack_secret::SecretBytes;

use crate::failure::Failure;

/// The beginning of an operator's key file.
pub(crate) const SECRET_PREFIX: &str = "DSTACK-OPERATOR-SECRET-KEY-1:";
/// A bound on the files that [`overwrite`] reads. The longest is the request of a recovery, which has a whole export.
const OUTPUT_BYTES_MAX: usize = 2 * dstack_protocol::state::STATE_BYTES_MAX;

/// Reads a whole file of at most `bytes_max`.
pub(crate) fn read(path: &Path, bytes_max: usize) -> Result<Vec<u8>, Failure> {
    let unreadable = |error: std::io::Error| Failure::unable(format!("cannot read {}: {error}", path.display()), "check the path");
    let file = File::open(path).map_err(unreadable)?;
    let mut bytes = Vec::new();
    // Reading one extra byte detects an oversized file even if its size is not known in advance.
    let limit = u64::try_from(bytes_max).unwrap_or(u64::MAX).saturating_add(1);
    file.take(limit).read_to_end(&mut bytes).map_err(unreadable)?;
    if bytes.len() > bytes_max {
        let what = format!("{} has more than {bytes_max} bytes", path.display());
        return Err(Failure::unable(what, "is it the right file?"));
    }
    Ok(bytes)
}

/// As [`read`], UTF-8.
pub(crate) fn read_text(path: &Path, bytes_max: usize) -> Result<String, Failure> {
    String::from_utf8(read(path, bytes_max)?)
        .map_err(|_| Failure::unable(format!("{} is not UTF-8 text", path.display()), "is it the right file?"))
}

/// Reads a secret that only its owner may read.
pub(crate) fn read_secret(path: &Path, bytes_max: usize) -> Result<SecretBytes, Failure> {
    let unreadable = |error: std::io::Error| Failure::unable(format!("cannot read {}: {error}", path.display()), "check the path");
    let mode = std::fs::metadata(path).map_err(unreadable)?.mode();
    if mode & 0o077 != 0 {
        let what = format!("{} can be read by others (mode {:o})", path.display(), mode & 0o777);
        return Err(Failure::unable(what, "if this is the right file, `chmod 600` it, and consider who may have read it"));
    }
    read(path, bytes_max).map(SecretBytes::take)
}

/// Writes a new file; refuses to replace one.
pub(crate) fn write_new(path: &Path, bytes: &[u8]) -> Result<(), Failure> {
    write_whole(path, |file| file.write_all(bytes), 0o644, link_new)
}

/// Writes a new file that only its owner may read.
pub(crate) fn write_secret(path: &Path, bytes: &SecretBytes) -> Result<(), Failure> {
    bytes.expose(|bytes| write_whole(path, |file| file.write_all(bytes), 0o600, link_new))
}

/// Writes a file in place of what was there, unless that is a secret key. A name that the user chose takes [`overwrite`].
pub(crate) fn replace(path: &Path, bytes: &[u8]) -> Result<(), Failure> {
    let old = std::fs::metadata(path).ok();
    // A rename would put a file in the place of a pipe or a device, such as /dev/stdout.
    if old.as_ref().is_some_and(|old| !old.is_file()) {
        return std::fs::write(path, bytes).map_err(|error| unwritable(path, &error));
    }
    if holds_secret_key(path) {
        let what = format!("{} holds a secret key, which would be lost", path.display());
        return Err(Failure::usage(what, "name another file; no flag overwrites a key"));
    }
    let target = std::fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
    write_whole(
        &target,
        |file| file.write_all(bytes),
        old.map_or(0o644, |old| old.mode() & 0o777),
        |draft, path| std::fs::rename(draft, path),
    )
}

/// Writes a file that the user has named, and may have mistyped. It replaces only an earlier output of the command, which `is_own` recognizes.
pub(crate) fn overwrite(path: &Path, bytes: &[u8], is_own: impl Fn(&[u8]) -> bool) -> Result<(), Failure> {
    let has_content = std::fs::metadata(path).is_ok_and(|old| old.is_file() && old.len() > 0);
    if has_content && !holds_secret_key(path) && !read(path, OUTPUT_BYTES_MAX).is_ok_and(|old| is_own(&old)) {
        let what = format!("{} is no earlier output of this command, and its content would be lost", path.display());
        return Err(Failure::usage(what, "name another file, or remove that one yourself"));
    }
    replace(path, bytes)
}

/// Writes a file of any size in place of what was there. The caller has checked that nothing is lost.
pub(crate) fn replace_streamed(path: &Path, fill: impl FnOnce(&mut File) -> io::Result<()>) -> Result<(), Failure> {
    write_whole(path, fill, 0o644, |draft, path| std::fs::rename(draft, path))
}

/// Creates a folder, unless it exists.
pub(crate) fn make_folder(path: &Path) -> Result<(), Failure> {
    std::fs::create_dir_all(path).map_err(|error| Failure::unable(format!("cannot make {}: {error}", path.display()), "check the path"))
}

/// Writes a draft beside `path`, and has `publish` give it its name. A full disk or a crash thus leaves no half file under that name.
fn write_whole(
    path: &Path,
    fill: impl FnOnce(&mut File) -> io::Result<()>,
    mode: u32,
    publish: fn(&Path, &Path) -> io::Result<()>,
) -> Result<(), Failure> {
    let write = |draft: &Path| {
        let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(draft)?;
        fill(&mut file)?;
        file.sync_all()?;
        publish(draft, path)
    };
    // A process id repeats in containers, and the draft of a killed process would then be in the way.
    let unique = getrandom::u64().unwrap_or_else(|_| std::process::id().into());
    let draft = path.with_added_extension(format!("{unique:x}.new"));
    let written = write(&draft);
    let _gone_after_a_rename = std::fs::remove_file(&draft);
    written.map_err(|error| unwritable(path, &error))?;

    // The new name survives a power cut only once its directory is flushed. Some file systems cannot do that.
    let directory = path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let _unsupported = File::open(directory).and_then(|directory| directory.sync_all());
    Ok(())
}

/// Gives `draft` a name that no file has. FAT, as on a custodian's USB stick, has no hard links.
fn link_new(draft: &Path, path: &Path) -> io::Result<()> {
    match std::fs::hard_link(draft, path) {
        Err(_) if path.symlink_metadata().is_err() => std::fs::rename(draft, path),
        linked => linked,
    }
}

/// Whether the file begins like the key file of an operator or a custodian.
fn holds_secret_key(path: &Path) -> bool {
    let marks = [SECRET_PREFIX, "DSTACK-CUSTODIAN-KEY-", "age-encryption.org/", "-----BEGIN AGE ENCRYPTED"];
    let begins_with = |mark: &str| {
        let mut beginning = vec![0; mark.len()];
        File::open(path).and_then(|mut file| file.read_exact(&mut beginning)).is_ok() && beginning == mark.as_bytes()
    };
    marks.into_iter().any(begins_with)
}

fn unwritable(path: &Path, error: &io::Error) -> Failure {
    let hint = match error.kind() {
        io::ErrorKind::AlreadyExists => "name a new file; nothing is overwritten",
        _ => "check the folder, its permissions and its free space",
    };
    Failure::unable(format!("cannot write {}: {error}", path.display()), hint)
}
