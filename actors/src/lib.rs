//! Actors and tasks that run the I/O-free logic of key release, key generation and signing.
//!
//! Work that computes for long or guards a secret runs in actix actors, and everything else in tasks (ADR 0031). Every mailbox and queue is
//! bounded, and a full one refuses early with a retry hint.
//!
//! Owns: the actors of a node, and their ports to the rest of it.
//! Never: defines a rule (the cores do), opens a socket or a file.
//! Source: architecture.md §6; style.md §6.
//!
//! | part | core | runs on |
//! | --- | --- | --- |
//! | [`verifier`] | attest | its own threads |
//! | [`policy`] | release, policy | the caller's thread: it has no state |
//! | [`share_holder`] | threshold | its own threads; the only one that touches a share |
//! | [`recorder`] | audit | the node's runtime; one task proposes batch after batch |
//! | [`release`] | release | the node's runtime, one task per request with its own inputs |
//! | [`combine`] | threshold, audit | the node's runtime; serves legacy and env-key mode |
//! | [`ceremony`] | threshold | a task on a thread of its own |
//! | [`signing`] | threshold, certificates | the node's runtime; shares stay with the share holder |
//! | [`authority`], [`adoption`] | | threads that may wait: this node's webhook authority, and apps that only it knows |
//! | [`holder`] | | joins verifier, policy and share holder for a peer's ask and go |
#![forbid(unsafe_code)]

pub mod adoption;
mod app_epochs;
pub mod authority;
pub mod ceremony;
pub mod combine;
mod guarded;
pub mod holder;
pub mod mailbox;
pub mod metrics;
pub mod policy;
mod pool;
pub mod ports;
pub mod receipt_cache;
pub mod recorder;
pub mod release;
#[cfg(feature = "insecure-rogue")]
pub mod rogue;
pub mod share_holder;
pub mod signing;
pub mod tcb_warnings;
mod unadmitted;
pub mod verifier;
