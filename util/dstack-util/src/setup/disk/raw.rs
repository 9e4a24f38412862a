//! Direct access to a disk: reads, durable writes, the test for data, and marks.
//!
//! Never: authenticates anything. The host can write every byte, including a mark.

use std::fs::{File, OpenOptions};
use std::io::{Seek as _, SeekFrom};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use crate::files::FileError;

const CHUNK_BYTES: u64 = 1 << 20;
/// Number of chunks that are examined at the start of an area. They include the first backup of an ext4 superblock, at 128 MiB.
const LEADING_CHUNKS: u64 = 129;

/// A text at a fixed offset. It lies within one sector, so that it is written atomically.
#[derive(Debug, Clone, Copy)]
pub struct Mark<'a> {
    pub disk: &'a Path,
    pub at: u64,
    pub text: &'static [u8; 32],
}

impl<'a> Mark<'a> {
    /// The mark that is set before the first write of a format, and cleared before the app can store data.
    #[must_use]
    pub const fn unfinished(disk: &'a Path, at: u64) -> Self {
        Self { disk, at, text: b"dstack: no file system here yet\n" }
    }

    pub fn is_set(&self) -> Result<bool, FileError> {
        Ok(read(self.disk, self.at, self.text.len())? == self.text)
    }

    pub fn set(&self) -> Result<(), FileError> {
        write(self.disk, self.at, self.text)
    }

    pub fn clear(&self) -> Result<(), FileError> {
        if self.is_set()? { write(self.disk, self.at, &[0; 32]) } else { Ok(()) }
    }
}

pub fn size_bytes(disk: &Path) -> Result<u64, FileError> {
    File::open(disk).and_then(|mut file| file.seek(SeekFrom::End(0))).map_err(|error| FileError::system("read", disk, &error))
}

pub fn read(disk: &Path, at: u64, length: usize) -> Result<Vec<u8>, FileError> {
    let mut bytes = vec![0; length];
    File::open(disk).and_then(|file| file.read_exact_at(&mut bytes, at)).map_err(|error| FileError::system("read", disk, &error))?;
    Ok(bytes)
}

/// Returns once these bytes and all earlier writes are durable.
pub fn write(disk: &Path, at: u64, bytes: &[u8]) -> Result<(), FileError> {
    let written = OpenOptions::new().write(true).open(disk).and_then(|file| file.write_all_at(bytes, at).and_then(|()| file.sync_all()));
    written.map_err(|error| FileError::system("write to", disk, &error))
}

/// Whether the area from `start` to the end of the disk is zero at both of its ends, where file systems have their signatures.
pub fn is_blank(disk: &Path, start: u64) -> Result<bool, FileError> {
    for (at, length) in examined(disk, start)? {
        if !is_zero(&read(disk, at, length)?) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Overwrites the parts that [`is_blank`] examines.
pub fn erase(disk: &Path, start: u64) -> Result<(), FileError> {
    for (at, length) in examined(disk, start)? {
        if !is_zero(&read(disk, at, length)?) {
            write(disk, at, &vec![0; length])?;
        }
    }
    Ok(())
}

#[must_use]
pub fn is_zero(bytes: &[u8]) -> bool {
    bytes.chunks(4096).all(|chunk| [0; 4096].starts_with(chunk))
}

/// Offsets and lengths of the leading chunks and the last one.
fn examined(disk: &Path, start: u64) -> Result<impl Iterator<Item = (u64, usize)>, FileError> {
    let end = size_bytes(disk)?;
    let offsets = (0..LEADING_CHUNKS).map(move |index| start + index * CHUNK_BYTES).chain([end.saturating_sub(CHUNK_BYTES).max(start)]);
    Ok(offsets.filter(move |at| *at < end).map(move |at| (at, (end - at).min(CHUNK_BYTES) as usize)))
}
