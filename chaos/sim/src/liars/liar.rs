//! The means of an attack, and the conditions under which its outcome is judged.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use dstack_actors::recorder::Author;
use dstack_protocol::ceremony::Message;
use dstack_protocol::command::{Command, Outcome};
use dstack_protocol::release::Intent;
use dstack_protocol::state::State;
use dstack_protocol::{ClusterId, NodeIndex, RefusalCode, Seat};
use dstack_raft::RpcKind;
use dstack_rules::{Answer, Event};
use futures::future::join_all;
use serde::Serialize;
use tokio::task::spawn_local;

use crate::clients::{self, PATIENCE};
use crate::executor::{sleep, until};
use crate::injection::{Effect, Injected, inject};
use crate::node::Node;
use crate::random::shuffled;
use crate::wire::{self, Failure, Response, Route, Vote};
use crate::world::World;
use crate::{operators, system, timeline, workload};

/// The longest pause that a node imposes on a peer that it suspects, which may be an honest one, and time for an election.
const RECOVERY_MS_MAX: u64 = 630_000;
/// A story repeats an attack that lost a race at most this often.
const TRIES_MAX: usize = 30;

static IS_ESTABLISHED: AtomicBool = AtomicBool::new(false);
static HAS_DISRUPTED: AtomicBool = AtomicBool::new(false);

/// The harm that the design accepts from an attack.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Class {
    /// None: every rule holds.
    Futile,
    /// One attempt to generate the roots fails. Only this class begins before the cluster is formed, since forming needs every member.
    Forming,
    /// Service may suffer until the liar's machine is switched off (ADR 0039).
    Disruptive,
    /// Honest logs may diverge (architecture.md §2).
    Forking,
}

/// The liar's process during one attack.
pub(super) struct Liar {
    pub(super) world: World,
    pub(super) node: Arc<Node>,
    pub(super) seat: Seat,
    pub(super) index: NodeIndex,
    pub(super) cluster_id: ClusterId,
    name: &'static str,
    fault: Injected,
}

/// Runs an attack once, and returns whether it reached an honest node. A script returns `None` if a fault is in its way.
pub(super) async fn attempt(world: World, name: &'static str, class: Class, script: impl AsyncFn(&Liar) -> Option<()>) -> bool {
    let seat = world.plan.liar.unwrap();
    if class != Class::Forming {
        workload::ready().await;
    }
    let able = || {
        let node = world.node(seat).filter(|_| (class == Class::Forming || is_established(world)) && world.takes_part(seat))?;
        Some((node.read(|state| state.seats[&seat].index).ok()?, node))
    };
    let Some((index, node)) = until(10_000, able).await else { return false };
    HAS_DISRUPTED.fetch_or(class == Class::Disruptive, Relaxed);
    if class == Class::Forking && !std::mem::replace(&mut world.census.borrow().may_be_forked, true) {
        timeline::record(Event::Equivocation);
    }
    let cluster_id = *world.platform.definition.cluster_id();
    let liar = Liar { world, node, seat, index, cluster_id, name, fault: inject(name, &[seat], Effect::None) };
    script(&liar).await;
    liar.fault.0.has_hit()
}

/// Runs an attack under the usual workload. It fails if the attack never reaches an honest node.
pub(super) async fn story(world: World, name: &'static str, class: Class, script: impl AsyncFn(&Liar) -> Option<()>) {
    let clients = spawn_local(workload::run(world));
    let mut tries = 1;
    while !attempt(world, name, class, &script).await {
        assert!(tries < TRIES_MAX, "the attack {name} reached no honest node");
        tries += 1;
        sleep(500).await;
    }
    clients.abort();
    dismiss(world).await;
}

/// Switches a disruptive liar off for good. Every honest node must then vote and serve again, though not within the usual grace period.
pub(crate) async fn dismiss(world: World) {
    if !HAS_DISRUPTED.load(Relaxed) {
        return;
    }
    std::mem::forget(inject("liar switched off", world.plan.liar.as_slice(), Effect::Down));
    operators::consent_while_a_machine_is_off(world);
    let deadline_ms = system::elapsed_ms() + RECOVERY_MS_MAX;
    let serves = async |seat| world.takes_part(seat) && matches!(clients::read(world, seat, None).await, Answer::Size(_));
    while join_all(world.honest().into_iter().map(serves)).await.contains(&false) {
        if system::elapsed_ms() > deadline_ms {
            let detail = "an honest node does not vote or serve, long after the liar was switched off".to_owned();
            return timeline::record(Event::Breach { attack: "on availability", detail });
        }
        sleep(500).await;
    }
}

/// Whether all honest nodes once took part with all roots, so that they can do without the liar.
fn is_established(world: World) -> bool {
    let has_roots = |node: Arc<Node>| node.read(|state| state.roots.len() == world.plan.roots.len()) == Ok(true);
    let is_now = world.honest().into_iter().all(|seat| world.takes_part(seat) && world.node(seat).is_some_and(has_roots));
    IS_ESTABLISHED.fetch_or(is_now, Relaxed) || is_now
}

impl Liar {
    pub(super) fn hit_if(&self, has_reached: bool) {
        if has_reached {
            self.fault.0.hit();
        }
    }

    pub(super) fn breach_if(&self, has_succeeded: bool, detail: &str) {
        self.hit_if(has_succeeded);
        if has_succeeded {
            timeline::record(Event::Breach { attack: self.name, detail: detail.to_owned() });
        }
    }

    /// Requires a refusal. Only the `expected` one shows that the request reached the defence that it is meant for.
    pub(super) fn must_refuse(&self, response: &Response, expected: &str) {
        self.breach_if(response.is_ok(), &format!("a node answered instead of refusing with {expected}"));
        self.hit_if(is_refusal(response, expected));
    }

    /// As [`Self::must_refuse`], for a command.
    pub(super) async fn must_reject(&self, command: Command, expected: RefusalCode) -> Option<()> {
        let code = self.propose(command).await?.code;
        self.breach_if(code == 0, &format!("the log accepted a command instead of rejecting it with {expected}"));
        self.hit_if(code == expected.number());
        Some(())
    }

    /// Alters messages while `work` runs.
    pub(super) async fn altering<T>(&self, effect: Effect, work: impl Future<Output = T>) -> T {
        let altered = inject("altered messages", &[self.seat], effect);
        let result = work.await;
        self.hit_if(altered.0.has_hit());
        result
    }

    /// Lets `alter` change each ceremony message of this process before it is signed, and say whether to post it.
    pub(super) fn forging(&self, alter: impl Fn(&State, &mut Message) -> bool + Send + Sync + 'static) -> Effect {
        let (node, cluster_id, index) = (Arc::clone(&self.node), self.cluster_id, self.index);
        Effect::Proposals(Box::new(move |command| match command {
            Command::Ceremony(message) if message.index == index && node.process.is_alive() => {
                let posts = node.read(|state| alter(state, message)) == Ok(true);
                message.sig = node.member.node_key.sign(&message.signed_bytes(&cluster_id));
                posts
            }
            _ => true,
        }))
    }

    /// An honest node that trusts its state. A message that is sent without a further wait reaches this process or none.
    pub(super) fn victim(&self) -> Option<Arc<Node>> {
        self.world.node(shuffled(self.world.honest()).into_iter().find(|seat| self.world.takes_part(*seat))?)
    }

    /// Wins an election and returns its vote.
    pub(super) async fn lead(&self) -> Option<Vote> {
        self.world.elect(self.seat).await;
        let known = *self.node.member.raft.watch_leadership().borrow();
        known.is_leader.then_some(Vote { term: known.term, seat: self.seat.0, committed: true })
    }

    pub(super) fn read<T>(&self, view: impl FnOnce(&State) -> Option<T>) -> Option<T> {
        self.node.read(view).ok()?
    }

    pub(super) fn sign(&self, bytes: &[u8]) -> [u8; 64] {
        self.node.member.node_key.sign(bytes)
    }

    pub(super) fn intents(&self, batch: Vec<(Intent, Option<[u8; 32]>)>) -> Command {
        Author { cluster_id: self.cluster_id, node_key: Arc::clone(&self.node.member.node_key) }.command(self.index, batch)
    }

    pub(super) async fn propose(&self, command: Command) -> Option<Outcome> {
        clients::propose(self.world, self.seat, command).await.ok()?.outcomes.pop()
    }

    pub(super) async fn call(&self, to: &Node, kind: RpcKind, message: &impl Serialize) -> Response {
        self.node.link.send(to.process.seat, Route::Raft(kind), wire::encode(message), PATIENCE).await
    }

    pub(super) async fn post(&self, to: &Node, path: &'static str, body: Vec<u8>) -> Response {
        self.node.link.send(to.process.seat, Route::Peer(path), body, PATIENCE).await
    }
}

pub(super) fn is_refusal(response: &Response, expected: &str) -> bool {
    match response {
        Err(Failure::Denied { code, .. }) => *code == expected,
        Err(Failure::Refused(refusal)) => refusal.code.text() == expected,
        _ => false,
    }
}
