//! This node's issuing CA and the certificate of its listener.
//!
//! Owns: when they are made, and the CA's key, which never leaves this process. Never: signs the CA (the root does), writes a key to disk:
//! a restart asks for a new CA. Source: threshold.md §5.2; dstack/kms-api.md §8.
//!
//! The server's certificate carries no evidence (extension `.8`): guests accept one without, those of 0.5.x would measure *which* node
//! they asked into RTMR3 if it had one, and NSM evidence would have to be renewed every hour. What makes a node trusted is the chain to
//! the root, which only attested nodes get.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use dstack_actors::ports::read;
use dstack_certificates::PublicKey;
use dstack_certificates::leaf::ServerLeaf;
use dstack_certificates::read::IssuingCa;
use dstack_protocol::sign::SignObject;
use dstack_protocol::{RootTag, UnixMillis};
use dstack_ratls::certificate_key::CertificateKey;
use dstack_ratls::dstack_server::ServerChain;
use tracing::{info, warn};

use super::{Dstack, GENERATION};

/// Poll interval for the roots and the renewal time.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Retry delay after a failure. The log allows a node six CAs an hour.
const RETRY_AFTER: Duration = Duration::from_secs(5);
/// Shortest interval between two certificates.
const RENEWED_EVERY: Duration = Duration::from_secs(600);

/// Keeps the listener's chain: made when the roots are in force, renewed at half its life.
pub(super) async fn keep(dstack: Arc<Dstack>, chain: Arc<ServerChain>) {
    let mut made: Option<(Instant, UnixMillis)> = None;
    dstack.parts.listener_status.waits("this node's seat, and the roots");
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let now = (dstack.parts.now)();
        // Both clocks: a wall clock that runs ahead must not cost a certificate at each look.
        let is_fresh = |(at, renew_at): (Instant, UnixMillis)| now < renew_at || at.elapsed() < RENEWED_EVERY;
        if made.is_some_and(is_fresh) || !ready(&dstack) {
            continue;
        }
        match make(&dstack, &chain).await {
            Ok(at) => {
                dstack.parts.listener_status.serves();
                made = Some((Instant::now(), at));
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

fn ready(dstack: &Dstack) -> bool {
    let services = &dstack.parts;
    read(&*services.log, |state| {
        let own = state.seats.get(&services.seat).is_some_and(|row| row.node_key == services.node_key);
        own && state.roots.contains_key(&(GENERATION, RootTag::Ca))
    })
    .unwrap_or(false)
}

/// A CA, a leaf, and when to renew them.
async fn make(dstack: &Dstack, chain: &ServerChain) -> anyhow::Result<UnixMillis> {
    let seat = dstack.parts.seat;
    let index = read(&*dstack.parts.log, |state| state.seats.get(&seat).map(|row| row.index))?.context("this node has no index")?;
    let ca_key = CertificateKey::generate().context("key")?;
    let public = PublicKey::p256_from_spki("issuing ca", &ca_key.spki()).context("key")?;
    let public_key = public.p256_compressed().context("key")?;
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
    let (not_before_s, not_after_s) = ca.certificate().validity_s();
    info!(not_after_s, hosts = ?hosts, "certificate of the dstack listener issued");
    // Renew at half of the certificate's lifetime, independently of this node's clock, which may be corrected later.
    Ok(UnixMillis(not_before_s.midpoint(not_after_s).saturating_mul(1000)))
}
