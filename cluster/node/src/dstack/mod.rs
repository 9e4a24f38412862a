//! dstack's KMS protocol on this node: the listener that unmodified guests, SDKs and tools talk to.
//!
//! Owns: what the listeners are made of and when they run. Never: a key (mode L of the release gives one for as long as an answer takes), a
//! root's signature (the signing service's), a rule of policy. Source: dstack/kms-api.md; threshold.md §2.4, §5; ADR 0019.
//!
//! | module | what |
//! | --- | --- |
//! | [`serve`] | routes, dispatch, errors in the caller's form |
//! | [`public`] | `GetMeta`, `GetTempCaCert`, `GetKmsKey` |
//! | [`app_key`], [`env_key`], [`sign_cert`] | the methods with a key or a signature |
//! | [`listeners`], [`context`] | start and stop; the state that the methods share |
//! | [`refresh`] | dated signatures renewed in the background |
//! | [`caller`] | what a caller's certificate proves |
//! | [`guest`] | what verified evidence says of it |
//! | [`issuing`] | this node's issuing CA and server certificate |
//! | [`signatures`] | signatures of the roots, and those that are stored |
//! | [`counters`] | the two counters of dstack's `/metrics` |
//! | [`admin`], [`onboard`] | listeners of upstream's operators |
//! | [`listener_status`] | whether the listener serves, and why not |

pub(crate) mod admin;
mod app_key;
mod caller;
mod context;
mod counters;
mod env_key;
mod errors;
mod guest;
mod issuing;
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

use dstack_protocol::Generation;

pub(crate) use context::Dstack;
pub(crate) use onboard::consent::{By, Consent};

/// The generation whose keys and signatures dstack's protocol names: it has no field for another.
const GENERATION: Generation = Generation(0);
/// Body of a request, bytes: evidence in hex, a VmConfig, and room.
const BODY_BYTES_MAX: usize = 1024 * 1024;
