//! Guests within the demo's process that ask for their keys at a steady rate.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use dstack_client::{ClientError, EvidenceOf, KeyCheckValue, KmsClient, Pin, Settings, Trust};
use dstack_processes::{App, Cluster, FORMING};
use dstack_protocol::AppId;
use dstack_protocol::release::{KeyClass, KeyRequest};
use dstack_runtime::clock::{Clock as _, SystemClock};
use dstack_tee::Boot;
use dstack_tee::software::protocol::HexBytes;
use tokio::runtime::Runtime;
use tokio::time::{MissedTickBehavior, interval_at};

/// Releases a second of one guest. A guest that still waits for an answer skips its turn.
const GUEST_RATE: u32 = 5;
/// The years are short, and so is the interval of discovery.
const DISCOVER_EVERY: Duration = Duration::from_secs(5);

/// A booted app and its client.
pub(crate) struct Guest {
    client: KmsClient,
    app_id: AppId,
}

impl Guest {
    /// Boots `app` on `machine`, and returns one guest for each list of nodes.
    pub(crate) fn boot(
        cluster: &Cluster,
        machine: &str,
        app: &App,
        lists: &[Vec<String>],
        settings: Settings,
    ) -> anyhow::Result<Vec<Self>> {
        let (compose, device) = (std::fs::read(&app.compose)?, dstack_tee::open(&cluster.device.text(machine))?);
        let pin = Pin::of_compose(&compose)?;
        let app_id =
            AppId(device.boot_app(Boot { compose: HexBytes(compose), app_id: None, instance_seed: None, key_provider: None })?.app_id.0);
        let evidence_of: EvidenceOf = Arc::new(move |report_data| device.evidence(report_data).map_err(|error| error.to_string()));
        let trust =
            Trust { software_roots: cluster.device.roots().to_vec(), collateral: Some(cluster.device.collateral()), ..Trust::default() };
        let verifier = trust.verifier()?;
        let guest = |urls: &Vec<String>| {
            let (urls, clock) = (urls.iter().map(|url| url.parse()).collect::<Result<_, _>>()?, SystemClock::new());
            let now = Arc::new(move || clock.now());
            Ok(Self { client: KmsClient::new(pin, urls, settings, Arc::clone(&verifier), now, Arc::clone(&evidence_of), None)?, app_id })
        };
        lists.iter().map(guest).collect()
    }

    pub(crate) async fn check_values(&self) -> Result<Vec<KeyCheckValue>, ClientError> {
        let key_request = KeyRequest::new(KeyClass::K256, Vec::new()).map_err(ClientError::KeyRequests)?;
        Ok(self.client.release(&self.app_id, &[key_request]).await?.keys.iter().map(|key| key.kcv()).collect())
    }
}

/// The releases of one period.
#[derive(Debug, Default)]
pub(crate) struct Counts {
    pub(crate) served: u32,
    /// Why guests gave up.
    pub(crate) failures: Vec<String>,
    /// Served with other keys than the first.
    pub(crate) different: u32,
    pub(crate) slowest: Duration,
}

/// Guests that know only the nodes of this moment, and ask until this is dropped.
pub(crate) struct Load {
    pub(crate) runtime: Runtime,
    counts: Arc<Mutex<Counts>>,
}

impl Load {
    pub(crate) fn start(cluster: &Cluster, machine: &str, app: &App, rate: u32) -> anyhow::Result<Self> {
        let urls: Vec<String> = cluster.kms_urls().split(',').map(str::to_owned).collect();
        let rotated = |by| urls.iter().cycle().skip(by).take(urls.len()).cloned().collect();
        let settings = Settings { patience: FORMING, discover_every: Some(DISCOVER_EVERY), ..Settings::default() };
        let guests = Guest::boot(cluster, machine, app, &(0..urls.len()).map(rotated).collect::<Vec<_>>(), settings)?;
        let guests: Vec<Arc<Guest>> = guests.into_iter().map(Arc::new).collect();
        let (runtime, counts) = (Runtime::new()?, Arc::<Mutex<Counts>>::default());
        let first = guests.iter().try_fold(Vec::new(), |_, guest| runtime.block_on(guest.check_values()))?;
        let (second, start) = (Duration::from_secs(1), tokio::time::Instant::now());
        for (number, guest) in (0..rate / GUEST_RATE).zip(guests.into_iter().cycle()) {
            let (first, counts) = (first.clone(), Arc::clone(&counts));
            runtime.spawn(async move {
                let mut turns = interval_at(start + second * number / rate, second / GUEST_RATE);
                turns.set_missed_tick_behavior(MissedTickBehavior::Skip);
                loop {
                    turns.tick().await;
                    let (began, answer) = (Instant::now(), guest.check_values().await);
                    let mut counts = counts.lock().unwrap_or_else(PoisonError::into_inner);
                    counts.slowest = counts.slowest.max(began.elapsed());
                    match answer {
                        Ok(values) => {
                            (counts.served, counts.different) = (counts.served + 1, counts.different + u32::from(values != first))
                        }
                        Err(error) => counts.failures.push(error.to_string()),
                    }
                }
            });
        }
        Ok(Self { runtime, counts })
    }

    /// The releases that ended since the last call.
    pub(crate) fn take(&self) -> Counts {
        std::mem::take(&mut self.counts.lock().unwrap_or_else(PoisonError::into_inner))
    }
}
