//! Time limits that fire only where a test wants them to.

use std::time::Duration;

use dstack_collateral::Limits;
use dstack_emulator::pccs::Fault;

/// Longer than any test may run.
pub(crate) const NEVER: Duration = Duration::from_secs(3600);

/// Limits for a server with `fault`. Only a slow server meets a short one, so a client that waits in any other case hangs the test.
pub(crate) fn limits(fault: &Fault, body_bytes: u64) -> Limits {
    let read = if matches!(fault, Fault::Slow(_)) { Duration::from_millis(200) } else { NEVER };
    Limits { connect: NEVER, read, total: NEVER, body_bytes }
}
