//! Distributed key generation and resharing over a broadcast channel.
//!
//! In a resharing, `t` holders deal their shares instead of fresh secrets, and there is no Commit round. A backup is a resharing from nodes to
//! custodians, and a recovery is one from custodians to nodes.
//!
//! Owns: the public state that every node computes in log order ([`Ceremony`]) and the private steps of one node ([`RootRun::deal`],
//! [`RootRun::reshare`], [`RootRun::receive`]). All are deterministic: each step gets a 64-byte seed.
//! Never: verifies signatures or evidence (the caller does, before [`Ceremony::apply`]), persists anything, excludes a node (a verdict ends
//! the attempt and names the culprit).
//! Source: threshold.md §3, §4.
//!
//! ```text
//!   Commit (h_i) from all ─▶ Deal from all ─▶ Ready from all ─▶ complete: `Switched` is valid
//!                               │                 └ Complain ─▶ verdict ─▶ ended, culprit named
//!                               └ bad deal ─▶ ended, dealer named
//! ```

mod ceremony;
mod complaint;
mod deal;
mod encryption;
mod instance;
mod public_sharing;
mod receive;
mod root;
mod sharing;
#[cfg(test)]
pub(crate) mod tests;

pub use ceremony::{Ceremony, CeremonyError, End, Misbehaviour, Progress, Stage};
pub use complaint::{Verdict, resolve_complaint};
pub use deal::{CheckedDeal, DealFault, DealPackage, check_deal, commit_hash};
pub use encryption::{EncryptionKey, SubshareFault};
pub use instance::{Instance, InstanceError};
pub use public_sharing::PublicSharing;
pub use receive::{Checked, ReceiveError};
pub use root::RootRun;
pub use sharing::{ReadyFault, Sharing};
