//! Software TEEs and test harnesses, for tests and demos.
//!
//! The TDX quotes and NSM documents have their real formats, but are signed under software roots. Production code verifies them unchanged
//! if its configuration names those roots. [`cluster`] runs whole clusters of processes on them.
//!
//! Never: is linked into a production binary.
#![forbid(unsafe_code)]

pub mod bad_requests;
pub mod chain;
pub mod clock;
pub mod cluster;
pub mod dates;
mod der;
pub mod device;
mod error;
pub mod eventlog;
pub mod evidence;
mod host;
pub mod http2;
pub mod images;
mod key;
mod listening;
pub mod local_provider;
mod machine;
mod measure;
pub mod nitro;
pub mod pages;
pub mod qemu;
pub mod raw_http;
pub mod raw_tls;
mod roots;
pub mod tdx;
pub mod tsm;
mod validity;
pub mod vtpm;
mod world;
mod x509;

pub mod auth_simple;
pub mod pccs;

pub use error::TestkitError;
pub use host::{Attested, Host};
pub use machine::Machine;
pub use measure::{Guest, Measured, TdRegisters, guest_image};
pub use roots::{SoftwareRoots, Summary, public_files};
pub use validity::{Validity, rfc3339};
pub use world::World;
