//! Tests of the device drivers: against FUSE, swtpm and the emulator.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]

mod fuse_tdx;
#[cfg(feature = "tpm")]
mod setup_devices;
mod software_device;
#[cfg(feature = "tpm")]
mod swtpm;
