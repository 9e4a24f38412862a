//! One resharing from its switch on: `t` shares of one epoch always remain.
//!
//! One holder is faulty. Either it is Byzantine, reports a share that it does not have and gives none back; or its host empties its disk
//! at any moment. The host may also keep any holder from ever getting its new share.

use dstack_ledger::commands::epochs::is_safe_to_erase;
use stateright::{Checker as _, Model, Property};

const ROOT_SURVIVES: &str = "t shares of one epoch remain";
const ALL_ERASED: &str = "all old shares are erased";

struct Erasure {
    nodes: u16,
    may_erase: fn(usize, u16) -> bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Holder {
    has_old: bool,
    has_new: bool,
    has_reported: bool,
    fault: Option<Fault>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Fault {
    Byzantine,
    EmptiedDisk,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Action {
    Receive,
    ReportLive,
    Erase,
    Fail(Fault),
}

impl Erasure {
    fn t(&self) -> u16 {
        self.nodes / 2 + 1
    }
}

impl Model for Erasure {
    type State = Vec<Holder>;
    type Action = (usize, Action);

    fn init_states(&self) -> Vec<Self::State> {
        vec![vec![Holder { has_old: true, has_new: false, has_reported: false, fault: None }; self.nodes.into()]]
    }

    fn actions(&self, holders: &Self::State, actions: &mut Vec<Self::Action>) {
        let all = [Action::Receive, Action::ReportLive, Action::Erase, Action::Fail(Fault::Byzantine), Action::Fail(Fault::EmptiedDisk)];
        actions.extend((0..holders.len()).flat_map(|at| all.map(|action| (at, action))));
    }

    fn next_state(&self, before: &Self::State, (at, action): Self::Action) -> Option<Self::State> {
        let live = before.iter().filter(|holder| holder.has_reported).count();
        let mut holders = before.clone();
        let holder = holders.get_mut(at)?;
        match action {
            Action::Receive if holder.fault.is_none() => holder.has_new = true,
            Action::ReportLive if holder.has_new || holder.fault == Some(Fault::Byzantine) => holder.has_reported = true,
            Action::Erase if (self.may_erase)(live, self.t()) => holder.has_old = false,
            Action::Fail(fault) if before.iter().all(|holder| holder.fault.is_none()) => {
                *holder = Holder { has_old: false, has_new: false, fault: Some(fault), ..*holder };
            }
            _ => return None,
        }
        // The holders are interchangeable.
        holders.sort();
        Some(holders)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(ROOT_SURVIVES, |model: &Self, holders: &Self::State| {
                let old = holders.iter().filter(|holder| holder.has_old).count();
                let new = holders.iter().filter(|holder| holder.has_new).count();
                old.max(new) >= model.t().into()
            }),
            Property::sometimes(ALL_ERASED, |_, holders: &Self::State| holders.iter().all(|holder| !holder.has_old)),
        ]
    }
}

#[test]
fn t_shares_of_one_epoch_always_remain() {
    for nodes in [3, 5] {
        Erasure { nodes, may_erase: is_safe_to_erase }.checker().spawn_bfs().join().assert_properties();
    }
}

#[test]
fn an_erasure_after_t_reports_loses_the_root() {
    for nodes in [3, 5] {
        Erasure { nodes, may_erase: |live, t| live >= t.into() }.checker().spawn_bfs().join().assert_any_discovery(ROOT_SURVIVES);
    }
}
