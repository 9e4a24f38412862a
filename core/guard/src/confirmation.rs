//! Confirmation of a state by the holders of its sharings.
//!
//! A new process has seen nothing, so any state with valid signatures looks true to it, also one without the last revocation. It asks
//! the holders. It cannot know them by their node keys or their seats, because it has those from the same state. So each holder answers
//! with its shares: it proves that it knows the secret of its verification key, in every sharing.
//!
//! The verification keys of a sharing lie on one polynomial through the root's public key. Whoever can prove for `t` of them has the root
//! already. So among `t` holders of a real root, one is honest, and it confirms only a state with all that it has applied. A forger can
//! confirm sharings of roots that he made himself, and those open no real share.

use std::collections::BTreeSet;

use dstack_protocol::codec::Writer;
use dstack_protocol::log::Head;
use dstack_protocol::state::State;
use dstack_protocol::{ClusterId, NodeIndex, Refusal, RootTag, Wire as _, wire_layout};
use dstack_threshold::possession::{self, ShareProof};

use crate::memory::{Guard, Scope, Sharings};

/// Bytes of the proofs for all roots in each of two generations.
const PROOFS_BYTES_MAX: usize = 2 * RootTag::ALL.len() * size_of::<ShareProof>();

/// A place in one history of the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Position {
    /// The head of the latest checkpoint, which covers the whole state.
    pub checkpoint: Head,
    /// The size of the log after the latest decision; 0 if none came after the checkpoint. Otherwise a leader could hide one there.
    pub decided_size: u64,
    /// The root of the log at that size.
    pub decided_root: [u8; 32],
}

wire_layout! { Position, max Head::BYTES_MAX + 42;
    checkpoint: lp(Head::BYTES_MAX), decided_size, decided_root,
}

/// A holder's answer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Confirmation {
    pub index: NodeIndex,
    pub position: Position,
    /// One [`ShareProof`] for each sharing in force, ascending by generation and root.
    pub proofs: Vec<u8>,
}

wire_layout! { Confirmation, max Position::BYTES_MAX + PROOFS_BYTES_MAX + 6;
    index, position: lp(Position::BYTES_MAX), proofs: lp(PROOFS_BYTES_MAX),
}

/// Permits a proof over one message with each share in force.
#[derive(Debug)]
#[must_use]
pub struct ConfirmationPermit {
    message: Vec<u8>,
}

impl ConfirmationPermit {
    pub fn message(&self) -> &[u8] {
        &self.message
    }
}

/// `"DKMS-V1-CONFIRM" ‖ cluster_id ‖ nonce ‖ sharings ‖ Position`.
fn message(cluster_id: &ClusterId, nonce: &[u8; 32], sharings: Option<Sharings>, position: &Position) -> Vec<u8> {
    let mut w = Writer::labelled("DKMS-V1-CONFIRM");
    w.raw(&cluster_id.0).raw(nonce).raw(&sharings.map_or([0; 32], Sharings::to_bytes)).raw(&position.encode());
    w.into_bytes()
}

impl Guard {
    /// Decides whether this holder confirms `state`, whose place in the log is `position`, to the node that drew `nonce`.
    ///
    /// # Errors
    /// `NOT_READY` unless this process trusts the state and finds nothing missing in it. One deceived node would deceive the next.
    pub fn confirmation(
        &self,
        state: &State,
        cluster_id: &ClusterId,
        nonce: &[u8; 32],
        position: &Position,
    ) -> Result<ConfirmationPermit, Refusal> {
        self.check(state, Scope::Everything)?;
        Ok(ConfirmationPermit { message: message(cluster_id, nonce, Sharings::of(state), position) })
    }

    /// Trusts the sharings of `state` if `t` of their holders confirm it, and returns whether this process trusts them now.
    ///
    /// `nonce` must be new. `is_own` tells whether a position is in the history that led to `state`.
    pub fn confirm(
        &mut self,
        state: &State,
        cluster_id: &ClusterId,
        nonce: &[u8; 32],
        answers: &[Confirmation],
        is_own: impl Fn(&Position) -> bool,
    ) -> bool {
        let Some(sharings) = Sharings::of(state) else { return false };
        let is_proven = |answer: &&Confirmation| {
            let (message, proofs) = (message(cluster_id, nonce, Some(sharings), &answer.position), answer.proofs.as_chunks().0);
            proofs.len() == state.roots.len()
                && state.roots.iter().zip(proofs).all(|(((_, root), row), proof)| {
                    let vk = row.vks.get(&answer.index);
                    vk.is_some_and(|vk| possession::verify(*root, state.genesis.ca_algorithm, &vk.0, &message, proof))
                })
        };
        let agreeing = answers.iter().filter(|answer| is_own(&answer.position));
        let holders: BTreeSet<NodeIndex> = agreeing.filter(is_proven).map(|answer| answer.index).collect();

        if state.roots.values().all(|row| holders.len() >= usize::from(row.t)) {
            self.trust(sharings, state);
        }
        self.trusts(state)
    }
}
