//! dstack's KMS protocol, for unmodified guests, SDKs and tools.
//!
//! Never: keeps a key beyond one answer, or decides policy. Source: dstack/kms-api.md; threshold.md §2.4, §5; ADR 0019.
//!
//! | module | contents |
//! | --- | --- |
//! | [`listeners`], [`context`], [`listener_status`] | start and stop, shared state, status |
//! | [`serve`], [`caller`], [`guest`], [`epochs`] | dispatch, authentication, the guest's identity, key epochs |
//! | [`public`] | `GetMeta`, `GetTempCaCert`, `GetKmsKey` |
//! | [`app_key`], [`env_key`], [`sign_cert`] | the methods that return a key or a signature |
//! | [`signatures`], [`refresh`], [`certificate`] | root signatures, their renewal, this node's server certificates |
//! | [`admin`], [`onboard`] | services for operators |

pub(crate) mod admin;
mod app_key;
mod caller;
mod certificate;
mod context;
mod counters;
mod current_epochs;
mod env_key;
mod epochs;
mod errors;
mod guest;
pub(crate) mod listener_status;
pub(crate) mod listeners;
mod onboard;
mod public;
mod refresh;
mod serve;
mod sign_cert;
pub(crate) mod signatures;
#[cfg(test)]
mod tests;

pub(crate) use context::Dstack;
pub(crate) use onboard::consent::{By, Consent};

/// Largest request body, bytes. It fits evidence in hex and a VmConfig.
const BODY_BYTES_MAX: usize = 1024 * 1024;
