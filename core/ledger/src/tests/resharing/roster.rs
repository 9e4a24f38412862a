//! Tests of changes of the roster. A model of the leader and the nodes follows [`reconfiguration::next`] and the planner.

use dstack_audit::{LogVerifier, SignerHistory};
use dstack_policy::directory::proof_of;
use dstack_protocol::genesis::SeatGrant;
use dstack_protocol::limits::BEACON_FRESH_MS_MAX;
use dstack_protocol::roster::{Labels, Listing, Retirement, Roster};
use proptest::prelude::*;

use super::recovery::{export, refused};
use super::*;
use crate::commands::retirement;
use crate::reconfiguration::{self, Act, Configuration, Replication};
use crate::seating::{self, Standing};

/// A cluster with a Raft configuration. Every node that is not down answers and has the whole log.
#[derive(Clone)]
pub(super) struct Life {
    pub(super) nodes: Nodes,
    configuration: Configuration,
    leader: Seat,
    /// The time for which the nodes that are down have been silent.
    silence: Duration,
    /// The machine before the last step.
    before: KmsMachine,
}

fn seats(numbers: &[u16]) -> BTreeSet<Seat> {
    numbers.iter().copied().map(Seat).collect()
}

impl Life {
    fn formed(n: u16) -> Self {
        Self::of(Nodes::formed(n))
    }

    pub(super) fn of(mut nodes: Nodes) -> Self {
        nodes.w.kinds = vec![node_kind(); 64];
        let configuration = Configuration { voters: vec![nodes.w.state().seats.keys().copied().collect()], learners: BTreeSet::new() };
        Self { before: nodes.w.machine.clone(), nodes, configuration, leader: Seat(1), silence: Duration::MAX }
    }

    fn state(&self) -> &State {
        self.nodes.w.state()
    }

    /// The filled seats and the threshold.
    pub(super) fn shape(&self) -> (Vec<u16>, u16) {
        (self.state().seats.keys().map(|seat| seat.0).collect(), epochs::active(self.state()).unwrap().t)
    }

    fn list(&mut self, members: &[u16], spares: &[u16]) -> Option<RefusalCode> {
        let present = &self.state().seating.roster;
        let listing = |seat: Seat| {
            let new = SeatGrant { seat, address: format!("node-{seat}:1"), platform_identity: vec![seat.0 as u8; 16], hosts: vec![] };
            let grant = present.listing(seat).map_or(new, |listing| listing.grant.clone());
            Listing { grant, is_spare: spares.contains(&seat.0), labels: Labels::default() }
        };
        let roster = Roster { seats: seats(&[members, spares].concat()).into_iter().map(listing).collect(), ..present.clone() };
        self.nodes.w.propose(self.nodes.w.action(ActionKind::SetRoster, Object::Roster, roster.encode()), 2)
    }

    pub(super) fn change(&mut self, members: &[u16], spares: &[u16]) {
        assert_eq!(self.list(members, spares), None);
        self.settle();
    }

    fn pass(&mut self, ms: u64) {
        assert_eq!(self.nodes.beacon(self.state().log_time.0 + ms), None);
    }

    fn view<T>(&self, look: impl FnOnce(&reconfiguration::View<'_>) -> T) -> T {
        let answering = seating::current(self.state()).filter(|seat| !self.nodes.down.contains(seat)).collect();
        let silent_for = self.nodes.down.iter().map(|seat| (*seat, self.silence)).collect();
        let (state, configuration) = (self.state(), &self.configuration);
        look(&reconfiguration::View { state, own: self.leader, configuration, answering: &answering, silent_for: &silent_for })
    }

    fn next(&self) -> Option<Act> {
        self.view(|view| reconfiguration::next(view, &Replication { caught_up: view.answering, stalled: &BTreeSet::new() }))
    }

    fn retirement(&self, seat: u16, signers: &[NodeIndex]) -> Retirement {
        let request = retirement::request(self.state(), Seat(seat)).unwrap();
        let sign = |index: &NodeIndex| (*index, node_key(index.0).sign(&request.signed_bytes(&self.nodes.w.cluster_id)).to_bytes());
        Retirement { signatures: signers.iter().map(sign).collect(), ..request }
    }

    fn retire(&mut self, seat: u16) -> Option<RefusalCode> {
        self.nodes.w.code(&Command::Retire(self.retirement(seat, &self.nodes.running())))
    }

    /// The code of an Admit for `seat` that nobody vouches for.
    fn request_seat(&self, seat: u16) -> Option<RefusalCode> {
        self.nodes.w.clone().code(&Command::Ceremony(self.nodes.w.admit(&node_key(200), seat, 99).0))
    }

    fn reconfigure(&mut self) -> bool {
        let Some(act) = self.next() else { return false };
        let Configuration { voters, learners } = &mut self.configuration;
        match act {
            Act::AddLearner(seat) => assert!(learners.insert(seat)),
            Act::RemoveLearner(seat) => assert!(learners.remove(&seat)),
            Act::SetVoters(_) if voters.len() == 2 => drop(voters.remove(0)),
            Act::SetVoters(new) => {
                assert!(new.iter().all(|seat| voters[0].contains(seat) || learners.remove(seat)), "a new voter was no learner");
                voters.push(new);
            }
            Act::HandOver(seat) => self.leader = seat,
            Act::Retire(seat) => assert_eq!(self.retire(seat.0), None),
        }
        true
    }

    fn admit_learner(&mut self) -> bool {
        let may_join = |seat: &Seat| seating::standing(self.state(), *seat) == Standing::Joining && !self.nodes.down.contains(seat);
        let joining = self.configuration.learners.iter().copied().find(may_join).filter(|_| self.view(|view| view.may_grow()));
        joining.map(|seat| self.nodes.restart(seat)).is_some()
    }

    /// Does one thing, beginning the search at `choice`. Returns whether there was anything to do.
    fn step(&mut self, choice: usize) -> bool {
        let acts: [fn(&mut Self) -> bool; 4] = [
            Self::reconfigure,
            Self::admit_learner,
            |life| life.nodes.lead(A_MOMENT),
            |life| life.nodes.running().into_iter().any(|index| life.nodes.deliver(index, HONEST) || life.report_erasure(index)),
        ];
        let has_acted = (0..4).any(|offset| acts[(choice + offset) % 4](self));
        self.check();
        has_acted
    }

    fn report_erasure(&mut self, index: NodeIndex) -> bool {
        let epoch = self.state().resharing.unerased.get(&index).filter(|epoch| **epoch < epochs::oldest_kept(self.state()));
        let erased = epoch.map(|epoch| self.nodes.w.message(index.0, MessageKind::Erased, [0; 32], epoch.0.to_be_bytes().to_vec()));
        erased.is_some_and(|erased| self.nodes.w.code(&erased).is_none())
    }

    pub(super) fn settle(&mut self) {
        assert!((0..2000).any(|_| !self.step(0)), "the change does not end");
        self.audit();
    }

    /// The invariants of a step.
    fn check(&mut self) {
        let before = std::mem::replace(&mut self.before, self.nodes.w.machine.clone());
        let (old, state) = (before.state().unwrap(), self.state());
        let (active, was_active) = (epochs::active(state).unwrap(), epochs::active(old).unwrap());
        assert_eq!(active.public_key, was_active.public_key);
        assert!(active.t >= was_active.t.min(state.seating.roster.threshold()), "the threshold fell below that of the roster");
        assert!(self.nodes.holders() >= active.t.into(), "the root is lost");
        let is_finalized = epochs::oldest_kept(state) > epochs::oldest_kept(old);
        assert!(!is_finalized || state.resharing.finalized.len() > active.t.into(), "old shares are erased too early");
        assert!(view::signers(state).unwrap().keys.keys().all(|index| view::seat_of(state, *index).is_some()));
        assert!(self.configuration.voters.iter().all(|voters| seating::voter_sets(state).contains(voters)), "{:?}", self.configuration);
        // A restoration verifies every signature, so it is left to the steps that change who takes part.
        let outline = |state: &State| (state.members_version, state.governance.rosters.len(), state.epoch, epochs::kept(state));
        if outline(old) != outline(state) {
            assert_eq!(before.restored(&state.to_bytes()).err(), None);
            let mut directory = before.definition().directory();
            directory.extend(&proof_of(state)).unwrap();
            assert_eq!(directory.roster(), &state.seating.roster);
            assert!(seating::current(state).all(|seat| directory.grant(seat).is_some()));
        }
    }

    /// Verifies the log, which must give the same signers as the state in every members version.
    fn audit(&self) {
        let (w, state) = (&self.nodes.w, self.state());
        let heads = [export(state, &self.nodes.running()).cosigned];
        let mut verifier = match w.machine.definition().base() {
            Some(base) => LogVerifier::after_recovery(base, heads).unwrap(),
            None => LogVerifier::new(w.cluster_id, heads),
        };
        let mut history = SignerHistory::of_lineage(&state.genesis, state.indices_used());
        for leaf in &w.leaves {
            verifier.push(&leaf.record, Some(&leaf.body)).unwrap();
            match Record::decode(&leaf.record).unwrap() {
                Record { kind: RecordKind::Admission, outcome: 0, .. } => history.admission(leaf.pos, &leaf.body).unwrap(),
                Record { kind: RecordKind::Retirement, outcome: 0, .. } => history.retirement(leaf.pos, &leaf.body).unwrap(),
                _ => {}
            }
        }
        assert_eq!(verifier.finish().unwrap().certified_size, state.size);
        for (version, members) in &state.members {
            let signers = history.at(*version, members.from_size + 1).or_else(|| history.at(*version, members.from_size));
            assert!(signers.unwrap().indices().eq(members.signers.keys().copied()), "members version {version}");
        }
    }
}

#[test]
fn a_cluster_grows_shrinks_and_loses_every_founder() {
    let mut life = Life::formed(3);
    for (members, t) in [(&[1, 2, 3, 4, 5][..], 3), (&[1, 2, 3, 4, 5, 6, 7], 4), (&[2, 3, 7], 2), (&[8, 9, 10], 2)] {
        life.change(members, &[]);
        life.pass(1000);
        assert_eq!((life.shape(), seating::is_settled(life.state())), ((members.to_vec(), t), true));
        assert_eq!(life.configuration, Configuration { voters: vec![seats(members)], learners: BTreeSet::new() });
        assert!(members.contains(&life.leader.0));
    }
}

#[test]
fn a_dead_node_of_three_is_retired_before_its_successor_is_admitted() {
    let mut life = Life::formed(3);
    (life.nodes.down, life.silence) = (seats(&[3]), Duration::from_secs(119));
    life.change(&[1, 2, 4], &[]);
    assert_eq!((life.shape(), life.view(|view| view.may_grow())), ((vec![1, 2, 3], 2), false));
    life.silence = Duration::from_secs(120);
    life.settle();
    assert_eq!((life.shape(), life.nodes.holders()), ((vec![1, 2, 4], 2), 3));
}

#[test]
fn a_spare_replaces_one_silent_member_after_the_patience_and_not_before() {
    let mut life = Life::formed(5);
    life.change(&[1, 2, 3, 4, 5], &[6]);
    assert_eq!((&life.configuration.learners, life.request_seat(6)), (&seats(&[6]), Some(RefusalCode::NoVacancy)));
    (life.nodes.down, life.silence) = (seats(&[4, 5]), Duration::from_secs(3599));
    assert_eq!(life.next(), None);
    life.silence += Duration::from_secs(1);
    life.settle();
    assert_eq!((life.shape(), life.retire(5)), ((vec![1, 2, 3, 5, 6], 3), Some(RefusalCode::OutOfOrder)));
    assert_eq!(life.request_seat(4), Some(RefusalCode::NoVacancy), "a retired seat that is still listed");
}

#[test]
fn of_two_spares_only_one_fills_a_place() {
    let mut life = Life::formed(3);
    life.change(&[1, 2, 3], &[4, 5]);
    life.nodes.down = seats(&[3]);
    while life.reconfigure() {}
    let (admit, digest) = life.nodes.w.admit(&node_key(200), 5, 1);
    assert_eq!((life.nodes.w.code(&Command::Ceremony(admit)), life.nodes.w.vouch(1, digest)), (None, None));
    life.settle();
    assert_eq!((life.shape(), life.nodes.w.vouch(2, digest)), ((vec![1, 2, 4], 2), Some(RefusalCode::UnknownInstance)));
}

#[test]
fn a_leader_cannot_lower_the_threshold_by_holding_back_the_successors() {
    let mut life = Life::formed(5);
    assert_eq!(life.list(&[1, 2, 3, 6, 7], &[]), None);
    assert_eq!([life.retire(4), life.retire(5), life.retire(3)], [None, None, Some(RefusalCode::OutOfOrder)]);
    assert_eq!((seating::threshold(life.state()), life.nodes.plan(Duration::MAX)), (3, None));
    let all = life.nodes.running();
    let weaker = Open { t: 2, ..ceremony::opening(life.state(), CeremonyKind::Reshare, all.clone(), all) };
    assert_eq!(life.nodes.w.code(&Command::Open(weaker)), Some(RefusalCode::OutOfOrder));
}

#[test]
fn a_retirement_needs_a_fresh_quorum_of_signers_and_a_seat_that_is_not_needed() {
    let mut life = Life::formed(5);
    let by = |life: &Life, seat, signers: &[u16]| life.retirement(seat, &signers.iter().copied().map(NodeIndex).collect::<Vec<_>>());
    assert_eq!(life.retire(5), Some(RefusalCode::OutOfOrder), "a member without a spare");
    assert_eq!(life.list(&[1, 2, 3], &[]), None);
    let before_a_beacon = by(&life, 5, &[1, 2, 3]);
    life.pass(1000);
    let before_an_admission = by(&life, 5, &[1, 2, 3]);
    life.nodes.restart(Seat(4));
    let good = by(&life, 5, &[1, 2, 6]);
    for (bad, code) in [
        (by(&life, 5, &[1, 2]), RefusalCode::BadMessageSignature),
        (by(&life, 5, &[1, 2, 4]), RefusalCode::BadMessageSignature),
        (by(&life, 5, &[1, 2, 3, 9]), RefusalCode::BadMessageSignature),
        (Retirement { seat: Seat(4), ..good.clone() }, RefusalCode::BadMessageSignature),
        (Retirement { signatures: before_a_beacon.signatures.clone(), ..good.clone() }, RefusalCode::BadMessageSignature),
        (before_a_beacon, RefusalCode::OutOfOrder),
        (before_an_admission, RefusalCode::OutOfOrder),
        (by(&life, 9, &[1, 2, 3]), RefusalCode::OutOfOrder),
    ] {
        assert_eq!(life.nodes.w.code(&Command::Retire(bad.clone())), Some(code), "{bad:?}");
    }
    assert_eq!([(); 2].map(|()| life.nodes.w.code(&Command::Retire(good.clone()))), [None, Some(RefusalCode::OutOfOrder)]);
    life.audit();
}

#[test]
fn a_roster_names_the_operators_in_force() {
    let w = &mut Nodes::formed(3).w;
    let ahead = Roster { operators: 1, ..w.state().seating.roster.clone() }.encode();
    assert_eq!(w.propose(w.action(ActionKind::SetRoster, Object::Roster, ahead), 2), Some(RefusalCode::StaleVersion));
}

#[test]
fn no_retirement_leaves_fewer_than_t_holders() {
    let mut life = Life::formed(7);
    assert_eq!(life.list(&[1, 2, 3], &[]), None);
    assert_eq!([7, 6, 5, 4].map(|seat| life.retire(seat)), [None, None, None, Some(RefusalCode::OutOfOrder)]);
}

#[test]
fn a_retired_seat_never_returns_but_its_host_may() {
    let mut life = Life::formed(4);
    life.change(&[1, 2, 3], &[]);
    assert_eq!((life.request_seat(4), life.list(&[1, 2, 3, 4], &[])), (Some(RefusalCode::NoVacancy), Some(RefusalCode::BadRoster)));
    assert_eq!((life.request_seat(5), life.list(&[1, 2, 3, 5], &[])), (Some(RefusalCode::NotAdmitted), None));
    let (w, key) = (&mut life.nodes.w, node_key(5));
    let body = AdmitBody { host: [4; 32], ..messages::admit_body(&key, 5, w.latest_beacon()) };
    let (admit, digest) = messages::admit(&w.cluster_id, &key, &body);
    assert_eq!((w.code(&Command::Ceremony(admit)), w.vouch(4, digest)), (None, Some(RefusalCode::NotAdmitted)));
    assert_eq!([1, 2].map(|index| w.vouch(index, digest)), [None; 2]);
    life.settle();
    assert_eq!(life.shape(), (vec![1, 2, 3, 5], 3));
}

#[test]
fn a_new_node_must_have_caught_up_and_its_absence_raises_an_alarm() {
    let mut life = Life::formed(3);
    assert_eq!(life.list(&[1, 2, 3, 4], &[]), None);
    let stale = [4, 3].map(|seat| Command::Ceremony(life.nodes.w.admit(&node_key(200 + seat), seat, 2).0));
    life.pass(BEACON_FRESH_MS_MAX + 1);
    assert_eq!(stale.map(|admit| life.nodes.w.code(&admit)), [Some(RefusalCode::BeaconStale), None]);
    let is_raised = |life: &Life| Alarm::JoinStalled.is_raised(life.state(), &attendance(&[1, 2, 3], &[]));
    assert!(!is_raised(&life));
    life.pass(3_600_000);
    assert!(is_raised(&life));
    life.change(&[1, 2, 3], &[]);
    assert!(!is_raised(&life) && life.request_seat(4) == Some(RefusalCode::NoVacancy));
}

#[test]
fn a_snapshot_cannot_forge_or_omit_a_roster_or_a_retirement() {
    let mut life = Life::formed(3);
    let lagging = life.nodes.w.machine.clone();
    life.change(&[1, 2, 3, 4], &[]);
    let grown = life.state().clone();
    life.change(&[1, 2, 4], &[]);
    let forged = |machine: &KmsMachine, change: &dyn Fn(&mut State)| {
        let mut state = life.state().clone();
        change(&mut state);
        machine.restored(&state.to_bytes())
    };
    let retired = |change: fn(&mut Retirement)| forged(&lagging, &|state| state.seating.retired.values_mut().for_each(change));
    assert_eq!(forged(&lagging, &|_| {}).err(), None);
    refused(forged(&lagging, &|state| state.seating.roster.patience_s = 10), "that the operators listed");
    refused(forged(&lagging, &|state| state.seating.grants[3].platform_identity[0] ^= 1), "that the operators listed");
    let roster_forgeries: [fn(&mut State); 4] = [
        |state| state.governance.rosters[1].approvals.truncate(1),
        |state| state.governance.rosters[1].action.body = state.governance.rosters[0].action.body.clone(),
        |state| state.governance.rosters.truncate(1),
        |state| state.governance.rosters.swap(0, 1),
    ];
    for forge in roster_forgeries {
        let consistent = |state: &mut State| {
            forge(state);
            (state.seating.roster, state.seating.grants) = seating::follow_rosters(state);
        };
        refused(forged(&lagging, &consistent), "governance");
    }
    refused(retired(|retirement| retirement.signatures.retain(|index, _| index.0 == 1)), "the retirement of seat 3");
    refused(retired(|retirement| retirement.seat = Seat(2)), "the retirement of seat 3");
    refused(retired(|retirement| retirement.members_version += 1), "not those of its admissions");
    refused(forged(&lagging, &|state| state.seating.retired.clear()), "not those of its admissions");
    let undo_retirement = |state: &mut State| {
        state.seating.retired.clear();
        (state.seats, state.members, state.members_version) = (grown.seats.clone(), grown.members.clone(), grown.members_version);
    };
    refused(forged(&life.nodes.w.machine, &undo_retirement), "a retired seat is back");
}

#[test]
fn the_leader_does_the_first_act_that_applies() {
    let mut life = Life::formed(3);
    assert_eq!(life.list(&[2, 3, 4], &[5]), None);
    life.nodes.restart(Seat(4));
    let (old, new) = (&[1, 2, 3][..], &[1, 2, 3, 4][..]);
    let act = |own, voters: &[&[u16]], learners: &[u16], answering: &[u16], caught_up: &[u16], stalled: &[u16]| {
        let configuration = &Configuration { voters: voters.iter().map(|set| seats(set)).collect(), learners: seats(learners) };
        let (answering, silent_for) = (&seats(answering), &BTreeMap::new());
        let view = reconfiguration::View { state: life.state(), own: Seat(own), configuration, answering, silent_for };
        reconfiguration::next(&view, &Replication { caught_up: &seats(caught_up), stalled: &seats(stalled) })
    };
    let all = &[1, 2, 3, 4, 5][..];
    assert_eq!(act(2, &[old, new], &[], old, old, &[]), Some(Act::SetVoters(seats(new))));
    assert_eq!(act(2, &[old], &[], old, old, &[4]), Some(Act::AddLearner(Seat(4))), "a signer gets the log even if it is silent");
    assert_eq!(act(2, &[new], &[], all, new, &[]), Some(Act::AddLearner(Seat(5))));
    assert_eq!(act(2, &[new], &[], all, new, &[5]), None);
    assert_eq!(act(2, &[new], &[], new, new, &[]), None, "a silent spare is no learner, and a holder that answers is not retired");
    assert_eq!(act(2, &[old], &[4], new, new, &[]), Some(Act::SetVoters(seats(new))));
    assert_eq!(act(2, &[old], &[4], new, old, &[]), None, "the new voter is not confirmed");
    assert_eq!(act(2, &[old], &[4], old, old, &[]), None, "a silent voter would leave none to spare");
    assert_eq!(act(2, &[old], &[4], new, &[1, 2], &[]), None, "the new voters would have no majority");
    assert_eq!(act(2, &[new], &[5], all, new, &[5]), Some(Act::RemoveLearner(Seat(5))));
    assert_eq!(act(2, &[new], &[9], new, new, &[]), Some(Act::RemoveLearner(Seat(9))));
    assert_eq!(act(1, &[new], &[], new, &[1, 3], &[]), Some(Act::HandOver(Seat(3))));
}

/// An event of a random history.
#[derive(Debug, Clone)]
enum Happening {
    /// Operators drop the seats of a mask, and add members and a spare.
    Roster(u8, u16, bool),
    /// A node loses its key and its share, if the cluster can bear that.
    Restart(prop::sample::Index),
    Steps(Vec<usize>),
}

fn happening() -> impl Strategy<Value = Happening> {
    prop_oneof![
        (any::<(u8, u8)>(), 0..3u16, any::<bool>()).prop_map(|((a, b), added, spare)| Happening::Roster(a & b, added, spare)),
        any::<prop::sample::Index>().prop_map(Happening::Restart),
        prop::collection::vec(0..4usize, 0..30).prop_map(Happening::Steps),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 12, max_shrink_iters: 20, ..ProptestConfig::default() })]

    #[test]
    fn every_history_keeps_the_invariants_and_ends_at_its_last_roster(history in prop::collection::vec(happening(), 2..10)) {
        let mut life = Life::formed(3);
        for happening in history {
            let state = life.state();
            match happening {
                Happening::Roster(dropped, added, has_spare) => {
                    let kept = state.seating.roster.seats.iter().zip(0..8).filter(|(_, bit)| dropped >> bit & 1 == 0);
                    let mut members: Vec<u16> = kept.map(|(listing, _)| listing.grant.seat.0).take(4).collect();
                    let mut unused = state.seating.highest().0 + 1..;
                    members.extend(unused.by_ref().take(usize::from(added).max(3usize.saturating_sub(members.len()))));
                    assert_eq!(life.list(&members, &unused.take(has_spare.into()).collect::<Vec<_>>()), None);
                }
                Happening::Restart(choice) => {
                    let seat = *choice.get(&state.seats.keys().copied().collect::<Vec<_>>());
                    let seated = |holders: &[NodeIndex]| holders.iter().filter(|index| view::seat_of(state, **index).is_some()).count();
                    let has_margin = life.nodes.holders() > epochs::active(state).unwrap().t.into()
                        && state.attempt.as_ref().is_none_or(|row| seated(&row.open.holders) > row.open.t.into());
                    if has_margin {
                        life.nodes.restart(seat);
                    }
                }
                Happening::Steps(choices) => choices.into_iter().for_each(|choice| _ = life.step(choice)),
            }
        }
        life.settle();
        let roster = &life.state().seating.roster;
        assert_eq!(life.shape(), (roster.members().map(|seat| seat.0).collect(), roster.threshold()));
        assert!(seating::is_settled(life.state()));
    }
}
