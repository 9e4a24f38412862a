//! Refusal of RPCs from Byzantine members.

use std::{collections::BTreeSet, time::Duration};

use dstack_ledger::Machine as _;
use dstack_protocol::Seat;
use dstack_storage::EngineKind;
use openraft::entry::RaftEntry as _;
use sha2::{Digest as _, Sha256};

use super::{Cluster, Fault, PATIENCE, START, eventually, eventually_async};
use dstack_ledger::EntryId;

use crate::{
    Abstention, Halt, Refused, RpcKind, Voting, format,
    rpc::{self, AppendRequest, SnapshotChunk, VoteRequest, VoteResponse, VoteWire},
    tests::toy::Toy,
    types::{Command, Entry, LeaderId, LogId, Membership, Payload, SnapshotMeta, StoredMembership, Vote},
};

fn vote(term: u64, seat: u64, committed: bool) -> Vote {
    Vote { leader_id: LeaderId { term, node_id: seat }, committed }
}

fn append(vote: Vote, prev: Option<LogId>, entries: Vec<Entry>) -> Vec<u8> {
    rpc::encode_append(&AppendRequest { vote, prev_log_id: prev, entries, leader_commit: None }).unwrap()
}

/// The first chunk of a snapshot, which is all of it unless `total` says otherwise.
fn snapshot(leader: LeaderId, meta: &SnapshotMeta, data: &[u8], total: Option<u64>) -> Vec<u8> {
    let meta = format::encode_snapshot_meta(meta).unwrap();
    let vote = VoteWire::try_from(&Vote { leader_id: leader, committed: true }).unwrap();
    let total_bytes = total.unwrap_or(data.len() as u64);
    rpc::encode(&SnapshotChunk { vote, meta: &meta, digest: Sha256::digest(data).into(), total_bytes, offset: 0, bytes: data }).unwrap()
}

struct Scene {
    cluster: Cluster,
    leader: u16,
    victim: u16,
    liar: u16,
    term: u64,
}

impl Scene {
    async fn set() -> Self {
        Self::of(3).await
    }

    async fn of(count: u16) -> Self {
        let cluster = Cluster::formed(count, EngineKind::Memory).await;
        let all: Vec<u16> = (1..=count).collect();
        cluster.set(1, "a", "1").await.unwrap();
        cluster.assert_equal(&all).await;
        let leader = cluster.leader(&all).await;
        let others: Vec<u16> = all.into_iter().filter(|seat| *seat != leader).collect();
        let term = cluster.node(leader).status().leadership.term;
        Self { cluster, leader, victim: others[0], liar: others[1], term }
    }

    /// The liar, authenticated as itself, sends `body` to the victim.
    async fn send(&self, kind: RpcKind, body: &[u8]) -> Result<Vec<u8>, Refused> {
        self.cluster.node(self.victim).handle(kind, Seat(self.liar), body).await
    }

    /// Isolates the victim until it votes for the liar, which makes a majority of three.
    async fn elected(&self) -> LeaderId {
        let all: Vec<u16> = self.cluster.nodes.keys().copied().filter(|seat| *seat != self.victim).collect();
        self.cluster.network.cut(&[self.victim], &all, Some(Fault::Down));
        let leader = LeaderId { term: self.term + 1000, node_id: u64::from(self.liar) };
        let last = LogId::new(LeaderId { term: self.term, node_id: u64::from(self.leader) }, 1_000);
        let request = VoteRequest::new(Vote { leader_id: leader, committed: false }, Some(last));
        let body = rpc::encode_vote_request(&request).unwrap();
        eventually_async("the victim's vote", async || {
            let answer = self.send(RpcKind::Vote, &body).await.unwrap();
            rpc::decode_vote_response(&answer).unwrap().vote_granted.then_some(())
        })
        .await;
        leader
    }

    /// The liar requests the vote of `seat` in `term`, with a log that it claims to be the longest.
    async fn stand(&self, seat: u16, term: u64) -> Result<bool, Refused> {
        let vote = vote(term, self.liar.into(), false);
        let body = rpc::encode_vote_request(&VoteRequest::new(vote, Some(LogId::new(vote.leader_id, 1_000)))).unwrap();
        let answer = self.cluster.node(seat).handle(RpcKind::Vote, Seat(self.liar), &body).await?;
        Ok(rpc::decode_vote_response(&answer).unwrap().vote_granted)
    }

    /// Asserts that the leader was not disturbed.
    async fn still_works(&self) {
        self.cluster.set(self.victim, "z", "9").await.unwrap();
        let all: Vec<u16> = self.cluster.nodes.keys().copied().collect();
        assert_eq!(self.cluster.leader(&all).await, self.leader);
        assert_eq!(self.cluster.node(self.leader).status().leadership.term, self.term);
    }

    /// The nodes that run find a leader again, after an election that the victim took part in.
    async fn goes_on(&self) {
        self.cluster.network.heal();
        self.cluster.set(self.victim, "z", "9").await.unwrap();
        let running: Vec<u16> = self.cluster.nodes.values().filter(|node| node.runs()).map(|node| node.seat.0).collect();
        self.cluster.assert_equal(&running).await;
    }
}

#[tokio::test(start_paused = true)]
async fn refuses_rpcs_that_name_another_node_as_their_sender() {
    let scene = Scene::set().await;
    let claimed = u64::from(scene.leader);
    let refusal = |kind| Err(Refused::NotThePeer { kind, claimed, peer: scene.liar });
    let stolen = vote(scene.term, claimed, true);
    assert_eq!(scene.send(RpcKind::Append, &append(stolen, None, vec![])).await, refusal(RpcKind::Append));
    let ballot = rpc::encode_vote_request(&VoteRequest::new(vote(scene.term + 1, claimed, false), None)).unwrap();
    assert_eq!(scene.send(RpcKind::Vote, &ballot).await, refusal(RpcKind::Vote));
    assert_eq!(scene.send(RpcKind::PreVote, &ballot).await, refusal(RpcKind::PreVote));
    let transfer = rpc::TransferRequest::new(stolen, u64::from(scene.victim), None);
    let transfer = rpc::encode_transfer(&transfer).unwrap();
    assert_eq!(scene.send(RpcKind::TransferLeader, &transfer).await, refusal(RpcKind::TransferLeader));
    let meta = format::encode_snapshot_meta(&SnapshotMeta::default()).unwrap();
    let chunk =
        SnapshotChunk { vote: VoteWire::try_from(&stolen).unwrap(), meta: &meta, digest: [0; 32], total_bytes: 1, offset: 0, bytes: &[0] };
    assert_eq!(scene.send(RpcKind::Snapshot, &rpc::encode(&chunk).unwrap()).await, refusal(RpcKind::Snapshot));
    scene.still_works().await;
}

#[tokio::test(start_paused = true)]
async fn refuses_impossible_and_oversized_rpcs_and_goes_on() {
    let scene = Scene::set().await;
    let seat = u64::from(scene.liar);
    for kind in RpcKind::ALL {
        assert!(matches!(scene.send(kind, &[]).await, Err(Refused::Malformed(_))), "{kind}");
        assert!(matches!(scene.send(kind, &[1, 0xff, 0xff, 0xff]).await, Err(Refused::Malformed(_))), "{kind}");
        let huge = vec![1; kind.request_bytes_max() + 1];
        assert!(matches!(scene.send(kind, &huge).await, Err(Refused::TooLarge { .. })), "{kind}");
    }
    let exhausting = rpc::encode_vote_request(&VoteRequest::new(vote(u64::MAX, seat, false), None)).unwrap();
    assert!(matches!(scene.send(RpcKind::Vote, &exhausting).await, Err(Refused::TermTooFar { .. })));
    // A candidate that claims to be elected already.
    let crowned = rpc::encode_vote_request(&VoteRequest::new(vote(scene.term + 1, seat, true), None)).unwrap();
    assert!(matches!(scene.send(RpcKind::Vote, &crowned).await, Err(Refused::Impossible { .. })));
    // A leader that nobody elected, an unelected one, and one with a hole in its entries.
    let unelected = append(vote(scene.term + 1, seat, false), None, vec![]);
    assert!(matches!(scene.send(RpcKind::Append, &unelected).await, Err(Refused::Impossible { .. })));
    let id = |index| LogId::new(LeaderId { term: scene.term + 1, node_id: seat }, index);
    let holed = vec![Entry::new(id(0), Payload::Blank), Entry::new(id(2), Payload::Blank)];
    let holed = append(vote(scene.term + 1, seat, true), None, holed);
    assert!(matches!(scene.send(RpcKind::Append, &holed).await, Err(Refused::Impossible { .. })));
    scene.still_works().await;
}

#[tokio::test(start_paused = true)]
async fn an_elected_leader_that_contradicts_an_applied_entry_is_cut_off_and_the_node_goes_on() {
    let mut scene = Scene::set().await;
    let applied = scene.cluster.node(scene.victim).watch_applied().index().unwrap();
    let usurper = scene.elected().await;
    let rewritten = Entry::new(LogId::new(usurper, applied), Payload::Normal(Command(b"set a forged".to_vec())));
    let honest = LeaderId { term: scene.term, node_id: u64::from(scene.leader) };
    let prev = Some(LogId::new(honest, applied - 1));
    let body = append(Vote { leader_id: usurper, committed: true }, prev, vec![rewritten]);
    let Err(Refused::Contradicted(seen)) = scene.send(RpcKind::Append, &body).await else { panic!("the contradiction was not seen") };
    assert_eq!((seen.index, seen.ours, seen.theirs, seen.leader), (applied, scene.term, usurper.term, u64::from(scene.liar)));
    assert_eq!(scene.cluster.node(scene.victim).status().contradicted, Some(seen));
    // It is now banned as a leader and candidate.
    assert!(matches!(scene.send(RpcKind::Append, &body).await, Err(Refused::CutOff { .. })));
    assert!(matches!(scene.send(RpcKind::Vote, &[]).await, Err(Refused::CutOff { .. })));
    // One peer's claim stops nobody: the other two go on.
    scene.cluster.kill(scene.liar).await;
    scene.goes_on().await;
    let forged = scene.cluster.node(scene.victim).with_state(|toy| toy.map.get("a").cloned()).unwrap();
    assert_eq!(forged.as_deref(), Some("1"));
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_nobody_elected_is_not_followed() {
    for count in [3, 5] {
        let scene = Scene::of(count).await;
        let status = scene.cluster.node(scene.victim).status();
        let usurper = LeaderId { term: scene.term + 1, node_id: u64::from(scene.liar) };
        let prev = LogId::new(LeaderId { term: scene.term, node_id: u64::from(scene.leader) }, status.last_index.unwrap());
        let next = LogId::new(usurper, prev.index + 1);
        let entry = Entry::new(next, Payload::Normal(Command(b"set a forged".to_vec())));
        let request = AppendRequest {
            vote: Vote { leader_id: usurper, committed: true },
            prev_log_id: Some(prev),
            entries: vec![entry],
            leader_commit: Some(next),
        };
        let refused = scene.send(RpcKind::Append, &rpc::encode_append(&request).unwrap()).await;
        assert_eq!(refused, Err(Refused::Unelected { leader: usurper.node_id, term: usurper.term, behind: 1 }), "{count} nodes");
        // Nor is its snapshot looked at.
        let members = Membership::new_with_defaults(vec![(1..=u64::from(count)).collect()], []);
        let meta = SnapshotMeta { last_log_id: Some(next), last_membership: StoredMembership::new(Some(next), members) };
        let refused = scene.send(RpcKind::Snapshot, &snapshot(usurper, &meta, &Toy::default().snapshot(), None)).await;
        assert_eq!(refused, Err(Refused::Unelected { leader: usurper.node_id, term: usurper.term, behind: 1 }), "{count} nodes");
        assert_eq!(scene.cluster.node(scene.victim).status().leadership.term, scene.term, "its term was taken");
        scene.still_works().await;
    }
}

#[tokio::test(start_paused = true)]
async fn one_vote_of_five_elects_no_leader() {
    let scene = Scene::of(5).await;
    let usurper = scene.elected().await;
    let body = append(Vote { leader_id: usurper, committed: true }, None, vec![]);
    scene.cluster.network.heal();
    let refused = scene.send(RpcKind::Append, &body).await;
    assert_eq!(refused, Err(Refused::Unelected { leader: usurper.node_id, term: usurper.term, behind: 2 }));
    scene.goes_on().await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_of_an_earlier_term_hears_of_its_successor_whatever_its_log_holds() {
    let scene = Scene::set().await;
    let applied = scene.cluster.node(scene.victim).watch_applied().index().unwrap();
    let before = LeaderId { term: scene.term - 1, node_id: u64::from(scene.liar) };
    for index in [1, applied, applied + 5] {
        let body = append(Vote { leader_id: before, committed: true }, Some(LogId::new(before, index)), vec![]);
        let answer: rpc::AppendResponseWire = rpc::decode(&scene.send(RpcKind::Append, &body).await.unwrap()).unwrap();
        let rpc::AppendResponse::HigherVote(newer) = rpc::AppendResponse::from(answer) else { panic!("compared before the vote") };
        assert_eq!(newer.leader_id.term, scene.term);
    }
    assert_eq!(scene.cluster.node(scene.victim).status().contradicted, None);
    scene.still_works().await;
}

#[tokio::test(start_paused = true)]
async fn a_claimed_position_that_no_log_reaches_keeps_nobody_from_voting() {
    let mut scene = Scene::set().await;
    scene.cluster.kill(scene.victim).await;
    scene.cluster.nodes.get_mut(&scene.victim).unwrap().wipe();
    scene.cluster.restart_abstaining(scene.victim).await;
    // This is the result of `confirm` if one peer reports a plausible but false position.
    let victim = scene.cluster.node(scene.victim).clone();
    victim.vote_again(Abstention { terms_to: scene.term + 1000, until_index: 1_000_000 });
    assert_eq!(victim.status().voting, Voting::CatchingUp { until_index: 1_000_000 });
    eventually("the claim to be dropped", || (victim.status().voting == Voting::Votes).then_some(())).await;
    // Its vote counts again: the liar leaves, and the other two need each other.
    scene.cluster.kill(scene.liar).await;
    scene.goes_on().await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_commits_nothing_that_it_did_not_send() {
    let scene = Scene::set().await;
    let usurper = scene.elected().await;
    let last = scene.cluster.node(scene.victim).status().last_index.unwrap();
    let prev = LogId::new(LeaderId { term: scene.term, node_id: u64::from(scene.leader) }, last);
    let next = LogId::new(usurper, last + 1);
    for commit in [LogId::new(usurper, 1 << 40), LogId::new(LeaderId { node_id: 0, ..usurper }, 1 << 40)] {
        let vote = Vote { leader_id: usurper, committed: true };
        let entries = vec![Entry::new(next, Payload::Blank)];
        let request = AppendRequest { vote, prev_log_id: Some(prev), entries, leader_commit: Some(commit) };
        scene.send(RpcKind::Append, &rpc::encode_append(&request).unwrap()).await.unwrap();
    }
    let status = scene.cluster.node(scene.victim).status();
    assert!(status.committed_index <= Some(last + 1), "{status:?}");
    // The victim has applied the liar's entry, so it would ban a leader without it.
    [scene.leader, scene.liar].into_iter().for_each(|seat| scene.cluster.node(seat).stand_no_more());
    scene.goes_on().await;
}

#[tokio::test(start_paused = true)]
async fn a_candidate_does_not_end_anothers_lease_by_its_own_claim() {
    let scene = Scene::set().await;
    let leader_id = LeaderId { term: scene.term + 1, node_id: u64::from(scene.liar) };
    let last = LogId::new(LeaderId { term: scene.term, node_id: u64::from(scene.leader) }, 1_000);
    let mut request = VoteRequest::new(Vote { leader_id, committed: false }, Some(last));
    request.leadership_transfer = true;
    let answer = scene.send(RpcKind::Vote, &rpc::encode_vote_request(&request).unwrap()).await.unwrap();
    assert!(!rpc::decode_vote_response(&answer).unwrap().vote_granted);
    // Nor by a handover that the leader did not announce.
    let transfer = rpc::TransferRequest::new(Vote { leader_id, committed: true }, u64::from(scene.liar), None);
    scene.send(RpcKind::TransferLeader, &rpc::encode_transfer(&transfer).unwrap()).await.unwrap();
    let answer = scene.send(RpcKind::Vote, &rpc::encode_vote_request(&request).unwrap()).await.unwrap();
    assert!(!rpc::decode_vote_response(&answer).unwrap().vote_granted);
    scene.still_works().await;
}

#[tokio::test(start_paused = true)]
async fn a_snapshots_position_must_match_its_state() {
    let scene = Scene::set().await;
    let leader = scene.elected().await;
    let members = Membership::new_with_defaults(vec![BTreeSet::from([1, 2, 3])], []);
    let state = scene.cluster.node(scene.leader).with_state(Toy::clone).unwrap();
    let last = Some(LogId::new(leader, 1_000_000));
    let meta = SnapshotMeta { last_log_id: last, last_membership: StoredMembership::new(last, members) };
    let refused = scene.send(RpcKind::Snapshot, &snapshot(leader, &meta, &state.snapshot(), None)).await;
    assert!(matches!(&refused, Err(Refused::Snapshot { detail }) if detail.contains("log position")), "{refused:?}");
    scene.goes_on().await;
}

#[tokio::test(start_paused = true)]
async fn refuses_a_configuration_whose_voters_hold_no_seat() {
    let scene = Scene::set().await;
    scene.cluster.node(1).propose(b"seats 1,2,3".to_vec(), PATIENCE).await.unwrap();
    scene.cluster.assert_equal(&[1, 2, 3]).await;
    let victim = scene.cluster.node(scene.victim);
    // The liar won an election and now brings its own voters.
    let liar = scene.elected().await;
    let status = victim.status();
    let prev = LogId::new(LeaderId { term: scene.term, node_id: u64::from(scene.leader) }, status.last_index.unwrap());
    let id = |offset| LogId::new(liar, prev.index + offset);
    let voters = Membership::new_with_defaults(vec![BTreeSet::from([u64::from(scene.liar), 77])], []);
    let entries = vec![Entry::new(id(1), Payload::Blank), Entry::new(id(2), Payload::Membership(voters.clone()))];
    let body = append(Vote { leader_id: liar, committed: true }, Some(prev), entries);
    // The entries before the configuration are accepted, because they may admit its voters. The configuration is not.
    let answer: rpc::AppendResponseWire = rpc::decode(&scene.send(RpcKind::Append, &body).await.unwrap()).unwrap();
    assert_eq!(rpc::AppendResponse::from(answer), rpc::AppendResponse::PartialSuccess(Some(id(1))));
    // A leader that probes for the end of this log must get its conflict: the entries before the probe may admit the voters too.
    let probe =
        append(Vote { leader_id: liar, committed: true }, Some(id(8)), vec![Entry::new(id(9), Payload::Membership(voters.clone()))]);
    let answer: rpc::AppendResponseWire = rpc::decode(&scene.send(RpcKind::Append, &probe).await.unwrap()).unwrap();
    assert_eq!(rpc::AppendResponse::from(answer), rpc::AppendResponse::Conflict);
    let again = append(Vote { leader_id: liar, committed: true }, Some(id(1)), vec![Entry::new(id(2), Payload::Membership(voters))]);
    let seats = [1, 2, 3, 77].into_iter().filter(|seat| *seat != u64::from(scene.liar)).collect();
    assert_eq!(scene.send(RpcKind::Append, &again).await, Err(Refused::Voters { seats }));
    assert_eq!(victim.status().voters, (1..=3).map(Seat).collect());
}

#[tokio::test(start_paused = true)]
async fn refuses_snapshots_that_the_machine_does_not_accept() {
    let scene = Scene::set().await;
    let leader = scene.elected().await;
    let members = Membership::new_with_defaults(vec![BTreeSet::from([1, 2, 3])], []);
    let last = |index| Some(LogId::new(leader, index));
    let send = async |meta: SnapshotMeta, data: &[u8], total: u64| {
        scene.send(RpcKind::Snapshot, &snapshot(leader, &meta, data, Some(total))).await
    };
    let meta = |index, members: &Membership| SnapshotMeta {
        last_log_id: last(index),
        last_membership: StoredMembership::new(last(0), members.clone()),
    };
    let good = Toy::default().snapshot();
    // Below what is committed here: openraft would panic.
    assert!(matches!(send(meta(1, &members), &good, good.len() as u64).await, Err(Refused::Impossible { .. })));
    // Longer than announced as allowed, and bytes that are no state.
    assert!(matches!(send(meta(900, &members), &good, u64::MAX).await, Err(Refused::Snapshot { .. })));
    assert!(matches!(send(meta(900, &members), b"\xff\xff\xff", 3).await, Err(Refused::Snapshot { .. })));
    // A state that admits three seats, with a voter that has none.
    let mut seated = Toy::default();
    seated.enter(EntryId { term: leader.term, leader: leader.node_id, index: 900 });
    seated.apply(b"seats 1,2,3");
    let (seated, strange) = (seated.snapshot(), Membership::new_with_defaults(vec![BTreeSet::from([1, 2, 3, 66])], []));
    assert_eq!(send(meta(900, &strange), &seated, seated.len() as u64).await, Err(Refused::Voters { seats: vec![66] }));
    scene.goes_on().await;
    let victim = scene.cluster.node(scene.victim);
    assert_eq!(victim.status().snapshot_index, None);
    eventually("the victim to go on", || victim.status().running.is_ok().then_some(())).await;
}

#[tokio::test(start_paused = true)]
async fn k3_a_snapshot_that_appends_overtake_is_refused_and_stops_nobody() {
    let scene = Scene::set().await;
    let (leader, victim) = (scene.elected().await, scene.cluster.node(scene.victim));
    let mut state = victim.with_state(Toy::clone).unwrap();
    state.enter(EntryId { term: leader.term, leader: leader.node_id, index: 900 });
    let last = Some(LogId::new(leader, 900));
    let members = Membership::new_with_defaults(vec![BTreeSet::from([1, 2, 3])], []);
    let meta = SnapshotMeta { last_log_id: last, last_membership: StoredMembership::new(last, members) };
    let body = snapshot(leader, &meta, &state.snapshot(), None);

    let hold = &scene.cluster.network.snapshot_hold;
    let held = hold.lock.lock().await;
    let overtake = async {
        hold.reached.notified().await;
        let prev = LogId::new(LeaderId { term: scene.term, node_id: scene.leader.into() }, victim.status().last_index.unwrap());
        let next = LogId::new(leader, prev.index + 1);
        let entries = vec![Entry::new(next, Payload::Normal(Command(b"set b 2".to_vec())))];
        let vote = Vote { leader_id: leader, committed: true };
        let request = AppendRequest { vote, prev_log_id: Some(prev), entries, leader_commit: Some(next) };
        scene.send(RpcKind::Append, &rpc::encode_append(&request).unwrap()).await.unwrap();
        assert_eq!(victim.wait_applied(next.index, PATIENCE).await, Ok(true));
        drop(held);
    };
    let (answer, ()) = tokio::join!(scene.send(RpcKind::Snapshot, &body), overtake);
    assert_eq!(answer, Err(Refused::Snapshot { detail: "entries were committed while it was checked".to_owned() }));
    assert_eq!(victim.status().running, Ok(()));
}

#[tokio::test(start_paused = true)]
async fn m10_no_series_of_terms_puts_a_node_out_of_the_reach_of_the_others() {
    let mut scene = Scene::set().await;
    scene.elected().await;
    for term in [1 << 32, 2 << 32, START.0] {
        assert_eq!(scene.stand(scene.victim, term).await, Ok(true));
    }
    assert!(matches!(scene.stand(scene.victim, START.0 + 3_600_000).await, Err(Refused::TermTooFar { .. })));
    scene.cluster.kill(scene.liar).await;
    scene.goes_on().await;
    // A node that starts at term 0 follows too.
    scene.cluster.nodes.get_mut(&scene.liar).unwrap().wipe();
    scene.cluster.restart_abstaining(scene.liar).await;
    scene.goes_on().await;
}

#[tokio::test(start_paused = true)]
async fn m10_a_member_cannot_restart_every_election() {
    let mut scene = Scene::set().await;
    scene.cluster.kill(scene.liar).await;
    let (honest, liar) = ([scene.leader, scene.victim], u64::from(scene.liar));
    // It refuses each candidate with a higher term, sooner than the other node can answer.
    let lie = move |_: RpcKind, body: &[u8]| {
        let Ok(request) = rpc::decode_vote_request(body) else { return Vec::new() };
        rpc::encode_vote_response(&VoteResponse::new(vote(request.vote.leader_id.term + 1, liar, false), None, false)).unwrap()
    };
    assert!(scene.cluster.network.liar.set((Seat(scene.liar), Box::new(lie))).is_ok());
    let stand = async |seat| scene.stand(seat, scene.cluster.node(seat).status().voted_term + 1).await;
    scene.cluster.network.cut(&[scene.leader], &[scene.victim], Some(Fault::Down));
    for seat in honest {
        eventually_async("a vote for the liar", async || (stand(seat).await == Ok(true)).then_some(())).await;
    }
    scene.cluster.network.cut(&[scene.leader], &[scene.victim], Some(Fault::Slow(20)));
    // It also stands for election without end, and never leads.
    let disrupt = async {
        for seat in honest.into_iter().cycle() {
            let _granted_or_not = stand(seat).await;
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::select! {
        () = disrupt => unreachable!(),
        _ = scene.cluster.leader(&honest) => {}
    }
}

#[tokio::test(start_paused = true)]
async fn k3_a_vote_that_a_peer_only_reports_elects_nobody() {
    for terms_ahead in [0, 5] {
        let mut scene = Scene::set().await;
        scene.cluster.kill(scene.liar).await;
        // In the leader's own term, only a higher seat can name a newer vote.
        let claimed = vote(scene.term + terms_ahead + u64::from(scene.liar < scene.leader), scene.liar.into(), true);
        let answer = rpc::encode(&rpc::AppendResponseWire::try_from(&rpc::AppendResponse::HigherVote(claimed)).unwrap()).unwrap();
        let lie = move |kind, _: &[u8]| if kind == RpcKind::Append { answer.clone() } else { Vec::new() };
        scene.cluster.network.cut(&[scene.leader], &[scene.victim], Some(Fault::Down));
        assert!(scene.cluster.network.liar.set((Seat(scene.liar), Box::new(lie))).is_ok());
        let deposed = scene.cluster.node(scene.leader);
        eventually("the leader to step down", || (!deposed.status().leadership.is_leader).then_some(())).await;
        let refused = deposed.handle(RpcKind::Append, Seat(scene.liar), &append(claimed, None, vec![])).await;
        assert_eq!(refused, Err(Refused::Unelected { leader: scene.liar.into(), term: claimed.leader_id.term, behind: 1 }));
    }
}

#[tokio::test(start_paused = true)]
async fn k3_an_append_that_is_rejected_commits_nothing() {
    let scene = Scene::set().await;
    let (leader, victim) = (scene.elected().await, scene.cluster.node(scene.victim));
    let (vote, last) = (Vote { leader_id: leader, committed: true }, victim.status().last_index.unwrap());
    let honest = |index| Some(LogId::new(LeaderId { term: scene.term, node_id: scene.leader.into() }, index));
    scene.send(RpcKind::Append, &append(vote, honest(last), vec![Entry::new(LogId::new(leader, last + 1), Payload::Blank)])).await.unwrap();
    for invented in [honest(last + 1), honest(last + 5)] {
        let request = AppendRequest { vote, prev_log_id: invented, entries: vec![], leader_commit: invented };
        let _conflict_or_refused = scene.send(RpcKind::Append, &rpc::encode_append(&request).unwrap()).await;
        assert_eq!(victim.raft().with_raft_state(|state| state.local_committed().copied()).await, Ok(honest(last)));
    }
}

/// Well-formed appends with arbitrary positions near the end of the log. This build has openraft's own assertions on.
#[tokio::test(start_paused = true)]
async fn k3_no_series_of_appends_stops_a_follower() {
    let scene = Scene::set().await;
    let victim = scene.cluster.node(scene.victim);
    let mut leaders = vec![LeaderId { term: scene.term, node_id: scene.leader.into() }, scene.elected().await];
    let mut draws = (0u32..).flat_map(|block| Sha256::digest(block.to_be_bytes()));
    let mut draw = |below: u64| u64::from(draws.next().unwrap()) % below;
    let committed = async || victim.raft().with_raft_state(|state| state.local_committed().unwrap().index).await;
    for step in 1..=4_000 {
        if step % 500 == 0 {
            let term = victim.status().voted_term + 1;
            eventually_async("another vote", async || (scene.stand(scene.victim, term).await == Ok(true)).then_some(())).await;
            leaders.push(LeaderId { term, node_id: scene.liar.into() });
        }
        let (base, count) = (committed().await.unwrap(), draw(4));
        let mut authors: Vec<LeaderId> = (0..count + 2).map(|_| leaders[leaders.len().saturating_sub(1 + draw(3) as usize)]).collect();
        let commit = LogId::new(authors.pop().unwrap(), base + draw(6));
        authors.sort();
        let mut ids = authors.into_iter().zip(base - 1 + draw(5)..).map(|(leader, index)| LogId::new(leader, index));
        let request = AppendRequest {
            vote: Vote { leader_id: *leaders.last().unwrap(), committed: true },
            prev_log_id: ids.next(),
            entries: ids.map(|id| Entry::new(id, Payload::Blank)).collect(),
            leader_commit: (draw(8) == 0).then_some(commit),
        };
        let answer = scene.send(RpcKind::Append, &rpc::encode_append(&request).unwrap()).await;
        assert!(committed().await.is_ok(), "step {step}: {request:?} was answered with {answer:?}");
        victim.lift_bans();
    }
    let index = committed().await.unwrap();
    assert!(index > 20, "too few appends were accepted to show anything: {index}");
    assert_eq!(victim.wait_applied(index, PATIENCE).await, Ok(true));
}

#[tokio::test(start_paused = true)]
async fn a_panic_of_the_raft_core_is_reported_as_a_halt() {
    let cluster = Cluster::formed(1, EngineKind::Memory).await;
    let _failed = cluster.node(1).raft().with_raft_state::<_, ()>(|_| panic!("planted")).await;
    assert_eq!(eventually("the halt", || cluster.node(1).watch_halt().borrow().clone()).await, Halt::Panicked);
}
