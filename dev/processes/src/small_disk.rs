//! A small ext4 file system on a loop device, for tests of a full disk and of power cuts.
//!
//! It needs root, and is unmounted and detached when dropped.
//! Source: ADR 0001.

use std::fs::File;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::error::ClusterError;
use super::process::run;

const BLOCK: [u8; 4096] = [0x5a; 4096];

/// A mounted ext4 image.
#[derive(Debug)]
pub struct SmallDisk {
    mount: PathBuf,
    image: PathBuf,
}

impl SmallDisk {
    /// Whether this process may mount: only root may.
    #[must_use]
    pub fn possible() -> bool {
        rustix::process::geteuid().is_root()
    }

    /// An empty file system of `mib` MiB at `mount`, which is made if absent.
    pub fn mount(mount: &Path, mib: u64) -> Result<Self, ClusterError> {
        let image = mount.with_extension("img");
        let file = |error| ClusterError::file(&image, error);
        File::create(&image).and_then(|made| made.set_len(mib << 20)).map_err(file)?;
        run(Command::new("mkfs.ext4").args(["-q", "-F", "-m", "0"]).arg(&image))?;
        std::fs::create_dir_all(mount).map_err(|error| ClusterError::file(mount, error))?;
        let disk = Self { mount: mount.to_owned(), image };
        disk.attach()?;
        Ok(disk)
    }

    /// The kernel frees the loop device together with the mount.
    fn attach(&self) -> Result<(), ClusterError> {
        run(Command::new("mount").args(["-o", "loop"]).args([&self.image, &self.mount])).map(drop)
    }

    /// Shuts the file system down without flushing data or journal, and mounts it again. No file may be open.
    pub fn cut_power(&self) -> Result<(), ClusterError> {
        // ext4 has the same shutdown ioctl as XFS.
        run(Command::new("xfs_io").args(["-x", "-c", "shutdown"]).arg(&self.mount))?;
        run(Command::new("umount").arg(&self.mount))?;
        self.attach()
    }

    fn filler(&self) -> PathBuf {
        self.mount.join("filler")
    }

    /// Writes until there is no space left.
    pub fn fill(&self) -> Result<(), ClusterError> {
        let wrong = |error: std::io::Error| ClusterError::file(self.filler(), error);
        let mut file = File::options().create(true).append(true).open(self.filler()).map_err(wrong)?;
        loop {
            match file.write_all(&BLOCK).and_then(|()| file.flush()) {
                Ok(()) => {}
                Err(error) if error.kind() == std::io::ErrorKind::StorageFull => return Ok(()),
                Err(error) => return Err(wrong(error)),
            }
        }
    }

    /// Undoes [`Self::fill`].
    pub fn free(&self) -> Result<(), ClusterError> {
        std::fs::remove_file(self.filler()).map_err(|error| ClusterError::file(self.filler(), error))
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // The unmount is lazy, because an exiting process may still hold files. The device is freed with the last of them.
        if let Err(error) = run(Command::new("umount").arg("-l").arg(&self.mount)) {
            eprintln!("small disk: {error}");
        }
        let _left_to_the_temporary_directory = std::fs::remove_file(&self.image);
    }
}
