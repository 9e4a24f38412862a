//! TDX evidence, obtained through the guest kernel.
//!
//! Owns: quotes (configfs-tsm), runtime registers (sysfs) and both event logs.
//! Never: contacts the host directly.

mod device;
mod guest;
mod rtmr;
mod tsm;

pub use device::TdxDevice;
#[cfg(feature = "tpm")]
pub(crate) use guest::firmware_log;
pub use guest::{Attested, TdGuest};
pub use rtmr::{RTMR_DIR, Rtmr};
pub use tsm::{QUOTE_BYTES_MAX, TSM_ROOT, Tsm, TsmError};
