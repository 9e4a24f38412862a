//! Rules of a key release, for share holders and for the coordinator.
//!
//! - [`clearance`]: the checks that a holder makes before it evaluates. No partial is computed without them.
//! - [`requester`]: authentication of the requester.
//! - [`session`], [`legacy`]: binding of the evidence in client mode and in legacy mode.
//! - [`possession`]: proof that a legacy guest holds its key.
//! - [`coordination`], [`hedging_delay`]: the state machine that drives one request, and its timer.
//!
//! Never: evaluates, waits or sends; the callers do.
//! Source: threshold.md §2.2 to §2.5; architecture.md §4.
#![forbid(unsafe_code)]

pub mod claim;
pub mod clearance;
pub mod coordination;
pub mod env_attempt;
pub mod hedging_delay;
pub mod legacy;
pub mod possession;
pub mod requester;
pub mod session;
mod signature_proof;

pub use clearance::{Clearance, HolderView, clear};
pub use coordination::{Coordination, Effect, Input, Plan};
pub use hedging_delay::HedgingDelay;
pub use possession::Possessed;
pub use requester::AuthenticatedAsk;
pub use session::{check_evidence_hash, check_session};
