//! File system and swap file of the data disk.
//!
//! Never: overwrites a file system that has been in use, unless the caller gives it up; fails a boot because of swap.
//! Source: dstack/util-and-deploy.md §5, §3 step 9.

use std::fs::{self, OpenOptions};
use std::io;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use super::raw::{self, Mark};
use crate::files::FileError;
use crate::program::{Program, ProgramError};
use crate::setup::compose::StorageFs;

/// Name of the ZFS pool.
const POOL: &str = "dstack";
const E2FSPROGS: &str = "Debian package e2fsprogs";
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
    #[error("{} holds data but no {wanted} file system: check storage_fs, attach the right disk, or zero it if its data is given up", .device.display())]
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

/// Whether the disk can hold data of an earlier boot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Disk {
    /// The file system is empty and, if it is encrypted, has a new volume key.
    New,
    /// The volume is older. This includes a resumed format, into which the host can put old blocks.
    Known,
}

impl Disk {
    const fn of(contents: Contents) -> Self {
        match contents {
            Contents::None => Self::New,
            Contents::Unfinished | Contents::AsFound => Self::Known,
        }
    }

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
    /// It holds no data. Reads do not necessarily return zeros.
    None,
    /// It has the mark of an interrupted format. A file system that has been in use is kept nevertheless.
    Unfinished,
    /// The contents must be preserved.
    AsFound,
}

impl Contents {
    /// Examines the disk of `mark`, whose data area starts at `data_at`.
    pub fn of(mark: Mark<'_>, data_at: u64) -> Result<Self, FileError> {
        Ok(match (raw::is_blank(mark.disk, data_at)?, mark.is_set()?) {
            (true, _) => Self::None,
            (false, true) => Self::Unfinished,
            (false, false) => Self::AsFound,
        })
    }
}

/// A device that holds, or will hold, the file system.
#[derive(Debug, Clone, Copy)]
pub struct Volume<'a> {
    pub device: &'a Path,
    pub contents: Contents,
    /// In the LUKS header, or at the end of an unencrypted device.
    pub unfinished: Mark<'a>,
    /// Whether freed blocks are reported to the host.
    pub discard: bool,
}

/// Fails if the kernel does not support the file system.
pub fn require(kind: StorageFs) -> Result<(), FilesystemError> {
    match kind {
        StorageFs::Zfs if !Path::new("/dev/zfs").exists() => Err(FilesystemError::NoZfs),
        StorageFs::Zfs | StorageFs::Ext4 => Ok(()),
    }
}

/// Whether `device` is mounted at `mount_point`. Anything else there is an error.
pub fn is_mounted(device: &Path, kind: StorageFs, mount_point: &Path) -> Result<bool, FilesystemError> {
    match source_of(mount_point)? {
        None => Ok(false),
        Some(source) if Path::new(&source) == device || kind == StorageFs::Zfs && source.starts_with(POOL) => Ok(true),
        Some(_) => Err(FilesystemError::Mounted { mount_point: mount_point.to_owned(), device: device.to_owned() }),
    }
}

/// Creates the file system if there is none, mounts it, and grows it to the size of the device.
pub fn mount(volume: Volume<'_>, kind: StorageFs, mount_point: &Path) -> Result<Disk, FilesystemError> {
    fs::create_dir_all(mount_point).map_err(|error| FileError::system("make", mount_point, &error))?;
    let (disk, grow) = match kind {
        StorageFs::Ext4 => {
            let disk = prepare_ext4(volume)?;
            let options = if volume.discard { "nosuid,nodev,discard" } else { "nosuid,nodev,nodiscard" };
            Program::new("mount", "Debian package mount").with(["-t", "ext4", "-o", options]).with([volume.device, mount_point]).run()?;
            // Only a mounted file system grows through its journal, and so survives a power cut meanwhile.
            (disk, Program::new("resize2fs", E2FSPROGS))
        }
        StorageFs::Zfs => (mount_zfs(volume, mount_point)?, zpool().with(["online", "-e", POOL])),
    };
    if let Err(error) = grow.with([volume.device]).run() {
        tracing::warn!(device = %volume.device.display(), reason = %error, "the file system does not grow with its disk");
    }
    Ok(disk)
}

/// Leaves a complete ext4 file system on the device, and no mark.
fn prepare_ext4(Volume { device, contents, unfinished, .. }: Volume<'_>) -> Result<Disk, FilesystemError> {
    match (contents, superblock(device)?) {
        (Contents::Unfinished | Contents::AsFound, Superblock::Used) | (Contents::AsFound, Superblock::NeverMounted) => {}
        (Contents::AsFound, Superblock::Missing) => return Err(FilesystemError::Foreign { device: device.to_owned(), wanted: "ext4" }),
        (Contents::None, _) | (Contents::Unfinished, Superblock::NeverMounted | Superblock::Missing) => {
            unfinished.set()?;
            // `mkfs` clears the end of its area, so that area must end before a mark on the same device.
            let size = (unfinished.disk == device).then(|| format!("{}k", unfinished.at / 1024));
            Program::new("mkfs.ext4", E2FSPROGS)
                .with(["-q", "-F", "-E", "nodiscard", "-L", "dstack-data"])
                .with([device])
                .with(size)
                .run()?;
        }
    }
    unfinished.clear()?;
    Ok(Disk::of(contents))
}

fn mount_zfs(Volume { device, contents, unfinished, discard }: Volume<'_>, mount_point: &Path) -> Result<Disk, FilesystemError> {
    if contents != Contents::None && superblock(device)? == Superblock::Used {
        return Err(FilesystemError::Foreign { device: device.to_owned(), wanted: "zfs" });
    }
    let autotrim = if discard { "autotrim=on" } else { "autotrim=off" };
    let import = || zpool().with(["import", "-o", autotrim, "-d"]).with([device]).with([POOL]).run();
    match contents {
        Contents::AsFound => import().map(drop)?,
        // ZFS labels are not parsed here, so only an import shows whether an interrupted pool is complete.
        Contents::Unfinished if import().is_ok() => {}
        Contents::Unfinished | Contents::None => {
            unfinished.set()?;
            let at = format!("mountpoint={}", mount_point.display());
            zpool().with(["create", "-f", "-o", autotrim, "-O", &at, "-O", "compression=lz4", POOL]).with([device]).run()?;
        }
    }
    unfinished.clear()?;
    Ok(Disk::of(contents))
}

fn zpool() -> Program {
    Program::new("zpool", "package zfsutils-linux")
}

#[derive(PartialEq, Eq)]
enum Superblock {
    Missing,
    NeverMounted,
    Used,
}

/// Reads `s_mtime`, `s_mnt_count`, `s_magic` and `s_rev_level` of an ext4 superblock. Noise matches the last two with probability 2⁻⁴⁸.
fn superblock(device: &Path) -> Result<Superblock, FileError> {
    let bytes = raw::read(device, 1024, 80)?;
    let is = |at: usize, value: &[u8]| bytes.get(at..).is_some_and(|field| field.starts_with(value));
    Ok(match (is(56, &[0x53, 0xef]) && is(76, &[1, 0, 0, 0]), is(44, &[0; 4]) && is(52, &[0; 2])) {
        (false, _) => Superblock::Missing,
        (true, true) => Superblock::NeverMounted,
        (true, false) => Superblock::Used,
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
    fn an_interrupted_mkfs_is_repeated_and_a_used_file_system_is_kept() {
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().set_len(BYTES).unwrap();
        let (device, unfinished) = (file.path(), Mark::unfinished(file.path(), BYTES - 32));
        let prepare = || prepare_ext4(Volume { device, contents: Contents::of(unfinished, 0).unwrap(), unfinished, discard: false });
        let run = |name, arguments: &[&str]| Program::new(name, E2FSPROGS).with(arguments).with([device]).run();
        assert_eq!(prepare(), Ok(Disk::New));
        assert_eq!(prepare(), Ok(Disk::Known), "a power cut before the first mount");
        // Unwritten sectors decrypt to noise: the superblock, its second half, or what follows it.
        for (at, length) in [(1024, 1024), (1536, 512), (2048, 64 << 10)] {
            raw::write(device, at, &vec![7; length]).unwrap();
            assert!(run("e2fsck", &["-fn"]).is_err(), "{at}");
            unfinished.set().unwrap();
            assert_eq!(prepare(), Ok(Disk::Known), "the volume key is not new");
            assert!(run("e2fsck", &["-fn"]).is_ok() && !unfinished.is_set().unwrap(), "{at}");
        }
        // The host restores the mark after a mount.
        run("tune2fs", &["-C", "1"]).unwrap();
        let used = fs::read(device).unwrap();
        unfinished.set().unwrap();
        assert_eq!(prepare(), Ok(Disk::Known));
        assert!(fs::read(device).unwrap() == used);
        // A damaged file system is left for repair.
        raw::write(device, 0, &[0; 4096]).unwrap();
        assert!(matches!(prepare(), Err(FilesystemError::Foreign { .. })));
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
