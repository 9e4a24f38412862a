//! Raw disks: GUID partition tables and FAT file systems.
//!
//! Source: UEFI specification, "GUID Partition Table Disk Layout"; TCG PC Client Platform Firmware Profile, `UEFI_GPT_DATA`.

use std::io::{self, Cursor, Read, Seek, SeekFrom, Write};
use std::ops::Range;

use fatfs::{FatType, FileSystem, FormatVolumeOptions, FsOptions};
use sha2::{Digest as _, Sha256};

use super::authenticode::number;

const SECTOR: usize = 512;
const HEADER_BYTES: usize = 92;
const ENTRY_BYTES: usize = 128;
const ENTRIES: usize = 128;
/// A partition table lies within this many bytes at the start of its disk.
pub(super) const TABLE_BYTES_MAX: usize = 1 << 20;
/// Partition types, in the byte order of the disk.
const EFI_SYSTEM: [u8; 16] = *b"\x28\x73\x2a\xc1\x1f\xf8\xd2\x11\xba\x4b\x00\xa0\xc9\x3e\xc9\x3b";
const LINUX_DATA: [u8; 16] = *b"\xaf\x3d\xc6\x0f\x83\x84\x72\x47\x8e\x79\x3d\x69\xd8\x47\x7d\xe4";
/// The program that a firmware starts from a system partition.
pub(super) const BOOT_PROGRAM: &str = "EFI/BOOT/BOOTX64.EFI";
/// FAT32 needs 65,525 clusters.
const FAT_BYTES_MIN: usize = 34 << 20;

/// The primary partition table of a disk.
pub(crate) struct Table<'a> {
    header: &'a [u8],
    /// The entries that are in use.
    partitions: Vec<&'a [u8; ENTRY_BYTES]>,
}

impl<'a> Table<'a> {
    /// `None` if there is none, or a checksum is wrong.
    pub(crate) fn parse(disk: &'a [u8]) -> Option<Self> {
        let header = disk.get(SECTOR..SECTOR + HEADER_BYTES).filter(|header| header.starts_with(b"EFI PART"))?;
        let entries = disk.get(number::<8>(header, 72)?.checked_mul(SECTOR)?..)?.get(..number::<4>(header, 80)? * ENTRY_BYTES)?;
        let unsummed = [header.get(..16)?, &[0; 4], header.get(20..)?].concat();
        let expected = [(12, HEADER_BYTES), (16, checksum(&unsummed)), (84, ENTRY_BYTES), (88, checksum(entries))];
        let partitions = entries.as_chunks().0.iter().filter(|entry| !entry.starts_with(&[0; 16])).collect();
        expected.into_iter().all(|(offset, value)| number::<4>(header, offset) == Some(value)).then_some(Self { header, partitions })
    }

    /// What the firmware measures of it.
    pub(crate) fn event(&self) -> Vec<u8> {
        let count = (self.partitions.len() as u64).to_le_bytes();
        [self.header, &count].into_iter().chain(self.partitions.iter().map(|entry| &entry[..])).flatten().copied().collect()
    }

    /// The bytes of the disk that its first EFI system partition takes.
    pub(super) fn system_partition(&self) -> Option<Range<usize>> {
        let entry = *self.partitions.iter().find(|entry| entry.starts_with(&EFI_SYSTEM))?;
        Some(number::<8>(entry, 32)?.checked_mul(SECTOR)?..number::<8>(entry, 40)?.checked_add(1)?.checked_mul(SECTOR)?)
    }
}

/// A disk of 4 MiB with one empty partition named `label`. A guest grows it to the size of its cloud disk.
pub(super) fn empty_disk(label: &str) -> Vec<u8> {
    partitioned(LINUX_DATA, label, vec![0; 2 << 20])
}

/// A disk that boots `program`.
pub(crate) fn boot_disk(program: &[u8]) -> io::Result<Vec<u8>> {
    let mut system = fat(*b"DSTACKBOOT ", &[(BOOT_PROGRAM, program)])?;
    // `fatfs` gives `.` and `..` long names, and names the root by its cluster instead of 0. The two folders precede the program.
    let folders = system.as_chunks_mut::<SECTOR>().0.iter_mut().filter(|sector| sector.starts_with(b"A.\0\0\0\xff\xff"));
    for (depth, folder) in folders.take(2).enumerate() {
        if let [first, own, third, above, ..] = folder.as_chunks_mut::<32>().0 {
            (*first, *own, third[0], above[0]) = (*own, *above, 0xe5, 0xe5);
            own[26] = if depth == 0 { 0 } else { own[26] };
        }
    }
    Ok(partitioned(EFI_SYSTEM, "dstack-boot", system))
}

/// A disk with one partition of whole megabytes, and a megabyte for the table on each side of it.
fn partitioned(kind: [u8; 16], label: &str, content: Vec<u8>) -> Vec<u8> {
    const FIRST: usize = TABLE_BYTES_MAX / SECTOR;
    const TABLE_SECTORS: usize = ENTRIES * ENTRY_BYTES / SECTOR;
    let (short, long) = (|number: usize| (number as u32).to_le_bytes(), |number: usize| (number as u64).to_le_bytes());
    let padded = |mut bytes: Vec<u8>, sectors: usize| {
        bytes.resize(sectors * SECTOR, 0);
        bytes
    };
    let ids = Sha256::digest(label);
    let ((disk_id, partition_id), name) = (ids.split_at(16), Vec::from_iter(label.encode_utf16().flat_map(u16::to_le_bytes)));
    let sectors = content.len() / SECTOR + 2 * FIRST;
    let entries = padded([&kind, partition_id, &long(FIRST), &long(sectors - FIRST - 1), &[0; 8], &name].concat(), TABLE_SECTORS);
    let header = |own: usize, other: usize, table: usize| {
        let places = [own, other, 2 + TABLE_SECTORS, sectors - 2 - TABLE_SECTORS].map(long).concat();
        let rest = [&[0; 4][..], &places, disk_id, &long(table), &[ENTRIES, ENTRY_BYTES, checksum(&entries)].map(short).concat()].concat();
        let summed = |sum: usize| [&b"EFI PART\0\0\x01\0"[..], &short(HEADER_BYTES), &short(sum), &rest].concat();
        padded(summed(checksum(&summed(0))), 1)
    };
    let protective = [&[0; 446][..], b"\0\0\x02\0\xee\xff\xff\xff", &short(1), &short(sectors - 1), &[0; 48], b"\x55\xaa"].concat();
    let backup = sectors - 1 - TABLE_SECTORS;
    let start = padded([protective, header(1, sectors - 1, 2), entries.clone()].concat(), FIRST);
    [padded([start, content].concat(), backup), entries.clone(), header(sectors - 1, 1, backup)].concat()
}

/// A FAT32 file system without a partition table, with `files` at their paths.
pub(super) fn fat(label: [u8; 11], files: &[(&str, &[u8])]) -> io::Result<Vec<u8>> {
    let content_bytes: usize = files.iter().map(|(_, content)| content.len()).sum();
    // The two tables take a 64th.
    let size_bytes = FAT_BYTES_MIN.max((content_bytes + content_bytes / 32 + (1 << 20)).next_multiple_of(1 << 20));
    let mut disk = Cursor::new(vec![0; size_bytes]);
    fatfs::format_volume(&mut disk, FormatVolumeOptions::new().fat_type(FatType::Fat32).bytes_per_cluster(512).volume_label(label))?;
    let system = FileSystem::new(&mut disk, FsOptions::new())?;
    for (path, content) in files {
        let (folders, name) = path.rsplit_once('/').unwrap_or(("", path));
        let folder = folders.split_terminator('/').try_fold(system.root_dir(), |above, folder| above.create_dir(folder))?;
        folder.create_file(name)?.write_all(content)?;
    }
    system.unmount()?;
    Ok(disk.into_inner())
}

/// Reads one file of a FAT file system.
pub(super) fn read_fat(partition: &[u8], path: &str) -> io::Result<Vec<u8>> {
    let (disk, mut content) = (ReadOnly { disk: Cursor::new(partition), reads_left: partition.len() / 64 }, Vec::new());
    FileSystem::new(disk, FsOptions::new())?.root_dir().open_file(path)?.take(partition.len() as u64).read_to_end(&mut content)?;
    Ok(content)
}

fn checksum(bytes: &[u8]) -> usize {
    crc32fast::hash(bytes) as usize
}

/// A disk that ignores writes. Its limit on reads ends a walk through a cycle of clusters.
struct ReadOnly<'a> {
    disk: Cursor<&'a [u8]>,
    reads_left: usize,
}

impl Read for ReadOnly<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.reads_left = self.reads_left.checked_sub(1).ok_or(io::ErrorKind::InvalidData)?;
        self.disk.read(buffer)
    }
}

impl Seek for ReadOnly<'_> {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        self.disk.seek(to)
    }
}

impl Write for ReadOnly<'_> {
    fn write(&mut self, buffer: &[u8]) -> io::Result<usize> {
        Ok(buffer.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
