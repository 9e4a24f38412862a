//! Offline reader of audit segments.
//!
//! It returns all entries of a directory in order, and verifies every checksum and link.
//!
//! Never: changes a file. It can therefore read the directory of a running node, whose last batch may then look torn.

use std::collections::VecDeque;
use std::fs::File;
use std::path::{Path, PathBuf};

use super::frame::Checksum;
use super::frame_reader::{FrameReader, NextFrame, io};
use super::pruning::kept_files;
use crate::error::SegmentError;
use crate::sealed::RecordKey;

/// Iterator over `(position, bytes)` of all entries. It ends after the first error.
#[derive(Debug)]
pub struct SegmentReader {
    with: Checksum,
    files: VecDeque<PathBuf>,
    /// Position before which the directory was pruned.
    pruned: u64,
    current: Option<(File, FrameReader)>,
    /// Next position and last checksum after the last complete file; `None` before the first.
    link: Option<(u64, [u8; 32])>,
    ready: VecDeque<(u64, Vec<u8>)>,
    torn_tail_bytes: u64,
    ended: bool,
}

impl SegmentReader {
    /// Opens `dir` for reading. `key` is needed if the files were written with one.
    ///
    /// # Errors
    /// [`SegmentError::Io`], [`SegmentError::MissingSegment`]. Other errors are returned by the iterator.
    pub fn open(dir: &Path, key: Option<&RecordKey>) -> Result<Self, SegmentError> {
        let (pruned, files) = kept_files(dir)?;
        Ok(Self {
            with: Checksum::new(key),
            files: files.into(),
            pruned,
            current: None,
            link: None,
            ready: VecDeque::new(),
            torn_tail_bytes: 0,
            ended: false,
        })
    }

    /// After the last entry: size in bytes of a torn batch at the end, or 0.
    pub fn torn_tail_bytes(&self) -> u64 {
        self.torn_tail_bytes
    }

    /// Reads the next frame into `ready`. Returns false at the end.
    fn advance(&mut self) -> Result<bool, SegmentError> {
        loop {
            let Some((file, frames)) = &mut self.current else {
                let Some(path) = self.files.pop_front() else { return Ok(false) };
                self.next_file(&path)?;
                continue;
            };
            match frames.next(file, &self.with)? {
                NextFrame::Whole { header, entries, .. } => {
                    self.ready.extend((header.first_position..).zip(entries));
                    return Ok(true);
                }
                NextFrame::TornTail if !self.files.is_empty() => return Err(frames.damaged("batch is cut, though a segment follows")),
                NextFrame::TornTail => {
                    self.torn_tail_bytes = frames.file_bytes.saturating_sub(frames.offset);
                    return Ok(false);
                }
                NextFrame::End => {
                    self.link = Some((frames.next_position, frames.previous));
                    self.current = None;
                }
            }
        }
    }

    fn next_file(&mut self, path: &Path) -> Result<(), SegmentError> {
        let file = File::open(path).map_err(|error| io("open", path, &error))?;
        match FrameReader::open(&file, path, &self.with)? {
            None if self.files.is_empty() => {
                self.torn_tail_bytes = file.metadata().map_err(|error| io("size", path, &error))?.len();
                Ok(())
            }
            None => Err(SegmentError::Damaged {
                path: path.display().to_string(),
                offset: 0,
                position: self.link.map_or(0, |(position, _)| position),
                detail: "file header is cut, though a segment follows",
            }),
            Some((frames, header)) => {
                super::check_link(self.link, self.pruned, &header, &frames)?;
                self.current = Some((file, frames));
                Ok(())
            }
        }
    }
}

impl Iterator for SegmentReader {
    type Item = Result<(u64, Vec<u8>), SegmentError>;

    fn next(&mut self) -> Option<Self::Item> {
        while self.ready.is_empty() {
            if self.ended {
                return None;
            }
            match self.advance() {
                Ok(more) => self.ended = !more,
                Err(error) => {
                    self.ended = true;
                    return Some(Err(error));
                }
            }
        }
        self.ready.pop_front().map(Ok)
    }
}
