//! A node from start to stop.
//!
//! Owns: who is made of what, in which order things start and end. Never: a rule.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use actix::{Arbiter, Supervisor};
use anyhow::{Context as _, bail};
use dstack_actors::adoption::Adoption;
use dstack_actors::authority::OwnAuthority;
use dstack_actors::ceremony::{self, Ceremony, ShareFiles};
use dstack_actors::holder::Holder;
use dstack_actors::mailbox::Gate;
use dstack_actors::policy::Policy;
use dstack_actors::ports::{Log, Now, Peers, read};
use dstack_actors::receipt_cache::ReceiptCache;
use dstack_actors::recorder::{Author, Recorder};
use dstack_actors::release::Coordinator;
use dstack_actors::share_holder::ShareHolderPool;
use dstack_actors::signing::pairwise::Setups;
use dstack_actors::signing::{Signing, claim, signer};
use dstack_actors::verifier::VerifierPool;
use dstack_authority::Authority;
use dstack_ledger::{ClusterDefinition, Effect, KmsMachine};
use dstack_protocol::Seat;
use dstack_protocol::log::RecordKind;
use dstack_raft::audit_log::AuditLog;
use dstack_raft::peers::Peers as RaftPeers;
use dstack_raft::{Parts, RaftHandle, Vouched};
use dstack_ratls::hello::ExpectedPeer;
use dstack_ratls::peer_client::{PeerDialer, PeerLimits, system_lookup};
use dstack_ratls::plain::{PlainLimits, PlainServer};
use dstack_ratls::server::{Server, Setup};
use dstack_ratls::{CertificateSource, HelloIdentity, Limits};
use dstack_runtime::clock::{Clock as _, SystemClock};
use dstack_runtime::shutdown::Shutdown;
use dstack_runtime::telemetry::Metrics;
use dstack_storage::{LogStore, LogWriter, RecordKey, StoreConfig};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};
use tracing::{info, warn};

use crate::admission::Admission;
use crate::authority_config::AuthorityConfig;
use crate::beacons::Beacons;
use crate::budget::{AppBudget, Budget};
use crate::claim::Claimant;
use crate::config::Config;
use crate::confirming::Confirmed;
use crate::ending::Ending;
use crate::files::SealedShares;
use crate::heads::{Heads, Signatory};
use crate::identity::{Identity, Signer};
use crate::neighbours::Neighbours;
use crate::observer::{Noted, Observer};
use crate::origin::{Whereabouts, definition};
use crate::ports::{PeerNodes, Raft, RaftLog};
use crate::reads::Reads;
use crate::rejoin::{self, Rejoining};
use crate::services::Services;
use crate::standing::{self, Standing};
use crate::timelocks::Timelocks;
use crate::trust::Trust;
use crate::{admin, checkpoints, dstack, env_attempts, env_combiner, joining, native_api, peer_api, receipts, withheld};

/// Requests that may wait for the storage writer.
const WRITER_QUEUE: usize = 1024;
const CERTIFICATE_AHEAD: Duration = Duration::from_secs(600);
/// Between two looks for certificates that differ from this node's heads, after a leader contradicted its log.
const ATTRIBUTE_EVERY: Duration = Duration::from_secs(1);
const ATTRIBUTE_TRIES: u32 = 60;
const HANDOVER: Duration = Duration::from_secs(3);

/// What a node keeps when it drops its log: its device, its keys and its shares.
struct Kept {
    identity: Identity,
    shares: ShareHolderPool,
}

/// How a node's time with one log ended.
enum Ended {
    /// The process is to end.
    Stopped,
    /// After a fork, by an operator's request: the node joins anew.
    Rejoins,
}

/// Runs a node until a signal, or until its log cannot go on.
///
/// # Errors
/// What keeps it from starting; [`Ending`] when it stopped by itself.
pub(crate) async fn run(config: Config, metrics: Metrics, runtime: Handle) -> anyhow::Result<()> {
    let shutdown = Shutdown::on_signals().context("signals")?;
    let definition = definition(&config)?;
    let identity = {
        let (device, dir, cluster_id, seat) = (config.device.clone(), config.data_dir.clone(), *definition.cluster_id(), config.seat);
        tokio::task::spawn_blocking(move || Identity::open(&device, &dir, &cluster_id, seat)).await.context("device thread")??
    };
    let kept = Kept { identity, shares: ShareHolderPool::start(threads(), 1024, *definition.cluster_id()) };
    while let Ended::Rejoins = live(&config, &definition, &kept, metrics.clone(), runtime.clone(), &shutdown).await? {
        let aside = rejoin::set_aside(&config.data_dir)?;
        info!(path = ?aside, "the log is set aside; this node joins anew with its keys and shares");
    }
    Ok(())
}

/// Cores that may compute.
fn threads() -> usize {
    std::thread::available_parallelism().map_or(2, std::num::NonZero::get)
}

/// Runs a node for as long as it has one log.
async fn live(
    config: &Config,
    definition: &Arc<ClusterDefinition>,
    kept: &Kept,
    metrics: Metrics,
    runtime: Handle,
    shutdown: &Shutdown,
) -> anyhow::Result<Ended> {
    let identity = &kept.identity;
    let genesis = definition.genesis();
    let Some(grant) = genesis.seats.iter().find(|grant| grant.seat == config.seat) else {
        bail!("node.seat: the genesis document has no seat {}", config.seat);
    };
    info!(cluster_id = %definition.cluster_id(), node_id = config.seat.0, address = grant.address, "node starts");
    let clock = Arc::new(SystemClock::new());
    let now: Now = {
        let clock = Arc::clone(&clock);
        Arc::new(move || clock.now())
    };
    let trust = Trust::load(config, definition, Arc::clone(&now))?;
    let authority = config.authority.as_ref().map(AuthorityConfig::open).transpose()?;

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
    let hello =
        HelloIdentity { cluster_id: *definition.cluster_id(), seat: config.seat, signer: Arc::new(Signer(Arc::clone(&identity.node_key))) };

    let others: Vec<Seat> = genesis.seats.iter().map(|grant| grant.seat).filter(|seat| *seat != config.seat).collect();
    // A node that comes back is wanted back at once.
    let peer_limits = PeerLimits { backoff_max: Duration::from_millis(250), ..PeerLimits::default() };
    let dialer = PeerDialer::new(Arc::clone(&source), Arc::clone(&trust.nodes) as _, Arc::clone(&now), hello.clone(), peer_limits)
        .context("peer connections")?
        .with_peer_check({
            let trust = trust.clone();
            Arc::new(move |seat, identity| {
                seat.map_or(Ok(()), |seat| trust.of_seat(seat, identity))
                    .and_then(|()| trust.not_revoked(identity))
                    .map_err(|refusal| refusal.to_string())
            })
        });
    let raft_peers = Arc::new(RaftPeers::new());
    let mut clients = BTreeMap::new();
    for grant in genesis.seats.iter().filter(|grant| grant.seat != config.seat) {
        let expected = ExpectedPeer { seat: Some(grant.seat), node_key: None };
        // Raft has a connection of its own: heartbeats never wait behind a batch of partials.
        raft_peers.set(grant.seat, dialer.peer(&grant.address, expected));
        clients.insert(grant.seat, dialer.peer(&grant.address, expected));
    }
    let peers = Arc::new(PeerNodes::new(clients, runtime.clone()));

    let (store, audit, disk) = open_store(config, identity.record_key.clone()).await?;
    let unconfirmed = disk.begin(standing::is_confirmed(&store)?)?;
    let receipt_cache = Arc::new(ReceiptCache::default());
    let (observer, noted, applied) = Observer::new(Arc::clone(&receipt_cache));
    // A snapshot comes by Raft, which runs before there is anybody to ask about it.
    let judge: Arc<OnceLock<Weak<Heads>>> = Arc::default();
    let vouched: Vouched<KmsMachine> = {
        let judge = Arc::clone(&judge);
        Arc::new(move |received| {
            let heads = judge.get().and_then(Weak::upgrade);
            Box::pin(async move { heads.ok_or_else(|| "this node still starts".to_owned())?.vouch_for(&received).await })
        })
    };
    let parts = Parts {
        seat: config.seat,
        config: config.raft,
        writer: Arc::new(LogWriter::start(Arc::clone(&store), WRITER_QUEUE).context("storage writer")?),
        machine: KmsMachine::new(Arc::clone(definition)),
        sink: Box::new(audit.clone()),
        observer: Arc::new(observer),
        transport: Arc::clone(&raft_peers),
        // A node that lost its record of votes waits for the others' word. One that kept it votes at once: that its disk was not put
        // back to an older state is a later issue (architecture.md §7).
        votes: unconfirmed.is_none(),
        vouched,
        voters: Some(genesis.seats.iter().map(|grant| grant.seat).collect()),
    };
    let raft: Raft = RaftHandle::start(parts).await.context("raft")?;
    let neighbours = Neighbours::new(grant.address.clone(), others.clone(), Arc::clone(&peers), raft.clone());
    let log: Arc<dyn Log> = Arc::new(RaftLog::new(raft.clone(), applied, Arc::clone(&neighbours), runtime.clone()));
    trust.connect(Arc::clone(&log));

    let services =
        assemble(config, definition, &raft, &log, &peers, neighbours, others, &trust, kept, &receipt_cache, &audit, &now, authority);
    let _set_once = judge.set(Arc::downgrade(&services.heads));
    services.heads.load();

    let stop = shutdown.token().child_token();
    let limits = Limits::default();
    let setup = Setup {
        source: Arc::clone(&source),
        node_judge: Arc::clone(&trust.nodes) as _,
        client_judge: Arc::clone(&trust.clients) as _,
        now: Arc::clone(&now),
        limits,
        judge_threads: 2,
        hello,
        node_router: peer_api::router(Arc::clone(&services)),
        client_router: native_api::router(Arc::clone(&services)),
    };
    let server = Server::bind(config.listen, setup).await.context("listener")?;
    let names = genesis.seats.iter().filter(|grant| grant.seat != config.seat).map(|grant| (grant.seat, grant.address.clone())).collect();
    let whereabouts = Whereabouts::new(names, system_lookup()).follow(server.handle());
    let admin_server = PlainServer::bind(config.admin_listen, PlainLimits::default()).await.context("admin listener")?;
    info!(listen = %config.listen, admin_listen = %config.admin_listen, "listening");
    let serving = runtime.spawn(server.run(stop.clone()));
    let for_guests = dstack::start_configured(&services, config, unconfirmed, &runtime, &stop).await?;
    let admin_stop = tokio_util::sync::CancellationToken::new();
    let admin_serving = runtime.spawn(admin_server.run(admin::router(Arc::clone(&services), metrics), admin_stop.clone()));

    let admission = Arc::new(Admission {
        definition: Arc::clone(definition),
        claimant: Arc::clone(&services.claimant),
        node_key: Arc::clone(&identity.node_key),
        confirmed: Arc::clone(&services.confirmed),
        log: Arc::clone(&log),
        evidence: Arc::clone(&evidence),
        trust: trust.clone(),
        now: Arc::clone(&now),
    });
    let issue: dstack_ratls::certificate_source::Issue = {
        let device = Arc::clone(&evidence);
        Arc::new(move |at| Identity::certificate(&*device, at, lifetime))
    };
    let collateral = crate::collateral::service::Service {
        gate: services.collateral_gate(),
        config: config.collateral.clone(),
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
        peers: Arc::clone(&services.peers) as _,
    };
    let ahead = CERTIFICATE_AHEAD.min(lifetime / 2);
    let (joined_is, joined) = oneshot::channel();
    let joining = {
        let (raft, definition, services, permit, records) =
            (raft.clone(), Arc::clone(definition), Arc::clone(&services), for_guests.permit.clone(), store);
        async move {
            permit.given().await;
            if let Err(error) = joining::join(&raft, &definition, &services, &disk, &records, unconfirmed).await {
                // The node ends on it; at shutdown nobody listens.
                let _ = joined_is.send(error);
            }
        }
    };
    #[cfg(feature = "insecure-rogue")]
    runtime.spawn(crate::rogue::run(Arc::clone(&services), Arc::clone(&raft_peers), Arc::clone(&identity.node_key)));
    if let Some(authority) = services.holder.authority() {
        runtime.spawn(authority.clone().watch());
    }
    let tasks = [
        runtime.spawn(joining),
        runtime.spawn(whereabouts),
        runtime.spawn(Arc::clone(&services.neighbours).run()),
        runtime.spawn(admission.run(for_guests.permit.clone())),
        runtime.spawn(Arc::clone(&services.beacons).run()),
        runtime.spawn(Arc::clone(&services.timelocks).run()),
        runtime.spawn(withheld::watch(Arc::clone(&services))),
        runtime.spawn(services.signing.clone().keep_root_certificate()),
        runtime.spawn(services.signing.clone().keep_pairs()),
        runtime.spawn(collateral.run()),
        runtime.spawn(checkpoints::run(raft.clone(), Arc::clone(&log), config.checkpoint_every_entries)),
        runtime.spawn(env_combiner::run(Arc::clone(&services), Arc::clone(&identity.node_key))),
        runtime.spawn(env_attempts::run(Arc::clone(&log))),
        runtime.spawn(consume(Arc::clone(&services), noted)),
        runtime.spawn(crate::confirming::fetch_certificates(Arc::clone(&services))),
        runtime.spawn(look_into_contradictions(Arc::clone(&services))),
        runtime.spawn(Arc::clone(&source).keep_fresh(issue, Arc::clone(&now), ahead, stop.clone())),
    ];

    let mut fork = services.heads.watch_fork();
    let mut halt = raft.watch_halt();
    let mut ending: Option<anyhow::Error> = None;
    let mut ended = Ended::Stopped;
    tokio::select! {
        biased;
        () = shutdown.requested() => info!("stopping"),
        _ = fork.wait_for(Option::is_some) => ended = stopped_by_fork(&raft, &services, shutdown).await,
        () = services.rejoining.requested() => ended = Ended::Rejoins,
        // What Raft could not write it may not skip, so it does not go on; a new start does.
        Ok(halt) = halt.wait_for(Option::is_some) => ending = halt.clone().map(|halt| Ending::of(halt).into()),
        Ok(error) = joined => ending = Some(error),
    }
    if let Some(ending) = &ending {
        tracing::error!(reason = format!("{ending:#}"), "this node cannot go on");
    }
    // In order: no new connections and running requests finish; the leader hands over; the store closes; the admin listener last.
    stop.cancel();
    if serving.await.is_err() {
        warn!("listener task failed");
    }
    for_guests.stopped().await;
    tasks.iter().for_each(tokio::task::JoinHandle::abort);
    services.ceremonies.stop();
    raft.shutdown(HANDOVER).await;
    admin_stop.cancel();
    let _ = admin_serving.await;
    info!("stopped");
    ending.map_or(Ok(ended), Err)
}

/// `FORK`: two histories are proven. The log is at rest and the state closed; the process goes on and keeps its share, and the listeners say
/// why, until an operator ends it or has the node join anew.
async fn stopped_by_fork(raft: &Raft, services: &Services, shutdown: &Shutdown) -> Ended {
    let fork = services.heads.watch_fork().borrow().clone().unwrap_or_default();
    let operators = read(&*services.log, |state| state.governance.operators.keys.clone()).unwrap_or_default();
    services.rejoining.keep_operators(operators);
    raft.close_by_fork(fork).await;
    tokio::select! {
        () = services.rejoining.requested() => Ended::Rejoins,
        () = shutdown.requested() => Ended::Stopped,
    }
}

/// A leader whose log contradicts this node's is one peer's claim. Certificates of the heads that this node signed tell who is right: one that
/// differs is a fork, and names who signed both.
async fn look_into_contradictions(services: Arc<Services>) {
    let mut contradicted = services.raft.watch_contradicted();
    while contradicted.changed().await.is_ok() {
        for _ in 0..ATTRIBUTE_TRIES {
            if services.heads.attribute().await {
                break;
            }
            tokio::time::sleep(ATTRIBUTE_EVERY).await;
        }
    }
}

#[expect(clippy::too_many_arguments, reason = "the one place where a node is put together")]
fn assemble(
    config: &Config,
    definition: &Arc<ClusterDefinition>,
    raft: &Raft,
    log: &Arc<dyn Log>,
    peers: &Arc<PeerNodes>,
    neighbours: Arc<Neighbours>,
    others: Vec<Seat>,
    trust: &Trust,
    kept: &Kept,
    receipt_cache: &Arc<ReceiptCache>,
    audit: &AuditLog,
    now: &Now,
    authority: Option<Authority>,
) -> Arc<Services> {
    let cluster_id = *definition.cluster_id();
    let identity = &kept.identity;
    let images = config.authority.as_ref().map(|authority| authority.os_images().clone()).unwrap_or_default();
    let authority = authority.map(|authority| OwnAuthority::new(authority, images, Arc::clone(now)));
    let dyn_peers: Arc<dyn Peers> = Arc::clone(peers) as _;
    let confirmed = Arc::new(Confirmed::default());
    let heads = Heads::new(
        Signatory { cluster_id, seat: config.seat, node_key: Arc::clone(&identity.node_key) },
        Arc::clone(log),
        Arc::clone(&dyn_peers),
        others.clone(),
        config.data_dir.join("certificates"),
        Arc::clone(&confirmed),
    );
    let beacons = Arc::new(Beacons {
        cluster_id,
        seat: config.seat,
        node_key: Arc::clone(&identity.node_key),
        log: Arc::clone(log),
        peers: Arc::clone(&dyn_peers),
        others: others.clone(),
        now: Arc::clone(now),
        pace: std::sync::Mutex::default(),
    });
    let timelocks = Arc::new(Timelocks {
        cluster_id,
        seat: config.seat,
        node_key: Arc::clone(&identity.node_key),
        log: Arc::clone(log),
        peers: Arc::clone(&dyn_peers),
        others: others.clone(),
        began: std::sync::Mutex::default(),
    });

    let verifier = VerifierPool::start(threads(), 256, trust.client_evidence(), Arc::clone(now));
    let shares = kept.shares.clone();
    let policy = Policy {
        cluster_id,
        log: Arc::clone(log),
        certified_heads: Arc::clone(&heads) as _,
        now: Arc::clone(now),
        tcb_warnings: Arc::clone(&trust.tcb_warnings),
    };
    let author = Author { cluster_id, node_key: Arc::clone(&identity.node_key) };
    let recorder = Recorder::new(author, Arc::clone(log), Arc::clone(receipt_cache), receipts::rebuild(Arc::clone(log), audit.clone()));
    let claims = claim::judge(cluster_id, Arc::clone(log), verifier.clone(), authority.clone());
    let holder = Holder::new(Arc::clone(log), Arc::clone(now), verifier, Arc::new(policy), shares.clone()).asking(authority);
    let holder = Arc::new(holder);
    let files: Arc<dyn ShareFiles> = Arc::new(SealedShares::new(config.data_dir.join("shares"), identity.sealing.clone()));
    let setups = Setups::new(Arc::clone(&dyn_peers), peers.runtime().clone());
    let signer = signer::Parts {
        cluster_id,
        seat: config.seat,
        node_key: Arc::clone(&identity.node_key),
        log: Arc::clone(log),
        peers: Arc::clone(&dyn_peers),
        shares: shares.clone(),
        claims: Arc::clone(&claims),
        holder: Arc::clone(&holder),
        now: Arc::clone(now),
        runtime: peers.runtime().clone(),
    };
    let signing = Signing::new(signer, Arc::clone(&setups));
    let parts = ceremony::Parts {
        cluster_id,
        seat: config.seat,
        node_key: Arc::clone(&identity.node_key),
        log: Arc::clone(log),
        evidence: identity.evidence(),
        judge: {
            let (trust, now) = (trust.clone(), Arc::clone(now));
            Arc::new(move |seat, evidence, report_data| trust.node_evidence(seat, evidence, report_data, now()))
        },
        shares,
        files,
        setups: Arc::clone(&setups),
        #[cfg(feature = "insecure-test-export")]
        export: Arc::new(crate::export::append),
    };
    let ceremonies = Arbiter::new();
    let _ceremony = Supervisor::start_in_arbiter(&ceremonies.handle(), move |_| Ceremony::new(parts));
    let coordinator = Coordinator {
        seat: config.seat,
        log: Arc::clone(log),
        peers: dyn_peers,
        holder: Arc::clone(&holder),
        recorder,
        now: Arc::clone(now),
        gate: Gate::new(dstack_actors::release::NAME, config.releases_max),
        hedging_delay: Arc::default(),
        adoption: Arc::new(Adoption { cluster_id, seat: config.seat, node_key: Arc::clone(&identity.node_key), log: Arc::clone(log) }),
    };
    Arc::new(Services {
        seat: config.seat,
        node_key: identity.node_key.public(),
        definition: Arc::clone(definition),
        raft: raft.clone(),
        log: Arc::clone(log),
        peers: Arc::clone(peers),
        neighbours,
        claimant: Arc::new(Claimant {
            seat: config.seat,
            key: identity.node_key.public(),
            seals: identity.sealing.is_some(),
            accepts_loss: config.accept_share_loss,
            data_dir: config.data_dir.clone(),
            accepted: AtomicBool::default(),
        }),
        quorum: tokio::sync::Mutex::default(),
        others,
        trust: trust.clone(),
        evidence: identity.evidence(),
        genesis_attestations: tokio::sync::Mutex::default(),
        status_told: tokio::sync::Mutex::default(),
        holder,
        signing,
        claims,
        claim_budget: Budget::of_claims(),
        claims_of_apps: AppBudget::of_claims(),
        reads: Reads::default(),
        coordinator,
        heads,
        confirmed,
        rejoining: Rejoining::default(),
        ceremonies,
        beacons,
        timelocks,
        now: Arc::clone(now),
        seals: identity.sealing.is_some(),
        collateral: config.collateral.clone(),
        noted: Arc::default(),
        for_guests: Arc::default(),
    })
}

async fn open_store(config: &Config, key: Option<Arc<RecordKey>>) -> anyhow::Result<(Arc<LogStore>, AuditLog, Standing)> {
    let (dir, engine) = (config.data_dir.clone(), config.engine);
    tokio::task::spawn_blocking(move || {
        let disk = Standing::read(&dir, key.is_none())?;
        // threshold.md §6: without a key to seal with, what this node writes is unreadable after its restart.
        let key = match key {
            Some(key) => key,
            None => Arc::new(disk.key_in_memory(&dir)?),
        };
        let config = StoreConfig::new(engine, dir.join("raft"));
        config.check_room().context("store")?;
        let mut store = LogStore::open(&config, &key).context("store")?;
        // What a run received that nobody confirmed may be anybody's invention: it is no record of this node.
        let doubtful = !store.is_blank().context("store")? && !standing::is_confirmed(&store)?;
        if doubtful || disk.left_unconfirmed() {
            drop(store);
            let aside = rejoin::set_aside(&dir)?;
            info!(path = ?aside, "the last run ended before the other nodes confirmed what it received: set aside");
            store = LogStore::open(&config, &key).context("store")?;
        }
        // Unkeyed checksums: `dstack audit verify` reads these files on any machine.
        let audit = AuditLog::open(dir.join("audit"), None).context("audit log")?;
        Ok((Arc::new(store), audit, disk))
    })
    .await
    .context("storage thread")?
}

/// Acts on what was applied.
async fn consume(services: Arc<Services>, mut noted: mpsc::UnboundedReceiver<Noted>) {
    while let Some(Noted { effect, replayed }) = noted.recv().await {
        match effect {
            Effect::HeadDue(head) => {
                // Not awaited: a peer that is away must not hold back the next head.
                let services = Arc::clone(&services);
                tokio::spawn(async move { services.heads.due(head).await });
            }
            Effect::TimelockStarted(action_id) => services.timelocks.started(action_id),
            Effect::AppKeyReplaced(replaced) if !replayed => crate::status::app_key_replaced(&replaced),
            Effect::Rejected { kind, code } if !replayed => {
                tracing::debug!(kind = kind.name(), %code, "command rejected");
            }
            Effect::Changed(kind) if !replayed && kind != RecordKind::Beacon => {
                tracing::debug!(kind = kind.name(), "applied");
            }
            Effect::Changed(_)
            | Effect::Rejected { .. }
            | Effect::BeaconApplied { .. }
            | Effect::IntentsRecorded(_)
            | Effect::AppKeyReplaced(_) => {}
        }
    }
}
