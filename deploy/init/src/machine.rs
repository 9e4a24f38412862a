//! Start-up of a machine whose root is its ramdisk: mounts, kernel modules and devices.

use std::ffi::CString;
use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use rustix::mount::{MountFlags, mount};
use rustix::system::init_module;

/// Folder of the kernel modules, which are loaded in the order of their names.
pub const MODULES: &str = "/modules";
/// The module that registers the virtio devices named on the command line, for kernels that do not read them.
const COMMAND_LINE_MODULE: &str = "vmmio_cmdline";
/// Prefix of the device parameters that the hypervisor adds to the kernel command line.
const DEVICE_PREFIX: &str = "virtio_mmio.";
const DEVICE_TIMEOUT: Duration = Duration::from_secs(20);

/// Mounts the kernel's file systems and loads the modules.
///
/// # Errors
/// The mount or module that the kernel refused.
pub fn prepare() -> anyhow::Result<()> {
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
    modules.iter().try_for_each(|file| load(file).with_context(|| format!("cannot load {}", file.display())))
}

/// Waits until the kernel has made a device file.
///
/// # Errors
/// If that takes more than 20 seconds.
pub fn await_device(device: &str) -> anyhow::Result<()> {
    let begun = Instant::now();
    while !Path::new(device).exists() {
        ensure!(begun.elapsed() < DEVICE_TIMEOUT, "no {device} within {DEVICE_TIMEOUT:?}");
        std::thread::sleep(Duration::from_millis(20));
    }
    Ok(())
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
