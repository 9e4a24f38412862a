//! Lifecycle of a node: the order in which its parts start and stop.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use dstack_actors::ports::{Now, read};
use dstack_actors::share_holder::ShareHolderPool;
use dstack_ledger::ClusterDefinition;
use dstack_member::known_seats::ROSTER_FILE;
use dstack_member::{Member, Parts, joining, leaving};
use dstack_protocol::RootTag;
use dstack_protocol::upgrade::Format;
use dstack_ratls::peer_client::{PeerDialer, PeerLimits, system_lookup};
use dstack_ratls::plain::{PlainLimits, PlainServer};
use dstack_ratls::server::{Server, Setup};
use dstack_ratls::{CertificateSource, HelloIdentity, Limits};
use dstack_runtime::clock::{Clock as _, SystemClock};
use dstack_runtime::shutdown::Shutdown;
use dstack_runtime::telemetry::Metrics;
use dstack_storage::LogWriter;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tracing::{info, warn};

use super::assembly::{Kept, assemble, threads};
use super::check::{definition, wrong_machine};
use super::exit_status::FatalError;
use super::identity::{Identity, SealedByOther};
use super::systemd::{self, NativeSocket};
use super::{boot_record, data_folder, forming, store};
use crate::activity::CountingVerifier;
use crate::adapters::files::DataFolder;
use crate::adapters::peers::PeerNodes;
use crate::adapters::trust::Trust;
use crate::audit::upkeep::Upkeep;
use crate::config::Config;
use crate::dstack::{By, Consent};
use crate::services::Services;
use crate::tasks::peer_addresses::PeerAddresses;
use crate::tasks::{address_overrides, roster_file};
use crate::{api, dstack};

/// Requests that may wait for the storage writer.
const WRITER_QUEUE: usize = 1024;
const CERTIFICATE_AHEAD: Duration = Duration::from_secs(600);
const RESTART_PAUSE: Duration = Duration::from_secs(5);
const TRIM_INTERVAL: Duration = Duration::from_secs(60);
const HANDOVER: Duration = Duration::from_secs(3);

/// The reason why a node stopped using its current log.
enum Ended {
    /// The process is to end.
    Stopped,
    /// After a fork, by an operator's request: the node joins anew.
    Rejoins,
}

/// Runs a node until a signal, or until its log cannot go on.
///
/// # Errors
/// The node cannot start, or it stopped by itself ([`FatalError`]).
pub(crate) async fn run(config: Config, socket: NativeSocket, metrics: Metrics, runtime: Handle) -> anyhow::Result<()> {
    let shutdown = Shutdown::on_signals().context("signals")?;
    let started = SystemClock::new().now();
    let _locked = data_folder::lock(&config.data_dir)?;
    boot_record::read_layout(&config.data_dir)?;
    let Some(mut config) = forming::seated(config, &shutdown).await? else { return Ok(()) };
    let definition = definition(&config)?;
    data_folder::take_back(&config.data_dir)?;
    let identity = {
        let (config, lineage_id) = (config.clone(), definition.lineage_id());
        let open = move || match Identity::open(&config, &lineage_id) {
            Err(error) if error.is::<SealedByOther>() && data_folder::has_consent(&config.data_dir) => {
                data_folder::set_aside(&config.data_dir)?;
                Identity::open(&config, &lineage_id)
            }
            opened => opened,
        };
        tokio::task::spawn_blocking(open).await.context("device thread")??
    };
    if data_folder::has_consent(&config.data_dir) {
        data_folder::use_consent(&config.data_dir)?;
        config.accept_share_loss = true;
    }
    let kept = Kept { started, identity, shares: ShareHolderPool::start(threads(), 1024, *definition.cluster_id()) };
    let mut last_store = None;
    loop {
        let error = match live(&config, &socket, &definition, &kept, &mut last_store, metrics.clone(), runtime.clone(), &shutdown).await {
            Ok(Ended::Stopped) => return Ok(()),
            Ok(Ended::Rejoins) => match store::set_aside(&config.data_dir) {
                Ok(aside) => {
                    info!(path = ?aside, "the log is set aside; this node joins anew with its keys and shares");
                    last_store = None;
                    continue;
                }
                Err(error) => error,
            },
            Err(error) => error,
        };
        // An exit would destroy a share that exists only in memory, so such a node is its own process manager (ADR 0039).
        if kept.identity.sealing.is_some() || kept.shares.epochs_kept(RootTag::Prf).is_empty() {
            return Err(error);
        }
        tracing::error!(reason = format!("{error:#}"), "the process stays to keep its share and starts again; do not restart it");
        systemd::starting_again();
        tokio::select! {
            () = shutdown.requested() => return Err(error),
            _ = tokio::time::timeout(RESTART_PAUSE, socket.refuse()) => {}
        }
    }
}

/// Runs a node for as long as it has one log.
#[expect(clippy::too_many_arguments, reason = "each is a different part of the process that outlives a log")]
async fn live(
    config: &Config,
    socket: &NativeSocket,
    definition: &Arc<ClusterDefinition>,
    kept: &Kept,
    last_store: &mut Option<store::LastStore>,
    metrics: Metrics,
    runtime: Handle,
    shutdown: &Shutdown,
) -> anyhow::Result<Ended> {
    let identity = &kept.identity;
    let clock = Arc::new(SystemClock::new());
    let now: Now = {
        let clock = Arc::clone(&clock);
        Arc::new(move || clock.now())
    };
    let trust = Trust::load(config, definition, Arc::clone(&now))?;
    let address = trust.known.get().grant(config.seat).map(|grant| grant.address.clone());
    info!(cluster_id = %definition.cluster_id(), node_id = config.seat.0, address, "node starts");
    let authority = config.authority.as_ref().map(|authority| authority.open(&config.data_dir)).transpose()?;

    let evidence = identity.evidence();
    let lifetime = Duration::from_secs(config.certificate_lifetime_s);
    let first = {
        let (device, at) = (Arc::clone(&evidence), now());
        tokio::task::spawn_blocking(move || Identity::certificate(&*device, at, lifetime))
            .await
            .context("device thread")?
            .context("certificate")?
    };
    let source = CertificateSource::new(first);
    let (device, own, seat, at) = (Arc::clone(&evidence), trust.clone(), config.seat, now());
    tokio::task::spawn_blocking(move || {
        if let Some(refusal) = device.evidence([0; 64]).ok().and_then(|evidence| wrong_machine(&own, seat, &evidence, at)) {
            tracing::error!(reason = %refusal, fix = refusal.code.fix(), "this is not the machine of the seat, so no node will admit it");
        }
    });
    let device = Arc::clone(&evidence);
    let attest = Arc::new(move |report_data| device.evidence(report_data));
    let hello = HelloIdentity::new(definition.lineage_id(), config.seat, identity.node_key.public(), attest);

    // A short backoff, so that a restarted peer is reconnected at once.
    let peer_limits = PeerLimits { backoff_max: Duration::from_millis(250), ..PeerLimits::default() };
    let dialer = PeerDialer::new(Arc::clone(&source), Arc::clone(&trust.nodes) as _, Arc::clone(&now), hello.clone(), peer_limits)
        .context("peer connections")?
        .with_peer_check({
            let trust = trust.clone();
            Arc::new(move |seat, identity| {
                seat.map_or(Ok(()), |seat| trust.of_seat(seat, identity))
                    .and_then(|()| trust.not_cut_off(identity))
                    .map_err(|refusal| refusal.to_string())
            })
        });
    let (addresses, following_addresses) = address_overrides::follow(&config.genesis, trust.known.watch());
    let peers = PeerNodes::new(config.seat, dialer, &addresses.borrow(), runtime.clone());

    let node_key = identity.node_key.public();
    let (store, audit, disk) = store::open(config, identity.record_key.clone(), node_key, last_store).await?;
    let records = boot_record::Records { disk, store: Arc::downgrade(&store), node_key, key_file: Arc::clone(&identity.key_file) };
    let phase = records.begin()?;
    let data_dir = config.data_dir.clone();
    let parts = Parts {
        definition: Arc::clone(definition),
        seat: config.seat,
        node_key: Arc::clone(&identity.node_key),
        raft: config.raft,
        newest_format: Format::NEWEST,
        checkpoint_every_entries: config.checkpoint_every_entries,
        phase,
        known: Arc::clone(&trust.known),
        seals: identity.sealing.is_some(),
        accept_share_loss: config.accept_share_loss || config.is_unattended(),
        is_onboarded: Box::new(move || Consent::load(&data_dir).is_ok_and(|consent| consent.by() == Some(By::Onboard))),
        writer: Arc::new(LogWriter::start(Arc::clone(&store), WRITER_QUEUE).context("storage writer")?),
        // Without a sealing key, a restart cannot replay the Raft log.
        sink: Box::new(if identity.record_key.is_some() { audit.deferring() } else { audit.clone() }),
        files: Arc::new(DataFolder(config.data_dir.clone())),
        records: Arc::new(records),
        transport: peers.raft.clone(),
        network: Arc::clone(&peers) as _,
        evidence: Arc::clone(&evidence),
        verifier: Arc::new(trust.clone()),
        now: Arc::clone(&now),
        runtime: runtime.clone(),
    };
    let (member, effects) = Member::start(parts).await?;
    let raft = &member.raft;
    trust.connect(Arc::clone(&member.log));
    let services = assemble(config, &member, &trust, kept, &audit, authority);

    // A signal does not close the listeners at once, because a repair may need them.
    let stop = tokio_util::sync::CancellationToken::new();
    let _stop_listeners = stop.clone().drop_guard();
    let _stop_member = StopOnDrop(Arc::clone(&services));
    let limits = Limits::default();
    let setup = Setup {
        source: Arc::clone(&source),
        node_verifier: Arc::clone(&trust.nodes) as _,
        client_verifier: Arc::new(CountingVerifier { verifier: Arc::clone(&trust.clients) as _, activity: Arc::clone(&services.activity) }),
        now: Arc::clone(&now),
        limits,
        verifier_threads: 2,
        hello,
        node_router: api::peer::router(Arc::clone(&services)),
        client_router: api::native::router(Arc::clone(&services)),
    };
    let server = Server::from_listener(socket.listen().await.context("listener")?, setup).context("listener")?;
    let peer_addresses = PeerAddresses::new(BTreeMap::new(), system_lookup()).follow(config.seat, addresses.clone(), server.handle());
    let admin_server = PlainServer::bind(config.admin_listen, PlainLimits::default()).await.context("admin listener")?;
    info!(listen = %config.listen, admin_listen = %config.admin_listen, "listening");
    let serving = runtime.spawn(server.run(stop.clone()));
    let dstack_listener = dstack::listeners::start_configured(&services, config, phase, &runtime, &stop).await?;
    let admin_stop = tokio_util::sync::CancellationToken::new();
    let admin_serving = runtime.spawn(admin_server.run(api::admin::router(Arc::clone(&services), metrics), admin_stop.clone()));

    let issue: dstack_ratls::certificate_source::Issue = {
        let device = Arc::clone(&evidence);
        Arc::new(move |at| Identity::certificate(&*device, at, lifetime))
    };
    let collateral = crate::tasks::collateral::Service {
        gate: services.collateral_proposer(),
        config: config.collateral.clone(),
        data_dir: config.data_dir.clone(),
        missing: {
            let (clients, nodes) = (Arc::clone(&trust.clients), Arc::clone(&trust.nodes));
            Arc::new(move || {
                let mut wants = clients.wants();
                wants.add(nodes.wants().0);
                wants
            })
        },
        noted: Arc::clone(&services.noted),
        leader: {
            let raft = raft.clone();
            Arc::new(move || raft.status().leadership.leader)
        },
        peers: Arc::clone(&member.peers),
    };
    let ahead = CERTIFICATE_AHEAD.min(lifetime / 2);
    let (joined_is, joined) = oneshot::channel();
    let joining = {
        let (member, permit) = (Arc::clone(&member), dstack_listener.permit.clone());
        async move {
            permit.given().await;
            if let Err(error) = joining::join(&member).await {
                // The node ends on it; at shutdown nobody listens.
                let _ = joined_is.send(error);
            }
        }
    };
    #[cfg(feature = "insecure-rogue")]
    runtime.spawn(crate::insecure::rogue::run(Arc::clone(&services), Arc::clone(&peers.raft), Arc::clone(&identity.node_key)));
    if let Some(authority) = services.actors.holder.authority() {
        runtime.spawn(authority.clone().watch());
    }
    let mut tasks = dstack_member::tasks::spawn(&member, effects, Box::pin(dstack_listener.permit.clone().given()));
    tasks.spawn_on(joining, &runtime);
    tasks.spawn_on(peer_addresses, &runtime);
    tasks.spawn_on(trim_heap(Arc::clone(&services.actors.holder)), &runtime);
    tasks.spawn_on(following_addresses, &runtime);
    tasks.spawn_on(Arc::clone(&peers).follow(addresses), &runtime);
    tasks.spawn_on(roster_file::follow(config.genesis.with_file_name(ROSTER_FILE), Arc::clone(&trust.known)), &runtime);
    services.actors.spawn_duties(&mut tasks);
    tasks.spawn_on(collateral.run(), &runtime);
    tasks.spawn_on(Upkeep::new(Arc::clone(&member), Arc::clone(&services.audit_files), Arc::clone(&services.forecast)).run(), &runtime);
    tasks.spawn_on(Arc::clone(&source).keep_fresh(issue, Arc::clone(&now), ahead, stop.clone()), &runtime);

    systemd::listening();
    let mut fork = services.member.heads.watch_fork();
    let mut halt = raft.watch_halt();
    let mut ending: Option<anyhow::Error> = None;
    let mut ended = Ended::Stopped;
    tokio::select! {
        biased;
        () = shutdown.requested() => {
            systemd::stopping();
            leaving::await_repair(&member, &services.actors).await;
            info!("stopping");
        }
        // The block releases the lock of the watch before the handler waits.
        () = async { drop(fork.wait_for(Option::is_some).await) } => ended = stopped_by_fork(&services, shutdown).await,
        () = services.rejoining.requested() => ended = Ended::Rejoins,
        // Raft must not skip an entry that it could not write, so only a new start recovers.
        Ok(halt) = halt.wait_for(Option::is_some) => ending = halt.clone().map(|halt| FatalError::of(halt).into()),
        too_old = member.outdated() => ending = Some(too_old.into()),
        Ok(error) = joined => ending = Some(error),
    }
    if let Some(ending) = &ending {
        tracing::error!(reason = format!("{ending:#}"), "this node cannot go on");
    }
    // In order: the leader hands over while peers can reach it; running requests finish; the store closes; the admin listener last.
    raft.hand_over(HANDOVER).await;
    stop.cancel();
    if serving.await.is_err() {
        warn!("listener task failed");
    }
    dstack_listener.stopped().await;
    tasks.abort_all();
    services.ceremonies.stop();
    raft.stop().await;
    if let Ok(Err(error)) = tokio::task::spawn_blocking(move || audit.append(&[])).await {
        warn!(%error, "the last audit records are not stored; the next start replays them");
    }
    admin_stop.cancel();
    let _ = admin_serving.await;
    info!("stopped");
    ending.map_or(Ok(ended), Err)
}

/// Returns the memory of a burst to the system.
async fn trim_heap(holder: Arc<dstack_actors::holder::Holder>) {
    loop {
        tokio::time::sleep(TRIM_INTERVAL).await;
        holder.expire_pending();
        dstack_runtime::blocking::spawn(dstack_secret::trim_heap);
    }
}

/// Releases the store and the ceremony thread when a start fails halfway, because the process may start again.
struct StopOnDrop(Arc<Services>);

impl Drop for StopOnDrop {
    fn drop(&mut self) {
        self.0.ceremonies.stop();
        let raft = self.0.member.raft.clone();
        self.0.member.runtime.spawn(async move { raft.stop().await });
    }
}

/// Waits after a proven fork. The log is stopped and the listeners report why, but the process keeps its share until an operator ends it or
/// requests a rejoin.
async fn stopped_by_fork(services: &Services, shutdown: &Shutdown) -> Ended {
    let fork = services.member.heads.watch_fork().borrow().clone().unwrap_or_default();
    let operators = read(&*services.member.log, |state| state.governance.operators.keys.clone()).unwrap_or_default();
    services.rejoining.keep_operators(operators);
    services.member.raft.close_by_fork(fork).await;
    tokio::select! {
        () = services.rejoining.requested() => Ended::Rejoins,
        () = shutdown.requested() => Ended::Stopped,
    }
}
