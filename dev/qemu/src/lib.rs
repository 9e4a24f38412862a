//! Test guests under QEMU: a Nitro enclave, and a machine with a disk.
//!
//! The enclave image, the kernel's NSM driver and the vsock are real. A patched QEMU signs the NSM documents under a software root.
//!
//! - [`Kit`] holds the parts that `cargo xtask test --system` builds, and [`Kit::image`] makes an enclave image of them.
//! - [`run`], [`run_observed`] and [`run_with_disk`] boot a guest and return its [`Report`].
//! - [`Running::of_build`] boots the image of `dstack build`.
#![forbid(unsafe_code)]

mod disk;
mod kit;
mod parent;
mod report;
mod run;
mod system;

pub use disk::{DiskMachine, run_with_disk};
pub use kit::Kit;
pub use report::Report;
pub use run::{Enclave, Running, run, run_observed};
