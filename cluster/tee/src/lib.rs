//! TEE devices that produce attestation evidence.
//!
//! Owns: the [`Device`] trait; its implementations for TDX, Google Cloud, Nitro Enclaves, NitroTPM and the software TEE; the runtime event log.
//! Never: verifies evidence or chooses trust roots (see `dstack-attest`).
//!
//! Source: architecture.md §5, threshold.md §6 (`platform_key`).
#![forbid(unsafe_code)]

mod attribute;
mod device;
mod error;
mod nitro_tpm;
#[cfg(feature = "nsm")]
pub mod nsm;
pub mod options;
pub mod runtime_log;
mod select;
pub mod software;
pub mod tdx;
#[cfg(feature = "tpm")]
pub mod tpm;

pub use device::{Description, Device, Quote, SharedDevice, SoftwareTrust, with_vm_config};
pub use error::TeeError;
#[cfg(feature = "nsm")]
pub use nsm::NsmDevice;
pub use select::{open, open_hardware};
pub use software::SoftwareDevice;
pub use software::protocol::{Boot, Booted, KeyProvider};
