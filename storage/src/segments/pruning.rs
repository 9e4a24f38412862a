//! Removal of the oldest segment files.
//!
//! An empty file `pruned-{position}` is made durable first. From then on the directory begins at that position, whether or not the files
//! before it are still there, so a crash leaves either state and a file that is missing by accident is still noticed.

use std::fs::File;
use std::path::{Path, PathBuf};

use super::Segments;
use super::frame_reader::{io, list, position_of};
use crate::engine::sync_dir;
use crate::error::SegmentError;

const MARKER_PREFIX: &str = "pruned-";

impl Segments {
    /// Gives up the files whose entries all lie before `position`, except the newest file. [`sweep`] then deletes them.
    ///
    /// # Errors
    /// [`SegmentError::Io`]: every entry can still be read.
    pub fn prune_before(&mut self, position: u64) -> Result<(), SegmentError> {
        let kept = self.files.range(..=position).next_back().map(|(first, _)| *first);
        let Some(kept) = kept.filter(|kept| *kept > self.first_position()) else { return Ok(()) };
        let path = marker(&self.config.dir, kept);
        File::create(&path)
            .and_then(|file| file.sync_all())
            .and_then(|()| sync_dir(&self.config.dir))
            .map_err(|e| io("create", &path, &e))?;
        self.files = self.files.split_off(&kept);
        self.lock_read().retain(|(first, _)| *first >= kept);
        Ok(())
    }
}

/// Deletes the files in `dir` that [`Segments::prune_before`] gave up. It may run while the segments are in use.
///
/// # Errors
/// [`SegmentError::Io`]. A later call continues.
pub fn sweep(dir: &Path) -> Result<(), SegmentError> {
    let mut markers = markers(dir)?;
    let Some(kept) = markers.pop() else { return Ok(()) };
    let pruned = list(dir)?.into_iter().filter(|path| position_of(path) < Some(kept));
    let mut obsolete = pruned.chain(markers.into_iter().map(|position| marker(dir, position)));
    obsolete.try_for_each(|path| std::fs::remove_file(&path).map_err(|error| io("remove", &path, &error)))
}

/// The position before which `dir` was pruned, 0 if it never was, and the segment files from there on.
pub(super) fn kept_files(dir: &Path) -> Result<(u64, Vec<PathBuf>), SegmentError> {
    let kept = markers(dir)?.pop().unwrap_or(0);
    let paths: Vec<PathBuf> = list(dir)?.into_iter().filter(|path| position_of(path) >= Some(kept)).collect();
    if kept > 0 && paths.is_empty() { Err(SegmentError::MissingSegment { position: kept }) } else { Ok((kept, paths)) }
}

fn marker(dir: &Path, position: u64) -> PathBuf {
    dir.join(format!("{MARKER_PREFIX}{position:020}"))
}

/// Positions of the markers in `dir`, ascending.
fn markers(dir: &Path) -> Result<Vec<u64>, SegmentError> {
    let mut found = Vec::new();
    for item in std::fs::read_dir(dir).map_err(|error| io("list", dir, &error))? {
        let name = item.map_err(|error| io("list", dir, &error))?.file_name();
        let digits = name.to_str().and_then(|name| name.strip_prefix(MARKER_PREFIX)).filter(|digits| digits.len() == 20);
        found.extend(digits.and_then(|digits| digits.parse::<u64>().ok()));
    }
    found.sort_unstable();
    Ok(found)
}
