//! Routes for backups: the landmark that operators remember, and the state export that they copy.
//!
//! Both are public. Source: ADR 0044.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::body::Bytes;
use axum::extract::{Extension, Path, State};
use dstack_actors::ports::read;
use dstack_ledger::recovery;
use dstack_protocol::log::CosignedTreeHead;
use dstack_protocol::recovery::EXPORT_PART_BYTES;
use dstack_protocol::rpc::MEDIA_TYPE;
use dstack_protocol::{Refusal, RefusalCode, Wire as _};
use dstack_ratls::ClientPeer;
use dstack_runtime::blocking;

use crate::api::responses::{Answer, Encoded, Refused, Shared};
use crate::services::{OfferedExport, Services};

/// Time for which one export is offered while nothing changes that matters. Any member can cause checkpoints, and each of them would
/// otherwise end all downloads.
const OFFERED_FOR: Duration = Duration::from_secs(300);

pub(super) async fn landmark(State(services): State<Arc<Services>>, Extension(peer): Extension<ClientPeer>) -> Answer {
    services.member.serving()?;
    services.reads.take(peer.address.ip(), (services.member.now)())?;
    let unformed = || Refusal::new(RefusalCode::NotReady, "nodes that have the roots", "a cluster that is forming").retry_after(500);
    Ok(Encoded(read(&*services.member.log, recovery::landmark)?.ok_or_else(unformed)?.encode()))
}

/// The head of the export, unless a newer export is about to be made.
pub(super) async fn head(State(services): State<Arc<Services>>, Extension(peer): Extension<ClientPeer>) -> Answer {
    services.reads.take(peer.address.ip(), (services.member.now)())?;
    if services.member.is_export_due() {
        return Err(Refusal::new(RefusalCode::NotYet, "a checkpoint after the latest change", "none yet").retry_after(500).into());
    }
    services.member.serving()?;
    // A separate task finishes the encoding if the client hangs up. It could otherwise cause one with each request.
    Ok(Encoded(tokio::spawn(offer(services)).await.map_err(|_| stopping())??.encode()))
}

async fn offer(services: Arc<Services>) -> Result<CosignedTreeHead, Refusal> {
    let is_current = |size| services.member.raft.with_state(|machine| machine.is_export_current(size)).unwrap_or(false);
    let mut offered = services.offered_export.lock().await;
    let export = match offered.take().filter(|export| export.since.elapsed() < OFFERED_FOR && is_current(export.cosigned.head.size)) {
        Some(export) => export,
        None => {
            let (cosigned, state) = services.member.export()?;
            let state = blocking::spawn(move || Arc::new(state.to_bytes())).await.map_err(|_| stopping())?;
            OfferedExport { since: Instant::now(), cosigned, state }
        }
    };
    Ok(offered.insert(export).cosigned.clone())
}

fn stopping() -> Refusal {
    Refusal::new(RefusalCode::ShuttingDown, "a running node", "one that stops").retry_after(500)
}

pub(super) async fn part(
    State(services): State<Arc<Services>>,
    Extension(peer): Extension<ClientPeer>,
    Path((size, part)): Path<(String, String)>,
) -> Result<Shared, Refused> {
    services.reads.take(peer.address.ip(), (services.member.now)())?;
    let malformed = || Refusal::new(RefusalCode::Malformed, "a log size and the number of a part", "another path");
    let (size, part) = size.parse::<u64>().ok().zip(part.parse().ok()).ok_or_else(malformed)?;
    let offered = services.offered_export.lock().await;
    let replaced = || Refusal::new(RefusalCode::NotYet, "the size of the export that is offered now", size.to_string());
    let export = offered.as_ref().filter(|export| export.cosigned.head.size == size).ok_or_else(replaced)?;
    Ok(Shared(MEDIA_TYPE, Bytes::from_owner(Part(Arc::clone(&export.state), part))))
}

/// A numbered part of the state, which all responses share without copying.
struct Part(Arc<Vec<u8>>, usize);

impl AsRef<[u8]> for Part {
    fn as_ref(&self) -> &[u8] {
        self.0.chunks(EXPORT_PART_BYTES).nth(self.1).unwrap_or_default()
    }
}
