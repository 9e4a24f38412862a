//! Background renewal of the pinned collateral.
//!
//! The leader fetches from the vendors and proposes newer parts. Other nodes fetch only if there is no leader and the collateral has
//! expired, because no quorum can form without it. Never: runs on the path of a request.

mod sources;

use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use dstack_actors::ports::{Peers, read};
use dstack_attest::CollateralBundle;
use dstack_collateral::{Backoff, Refreshed, is_endorsement};
use dstack_ledger::commands::collateral::PinContext;
use dstack_protocol::collateral::{MissingCollateral, MissingItem, Pin};
use dstack_protocol::genesis::collateral_id;
use dstack_protocol::rpc::PATH_PEER_WANTS;
use dstack_protocol::{Refusal, RefusalCode, Seat, Wire as _};
use tracing::{debug, info, warn};

use crate::adapters::collateral_proposer::CollateralProposer;
use crate::adapters::files::write_durably;
use crate::adapters::pinned_collateral::{SAVED_FILE, dates};
use crate::config::CollateralConfig;
pub(crate) use sources::Sources;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A staged bundle is proposed this often until the log has it.
const PROPOSE_EVERY: Duration = Duration::from_secs(5);

/// Least time between two fetches of missing collateral.
const MISSING_EVERY: Duration = Duration::from_secs(30);
/// Timeout for reporting missing collateral to the leader.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the collateral that verification has missed since the last call.
pub(crate) type Missing = Arc<dyn Fn() -> MissingCollateral + Send + Sync>;

/// Missing collateral, found here or reported by other nodes. It has the bound of one message.
#[derive(Debug, Default)]
pub(crate) struct MissingReports(Mutex<MissingCollateral>);

impl MissingReports {
    /// Adds reports up to the bound.
    pub(crate) fn add(&self, wants: MissingCollateral) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).add(wants.0);
    }

    fn take(&self) -> MissingCollateral {
        std::mem::take(&mut *self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }

    fn is_empty(&self) -> bool {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).0.is_empty()
    }
}

pub(crate) type Leader = Arc<dyn Fn() -> Option<Seat> + Send + Sync>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Round {
    /// Renew the bundle in force, and fetch the missing parts.
    All,
    /// Fetch only the missing parts.
    Missing,
}

pub(crate) struct Service {
    pub(crate) gate: CollateralProposer,
    pub(crate) config: CollateralConfig,
    pub(crate) data_dir: PathBuf,
    pub(crate) missing: Missing,
    /// The reports of all nodes, while this one leads.
    pub(crate) noted: Arc<MissingReports>,
    pub(crate) leader: Leader,
    pub(crate) peers: Arc<dyn Peers>,
}

impl Service {
    /// Runs until it is dropped.
    pub(crate) async fn run(self) {
        let sources = Sources::of(&self.config);
        let mut backoff = Backoff::new(Duration::from_secs(2), self.config.refresh_every.max(Duration::from_secs(2)));
        let missing_every = MISSING_EVERY.min(self.config.refresh_every);
        let mut missing_backoff = Backoff::new(missing_every, self.config.refresh_every.max(missing_every));
        // A new leader fetches soon, because its predecessor may not have.
        let mut next = Instant::now();
        let mut next_missing = Instant::now();
        let mut proposed: Option<Instant> = None;
        let mut led = false;
        let mut saved = collateral_id(self.gate.definition.collateral());
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            if self.gate.pinned.staged().is_some() && proposed.is_none_or(|at| at.elapsed() >= PROPOSE_EVERY) {
                proposed = Some(Instant::now());
                self.propose_staged().await;
            }
            let leads = self.gate.log.leads();
            if leads && !led {
                next = Instant::now();
            }
            led = leads;
            self.noted.add((self.missing)());
            if !leads {
                self.report().await;
            }
            let Some(current) = self.gate.pinned.current() else { continue };
            if saved != *current.id() && !self.is_over(&current) && self.save(Arc::clone(&current)).await {
                saved = *current.id();
            }
            // Nodes that refuse each other for lack of an endorsement elect no leader who could fetch it.
            let renews = leads || self.is_over(&current);
            if !self.config.fetch || !(renews || (self.leader)().is_none()) {
                continue;
            }
            let now = Instant::now();
            if renews && now >= next {
                let pause = match self.fetch(&sources, current, Round::All).await {
                    Ok(()) => {
                        backoff.reset();
                        self.config.refresh_every
                    }
                    Err(()) => backoff.next(jitter()),
                };
                next = Instant::now() + pause.min(self.until_renewal());
            } else if now >= next_missing && !self.noted.is_empty() {
                // Unauthenticated evidence decides what is missing, so failed fetches back off.
                let pause = match self.fetch(&sources, current, Round::Missing).await {
                    Ok(()) => {
                        missing_backoff.reset();
                        missing_every
                    }
                    Err(()) => missing_backoff.next(jitter()),
                };
                next_missing = Instant::now() + pause;
            }
        }
    }

    /// Keeps `bundle` for the next start, and returns whether that succeeded.
    async fn save(&self, bundle: Arc<CollateralBundle>) -> bool {
        let path = self.data_dir.join(SAVED_FILE);
        let Ok(written) = tokio::task::spawn_blocking(move || write_durably(&path, bundle.bytes())).await else { return false };
        written.inspect_err(|error| warn!(reason = format!("{error:#}"), "collateral not saved for the next start")).is_ok()
    }

    /// Reports missing collateral to the leader, and keeps it if that fails.
    async fn report(&self) {
        let Some(leader) = (self.leader)() else { return };
        let wants = self.noted.take();
        if wants.0.is_empty() {
            return;
        }
        if let Err(refusal) = self.peers.post(leader, PATH_PEER_WANTS, wants.encode(), REPORT_TIMEOUT).await {
            debug!(%leader, %refusal, "what is missing could not be told");
            self.noted.add(wants);
        }
    }

    /// Whether some part has expired by this node's clock.
    fn is_over(&self, bundle: &CollateralBundle) -> bool {
        dates(bundle).is_some_and(|dates| dates.next_update < (self.gate.now)())
    }

    /// Time until renewal begins; inside it, the refresh interval is shortened to a tenth of what is left.
    fn until_renewal(&self) -> Duration {
        let now = (self.gate.now)();
        let Some(dates) = self.gate.pinned.dates() else { return Duration::MAX };
        let ends = dates.next_update.min(dates.renewed_issue.plus_ms(self.config.age_ms_max));
        let left = Duration::from_millis(ends.since(now));
        match left.checked_sub(self.config.renew_before) {
            Some(before) if !before.is_zero() => before,
            _ => (left / 10).clamp(Duration::from_secs(1), self.config.refresh_every),
        }
    }

    /// Fetches collateral, and proposes or stages the newer parts. After an error the caller retries sooner.
    async fn fetch(&self, sources: &Sources, current: Arc<CollateralBundle>, round: Round) -> Result<(), ()> {
        let (sources, definition, now) = (sources.clone(), Arc::clone(&self.gate.definition), (self.gate.now)());
        let mut wants = self.noted.take();
        // The log would refuse the whole bundle.
        if !read(&*self.gate.log, PinContext::of).is_ok_and(|context| context.takes_endorsements()) {
            wants.0.retain(|want| !matches!(want, MissingItem::Link(url) if is_endorsement(url)));
        }
        let asked = tokio::task::spawn_blocking(move || {
            dstack_runtime::guard::run(|| sources.ask(&current, &wants, round, definition.roots(), now))
        });
        let refreshed: Refreshed = match asked.await {
            Ok(Ok(Ok(refreshed))) => refreshed,
            Ok(Ok(Err(error))) => {
                warn!(%error, "collateral not renewed");
                return fetched("failed", Err(()));
            }
            _ => {
                warn!("the parser failed on what a collateral endpoint answered");
                return fetched("failed", Err(()));
            }
        };
        for failure in &refreshed.failures {
            warn!(error = %failure, "collateral endpoint");
        }
        let complete = if refreshed.unanswered.is_empty() && refreshed.unanswered_others == 0 { Ok(()) } else { Err(()) };
        let Some(bundle) = refreshed.bundle else {
            return fetched(if complete.is_ok() { "unchanged" } else { "failed" }, complete);
        };
        let pin = Pin { dropped: Vec::new(), bundle: bundle.bytes().to_vec() };
        match self.gate.propose(pin.clone()).await {
            Ok(_) => {
                info!(collateral_id = hex::encode(bundle.id()), platforms = refreshed.renewed.len(), "collateral renewed");
                fetched("renewed", complete)
            }
            Err(refusal) => {
                self.refused(&refusal);
                // Good by this node's clock and not yet by log time, or there is no quorum: tried again from here.
                let staged = self.gate.stage(&pin).await;
                fetched("staged", staged.map_err(drop).and(complete))
            }
        }
    }

    async fn propose_staged(&self) {
        let Some(staged) = self.gate.pinned.staged() else { return };
        let pin = Pin { dropped: Vec::new(), bundle: staged.bytes().to_vec() };
        match self.gate.propose(pin).await {
            Ok(_) => info!(collateral_id = hex::encode(staged.id()), "staged collateral pinned"),
            Err(refusal) => self.refused(&refusal),
        }
    }

    fn refused(&self, refusal: &Refusal) {
        match refusal.code {
            RefusalCode::CollateralUnchanged => {}
            code if code.retryable() || code == RefusalCode::CollateralInvalid => {
                debug!(%code, got = refusal.got, "collateral not pinned yet");
            }
            code => warn!(%code, expected = refusal.expected, got = refusal.got, "collateral refused"),
        }
    }
}

fn fetched<T>(outcome: &'static str, result: T) -> T {
    metrics::counter!("kms_node_collateral_fetches_total", "outcome" => outcome).increment(1);
    result
}

fn jitter() -> u32 {
    let mut bytes = [0; 4];
    // Without randomness the pause is the shortest: no harm.
    let _ = getrandom::fill(&mut bytes);
    u32::from_be_bytes(bytes)
}
