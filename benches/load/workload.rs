//! A client-mode workload on an emulated machine.

use std::fs;
use std::sync::Arc;
use std::time::{Duration, Instant};

use dstack_benches::series::{self, Series};
use dstack_client::{EvidenceOf, KmsClient, NodeUrl, Pin, Settings, Trust};
use dstack_protocol::AppId;
use dstack_protocol::release::{KeyClass, KeyRequest};
use dstack_ratls::Now;
use dstack_runtime::clock::{Clock as _, SystemClock};
use dstack_tee::software::protocol::{Boot, HexBytes};
use dstack_testkit::cluster::{App, Cluster};

pub(crate) struct Workload {
    pin: Pin,
    urls: Vec<NodeUrl>,
    trust: Trust,
    now: Now,
    evidence_of: EvidenceOf,
    app_id: AppId,
    key_requests: Vec<KeyRequest>,
}

/// Parameters of one series.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Load {
    /// Concurrent clients.
    pub(crate) clients: usize,
    /// Releases of all clients together.
    pub(crate) releases: usize,
    /// No release starts after this time.
    pub(crate) patience: Duration,
    /// A new session for each release.
    pub(crate) cold: bool,
}

impl Workload {
    /// Boots `app`, which requests four keys: disk, env, k256 and one custom path.
    pub(crate) fn boot(cluster: &Cluster, app: &App, machine: &str) -> Self {
        let compose = fs::read(&app.compose).unwrap();
        let pin = Pin::of_compose(&compose).unwrap();
        let device = dstack_tee::open(&cluster.device.text(machine)).unwrap();
        let boot = Boot { compose: HexBytes(compose), app_id: None, instance_seed: Some(HexBytes(vec![7; 32])), key_provider: None };
        let booted = device.boot_app(boot).unwrap();
        assert_eq!(hex::encode(booted.app_id.0), app.app_id);
        let key_request = |class, ctx: &[u8]| KeyRequest::new(class, ctx.to_vec()).unwrap();
        let clock = SystemClock::new();
        Self {
            pin,
            urls: cluster.kms_urls().split(',').map(|url| url.parse().unwrap()).collect(),
            trust: Trust {
                software_roots: cluster.device.roots().to_vec(),
                collateral: Some(cluster.device.collateral()),
                ..Trust::default()
            },
            now: Arc::new(move || clock.now()),
            evidence_of: Arc::new(move |report_data| device.evidence(report_data).map_err(|error| error.to_string())),
            app_id: AppId(booted.app_id.0),
            key_requests: vec![
                key_request(KeyClass::Disk, &booted.instance_id.0),
                key_request(KeyClass::Env, &[]),
                key_request(KeyClass::K256, &[]),
                key_request(KeyClass::Custom, b"load/1"),
            ],
        }
    }

    /// A client without a session. `place` rotates the list of nodes, so that clients spread over them.
    pub(crate) fn client(&self, place: usize) -> KmsClient {
        let mut urls = self.urls.clone();
        let len = urls.len();
        urls.rotate_left(place % len);
        let verifier = self.trust.verifier().unwrap();
        let settings = Settings { discover_every: None, ..Settings::default() };
        KmsClient::new(self.pin, urls, settings, verifier, self.now.clone(), self.evidence_of.clone(), None).unwrap()
    }

    /// Retries until the policy has reached every node.
    pub(crate) async fn settle(&self) {
        let begun = Instant::now();
        for place in 0..self.urls.len() {
            while let Err(error) = self.client(place).release(&self.app_id, &self.key_requests).await {
                assert!(begun.elapsed() < Duration::from_secs(30), "{error}");
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
        }
    }

    /// The clients of a series. Warm clients already have a session.
    pub(crate) async fn clients(&self, load: Load) -> Vec<KmsClient> {
        let clients: Vec<KmsClient> = (0..load.clients).map(|place| self.client(place)).collect();
        for client in clients.iter().filter(|_| !load.cold) {
            client.release(&self.app_id, &self.key_requests).await.unwrap();
        }
        clients
    }

    /// One series of releases.
    pub(crate) async fn run(self: &Arc<Self>, load: Load, clients: Vec<KmsClient>) -> Series {
        let workload = Arc::clone(self);
        let clients = clients.into_iter().enumerate().collect();
        series::run(clients, load.releases, load.patience, move |(place, client): (usize, KmsClient)| {
            let workload = Arc::clone(&workload);
            async move {
                let released = client.release(&workload.app_id, &workload.key_requests).await;
                let outcome = released.map(|released| assert_eq!(released.keys.len(), workload.key_requests.len()));
                let client = if load.cold { workload.client(place) } else { client };
                ((place, client), outcome.map_err(|error| error.code()))
            }
        })
        .await
    }
}
