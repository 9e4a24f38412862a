//! The rules that evaluate reported positions.

use super::*;

fn at(record_state: RecordState, highest_term: u64, last_index: Option<u64>) -> Position {
    Position {
        record_state,
        highest_term,
        last_index,
        followed: (highest_term, 1),
        last_leader: (1, 1),
        voters: Vec::new(),
        committed_index: None,
    }
}

fn allowed(terms_to: u64, until_index: u64) -> Option<Abstention> {
    Some(Abstention { terms_to, until_index })
}

/// The poll of seat 1, with reports of the seats from 2 on.
fn poll(voters: u16, answers: &[&Position]) -> Poll {
    let reports = (2..).map(Seat).zip(answers.iter().copied().cloned()).collect();
    Poll { seat: Seat(1), own: None, electorate: Electorate::fixed((1..=voters).map(Seat)), reports, strangers: BTreeSet::new() }
}

fn check(first_run: bool, voters: u16, answers: &[&Position]) -> Option<Abstention> {
    let poll = poll(voters, answers);
    poll.conclude_blank().filter(|_| first_run).or_else(|| poll.conclude()).map(|confirmation| confirmation.abstention)
}

fn floor_index(poll: &Poll, has_consent: bool, doubted: usize) -> Option<u64> {
    poll.floor(has_consent, doubted).map(|floor| floor.log.map_or(0, |log| log.index))
}

#[test]
fn takes_the_highest_of_enough_confirmed_answers() {
    let (low, high) = (&at(RecordState::Confirmed, 4, Some(90)), &at(RecordState::Confirmed, 3, Some(100)));
    assert_eq!(check(false, 3, &[low, high]), allowed(4, 100));
    assert_eq!(check(false, 3, &[high]), None, "the other may have more");
    assert_eq!(check(false, 5, &[low, high]), None);
    assert_eq!(check(false, 5, &[low, high, low]), allowed(4, 100));
    assert_eq!(check(false, 7, &[low, high, low]), None);
    assert_eq!(check(false, 4, &[low, high]), allowed(4, 100));
}

#[test]
fn reports_of_unconfirmed_nodes_do_not_count() {
    let (lost, kept) = (&at(RecordState::Unconfirmed, 0, None), &at(RecordState::Confirmed, 4, Some(90)));
    assert_eq!(check(false, 3, &[lost, kept]), None);
    assert_eq!(check(true, 3, &[lost, kept]), None);
    assert_eq!(check(false, 3, &[lost, lost]), None);
    assert_eq!(check(true, 3, &[lost, lost]), None, "two of three lost their disks: what they acknowledged is not known");
    assert_eq!(check(true, 5, &[lost, kept, kept, kept]), allowed(4, 90));
}

#[test]
fn a_cluster_forms_when_enough_nodes_never_took_part() {
    let (new, begun) = (&at(RecordState::FirstRun, 0, None), &at(RecordState::Confirmed, 1, Some(0)));
    assert!(poll(3, &[new, new]).conclude_blank().is_some());
    assert_eq!(check(true, 3, &[new]), None, "that nobody has a log would be one node's word");
    assert_eq!(check(true, 3, &[begun, new]), allowed(1, 0), "one that was quicker stands already");
    assert_eq!(check(true, 5, &[new, new]), None);
    assert_eq!(check(true, 1, &[]), allowed(0, 0));
    // No cluster is formed if any node has a log, or if this node took part before.
    assert_eq!(check(true, 3, &[new, &at(RecordState::Confirmed, 2, Some(7))]), None);
    assert_eq!(check(false, 3, &[new, new]), None, "all others are new: this node's cluster is gone");
}

#[test]
fn m10_one_answer_cannot_name_a_position_that_no_log_reaches() {
    let (honest, liar) = (&at(RecordState::Confirmed, 4, Some(90)), &at(RecordState::Confirmed, u64::MAX, Some(u64::MAX)));
    let abstention = check(false, 3, &[honest, liar]);
    let never = abstention.is_some_and(|abstention| abstention.until_index == u64::MAX || abstention.terms_to == u64::MAX);
    assert!(!never, "no vote in any term, nor before an index that is never applied: {abstention:?}");
}

#[test]
fn after_a_full_stop_one_disk_may_be_old_or_empty() {
    let (old, new) = (&at(RecordState::Restarted, 2, Some(40)), &at(RecordState::Restarted, 4, Some(90)));
    let (running, empty) = (&at(RecordState::Confirmed, 4, Some(90)), &at(RecordState::Unconfirmed, 0, None));
    let floor = |voters, answers: &[&Position]| floor_index(&poll(voters, answers), false, 0);
    assert_eq!(floor(1, &[]), Some(0));
    assert_eq!(floor(3, &[old, new]), Some(90));
    assert_eq!(floor(3, &[new, empty]), Some(90));
    assert_eq!(floor(3, &[new]), None, "the third may have what an old disk lacks");
    assert_eq!(floor(3, &[running]), None, "this node's own disk may be the old one");
    assert_eq!(floor(3, &[empty, empty]), None);
    assert_eq!(floor(5, &[new, new]), None);
    assert_eq!(floor(5, &[new, old, new]), Some(90));
    assert_eq!(floor(5, &[new, empty, empty]), None);
}

#[test]
fn with_the_consent_of_operators_a_majority_with_records_suffices() {
    let (kept, empty) = (&at(RecordState::Restarted, 4, Some(90)), &at(RecordState::Unconfirmed, 0, None));
    assert_eq!(floor_index(&poll(3, &[kept]), true, 0), Some(90));
    assert_eq!(floor_index(&poll(3, &[empty]), true, 0), None);
    assert_eq!(floor_index(&poll(5, &[kept]), true, 0), None);
}

#[test]
fn the_report_of_an_unknown_key_counts_as_an_empty_disk_but_its_log_is_respected() {
    let (short, long) = (&at(RecordState::Confirmed, 4, Some(40)), &at(RecordState::Confirmed, 4, Some(90)));
    let with_strangers = |seats: &[u16]| Poll { strangers: seats.iter().copied().map(Seat).collect(), ..poll(3, &[short, long]) };
    assert_eq!(with_strangers(&[3]).conclude(), None);
    assert_eq!(floor_index(&with_strangers(&[3]), false, 0), Some(90));
    assert_eq!(floor_index(&with_strangers(&[2, 3]), false, 0), None);
    assert_eq!(floor_index(&with_strangers(&[2, 3]), true, 0), Some(90));
}

#[test]
fn a_doubted_log_is_left_out_only_if_the_others_suffice() {
    let (honest, liar) = (&at(RecordState::Restarted, 4, Some(90)), &at(RecordState::Restarted, 4, Some(9000)));
    assert_eq!(floor_index(&poll(5, &[honest, honest, honest, liar]), false, 0), Some(9000));
    assert_eq!(floor_index(&poll(5, &[honest, honest, honest, liar]), false, 3), Some(90));
    assert_eq!(floor_index(&poll(3, &[honest, liar]), false, 3), Some(9000));
    assert_eq!(floor_index(&poll(3, &[honest, liar]), true, 1), Some(90));
}

#[test]
fn the_reports_must_suffice_for_each_set_of_the_newest_configuration() {
    let among = |sets: &[&[u16]]| Position {
        voters: sets.iter().map(|set| set.iter().copied().collect()).collect(),
        ..at(RecordState::Confirmed, 4, Some(90))
    };
    let concludes = |report: &Position, count: usize| {
        let mut poll = poll(3, &vec![report; count]);
        poll.electorate.is_fixed = false;
        poll.conclude().is_some()
    };
    assert!(concludes(&among(&[&[1, 2, 3]]), 2));
    assert!(!concludes(&among(&[&[1, 2, 3, 4, 5]]), 2));
    assert!(!concludes(&among(&[&[1, 2, 3], &[1, 2, 3, 4, 5]]), 2));
    assert!(concludes(&among(&[&[1, 2, 3], &[1, 2, 3, 4, 5]]), 3));
    assert!(!concludes(&among(&[&[1, 2]]), 1), "one liar names itself and its victim");
    assert!(!concludes(&among(&[&[1, 7, 8]]), 2), "learners confirm nothing");
}
