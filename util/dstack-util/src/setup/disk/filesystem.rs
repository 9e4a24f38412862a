//! File system and swap file of the data disk.
//!
//! Never: overwrites an existing file system; fails a boot because of swap.
//! Source: dstack/util-and-deploy.md §5, §3 step 9.

use std::fs::{self, OpenOptions};
use std::io;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use crate::files::FileError;
use crate::program::{Program, ProgramError};
use crate::setup::compose::StorageFs;

/// Name of the ZFS pool.
const POOL: &str = "dstack";
/// Offset of the magic number of ext2 to ext4: 1024 + 56.
const EXT_MAGIC_AT: usize = 1080;
const SWAP_FILE: &str = ".swap";
/// Last bytes of a swap file's first page.
const SWAP_MARK: &[u8; 10] = b"SWAPSPACE2";
/// Range of the page sizes that Linux uses.
const PAGE_BYTES_MIN: usize = 4 << 10;
const PAGE_BYTES_MAX: usize = 64 << 10;
const SWAP_BYTES_MIN: u64 = 1 << 20;

#[non_exhaustive]
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FilesystemError {
    /// This kernel has no ZFS. Operator's to fix: another image, or `"storage_fs": "ext4"` (which changes the compose hash).
    #[error(
        "storage_fs is zfs, but this kernel has none (no /dev/zfs): take an image with ZFS, or write \"storage_fs\": \"ext4\" into app-compose.json"
    )]
    NoZfs,
    /// The device is neither blank nor of the requested file system. The operator has to decide.
    #[error("{} holds another file system than {wanted}: attach the right disk, or wipe it if its data is given up", .device.display())]
    Foreign { device: PathBuf, wanted: &'static str },
    /// Something else is mounted there.
    #[error("{} is mounted already, and not from {}", .mount_point.display(), .device.display())]
    Mounted {
        mount_point: PathBuf,
        /// The device that should be there.
        device: PathBuf,
    },
    /// A program is missing or failed.
    #[error("{0}")]
    Program(#[from] ProgramError),
    #[error("{0}")]
    File(#[from] FileError),
}

/// Whether the file system was made just now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Disk {
    /// The disk was blank and has been formatted.
    New,
    /// The file system existed before.
    Known,
}

impl Disk {
    /// As event `data-disk` names it.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::New => "new",
            Self::Known => "known",
        }
    }
}

/// Prior knowledge about the contents of the device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Contents {
    /// It was never written to. Reads return no data, though not necessarily zeros.
    None,
    /// Formatting was interrupted. The contents are kept only if they are a complete file system.
    Unfinished,
    /// The contents must be preserved.
    AsFound,
}

/// Fails if the kernel does not support the file system.
pub fn require(kind: StorageFs) -> Result<(), FilesystemError> {
    match kind {
        StorageFs::Zfs if !Path::new("/dev/zfs").exists() => Err(FilesystemError::NoZfs),
        StorageFs::Zfs | StorageFs::Ext4 => Ok(()),
    }
}

/// Mounts `device`, and formats it first if it is blank. Idempotent.
pub fn mount(device: &Path, contents: Contents, kind: StorageFs, mount_point: &Path) -> Result<Disk, FilesystemError> {
    fs::create_dir_all(mount_point).map_err(|error| FileError::system("make", mount_point, &error))?;
    if let Some(source) = source_of(mount_point)? {
        let is_ours = source == device.to_string_lossy() || kind == StorageFs::Zfs && source.starts_with(POOL);
        let mounted = || FilesystemError::Mounted { mount_point: mount_point.to_owned(), device: device.to_owned() };
        return is_ours.then_some(Disk::Known).ok_or_else(mounted);
    }
    match kind {
        StorageFs::Ext4 => ext4(device, contents, mount_point),
        StorageFs::Zfs => zfs(device, contents, mount_point),
    }
}

fn ext4(device: &Path, contents: Contents, mount_point: &Path) -> Result<Disk, FilesystemError> {
    let disk = match beginning(device, contents)? {
        Beginning::Ext => Disk::Known,
        Beginning::Blank => {
            Program::new("mkfs.ext4", "Debian package e2fsprogs").with(["-q", "-F", "-L", "dstack-data"]).with([device]).run()?;
            Disk::New
        }
        Beginning::Other => return Err(FilesystemError::Foreign { device: device.to_owned(), wanted: "ext4" }),
    };
    Program::new("mount", "Debian package mount").with(["-t", "ext4", "-o", "nosuid,nodev"]).with([device, mount_point]).run()?;
    // Grow the file system if the disk was enlarged.
    if disk == Disk::Known
        && let Err(error) = Program::new("resize2fs", "Debian package e2fsprogs").with([device]).run()
    {
        tracing::warn!(device = %device.display(), reason = %error, "the file system does not grow with its disk");
    }
    Ok(disk)
}

fn zfs(device: &Path, contents: Contents, mount_point: &Path) -> Result<Disk, FilesystemError> {
    let zpool = || Program::new("zpool", "package zfsutils-linux");
    let at = format!("mountpoint={}", mount_point.display());
    let import = || zpool().with(["import", "-d"]).with([device]).with([POOL]);
    // ZFS labels are not parsed here, so only an import shows whether an interrupted pool is complete.
    if contents == Contents::Unfinished && import().run().is_ok() {
        return Ok(Disk::Known);
    }
    let (disk, call) = match beginning(device, contents)? {
        Beginning::Blank => (Disk::New, zpool().with(["create", "-f", "-O", &at, "-O", "compression=lz4", POOL]).with([device])),
        Beginning::Ext => return Err(FilesystemError::Foreign { device: device.to_owned(), wanted: "zfs" }),
        Beginning::Other => (Disk::Known, import()),
    };
    call.run()?;
    Ok(disk)
}

enum Beginning {
    Blank,
    Ext,
    Other,
}

/// Classifies the device by its first 64 KiB, where file systems have their signatures.
fn beginning(device: &Path, contents: Contents) -> Result<Beginning, FilesystemError> {
    use std::io::Read as _;
    if contents == Contents::None {
        return Ok(Beginning::Blank);
    }
    let mut bytes = vec![0; 64 << 10];
    let read = fs::File::open(device).and_then(|mut file| file.read_exact(&mut bytes));
    read.map_err(|error| FileError::system("read", device, &error))?;
    Ok(match bytes.get(EXT_MAGIC_AT..) {
        Some([0x53, 0xef, ..]) => Beginning::Ext,
        _ if bytes.iter().all(|byte| *byte == 0) || contents == Contents::Unfinished => Beginning::Blank,
        _ => Beginning::Other,
    })
}

/// The device mounted at `mount_point`, from the kernel's mount table.
fn source_of(mount_point: &Path) -> Result<Option<String>, FilesystemError> {
    let table = Path::new("/proc/self/mounts");
    let text = fs::read_to_string(table).map_err(|error| FileError::system("read", table, &error))?;
    let wanted = fs::canonicalize(mount_point).unwrap_or_else(|_| mount_point.to_owned());
    let fields = text.lines().rev().map(|line| line.split(' '));
    let found = fields.filter_map(|mut fields| Some((fields.next()?, fields.next()?))).find(|(_, at)| Path::new(at) == wanted);
    Ok(found.map(|(source, _)| source.to_owned()))
}

/// Enables a swap file of `bytes` below `mount_point`, and creates it if necessary. Idempotent.
///
/// A failure is only a warning: nothing else can open the disk, and its data matters more than swap.
pub fn swap(mount_point: &Path, bytes: u64) {
    let file = mount_point.join(SWAP_FILE);
    let table = fs::read_to_string("/proc/swaps").unwrap_or_default();
    if bytes < SWAP_BYTES_MIN || table.lines().any(|line| line.split_ascii_whitespace().next() == Some(&*file.to_string_lossy())) {
        return;
    }
    let made = if is_swap(&file, bytes) { Ok(()) } else { make_swap(&file, bytes) };
    let on = made.and_then(|()| Ok(Program::new("swapon", "Debian package mount").with([&file]).run()?));
    if let Err(error) = on {
        tracing::warn!(file = %file.display(), reason = %error, "the app runs without swap");
    }
}

/// Creates the file under a temporary name and renames it, so that a power cut leaves no incomplete swap file.
fn make_swap(file: &Path, bytes: u64) -> Result<(), FilesystemError> {
    let beside = file.with_extension("new");
    let failed = |error: io::Error| FileError::system("make", &beside, &error);
    // Remove old files first: there may be no space for both.
    for old in [file, &beside] {
        match fs::remove_file(old) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(FileError::system("remove", old, &error).into()),
            _ => {}
        }
    }
    let make = || -> Result<(), FilesystemError> {
        let made = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&beside).map_err(failed)?;
        // A swap file must not have holes.
        rustix::fs::fallocate(&made, rustix::fs::FallocateFlags::empty(), 0, bytes).map_err(|errno| failed(errno.into()))?;
        Program::new("mkswap", "Debian package util-linux").with([&beside]).run()?;
        made.sync_all().map_err(failed)?;
        Ok(fs::rename(&beside, file).map_err(failed)?)
    };
    // A leftover file would waste the app's space.
    make().inspect_err(|_| drop(fs::remove_file(&beside)))
}

/// Whether the file has that size and a swap signature. Earlier versions could leave a file without one.
fn is_swap(file: &Path, bytes: u64) -> bool {
    use std::io::Read as _;
    if !fs::symlink_metadata(file).is_ok_and(|metadata| metadata.is_file() && metadata.size() == bytes) {
        return false;
    }
    let mut beginning = vec![0; PAGE_BYTES_MAX];
    let read = fs::File::open(file).and_then(|mut file| file.read_exact(&mut beginning));
    // The signature is at the end of the first page, whose size depends on the machine.
    let mut pages = std::iter::successors(Some(PAGE_BYTES_MIN), |bytes| bytes.checked_mul(2)).take_while(|bytes| *bytes <= PAGE_BYTES_MAX);
    read.is_ok() && pages.any(|bytes| beginning.get(..bytes).is_some_and(|page| page.ends_with(SWAP_MARK)))
}

#[cfg(test)]
mod tests {
    use super::*;

    const BYTES: u64 = 2 << 20;

    #[test]
    fn noise_is_a_blank_disk_only_where_making_it_was_cut_off() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let mut bytes = vec![7; 64 << 10];
        fs::write(file.path(), &bytes).unwrap();
        assert!(matches!(beginning(file.path(), Contents::AsFound), Ok(Beginning::Other)));
        assert!(matches!(beginning(file.path(), Contents::Unfinished), Ok(Beginning::Blank)));
        // `mkfs` writes this last, so the file system is complete.
        bytes[EXT_MAGIC_AT..EXT_MAGIC_AT + 2].copy_from_slice(&[0x53, 0xef]);
        fs::write(file.path(), &bytes).unwrap();
        assert!(matches!(beginning(file.path(), Contents::Unfinished), Ok(Beginning::Ext)));
    }

    /// Turns the file off again where this machine lets tests turn swap on.
    struct Off<'a>(&'a Path);

    impl Drop for Off<'_> {
        fn drop(&mut self) {
            let _ = Program::new("swapoff", "mount").with([self.0]).run();
        }
    }

    #[test]
    fn swap_is_whole_or_made_anew_and_never_in_the_way() {
        let dir = tempfile::tempdir().unwrap();
        let (file, beside) = (dir.path().join(SWAP_FILE), dir.path().join(".swap.new"));
        let zeros = |path: &Path, bytes: u64| fs::File::create(path).unwrap().set_len(bytes).unwrap();
        // Leftovers of a power cut under the final name (earlier versions) and under the temporary one; then a file of another size.
        for (old, half) in [(Some(BYTES), None), (None, Some(BYTES / 2)), (Some(BYTES / 2), Some(BYTES))] {
            let _ = fs::remove_file(&file);
            old.iter().for_each(|bytes| zeros(&file, *bytes));
            half.iter().for_each(|bytes| zeros(&beside, *bytes));
            assert!(!is_swap(&file, BYTES));
            swap(dir.path(), BYTES);
            let _off = Off(&file);
            assert!(is_swap(&file, BYTES), "{old:?} {half:?}");
            assert!(!beside.exists());
        }
        let inode = || fs::metadata(&file).unwrap().ino();
        let before = inode();
        swap(dir.path(), BYTES);
        let _off = Off(&file);
        assert_eq!(inode(), before, "a whole one stays");
    }

    #[test]
    fn a_disk_without_space_for_swap_keeps_its_space() {
        let dir = tempfile::tempdir().unwrap();
        swap(dir.path(), 1 << 60);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
        swap(&dir.path().join("nowhere"), BYTES);
        swap(dir.path(), 0);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
