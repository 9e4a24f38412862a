//! Emulated TEEs, for development and tests.
//!
//! The TDX quotes and NSM documents have their real formats, but are signed under software roots. Production code verifies them unchanged
//! if its configuration names those roots.
//!
//! Never: is linked into a node, a guest's program or the CLI.
#![forbid(unsafe_code)]

pub mod clock;
pub mod dates;
mod der;
pub mod device;
mod error;
pub mod eventlog;
pub mod evidence;
mod host;
mod key;
pub mod listening;
pub mod local_provider;
mod machine;
mod measure;
pub mod nitro;
pub mod pccs;
mod roots;
pub mod tdx;
pub mod tsm;
mod validity;
pub mod vtpm;
mod world;
mod x509;

pub use error::EmulatorError;
pub use host::{Attested, Host};
pub use machine::Machine;
pub use measure::{Guest, Measured, TdRegisters, guest_image};
pub use roots::{SoftwareRoots, Summary, public_files};
pub use validity::{Validity, rfc3339};
pub use world::World;
