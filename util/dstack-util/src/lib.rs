//! Boot, key and attestation tool for confidential VMs and enclaves.
//!
//! Never: stores a key anywhere but in the requested file.
//! Source: dstack/util-and-deploy.md §2, §10.
//!
//! | module | contents |
//! | --- | --- |
//! | [`cli`] | command-line arguments |
//! | [`setup`] | boot sequence of a dstack guest |
//! | [`get_keys`], [`config`], [`system_proxy`] | `get-keys` and its settings |
//! | [`open`], `progress` | `open` and `open-secrets`: sealed files |
//! | [`dstack_kms`] | key retrieval in legacy mode |
//! | [`pinned`] | the key provider that the compose file pins |
//! | [`app_keys`], [`published`] | the keys file, and its public members in client mode |
//! | [`gateway`] | gateway registration and WireGuard configuration |
//! | [`forward`] | CONNECT proxy on an enclave's parent |
//! | [`show`], [`commands`] | the small subcommands |
//! | [`machine`], [`host_api`] | the TEE device; the client of the host's API |
//! | [`files`], [`program`] | file access; external programs |

#![forbid(unsafe_code)]

pub mod app_keys;
pub mod cli;
pub mod commands;
pub mod config;
pub mod dstack_kms;
pub mod files;
pub mod forward;
pub mod gateway;
pub mod get_keys;
pub mod host_api;
pub mod machine;
pub mod open;
pub mod pinned;
pub mod program;
mod progress;
pub mod published;
pub mod setup;
pub mod show;
pub mod system_proxy;
