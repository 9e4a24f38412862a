//! Start-up and shutdown of the guest.

use std::fs;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::Context as _;
use dstack_init::machine;
use rustix::system::{RebootCommand, reboot};

use crate::console::report;

/// Devices to wait for, one path per line.
const DEVICES: &str = "/app/devices";

/// Mounts, loads the modules, waits for the devices.
pub(crate) fn prepare() -> anyhow::Result<()> {
    machine::prepare()?;
    fs::read_to_string(DEVICES).with_context(|| format!("cannot read {DEVICES}"))?.lines().try_for_each(machine::await_device)?;
    report("clock", &clock_s().to_string());
    Ok(())
}

#[expect(clippy::disallowed_methods, reason = "the test checks the clock of the guest")]
fn clock_s() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}

/// Reboots, which ends a QEMU started with `-no-reboot`. Returns only if the kernel refuses.
pub(crate) fn shut_down() {
    if let Err(error) = reboot(RebootCommand::Restart) {
        report("failed", &format!("cannot end: {error}"));
    }
}
