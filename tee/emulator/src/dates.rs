//! Boundary assertions for the validity periods of evidence.
//!
//! Each part must be valid from its first to its last millisecond, and refused just outside with the class listed in `DATED_PARTS`.

use dstack_attest::{AttestError, DATED_PARTS};
use dstack_protocol::UnixMillis;

/// Evidence whose validity is limited by the dates of one part.
pub struct Dated<'t> {
    /// As in `DATED_PARTS`.
    pub part: &'static str,
    /// The first and the last moment, both inside.
    pub moments_ms: (u64, u64),
    /// Verifies the evidence at the given time.
    pub verify: Box<dyn Fn(UnixMillis) -> Result<(), AttestError> + 't>,
}

/// The last millisecond of the second that contains `ms`.
#[must_use]
pub fn end_of_second(ms: u64) -> u64 {
    ms - ms % 1000 + 999
}

/// Verifies every part of `platform` at and just outside both ends of its validity. `parts` must be in the order of the table.
#[track_caller]
pub fn assert_validity(platform: &str, parts: &[Dated<'_>]) {
    let rows: Vec<_> = DATED_PARTS.iter().filter(|row| row.platform == platform).collect();
    let named: Vec<&str> = rows.iter().map(|row| row.part).collect();
    assert_eq!(parts.iter().map(|dated| dated.part).collect::<Vec<_>>(), named, "{platform}: the parts of the table");
    for (row, Dated { part, moments_ms: (first_ms, last_ms), verify }) in rows.iter().zip(parts) {
        let class_at = |ms: u64| verify(UnixMillis(ms)).map_err(|error| error.class());
        assert_eq!(class_at(*first_ms), Ok(()), "{platform}, {part}: the first moment");
        assert_eq!(class_at(*last_ms), Ok(()), "{platform}, {part}: the last moment");
        assert_eq!(class_at(first_ms - 1), Err(row.early), "{platform}, {part}: a clock before the first moment");
        assert_eq!(class_at(last_ms + 1), Err(row.late), "{platform}, {part}: just over");
        assert_eq!(class_at(last_ms + 86_400_000), Err(row.late), "{platform}, {part}: over for a day");
    }
}
