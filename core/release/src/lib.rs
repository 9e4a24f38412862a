//! The state machine that joins grant, intent, partials and receipt; the only door a key leaves by.
//!
//! Owns: what a holder checks before it evaluates ([`clearance`]), who may ask ([`asker`]), what the evidence must be bound to
//! ([`session`] in client mode, [`legacy`] in legacy mode) and that the guest holds that key ([`possession`]), how a coordinator drives one
//! request ([`coordination`]) and when it asks a holder more ([`pace`]). Never: evaluates, waits, sends; those who step it do.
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
