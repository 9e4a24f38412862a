//! Tests of the count of unerased shares for each past epoch.

use dstack_protocol::upgrade::Format;

use super::*;
use crate::commands::old_shares::{self, ROWS_MAX};

impl Nodes {
    fn counting() -> Self {
        let mut nodes = Self::formed(3);
        nodes.w.machine.state.as_mut().unwrap().upgrade(Format::OLD_SHARES);
        nodes
    }

    /// Replaces the process of `seat`, which its host may have paused, and repairs the seat. Only the nodes at `erasing` report an erasure.
    fn replace(&mut self, seat: u16, erasing: &[u16]) {
        self.restart(Seat(seat));
        self.settle(A_MOMENT, HONEST);
        for index in erasing {
            let epoch = self.w.state().resharing.unerased[&NodeIndex(*index)];
            assert_eq!(self.w.code(&self.w.message(*index, MessageKind::Erased, [0; 32], epoch.0.to_be_bytes().to_vec())), None);
        }
    }

    fn alarm_and_count(&self) -> (bool, usize) {
        (Alarm::OldSharesSuffice.is_raised(self.w.state(), &Attendance::default()), old_shares::count_max(self.w.state()))
    }
}

#[test]
fn a_rolling_restart_leaves_no_row() {
    let mut nodes = Nodes::counting();
    nodes.replace(1, &[2, 3]);
    nodes.replace(2, &[3, 4]);
    assert_eq!(nodes.w.state().old_shares, BTreeMap::new());
}

#[test]
fn t_paused_holders_of_one_epoch_raise_an_alarm_that_outlasts_later_epochs() {
    let mut nodes = Nodes::counting();
    nodes.replace(1, &[3]);
    assert_eq!(nodes.alarm_and_count(), (false, 0), "node 2 has a minute to erase");
    nodes.replace(2, &[3, 4]);
    nodes.replace(3, &[4, 5]);
    assert_eq!(nodes.beacon(T0 + 61_000), None);
    assert_eq!(nodes.alarm_and_count(), (true, 2));
    assert!(nodes.w.state().old_shares.keys().eq(&[Epoch(1)]));

    let state = nodes.w.state();
    assert_eq!(State::from_bytes(&state.to_bytes()).unwrap().old_shares, state.old_shares);
}

#[test]
fn a_late_report_covers_all_earlier_epochs_and_ends_the_alarm() {
    let mut nodes = Nodes::counting();
    nodes.replace(3, &[1]);
    assert_eq!(nodes.beacon(T0 + 61_000), None);
    assert_eq!(nodes.alarm_and_count(), (true, 2));
    nodes.replace(3, &[1, 2]);
    assert_eq!(nodes.w.state().old_shares, BTreeMap::new());
}

#[test]
fn the_rows_are_bounded_and_end_with_their_generation() {
    let mut nodes = Nodes::counting();
    nodes.replace(1, &[]);
    let state = nodes.w.machine.state.as_mut().unwrap();
    let row = state.old_shares[&Epoch(1)].clone();
    for epoch in 2..100 {
        state.old_shares.insert(Epoch(epoch), row.clone());
        old_shares::prune(state);
    }
    assert!(state.old_shares.len() == ROWS_MAX && state.old_shares.contains_key(&Epoch(1)));

    state.roots = std::mem::take(&mut state.roots).into_iter().map(|((_, root), row)| ((Generation(1), root), row)).collect();
    old_shares::prune(state);
    assert_eq!(state.old_shares, BTreeMap::new());
}
