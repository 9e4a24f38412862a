//! Server certificates of the dstack listener, which the root signs.
//!
//! Owns: their keys, which never leave this process, and the time of renewal. Never: proposes a request that the log or the signers are
//! known to refuse. Source: threshold.md §5.2; ADR 0046.
//!
//! The key is derived from the node's signing key and the hour of log time. A restart or a retry therefore continues with the certificate or the
//! request in the replicated state, and does not use up the six requests that the log allows in an hour.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use dstack_actors::ports::read;
use dstack_attest::wire::{Attestation, PlatformEvidence};
use dstack_certificates::PublicKey;
use dstack_certificates::key::server_scalar;
use dstack_ledger::commands::signature::{check_server, may_renew};
use dstack_protocol::limits::{SERVER_ASKS_MAX, SERVER_ASKS_WINDOW_MS, SERVER_CERTIFICATE_S, SERVER_EVIDENCE_BYTES_MAX};
use dstack_protocol::sign::{ServerForm, ServerRequest, SignKey, SignObject};
use dstack_protocol::state::{AskRow, SignedRow, State};
use dstack_protocol::{Generation, NodeIndex, Refusal, RootTag, UnixMillis, binding};
use dstack_ratls::certificate_key::CertificateKey;
use dstack_ratls::dstack_server::ServerChain;
use dstack_release::clearance::check_clock;
use dstack_runtime::blocking;
use tracing::{info, warn};

use super::context::Parts;
use crate::config::DstackConfig;

/// Poll interval while this node cannot request a certificate.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const RETRY_AFTER: Duration = Duration::from_secs(5);
/// Interval between checks of a certificate that is up to date.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);
const KEY_PERIOD_MS: u64 = 3_600_000;
/// The keys of the certificate in use, of a pending request, and of a new one.
const RECENT_KEYS: usize = 3;
const LIFE_MS: u64 = SERVER_CERTIFICATE_S * 1000;
/// A certificate is renewed this long before its evidence expires.
const EVIDENCE_MARGIN_MS: u64 = 20 * 60_000;
/// Least age at such a renewal. If it is the collateral that expires, new evidence lasts no longer and must not use up the hourly limit.
const RENEWAL_AGE_MS_MIN: u64 = 12 * 60_000;
const _: () = assert!(RENEWAL_AGE_MS_MIN * SERVER_ASKS_MAX as u64 > SERVER_ASKS_WINDOW_MS);

/// Returns the listener's certificates, and the task that obtains and renews them.
pub(super) fn keep(parts: &Parts, config: &DstackConfig) -> (Arc<ServerChain>, impl Future<Output = ()> + use<>) {
    let plain = Arc::new(ServerChain::default());
    let attested = Arc::new(ServerChain::except_for(config.hosts_without_evidence.clone(), Arc::clone(&plain)));
    let task = |form, hosts: &[String], chain| {
        let renewal = (!hosts.is_empty())
            .then(|| Renewal { presents_newest_ca: config.newest_ca, ..Renewal::new(parts.clone(), form, hosts.to_vec(), chain) });
        async move {
            let Some(renewal) = renewal else { return };
            loop {
                renewal.pause(renewal.step().await).await;
            }
        }
    };
    let first = task(ServerForm::Attested, &config.hosts, Arc::clone(&attested));
    let second = task(ServerForm::Plain, &config.hosts_without_evidence, plain);
    (attested, async {
        tokio::join!(first, second);
    })
}

/// A private key with its compressed public key.
type ServerKey = (Arc<CertificateKey>, [u8; 33]);

/// Keeps the certificate of one form.
pub(super) struct Renewal {
    parts: Parts,
    form: ServerForm,
    hosts: Vec<String>,
    chain: Arc<ServerChain>,
    presents_newest_ca: bool,
    /// The log position of the certificate in use; 0 before the first.
    installed_pos: AtomicU64,
    /// The keys that were last installed or requested. They cannot be derived again once the signing key is renewed.
    recent: Mutex<VecDeque<ServerKey>>,
}

/// This node's part of the applied state.
struct Observed {
    generation: Generation,
    index: NodeIndex,
    log_time: UnixMillis,
    signed: Option<SignedRow>,
    pending: Option<AskRow>,
}

impl Renewal {
    pub(super) fn new(parts: Parts, form: ServerForm, hosts: Vec<String>, chain: Arc<ServerChain>) -> Self {
        parts.listener_status.waits(form, "this node's seat, the root and its signature");
        Self { parts, form, hosts, chain, presents_newest_ca: false, installed_pos: AtomicU64::new(0), recent: Mutex::default() }
    }

    fn generation(&self, state: &State) -> Generation {
        if self.presents_newest_ca { state.current_generation() } else { state.ca_generation() }
    }

    /// Waits for `time`, or until another root CA is to sign.
    async fn pause(&self, time: Duration) {
        let generation = || read(&*self.parts.log, |state| self.generation(state)).ok();
        let before = generation();
        let changed = async {
            while generation() == before {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        let _changed_or_over = tokio::time::timeout(time, changed).await;
    }

    /// Installs the stored certificate and renews it if it is due. Returns the pause before the next step.
    pub(super) async fn step(&self) -> Duration {
        let (status, form) = (&self.parts.listener_status, self.form);
        let Ok(Some(observed)) = read(&*self.parts.log, |state| self.observe(state)) else { return POLL_INTERVAL };
        if let Some(signed) = &observed.signed
            && self.install(signed).await.is_some_and(|due| (self.parts.now)() < due)
        {
            status.up_to_date(form);
            return CHECK_INTERVAL;
        }
        // A certificate is dated by log time, which lags after the cluster was off.
        if let Err(refusal) = (self.parts.serving)().and_then(|()| check_clock(observed.log_time, (self.parts.now)())) {
            status.waits(form, &format!("this node to be in service: {refusal}"));
            return POLL_INTERVAL;
        }
        match self.renew(observed).await {
            Ok(signed) => {
                status.up_to_date(form);
                self.install(&signed).await;
                CHECK_INTERVAL
            }
            Err(error) => {
                let reason = format!("{error:#}");
                status.waits(form, &reason);
                warn!(form = form.name(), reason, "no new certificate for the dstack listener, will retry");
                RETRY_AFTER
            }
        }
    }

    /// `None` until this node has its seat and the root is in force.
    fn observe(&self, state: &State) -> Option<Observed> {
        let index = state.seats.get(&self.parts.seat).filter(|row| row.node_key == self.parts.node_key.public())?.index;
        let generation = self.generation(state);
        let row = state.signatures.get(&SignKey::Server(generation, index, self.form));
        (state.resharing.recovering.is_none() && state.roots.contains_key(&(generation, RootTag::Ca))).then(|| Observed {
            generation,
            index,
            log_time: state.log_time,
            signed: row.and_then(|row| row.signed.clone()),
            pending: row.and_then(|row| row.open.get(&index).cloned()),
        })
    }

    /// Installs a certificate and returns the time of its renewal; `None` if it is for other hosts or another key.
    async fn install(&self, signed: &SignedRow) -> Option<UnixMillis> {
        let (request, key) = self.recognize(&signed.ask)?;
        let evidence_expiry = match self.form {
            ServerForm::Attested => self.expiry(&request.evidence).await.unwrap_or_default(),
            ServerForm::Plain => UnixMillis(u64::MAX),
        };
        self.chain.install(vec![signed.bytes.0.clone()], &key);
        self.parts.listener_status.installed(
            self.form,
            signed.ask.object.generation(),
            evidence_expiry.min(signed.ask.log_time.plus_ms(LIFE_MS)),
        );
        let due = renewal_time(signed.ask.log_time, evidence_expiry);
        if self.installed_pos.swap(signed.pos, Ordering::Relaxed) != signed.pos {
            info!(form = self.form.name(), hosts = ?self.hosts, renewal_ms = due.0, "certificate of the dstack listener installed");
        }
        Some(due)
    }

    /// Has the root sign the pending request if that is still fresh, and a new one otherwise.
    async fn renew(&self, observed: Observed) -> anyhow::Result<SignedRow> {
        let object = if let Some(ask) = &observed.pending
            && let Some((request, _)) = self.recognize(ask)
            && self.expiry(&request.evidence).await.is_ok_and(|expiry| (self.parts.now)() < renewal_time(ask.log_time, expiry))
        {
            ask.object.clone()
        } else {
            self.request(&observed).await?
        };
        self.parts.signatures.sign(object, None).await.context("the root's signature")
    }

    async fn request(&self, observed: &Observed) -> anyhow::Result<SignObject> {
        let (key, public_key) = self.key(observed.log_time.0 / KEY_PERIOD_MS).context("a key")?;
        self.remember(&(Arc::clone(&key), public_key));
        let evidence = self.evidence(&key).await.context("evidence of this node")?;
        let request = ServerRequest { index: observed.index, form: self.form, public_key, hosts: self.hosts.clone(), evidence };
        read(&*self.parts.log, |state| check_server(state, &request))?.context("the operators")?;
        let object = SignObject::Server { generation: observed.generation, request };
        let allowed = read(&*self.parts.log, |state| may_renew(state, &object))?;
        allowed.map_err(|code| Refusal::new(code, "a request that the log accepts", "one that it would reject")).context("the log")?;
        Ok(object)
    }

    /// Fresh evidence over `key`, stripped as dstack's certificates carry it.
    async fn evidence(&self, key: &CertificateKey) -> anyhow::Result<Vec<u8>> {
        let (device, report_data) = (Arc::clone(&self.parts.device), binding::ratls_certificate(&key.spki()));
        let whole = blocking::spawn(move || device.evidence(report_data)).await?.map_err(anyhow::Error::msg)?;
        let attestation = Attestation::decode(&whole)?.stripped();
        let is_new_platform = matches!(attestation.platform, PlatformEvidence::SevSnp { .. } | PlatformEvidence::NitroTpm { .. });
        if self.form == ServerForm::Attested && (is_new_platform || attestation.encode_v0().is_none()) {
            info!("guests of dstack 0.5 cannot decode this node's evidence: they must call one of dstack.hosts_without_evidence");
        }
        let evidence = attestation.encode();
        let size = evidence.len();
        ensure!(size <= SERVER_EVIDENCE_BYTES_MAX, "expected at most {SERVER_EVIDENCE_BYTES_MAX} bytes, got {size}: measure fewer events");
        self.expiry(&evidence).await?;
        Ok(evidence)
    }

    async fn expiry(&self, evidence: &[u8]) -> anyhow::Result<UnixMillis> {
        let (expiry, evidence) = (Arc::clone(&self.parts.evidence_expiry), evidence.to_vec());
        Ok(blocking::spawn(move || expiry(&evidence)).await??)
    }

    /// The request of `ask` with its private key, if this node made it for the hosts that it has now.
    fn recognize<'a>(&self, ask: &'a AskRow) -> Option<(&'a ServerRequest, Arc<CertificateKey>)> {
        let SignObject::Server { request, .. } = &ask.object else { return None };
        // The period may have ended between the derivation of the key and the record of the request.
        let period = ask.log_time.0 / KEY_PERIOD_MS;
        let derived = [period, period.saturating_sub(1)].into_iter().filter_map(|period| self.key(period));
        let recent = self.recent.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let key = recent.into_iter().chain(derived).find(|(_, public_key)| *public_key == request.public_key)?;
        self.remember(&key);
        (request.hosts == self.hosts).then_some((request, key.0))
    }

    fn remember(&self, key: &ServerKey) {
        let mut recent = self.recent.lock().unwrap_or_else(PoisonError::into_inner);
        recent.retain(|(_, public_key)| *public_key != key.1);
        recent.push_front(key.clone());
        recent.truncate(RECENT_KEYS);
    }

    /// The key of a period.
    fn key(&self, period: u64) -> Option<ServerKey> {
        let scalar = self.parts.node_key.with_seed(|seed| server_scalar(seed, period)).ok()?;
        let key = CertificateKey::from_scalar(&scalar).ok()?;
        let public_key = PublicKey::p256_from_spki("server", &key.spki()).ok()?.p256_compressed()?;
        Some((Arc::new(key), public_key))
    }
}

/// A certificate is renewed after a third of its life, or earlier if its evidence expires.
fn renewal_time(asked: UnixMillis, evidence_expiry: UnixMillis) -> UnixMillis {
    let before_expiry = UnixMillis(evidence_expiry.0.saturating_sub(EVIDENCE_MARGIN_MS));
    before_expiry.clamp(asked.plus_ms(RENEWAL_AGE_MS_MIN), asked.plus_ms(LIFE_MS / 3)).min(evidence_expiry)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renewal_precedes_the_end_of_certificate_and_evidence() {
        let minutes = |expiry: u64| renewal_time(UnixMillis(0), UnixMillis(expiry * 60_000)).0 / 60_000;
        assert_eq!([100_000, 60, 25, 5, 0].map(minutes), [240, 40, 12, 5, 0]);
    }
}
