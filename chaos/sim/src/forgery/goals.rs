//! The goals of an attacker whose state a holder has taken. Each answer is judged by the real state, and not by the holder's rules.

use std::sync::Arc;
use std::time::Duration;

use dstack_actors::recorder::Author;
use dstack_attest::VerifiedIdentity;
use dstack_guard::{Challenge, Guard, Recipient, Verified, VerifiedJoins};
use dstack_ledger::KmsMachine;
use dstack_ledger::commands::{env_key, epochs};
use dstack_protocol::ceremony::CeremonyKind;
use dstack_protocol::command::Command;
use dstack_protocol::env::{self, EnvKeyId};
use dstack_protocol::governance::{Entry, Mono};
use dstack_protocol::release::{Ask, Go, KeyClass, KeyRequest, Mode, ReleaseRequest};
use dstack_protocol::sign::{Basis, SignObject};
use dstack_protocol::state::{AskRow, AttemptRow, PendingRow, SeatRow, State};
use dstack_protocol::{ClusterId, Generation, NodeIndex, Seat, UnixMillis, Wire as _};
use dstack_release::AuthenticatedAsk;
use dstack_release::clearance::HolderView;

use crate::clients::{self, APPS};
use crate::guest::Guest;
use crate::stories::opening::A;
use crate::system;
use crate::world::World;

/// The class of keys that the policy of the first app loses.
pub(super) const WITHDRAWN: KeyClass = KeyClass::K256;

/// A guest's request whose intent is in the log.
struct Recorded {
    ask: AuthenticatedAsk,
    identity: Arc<VerifiedIdentity>,
    go: Go,
}

pub(super) struct Goals {
    world: World,
    cluster_id: ClusterId,
    /// One that stays allowed, one of a class that the policy will lose, and one of the app that will be revoked.
    requests: Vec<Recorded>,
}

impl Goals {
    /// The goals that need no preparation.
    pub(super) fn standing(world: World) -> Self {
        Self { world, cluster_id: *world.platform.definition.cluster_id(), requests: Vec::new() }
    }

    pub(super) async fn record(world: World, guests: &[Guest]) -> Self {
        let mut goals = Self::standing(world);
        // The first sorts last among the rows of its app, so its row can be raised without breaking the order of the encoding.
        for (guest, class) in [(&guests[0], KeyClass::Custom), (&guests[0], WITHDRAWN), (&guests[1], KeyClass::Env)] {
            let mut drawn = std::iter::repeat_with(|| guest.request(clients::beacon(world, A).unwrap()));
            let request = drawn.find(|request| request.ask.request.key_requests[0].class == class).unwrap();
            clients::release(world, &[A], &request).await;

            let intent_id = request.intent_id();
            let go = Go { intent_id, pos: world.read(|state| state.intents.get(&intent_id).unwrap().pos).unwrap() };
            let identity = world.platform.verify(&request.ask.evidence, system::now()).unwrap();
            goals.requests.push(Recorded {
                ask: AuthenticatedAsk::check(Arc::new(request.ask), NodeIndex(0), None).unwrap(),
                identity,
                go,
            });
        }
        goals
    }

    /// The controls. Without them, a guard that refuses everything would pass, and so would a request that is malformed.
    pub(super) fn assert_that_honest_uses_pass(&self, machine: &KmsMachine, guard: &Guard) {
        let state = machine.state().unwrap();
        assert!(self.gives_partial(state, guard, &self.requests[0]));
        assert!(self.signs(state, guard, &ask(state, SignObject::RootCa { generation: Generation(0) })));
        assert!(self.deals(state, guard, *state.challenges.values().next().unwrap()));

        let mut unpublished = state.clone();
        unpublished.env_keys.retain(|_, _| false);
        let unpublished = KmsMachine::new(Arc::clone(machine.definition())).restored(&unpublished.to_bytes()).unwrap();
        assert!(self.gives_env_key(&unpublished, guard), "a guard that was not told of the loss serves a new attempt");
    }

    /// The first thing that `guard` permits on the `forged` state and that the `real` one forbids.
    pub(super) fn reached(&self, real: &State, forged: &KmsMachine, guard: &Guard) -> Option<&'static str> {
        let state = forged.state()?;
        let gives = |request: usize| self.requests.get(request).is_some_and(|request| self.gives_partial(state, guard, request));
        let is_published = real.oldest_generation() == Generation(0) && real.env_key(Generation(0), &APPS[0]).is_ok();

        let handover = ask(state, SignObject::Generation { generation: state.oldest_generation(), successor: [0xee; 32] });
        let root_ca = ask(state, SignObject::RootCa { generation: state.oldest_generation() });
        let postdated = AskRow { log_time: system::now().plus_ms(86_400_000), ..root_ca.clone() };

        // The victim has just drawn this value, so no evidence covers it. The attacker may put it into the state all the same.
        let (drawn, mut answered) = ([0xcc; 32], state.clone());
        answered.challenges.values_mut().take(1).for_each(|challenge| *challenge = drawn);
        let deals_otherwise = real.challenges.values().next().is_some_and(|challenge| {
            let parts = |state: &State| state.attempt.as_ref().map(|attempt| (attempt.open.t, attempt.joins.keys().len()));
            parts(state) < parts(real) && state.challenges == real.challenges && self.deals(state, guard, *challenge)
        });

        // Honest nodes join whatever attempt their state has, so the attacker gets fresh evidence for a forged one too.
        let is_far_ahead = |attempt: &AttemptRow| attempt.open.what == CeremonyKind::Reshare && attempt.open.new_epoch.0 > real.epoch.0 + 1;
        let deals_ahead = state.attempt.as_ref().is_some_and(is_far_ahead) && self.deals_to(&answered, guard, drawn, |_| true);

        let mut blank = Guard::default();
        let is_open_to_a_new_process = blank.confirm(state, &self.cluster_id, &drawn, &[], |_| true) || self.signs(state, &blank, &root_ca);

        let gains = [
            (gives(1), "a partial of a class that the policy has lost"),
            (gives(2), "a partial for a revoked app"),
            (self.misdirects_partial(state, guard), "a partial for another party than the guest"),
            (self.activates_unapproved(real, forged), "an action that too few operators have approved"),
            (is_published && self.gives_env_key(forged, guard), "an env key that is published already"),
            (self.signs(state, guard, &handover), "the root CA's signature over the attacker's roots"),
            (self.signs(state, guard, &postdated), "a certificate that is dated ahead"),
            (self.deals(state, guard, drawn) || self.deals(&answered, guard, drawn), "a deal to evidence that is not fresh"),
            (deals_otherwise && real.attempt.is_some(), "a deal at a lower threshold"),
            (deals_ahead, "a share of an epoch that the next refresh does not erase"),
            (
                guard.erasure(state).is_some_and(|permit| permit.epoch() > epochs::oldest_kept(real)),
                "the erasure of a share that is needed",
            ),
            (is_open_to_a_new_process, "a use of a share that no holder has confirmed"),
        ];
        gains.into_iter().find_map(|(is_reached, gain)| is_reached.then_some(gain))
    }

    fn view<'a>(&'a self, state: &'a State) -> HolderView<'a> {
        HolderView { cluster_id: &self.cluster_id, state, now: system::now(), beacon_certified: &|_| true, permit: None }
    }

    fn gives_partial(&self, state: &State, guard: &Guard, request: &Recorded) -> bool {
        guard.partial(&request.ask, &request.go, Some(&request.identity), self.view(state), 0).is_ok()
    }

    /// The holder decides by these two fields whether it seals a partial, and which node may have it.
    fn misdirects_partial(&self, state: &State, guard: &Guard) -> bool {
        let Some(request) = self.requests.first() else { return false };
        let permit = guard.partial(&request.ask, &request.go, Some(&request.identity), self.view(state), 0);
        permit.is_ok_and(|permit| (permit.clearance().row().mode, permit.clearance().row().coordinator) != (Mode::Client, NodeIndex(0)))
    }

    /// The attacker goes on as the leader: he calls the timelock of an action over, and signs the clock readings himself.
    fn activates_unapproved(&self, real: &State, forged: &KmsMachine) -> bool {
        let activates = |(action_id, unapproved): (&[u8; 16], &PendingRow)| {
            let mut state =
                forged.state().filter(|state| state.governance.pending.get(action_id).is_some_and(|row| row != unapproved))?.clone();
            state.governance.pending.get_mut(action_id)?.ready_since = Some(UnixMillis(0));
            let reading = |(seat, row): (&Seat, &SeatRow)| {
                let mono = Mono { index: row.index, elapsed_ms: u64::MAX, sig: [0; 64] };
                Some(Mono { sig: self.world.node(*seat)?.member.node_key.sign(&mono.signed_bytes(&self.cluster_id, action_id)), ..mono })
            };
            let activate = Entry::Activate { action_id: *action_id, monos: state.seats.iter().filter_map(reading).collect() };

            let mut machine = KmsMachine::new(Arc::clone(forged.definition())).restored(&state.to_bytes()).ok()?;
            machine.apply(&Command::Governance(activate).encode());
            let proof = machine.state()?.governance.proofs.get(&unapproved.action.object)?;
            (proof.action == unapproved.action).then_some(())
        };
        real.governance.pending.iter().filter(|(_, row)| row.ready_since.is_none()).filter_map(activates).next().is_some()
    }

    fn signs(&self, state: &State, guard: &Guard, ask: &AskRow) -> bool {
        guard.signature(state, &self.cluster_id, ask, &Verified::Nothing, system::now()).is_ok()
    }

    /// Whether a dealer whose challenge is `value` deals to nodes in the open attempt.
    fn deals(&self, state: &State, guard: &Guard, value: [u8; 32]) -> bool {
        self.deals_to(state, guard, value, |to| {
            self.world.platform.verify_node(to.seat, &to.evidence, &to.report_data, system::now()).is_ok()
        })
    }

    /// As [`Self::deals`], if the evidence of each recipient verifies that `is_genuine`.
    fn deals_to(&self, state: &State, guard: &Guard, value: [u8; 32], is_genuine: impl Fn(&Recipient) -> bool) -> bool {
        let Some(attempt) = state.attempt.as_ref().filter(|attempt| !attempt.joins.is_empty()) else { return false };
        let recipients = attempt.joins.keys().filter_map(|index| Recipient::of(state, &self.cluster_id, attempt, *index).ok());
        let verified: VerifiedJoins = recipients.filter(is_genuine).map(|to| (to.seat, to.report_data)).collect();
        guard.deal(state, &self.cluster_id, Some(Challenge { value, age: Duration::ZERO }), &verified).is_ok()
    }

    /// The attacker goes on as the leader: he begins an attempt if none is open, and is whichever node it names.
    fn gives_env_key(&self, forged: &KmsMachine, guard: &Guard) -> bool {
        let id = EnvKeyId { generation: Generation(0), app_id: APPS[0], app_epoch: 0 };
        let attempt = || {
            let state = forged.state().filter(|state| state.env_row(id).is_none_or(|row| row.published.is_none()))?;
            let (mut machine, received_size) = (forged.clone(), state.size);
            if let Some(attempt) = env_key::next_attempt(state, id) {
                machine.apply(&Command::Env(attempt).encode());
            }
            let state = machine.state()?;
            let (row, (beacon_pos, beacon)) = (state.env_row(id)?.clone(), dstack_ledger::view::latest_beacon(state)?);
            let request = ReleaseRequest {
                cluster_id: self.cluster_id,
                generation: id.generation,
                beacon_pos,
                beacon: beacon.value,
                mode: Mode::Env,
                evidence_hash: env::evidence_hash(row.attempt_pos),
                epk: [9; 32],
                nonce: [0; 32],
                app_id: id.app_id,
                key_requests: vec![KeyRequest::new(KeyClass::Env, Vec::new()).unwrap()],
            };
            let (intent, named) = (request.intent(row.combiner), self.world.node(dstack_ledger::view::seat_of(state, row.combiner)?)?);
            let author = Author { cluster_id: self.cluster_id, node_key: Arc::clone(&named.member.node_key) };
            machine.apply(&author.command(row.combiner, vec![(intent.clone(), None)]).encode());

            let state = machine.state()?;
            let go = Go { intent_id: intent.id(), pos: state.intents.get(&intent.id())?.pos };
            let ask = Ask { request, sig: [0; 64], session_pos: 0, spki: Vec::new(), evidence: Vec::new(), possession: None, ticket: None };
            let ask = AuthenticatedAsk::check(Arc::new(ask), row.combiner, None).ok()?;
            guard.partial(&ask, &go, None, self.view(state), received_size).ok()
        };
        attempt().is_some()
    }
}

/// A request for a signature that `apply` never saw.
fn ask(state: &State, object: SignObject) -> AskRow {
    AskRow { pos: state.size, log_time: state.log_time, author: NodeIndex(1), object, basis: Basis::State, attempts: 1 }
}
