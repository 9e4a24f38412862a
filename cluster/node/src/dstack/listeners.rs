//! Start and stop of the listeners of section `[dstack]`: KMS, `ReadOnly`, `Admin` and `Onboard`.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use dstack_actors::combine::Combine;
use dstack_certificates::temp_ca::temp_ca;
use dstack_ledger::start::Phase;
use dstack_protocol::policy::Rate;
use dstack_protocol::sign::ServerForm;
use dstack_ratls::dstack_server::{DstackServer, DstackSetup, Verify};
use dstack_ratls::proxy_protocol::Balancers;
use dstack_ratls::{Limits, limits::HttpLimits};
use futures::future::OptionFuture;
use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tracing::{error, info};

use super::context::{Dstack, Parts};
use super::onboard::bootstrap::BootstrapInfo;
use super::onboard::consent::{Consent, Permit};
use super::{BODY_BYTES_MAX, admin, certificate, counters, onboard, refresh, serve};
use crate::config::{Config, DstackConfig};
use crate::limits::concurrency::ConcurrencyLimits;
use crate::limits::rates::Budget;
use crate::services::Services;

/// Public signatures that one address may ask for, and all together.
const PER_SOURCE: Rate = Rate { per_second: 5, burst: 50 };
const IN_TOTAL: Rate = Rate { per_second: 200, burst: 1000 };

/// Retry delay for binding an address that is in use.
const BIND_AGAIN_AFTER: Duration = Duration::from_secs(5);

/// The TLS listeners, running.
pub(super) struct Running {
    #[cfg(test)]
    pub(super) address: std::net::SocketAddr,
    serving: JoinHandle<()>,
    certifying: JoinHandle<()>,
    renewing: JoinHandle<()>,
}

impl Running {
    /// Waits until it has stopped; call it when `stop` was cancelled.
    pub(super) async fn stopped(self) {
        self.certifying.abort();
        self.renewing.abort();
        let _ = self.serving.await;
    }
}

/// All listeners of the section, running.
pub(crate) struct Listeners {
    /// Granted at once, except at a first boot that waits for an operator.
    pub(crate) permit: Permit,
    listening: Vec<JoinHandle<()>>,
    background: Vec<JoinHandle<()>>,
}

impl Listeners {
    /// Waits until they have stopped; call it when `stop` was cancelled.
    pub(crate) async fn stopped(self) {
        self.background.iter().for_each(JoinHandle::abort);
        for listening in self.listening {
            let _ = listening.await;
        }
    }
}

/// Starts the configured listeners. `Onboard` starts only if the `first_phase` shows that this node never took part in its cluster.
///
/// # Errors
/// An address cannot be bound, or a file in the data directory is none of ours.
pub(crate) async fn start_configured(
    services: &Arc<Services>,
    config: &Config,
    first_phase: Phase,
    runtime: &Handle,
    stop: &CancellationToken,
) -> anyhow::Result<Listeners> {
    let mut listeners = Listeners { permit: Permit::free(), listening: Vec::new(), background: Vec::new() };
    let Some(dstack) = &config.dstack else { return Ok(listeners) };
    let (consent, info) = (Consent::load(&config.data_dir)?, BootstrapInfo::load(&config.data_dir)?);
    listeners.background.push(runtime.spawn(Arc::clone(&info).keep(Arc::clone(services), Arc::clone(&consent))));
    if let Some(admin) = &dstack.admin {
        listeners.listening.push(admin::start(admin, Arc::clone(&services.member.now), runtime, stop.clone()).await?);
    }
    let parts = Parts::of(services, Arc::clone(&info));
    let stopped = |running: Running, stop: CancellationToken| async move {
        stop.cancelled().await;
        running.stopped().await;
    };
    let Some(onboard) = dstack.onboard.as_ref().filter(|_| first_phase == Phase::Blank) else {
        let running = start(parts, dstack, runtime, stop.clone()).await?;
        listeners.listening.push(runtime.spawn(stopped(running, stop.clone())));
        return Ok(listeners);
    };
    listeners.permit = consent.permit();
    services.dstack_listener.waits(ServerForm::Attested, "onboarding: call Bootstrap or Onboard, then /finish");
    let attended = (consent, info);
    let onboarding = onboard::Listening::bind(Arc::clone(services), onboard.clone(), dstack.hosts.clone(), attended, stop).await?;
    let (config, runtime_of_it, stop) = (dstack.clone(), runtime.clone(), stop.clone());
    listeners.listening.push(runtime.spawn(async move {
        onboarding.run().await;
        while !stop.is_cancelled() {
            match start(parts.clone(), &config, &runtime_of_it, stop.clone()).await {
                Ok(running) => return stopped(running, stop).await,
                // The node has a part in the cluster by now: it does not end for the sake of this listener.
                Err(error) => error!(reason = format!("{error:#}"), "cannot listen for dstack's protocol, will retry"),
            }
            tokio::select! {
                () = stop.cancelled() => {}
                () = tokio::time::sleep(BIND_AGAIN_AFTER) => {}
            }
        }
    }));
    Ok(listeners)
}

/// Binds and serves until `stop`.
///
/// # Errors
/// The address cannot be bound.
pub(super) async fn start(parts: Parts, config: &DstackConfig, runtime: &Handle, stop: CancellationToken) -> anyhow::Result<Running> {
    let cluster_id = *parts.definition.cluster_id();
    let combine = Combine::new(cluster_id, parts.coordinator.clone(), Arc::clone(&parts.certified_heads));
    let (verify, now) = (verify(&parts), Arc::clone(&parts.now));
    let dstack = Arc::new(Dstack {
        parts,
        config: config.clone(),
        combine,
        temp_ca: temp_ca(&cluster_id).map_err(anyhow::Error::msg).context("temp CA")?,
        budget: Budget::new(PER_SOURCE, IN_TOTAL),
        asked: refresh::RecentApps::default(),
        concurrency: ConcurrencyLimits::new("dstack", "dstack without evidence"),
        counters: counters::Counters::default(),
    });
    let (chain, keep_certificates) = certificate::keep(&dstack.parts, config);
    let bind = |listen, balancers: Balancers, verify, router| {
        // These places are for connections whose PROXY header has not arrived yet.
        let limits = Limits { greetings_known_max: if balancers == Balancers::default() { 0 } else { 512 }, ..limits() };
        let setup = DstackSetup { chain: Arc::clone(&chain), verify, now: Arc::clone(&now), limits, parser_threads: 2, router };
        async move { DstackServer::bind(listen, setup).await.map(|server| server.behind(balancers)) }
    };
    let server =
        bind(config.listen, config.balancers.clone(), verify, serve::router(Arc::clone(&dstack))).await.context("dstack listener")?;
    let mut read_only = None;
    if let Some(config) = &config.readonly {
        let ignores_evidence: Verify = Arc::new(|_| Box::pin(std::future::ready(None)));
        let bound = bind(config.listen, config.balancers.clone(), ignores_evidence, serve::read_only_router(Arc::clone(&dstack))).await;
        let server = bound.context("dstack read-only listener")?;
        let address = server.local_address().context("dstack read-only listener")?;
        info!(listen = %address, "listening for dstack's read-only service");
        read_only = Some(server.run(stop.clone()));
    }
    let address = server.local_address().context("dstack listener")?;
    info!(listen = %address, hosts = ?config.hosts, "listening for dstack's protocol");
    let renewing = runtime.spawn(refresh::keep(Arc::clone(&dstack)));
    let certifying = runtime.spawn(keep_certificates);
    let serving = runtime.spawn(async move {
        tokio::join!(server.run(stop), OptionFuture::from(read_only));
    });
    Ok(Running {
        #[cfg(test)]
        address,
        serving,
        certifying,
        renewing,
    })
}

/// Verifies a connection's evidence in the pool. After a failure or overload, the first request verifies it again.
fn verify(parts: &Parts) -> Verify {
    let holder = Arc::clone(&parts.holder);
    Arc::new(move |evidence| {
        let holder = Arc::clone(&holder);
        Box::pin(async move { holder.verify_guest(evidence).await.ok() })
    })
}

fn limits() -> Limits {
    Limits {
        greetings_max: 512,
        greetings_known_max: 0,
        node_handshakes_max: 0,
        node_handshakes_known_max: 0,
        client_handshakes_max: 256,
        nodes_max: 0,
        attested_max: 2048,
        anonymous_max: 512,
        client_http: HttpLimits {
            // A guest's client waits 60 s; the first signature of an app takes rounds between nodes.
            request_timeout: Duration::from_secs(50),
            // The verdict on a connection's evidence is at most this old.
            age_max: Duration::from_secs(600),
            body_bytes_max: BODY_BYTES_MAX * (dstack_ratls::prpc::BODY_READ_FACTOR + 1),
            ..HttpLimits::client()
        },
        ..Limits::default()
    }
}
