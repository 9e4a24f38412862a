//! This node's issuing CA and the certificate of its listener.
//!
//! Owns: when they are made, and the CA's key, which never leaves this process. Never: signs the CA (the root does), writes a key to disk.
//! Source: threshold.md §5.2; dstack/kms-api.md §8.
//!
//! The CA's key is derived from the node key and the period of log time. A restart or a retry therefore finds its signature or its request
//! in the log, and does not use up the six CAs that the log allows a node in an hour.
//!
//! The server's certificate carries no evidence (extension `.8`): guests accept one without, those of 0.5.x would measure *which* node
//! they asked into RTMR3 if it had one, and NSM evidence would have to be renewed every hour. What makes a node trusted is the chain to
//! the root, which only attested nodes get.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use dstack_actors::ports::read;
use dstack_certificates::leaf::ServerLeaf;
use dstack_certificates::read::IssuingCa;
use dstack_certificates::{P256Key, PublicKey};
use dstack_protocol::RootTag;
use dstack_protocol::limits::ISSUING_CA_S;
use dstack_protocol::sign::SignObject;
use dstack_ratls::certificate_key::CertificateKey;
use dstack_ratls::dstack_server::ServerChain;
use tracing::{info, warn};

use super::{Dstack, GENERATION};

/// Poll interval for the roots and the renewal time.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Retry delay after a failure.
const RETRY_AFTER: Duration = Duration::from_secs(5);
/// Half the life of a CA, so one that is signed in a period stays valid throughout the next.
const PERIOD_MS: u64 = ISSUING_CA_S * 1000 / 2;

/// Keeps the listener's chain: made when the roots are in force, renewed in each period.
pub(super) async fn keep(dstack: Arc<Dstack>, chain: Arc<ServerChain>) {
    let mut made = None;
    dstack.parts.listener_status.waits("this node's seat, and the roots");
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let Some(period) = period(&dstack).filter(|period| made != Some(*period)) else { continue };
        match make(&dstack, &chain, period).await {
            Ok(()) => {
                dstack.parts.listener_status.serves();
                made = Some(period);
            }
            Err(error) => {
                // The chain that is shown stays good for half its life.
                if made.is_none() {
                    dstack.parts.listener_status.waits(&format!("the root's signature of this node's issuing CA: {error:#}"));
                }
                warn!(reason = format!("{error:#}"), "no certificate for the dstack listener yet, will retry");
                tokio::time::sleep(RETRY_AFTER).await;
            }
        }
    }
}

/// The current period; `None` until this node has its seat and the root is in force.
fn period(dstack: &Dstack) -> Option<u64> {
    let services = &dstack.parts;
    read(&*services.log, |state| {
        let own = state.seats.get(&services.seat).is_some_and(|row| row.node_key == services.node_key.public());
        (own && state.resharing.recovering.is_none() && state.roots.contains_key(&(GENERATION, RootTag::Ca)))
            .then_some(state.log_time.0 / PERIOD_MS)
    })
    .ok()?
}

/// Installs the CA of `period` with a new leaf.
async fn make(dstack: &Dstack, chain: &ServerChain, period: u64) -> anyhow::Result<()> {
    let seat = dstack.parts.seat;
    let index = read(&*dstack.parts.log, |state| state.seats.get(&seat).map(|row| row.index))?.context("this node has no index")?;
    let ca_key = dstack.parts.node_key.seed().expose(|seed| P256Key::of_issuing_ca(seed, period)).context("key")?;
    let public_key = ca_key.public().p256_compressed().context("key")?;
    let hosts = dstack.config.hosts.clone();
    let granted = read(&*dstack.parts.log, |state| state.hosts_of(seat))?;
    // The log would refuse it, and keep a record of each try.
    if let Some(host) = hosts.iter().find(|host| !granted.contains(*host)) {
        let granted = granted.into_iter().collect::<Vec<_>>().join(" ");
        anyhow::bail!("[dstack] hosts names {host}, and seat {seat} was given {granted}: `dstack policy seat-hosts` gives it others");
    }
    let object = SignObject::IssuingCa { generation: GENERATION, index, public_key, hosts: hosts.clone() };
    let signed = dstack.parts.signatures.sign(object, None).await.context("the root's signature of the issuing CA")?;
    let ca = IssuingCa::read(&signed.bytes.0).context("issuing CA")?;

    let key = CertificateKey::generate().context("key")?;
    let mut serial = [0; 16];
    getrandom::fill(&mut serial).map_err(|error| anyhow::anyhow!("randomness: {error}"))?;
    let leaf_key = PublicKey::p256_from_spki("server", &key.spki()).context("key")?;
    let leaf = ServerLeaf { key: &leaf_key, hosts: &hosts, attestation: None, serial }.issue(&ca, &ca_key).context("server certificate")?;
    chain.install(vec![leaf, signed.bytes.0], &key);
    let (_, not_after_s) = ca.certificate().validity_s();
    info!(not_after_s, hosts = ?hosts, "certificate of the dstack listener issued");
    Ok(())
}
