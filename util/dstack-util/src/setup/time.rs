//! `secure_time`: a clock that the host can neither set nor advance.
//!
//! Never: checks chrony's sources. They are part of the measured image, which must name only servers with NTS.
//! Source: dstack/0.6.7.md §11. dstack's own check is not known; this one follows Intel's hardening guide for TDX guests.

use std::path::{Path, PathBuf};

use crate::program::{Program, ProgramError};

/// The kernel's file that names the clock source in use.
pub const CLOCK_SOURCE: &str = "/sys/devices/system/clocksource/clocksource0/current_clocksource";

#[non_exhaustive]
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TimeError {
    #[error("secure_time: cannot read the clock source from {}: {reason}", .file.display())]
    Unreadable { file: PathBuf, reason: String },
    /// The image lets the kernel use a timer that the host emulates.
    #[error(
        "secure_time: the clock source is {got:?}, which the host controls, expected \"tsc\": boot with `tsc=reliable no-kvmclock`, or \
         write \"secure_time\": false into app-compose.json"
    )]
    HostClock { got: String },
    #[error(transparent)]
    Synchronization(#[from] ProgramError),
}

/// Requires the time-stamp counter, which is the only timer that the TDX module protects, and waits until chrony has set the clock.
pub fn secure(clock_source: &Path) -> Result<(), TimeError> {
    let unreadable = |error: std::io::Error| TimeError::Unreadable { file: clock_source.to_owned(), reason: error.to_string() };
    match std::fs::read_to_string(clock_source).map_err(unreadable)?.trim() {
        "tsc" | "tsc-early" => {}
        other => return Err(TimeError::HostClock { got: other.to_owned() }),
    }
    let chronyc = Program::new("chronyc", "Debian package chrony; or \"secure_time\": false in app-compose.json");
    Ok(chronyc.with(["waitsync", "30", "0.1", "0", "5"]).run().map(drop)?)
}
