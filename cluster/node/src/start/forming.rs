//! The wait of a machine that has no seat yet, and the handover that ends it.
//!
//! The handover is kept in the data folder, which the host controls. So its signature is verified at every start, and its files are written
//! anew to the folder of `cluster.genesis`, which in the node image is in memory.
//!
//! Never: takes a setting from a handover. Source: ADR 0068; `dstack_protocol::forming`.

use std::fs::File;
use std::io::Read as _;
use std::sync::Arc;

use anyhow::{Context as _, ensure};
use axum::Router;
use axum::body::Bytes;
use axum::extract::{DefaultBodyLimit, Path, State};
use axum::routing::{get, post};
use dstack_member::known_seats::ROSTER_FILE;
use dstack_protocol::forming::{Handover, PATH_GENESIS, PATH_SELF, report_data};
use dstack_protocol::limits::SEAT_HOSTS_MAX;
use dstack_protocol::sign::host_is_well_formed;
use dstack_protocol::{Refusal, RefusalCode, Wire as _};
use dstack_ratls::plain::{PlainLimits, PlainServer};
use dstack_runtime::clock::{Clock as _, SystemClock};
use dstack_runtime::shutdown::Shutdown;
use dstack_tee::SharedDevice;
use dstack_threshold::node_key::verify;
use tokio::sync::Mutex;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use super::check::definition;
use crate::adapters::files::write_durably;
use crate::adapters::pinned_collateral::SAVED_FILE;
use crate::adapters::trust::Trust;
use crate::api::responses::{Answer, Encoded};
use crate::config::Config;

pub(super) const HANDOVER_FILE: &str = "handover.bin";

struct Waiting {
    config: Config,
    /// A quote takes up to seconds, so callers take turns.
    device: Arc<Mutex<SharedDevice>>,
    challenge: [u8; 32],
    seated: Mutex<Option<Config>>,
    done: CancellationToken,
}

/// The configuration with its seat. With `[forming]` that may take until an operator comes. `None` after a signal.
pub(super) async fn seated(config: Config, shutdown: &Shutdown) -> anyhow::Result<Option<Config>> {
    if config.forming.is_empty() {
        return Ok(Some(config));
    }
    if let Ok(file) = File::open(config.data_dir.join(HANDOVER_FILE)) {
        let mut bytes = Vec::new();
        let read = file.take(Handover::BYTES_MAX as u64).read_to_end(&mut bytes).map_err(anyhow::Error::from);
        match read.and_then(|_| unpack(&config, &signed(&config, &bytes)?)) {
            Ok(seated) => return Ok(Some(seated)),
            Err(error) => warn!(reason = format!("{error:#}"), "the handover in the data folder is not valid for this image"),
        }
    }
    let mut challenge = [0; 32];
    getrandom::fill(&mut challenge).context("randomness")?;
    let device = Arc::new(Mutex::new(crate::features::open_device(&config.device).context("device")?));
    let mut limits = PlainLimits { connections_max: 32, ..PlainLimits::default() };
    limits.http.body_bytes_max = Handover::BYTES_MAX;
    let server = PlainServer::bind(config.listen, limits).await.context("listener")?;
    info!(listen = %config.listen, "this machine has no seat, and waits for `dstack cluster form`");
    let waiting = Arc::new(Waiting { config, device, challenge, seated: Mutex::default(), done: CancellationToken::new() });
    let router = Router::new()
        .route(&format!("{PATH_SELF}/{{nonce}}"), get(evidence))
        .route(PATH_GENESIS, post(take))
        .layer(DefaultBodyLimit::max(Handover::BYTES_MAX))
        .with_state(Arc::clone(&waiting));
    tokio::select! {
        () = server.run(router, waiting.done.clone()) => Ok(waiting.seated.lock().await.take()),
        () = shutdown.requested() => Ok(None),
    }
}

async fn evidence(State(waiting): State<Arc<Waiting>>, Path(nonce): Path<String>) -> Answer {
    let nonce: Result<[u8; 32], _> = hex::FromHex::from_hex(nonce);
    let nonce = nonce.map_err(|error| Refusal::new(RefusalCode::Malformed, "a nonce of 64 hex digits", error.to_string()))?;
    let (device, data) = (Arc::clone(&waiting.device).lock_owned().await, report_data(&nonce, &waiting.challenge));
    let evidence = tokio::task::spawn_blocking(move || device.evidence(data).map_err(|error| error.to_string())).await;
    let evidence = evidence.unwrap_or_else(|error| Err(error.to_string()));
    let evidence = evidence.map_err(|why| Refusal::new(RefusalCode::Internal, "evidence of this machine's device", why))?;
    Ok(Encoded([&waiting.challenge[..], &evidence].concat()))
}

async fn take(State(waiting): State<Arc<Waiting>>, body: Bytes) -> Answer {
    let handover = signed(&waiting.config, &body)?;
    let mut seated = waiting.seated.lock().await;
    if handover.challenge != waiting.challenge || seated.is_some() {
        return Err(Refusal::new(RefusalCode::StaleVersion, "the first handover for this wait of this machine", "another").into());
    }
    let keep = || -> anyhow::Result<Config> {
        let config = unpack(&waiting.config, &handover)?;
        write_durably(&config.data_dir.join(SAVED_FILE), &handover.current_collateral)?;
        write_durably(&config.data_dir.join(HANDOVER_FILE), &body).map(|()| config)
    };
    *seated =
        Some(keep().map_err(|error| Refusal::new(RefusalCode::Malformed, "files that this node can start from", format!("{error:#}")))?);
    info!(operator = hex::encode(handover.operator), node_id = handover.seat.0, "an operator has handed this machine its seat");
    waiting.done.cancel();
    Ok(Encoded(Vec::new()))
}

fn signed(config: &Config, bytes: &[u8]) -> Result<Handover, Refusal> {
    let handover = Handover::decode(bytes)?;
    if config.forming.contains(&handover.operator) && verify(&handover.operator, &handover.signed_bytes(), &handover.sig) {
        return Ok(handover);
    }
    Err(Refusal::new(RefusalCode::BadApproval, "a signature by an operator whom the image names", hex::encode(handover.operator)))
}

/// Writes the files of a handover, and loads them as a start would.
fn unpack(config: &Config, handover: &Handover) -> anyhow::Result<Config> {
    let [roster, recovery] = [ROSTER_FILE, "recovery.bin"].map(|name| config.genesis.with_file_name(name));
    write_durably(&config.genesis, &handover.genesis)?;
    write_durably(&config.first_collateral, &handover.collateral)?;
    write_durably(&roster, &handover.roster)?;
    write_durably(&recovery, &handover.recovery)?;
    let recovery = Some(recovery).filter(|_| !handover.recovery.is_empty());
    let mut config = Config { seat: handover.seat, recovery, ..config.clone() };
    let clock = SystemClock::new();
    let known = Trust::load(&config, &definition(&config)?, Arc::new(move || clock.now()))?.known.get();
    let grant =
        known.grant(config.seat).with_context(|| format!("neither the genesis document nor the roster lists seat {}", config.seat))?;
    if let Some(dstack) = config.dstack.as_mut().filter(|dstack| dstack.hosts.is_empty()) {
        let granted = std::iter::once(grant.host()).chain(grant.hosts.iter().cloned());
        let hosts = granted.filter(|host| host_is_well_formed(host) && !dstack.hosts_without_evidence.contains(host));
        dstack.hosts = Vec::from_iter(std::collections::BTreeSet::from_iter(hosts.take(SEAT_HOSTS_MAX)));
        ensure!(!dstack.hosts.is_empty(), "seat {} has no host for the [dstack] listener", config.seat);
    }
    Ok(config)
}
