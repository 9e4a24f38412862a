//! Joins: the attested encryption keys of the future holders.
//!
//! `apply` cannot verify evidence, so every node verifies every Join here. This is also the daily check of each node's TCB and measurement.
//! Source: threshold.md §3.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use dstack_protocol::binding::{self, JoinBinding};
use dstack_protocol::ceremony::{JoinBody, Open};
use dstack_protocol::state::AttemptRow;
use dstack_protocol::{NodeIndex, Refusal, RefusalCode, RootTag, Wire as _};
use dstack_runtime::blocking;
use dstack_threshold::dkg::EncryptionKey;
use tracing::error;

use super::observation::Observation;
use super::parts::Parts;
use crate::ports::random_secret;

/// This node's Join. A proposal without an answer may still be recorded, so a retry must carry the same keys.
pub(super) struct OwnJoin {
    pub(super) keys: BTreeMap<RootTag, EncryptionKey>,
    pub(super) body: Vec<u8>,
}

pub(super) async fn make(
    parts: &Parts,
    observation: &Observation,
    open: &Open,
    index: NodeIndex,
    (beacon_pos, beacon): (u64, [u8; 32]),
) -> Result<OwnJoin, Refusal> {
    let keys: BTreeMap<RootTag, EncryptionKey> =
        open.roots.iter().map(|root| Ok((*root, EncryptionKey::new(random_secret()?)))).collect::<Result<_, Refusal>>()?;
    let body = JoinBody { beacon_pos, beacon, keys: keys.iter().map(|(root, key)| (*root, key.public())).collect(), evidence: Vec::new() };
    let (device, report_data) = (Arc::clone(&parts.evidence), report_data(observation, open, index, &parts.node_key.public(), &body));
    let failed = |what: String| Refusal::new(RefusalCode::Internal, "evidence from this node's device", what).retry_after(1000);
    let evidence =
        blocking::spawn(move || device.evidence(report_data)).await.map_err(|error| failed(error.to_string()))?.map_err(failed)?;
    Ok(OwnJoin { keys, body: JoinBody { evidence, ..body }.encode() })
}

/// The holders whose Join does not prove an allowed node on the machine of their seat.
pub(super) async fn rejected(parts: &Parts, observation: &Observation, attempt: &AttemptRow) -> BTreeSet<NodeIndex> {
    let mut rejected = BTreeSet::new();
    for (index, join) in &attempt.joins {
        if let Err(refusal) = verify(parts, observation, &attempt.open, *index, &join.body).await {
            let Refusal { code, expected, got, .. } = refusal;
            error!(index = index.0, %code, expected, got, "a Join is rejected: no share and no Ready from this node");
            rejected.insert(*index);
        }
    }
    rejected
}

async fn verify(parts: &Parts, observation: &Observation, open: &Open, index: NodeIndex, body: &[u8]) -> Result<(), Refusal> {
    let unseated = || Refusal::new(RefusalCode::NotAdmitted, "a node that has a seat", "one that was replaced");
    let ((seat, node_key), body) = (*observation.nodes.get(&index).ok_or_else(unseated)?, JoinBody::decode(body)?);
    let (verify_node, report_data) = (Arc::clone(&parts.verify_node), report_data(observation, open, index, &node_key, &body));
    let verified = blocking::spawn(move || verify_node(seat, &body.evidence, &report_data)).await;
    verified.map_err(|error| Refusal::new(RefusalCode::Internal, "a judgement", error.to_string()))?
}

/// The lineage id takes the place of the cluster id, which proves to a custodian which recovery document this node started from.
fn report_data(observation: &Observation, open: &Open, index: NodeIndex, node_key: &[u8; 32], body: &JoinBody) -> [u8; 64] {
    binding::join(&JoinBinding {
        cluster_id: &observation.lineage_id,
        generation: open.generation,
        what: open.what as u8,
        new_epoch: open.new_epoch,
        attempt: open.attempt,
        index,
        beacon_pos: body.beacon_pos,
        beacon: &body.beacon,
        node_key,
        keys: &body.keys,
    })
}
