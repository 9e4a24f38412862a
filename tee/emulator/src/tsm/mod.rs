//! A FUSE emulation of the kernel's configfs-tsm and RTMR files, with fault injection.
//!
//! It needs root, but neither libfuse nor fusermount.
//! Source: Linux, `Documentation/ABI/testing/configfs-tsm-report`, `drivers/virt/coco/tsm.c`, `fs/configfs/file.c`,
//! `sysfs-devices-virtual-misc-tdx_guest`; compared by hand with the configfs-tsm of a 6.12 kernel over a provider module.

mod filesystem;
mod kernel;
mod mount;
mod td;

pub use kernel::Fault;
pub use mount::{Mounted, mount};
pub use td::SoftwareTd;
