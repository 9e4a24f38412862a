//! Stories of forged appends and votes, each with the refusal that it must meet. See [`super::forger`] for the setting.

use dstack_protocol::{Seat, Wire as _};
use dstack_raft::{Abstention, Refused, RpcKind, Voting};

use super::forger::{Forger, PATIENCE_MS, append, ballot, deliver, leading, node, on_raft, status};
use super::opening::{A, B, C};
use crate::clients::marker;
use crate::executor::{sleep, until};
use crate::faults::{impair, lose, lose_disk};
use crate::injection::{Effect, Impairment, inject};
use crate::random::between;
use crate::system;
use crate::wire::{self, Append, AppendResponse, LogId, Route, SnapshotChunk, Transfer, Vote, VoteRequest, VoteResponse};
use crate::world::World;

pub(super) async fn rpcs_in_another_name_are_refused(world: World) {
    let forger = Forger::new(world).await;
    let refusal = |kind| Err(Refused::NotThePeer { kind, claimed: A.0.into(), peer: C.0 });
    let stolen = Vote { term: forger.term, seat: A.0, committed: true };

    assert_eq!(forger.send(RpcKind::Append, &append(stolen, None, vec![])).await, refusal(RpcKind::Append));
    let request = VoteRequest { vote: Vote { term: forger.term + 1, seat: A.0, committed: false }, last: None, transfer: false };
    for kind in [RpcKind::Vote, RpcKind::PreVote] {
        assert_eq!(forger.send(kind, &request).await, refusal(kind));
    }
    let transfer = Transfer { from: stolen, to: B.0, last: None };
    assert_eq!(forger.send(RpcKind::TransferLeader, &transfer).await, refusal(RpcKind::TransferLeader));
    let chunk = SnapshotChunk::whole(stolen, forger.honest_entry(1).snapshot_meta(3), vec![0]);
    assert_eq!(forger.send(RpcKind::Snapshot, &chunk).await, refusal(RpcKind::Snapshot));
    forger.still_works().await;
}

pub(super) async fn impossible_and_oversized_rpcs_are_refused(world: World) {
    let forger = Forger::new(world).await;
    for kind in RpcKind::ALL {
        let send = |body| deliver(world, C, B, kind, body);
        assert!(matches!(send(vec![]).await, Err(Refused::Malformed(_))), "{kind}");
        assert!(matches!(send(vec![1, 0xff, 0xff, 0xff]).await, Err(Refused::Malformed(_))), "{kind}");
        assert!(matches!(send(vec![1; kind.request_bytes_max() + 1]).await, Err(Refused::TooLarge { .. })), "{kind}");
    }
    assert!(matches!(forger.stand(B, u64::MAX).await, Err(Refused::TermTooFar { .. })));

    let vote = leading(forger.term + 1);
    let already_elected = VoteRequest { vote, last: None, transfer: false };
    assert!(matches!(forger.send(RpcKind::Vote, &already_elected).await, Err(Refused::Impossible { .. })));
    let of_a_candidate = append(Vote { committed: false, ..vote }, None, vec![]);
    assert!(matches!(forger.send(RpcKind::Append, &of_a_candidate).await, Err(Refused::Impossible { .. })));
    let with_a_gap = append(vote, None, vec![vote.entry_id(0).blank(), vote.entry_id(2).blank()]);
    assert!(matches!(forger.send(RpcKind::Append, &with_a_gap).await, Err(Refused::Impossible { .. })));
    forger.still_works().await;
}

/// The append names a leader that never existed as the author of an applied entry. The victim once took that for a fork.
pub(super) async fn k3_one_unproven_append_does_not_stop_a_node(world: World) {
    let forger = Forger::new(world).await;
    let vote = leading(forger.term + 1);
    let prev = vote.entry_id(forger.victim().applied_index.unwrap());

    let answer = forger.send(RpcKind::Append, &append(vote, Some(prev), vec![])).await;
    assert_eq!(forger.victim().fork, None, "it answered {answer:?}");
    forger.still_works().await;
}

pub(super) async fn leader_that_contradicts_an_applied_entry_is_cut_off(world: World) {
    let mut forger = Forger::new(world).await;
    let usurper = forger.elected().await;
    let (applied, state) = (forger.victim().applied_index.unwrap(), node(world, B).read(|state| state.root()));
    let rewrite = append(usurper, Some(forger.honest_entry(applied - 1)), vec![usurper.entry_id(applied).entry(&marker().encode())]);

    let Err(Refused::Contradicted(seen)) = forger.send(RpcKind::Append, &rewrite).await else { panic!("no contradiction was seen") };
    assert_eq!((seen.index, seen.ours, seen.theirs, seen.leader), (applied, forger.term, usurper.term, C.0.into()));
    assert_eq!(forger.victim().contradicted, Some(seen));
    assert_eq!(node(world, B).read(|state| state.root()), state);

    // It is now banned as a leader and as a candidate. One peer's claim stops nobody, so the other two go on.
    assert!(matches!(forger.send(RpcKind::Append, &rewrite).await, Err(Refused::CutOff { .. })));
    assert!(matches!(deliver(world, C, B, RpcKind::Vote, vec![]).await, Err(Refused::CutOff { .. })));
    let _down = inject("kill", &[C], Effect::Down);
    forger.goes_on().await;
}

pub(super) async fn a_leader_that_nobody_elected_is_not_followed(world: World) {
    let forger = Forger::new(world).await;
    let usurper = leading(forger.term + 1);
    let refusal = Err(Refused::Unelected { leader: C.0.into(), term: usurper.term, behind: 1 });
    let prev = forger.honest_entry(forger.victim().last_index.unwrap());
    let next = usurper.entry_id(prev.index + 1);

    let request = Append { commit: Some(next), ..append(usurper, Some(prev), vec![next.entry(&marker().encode())]) };
    assert_eq!(forger.send(RpcKind::Append, &request).await, refusal);
    let snapshot = SnapshotChunk::whole(usurper, usurper.entry_id(prev.index + 100).snapshot_meta(world.plan.nodes), vec![0]);
    assert_eq!(forger.send(RpcKind::Snapshot, &snapshot).await, refusal);
    assert_eq!(forger.victim().leadership.term, forger.term, "its term was taken");
    forger.still_works().await;
}

pub(super) async fn one_vote_of_five_elects_no_leader(world: World) {
    a_leader_that_nobody_elected_is_not_followed(world).await;

    let mut forger = Forger::new(world).await;
    let usurper = forger.elected().await;
    forger.heal();
    let refused = forger.send(RpcKind::Append, &append(usurper, None, vec![])).await;
    assert_eq!(refused, Err(Refused::Unelected { leader: C.0.into(), term: usurper.term, behind: 2 }));
    forger.goes_on().await;
}

pub(super) async fn earlier_leader_hears_of_its_successor_whatever_its_log_holds(world: World) {
    let forger = Forger::new(world).await;
    let (earlier, applied) = (leading(forger.term - 1), forger.victim().applied_index.unwrap());
    for index in [1, applied, applied + 5] {
        let answer = forger.send(RpcKind::Append, &append(earlier, Some(earlier.entry_id(index)), vec![])).await.unwrap();
        let AppendResponse::HigherVote(newer) = wire::decode(&answer) else { panic!("the logs were compared before the votes") };
        assert_eq!(newer.term, forger.term);
    }
    assert_eq!(forger.victim().contradicted, None);
    forger.still_works().await;
}

pub(super) async fn a_claimed_position_that_no_log_reaches_keeps_nobody_from_voting(world: World) {
    let mut forger = Forger::new(world).await;
    lose_disk(world, B, false).await;
    until(PATIENCE_MS, || world.takes_part(B).then_some(())).await.unwrap();

    // This is what the victim concludes if one peer reports a plausible but false position.
    let abstention = Abstention { terms_to: forger.term + 1000, until_index: 1_000_000 };
    on_raft(world, B, async move |raft| raft.vote_again(abstention)).await;
    assert_eq!(forger.victim().voting, Voting::CatchingUp { until_index: 1_000_000 });
    until(PATIENCE_MS, || (forger.victim().voting == Voting::Votes).then_some(())).await.expect("the claim stays");

    // Its vote counts again, also in the terms that were claimed.
    let _down = inject("kill", &[A], Effect::Down);
    forger.goes_on().await;
    assert!(forger.victim().voted_term < forger.term + 1000);
}

pub(super) async fn leader_commits_nothing_that_it_did_not_send(world: World) {
    let mut forger = Forger::new(world).await;
    let usurper = forger.elected_to_fork().await;
    let last = forger.victim().last_index.unwrap();
    for seat in [C.0, 0] {
        let request = append(usurper, Some(forger.honest_entry(last)), vec![usurper.entry_id(last + 1).blank()]);
        let commit = Some(LogId { term: usurper.term, seat, index: 1 << 40 });
        forger.send(RpcKind::Append, &Append { commit, ..request }).await.unwrap();
    }
    assert!(committed(world).await.index <= last + 1);

    // The victim has applied the usurper's entry, so it would ban a leader without it.
    [A, C].into_iter().for_each(|seat| node(world, seat).member.raft.stand_no_more());
    forger.goes_on().await;
}

pub(super) async fn candidate_ends_no_lease_by_its_own_claim(world: World) {
    let forger = Forger::new(world).await;
    let request = VoteRequest { transfer: true, ..ballot(forger.term + 1) };
    let is_granted = async || wire::decode::<VoteResponse>(&forger.send(RpcKind::Vote, &request).await.unwrap()).granted;
    assert!(!is_granted().await);

    // A handover counts only if the leader announces it.
    forger.send(RpcKind::TransferLeader, &Transfer { from: leading(forger.term + 1), to: C.0, last: None }).await.unwrap();
    assert!(!is_granted().await);
    forger.still_works().await;
}

pub(super) async fn configuration_of_voters_without_a_seat_is_refused(world: World) {
    let mut forger = Forger::new(world).await;
    let usurper = forger.elected_to_fork().await;
    let prev = forger.honest_entry(forger.victim().last_index.unwrap());
    let id = |offset| usurper.entry_id(prev.index + offset);
    let own_voters = |offset| id(offset).configuration(&[C, Seat(77)]);
    let send = async |prev, entries| {
        let answer = forger.send(RpcKind::Append, &append(usurper, Some(prev), entries)).await;
        answer.map(|bytes| wire::decode::<AppendResponse>(&bytes))
    };

    // The entries before the configuration are accepted, because they may admit its voters.
    assert_eq!(send(prev, vec![id(1).blank(), own_voters(2)]).await, Ok(AppendResponse::Partial(Some(id(1)))));
    // For the same reason, a leader that probes for the end of this log gets its conflict.
    assert_eq!(send(id(8), vec![own_voters(9)]).await, Ok(AppendResponse::Conflict));
    assert_eq!(send(id(1), vec![own_voters(2)]).await, Err(Refused::Voters { seats: vec![1, 2, 77] }));
    assert_eq!(forger.victim().voters, [A, B, C].into());
}

pub(super) async fn m10_no_series_of_terms_puts_a_node_out_of_the_reach_of_the_others(world: World) {
    let mut forger = Forger::new(world).await;
    forger.elected().await;
    for term in [1 << 32, 2 << 32, system::now().0] {
        assert_eq!(forger.stand(B, term).await, Ok(true));
    }
    assert!(matches!(forger.stand(B, system::now().0 + 3_600_000).await, Err(Refused::TermTooFar { .. })));
    let down = inject("kill", &[C], Effect::Down);
    forger.goes_on().await;

    // A node that starts at term 0 follows too.
    lose_disk(world, C, false).await;
    drop(down);
    until(PATIENCE_MS, || world.takes_part(C).then_some(())).await.unwrap();
    forger.goes_on().await;
}

pub(super) async fn m10_a_member_cannot_restart_every_election(world: World) {
    let forger = Forger::new(world).await;
    // C refuses each candidate with a higher term, and takes part in nothing else.
    let _silent = lose(world, |request| {
        request.from == C || (request.to == C && !matches!(request.route, Route::Raft(RpcKind::Vote | RpcKind::PreVote)))
    });
    let _refusing = inject(
        "higher terms",
        &[C],
        Effect::Responses(Box::new(|request, response| {
            if matches!(request.route, Route::Raft(RpcKind::Vote | RpcKind::PreVote)) {
                let vote = ballot(wire::decode::<Vote>(&request.body).term + 1).vote;
                *response = Ok(wire::encode(&VoteResponse { vote, granted: false, last: None }));
            }
        })),
    );
    let apart = impair("cut", &[A], vec![B], Impairment::Lose(100));
    for voter in [A, B] {
        forger.win_vote(voter, status(world, voter).voted_term + 1).await;
    }
    drop(apart);

    // Its refusals arrive before the other node's answers. It also stands for election without end, and never leads.
    let _slow = impair("distance", &[A], vec![B], Impairment::Distance(20));
    let disrupt = async {
        for voter in [A, B].into_iter().cycle() {
            let _granted_or_not = forger.stand(voter, status(world, voter).voted_term + 1).await;
            sleep(50).await;
        }
    };
    let common_leader = || {
        let [one, other] = [A, B].map(|seat| status(world, seat).leadership);
        (one.term == other.term && one.leader == other.leader && (one.is_leader || other.is_leader)).then_some(())
    };
    tokio::select! {
        biased;
        found = until(PATIENCE_MS, common_leader) => found.expect("no leader was elected"),
        () = disrupt => unreachable!(),
    }
}

pub(super) async fn k3_a_vote_that_a_peer_only_reports_elects_nobody(world: World) {
    // C ranks above A, so it can name a newer vote even in the leader's own term.
    for terms_ahead in [0, 5] {
        let mut forger = Forger::new(world).await;
        let claimed = leading(forger.term + terms_ahead);
        let report = Effect::Responses(Box::new(move |request, response| {
            if request.route == Route::Raft(RpcKind::Append) {
                *response = Ok(wire::encode(&AppendResponse::HigherVote(claimed)));
            }
        }));
        let faults = (lose(world, |request| request.from != A || request.to != C), inject("reported vote", &[C], report));
        until(PATIENCE_MS, || (!status(world, A).leadership.is_leader).then_some(())).await.expect("the leader stays");

        let refused = deliver(world, C, A, RpcKind::Append, wire::encode(&append(claimed, None, vec![]))).await;
        assert_eq!(refused, Err(Refused::Unelected { leader: C.0.into(), term: claimed.term, behind: 1 }));
        drop(faults);
        forger.goes_on().await;
        // After such a report a leader ignores the peer's next ones for a while.
        sleep(PATIENCE_MS).await;
    }
}

pub(super) async fn k3_an_append_that_is_rejected_commits_nothing(world: World) {
    let mut forger = Forger::new(world).await;
    let usurper = forger.elected_to_fork().await;
    let last = forger.honest_entry(forger.victim().last_index.unwrap());
    forger.send(RpcKind::Append, &append(usurper, Some(last), vec![usurper.entry_id(last.index + 1).blank()])).await.unwrap();

    for invented in [1, 5].map(|offset| Some(forger.honest_entry(last.index + offset))) {
        let _conflict_or_refusal = forger.send(RpcKind::Append, &Append { commit: invented, ..append(usurper, invented, vec![]) }).await;
        assert_eq!(committed(world).await, last);
    }
}

/// Well-formed appends with arbitrary positions near the end of the log. None may break one of openraft's own assertions.
pub(super) async fn k3_no_series_of_appends_stops_a_follower(world: World) {
    let mut forger = Forger::new(world).await;
    let mut leaders = vec![Vote { term: forger.term, seat: A.0, committed: true }, forger.elected_to_fork().await];
    let first = committed(world).await.index;
    for step in 1..=4000 {
        if step % 500 == 0 {
            let term = forger.victim().voted_term + 1;
            forger.win_vote(B, term).await;
            leaders.push(leading(term));
        }
        let request = append_near(committed(world).await.index, &leaders);
        let _any_answer = forger.send(RpcKind::Append, &request).await;
        node(world, B).member.raft.dangerous_lift_bans();
    }

    let index = committed(world).await.index;
    assert!(index > first + 20, "too few appends were accepted to show anything: {index}");
    until(PATIENCE_MS, || (forger.victim().applied_index == Some(index)).then_some(())).await.expect("it is not applied");
}

/// An append of the last of `leaders` around the position `committed`, whose entries are by any of the last three.
fn append_near(committed: u64, leaders: &[Vote]) -> Append {
    let recent = || leaders[leaders.len().saturating_sub(between(1, 3) as usize)];
    let mut authors: Vec<Vote> = (0..between(1, 4)).map(|_| recent()).collect();
    authors.sort_by_key(|author| author.term);
    let mut ids = authors.into_iter().zip(committed - 1 + between(0, 4)..).map(|(author, index)| author.entry_id(index));
    let commit = (between(0, 7) == 0).then(|| recent().entry_id(committed + between(0, 5)));
    Append { vote: leaders[leaders.len() - 1], prev: ids.next(), commit, entries: ids.map(LogId::blank).collect() }
}

/// The victim's committed entry. Its Raft must still run.
async fn committed(world: World) -> LogId {
    let (term, leader, index) = on_raft(world, B, async |raft| raft.committed_in_core().await).await.unwrap().unwrap();
    LogId { term, seat: leader as u16, index }
}
