//! Start-up and shutdown of the guest: mounts, kernel modules and devices.

use std::ffi::CString;
use std::fs;
use std::path::Path;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, bail};
use rustix::mount::{MountFlags, mount};
use rustix::system::{RebootCommand, init_module, reboot};

use crate::console::report;

/// Kernel modules, loaded in the order of their names.
const MODULES: &str = "/modules";
/// The module that registers the virtio devices named on the kernel command line.
const COMMAND_LINE_MODULE: &str = "vmmio_cmdline";
/// Devices to wait for, one path per line.
const DEVICES: &str = "/app/devices";
/// Prefix of the device parameters that QEMU adds to the kernel command line.
const DEVICE_PREFIX: &str = "virtio_mmio.";
/// Time for the devices to appear.
const TIMEOUT: Duration = Duration::from_secs(20);

/// Mounts, loads the modules, waits for the devices.
pub(crate) fn prepare() -> anyhow::Result<()> {
    for (kind, place) in [("proc", "/proc"), ("sysfs", "/sys"), ("devtmpfs", "/dev"), ("tmpfs", "/tmp"), ("tmpfs", "/run")] {
        fs::create_dir_all(place).with_context(|| format!("cannot make {place}"))?;
        let flags = MountFlags::NOSUID | MountFlags::NOEXEC;
        mount(kind, place, kind, flags, c"").with_context(|| format!("cannot mount {kind} at {place}"))?;
    }
    let mut modules = Vec::new();
    for entry in fs::read_dir(MODULES).context("no modules")? {
        modules.push(entry?.path());
    }
    modules.sort();
    for file in &modules {
        load(file).with_context(|| format!("cannot load {}", file.display()))?;
    }
    let begun = Instant::now();
    for device in fs::read_to_string(DEVICES).with_context(|| format!("cannot read {DEVICES}"))?.lines() {
        while !Path::new(device).exists() {
            if begun.elapsed() > TIMEOUT {
                bail!("no {device} within {TIMEOUT:?}");
            }
            std::thread::sleep(Duration::from_millis(20));
        }
    }
    report("clock", &clock_s().to_string());
    Ok(())
}

#[expect(clippy::disallowed_methods, reason = "the test checks the clock of the guest")]
fn clock_s() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}

fn load(file: &Path) -> anyhow::Result<()> {
    let is_command_line = file.file_stem().is_some_and(|name| name.to_string_lossy().ends_with(COMMAND_LINE_MODULE));
    let parameters = if is_command_line {
        let arguments = fs::read_to_string("/proc/cmdline")?;
        arguments.split_whitespace().filter_map(|word| word.strip_prefix(DEVICE_PREFIX)).collect::<Vec<_>>().join(" ")
    } else {
        String::new()
    };
    init_module(&fs::read(file)?, &CString::new(parameters)?)?;
    Ok(())
}

/// Reboots, which ends a QEMU started with `-no-reboot`. Returns only if the kernel refuses.
pub(crate) fn shut_down() {
    if let Err(error) = reboot(RebootCommand::Restart) {
        report("failed", &format!("cannot end: {error}"));
    }
}
