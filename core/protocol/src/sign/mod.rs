//! Formats of threshold signing by the roots `ca` and `id`.
//!
//! Owns: signable objects, signing requests, stored signatures, app key claims and the ids of signing runs. Never: signs, verifies, or
//! authorizes a request. Source: threshold.md §5; dstack/kms-api.md §6.

mod ask;
mod claim;
mod object;

pub use ask::{Basis, SignAsk, Signed};
pub use claim::AppPkClaim;
pub use object::{ServerForm, ServerRequest, SignKey, SignObject};

pub use crate::hosts::host_is_well_formed;

use crate::codec::{Writer, sha256};
use crate::ids::{ClusterId, Epoch, Generation, NodeIndex, RootTag};

/// Inputs of [`sign_id`].
#[derive(Debug, Clone, Copy)]
pub struct Run<'a> {
    /// Binds the value to one cluster.
    pub cluster_id: &'a ClusterId,
    /// Generation of the root.
    pub generation: Generation,
    /// The root that signs.
    pub root: RootTag,
    /// Epoch of the shares.
    pub epoch: Epoch,
    /// [`SignObject::identity_digest`] of an object of root `id`, [`tbs_digest`] of what root `ca` signs.
    pub digest: &'a [u8; 32],
    /// Distinguishes the runs for one signing request.
    pub attempt: u32,
    /// Participants, ascending.
    pub signers: &'a [NodeIndex],
}

/// Names one signing run (threshold.md §5.1):
/// `SHA-256("DKMS-V1-SIGN" ‖ cluster_id(32) ‖ generation(4) ‖ root_tag(1) ‖ epoch(8) ‖ digest(32) ‖ attempt(4) ‖ count(2) ‖ { i(2) }*)`.
#[must_use]
pub fn sign_id(run: &Run<'_>) -> [u8; 32] {
    let mut w = Writer::labelled("DKMS-V1-SIGN");
    w.raw(&run.cluster_id.0)
        .u32(run.generation.0)
        .u8(run.root.byte())
        .u64(run.epoch.0)
        .raw(run.digest)
        .u32(run.attempt)
        .count2(run.signers.len());
    for index in run.signers {
        w.u16(index.0);
    }
    sha256(&[&w.into_bytes()])
}

/// Digest that binds a run of root `ca` to its message: `SHA-256("DKMS-V1-TBS" ‖ TBS)` (threshold.md §5.2).
#[must_use]
pub fn tbs_digest(tbs: &[u8]) -> [u8; 32] {
    sha256(&[b"DKMS-V1-TBS", tbs])
}

#[cfg(test)]
mod tests;
