//! The encrypted data disk.
//!
//! Owns: the sequence of formatting, header validation, unlocking, mounting and swap.
//! Never: uses an unencrypted disk unless the kernel's command line is measured.
//! Source: dstack/util-and-deploy.md §5; dstack/0.6.7.md §11.
//!
//! A first format has five steps, each durable before the next begins. After an interruption, the next run continues as follows.
//!
//! | step | state after an interruption | next run |
//! | --- | --- | --- |
//! | 1 set the mark | no header, blank data area | starts again |
//! | 2 write the header | partial header, blank data area | starts again, with any key |
//! | 3 create the file system | mark, no file system that was ever mounted | repeats step 3, with the same key only |
//! | 4 clear the mark | empty file system | mounts it |
//! | 5 mount | file system in use | mounts it, even if the mark has returned |

pub mod filesystem;
pub mod header;
pub mod luks;
pub mod raw;

use std::path::Path;

use dstack_env::Epochs;
use dstack_protocol::Platform;

use super::compose::StorageFs;
use filesystem::{Contents, Disk, FilesystemError, Volume};
use luks::{DiskKey, LuksError};
use raw::Mark;

#[non_exhaustive]
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DiskError {
    #[error("{0}")]
    Luks(#[from] LuksError),
    #[error("{0}")]
    Filesystem(#[from] FilesystemError),
    /// An unmeasured kernel command line disables encryption.
    #[error("dstack.storage_encrypted=0 on a platform whose kernel command line is not measured: a host could write it; refused")]
    Unencrypted,
}

/// Disk options on the kernel's command line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KernelOptions {
    /// `dstack.storage_encrypted`, on unless it is 0.
    pub encrypted: bool,
    /// `dstack.storage_fs`.
    pub storage_fs: Option<StorageFs>,
}

impl KernelOptions {
    /// Parses a command line. The last occurrence of an option wins, as in the kernel.
    #[must_use]
    pub fn parse(command_line: &str) -> Self {
        let mut kernel_options = Self { encrypted: true, storage_fs: None };
        for word in command_line.split_ascii_whitespace() {
            match word.split_once('=') {
                Some(("dstack.storage_encrypted", value)) => kernel_options.encrypted = !matches!(value, "0" | "false"),
                Some(("dstack.storage_fs", "zfs")) => kernel_options.storage_fs = Some(StorageFs::Zfs),
                Some(("dstack.storage_fs", "ext4")) => kernel_options.storage_fs = Some(StorageFs::Ext4),
                _ => {}
            }
        }
        kernel_options
    }

    /// The compose file's choice, else the command line's, else ZFS.
    #[must_use]
    pub fn file_system(&self, of_compose: Option<StorageFs>) -> StorageFs {
        of_compose.or(self.storage_fs).unwrap_or(StorageFs::Zfs)
    }

    /// Refuses an unencrypted disk on platforms that do not measure the command line.
    pub const fn require_measured(&self, platform: Platform) -> Result<(), DiskError> {
        match (self.encrypted, platform) {
            (true, _) | (false, Platform::Tdx) => Ok(()),
            (false, _) => Err(DiskError::Unencrypted),
        }
    }
}

#[derive(Debug)]
pub struct DiskOptions<'a> {
    /// Block device, or an image file.
    pub disk: &'a Path,
    pub mount_point: &'a Path,
    pub key: DiskKey<'a>,
    pub file_system: StorageFs,
    /// Only a measured command line can turn this off.
    pub encrypted: bool,
    /// `requirements.ephemeral_data_disk`: every boot formats the disk, whatever it holds.
    pub ephemeral: bool,
    /// `storage_discard`: freed blocks are reported to the host.
    pub discard: bool,
    pub swap_bytes: u64,
}

impl DiskOptions<'_> {
    /// Whether [`open`] may format the disk under a key that later boots need, and that depends on the instance seed.
    pub fn needs_stored_seed(&self) -> Result<bool, DiskError> {
        Ok(self.encrypted && self.key.lasts && !self.ephemeral && luks::may_format(self.disk)?)
    }

    /// The epochs of the disk's key, if the disk holds data to keep and they are older than those of this boot.
    pub fn older_epochs(&self) -> Result<Option<Epochs>, DiskError> {
        if !self.encrypted || self.ephemeral || luks::may_format(self.disk)? {
            return Ok(None);
        }
        let (recorded, boot) = (luks::recorded_epochs(self.disk)?, self.key.epochs);
        Ok(recorded.filter(|recorded| *recorded != boot && recorded.root <= boot.root && recorded.app <= boot.app))
    }
}

/// Unlocks and mounts the disk, and formats it first if it holds no data or is ephemeral. Idempotent.
///
/// Returns [`Disk::New`] if the whole format was done in this boot, also if the host wiped an old disk.
pub fn open(wanted: &DiskOptions<'_>) -> Result<Disk, DiskError> {
    // Check this first, so that a failure leaves the disk blank.
    filesystem::require(wanted.file_system)?;
    let device = if wanted.encrypted { Path::new(luks::MAPPED) } else { wanted.disk };
    let disk = if filesystem::is_mounted(device, wanted.file_system, wanted.mount_point)? {
        // A second run in one boot leaves the disk as it is, even an ephemeral one.
        if wanted.ephemeral { Disk::New } else { Disk::Known }
    } else {
        let (contents, unfinished) = if wanted.encrypted { unlock(wanted)? } else { examine_unencrypted(wanted)? };
        filesystem::mount(Volume { device, contents, unfinished, discard: wanted.discard }, wanted.file_system, wanted.mount_point)?
    };
    filesystem::swap(wanted.mount_point, wanted.swap_bytes);
    Ok(disk)
}

fn unlock<'a>(&DiskOptions { disk, key, ephemeral, discard, .. }: &DiskOptions<'a>) -> Result<(Contents, Mark<'a>), LuksError> {
    luks::close()?;
    let (header, contents) = if ephemeral { (luks::overwrite(disk, key)?, Contents::None) } else { luks::prepare(disk, key)? };
    tracing::info!(disk = %disk.display(), ?contents, "the data disk has a valid header, and its key fits");
    luks::open(disk, &header, key, discard)?;
    Ok((contents, luks::unfinished(disk)))
}

fn examine_unencrypted<'a>(&DiskOptions { disk, ephemeral, .. }: &DiskOptions<'a>) -> Result<(Contents, Mark<'a>), FilesystemError> {
    tracing::warn!(disk = %disk.display(), "the data disk is not encrypted, by the kernel's command line");
    let unfinished = Mark::unfinished(disk, raw::size_bytes(disk)?.saturating_sub(32));
    Ok((if ephemeral { Contents::None } else { Contents::of(unfinished, 0)? }, unfinished))
}

#[cfg(test)]
mod tests {
    use dstack_env::sealed::Epochs;
    use dstack_secret::SecretBytes;

    use super::*;
    use crate::program::Program;

    #[test]
    fn kernel_options_are_parsed_and_checked() {
        let kernel_options =
            KernelOptions::parse("console=ttyS0 dstack.storage_fs=ext4 dstack.storage_encrypted=0 dstack.storage_fs=xfs\n");
        assert_eq!(kernel_options, KernelOptions { encrypted: false, storage_fs: Some(StorageFs::Ext4) });
        assert_eq!(kernel_options.file_system(Some(StorageFs::Zfs)), StorageFs::Zfs);
        assert_eq!(KernelOptions::parse("").file_system(None), StorageFs::Zfs);
        assert_eq!(kernel_options.require_measured(Platform::GcpTdx), Err(DiskError::Unencrypted));
        assert_eq!(
            (kernel_options.require_measured(Platform::Tdx), KernelOptions::parse("").require_measured(Platform::GcpTdx)),
            (Ok(()), Ok(()))
        );
    }

    /// A loop device that is detached on drop.
    struct Loop(std::path::PathBuf);

    impl Drop for Loop {
        fn drop(&mut self) {
            let _ = Program::new("losetup", "mount").with(["-d"]).with([&self.0]).run();
        }
    }

    struct Mounted<'a>(&'a Path);

    impl Drop for Mounted<'_> {
        fn drop(&mut self) {
            let _ = Program::new("umount", "mount").with([self.0]).run();
        }
    }

    /// Whether this process has CAP_SYS_RESOURCE, which a guest's root has and a container's may lack: without it the kernel resizes nothing.
    fn may_resize() -> bool {
        let status = std::fs::read_to_string("/proc/self/status").unwrap();
        let capabilities = status.lines().find_map(|line| line.strip_prefix("CapEff:")).unwrap();
        u64::from_str_radix(capabilities.trim(), 16).unwrap() >> 24 & 1 == 1
    }

    #[test]
    fn a_loop_device_is_made_mounted_and_known_again() {
        let dir = tempfile::tempdir().unwrap();
        let (image, mount_point) = (dir.path().join("image"), dir.path().join("data"));
        std::fs::File::create(&image).unwrap().set_len(64 << 20).unwrap();
        let attached = Program::new("losetup", "Debian package mount").with(["-f", "--show"]).with([&image]).run();
        let device = match attached {
            Ok(out) => Loop(String::from_utf8(out).unwrap().trim().into()),
            Err(error) => {
                eprintln!("left out: no loop device here ({error})");
                return;
            }
        };
        let key = SecretBytes::take(vec![7; 32]);
        let wanted = |encrypted, file_system| DiskOptions {
            disk: &device.0,
            mount_point: &mount_point,
            key: DiskKey { secret: &key, epochs: Epochs::default(), lasts: true },
            ephemeral: false,
            discard: true,
            file_system,
            encrypted,
            swap_bytes: 0,
        };
        if !Path::new("/dev/zfs").exists() {
            assert_eq!(open(&wanted(false, StorageFs::Zfs)), Err(FilesystemError::NoZfs.into()));
        }
        assert_eq!(open(&wanted(false, StorageFs::Ext4)), Ok(Disk::New));
        let _mounted = Mounted(&mount_point);
        std::fs::write(mount_point.join("kept"), "data").unwrap();
        assert_eq!(open(&wanted(false, StorageFs::Ext4)), Ok(Disk::Known));
        assert_eq!(std::fs::read(mount_point.join("kept")).unwrap(), b"data");
        // The next boot finds a larger disk.
        Program::new("umount", "mount").with([&mount_point]).run().unwrap();
        std::fs::OpenOptions::new().write(true).open(&image).unwrap().set_len(128 << 20).unwrap();
        Program::new("losetup", "mount").with(["-c"]).with([&device.0]).run().unwrap();
        assert_eq!(open(&wanted(false, StorageFs::Ext4)), Ok(Disk::Known));
        let size = rustix::fs::statvfs(&mount_point).unwrap();
        assert_eq!(size.f_blocks * size.f_frsize > 100 << 20, may_resize(), "it grows with its disk");
        assert_eq!(std::fs::read(mount_point.join("kept")).unwrap(), b"data");
        let discards = || {
            let mounts = std::fs::read_to_string("/proc/self/mounts").unwrap();
            mounts.lines().find(|line| line.contains(mount_point.to_str().unwrap())).unwrap().contains(",discard")
        };
        assert!(discards());
        // An ephemeral disk is formatted once per boot.
        let ephemeral = DiskOptions { ephemeral: true, discard: false, ..wanted(false, StorageFs::Ext4) };
        Program::new("umount", "mount").with([&mount_point]).run().unwrap();
        assert_eq!(open(&ephemeral), Ok(Disk::New));
        assert!(!mount_point.join("kept").exists() && !discards());
        std::fs::write(mount_point.join("kept"), "data").unwrap();
        assert_eq!(open(&ephemeral), Ok(Disk::New));
        assert!(mount_point.join("kept").exists());
        Program::new("umount", "mount").with([&mount_point]).run().unwrap();
        let refused = open(&wanted(true, StorageFs::Ext4)).unwrap_err();
        assert!(matches!(refused, DiskError::Luks(LuksError::Foreign { .. })), "a plain disk is not formatted over: {refused}");
    }
}
