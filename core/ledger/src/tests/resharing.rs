//! Tests of resharing: the planner and `apply`, with nodes that deal real shares of root `prf`.

mod generations;
mod old_shares;
mod recovery;
mod renewal;
mod roster;

use std::collections::BTreeSet;
use std::time::Duration;

use dstack_policy::provenance;
use dstack_protocol::RootTag;
use dstack_protocol::ceremony::{CeremonyKind, ComplainBody, JoinBody, Step};
use dstack_protocol::limits::{EPOCHS_KEPT_MAX, LOSS_REPORT_EVERY_MS, REFRESH_EVERY_MS};
use dstack_protocol::state::{AttemptRow, Sources};
use dstack_threshold::dkg::{Checked, EncryptionKey, Stage};

use super::*;
use crate::commands::admission::next_incarnation;
use crate::commands::{ceremony, epochs};
use crate::health::{Alarm, Attendance};
use crate::planner::{self, View};
use crate::runs::{Replay, Runs};

/// Longer than the first pauses, and shorter than the leader's patience.
const A_MOMENT: Duration = Duration::from_secs(4);

/// A cluster whose nodes cannot seal. The node at index `i` has the key `node_key(i)`.
#[derive(Clone)]
struct Nodes {
    w: World,
    shares: BTreeMap<(NodeIndex, Epoch, Generation), [u8; 32]>,
    /// Seats whose process has ended.
    down: BTreeSet<Seat>,
}

impl Nodes {
    fn formed(n: u16) -> Self {
        Self::of(ClusterDefinition::new(&genesis::document(n).encode(), genesis::COLLATERAL).unwrap())
    }

    fn of(definition: ClusterDefinition) -> Self {
        let (n, definition) = (definition.genesis().n, Arc::new(definition));
        let (cluster_id, kinds) = (*definition.cluster_id(), vec![node_kind(); n.into()]);
        let mut w = World { cluster_id, machine: KmsMachine::new(definition), kinds, ..World::new() };
        w.form();
        assert_eq!(w.beacon(&vec![T0; n.into()]), None);
        let shares =
            w.dkg().iter().map(|share| ((share.share_id().index, Epoch(1), GENERATION), share.scalar().expose(|bytes| *bytes))).collect();
        Self { w, shares, down: BTreeSet::new() }
    }

    fn running(&self) -> Vec<NodeIndex> {
        self.w.state().seats.iter().filter(|(seat, _)| !self.down.contains(seat)).map(|(_, row)| row.index).collect()
    }

    fn holders(&self) -> usize {
        self.running().into_iter().filter(|index| epochs::is_holder(self.w.state(), *index)).count()
    }

    /// Admits a new process on `seat`.
    fn restart(&mut self, seat: Seat) {
        self.down.insert(seat);
        let state = self.w.state();
        let (admit, hash) = self.w.admit(&node_key(state.next_index.0), seat.0, next_incarnation(state, seat));
        let quorum = view::signers(state).unwrap().quorum;
        assert_eq!(self.w.code(&Command::Ceremony(admit)), None);
        self.running().into_iter().take(quorum).for_each(|index| assert_eq!(self.w.vouch(index.0, hash), None));
        self.down.remove(&seat);
    }

    fn beacon(&mut self, at: u64) -> Option<RefusalCode> {
        let clocks = self.running().into_iter().map(|index| (index.0, node_key(index.0), at));
        self.w.code(&Command::Beacon(messages::beacon(&self.w.cluster_id, self.w.latest_beacon(), clocks)))
    }

    fn plan(&self, waited: Duration) -> Option<Command> {
        self.plan_after(waited, &self.w.state().resharing.failures.keys().map(|index| (*index, waited)).collect())
    }

    fn plan_after(&self, waited: Duration, since_failure: &BTreeMap<NodeIndex, Duration>) -> Option<Command> {
        let (state, cluster_id) = (self.w.state(), &self.w.cluster_id);
        planner::next(&View {
            since_failure,
            state,
            cluster_id,
            silent: &self.down,
            rejected: &BTreeSet::new(),
            waited,
            roots: &[RootTag::Prf],
        })
    }

    /// Applies the leader's act, and returns whether there was one.
    fn lead(&mut self, waited: Duration) -> bool {
        self.plan(waited).map(|act| assert_eq!(self.w.code(&act), None, "{act:?}")).is_some()
    }

    /// The next message of an honest node.
    fn message(&mut self, index: NodeIndex) -> Option<(MessageKind, [u8; 32], Vec<u8>)> {
        let state = self.w.state();
        let Some(attempt) = state.attempt.as_ref().filter(|attempt| attempt.awaited.contains(&index) && !attempt.ended) else {
            let is_due = epochs::kept(state) > 1 && epochs::is_holder(state, index) && !state.resharing.live.contains_key(&index);
            return is_due.then(|| (MessageKind::Live, epochs::active(state).unwrap().inst, epochs::live_body(state)));
        };
        let (open, key, seed) = (&attempt.open, EncryptionKey::new(self.w.dealer_seed(index.0)), self.w.dealer_seed(index.0));
        let Some(runs) = Runs::of(state, &self.w.cluster_id, attempt) else {
            let (beacon_pos, beacon) = self.w.latest_beacon();
            let body = JoinBody { beacon_pos, beacon, keys: vec![(RootTag::Prf, key.public())], evidence: vec![5] };
            return Some((MessageKind::Join, open.join_id(&self.w.cluster_id), body.encode()));
        };
        let (generation, run) = runs.all().iter().find(|(_, run)| run.missing().contains(&index))?;
        if open.what == CeremonyKind::Dkg && run.stage() != Stage::AwaitingReady {
            let (package, commits) = (run.deal(index, self.w.dealer_seed(index.0 + 50)), run.stage() == Stage::AwaitingCommits);
            return Some(if commits {
                (MessageKind::Commit, run.inst(), package.commit.to_vec())
            } else {
                (MessageKind::Deal, run.inst(), package.body)
            });
        }
        if run.stage() == Stage::AwaitingDeals {
            let share = Secret::take(&mut { self.shares[&(index, open.old_epoch, *generation)] });
            return Some((MessageKind::Deal, run.inst(), run.reshare(index, &share, seed).unwrap()));
        }
        Some(match run.receive(index, &key, seed).unwrap() {
            (Checked::Ready(ready), share) => {
                self.shares.insert((index, open.new_epoch, *generation), share.unwrap().expose(|bytes| *bytes));
                (MessageKind::Ready, run.inst(), ready.encode())
            }
            (Checked::Complaints(complaints), _) => (MessageKind::Complain, run.inst(), complaints[0].encode()),
        })
    }

    /// Applies the next message of `index` as `alter` leaves it, unless `alter` withholds it. Returns whether there was one.
    fn deliver(&mut self, index: NodeIndex, alter: Alter) -> bool {
        let Some((mut kind, inst, mut body)) = self.message(index) else { return false };
        let is_sent = alter(index.0, &mut kind, &mut body);
        assert!(!is_sent || self.w.code(&self.w.message(index.0, kind, inst, body)).is_none(), "{kind:?} of {index}");
        is_sent
    }

    /// Runs until nobody has anything to do.
    fn settle(&mut self, waited: Duration, alter: Alter) {
        while self.running().into_iter().any(|index| self.deliver(index, alter)) || self.lead(waited) {}
    }

    fn age_by_a_day(&mut self) {
        self.w.machine.state.as_mut().unwrap().resharing.switched_at.0 -= REFRESH_EVERY_MS;
    }
}

type Alter = fn(u16, &mut MessageKind, &mut Vec<u8>) -> bool;
const HONEST: Alter = |_, _, _| true;
const NO_LIVE_OF_1: Alter = |index, kind, _| (index, *kind) != (1, MessageKind::Live);

/// Visits every order of messages, leader's acts and admissions during a refresh, with `crashes` crashes at any moment. The leader has no
/// memory, so this covers every change of leader too. Returns the number of states.
fn explore(n: u16, crashes: u16) -> usize {
    let mut first = Nodes::formed(n);
    first.age_by_a_day();
    let (public_key, t) = epochs::active(first.w.state()).map(|row| (row.public_key.clone(), usize::from(row.t))).unwrap();
    let (mut seen, mut open) = (BTreeSet::new(), vec![(first, crashes)]);
    while let Some((mut nodes, crashes)) = open.pop() {
        (nodes.w.leaves, nodes.w.commands) = (Vec::new(), Vec::new());
        let state = nodes.w.state();
        let (active, resharing) = (epochs::active(state).unwrap(), &state.resharing);
        let attempt =
            state.attempt.as_ref().map(|row| (&row.open.dealers, &row.open.holders, row.joins.len() + row.messages.len(), &row.awaited));
        let shares = (active.vks.keys(), resharing.live.keys(), epochs::kept(state), resharing.switched_at);
        if !seen.insert(format!("{:?}", (crashes, nodes.running(), &nodes.down, attempt, shares))) {
            continue;
        }
        assert_eq!(active.public_key, public_key);
        assert!(
            nodes.shares.keys().filter(|(_, epoch, _)| *epoch == epochs::oldest_kept(state)).count() > t,
            "old shares are erased too early"
        );

        let pending = open.len();
        let mut branch = |act: &dyn Fn(&mut Nodes) -> bool| {
            let mut next = nodes.clone();
            open.extend(act(&mut next).then_some((next, crashes)));
        };
        branch(&|next| next.lead(A_MOMENT));
        nodes.running().into_iter().for_each(|index| branch(&|next| next.deliver(index, HONEST)));
        branch(&|next| next.down.first().copied().map(|seat| next.restart(seat)).is_some());
        if open.len() == pending {
            assert_eq!((nodes.holders(), epochs::kept(state), &state.attempt), (n.into(), 1, &None), "a deadlock");
        }
        for seat in state.seats.keys().filter(|_| crashes > 0 && nodes.down.is_empty()) {
            let crashed = Nodes { down: BTreeSet::from([*seat]), ..nodes.clone() };
            open.extend((crashed.holders() >= t).then_some((crashed, crashes - 1)));
        }
    }
    seen.len()
}

#[test]
fn no_order_of_events_deadlocks_while_t_shares_survive() {
    let states = (explore(3, 2), explore(4, 1));
    assert!(states.0 > 1000 && states.1 > 500, "{states:?}");
}

#[test]
fn old_shares_go_only_after_more_than_t_live_and_the_erasure_is_recorded() {
    let mut nodes = Nodes::formed(3);
    assert_eq!(nodes.plan(Duration::MAX), None);
    nodes.restart(Seat(3));
    nodes.settle(A_MOMENT, NO_LIVE_OF_1);
    let w = &mut nodes.w;
    let join_id = epochs::origin(w.state()).unwrap().open.join_id(&w.cluster_id);
    let erased = w.message(2, MessageKind::Erased, [0; 32], 1u64.to_be_bytes().to_vec());
    assert_eq!(w.code(&Command::Step(Step { kind: StepKind::Finalized, join_id, blamed: vec![] })), Some(RefusalCode::OutOfOrder));
    assert_eq!(w.code(&erased), Some(RefusalCode::OutOfOrder));
    let (inst, body) = (epochs::active(w.state()).unwrap().inst, epochs::live_body(w.state()));
    assert_eq!(w.code(&w.message(3, MessageKind::Live, inst, body.clone())), Some(RefusalCode::NotAHolder));
    let forged = messages::ceremony(&w.cluster_id, &node_key(2), MessageKind::Live, 1, inst, body);
    assert_eq!(w.code(&Command::Ceremony(forged)), Some(RefusalCode::BadMessageSignature));

    nodes.settle(A_MOMENT, HONEST);
    assert_eq!((epochs::oldest_kept(nodes.w.state()), nodes.w.code(&erased)), (Epoch(2), None));
    assert!(nodes.w.state().resharing.unerased.keys().eq(&[NodeIndex(1), NodeIndex(3)]));
}

#[test]
fn a_snapshot_cannot_make_a_node_erase_its_share() {
    let mut nodes = Nodes::formed(3);
    let lagging = nodes.w.machine.clone();
    nodes.restart(Seat(3));
    nodes.settle(A_MOMENT, NO_LIVE_OF_1);
    let mut state = nodes.w.state().clone();
    assert_eq!(lagging.restored(&state.to_bytes()).err(), None);
    state.resharing.finalized = state.resharing.live.clone();
    assert!(lagging.restored(&state.to_bytes()).is_err(), "t signatures");
    let of_former_key = messages::ceremony(&nodes.w.cluster_id, &node_key(3), MessageKind::Live, 3, [0; 32], epochs::live_body(&state));
    state.resharing.finalized.insert(NodeIndex(3), of_former_key);
    assert!(lagging.restored(&state.to_bytes()).is_err(), "two signatures of one seat");
    nodes.settle(A_MOMENT, HONEST);
    assert_eq!(lagging.restored(&nodes.w.state().to_bytes()).err(), None);
}

#[test]
fn too_many_kept_epochs_stop_refreshes_but_no_repair() {
    let mut nodes = Nodes::formed(3);
    for _ in 0..=EPOCHS_KEPT_MAX {
        nodes.age_by_a_day();
        nodes.settle(A_MOMENT, NO_LIVE_OF_1);
    }
    assert_eq!(epochs::kept(nodes.w.state()), EPOCHS_KEPT_MAX);
    nodes.restart(Seat(1));
    nodes.settle(A_MOMENT, NO_LIVE_OF_1);
    assert_eq!((nodes.holders(), epochs::kept(nodes.w.state())), (3, 1));
}

#[test]
fn a_bad_dealer_and_a_false_complaint_are_named_and_the_repair_completes() {
    let wrong_subshare: Alter = |index, kind, body| {
        *body.last_mut().unwrap() ^= u8::from((index, *kind) == (1, MessageKind::Deal));
        true
    };
    let false_complaint: Alter = |index, kind, body| {
        if (index, *kind) == (1, MessageKind::Ready) {
            (*kind, *body) =
                (MessageKind::Complain, ComplainBody { dealer: NodeIndex(2), shared: [0; 32], c: [0; 32], s: [0; 32] }.encode());
        }
        true
    };
    for lie in [wrong_subshare, false_complaint] {
        let mut nodes = Nodes::formed(5);
        nodes.restart(Seat(5));
        nodes.settle(Duration::from_secs(1), lie);
        assert!(nodes.w.state().resharing.convicted.keys().eq(&[NodeIndex(1)]));
        assert!(epochs::is_holder(nodes.w.state(), NodeIndex(6)));
    }
}

#[test]
fn a_silent_dealer_is_named_and_passed_over() {
    let silent: Alter = |index, kind, _| (index, *kind) != (1, MessageKind::Deal);
    let mut nodes = Nodes::formed(5);
    nodes.restart(Seat(5));
    nodes.settle(A_MOMENT, silent);
    assert!(nodes.lead(Duration::from_secs(5)));
    assert_eq!(nodes.w.state().resharing.failures, BTreeMap::from([(NodeIndex(1), 1)]));
    nodes.settle(A_MOMENT, silent);
    assert_eq!(nodes.holders(), 5);
}

#[test]
fn a_restart_does_not_clear_the_record_of_a_seat() {
    let mut nodes = Nodes::formed(5);
    epochs::convict(nodes.w.machine.state.as_mut().unwrap(), NodeIndex(1));
    nodes.restart(Seat(5));
    // Seat 1 spoils each attempt by a new admission, until its pause is longer than that of the others.
    for failures in 1..=2 {
        assert!(nodes.lead(Duration::from_secs(1)));
        nodes.restart(Seat(1));
        assert!(nodes.lead(A_MOMENT));
        assert_eq!(nodes.w.state().resharing.failures, BTreeMap::from([(nodes.w.state().seats[&Seat(1)].index, failures)]));
    }
    nodes.settle(Duration::from_secs(1), HONEST);
    let state = nodes.w.state();
    assert!(epochs::is_holder(state, state.seats[&Seat(5)].index) && !epochs::is_holder(state, state.seats[&Seat(1)].index));
    assert!(state.resharing.convicted.keys().eq([&state.seats[&Seat(1)].index]));
}

#[test]
fn a_convicted_node_deals_only_where_no_other_can() {
    for (n, deals) in [(3, true), (5, false)] {
        let mut nodes = Nodes::formed(n);
        epochs::convict(nodes.w.machine.state.as_mut().unwrap(), NodeIndex(1));
        for _ in 0..2 {
            nodes.restart(Seat(3));
            nodes.settle(A_MOMENT, HONEST);
            assert_eq!((nodes.holders(), epochs::origin(nodes.w.state()).unwrap().open.dealers.contains(&NodeIndex(1))), (n.into(), deals));
        }
    }
}

#[test]
fn no_switch_leads_to_an_epoch_whose_holders_are_gone() {
    let mut nodes = Nodes::formed(5);
    nodes.down.insert(Seat(5));
    nodes.age_by_a_day();
    assert!(!nodes.lead(A_MOMENT), "the refresh waits for the absent holder");
    nodes.age_by_a_day();
    assert!(nodes.lead(A_MOMENT));
    while nodes.running().into_iter().any(|index| nodes.deliver(index, HONEST)) {}
    nodes.down = BTreeSet::from([Seat(3), Seat(4)]);
    nodes.settle(A_MOMENT, HONEST);
    assert_eq!((nodes.w.state().epoch, nodes.holders()), (Epoch(1), 3));
}

#[test]
fn one_seat_cannot_use_up_the_indices() {
    let mut nodes = Nodes::formed(3);
    let state = nodes.w.machine.state.as_mut().unwrap();
    let of_third = state.admissions[&NodeIndex(3)].clone();
    state.admissions.extend((4..5500).map(|index| (NodeIndex(index), of_third.clone())));
    let codes = [3, 2].map(|seat| nodes.w.code(&Command::Ceremony(nodes.w.admit(&node_key(9), seat, 2).0)));
    assert_eq!(codes, [Some(RefusalCode::NotAdmitted), None]);
}

#[test]
fn a_reported_loss_is_repaired_but_not_endlessly() {
    let mut nodes = Nodes::formed(3);
    let report = |w: &mut World| w.code(&w.message(2, MessageKind::Unready, epochs::active(w.state()).unwrap().inst, vec![]));
    nodes.shares.remove(&(NodeIndex(2), Epoch(1), GENERATION));
    assert_eq!(report(&mut nodes.w), None);
    nodes.settle(A_MOMENT, HONEST);
    assert_eq!((nodes.w.state().epoch, report(&mut nodes.w)), (Epoch(2), Some(RefusalCode::OutOfOrder)));
}

#[test]
fn a_node_that_lets_old_shares_pile_up_waits_ever_longer_to_report_a_loss() {
    let mut nodes = Nodes::formed(3);
    let intervals = [(); 7].map(|()| {
        let (w, mut waited) = (&mut nodes.w, 0);
        let report = w.message(1, MessageKind::Unready, epochs::active(w.state()).unwrap().inst, vec![]);
        while w.code(&report).is_some() && waited < 99 {
            w.machine.state.as_mut().unwrap().resharing.lost.get_mut(&NodeIndex(1)).unwrap().1.0 -= LOSS_REPORT_EVERY_MS;
            waited += 1;
        }
        nodes.settle(A_MOMENT, NO_LIVE_OF_1);
        waited
    });
    assert_eq!(intervals, [0, 1, 1, 1, 2, 4, 8]);
    assert!(epochs::may_report_loss(nodes.w.state(), NodeIndex(2)));
}

#[test]
fn the_failures_of_one_node_do_not_prolong_the_pause_of_another() {
    let mut nodes = Nodes::formed(5);
    nodes.restart(Seat(5));
    // Four failures mean a pause of 8 s. The attempts of node 1 keep the leader from ever being idle for that long.
    nodes.w.machine.state.as_mut().unwrap().resharing.failures = [(NodeIndex(1), 4), (NodeIndex(6), 4)].into();
    let plan = |seconds| nodes.plan_after(A_MOMENT, &[(NodeIndex(1), A_MOMENT), (NodeIndex(6), Duration::from_secs(seconds))].into());
    assert_eq!(plan(7), None);
    assert!(matches!(plan(8), Some(Command::Open(open)) if open.holders == [2, 3, 4, 6].map(NodeIndex)));
}

/// Nodes that are merely down do not lower the threshold.
#[test]
fn the_root_survives_every_number_of_holders_that_a_cluster_can_have() {
    for (t, n) in [(2, 3), (3, 4), (3, 5), (4, 7)] {
        let mut nodes = Nodes::formed(n);
        let public_key = epochs::active(nodes.w.state()).unwrap().public_key.clone();
        for holders in (t + 1..=n).flat_map(|fewer| [fewer, n]) {
            let next = Epoch(nodes.w.state().epoch.0 + 1);
            nodes.down = (1..=n - holders).map(Seat).collect();
            (0..2).for_each(|_| nodes.age_by_a_day());
            nodes.settle(A_MOMENT, HONEST);
            let (row, oldest) = (epochs::active(nodes.w.state()).unwrap(), epochs::oldest_kept(nodes.w.state()));
            assert_eq!((row.t, row.vks.len(), &row.public_key, oldest), (t, holders.into(), &public_key, next));
        }
    }
}

#[test]
fn a_leader_cannot_reshare_to_a_weaker_scheme() {
    let mut nodes = Nodes::formed(5);
    nodes.restart(Seat(5));
    let indices = |list: &[u16]| list.iter().copied().map(NodeIndex).collect::<Vec<_>>();
    let good = ceremony::opening(nodes.w.state(), CeremonyKind::Reshare, indices(&[1, 2, 3]), indices(&[1, 2, 3, 6]));
    for bad in [
        Open { t: 2, ..good.clone() },
        Open { holders: indices(&[1, 2, 3]), ..good.clone() },
        Open { holders: indices(&[1, 2, 5, 6]), ..good.clone() },
        Open { holders: indices(&[1, 2, 3, 0x8000]), ..good.clone() },
        Open { dealers: indices(&[1, 2, 6]), ..good.clone() },
        Open { new_epoch: Epoch(1), ..good.clone() },
        Open { what: CeremonyKind::Recovery, ..good.clone() },
        Open { what: CeremonyKind::Backup, new_epoch: Epoch(1), ..good.clone() },
    ] {
        assert_eq!(nodes.w.code(&Command::Open(bad.clone())), Some(RefusalCode::OutOfOrder), "{bad:?}");
    }
    assert_eq!(nodes.w.code(&Command::Open(good)), None);
}

fn attendance(holding: &[u16], awaiting_share: &[u16]) -> Attendance {
    let seats = |seats: &[u16]| seats.iter().copied().map(Seat).collect();
    Attendance { holding: seats(holding), awaiting_share: seats(awaiting_share) }
}

#[test]
fn a_repair_is_expected_only_with_t_dealers_that_the_state_knows() {
    let mut nodes = Nodes::formed(3);
    assert_eq!(attendance(&[1, 2], &[3]).repairable(nodes.w.state()), [Seat(3)].into(), "even before its Admit");
    assert_eq!(attendance(&[1], &[2, 3]).repairable(nodes.w.state()), [].into());
    nodes.restart(Seat(3));
    assert_eq!(attendance(&[1, 2, 3], &[]).margin(nodes.w.state()), Some(0), "seat 3 only claims to have a share");
    epochs::convict(nodes.w.machine.state.as_mut().unwrap(), NodeIndex(2));
    assert_eq!(attendance(&[1, 2], &[3]).repairable(nodes.w.state()), [Seat(3)].into(), "the planner would let node 2 deal");
}

#[test]
fn alarms_begin_and_end_with_their_cause() {
    let raised = |nodes: &Nodes, holding: &[u16]| -> Vec<Alarm> {
        Alarm::ALL.into_iter().filter(|alarm| alarm.is_raised(nodes.w.state(), &attendance(holding, &[]))).collect()
    };
    let mut nodes = Nodes::formed(3);
    assert_eq!(raised(&nodes, &[1, 2]), [Alarm::NoMargin]);
    for _ in 1..EPOCHS_KEPT_MAX {
        nodes.age_by_a_day();
        assert_eq!(raised(&nodes, &[1, 2, 3]), []);
        nodes.settle(A_MOMENT, NO_LIVE_OF_1);
        nodes.renew_to_the_same_keys();
    }
    (0..2).for_each(|_| nodes.age_by_a_day());
    assert_eq!(raised(&nodes, &[1, 2, 3]), [Alarm::OldSharesKept, Alarm::RefreshOverdue]);
    nodes.settle(A_MOMENT, HONEST);
    assert_eq!(raised(&nodes, &[1, 2, 3]), []);
}

#[test]
fn an_operators_request_causes_one_refresh_and_is_verified_in_a_snapshot() {
    let mut nodes = Nodes::formed(3);
    let request = nodes.w.action(ActionKind::Refresh, Object::Shares, 1u64.to_be_bytes().to_vec());
    assert_eq!(nodes.w.propose(request, 1), None);
    nodes.settle(A_MOMENT, HONEST);
    let (state, cluster_id) = (nodes.w.state(), &nodes.w.cluster_id);
    assert_eq!((state.epoch, state.genesis.k), (Epoch(2), 2));

    let context = provenance::Context { genesis: &state.genesis, cluster_id, clock_keys: &Default::default(), clocks_needed: 2 };
    let mut governance = state.governance.clone();
    assert_eq!(provenance::check(&governance, context), Ok(()));
    governance.proofs.get_mut(&Object::Shares).unwrap().approvals.clear();
    assert_eq!(provenance::check(&governance, context), Err(RefusalCode::NotEnoughApprovals));
}

#[test]
fn cached_runs_start_over_when_a_snapshot_brings_other_sources() {
    let mut nodes = Nodes::formed(3);
    nodes.age_by_a_day();
    nodes.settle(A_MOMENT, |_, kind, _| *kind != MessageKind::Ready);
    let (state, cluster_id) = (nodes.w.state(), &nodes.w.cluster_id);
    let real = state.attempt.as_ref().unwrap();
    let mut other = nodes.clone();
    other.settle(A_MOMENT, HONEST);
    let forged = AttemptRow { messages: Vec::new(), sources: Sources(other.w.state().roots.clone()), ..real.clone() };

    let mut runs = Runs::of(state, cluster_id, &forged).unwrap();
    let caught_up = runs.catch_up(&Replay::of(state, cluster_id, real).unwrap()).unwrap();
    assert_eq!(caught_up[0].1.stage(), Stage::AwaitingReady);
}
