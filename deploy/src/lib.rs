//! From one compose file to what each cloud needs, with every measured identity known before anything runs.
//!
//! [`build`] makes an enclave image for AWS Nitro, and disks and scripts for Google Cloud. Its result depends only on the bytes of its
//! inputs, so anybody can repeat it. [`nodes::build`] does the same for the machines of a cluster.
//!
//! Never: runs a container engine, unpacks an image to a disk, reads the environment, or calls a cloud's API.
//! Source: ADR 0066 to ADR 0068; `docs/deploy.md` and `docs/clouds.md` are the guides.
#![forbid(unsafe_code)]

pub mod compose;
mod dist;
mod error;
pub mod gcp;
pub mod image;
pub mod nitro;
pub mod nodes;
mod output;
pub mod secrets;
pub mod tree;

pub use dist::{App, Dist, IDENTITY_FILE, Inputs, Settings, build};
pub use error::DeployError;
pub use output::OutputFile;
