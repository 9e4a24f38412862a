//! One process of a node: the shipped member and actors over simulated ports.
//!
//! This file takes the place of `cluster/node/src/start` and of the peer routes.

use std::sync::Arc;

use dstack_actors::combine::Combine;
use dstack_actors::ports::{Now, read};
use dstack_actors::share_holder::ShareHolderPool;
use dstack_actors::verifier::VerifierPool;
use dstack_ledger::start::Phase;
use dstack_member::joining::join;
use dstack_member::known_seats::KnownSeats;
use dstack_member::{ActorParts, Actors, Member, Parts, tasks};
use dstack_protocol::governance::Object;
use dstack_protocol::release::{Ask, Go, Mode};
use dstack_protocol::rpc::{PATH_PEER_GO, PATH_PEER_PARTIAL, PATH_PEER_REACH, PATH_PEER_ROSTER, PATH_PEER_UNPROVEN};
use dstack_protocol::state::State;
use dstack_protocol::upgrade::Format;
use dstack_protocol::{NodeIndex, Refusal, RefusalCode, Seat, UnixMillis, Wire as _};
use dstack_raft::RaftConfig;
use dstack_raft::peers::Endpoint;
use dstack_rules::{Event, StopCause};
use dstack_secret::Secret;
use dstack_storage::{LogStore, LogWriter, RecordKey};
use dstack_test_cluster::cluster::DeviceEvidence;

use crate::disk::{self, Mounted};
use crate::executor::{Process, sleep};
use crate::injection::{self, Effect};
use crate::net::Link;
use crate::plan::Plan;
use crate::platform::Platform;
use crate::proposals::Intercepted;
use crate::random::between;
use crate::system;
use crate::wire::{Failure, Request, Response, Route, Vote};

/// The state is hashed at every Raft index that is a multiple of this.
const STATE_EVERY: u64 = 8;

pub(crate) struct Node {
    pub(crate) process: Arc<Process>,
    pub(crate) member: Arc<Member>,
    pub(crate) actors: Actors,
    pub(crate) combine: Combine,
    pub(crate) link: Link,
    endpoint: Endpoint,
}

/// Runs a node until it stops by itself. `started` gets it once it listens.
pub(crate) async fn run(
    plan: &Plan,
    platform: &Arc<Platform>,
    mounted: &Mounted,
    build: Format,
    started: impl FnOnce(Arc<Node>),
) -> StopCause {
    match live(plan, platform, mounted, build, started).await {
        Ok(fork) => StopCause::Fork(fork),
        // After a failed flush, the store refuses other writes without repeating the cause.
        Err(error) if [disk::INJECTED, "store is down"].iter().any(|cause| format!("{error:#}").contains(cause)) => StopCause::BadDisk,
        Err(error) => StopCause::Itself(format!("{error:#}")),
    }
}

async fn live(
    plan: &Plan,
    platform: &Arc<Platform>,
    mounted: &Mounted,
    newest_format: Format,
    started: impl FnOnce(Arc<Node>),
) -> anyhow::Result<String> {
    let (process, seat) = (&mounted.process, mounted.process.seat);
    let (node_key, phase) = {
        let mut disk = mounted.disk.borrow();
        if disk.marker.is_none() && disk.has_records() {
            *disk = disk.without_log();
        }
        (Arc::new(disk.keys()), Phase::at_start(disk.marker, !disk.took_part))
    };
    let store = LogStore::on_engine(Box::new(mounted.clone()), &RecordKey::new(Secret::take(&mut [1; 32])), None)?;
    let (term, leader) = store.read_vote()?.map(|bytes| Vote::from_stored(&bytes)).map_or((0, 0), |vote| (vote.term, vote.seat));
    process.record(Event::VoteLoaded { node: seat, term, leader: Seat(leader) });
    let (writer, worker) = LogWriter::stepped(Arc::new(store), 1024);
    let flush_ms_max = plan.flush_ms_max;
    tokio::spawn(async move {
        loop {
            sleep(between(1, flush_ms_max) + disk::delay_ms(seat)).await;
            worker.turn();
        }
    });

    let now: Now = Arc::new(move || wall_clock(seat));
    let definition = platform.recovered.get().unwrap_or(&platform.definition).clone();
    let known = KnownSeats::new(&definition);
    let link = Link::new(Arc::clone(process), node_key.public(), Arc::clone(&known), plan.latency_ms_max);
    let parts = Parts {
        known,
        definition,
        seat,
        node_key,
        raft: RaftConfig { log_kept_entries: plan.log_kept_entries, ..RaftConfig::default() },
        newest_format,
        checkpoint_every_entries: 200,
        phase,
        seals: mounted.seals,
        accept_share_loss: mounted.seals,
        is_onboarded: Box::new(|| false),
        writer: Arc::new(writer),
        sink: Box::new(mounted.clone()),
        files: Arc::new(mounted.clone()),
        records: Arc::new(mounted.clone()),
        transport: Arc::new(link.clone()),
        network: Arc::new(link.clone()),
        evidence: Arc::new(DeviceEvidence(Arc::clone(&platform.machines[&seat]))),
        verifier: Arc::clone(platform) as _,
        now: Arc::clone(&now),
        runtime: process.runtime.clone(),
    };
    let (member, effects) = Member::start(parts).await?;
    link.log.get_or_init(|| Arc::downgrade(&member.log));
    let (guests, nodes, leaves) = (Arc::clone(platform), Arc::clone(platform), mounted.clone());
    let parts = ActorParts {
        verifier: VerifierPool::start(1, 256, Arc::new(move |evidence, _, now| guests.verify(evidence, now)), Arc::clone(&now)),
        verify_node: Arc::new(move |seat, evidence, report_data| nodes.verify_node(seat, evidence, report_data, now())),
        tcb_warnings: Arc::default(),
        authority: None,
        shares: ShareHolderPool::start(1, 1024, *platform.definition.cluster_id()),
        share_files: Arc::new(mounted.clone()),
        read_leaf: Box::new(move |pos| leaves.leaf(pos)),
        read_frontier: Box::new(|_| None),
        releases_max: 1024,
    };
    let mut actors = Actors::new(&member, parts);
    actors.ceremony.roots = plan.roots;
    actors.ceremony.log = Arc::new(Intercepted { seat, log: Arc::clone(&member.log) });
    let mut duties = tasks::spawn(&member, effects, Box::pin(async {}));
    if !plan.roots.is_empty() {
        duties.spawn(actors.ceremonies());
        actors.spawn_duties(&mut duties);
    }
    let (endpoint, combine) = (Endpoint::new(member.raft.clone()), actors.combine());
    let node = Arc::new(Node { process: Arc::clone(process), member: Arc::clone(&member), actors, combine, link, endpoint });
    let serving = Arc::clone(&node);
    node.link.listen(Arc::new(move |request| Box::pin(Arc::clone(&serving).answer(request))));
    duties.spawn(Arc::clone(&node).observe());
    started(node);

    let (mut fork, mut halt) = (member.heads.watch_fork(), member.raft.watch_halt());
    tokio::select! {
        biased;
        Ok(fork) = fork.wait_for(Option::is_some) => Ok(fork.clone().unwrap()),
        Ok(halt) = halt.wait_for(Option::is_some) => Err(halt.clone().unwrap().into()),
        too_old = member.outdated() => Err(too_old.into()),
        Err(error) = join(&member) => Err(error),
    }
}

fn wall_clock(seat: Seat) -> UnixMillis {
    let stopped =
        injection::find(seat, |effect| if let Effect::ClockStopped(ms) = effect { Some(system::BEGAN.plus_ms(*ms)) } else { None });
    UnixMillis(stopped.unwrap_or_else(system::now).0.saturating_add_signed(injection::clock_offset_ms(seat)))
}

impl Node {
    pub(crate) fn read<T>(&self, view: impl FnOnce(&State) -> T) -> Result<T, Refusal> {
        read(&*self.member.log, view)
    }

    async fn answer(self: Arc<Self>, request: Arc<Request>) -> Response {
        let Request { from, node_key, to, route, body } = &*request;
        let refused = |code| Err(Failure::Refused(Refusal::new(code, "a node in force", format!("seat {from}"))));
        let is_revoked = self.read(|state| state.governance.revoked.contains(&Object::Seat(*from))) == Ok(true);
        let is_restored = || match *route {
            Route::Raft(kind) => self.member.hears_while_restored(kind, *from, node_key),
            Route::Peer(path) => self.member.answers_while_restored(path, *from, node_key),
            Route::Connect => false,
        };
        if is_revoked && !is_restored() {
            return refused(RefusalCode::NodeRevoked);
        }
        match *route {
            Route::Connect => Ok(Vec::new()),
            Route::Raft(kind) => {
                let answer = self.endpoint.answer(*from, self.member.is_admitted_to(kind, *from, node_key), kind, body).await;
                answer.map_err(|denied| Failure::Denied { code: denied.code, detail: denied.detail })
            }
            Route::Peer(PATH_PEER_REACH) => Ok(self.member.answer_probe(*from, || self.actors.holder.shares().in_use().is_some()).await),
            Route::Peer(PATH_PEER_ROSTER) => Ok(self.member.answer_roster()),
            Route::Peer(path) if !self.member.may_ask(path, *from, node_key) => refused(RefusalCode::NotAdmitted),
            Route::Peer(path) => {
                let sender = self.read(|state| state.seats.get(from).map(|row| row.index)).ok().flatten();
                let answer = self.actors.answer(*from, node_key, path, body).await.map_err(Failure::Refused)?;
                let intent_id = match path {
                    PATH_PEER_GO => Some(Go::decode(body).unwrap().intent_id),
                    PATH_PEER_PARTIAL | PATH_PEER_UNPROVEN if !answer.is_empty() => {
                        let request = Ask::decode(body).unwrap().request;
                        Some(request.intent(sender.filter(|_| request.mode != Mode::Client).unwrap_or(NodeIndex(0))).id())
                    }
                    _ => None,
                };
                if let Some(intent_id) = intent_id {
                    self.process.record(Event::Partial { node: *to, intent_id });
                }
                Ok(answer)
            }
        }
    }

    /// Records Raft's status and the state whenever they change.
    async fn observe(self: Arc<Self>) {
        let (node, raft, heads) = (self.process.seat, &self.member.raft, &self.member.heads);
        let (mut leadership, mut applied) = (raft.watch_leadership(), raft.watch_applied());
        let (mut cosigned, mut roots) = (0, None);
        loop {
            let status = raft.status();
            self.process.record(Event::Status {
                node,
                term: status.leadership.term,
                is_leader: status.leadership.is_leader,
                committed: status.committed_index.unwrap_or(0),
                applied: applied.index().unwrap_or(0),
            });
            if std::mem::replace(&mut cosigned, heads.certified_size()) != cosigned {
                self.process.record(Event::Cosigned { node, head: heads.cosigned_at(cosigned).unwrap() });
            }
            let _none_before_genesis = self.read(|state| {
                if state.entry.index.is_multiple_of(STATE_EVERY) {
                    self.record_state(state);
                }
                if roots.replace((state.epoch, state.roots.len())) != roots {
                    for (&(generation, root), row) in &state.roots {
                        let (public_key, holders) = (row.public_key.0.clone(), row.vks.keys().copied().collect());
                        self.process.record(Event::Root {
                            node,
                            generation,
                            root,
                            epoch: row.epoch,
                            threshold: row.t,
                            public_key,
                            holders,
                        });
                    }
                }
            });
            tokio::select! {
                biased;
                Ok(()) = leadership.changed() => {}
                true = applied.changed() => {}
                else => return,
            }
        }
    }

    pub(crate) fn record_state(&self, state: &State) {
        self.process.record(Event::State { node: self.process.seat, index: state.entry.index, digest: state.root() });
    }
}
