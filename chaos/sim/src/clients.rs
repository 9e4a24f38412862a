//! Operations of guests and operators. Each is recorded with its call and its answer.

use std::sync::Arc;
use std::time::Duration;

use dstack_actors::combine::certified_beacon;
use dstack_protocol::ceremony::{Message, MessageKind};
use dstack_protocol::codec::sha256;
use dstack_protocol::command::{Command, CommandAnswer};
use dstack_protocol::governance::{Action, ActionKind, Entry, Object};
use dstack_protocol::log::{RecordKind, body_hash};
use dstack_protocol::policy::AppPolicy;
use dstack_protocol::release::{KeyClass, KeyRequest, Mode};
use dstack_protocol::{AppId, Generation, NodeIndex, Refusal, RefusalCode, Seat, Wire as _};
use dstack_rules::{Answer, Call, Event, Key, Receipt};
use dstack_test_cluster::cluster::Cluster;
use dstack_test_keys::genesis::operators;
use dstack_test_keys::messages::{Beacon, approvals};

use crate::guest::{self, ClientRequest, Guest};
use crate::node::Node;
use crate::random::{self, between, pick};
use crate::world::World;
use crate::{shares, system, timeline};

/// An app that is never revoked, and one that is.
pub(crate) const APPS: [AppId; 2] = [AppId([1; 20]), AppId([2; 20])];
pub(crate) const PATIENCE: Duration = Duration::from_secs(3);

/// A refusal, or `None` if the node did not answer.
pub(crate) type Failed = Option<Refusal>;

/// Runs `work` in the process of `seat`, as a request handler would.
pub(crate) async fn at<T, F>(world: World, seat: Seat, work: impl FnOnce(Arc<Node>) -> F) -> Result<T, Failed>
where
    T: Send + 'static,
    F: Future<Output = Result<T, Refusal>> + Send + 'static,
{
    let if_serving = |node: Arc<Node>| {
        let work = work(Arc::clone(&node));
        async move {
            node.member.serving()?;
            work.await
        }
    };
    handle(world, seat, if_serving).await
}

/// As [`at`], whether or not the node serves.
async fn handle<T, F>(world: World, seat: Seat, work: impl FnOnce(Arc<Node>) -> F) -> Result<T, Failed>
where
    T: Send + 'static,
    F: Future<Output = Result<T, Refusal>> + Send + 'static,
{
    let node = world.node(seat).ok_or(None)?;
    let work = work(Arc::clone(&node));
    let handler = node.process.runtime.clone().spawn(async move {
        let answer = work.await;
        if node.process.is_alive() { answer.map_err(Some) } else { Err(None) }
    });
    tokio::time::timeout(PATIENCE * 2, handler).await.map_err(|_| None)?.map_err(|_| None)?
}

async fn operation(node: Seat, call: Call, run: impl AsyncFnOnce(u64) -> Result<Answer, Failed>) -> Answer {
    let op = timeline::next_id();
    timeline::record(Event::Called { op, node: Some(node), call });
    let answer = run(op).await.unwrap_or_else(|failed| Answer::Failed {
        code: code(&failed),
        detail: failed.map(|refusal| format!("expected {}, got {}", refusal.expected, refusal.got)).unwrap_or_default(),
    });
    timeline::record(Event::Returned { op, answer: answer.clone() });
    answer
}

fn code(failed: &Failed) -> String {
    failed.as_ref().map_or("NO_ANSWER", |refusal| refusal.code.text()).to_owned()
}

fn written(answer: CommandAnswer) -> Answer {
    Answer::Written { pos: answer.outcomes[0].pos, outcome: answer.outcomes[0].code }
}

/// A unique command that costs no signature: it is a message of a node that does not exist, and the log records its rejection.
pub(crate) fn marker() -> Command {
    Command::Ceremony(Message { kind: MessageKind::Live, index: NodeIndex(0x7fff), inst: random::bytes(), body: Vec::new(), sig: [0; 64] })
}

pub(crate) async fn write(world: World, seat: Seat) -> Answer {
    let marker = marker();
    let Command::Ceremony(message) = &marker else { unreachable!() };
    let call = Call::Write { what: "marker", body_hash: body_hash(RecordKind::Ceremony, &message.encode()) };
    operation(seat, call, async |_| propose(world, seat, marker).await.map(written)).await
}

/// Proposes without a record in the history.
pub(crate) async fn propose(world: World, seat: Seat, command: Command) -> Result<CommandAnswer, Failed> {
    at(world, seat, async |node| node.member.log.propose(command, PATIENCE).await).await
}

/// Reads the policy of `app`, or else the size of the log.
pub(crate) async fn read(world: World, seat: Seat, app: Option<AppId>) -> Answer {
    let read = move |node: Arc<Node>| async move {
        let read = node.member.raft.linearizable_read(PATIENCE).await;
        read.map_err(|error| Refusal::new(RefusalCode::NoQuorum, "a linearizable read", error.to_string()))?;
        node.read(|state| {
            let Some(app) = app else { return Answer::Size(state.size) };
            let (governance, object) = (&state.governance, Object::App(app));
            Answer::Policy {
                app,
                version: governance.versions.get(&object).copied().unwrap_or(0),
                revoked: governance.revoked.contains(&object),
            }
        })
    };
    operation(seat, Call::Read, async |_| at(world, seat, read).await).await
}

/// Changes the policy of `object`, revokes it or reinstates it.
pub(crate) async fn govern(world: World, seat: Seat, kind: ActionKind, object: Object) -> Answer {
    let classes = vec![KeyClass::Disk, KeyClass::Env, KeyClass::K256, KeyClass::Custom, KeyClass::P256];
    let policy = || AppPolicy { name: format!("web-{}", between(0, 999)), classes, allow_legacy: true, ..Cluster::policy() };
    let (what, body) = match kind {
        ActionKind::SetAppPolicy => ("policy change", policy().encode()),
        ActionKind::Revoke => ("revocation", Vec::new()),
        _ => ("reinstatement", Vec::new()),
    };
    act(world, seat, what, kind, object, body).await
}

/// Requests the refresh of the newest epoch.
pub(crate) async fn refresh(world: World, seat: Seat) -> Answer {
    let epoch = world.census.borrow().epoch;
    act(world, seat, "refresh", ActionKind::Refresh, Object::Shares, epoch.0.to_be_bytes().into()).await
}

/// Has two operators act on the version of `object` that this node has, which may be stale.
pub(crate) async fn act(world: World, seat: Seat, what: &'static str, kind: ActionKind, object: Object, body: Vec<u8>) -> Answer {
    let action = action(world, seat, kind, object, body);
    submit(world, seat, what, Entry::Propose { approvals: approvals(&action, &operators()[..2]), action }).await
}

/// An action on the version of `object` that this node has.
pub(crate) fn action(world: World, seat: Seat, kind: ActionKind, object: Object, body: Vec<u8>) -> Action {
    let version = world.node(seat).and_then(|node| node.read(|state| state.governance.versions.get(&object).copied()).ok()?);
    let (cluster_id, not_after) = (*world.platform.definition.cluster_id(), system::BEGAN.plus_ms(2 * 86_400_000 + timeline::next_id()));
    Action { cluster_id, kind, object, base_version: version.unwrap_or(0), body, not_after }
}

/// Sends an entry of the operators to a node, which need not serve.
pub(crate) async fn submit(world: World, seat: Seat, what: &'static str, entry: Entry) -> Answer {
    let call = Call::Write { what, body_hash: body_hash(RecordKind::Governance, &entry.encode()) };
    operation(seat, call, async |_| handle(world, seat, async |node| node.actors.govern(entry).await).await.map(written)).await
}

/// The beacon that the node offers to guests.
pub(crate) fn beacon(world: World, seat: Seat) -> Option<Beacon> {
    let node = world.node(seat)?;
    certified_beacon(&*node.member.log, &*node.member.heads).ok().map(|(pos, row)| (pos, row.value))
}

/// A release in client mode. After a failure the same request is sent to the next of `seats`.
pub(crate) async fn release(world: World, seats: &[Seat], request: &ClientRequest) -> Answer {
    let intent_id = request.intent_id();
    let attempts = async |op| {
        let (mut exclude, mut seats) = (Vec::new(), seats.iter().copied().peekable());
        loop {
            let (seat, ask, excluded) = (seats.next().unwrap(), request.ask.clone(), exclude.clone());
            let serve = move |node: Arc<Node>| async move {
                let answer = node.actors.coordinator.release(ask, &excluded).await?;
                if node.actors.holder.shares().in_use().is_some_and(|own| answer.outs.iter().any(|out| out.index == own.index)) {
                    node.process.record(Event::Partial { node: seat, intent_id });
                }
                Ok(answer)
            };
            let answer = at(world, seat, serve).await;
            shares::take_census(world);
            let combined = answer.map(|answer| request.combine(&answer, &world.census.borrow().sharings));
            let failed = match combined {
                Ok(Ok(keys)) => return Ok(keys),
                Ok(Err(culprits)) => {
                    if world.plan.liar.is_none() {
                        let detail = format!("node {seat} answered with a receipt or partials that do not verify: {culprits:?}");
                        timeline::record(Event::Breach { attack: "by honest nodes", detail });
                    }
                    exclude.extend(&culprits);
                    Some(Refusal::new(RefusalCode::Malformed, "a receipt and partials that verify", format!("wrong ones of {culprits:?}")))
                }
                Err(failed) => failed,
            };
            if seats.peek().is_none() {
                return Err(failed);
            }
            timeline::record(Event::Retried { op, code: code(&failed) });
        }
    };
    operation(seats[0], Call::Release { app: request.ask.request.app_id, mode: Mode::Client, intent_id: Some(intent_id) }, attempts).await
}

/// A release in legacy mode, of the first generation.
pub(crate) async fn release_legacy(world: World, seat: Seat, guest: &Guest) -> Answer {
    release_legacy_of(world, seat, guest, Generation(0)).await
}

/// A release in legacy mode. The env public key that env-key mode published counts as one more sighting of that key.
pub(crate) async fn release_legacy_of(world: World, seat: Seat, guest: &Guest, generation: Generation) -> Answer {
    let (app, wanted, request) =
        (guest.app, guest.legacy.clone(), KeyRequest::new(pick(&[KeyClass::Env, KeyClass::K256]), Vec::new()).unwrap());
    let serve = move |node: Arc<Node>| async move {
        let served = node.combine.keys(wanted, generation, app, vec![request.clone()]).await?;
        let (intent_id, key) = (served.intent_id, &served.keys[0]);
        let (row, published) = node.read(|state| (state.intents.get(&intent_id), state.env_key(generation, &app).ok()))?;
        let public = key.public.clone().filter(|_| key.class == KeyClass::Env).into_iter().chain(published.map(Vec::from));
        let name = format!("env public key of generation {generation}");
        let mut keys: Vec<Key> = public.map(|public| Key { name: name.clone(), digest: sha256(&[&public]) }).collect();
        keys.push(key.bytes.expose(|bytes| guest::key(generation, &request, bytes)));
        let receipt = row.map(|row| Receipt { intent_id, pos: row.pos, size: row.size, log_root: row.log_root, partials: Vec::new() });
        Ok(Answer::Keys { keys, receipt })
    };
    operation(seat, Call::Release { app, mode: Mode::Legacy, intent_id: None }, async |_| at(world, seat, serve).await).await
}
