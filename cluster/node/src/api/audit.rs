//! Routes that read the audit log: records, inclusion proofs, and the signers of heads.
//!
//! They are public. Records and proofs are served even after a fork, because clients verify them and they are the evidence.
//! Source: ADR 0051.

use std::collections::BTreeMap;
use std::str::FromStr;
use std::sync::Arc;

use axum::Json;
use axum::extract::rejection::PathRejection;
use axum::extract::{Extension, Path, State};
use dstack_actors::ports::read;
use dstack_protocol::rpc::MEDIA_TYPE;
use dstack_protocol::{Refusal, RefusalCode, Wire as _};
use dstack_ratls::ClientPeer;

use crate::api::responses::{Refused, Shared};
use crate::services::Services;

pub(super) async fn records(
    State(services): State<Arc<Services>>,
    Extension(peer): Extension<ClientPeer>,
    path: Result<Path<(String, String)>, PathRejection>,
) -> Result<Shared, Refused> {
    let Path((from, count)) = path.unwrap_or(Path(Default::default()));
    let (from, count) = (number(&from, "a position")?, number(&count, "a number of records")?);
    let (files, heads) = (Arc::clone(&services.audit_files), Arc::clone(&services.member.heads));
    let page = move || Ok(files.page(from, count, heads.certified_size(), &|size| heads.cosigned_at(size))?.encode());
    Ok(Shared(MEDIA_TYPE, services.disk_reads.run(peer.address.ip(), (services.member.now)(), page).await?))
}

pub(super) async fn proof(
    State(services): State<Arc<Services>>,
    Extension(peer): Extension<ClientPeer>,
    path: Result<Path<String>, PathRejection>,
) -> Result<Shared, Refused> {
    let pos: u64 = number(&path.map(|Path(pos)| pos).unwrap_or_default(), "a position")?;
    let (files, heads) = (Arc::clone(&services.audit_files), Arc::clone(&services.member.heads));
    let certified_size = heads.certified_size();
    if pos >= certified_size {
        let expected = format!("a cosigned head over record {pos}; one is signed every 30 s");
        return Err(Refusal::new(RefusalCode::NoCert, expected, format!("one of size {certified_size}")).retry_after(5000).into());
    }
    let proof = move || Ok(files.proof(pos, &|size| heads.cosigned_at(size))?.encode());
    Ok(Shared(MEDIA_TYPE, services.disk_reads.run(peer.address.ip(), (services.member.now)(), proof).await?))
}

/// Node keys in hex, by index.
pub(super) async fn signers(
    State(services): State<Arc<Services>>,
    Extension(peer): Extension<ClientPeer>,
    path: Result<Path<String>, PathRejection>,
) -> Result<Json<BTreeMap<u16, String>>, Refused> {
    let version: u64 = number(&path.map(|Path(version)| version).unwrap_or_default(), "a members version")?;
    services.member.serving()?;
    services.reads.take(peer.address.ip(), (services.member.now)())?;
    let keys = read(&*services.member.log, |state| {
        state.members.get(&version).map(|members| members.signers.iter().map(|(index, key)| (index.0, hex::encode(key))).collect())
    })?;
    let unknown = || Refusal::new(RefusalCode::NotYet, "a members version applied here", version.to_string()).retry_after(500);
    Ok(Json(keys.ok_or_else(unknown)?))
}

fn number<T: FromStr>(text: &str, what: &str) -> Result<T, Refusal> {
    text.parse().map_err(|_| Refusal::new(RefusalCode::Malformed, format!("{what} in decimal digits"), "another path"))
}
