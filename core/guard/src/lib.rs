//! The guard in front of the shares: a share obeys only what its holder has verified itself.
//!
//! The replicated state comes from other nodes, and whoever has stolen enough node keys can cosign any state. So "it is in my state" is no
//! reason to use a share. Each use takes a permit, which only this crate can construct, and each input of a permit has a source that such
//! a thief does not control.
//!
//! | use | permit | module |
//! | --- | --- | --- |
//! | a partial of a key | [`PartialPermit`] | `partial` |
//! | a share of a signature | [`SignaturePermit`] | `signature` |
//! | a deal to nodes or custodians | [`DealPermit`] | `deal` |
//! | the erasure of old shares | [`ErasurePermit`] | `erasure` |
//! | a confirmation of the state for another node | [`ConfirmationPermit`] | `confirmation` |
//!
//! Every permit needs the same two things first, which the [`Guard`] remembers for the life of the process (module `memory`):
//!
//! 1. **The sharings of the state are trusted.** This process took part in making them from trusted ones, or `t` of their holders have
//!    confirmed its state with their shares. So a new process begins with all that an honest holder knew.
//! 2. **The state has every signed action that this process has applied.** Within one log, the ledger refuses a snapshot that lacks one.
//!    The guard keeps the last state of a log that is lost or set aside, and compares the next one with it.
//!
//! The operators' signatures in a state are verified when it is received (`dstack_ledger::KmsMachine::restored`) or applied, and not again
//! here. Never: does I/O, reads a clock, or sees a share. Source: threshold.md §11, which lists each input and who vouches for it; ADR 0073.
#![forbid(unsafe_code)]

mod confirmation;
mod deal;
mod erasure;
mod memory;
mod partial;
mod signature;

pub use confirmation::{Confirmation, ConfirmationPermit, Position};
pub use deal::{Challenge, DealPermit, Recipient, VerifiedJoins, doubtful_dealers, join_report_data};
pub use erasure::ErasurePermit;
pub use memory::{Guard, Sharings};
pub use partial::PartialPermit;
pub use signature::{Content, SharingId, SignaturePermit, Verified};
