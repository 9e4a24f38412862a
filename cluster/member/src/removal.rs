//! Collection of the proof that the cluster can go on without the nodes that a revocation names.
//!
//! The node that an operator asks collects it, and not the leader, which may be the node to revoke. Source: ADR 0075.

use std::collections::BTreeMap;
use std::time::Duration;

use dstack_actors::ports::read;
use dstack_ledger::commands::removal::Removal;
use dstack_ledger::view;
use dstack_policy::governance as quorum;
use dstack_protocol::command::Command;
use dstack_protocol::governance::Entry;
use dstack_protocol::removal::{RemovalProof, RemovalRequest};
use dstack_protocol::rpc::PATH_PEER_REMOVAL;
use dstack_protocol::{Refusal, RefusalCode, Wire as _};
use dstack_threshold::node_key::verify;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tracing::warn;

use crate::member::Member;

const SIGNATURE_TIMEOUT: Duration = Duration::from_secs(2);

impl Member {
    /// The command that records `entry`: with a proof of removal if the entry needs one and enough nodes sign, and else the entry alone.
    /// `holds_share` is as for [`Self::sign_removal`].
    pub(crate) async fn command_for(&self, entry: Entry, holds_share: bool) -> Command {
        match self.prove_removal(&entry, holds_share).await {
            Some(proof) => Command::Removal(entry, proof),
            None => Command::Governance(entry),
        }
    }

    async fn prove_removal(&self, entry: &Entry, holds_share: bool) -> Option<RemovalProof> {
        let cluster_id = self.definition.cluster_id();
        let due = read(&*self.log, |state| {
            let (action, removal) = Removal::of_entry(state, entry)?;
            let clocks = BTreeMap::new();
            if quorum::is_approved_by(&state.governance, entry, view::governance(state, cluster_id, &clocks, entry)) {
                return None;
            }
            let (beacon_pos, beacon) = view::latest_beacon(state)?;
            let signers = removal.remaining.iter().filter_map(|(index, key)| Some((view::seat_of(state, *index)?, *index, *key)));
            let request = RemovalRequest { action_id: action.id(), beacon: beacon.value };
            Some((beacon_pos, request, signers.collect::<Vec<_>>(), removal.needed))
        });
        let (beacon_pos, request, signers, needed) = due.ok()??;
        // Anybody may bring an entry, but one that no operator signed costs the other nodes nothing.
        self.check_entry_with(entry, true).ok()?;

        let bytes = &request.signed_bytes(cluster_id);
        let ask = |(seat, index, key)| async move {
            let sig = if seat == self.seat {
                self.sign_removal(&request, holds_share).ok()?
            } else {
                self.peers.post(seat, PATH_PEER_REMOVAL, request.encode(), SIGNATURE_TIMEOUT).await.ok()?.try_into().ok()?
            };
            // One invalid signature would make `apply` reject all. The successor of a dead node has another key, and is left out here.
            verify(&key, bytes, &sig).then_some((index, sig))
        };
        let mut answers: FuturesUnordered<_> = signers.into_iter().map(ask).collect();
        let mut signatures = BTreeMap::new();
        while signatures.len() < needed {
            let Some(answer) = answers.next().await else {
                warn!(needed, signed = signatures.len(), "too few nodes would serve after a revocation, so it takes k approvals");
                return None;
            };
            signatures.extend(answer);
        }
        Some(RemovalProof { beacon_pos, signatures })
    }

    /// Signs that this node serves now. `holds_share` says whether it has its share in use, and is not about to stop.
    ///
    /// The node need not know the beacon or the action. A leader could otherwise prevent its own revocation by keeping a follower behind.
    ///
    /// # Errors
    /// The refusal of [`Self::serving`], or [`RefusalCode::ShareLost`].
    pub(crate) fn sign_removal(&self, request: &RemovalRequest, holds_share: bool) -> Result<[u8; 64], Refusal> {
        self.serving()?;
        if !holds_share && read(&*self.log, |state| !state.roots.is_empty())? {
            return Err(Refusal::new(RefusalCode::ShareLost, "a node that goes on with its share", "one that has none, or stops"));
        }
        Ok(self.node_key.sign(&request.signed_bytes(self.definition.cluster_id())))
    }
}
