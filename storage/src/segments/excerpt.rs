//! Reads that do not borrow the segments, so that a slow reader never delays an append.

use std::fs::File;

use super::Segments;
use super::frame::Checksum;
use super::frame_reader::{FrameReader, NextFrame, io};
use crate::error::SegmentError;

/// The acknowledged entries of one file, from some position on.
#[derive(Debug)]
pub struct Excerpt {
    from: u64,
    frames: FrameReader,
    with: Checksum,
}

impl Segments {
    /// The entries from `from` to the end of their file; `None` if there is no such entry. This call touches no file.
    pub fn excerpt(&self, from: u64) -> Option<Excerpt> {
        let (first, segment) = self.files.range(..=from).next_back().filter(|_| from < self.next_position)?;
        let mark = segment.coarse.iter().rev().find(|mark| mark.position <= from).unwrap_or(&segment.first);
        let (path, file_bytes) = (self.path(*first), segment.bytes);
        let frames = FrameReader { path, offset: mark.offset, next_position: mark.position, previous: mark.previous, file_bytes };
        Some(Excerpt { from, frames, with: self.with.clone() })
    }
}

impl Excerpt {
    /// Calls `visit` for each entry until it returns false. Returns whether the end of the file was reached.
    ///
    /// # Errors
    /// [`SegmentError::Damaged`] if the file changed since the open, [`SegmentError::Io`] if it was pruned meanwhile.
    pub fn visit(mut self, mut visit: impl FnMut(u64, Vec<u8>) -> bool) -> Result<bool, SegmentError> {
        let file = File::open(&self.frames.path).map_err(|error| io("open", &self.frames.path, &error))?;
        loop {
            match self.frames.next(&file, &self.with)? {
                NextFrame::Whole { header, entries, .. } => {
                    if !(header.first_position..).zip(entries).all(|(position, entry)| position < self.from || visit(position, entry)) {
                        return Ok(false);
                    }
                }
                NextFrame::End => return Ok(true),
                NextFrame::TornTail => return Err(self.frames.damaged("batch changed since the open")),
            }
        }
    }
}
