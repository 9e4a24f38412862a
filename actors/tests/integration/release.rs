//! Tests of whole releases with silent, refusing and malicious holders.

use std::sync::Arc;
use std::time::Duration;

use dstack_actors::mailbox::FULL_RETRY_MS;
use dstack_actors::ports::Peers;
use dstack_actors::release::DEADLINE;
use dstack_actors::share_holder::ShareHolderPool;
use dstack_protocol::release::Out;
use dstack_protocol::rpc::{PATH_PEER_GO, PATH_PEER_PARTIAL, ReleaseAnswer};
use dstack_protocol::{Epoch, Generation, NodeIndex, RefusalCode, Seat, Wire as _};
use dstack_release::hedging_delay::HEDGE_AFTER_FIRST;
use dstack_test_cluster::client::{Client, combine, combine_certified};
use dstack_test_cluster::cluster::{Cluster, copy, expected_outputs, with_index};
use dstack_test_cluster::holders::Node;
use dstack_test_cluster::peers::{InProcess, PeerBehaviour};
use dstack_test_cluster::run;
use dstack_threshold::combine::CombineError;
use dstack_threshold::prf::PrfShare;
use tokio::time::Instant;

struct World {
    cluster: Cluster,
    shares: Vec<PrfShare>,
    nodes: Vec<Node>,
    client: Client,
}

impl World {
    fn new(n: u16) -> Self {
        let (cluster, shares) = Cluster::with_root(n);
        let nodes = (1..).zip(&shares).map(|(seat, share)| Node::start(&cluster, seat, copy(share))).collect();
        let client = Client::new(&cluster, "guest");
        Self { cluster, shares, nodes, client }
    }

    /// The peers of node 1. `others` overrides the behaviour of the given seats.
    fn peers(&self, others: &[(u16, PeerBehaviour)]) -> Vec<(u16, PeerBehaviour)> {
        let honest = self.nodes.iter().skip(1).map(|node| (node.seat.0, PeerBehaviour::Honest(Arc::clone(&node.holder))));
        let changed = |seat: u16| others.iter().find(|(other, _)| *other == seat).map(|(_, behaviour)| behaviour.clone());
        honest.map(|(seat, behaviour)| (seat, changed(seat).unwrap_or(behaviour))).collect()
    }

    async fn release(&self, peers: Arc<dyn Peers>, exclude: &[u16]) -> Result<Vec<[u8; 64]>, dstack_protocol::Refusal> {
        let exclude: Vec<NodeIndex> = exclude.iter().map(|index| NodeIndex(*index)).collect();
        let (request, recipient) = self.client.request(&self.cluster, self.client.key_requests());
        let coordinator = self.nodes[0].coordinator(peers, 8);
        let answer = coordinator.release(self.client.ask(&request), &exclude).await?;
        assert_eq!(answer.outs.len(), usize::from(self.cluster.log.read(|state| state.genesis.t)));
        let keys = combine(&self.cluster, &request, &recipient, &answer).unwrap();
        assert_eq!(keys, expected_outputs(&self.cluster, &self.shares, &request));
        Ok(keys)
    }
}

#[test]
fn an_honest_cluster_gives_the_same_key_to_each_request() {
    run(async {
        let w = World::new(3);
        let first = w.release(InProcess::new(w.peers(&[])), &[]).await.unwrap();
        let second = w.release(InProcess::new(w.peers(&[])), &[1]).await.unwrap();
        assert_eq!(first, second, "another set of holders, the same keys");
        assert_ne!(first[0], first[1]);
        let neighbour = Client::new(&w.cluster, "neighbour");
        let other = World { client: neighbour, ..w };
        let third = other.release(InProcess::new(other.peers(&[])), &[]).await.unwrap();
        assert_ne!(first[0], third[0], "the disk of another instance");
        assert_eq!(first[1], third[1], "the custom key is the app's");
    });
}

#[test]
fn one_silent_one_refusing_and_one_garbled_holder_do_not_stop_a_release() {
    run(async {
        let w = World::new(7);
        let faulty = [
            (2, PeerBehaviour::Silent),
            (3, PeerBehaviour::Refuses(RefusalCode::NotReady)),
            (4, PeerBehaviour::Replies(b"DKMS-V1-OUT and then noise".to_vec())),
        ];
        let peers = InProcess::new(w.peers(&faulty));
        let began = Instant::now();
        w.release(peers.clone(), &[]).await.unwrap();
        assert_eq!(began.elapsed(), HEDGE_AFTER_FIRST, "only the silent one is waited for");
        let reached = peers.reached(PATH_PEER_PARTIAL);
        assert!(reached.contains(&Seat(4)) && reached.contains(&Seat(7)), "the lost are replaced: {reached:?}");
        assert!(!peers.reached(PATH_PEER_GO).contains(&Seat(3)), "who refused the request is not told to go");
    });
}

#[test]
fn an_answer_in_anothers_name_is_dropped() {
    run(async {
        let w = World::new(3);
        let forged = Out { index: NodeIndex(1), epoch: Epoch(1), kem: [1; 32], ct: vec![2; 64] };
        w.release(InProcess::new(w.peers(&[(2, PeerBehaviour::Replies(forged.encode()))])), &[]).await.unwrap();
    });
}

#[test]
fn the_client_finds_a_liar_and_excludes_it() {
    run(async {
        let w = World::new(3);
        let lie = Out { index: NodeIndex(2), epoch: Epoch(1), kem: [1; 32], ct: vec![2; 64] };
        let manners = [(2, PeerBehaviour::Replies(lie.encode())), (3, PeerBehaviour::Refuses(RefusalCode::ShuttingDown))];
        let (request, recipient) = w.client.request(&w.cluster, w.client.key_requests());
        let coordinator = w.nodes[0].coordinator(InProcess::new(w.peers(&manners)), 8);
        let answer: ReleaseAnswer = coordinator.release(w.client.ask(&request), &[]).await.unwrap();
        assert!(answer.outs.contains(&lie), "sealed to the client: the coordinator cannot tell");
        let failed = combine(&w.cluster, &request, &recipient, &answer).unwrap_err();
        assert_eq!(failed, CombineError::TooFew { have: 1, need: 2, culprits: vec![] });
        let peers = InProcess::new(w.peers(&manners[..1]));
        w.release(peers.clone(), &[2]).await.unwrap();
        assert!(peers.sent().iter().all(|(seat, ..)| *seat != Seat(2)), "an excluded holder is not asked");
    });
}

#[test]
fn the_same_request_again_is_recorded_once_and_gives_the_same_key() {
    run(async {
        let w = World::new(3);
        let coordinator = w.nodes[0].coordinator(InProcess::new(w.peers(&[])), 8);
        let (request, recipient) = w.client.request(&w.cluster, w.client.key_requests());
        let size = w.cluster.log.size();
        let first = coordinator.release(w.client.ask(&request), &[]).await.unwrap();
        let again = coordinator.release(w.client.ask(&request), &[NodeIndex(1)]).await.unwrap();
        assert_eq!(w.cluster.log.size(), size + 1);
        assert_eq!(first.receipt, again.receipt);
        let keys = |answer| combine(&w.cluster, &request, &recipient, answer).unwrap();
        assert_eq!(keys(&first), keys(&again));
    });
}

#[test]
fn evidence_is_sent_only_to_holders_that_do_not_know_it() {
    run(async {
        let w = World::new(3);
        let first = InProcess::new(w.peers(&[]));
        w.release(first.clone(), &[1]).await.unwrap();
        let long = |sent: &InProcess| sent.sent().iter().filter(|(_, _, bytes)| *bytes > w.client.evidence.len()).count();
        assert_eq!((long(&first), first.reached(PATH_PEER_PARTIAL).len()), (2, 2), "new to this node, so sent at once");
        let second = InProcess::new(w.peers(&[]));
        w.release(second.clone(), &[1]).await.unwrap();
        assert_eq!((long(&second), second.reached(PATH_PEER_PARTIAL).len()), (0, 2), "the hash is enough");
        // One holder was restarted and reports that it lost the request.
        let restarted = Node::start(&w.cluster, 2, copy(&w.shares[1]));
        let third = InProcess::new(w.peers(&[(2, PeerBehaviour::Honest(Arc::clone(&restarted.holder)))]));
        w.release(third.clone(), &[1]).await.unwrap();
        assert_eq!((long(&third), third.reached(PATH_PEER_PARTIAL).len()), (1, 3), "asked with the hash, then with the evidence");
    });
}

#[test]
fn the_nearest_holders_are_asked_first() {
    run(async {
        let w = World::new(5);
        let peers = InProcess::measured(w.peers(&[]), &[(2, 90), (3, 10), (4, 50), (5, 20)]);
        w.release(peers.clone(), &[]).await.unwrap();
        let mut asked = peers.reached(PATH_PEER_PARTIAL);
        asked.sort_unstable();
        asked.dedup();
        assert_eq!(asked, vec![Seat(3), Seat(5)], "own and two near ones; the far ones rest");
        assert_eq!(peers.sent().len(), 2, "each gets one request");
    });
}

#[test]
fn a_silent_holder_costs_one_delay() {
    run(async {
        let w = World::new(3);
        let silent = [(2, PeerBehaviour::Silent)];
        // Seat 2 has the lowest measured latency, but never answers.
        let peers = InProcess::measured(w.peers(&silent), &[(2, 1), (3, 5)]);
        let began = Instant::now();
        w.release(peers.clone(), &[]).await.unwrap();
        assert_eq!(began.elapsed(), HEDGE_AFTER_FIRST, "seat 3 is asked once seat 2 is late, long before its timeout");
        assert_eq!(peers.reached(PATH_PEER_PARTIAL), [2, 3].map(Seat));
    });
}

#[test]
fn holders_that_take_the_ask_and_never_answer_cost_one_delay_together() {
    run(async {
        let w = World::new(7);
        // 4 of 7: the node itself, and of the three nearest others two that never answer.
        let stalled = PeerBehaviour::RefusesAfter(Duration::from_secs(60));
        let near: Vec<(u16, u64)> = (2..=7).map(|seat| (seat, u64::from(seat))).collect();
        let peers = InProcess::measured(w.peers(&[(2, stalled.clone()), (3, stalled)]), &near);
        let began = Instant::now();
        w.release(peers.clone(), &[]).await.unwrap();
        assert_eq!(began.elapsed(), HEDGE_AFTER_FIRST);
        let mut asked = peers.reached(PATH_PEER_PARTIAL);
        asked.sort_unstable();
        assert_eq!(asked, [2, 3, 4, 5, 6].map(Seat), "one more for each that is late; the last one rests");
    });
}

#[test]
fn a_node_without_a_share_coordinates_by_others() {
    run(async {
        let w = World::new(3);
        let bare = Node::with(&w.cluster, 1, ShareHolderPool::start(1, 4, w.cluster.id), w.cluster.verifier(), 4);
        let (request, recipient) = w.client.request(&w.cluster, w.client.key_requests());
        let began = Instant::now();
        let answer = bare.coordinator(InProcess::new(w.peers(&[])), 8).release(w.client.ask(&request), &[]).await.unwrap();
        assert_eq!(began.elapsed(), Duration::ZERO, "it does not wait for its own holder");
        assert_eq!(answer.outs.iter().map(|out| out.index.0).collect::<Vec<_>>(), vec![2, 3]);
        assert!(combine(&w.cluster, &request, &recipient, &answer).is_ok());
    });
}

#[test]
fn a_wrong_partial_is_named_and_dropped_and_the_keys_are_served() {
    run(async {
        let w = World::new(3);
        let (request, recipient) = w.client.request(&w.cluster, w.client.key_requests());
        // Seat 2 evaluates with a wrong share, so its proof is valid for the wrong key.
        let liar = Node::start(&w.cluster, 2, with_index(&w.shares[2], NodeIndex(2)));
        let manners = [(2, PeerBehaviour::Honest(Arc::clone(&liar.holder)))];
        let coordinator = w.nodes[0].coordinator(InProcess::measured(w.peers(&manners), &[(2, 1), (3, 5)]), 8);
        let answer = coordinator.release(w.client.ask(&request), &[NodeIndex(3)]).await.unwrap();
        assert_eq!(answer.outs.iter().map(|out| out.index.0).collect::<Vec<_>>(), vec![1, 2]);
        let failed = combine(&w.cluster, &request, &recipient, &answer).unwrap_err();
        assert_eq!(failed, CombineError::NoSet { failed_sets: vec![vec![NodeIndex(1), NodeIndex(2)]], culprits: vec![] });
        // The client identifies it by the epoch's verification keys. The same request succeeds without it.
        let certified = w.shares.iter().map(|share| (share.index(), share.vk())).collect();
        let named = combine_certified(&w.cluster, &request, &recipient, &answer, Some(&certified)).unwrap_err();
        assert_eq!(named.culprits(), [NodeIndex(2)]);
        let again = coordinator.release(w.client.ask(&request), &[NodeIndex(2)]).await.unwrap();
        let keys = combine(&w.cluster, &request, &recipient, &again).unwrap();
        assert_eq!(keys, expected_outputs(&w.cluster, &w.shares, &request));
    });
}

#[test]
fn a_release_that_fails_the_precheck_records_nothing() {
    run(async {
        let w = World::new(3);
        let peers = InProcess::new(w.peers(&[]));
        let coordinator = w.nodes[0].coordinator(peers.clone(), 8);
        let size = w.cluster.log.size();
        let (mut request, _) = w.client.request(&w.cluster, w.client.key_requests());
        request.app_id = dstack_protocol::AppId([9; 20]);
        assert_eq!(coordinator.release(w.client.ask(&request), &[]).await.unwrap_err().code, RefusalCode::AppUnknown);
        let (request, _) = w.client.request(&w.cluster, w.client.key_requests());
        let excluded = coordinator.release(w.client.ask(&request), &[NodeIndex(1), NodeIndex(2)]).await.unwrap_err();
        assert_eq!(excluded.code, RefusalCode::NotEnoughPartials);
        let (mut request, _) = w.client.request(&w.cluster, w.client.key_requests());
        request.generation = Generation(1);
        let generation = coordinator.release(w.client.ask(&request), &[]).await.unwrap_err();
        assert_eq!(generation.code, RefusalCode::UnknownGeneration);
        assert_eq!(w.cluster.log.size(), size);
        assert!(peers.sent().is_empty());
    });
}

#[test]
fn fewer_than_t_holders_explain_why() {
    run(async {
        let w = World::new(3);
        let manners = [(2, PeerBehaviour::Refuses(RefusalCode::NotReady)), (3, PeerBehaviour::Refuses(RefusalCode::MeasurementRevoked))];
        let refusal = w.release(InProcess::new(w.peers(&manners)), &[]).await.unwrap_err();
        assert_eq!(refusal.code, RefusalCode::NotEnoughPartials, "one holder alone cannot make the client give up");
        assert!(refusal.got.contains("MEASUREMENT_REVOKED"), "{refusal}");
    });
}

#[test]
fn a_coordinator_that_the_holders_do_not_know_yet_asks_for_a_retry() {
    run(async {
        let w = World::new(3);
        let lagging = [2, 3].map(|seat| (seat, PeerBehaviour::Refuses(RefusalCode::NotAdmitted)));
        assert_eq!(w.release(InProcess::new(w.peers(&lagging)), &[]).await.unwrap_err().code, RefusalCode::NotReady);
    });
}

#[test]
fn the_deadline_ends_a_release_even_when_the_wall_clock_stands_still() {
    run(async {
        // The wall clocks stand still for the whole test, so the deadline must use monotonic time.
        let w = World::new(3);
        let slow = PeerBehaviour::RefusesAfter(Duration::from_millis(2_500));
        let peers = InProcess::new(w.peers(&[(2, slow.clone()), (3, slow)]));
        let began = Instant::now();
        let refusal = w.release(peers, &[]).await.unwrap_err();
        assert_eq!((refusal.code, began.elapsed()), (RefusalCode::DeadlineExceeded, DEADLINE));
        assert!(refusal.code.retryable() && refusal.retry_after_ms > 0);
    });
}

#[test]
fn releases_at_once_are_bounded() {
    run(async {
        let w = World::new(3);
        let coordinator = w.nodes[0].coordinator(InProcess::new(w.peers(&[])), 1);
        let request = || w.client.ask(&w.client.request(&w.cluster, w.client.key_requests()).0);
        let (served, refused) = futures::join!(coordinator.release(request(), &[]), coordinator.release(request(), &[]));
        assert!(served.is_ok());
        let refusal = refused.unwrap_err();
        assert_eq!((refusal.code, refusal.retry_after_ms), (RefusalCode::Overloaded, FULL_RETRY_MS));
        coordinator.release(request(), &[]).await.unwrap();
    });
}
