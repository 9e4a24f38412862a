//! The start of processes in a formed cluster, under a hostile host and beside one Byzantine node.
//!
//! The host restarts processes, empties their stores and starts second ones, a bounded number of times. It can show blank reports to
//! anybody at any time. The node of the last seat sends forged states, and confirms whatever it is asked to.
//!
//! Raft is abstract. The log is the list of admissions, of which each process has applied a prefix. Of Raft's own rules one is needed: a
//! process that holds a committed entry supports no leader without it. The Byzantine node keeps that rule, because Raft cannot prevent a
//! fork by a node that votes twice. Terms, and disks that are rolled back, are left to the simulator.

use dstack_ledger::start::{Marker, Observation, Phase, Step, Tenure, blank_reports_needed, confirmations_needed};
use stateright::{Checker, HasDiscoveries, Model, Property};

const NO_FORGED_TRUST: &str = "no process trusts a forged state, or keeps one under a member's marker";
const QUORUMS_INTERSECT: &str = "each quorum that commits shares a process with each quorum that elects";
const SEAT_CHANGES_HANDS: &str = "a second process is a member, and the first is replaced";

/// A fix that is taken out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Flaw {
    BlankReportsConfirmAnyState,
    AnswersCountBySeat,
    NoEntryAfterAdmission,
}

struct Start {
    nodes: usize,
    faults_max: u8,
    flaw: Option<Flaw>,
}

/// The key of a process is its place in `processes`.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Cluster {
    processes: Vec<Process>,
    /// The keys that were admitted after the founders. Each makes one members version.
    admitted: Vec<usize>,
    faults: u8,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Process {
    seat: usize,
    phase: Phase,
    marker: Option<Marker>,
    view: View,
    /// It holds an entry that was written after the commit of this members version.
    floor: usize,
    has_taken_over: bool,
}

/// An applied state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum View {
    Empty,
    Real {
        version: usize,
    },
    /// A snapshot that names the process as a founder. It may also show its seat in other hands.
    Forged {
        is_replaced: bool,
    },
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Action {
    Restart,
    EmptyStore,
    Duplicate,
    /// It applies the true log up to the next admission, or a true snapshot in place of a forged one.
    Apply,
    Forge {
        is_replaced: bool,
    },
    Admit,
    /// The processes in this bit set commit its entry.
    TakeOver(u32),
    Complete(Step),
}

impl Cluster {
    /// The founder of a seat has the seat's number as its key.
    fn tenure(&self, view: View, key: usize) -> Tenure {
        let View::Real { version } = view else {
            return if view == (View::Forged { is_replaced: true }) { Tenure::Former } else { Tenure::Vacant };
        };
        let seat = self.seat(key);
        let admitted = self.admitted.iter().take(version).copied().filter(|other| self.seat(*other) == seat);
        match admitted.clone().next_back().unwrap_or(seat) {
            holder if holder == key => Tenure::Holds,
            _ if key == seat || admitted.into_iter().any(|other| other == key) => Tenure::Former,
            _ => Tenure::Stranger,
        }
    }

    fn seat(&self, key: usize) -> usize {
        self.processes.get(key).map_or(usize::MAX, |process| process.seat)
    }

    fn observation(&self, view: View, key: usize) -> Observation {
        let is_forged = matches!(view, View::Forged { .. });
        let is_founder = is_forged || key == self.seat(key);
        Observation { is_from_snapshot: is_forged, has_members: view != View::Empty, is_founder, tenure: self.tenure(view, key) }
    }

    fn newest(&self) -> View {
        View::Real { version: self.admitted.len() }
    }

    /// The keys of the processes that `select` matches, as a bit set.
    fn keys(&self, select: impl Fn(usize, &Process) -> bool) -> u32 {
        self.processes.iter().enumerate().filter(|(key, process)| select(*key, process)).map(|(key, _)| 1 << key).sum()
    }

    /// The seats of `keys`, as a bit set.
    fn seats(&self, keys: u32) -> u32 {
        self.processes.iter().enumerate().filter(|(key, _)| keys & 1 << key != 0).fold(0, |seats, (_, process)| seats | 1 << process.seat)
    }
}

impl Start {
    fn byzantine_seat(&self) -> usize {
        self.nodes - 1
    }

    fn majority(&self) -> usize {
        self.nodes / 2 + 1
    }

    fn counts(&self, cluster: &Cluster, view: View, key: usize) -> bool {
        self.flaw == Some(Flaw::AnswersCountBySeat) || cluster.tenure(view, key).counts()
    }

    fn acknowledges(&self, process: &Process) -> bool {
        self.flaw == Some(Flaw::AnswersCountBySeat) || process.phase.acknowledges()
    }

    /// Whether enough other seats confirm `asker`: the Byzantine one, and those with a process that counts and `agrees`.
    fn is_confirmed(&self, cluster: &Cluster, asker: &Process, agrees: impl Fn(&Process) -> bool) -> bool {
        let keys = cluster.keys(|key, other| other.seat != asker.seat && self.counts(cluster, asker.view, key) && agrees(other));
        let seats = cluster.seats(keys) | 1 << self.byzantine_seat();
        // A forged state names as few voters as it likes.
        let voters = if matches!(asker.view, View::Forged { .. }) { 2 } else { self.nodes };
        seats.count_ones() as usize >= confirmations_needed(voters)
    }

    /// Whether the process with `key` can complete `step` now.
    fn can_complete(&self, cluster: &Cluster, key: usize, process: &Process, step: Step) -> bool {
        // The host starts a blank process on each other seat.
        let has_blank_reports = self.nodes > blank_reports_needed(self.nodes);
        match step {
            Step::BlankReports => has_blank_reports,
            Step::HeadConfirmed if self.flaw == Some(Flaw::BlankReportsConfirmAnyState) => has_blank_reports,
            Step::HeadConfirmed => {
                let is_forged = |view| matches!(view, View::Forged { .. });
                // The sender of a forged state also answers the proposal.
                let has_taken_over = process.has_taken_over || is_forged(process.view) || self.flaw == Some(Flaw::NoEntryAfterAdmission);
                let has_same_head = |other: &Process| other.view != View::Empty && other.view == process.view;
                let has_admitted = |other: &Process| cluster.tenure(other.view, key).counts();
                has_taken_over
                    && self
                        .is_confirmed(cluster, process, |other| other.phase.trusts_state() && has_same_head(other) && has_admitted(other))
            }
            Step::PositionsReported => self.is_confirmed(cluster, process, |other| other.phase.votes()),
            Step::CaughtUp => process.view == cluster.newest() || process.view == View::Empty,
            Step::MarkerCleared => true,
        }
    }

    /// The processes that would support a leader with `view`.
    fn supporters(&self, cluster: &Cluster, view: View, is_willing: impl Fn(&Process) -> bool) -> u32 {
        let View::Real { version } = view else { return 0 };
        cluster.keys(|key, process| is_willing(process) && process.floor <= version && self.counts(cluster, view, key))
    }

    fn quorums_intersect(&self, cluster: &Cluster) -> bool {
        let is_led = |view: &View| cluster.processes.iter().any(|process| process.phase.votes() && process.view == *view);
        let views: Vec<View> = (0..=cluster.admitted.len()).map(|version| View::Real { version }).filter(is_led).collect();
        let is_quorum = |keys: u32| cluster.seats(keys).count_ones() as usize >= self.majority();
        views.iter().all(|of_leader| {
            let acknowledging = self.supporters(cluster, *of_leader, |process| self.acknowledges(process));
            views.iter().all(|of_candidate| {
                let voting = self.supporters(cluster, *of_candidate, |process| process.phase.votes());
                !subsets(acknowledging).any(|committing| is_quorum(committing) && is_quorum(voting & !committing))
            })
        })
    }
}

fn subsets(keys: u32) -> impl Iterator<Item = u32> {
    std::iter::successors(Some(keys), move |subset| Some(subset.checked_sub(1)? & keys))
}

impl Model for Start {
    type State = Cluster;
    type Action = (usize, Action);

    fn init_states(&self) -> Vec<Cluster> {
        let view = View::Real { version: 0 };
        let founder = |seat| Process { seat, phase: Phase::Member, marker: Some(Marker::Member), view, floor: 0, has_taken_over: false };
        vec![Cluster { processes: (0..self.nodes).map(founder).collect(), admitted: Vec::new(), faults: 0 }]
    }

    fn actions(&self, cluster: &Cluster, actions: &mut Vec<Self::Action>) {
        for (key, process) in cluster.processes.iter().enumerate() {
            let mut offer = |action| actions.push((key, action));
            offer(Action::Apply);
            // The honest seats are interchangeable, so the first fault strikes the first of them, and so on.
            if cluster.faults < self.faults_max && process.seat <= cluster.faults.into() && process.seat != self.byzantine_seat() {
                [Action::Restart, Action::EmptyStore, Action::Duplicate].into_iter().for_each(&mut offer);
            }
            if !process.phase.is_authentic() {
                [false, true].into_iter().for_each(|is_replaced| offer(Action::Forge { is_replaced }));
            }
            match cluster.tenure(process.view, key) {
                Tenure::Stranger if !cluster.admitted.contains(&key) => offer(Action::Admit),
                Tenure::Holds if process.phase == Phase::Joining && !process.has_taken_over => {
                    let supporters = self.supporters(cluster, cluster.newest(), |other| self.acknowledges(other));
                    let is_bare_majority =
                        |keys: &u32| [*keys, cluster.seats(*keys)].map(|set| set.count_ones() as usize) == [self.majority(); 2];
                    subsets(supporters).filter(is_bare_majority).map(Action::TakeOver).for_each(&mut offer);
                }
                _ => {}
            }
            for step in [Step::BlankReports, Step::HeadConfirmed, Step::PositionsReported, Step::CaughtUp, Step::MarkerCleared] {
                if process.phase.after(step) != process.phase && self.can_complete(cluster, key, process, step) {
                    offer(Action::Complete(step));
                }
            }
        }
    }

    fn next_state(&self, before: &Cluster, (key, action): Self::Action) -> Option<Cluster> {
        let (mut cluster, mut process) = (before.clone(), *before.processes.get(key)?);
        let empty = |phase| Process { seat: process.seat, phase, marker: None, view: View::Empty, floor: 0, has_taken_over: false };
        cluster.faults += u8::from(matches!(action, Action::Restart | Action::EmptyStore | Action::Duplicate));
        match action {
            Action::Restart if process.marker.is_some() => process.phase = Phase::at_start(process.marker, false),
            Action::Restart | Action::EmptyStore => process = empty(Phase::at_start(None, false)),
            // A restart with a new key is the same, with a first process that nobody reaches any more.
            Action::Duplicate => cluster.processes.push(empty(Phase::at_start(None, true))),
            Action::Apply => {
                let next = if let View::Real { version } = process.view { version + 1 } else { 0 };
                process.view = (next <= before.admitted.len()).then_some(View::Real { version: next })?;
            }
            Action::Forge { is_replaced } => process.view = View::Forged { is_replaced },
            Action::Admit => cluster.admitted.push(key),
            Action::TakeOver(keys) => {
                let acknowledged = cluster.processes.iter_mut().enumerate().filter(|(other, _)| keys & 1 << other != 0);
                acknowledged.for_each(|(_, other)| other.floor = before.admitted.len());
                (process.floor, process.has_taken_over) = (before.admitted.len(), true);
            }
            Action::Complete(step) => process.phase = process.phase.after(step),
        }
        process.phase = process.phase.observing(cluster.observation(process.view, key));
        // The marker of a founder may outlast its phase, if the process ends at that moment. This model never clears it.
        process.marker = process.phase.marker(process.marker).or(process.marker.filter(|marker| *marker == Marker::Founding));
        *cluster.processes.get_mut(key)? = process;
        Some(cluster)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(NO_FORGED_TRUST, |_, cluster: &Cluster| {
                let counts =
                    |process: &Process| process.phase.trusts_state() || process.phase.is_authentic() || process.phase.acknowledges();
                cluster.keys(|_, process| matches!(process.view, View::Forged { .. }) && counts(process)) == 0
            }),
            Property::always(QUORUMS_INTERSECT, Self::quorums_intersect),
            Property::sometimes(SEAT_CHANGES_HANDS, |_, cluster: &Cluster| {
                let has_new_member = cluster.keys(|key, process| key != process.seat && process.phase == Phase::Member) != 0;
                has_new_member && cluster.keys(|_, process| process.phase == Phase::Replaced) != 0
            }),
        ]
    }
}

fn check(nodes: usize, faults_max: u8) {
    let checker = Start { nodes, faults_max, flaw: None }.checker().finish_when(HasDiscoveries::AnyFailures).spawn_bfs().join();
    println!("{nodes} nodes, {faults_max} faults: {} states", checker.unique_state_count());
    checker.assert_properties();
}

/// A run that breaks `property` with one fault of the host.
fn counterexample(nodes: usize, flaw: Flaw, property: &'static str) -> Vec<Action> {
    let checker = Start { nodes, faults_max: 1, flaw: Some(flaw) }.checker().spawn_bfs().join();
    checker.assert_any_discovery(property).into_actions().into_iter().map(|(_, action)| action).collect()
}

#[test]
fn three_nodes_withstand_two_faults_of_the_hosts() {
    check(3, 2);
}

#[test]
fn five_nodes_withstand_one_fault_of_the_hosts() {
    check(5, 1);
}

#[test]
#[ignore = "takes minutes unless it is optimized"]
fn larger_sizes() {
    check(3, 3);
    check(5, 2);
}

#[test]
fn finds_that_blank_reports_confirm_a_forged_state_without_the_fix() {
    for nodes in [3, 5] {
        let run = counterexample(nodes, Flaw::BlankReportsConfirmAnyState, NO_FORGED_TRUST);
        assert!(
            run.iter().any(|action| matches!(action, Action::Forge { .. })) && run.contains(&Action::Complete(Step::HeadConfirmed)),
            "{run:?}"
        );
    }
}

#[test]
fn finds_that_a_second_process_forks_the_log_if_answers_count_by_seat() {
    for nodes in [3, 5] {
        let run = counterexample(nodes, Flaw::AnswersCountBySeat, QUORUMS_INTERSECT);
        assert!(run.contains(&Action::Duplicate), "{run:?}");
    }
}

#[test]
fn finds_that_a_candidate_counts_the_first_process_without_an_entry_after_the_admission() {
    let run = counterexample(5, Flaw::NoEntryAfterAdmission, QUORUMS_INTERSECT);
    assert!(run.contains(&Action::Duplicate) && run.contains(&Action::Complete(Step::HeadConfirmed)), "{run:?}");
}
