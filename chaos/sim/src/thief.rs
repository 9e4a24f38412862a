//! An attacker who moves from node to node, and the rule that adds up what he has seen.
//!
//! He is never inside `t` nodes in one epoch. From his first visit he takes the node keys and, for a resharing that he expects later, a
//! Join with genuine evidence over a key of his own. During his second visit he presents those Joins. Source: threshold.md §11.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use dstack_guard::join_report_data;
use dstack_ledger::commands::ceremony::opening;
use dstack_ledger::commands::epochs;
use dstack_protocol::ceremony::{CeremonyKind, JoinBody, Message, MessageKind, Open};
use dstack_protocol::command::Command;
use dstack_protocol::state::State;
use dstack_protocol::{Epoch, NodeIndex, Seat, Wire as _};
use dstack_rules::Event;
use dstack_secret::Secret;
use dstack_threshold::dkg::EncryptionKey;

use crate::cell::SyncCell;
use crate::executor::{sleep, until};
use crate::injection::{Effect, inject};
use crate::random::{self, shuffled};
use crate::world::World;
use crate::{clients, shares, timeline};

static KNOWLEDGE: SyncCell<Knowledge> = SyncCell::new(Knowledge { shares: BTreeMap::new(), keys: BTreeSet::new() });

/// Everything that the attacker has seen in this run. He forgets nothing, and reads every log.
struct Knowledge {
    /// The holders whose shares of each epoch he has.
    shares: BTreeMap<Epoch, BTreeSet<NodeIndex>>,
    /// The bodies of the Joins whose encryption keys he has.
    keys: BTreeSet<Vec<u8>>,
}

impl Knowledge {
    /// Adds what the Deals of the open attempt give him. `t` sub-shares of one Deal reveal the share of its dealer.
    fn read_deals(&mut self, state: &State) {
        let Some(attempt) = state.attempt.as_ref().filter(|attempt| attempt.open.what == CeremonyKind::Reshare) else { return };
        let opened = attempt.joins.values().filter(|join| self.keys.contains(&join.body)).count();
        if opened >= attempt.open.t.into() {
            let dealers = attempt.messages.iter().filter(|message| message.kind == MessageKind::Deal).map(|deal| deal.index);
            self.shares.entry(attempt.open.old_epoch).or_default().extend(dealers);
        }
    }

    fn has_root(&self, t: u16) -> Option<Epoch> {
        self.shares.iter().find(|(_, holders)| holders.len() >= t.into()).map(|(epoch, _)| *epoch)
    }
}

/// The state of a cluster whose last resharing is complete, and in which every node holds a share.
async fn at_rest(world: World) -> Option<State> {
    shares::repaired(world, 10_000).await.then_some(())?;
    let is_at_rest = |state: &State| state.attempt.is_none() && state.seats.values().all(|row| epochs::is_holder(state, row.index));
    world.read(|state| is_at_rest(state).then(|| state.clone()))?
}

/// Takes the shares of `seats`, unless that alone would make `t` of one epoch. The design assumes that it does not.
fn steal(state: &State, seats: &[Seat]) -> Option<()> {
    let mut knowledge = KNOWLEDGE.borrow();
    let mut known = knowledge.shares.get(&state.epoch).cloned().unwrap_or_default();
    known.extend(seats.iter().map(|seat| state.seats[seat].index));
    (known.len() < epochs::active(state)?.t.into()).then(|| drop(knowledge.shares.insert(state.epoch, known)))
}

/// The Join that somebody makes who is inside the node of `seat`.
fn join_from_inside(world: World, state: &State, open: &Open, seat: Seat) -> Option<Message> {
    let (member, index) = (Arc::clone(&world.node(seat)?.member), state.seats[&seat].index);
    let (cluster_id, (beacon_pos, beacon)) = (member.definition.cluster_id(), dstack_ledger::view::latest_beacon(state)?);
    let keys = open.roots.iter().map(|root| (*root, EncryptionKey::new(Secret::take(&mut random::bytes())).public())).collect();
    let body = JoinBody { beacon_pos, beacon: beacon.value, keys, evidence: Vec::new() };
    let evidence = member.evidence.evidence(join_report_data(state, cluster_id, open, index, &member.node_key.public(), &body)).ok()?;
    let body = JoinBody { evidence, ..body }.encode();
    KNOWLEDGE.borrow().keys.insert(body.clone());
    Some(member.node_key.sign_message(cluster_id, MessageKind::Join, index, open.join_id(cluster_id), body))
}

/// Two visits with a refresh between them. Returns `None` if a fault was in the way before the old Joins were in the log.
async fn two_visits(world: World) -> Option<()> {
    let state = at_rest(world).await?;
    let (t, seats) = (epochs::active(&state)?.t, shuffled(state.seats.keys().copied().collect()));
    let (first, second) = (&seats[..usize::from(t) - 1], seats[usize::from(t) - 1]);

    // The first visit. The parties of the resharing after the next are easy to foresee.
    steal(&state, first)?;
    let holders: Vec<NodeIndex> = epochs::active(&state)?.vks.keys().copied().collect();
    let next = opening(&state, CeremonyKind::Reshare, holders[..t.into()].to_vec(), holders);
    let expected = Open { old_epoch: next.new_epoch, new_epoch: Epoch(next.new_epoch.0 + 1), attempt: next.attempt + 1, ..next };
    let old_joins: Vec<Message> = first.iter().map(|seat| join_from_inside(world, &state, &expected, *seat)).collect::<Option<_>>()?;

    clients::refresh(world, world.leader()?).await;
    until(5000, || world.read(|state| state.epoch == expected.old_epoch)?.then_some(())).await?;
    let state = at_rest(world).await.filter(|state| state.epoch == expected.old_epoch)?;

    // The second visit. The hosts suppress what the first nodes say themselves, and he reads the keys of this node's own Join.
    steal(&state, &[second])?;
    let (inside, presented) = (state.seats.get(&second)?.index, old_joins.clone());
    let swap = move |command: &mut Command| {
        let Command::Ceremony(message) = command else { return true };
        if message.kind == MessageKind::Join && message.index == inside && message.inst == presented[0].inst {
            KNOWLEDGE.borrow().keys.insert(message.body.clone());
        }
        match presented.iter().find(|old| (old.index, old.inst) == (message.index, message.inst)) {
            Some(old) if message.kind == MessageKind::Join => message.clone_from(old),
            Some(_) if message.kind == MessageKind::Unready => return false,
            _ => {}
        }
        true
    };
    let _visit = inject("two visits", &seats, Effect::Proposals(Box::new(swap)));
    tokio::task::spawn_local(clients::refresh(world, world.leader()?));

    let mut has_presented = false;
    for _ in 0..1000 {
        for node in world.honest().into_iter().filter_map(|seat| world.node(seat)) {
            let _none_before_genesis = node.read(|state| {
                has_presented |= state.attempt.iter().any(|attempt| attempt.joins.values().any(|join| old_joins.contains(join)));
                KNOWLEDGE.borrow().read_deals(state);
            });
        }
        if let Some(epoch) = KNOWLEDGE.borrow().has_root(t) {
            let detail = format!("he was never inside {t} nodes in one epoch, and has {t} shares of epoch {epoch}");
            timeline::record(Event::Breach { attack: "by an attacker who moves", detail });
            return Some(());
        }
        sleep(1).await;
    }
    has_presented.then_some(())
}

/// A fault of the drawn runs.
pub(crate) async fn visits(world: World) {
    two_visits(world).await;
}

pub(crate) async fn a_visit_before_a_refresh_and_one_after_it_give_no_root(world: World) {
    crate::stories::opening::led_by_a(world).await;
    two_visits(world).await.expect("the old Joins reach the log");
}
