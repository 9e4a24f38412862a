//! Joins: the attested encryption keys of the future holders.
//!
//! `apply` cannot verify evidence, so every node verifies every Join here. This is also the daily check of each node's TCB and measurement.
//! Source: threshold.md §3.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use dstack_guard::{Recipient, VerifiedJoins, join_report_data};
use dstack_protocol::binding::ReportData;
use dstack_protocol::ceremony::{JoinBody, Open};
use dstack_protocol::state::AttemptRow;
use dstack_protocol::{NodeIndex, Refusal, RefusalCode, RootTag, Seat, Wire as _};
use dstack_runtime::blocking;
use dstack_threshold::dkg::EncryptionKey;
use tokio::time::Instant;
use tracing::error;

use super::parts::Parts;
use crate::ports::{random_secret, read};

/// This node's Join. A proposal without an answer may still be recorded, so a retry must carry the same keys.
pub(super) struct OwnJoin {
    pub(super) keys: BTreeMap<RootTag, EncryptionKey>,
    pub(super) body: Vec<u8>,
}

pub(super) async fn make(parts: &Parts, open: &Open, index: NodeIndex, (beacon_pos, beacon): (u64, [u8; 32])) -> Result<OwnJoin, Refusal> {
    let keys: BTreeMap<RootTag, EncryptionKey> =
        open.roots.iter().map(|root| Ok((*root, EncryptionKey::new(random_secret()?)))).collect::<Result<_, Refusal>>()?;
    let body = JoinBody { beacon_pos, beacon, keys: keys.iter().map(|(root, key)| (*root, key.public())).collect(), evidence: Vec::new() };
    let report_data = read(&*parts.log, |state| join_report_data(state, &parts.cluster_id, open, index, &parts.node_key.public(), &body))?;
    let device = Arc::clone(&parts.evidence);
    let failed = |what: String| Refusal::new(RefusalCode::Internal, "evidence from this node's device", what).retry_after(1000);
    let evidence =
        blocking::spawn(move || device.evidence(report_data)).await.map_err(|error| failed(error.to_string()))?.map_err(failed)?;
    Ok(OwnJoin { keys, body: JoinBody { evidence, ..body }.encode() })
}

/// The outcome of this node's verification of all Joins.
pub(super) struct Verdict {
    pub(super) verified: VerifiedJoins,
    /// The holders whose Join does not prove an allowed node on the machine of their seat.
    pub(super) rejected: BTreeSet<NodeIndex>,
    pub(super) at: Instant,
}

pub(super) async fn verify_all(parts: &Parts, attempt: &AttemptRow) -> Verdict {
    let (mut verified, mut rejected) = (VerifiedJoins::new(), BTreeSet::new());
    for index in attempt.joins.keys() {
        match verify(parts, attempt, *index).await {
            Ok(recipient) => _ = verified.insert(recipient),
            Err(Refusal { code, expected, got, .. }) => {
                error!(index = index.0, %code, expected, got, "a Join is rejected: no share and no Ready from this node");
                rejected.insert(*index);
            }
        }
    }
    Verdict { verified, rejected, at: Instant::now() }
}

async fn verify(parts: &Parts, attempt: &AttemptRow, index: NodeIndex) -> Result<(Seat, ReportData), Refusal> {
    let Recipient { seat, evidence, report_data } = read(&*parts.log, |state| Recipient::of(state, &parts.cluster_id, attempt, index))??;
    let verify_node = Arc::clone(&parts.verify_node);
    let verified = blocking::spawn(move || verify_node(seat, &evidence, &report_data)).await;
    verified.map_err(|error| Refusal::new(RefusalCode::Internal, "a judgement", error.to_string()))??;
    Ok((seat, report_data))
}
