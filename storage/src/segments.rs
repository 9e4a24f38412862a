//! Append-only audit segment files: entries at consecutive positions, in batches whose checksums form a chain over all files.
//!
//! Owns: appending with one `fdatasync` per batch, rotation by size, a sparse index for reads, and the check at open. Of the full files,
//! only the few that were read last are kept open with their index, so that descriptors do not grow with the age of a node, and memory
//! by only 48 bytes for each 512 KiB.
//! Never: rewrites an acknowledged byte. A torn last batch is removed at open, because its append never returned. Damage anywhere else is
//! reported as an error that names the place.
//!
//! Appends are idempotent by position: a state machine that applies entries again after a crash finds them present, and gets an error if
//! they differ.
//! Checksums cannot show that *whole* batches are missing at the end. The caller therefore stores the newest acknowledged position
//! elsewhere (in the authenticated store) and passes it at open.

mod excerpt;
mod frame;
mod frame_reader;
mod pruning;
mod reader;

use std::collections::{BTreeMap, VecDeque};
use std::fs::{File, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

pub use self::excerpt::Excerpt;
use self::frame::{BODY_BYTES_MAX, Checksum, FRAME_HEADER_BYTES, FRAME_HEADER_LEN, FileHeader, FrameHeader, encode_frame};
use self::frame_reader::{FrameReader, NextFrame, file_name, io};
pub use self::pruning::sweep;
pub use self::reader::SegmentReader;
use crate::engine::{check_space, sync_dir};
use crate::error::{EngineError, SegmentError};
use crate::sealed::RecordKey;

/// Location and limits of the segment files.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SegmentConfig {
    /// Created if absent.
    pub dir: PathBuf,
    /// Size after which the next batch begins a new file.
    pub segment_bytes_max: u64,
    /// Free space to keep on the file system; an append that could go below it is refused.
    pub reserve_bytes: u64,
    /// Position of the first entry in an empty directory.
    pub first_position: u64,
    /// All positions before this one were acknowledged and must be present. 0 if unknown.
    pub acknowledged_next: u64,
}

impl SegmentConfig {
    /// Files of 64 MiB in `dir`, a reserve of 32 MiB, positions from 0, and no known acknowledged position.
    pub fn new(dir: impl Into<PathBuf>) -> Self {
        Self { dir: dir.into(), segment_bytes_max: 64 << 20, reserve_bytes: 32 << 20, first_position: 0, acknowledged_next: 0 }
    }
}

/// The segment files of a node, open for appending.
#[derive(Debug)]
pub struct Segments {
    config: SegmentConfig,
    with: Checksum,
    /// All files, by their first position.
    files: BTreeMap<u64, Segment>,
    /// The newest file, open for appending; `None` before the first append and after [`Segments::close_files`].
    last: Option<OpenSegment>,
    /// Full files that were read recently, the most recent first.
    read: Mutex<VecDeque<(u64, Arc<OpenSegment>)>>,
    next_position: u64,
    previous: [u8; 32],
    /// Set after an error that leaves the end of the newest file unknown.
    closed: bool,
    /// Size of the torn batch that the open removed.
    removed_bytes: u64,
}

/// Metadata of one file, kept in memory for every file.
#[derive(Debug)]
struct Segment {
    /// Start of the first frame.
    first: Mark,
    /// Offset of the end of the last complete frame.
    bytes: u64,
    /// Marks of later frames, [`COARSE_DISTANCE_BYTES`] apart, from which an [`Excerpt`] is read.
    coarse: Vec<Mark>,
}

impl Segment {
    fn note(&mut self, mark: Mark) {
        if mark.offset.saturating_sub(self.coarse.last().unwrap_or(&self.first).offset) >= COARSE_DISTANCE_BYTES {
            self.coarse.push(mark);
        }
    }
}

#[derive(Debug)]
struct OpenSegment {
    file: File,
    /// Sparse index: marks of some frames, always including the first.
    index: Vec<Mark>,
}

/// Start of a frame: position of its first entry, offset in the file, and checksum of the frame before it.
#[derive(Debug, Clone, Copy)]
struct Mark {
    position: u64,
    offset: u64,
    previous: [u8; 32],
}

/// Next position and last checksum after a file; `None` before the first file.
type Link = Option<(u64, [u8; 32])>;

impl Segments {
    /// Opens or creates the segments in `config.dir` and verifies every batch of every file. With a `key`, checksums are keyed (HMAC).
    ///
    /// # Errors
    /// [`SegmentError`]: do not start; the message names the file, the offset and what to do.
    pub fn open(config: SegmentConfig, key: Option<&RecordKey>) -> Result<Self, SegmentError> {
        std::fs::create_dir_all(&config.dir).map_err(|error| io("create", &config.dir, &error))?;
        let with = Checksum::new(key);
        let mut segments = Self {
            with,
            files: BTreeMap::new(),
            last: None,
            read: Mutex::default(),
            next_position: config.first_position,
            previous: [0; 32],
            closed: false,
            removed_bytes: 0,
            config,
        };
        let mut link = None;
        let (pruned, paths) = pruning::kept_files(&segments.config.dir)?;
        let mut paths = paths.into_iter().peekable();
        while let Some(path) = paths.next() {
            link = segments.load(&path, link, pruned, paths.peek().is_none())?;
        }
        if let Some((next_position, previous)) = link {
            segments.next_position = next_position;
            segments.previous = previous;
        }
        if segments.next_position < segments.config.acknowledged_next {
            return Err(SegmentError::TailLost {
                found_next: segments.next_position,
                acknowledged_next: segments.config.acknowledged_next,
            });
        }
        Ok(segments)
    }

    /// Position of the next entry to append.
    pub fn next_position(&self) -> u64 {
        self.next_position
    }

    /// Position of the oldest entry, or of the next one if there is none.
    pub fn first_position(&self) -> u64 {
        self.files.first_key_value().map_or(self.next_position, |(position, _)| *position)
    }

    /// Total size of the files.
    pub fn size_bytes(&self) -> u64 {
        self.files.values().map(|segment| segment.bytes).sum()
    }

    /// Checksum of the last batch, which covers everything before it. Zeros if there is none.
    pub fn last_checksum(&self) -> [u8; 32] {
        self.previous
    }

    /// Size in bytes of the torn batch that the open removed from the end.
    pub fn removed_bytes(&self) -> u64 {
        self.removed_bytes
    }

    /// Appends `entries` as one batch, which is durable when this returns. Positions must be consecutive. Entries that are already on disk
    /// must have the same bytes and are skipped.
    ///
    /// # Errors
    /// [`SegmentError::Full`]: nothing was written, and appends succeed again when space is free. [`SegmentError::NotContiguous`],
    /// [`SegmentError::TooLarge`], [`SegmentError::Differs`]: nothing was written. After [`SegmentError::Io`], open the segments again.
    pub fn append<B: AsRef<[u8]>>(&mut self, entries: &[(u64, B)]) -> Result<(), SegmentError> {
        if self.closed {
            return Err(SegmentError::Closed);
        }
        self.check(entries)?;
        let known = entries.iter().take_while(|(position, _)| *position < self.next_position).count();
        let (known, new) = entries.split_at_checked(known).unwrap_or((entries, &[]));
        let mut stored = self.read_range(known.first().map_or(0, |(position, _)| *position), known.len(), usize::MAX)?.into_iter();
        for (position, bytes) in known {
            if stored.next().is_none_or(|(at, stored)| at != *position || stored != bytes.as_ref()) {
                return Err(SegmentError::Differs { position: *position });
            }
        }
        if new.is_empty() {
            return Ok(());
        }
        let bytes = new.iter().fold(0u64, |sum, (_, entry)| sum.saturating_add(wide(entry.as_ref().len())));
        self.check_space(bytes)?;
        self.rotate_if_full()?;
        let entries: Vec<&[u8]> = new.iter().map(|(_, entry)| entry.as_ref()).collect();
        let (header, frame) = encode_frame(self.next_position, &entries, self.previous, &self.with).ok_or(SegmentError::TooLarge {
            what: "batch",
            bytes,
            max_bytes: BODY_BYTES_MAX,
        })?;
        let mark = Mark { position: self.next_position, offset: 0, previous: self.previous };
        self.write_frame(mark, &frame)?;
        self.next_position = header.next_position();
        self.previous = header.checksum;
        Ok(())
    }

    /// The entry at `position`, with its batch verified; `None` if there is no such entry.
    ///
    /// # Errors
    /// [`SegmentError::Damaged`] if the file changed since the open.
    pub fn read(&self, position: u64) -> Result<Option<Vec<u8>>, SegmentError> {
        let mut found = None;
        self.read_from(position, |at, bytes| {
            if at == position {
                found = Some(bytes);
            }
            false
        })?;
        Ok(found)
    }

    /// Entries from `from` on, in order: at most `entries_max`, and at most `bytes_max` in total unless the first entry alone is larger.
    ///
    /// # Errors
    /// As [`Segments::read`].
    pub fn read_range(&self, from: u64, entries_max: usize, bytes_max: usize) -> Result<Vec<(u64, Vec<u8>)>, SegmentError> {
        let mut found = Vec::new();
        let mut bytes = 0usize;
        if entries_max > 0 {
            self.read_from(from, |position, entry| {
                bytes = bytes.saturating_add(entry.len());
                if !found.is_empty() && bytes > bytes_max {
                    return false;
                }
                found.push((position, entry));
                found.len() < entries_max
            })?;
        }
        Ok(found)
    }

    /// Calls `visit` for every entry from `from` on until it returns false.
    fn read_from(&self, from: u64, mut visit: impl FnMut(u64, Vec<u8>) -> bool) -> Result<(), SegmentError> {
        let Some((&first, _)) = self.files.range(..=from).next_back() else { return Ok(()) };
        if from >= self.next_position {
            return Ok(());
        }
        for (first, segment) in self.files.range(first..) {
            let path = self.path(*first);
            let kept;
            let open = match &self.last {
                Some(last) if self.files.last_key_value().is_some_and(|(newest, _)| newest == first) => last,
                _ => {
                    kept = self.opened(*first, segment, &path)?;
                    &*kept
                }
            };
            let Some(mark) = open.mark_before(from) else { continue };
            let mut frames =
                FrameReader { path, offset: mark.offset, next_position: mark.position, previous: mark.previous, file_bytes: segment.bytes };
            loop {
                match frames.next(&open.file, &self.with)? {
                    NextFrame::Whole { header, entries, .. } => {
                        for (position, entry) in (header.first_position..).zip(entries) {
                            if position >= from && !visit(position, entry) {
                                return Ok(());
                            }
                        }
                    }
                    NextFrame::End => break,
                    NextFrame::TornTail => return Err(frames.damaged("batch changed since the open")),
                }
            }
        }
        Ok(())
    }

    fn path(&self, first_position: u64) -> PathBuf {
        self.config.dir.join(file_name(first_position))
    }

    /// Closes every file. Later reads and appends reopen the files they need.
    pub fn close_files(&mut self) {
        self.last = None;
        self.lock_read().clear();
    }

    fn lock_read(&self) -> MutexGuard<'_, VecDeque<(u64, Arc<OpenSegment>)>> {
        self.read.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Opens a full file for reading, or returns it from the cache, and closes the least recently read file beyond [`READ_FILES_MAX`].
    fn opened(&self, first: u64, segment: &Segment, path: &Path) -> Result<Arc<OpenSegment>, SegmentError> {
        let mut read = self.lock_read();
        let kept = read.iter().position(|(position, _)| *position == first).and_then(|at| read.remove(at));
        let (_, open) = match kept {
            Some(kept) => kept,
            None => (first, Arc::new(OpenSegment::open(path, segment, false).map_err(|error| io("open", path, &error))?)),
        };
        read.truncate(READ_FILES_MAX - 1);
        read.push_front((first, Arc::clone(&open)));
        Ok(open)
    }

    /// Verifies one file and adds it. `link` and the result are those before and after the file.
    fn load(&mut self, path: &Path, link: Link, pruned: u64, is_last: bool) -> Result<Link, SegmentError> {
        let file = OpenOptions::new().read(true).write(true).open(path).map_err(|error| io("open", path, &error))?;
        let begun = match FrameReader::open(&file, path, &self.with) {
            // A new file is synced with its header before the first append, so a file whose header is truncated or zeroed has no
            // acknowledged entry.
            Err(error) if !(is_last && is_unwritten(&file, path)?) => return Err(error),
            Err(_) => None,
            Ok(begun) => begun,
        };
        let Some((mut frames, header)) = begun else {
            if !is_last || (link.is_none() && pruned > 0) {
                let position = link.map_or(pruned, |(position, _)| position);
                return Err(SegmentError::Damaged {
                    path: path.display().to_string(),
                    offset: 0,
                    position,
                    detail: "file header is cut, though a segment follows",
                });
            }
            self.removed_bytes = file.metadata().map_err(|error| io("size", path, &error))?.len();
            std::fs::remove_file(path).map_err(|error| io("remove", path, &error))?;
            sync_dir(&self.config.dir).map_err(|error| io("sync", &self.config.dir, &error))?;
            return Ok(link);
        };
        check_link(link, pruned, &header, &frames)?;
        let first = Mark { position: frames.next_position, offset: frames.offset, previous: frames.previous };
        let mut open = OpenSegment { file, index: vec![first] };
        let mut segment = Segment { first, bytes: first.offset, coarse: Vec::new() };
        loop {
            let previous = frames.previous;
            match frames.next(&open.file, &self.with)? {
                NextFrame::Whole { offset, header, .. } => {
                    let mark = Mark { position: header.first_position, offset, previous };
                    open.note(mark);
                    segment.note(mark);
                }
                NextFrame::End => break,
                NextFrame::TornTail if !is_last => return Err(frames.damaged("batch is cut, though a segment follows")),
                NextFrame::TornTail => {
                    self.removed_bytes = frames.file_bytes.saturating_sub(frames.offset);
                    tracing::warn!(path = %path.display(), bytes = self.removed_bytes, "unfinished audit batch removed");
                    open.cut(frames.offset).map_err(|error| io("truncate", path, &error))?;
                    break;
                }
            }
        }
        self.files.insert(header.first_position, Segment { bytes: frames.offset, ..segment });
        self.last = is_last.then_some(open);
        Ok(Some((frames.next_position, frames.previous)))
    }

    fn check<B: AsRef<[u8]>>(&self, entries: &[(u64, B)]) -> Result<(), SegmentError> {
        let mut body_bytes = 0u64;
        let mut expected = None;
        for (position, entry) in entries {
            // The first position may lie before the end (then the entry is compared), but not beyond it.
            let follows = match expected {
                Some(expected) => *position == expected,
                None => *position <= self.next_position,
            };
            if !follows {
                return Err(SegmentError::NotContiguous { expected: expected.unwrap_or(self.next_position), got: *position });
            }
            expected = position.checked_add(1);
            let bytes = wide(entry.as_ref().len());
            if bytes > ENTRY_BYTES_MAX {
                return Err(SegmentError::TooLarge { what: "entry", bytes, max_bytes: ENTRY_BYTES_MAX });
            }
            body_bytes = body_bytes.saturating_add(bytes).saturating_add(4);
        }
        if body_bytes > BODY_BYTES_MAX {
            return Err(SegmentError::TooLarge { what: "batch", bytes: body_bytes, max_bytes: BODY_BYTES_MAX });
        }
        Ok(())
    }

    fn check_space(&self, bytes: u64) -> Result<(), SegmentError> {
        match check_space(&self.config.dir, bytes, self.config.reserve_bytes) {
            Ok(()) => Ok(()),
            Err(EngineError::Full { need_bytes, free_bytes }) => Err(SegmentError::Full { need_bytes, free_bytes }),
            Err(error) => Err(SegmentError::Io {
                during: "statvfs",
                path: self.config.dir.display().to_string(),
                kind: std::io::ErrorKind::Other,
                detail: error.to_string(),
            }),
        }
    }

    /// Creates a new file if there is none or the newest one has reached the maximum size.
    fn rotate_if_full(&mut self) -> Result<(), SegmentError> {
        if self.files.last_key_value().is_some_and(|(_, last)| last.bytes < self.config.segment_bytes_max.max(SEGMENT_BYTES_MIN)) {
            return Ok(());
        }
        let path = self.path(self.next_position);
        let header = FileHeader::new(self.next_position, self.previous, &self.with);
        let bytes = header.encode(&self.with);
        let made = OpenOptions::new().read(true).write(true).create(true).truncate(true).open(&path).and_then(|file| {
            file.write_all_at(&bytes, 0)?;
            file.sync_all()?;
            sync_dir(&self.config.dir)?;
            Ok(file)
        });
        match made {
            Ok(file) => {
                let first = Mark { position: self.next_position, offset: wide(bytes.len()), previous: header.checksum };
                self.files.insert(self.next_position, Segment { first, bytes: first.offset, coarse: Vec::new() });
                self.last = Some(OpenSegment { file, index: vec![first] });
                self.previous = header.checksum;
                Ok(())
            }
            Err(error) => {
                // Without this file the state is as before. If it cannot be removed, the next open removes it.
                let removed = std::fs::remove_file(&path);
                self.closed = removed.is_err();
                Err(full_or_io("create", &path, &error))
            }
        }
    }

    fn write_frame(&mut self, mark: Mark, frame: &[u8]) -> Result<(), SegmentError> {
        let Some(first) = self.files.last_key_value().map(|(first, _)| *first) else { return Err(SegmentError::Closed) };
        let path = self.path(first);
        let Some(segment) = self.files.get_mut(&first) else { return Err(SegmentError::Closed) };
        let open = match &mut self.last {
            Some(open) => open,
            closed => {
                // A cached index of this file lacks the frames that are appended from now on.
                self.read.get_mut().unwrap_or_else(PoisonError::into_inner).retain(|(position, _)| *position != first);
                closed.insert(OpenSegment::open(&path, segment, true).map_err(|error| io("open", &path, &error))?)
            }
        };
        let offset = segment.bytes;
        if let Err(error) = open.file.write_all_at(frame, offset) {
            // Nothing was synced: remove what a short write left. If that works, appends can continue.
            let refused = full_or_io("append", &path, &error);
            let cut = open.cut(offset);
            self.closed = cut.is_err() || !matches!(refused, SegmentError::Full { .. });
            return Err(refused);
        }
        if let Err(error) = open.file.sync_data() {
            self.closed = true;
            return Err(io("sync", &path, &error));
        }
        open.note(Mark { offset, ..mark });
        segment.note(Mark { offset, ..mark });
        segment.bytes = offset.saturating_add(wide(frame.len()));
        Ok(())
    }
}

impl OpenSegment {
    /// Opens a file that was verified at start, and builds its index from the frame headers alone. Reads verify the frames themselves.
    fn open(path: &Path, segment: &Segment, write: bool) -> std::io::Result<Self> {
        let file = OpenOptions::new().read(true).write(write).open(path)?;
        let mut open = Self { file, index: vec![segment.first] };
        let mut at = segment.first;
        while at.offset.saturating_add(FRAME_HEADER_LEN) <= segment.bytes {
            let mut bytes = [0; FRAME_HEADER_BYTES];
            open.file.read_exact_at(&mut bytes, at.offset)?;
            // The file was damaged since the start. A read from the last mark reports the place.
            let Some(header) = FrameHeader::decode(&bytes).filter(|header| header.first_position == at.position) else { break };
            open.note(at);
            at = Mark {
                position: header.next_position(),
                offset: at.offset.saturating_add(header.frame_bytes()),
                previous: header.checksum,
            };
        }
        Ok(open)
    }

    /// Adds a mark if the last one is at least [`INDEX_DISTANCE_BYTES`] before it.
    fn note(&mut self, mark: Mark) {
        if self.index.last().is_none_or(|last| mark.offset.saturating_sub(last.offset) >= INDEX_DISTANCE_BYTES) {
            self.index.push(mark);
        }
    }

    /// The last mark at or before `position`, or the first.
    fn mark_before(&self, position: u64) -> Option<Mark> {
        let after = self.index.partition_point(|mark| mark.position <= position);
        self.index.get(after.saturating_sub(1)).copied()
    }

    fn cut(&mut self, bytes: u64) -> std::io::Result<()> {
        self.file.set_len(bytes)?;
        self.file.sync_all()
    }
}

/// Checks that a segment begins at the next position and has the last checksum of the file before it, so that a missing file is detected.
/// The first file has no predecessor, or begins at `pruned`.
fn check_link(link: Link, pruned: u64, header: &FileHeader, frames: &FrameReader) -> Result<(), SegmentError> {
    match link {
        None if header.previous == [0; 32] || (pruned > 0 && header.first_position == pruned) => Ok(()),
        // The header refers to an earlier file, which is missing.
        None => Err(SegmentError::MissingSegment { position: pruned }),
        Some((position, _)) if header.first_position > position => Err(SegmentError::MissingSegment { position }),
        Some((position, previous)) if header.first_position == position && header.previous == previous => Ok(()),
        Some(_) => Err(frames.damaged("segment does not follow the one before it")),
    }
}

/// Whether a file contains at most a header's length of zeros.
fn is_unwritten(file: &File, path: &Path) -> Result<bool, SegmentError> {
    let bytes = file.metadata().map_err(|error| io("size", path, &error))?.len();
    if bytes > frame::FILE_HEADER_LEN {
        return Ok(false);
    }
    let mut header = vec![0; usize::try_from(bytes).unwrap_or(0)];
    file.read_exact_at(&mut header, 0).map_err(|error| io("read", path, &error))?;
    Ok(header.iter().all(|byte| *byte == 0))
}

fn full_or_io(during: &'static str, path: &Path, error: &std::io::Error) -> SegmentError {
    match error.kind() {
        std::io::ErrorKind::StorageFull | std::io::ErrorKind::QuotaExceeded => SegmentError::Full { need_bytes: 0, free_bytes: 0 },
        _ => io(during, path, error),
    }
}

fn wide(bytes: usize) -> u64 {
    u64::try_from(bytes).unwrap_or(u64::MAX)
}

/// Largest entry, in bytes.
pub const ENTRY_BYTES_MAX: u64 = 8 << 20;
const _: () = assert!(ENTRY_BYTES_MAX + 4 <= BODY_BYTES_MAX && FRAME_HEADER_LEN < BODY_BYTES_MAX);
/// Number of full files that are open for reading at once.
const READ_FILES_MAX: usize = 4;
/// Distance between marks of the sparse index: a read verifies at most about this much before the batch it needs.
const INDEX_DISTANCE_BYTES: u64 = 64 << 10;
/// Distance between the marks that are kept in memory for every file.
const COARSE_DISTANCE_BYTES: u64 = 512 << 10;
/// Lower bound of the rotation size, so that every file holds at least one batch.
const SEGMENT_BYTES_MIN: u64 = 4096;
