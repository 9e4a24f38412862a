//! Tests of legacy mode.
//!
//! The node that terminates a guest's TLS acts as its own client, and its peers verify everything that it sends.

use std::sync::Arc;

use dstack_actors::combine::{Combine, OwnRequest, ServedKey, Wanted};
use dstack_actors::ports::Peers;
use dstack_attest::wire::Attestation;
use dstack_protocol::governance::{ActionKind, Object};
use dstack_protocol::policy::{AppPolicy, Rate};
use dstack_protocol::release::{Ask, Go, Intent, KeyClass, KeyRequest, Mode, Out, PartialPlain, ReleaseRequest};
use dstack_protocol::rpc::{PATH_PEER_ASK, PATH_PEER_PARTIAL, PATH_PEER_UNPROVEN};
use dstack_protocol::{AppId, Epoch, Generation, NodeIndex, Platform, Refusal, RefusalCode, Seat, Wire as _, binding};
use dstack_release::hedging_delay::HEDGE_AFTER_FIRST;
use dstack_test_cluster::client::{Client, open, statement};
use dstack_test_cluster::cluster::{APP, Cluster, copy, with_index};
use dstack_test_cluster::holders::Node;
use dstack_test_cluster::peers::{InProcess, PeerBehaviour};
use dstack_test_cluster::run;
use dstack_threshold::combine::Combiner;
use dstack_threshold::keys::derive;
use dstack_threshold::prf::{Batch, PrfShare};
use tokio::time::Instant;

const DAY_MS: u64 = 86_400_000;

struct World {
    cluster: Cluster,
    shares: Vec<PrfShare>,
    nodes: Vec<Node>,
    guest: Client,
}

impl World {
    fn new(n: u16) -> Self {
        let (cluster, shares) = Cluster::with_root(n);
        assert_eq!(cluster.govern(ActionKind::SetAppPolicy, Object::App(APP), Cluster::legacy_policy().encode()), None);
        let nodes = (1..).zip(&shares).map(|(seat, share)| Node::start(&cluster, seat, copy(share))).collect();
        let guest = Client::legacy(&cluster, "guest");
        Self { cluster, shares, nodes, guest }
    }

    fn set_policy(&self, policy: &AppPolicy) {
        assert_eq!(self.cluster.govern(ActionKind::SetAppPolicy, Object::App(APP), policy.encode()), None);
    }

    fn peers(&self, others: &[(u16, PeerBehaviour)]) -> Vec<(u16, PeerBehaviour)> {
        let honest = self.nodes.iter().map(|node| (node.seat.0, PeerBehaviour::Honest(Arc::clone(&node.holder))));
        let changed = |seat: u16| others.iter().find(|(other, _)| *other == seat).map(|(_, behaviour)| behaviour.clone());
        honest.map(|(seat, behaviour)| (seat, changed(seat).unwrap_or(behaviour))).collect()
    }

    fn key_requests(&self) -> Vec<KeyRequest> {
        let disk = KeyRequest::new(KeyClass::Disk, self.guest.instance.clone()).unwrap();
        [disk].into_iter().chain([KeyClass::Env, KeyClass::K256].map(|class| KeyRequest::new(class, vec![]).unwrap())).collect()
    }

    fn wanted(&self, guest: &Client) -> Wanted {
        Wanted::Legacy { evidence: guest.evidence.clone(), spki: guest.spki.clone(), signature: Arc::new(guest.handshake()), ticket: None }
    }

    /// The guest authenticates by a certificate request.
    fn wanted_by_request(&self, guest: &Client) -> Wanted {
        Wanted::Legacy {
            evidence: guest.evidence.clone(),
            spki: guest.spki.clone(),
            signature: Arc::new(guest.certificate_request()),
            ticket: None,
        }
    }

    /// Combines the keys at the node of `seat`, which reaches the others through `peers`.
    async fn served(&self, seat: u16, peers: Arc<dyn Peers>) -> Result<Vec<ServedKey>, Refusal> {
        let combine = self.nodes[usize::from(seat) - 1].combine(&self.cluster, peers);
        combine.keys(self.wanted(&self.guest), Generation(0), APP, self.key_requests()).await.map(|served| served.keys)
    }

    /// The request that node 1 would make, as it sends it.
    fn ask(&self) -> Ask {
        let (request, _) = self.guest.request(&self.cluster, self.key_requests());
        let request = ReleaseRequest { mode: Mode::Legacy, ..request };
        let (spki, evidence) = (self.guest.spki.clone(), self.guest.evidence.clone());
        Ask { request, sig: [0; 64], session_pos: 0, spki, evidence, possession: None, ticket: None }
    }

    fn commit(&self, intent: &Intent) -> Result<Go, (RefusalCode, u32)> {
        self.commit_over(intent, statement(&self.guest.evidence))
    }

    /// Records an intent with the given statement id.
    fn commit_over(&self, intent: &Intent, statement_id: [u8; 32]) -> Result<Go, (RefusalCode, u32)> {
        let outcome = self.cluster.log.apply(&self.cluster.recorded(intent, Some(statement_id))).outcomes[0];
        match RefusalCode::from_number(outcome.code) {
            Some(code) => Err((code, outcome.retry_after_ms)),
            None => Ok(Go { intent_id: intent.id(), pos: outcome.pos }),
        }
    }

    /// The refusal of node 2's holder, if any, for a request of node `from`, which the guest called.
    async fn asked(&self, ask: Ask, from: u16) -> Option<RefusalCode> {
        self.asked_for(&self.guest, ask, from).await
    }

    async fn asked_for(&self, guest: &Client, ask: Ask, from: u16) -> Option<RefusalCode> {
        let ask = OwnRequest { ask, signature: Some(Arc::new(guest.handshake())) }.shown(NodeIndex(from)).unwrap();
        self.nodes[1].holder.ask(ask, NodeIndex(from)).await.err().map(|refusal| refusal.code)
    }

    async fn gone(&self, go: Go) -> Option<RefusalCode> {
        self.nodes[1].holder.go(go).await.err().map(|refusal| refusal.code)
    }
}

fn bytes(keys: &[ServedKey]) -> Vec<(KeyClass, [u8; 32])> {
    keys.iter().map(|key| (key.class, key.bytes.expose(|bytes| *bytes))).collect()
}

const ME: NodeIndex = NodeIndex(1);

/// Re-encodes the evidence. No signature covers its encoding or the VmConfig.
fn rewritten(evidence: &[u8], config: &str) -> Vec<u8> {
    let mut attestation = Attestation::decode(evidence).unwrap();
    attestation.config = config.to_owned();
    attestation.encode_v1()
}

#[test]
fn every_node_serves_the_keys_that_a_native_client_derives() {
    run(async {
        let w = World::new(3);
        let first = w.served(1, InProcess::new(w.peers(&[]))).await.unwrap();
        let second = w.served(2, InProcess::asked_by(2, w.peers(&[(1, PeerBehaviour::Silent)]))).await.unwrap();
        assert_eq!(bytes(&first), bytes(&second), "another node, another set of holders, the same keys");
        assert_eq!(first.iter().map(|key| key.public.as_ref().map(Vec::len)).collect::<Vec<_>>(), [None, Some(32), Some(33)]);

        let native = Client::new(&w.cluster, "guest");
        let (request, recipient) = native.request(&w.cluster, w.key_requests());
        let answer = w.nodes[2].coordinator(InProcess::new(w.peers(&[])), 8);
        let answer = answer.release(native.ask(&request), &[]).await.unwrap();
        let mut combiner = Combiner::new(Batch::of_request(&request).unwrap(), Generation(0), &w.cluster.public_key()).unwrap();
        let groups: Vec<_> = answer.outs.iter().map(|out| combiner.add(&open(&request, &recipient, out).unwrap()).unwrap()).collect();
        let combined = combiner.combine(&groups[0], 2, None).unwrap();
        for ((key_request, output), (class, served)) in request.key_requests.iter().zip(&combined.outputs).zip(bytes(&first)) {
            assert_eq!(key_request.class, class);
            derive(key_request, &APP, output).unwrap().bytes().expose(|own| assert_eq!(own, &served));
        }
    });
}

/// The seats that got a request to `path`, in order. One that lacks the evidence gets the request twice, and is listed once.
fn asked(peers: &InProcess, path: &str) -> Vec<u16> {
    let mut seats: Vec<u16> = peers.reached(path).iter().map(|seat| seat.0).collect();
    seats.dedup();
    seats
}

#[test]
fn a_silent_peer_costs_one_delay_and_a_liar_is_replaced() {
    run(async {
        let w = World::new(3);
        let honest = bytes(&w.served(1, InProcess::new(w.peers(&[]))).await.unwrap());
        let size = w.cluster.log.size();
        let began = Instant::now();
        let peers = InProcess::measured(w.peers(&[(2, PeerBehaviour::Silent)]), &[(2, 1), (3, 5)]);
        assert_eq!(bytes(&w.served(1, peers).await.unwrap()), honest);
        assert_eq!(began.elapsed(), HEDGE_AFTER_FIRST);
        assert_eq!(w.cluster.log.size(), size + 2);

        // One partial has a valid proof for a wrong key; another does not decrypt.
        let liar = Node::start(&w.cluster, 2, with_index(&w.shares[2], NodeIndex(2)));
        let noise = Out { index: NodeIndex(2), epoch: Epoch(1), kem: [1; 32], ct: vec![2; 64] };
        for behaviour in [PeerBehaviour::Honest(Arc::clone(&liar.holder)), PeerBehaviour::Replies(noise.encode())] {
            let size = w.cluster.log.size();
            let peers = InProcess::measured(w.peers(&[(2, behaviour)]), &[(2, 1), (3, 5)]);
            assert_eq!(bytes(&w.served(1, peers.clone()).await.unwrap()), honest);
            assert_eq!(w.cluster.log.size(), size + 2, "the same request again: recorded once");
            assert_eq!(asked(&peers, PATH_PEER_PARTIAL), [2, 3]);
        }
        // Nobody is left to take its place.
        let manners = [(2, PeerBehaviour::Honest(Arc::clone(&liar.holder))), (3, PeerBehaviour::Refuses(RefusalCode::ShuttingDown))];
        let refusal = w.served(1, InProcess::measured(w.peers(&manners), &[(2, 1), (3, 5)])).await.unwrap_err();
        assert!(refusal.code.retryable(), "{refusal}");
    });
}

#[test]
fn known_outputs_are_compared_and_a_liar_is_named_one_round_later() {
    run(async {
        let w = World::new(3);
        let mut combine = w.nodes[0].combine(&w.cluster, InProcess::new(w.peers(&[])));
        let served = async |combine: &Combine| combine.keys(w.wanted(&w.guest), Generation(0), APP, w.key_requests()).await.unwrap().keys;
        let first = bytes(&served(&combine).await);
        // The outputs are cached now. Each request has its own intent, and another holder answers.
        for near in [2, 3] {
            let size = w.cluster.log.size();
            let peers = InProcess::measured(w.peers(&[]), &[(near, 1), (5 - near, 5)]);
            combine.coordinator = w.nodes[0].coordinator(peers.clone(), 8);
            assert_eq!(bytes(&served(&combine).await), first);
            assert_eq!(w.cluster.log.size(), size + 2, "the intent, after the batch signature");
            assert_eq!(asked(&peers, PATH_PEER_UNPROVEN), [near]);
        }
        // A liar is asked once without and once with proofs, and is then replaced. An answer that is no partial is dropped at once.
        let liar = Node::start(&w.cluster, 2, with_index(&w.shares[2], NodeIndex(2)));
        let noise = Out { index: NodeIndex(2), epoch: Epoch(1), kem: [1; 32], ct: vec![2; 64] };
        let lies = (PeerBehaviour::Honest(Arc::clone(&liar.holder)), (vec![2], vec![2, 3]));
        for (behaviour, expected) in [lies, (PeerBehaviour::Replies(noise.encode()), (vec![2, 3], vec![]))] {
            let size = w.cluster.log.size();
            let peers = InProcess::measured(w.peers(&[(2, behaviour)]), &[(2, 1), (3, 500)]);
            combine.coordinator = w.nodes[0].coordinator(peers.clone(), 8);
            assert_eq!(bytes(&served(&combine).await), first);
            assert_eq!(w.cluster.log.size(), size + 2, "the same request: recorded once");
            assert_eq!((asked(&peers, PATH_PEER_UNPROVEN), asked(&peers, PATH_PEER_PARTIAL)), expected);
        }
        // An output that is not cached needs proofs.
        let key_requests = vec![KeyRequest::new(KeyClass::P256, vec![]).unwrap()];
        combine.coordinator = w.nodes[0].coordinator(InProcess::new(w.peers(&[])), 8);
        let other = combine.keys(w.wanted_by_request(&w.guest), Generation(0), APP, key_requests).await.unwrap().keys;
        assert!(!first.iter().any(|(_, key)| *key == bytes(&other)[0].1));
    });
}

#[test]
fn one_request_brings_a_partial_and_liars_are_still_replaced() {
    run(async {
        let w = World::new(3);
        let public = |keys: &[ServedKey]| {
            let sealed = keys.iter().filter_map(|key| key.sealed_env_key(&APP)?.public);
            keys.iter().filter_map(|key| key.public.clone()).chain(sealed).collect::<Vec<_>>()
        };
        let first = w.served(1, InProcess::new(w.peers(&[]))).await.unwrap();
        let liar = Node::start(&w.cluster, 2, with_index(&w.shares[2], NodeIndex(2)));
        let behaviours = [w.nodes[1].holder.clone(), liar.holder.clone()].map(PeerBehaviour::Honest);
        for behaviour in behaviours.into_iter().chain([PeerBehaviour::Replies(vec![7; 300])]) {
            let peers = InProcess::measured(w.peers(&[(2, behaviour)]), &[(2, 1), (3, 500)]);
            let combine = w.nodes[0].combine(&w.cluster, peers.clone());
            for path in [PATH_PEER_PARTIAL, PATH_PEER_UNPROVEN] {
                let size = w.cluster.log.size();
                let keys = combine.keys(w.wanted(&w.guest), Generation(0), APP, w.key_requests()).await.unwrap().keys;
                assert_eq!((bytes(&keys), public(&keys)), (bytes(&first), public(&first)));
                assert_eq!((w.cluster.log.size(), peers.reached(path)[0]), (size + 2, Seat(2)));
            }
            assert_eq!(peers.reached(PATH_PEER_ASK), []);
        }
    });
}

#[test]
fn an_unsealed_partial_goes_only_to_the_node_that_a_committed_intent_names() {
    run(async {
        let w = World::new(3);
        let (holder, ask) = (&w.nodes[1].holder, w.ask());
        let partial = async |from, is_known| {
            let shown = OwnRequest { ask: ask.clone(), signature: Some(Arc::new(w.guest.handshake())) }.shown(from).unwrap();
            holder.partial(shown, from, is_known).await.unwrap()
        };
        assert!(partial(ME, true).await.is_empty(), "nothing is committed");
        let go = w.commit(&ask.request.intent(ME)).unwrap();
        assert!(partial(NodeIndex(3), true).await.is_empty(), "the intent names node 1");
        let [proven, unproven] = [partial(ME, false).await, partial(ME, true).await].map(|bytes| PartialPlain::decode(&bytes).unwrap());
        assert!(proven.elements == unproven.elements && proven.s != [0; 32] && unproven.s == [0; 32] && unproven.pos == go.pos);

        // The relay of a native guest gets only a sealed partial, whatever it asks for.
        let native = Client::new(&w.cluster, "guest");
        let (request, recipient) = native.request(&w.cluster, w.key_requests());
        assert_eq!(w.cluster.log.apply(&w.cluster.recorded(&request.intent(NodeIndex(0)), None)).outcomes[0].code, 0);
        let sealed = Out::decode(&holder.partial(native.ask(&request), ME, true).await.unwrap()).unwrap();
        assert_ne!(open(&request, &recipient, &sealed).unwrap().s, [0; 32]);
    });
}

#[test]
fn a_peer_answers_the_node_that_the_intent_names_and_no_other() {
    run(async {
        let w = World::new(3);
        let ask = w.ask();
        assert_eq!(w.asked(ask.clone(), 1).await, None);
        let intent = ask.request.intent(ME);
        // A change of any field gives an intent id that does not match the request.
        let mut other = vec![intent.clone(); 6];
        other[0].key_requests.pop();
        other[1].evidence_hash[0] ^= 1;
        other[2].req_hash[0] ^= 1;
        other[3].coordinator = NodeIndex(3);
        other[4].key_requests[0].1[0] ^= 1;
        other[5].key_requests.swap(0, 1);
        for intent in other {
            let go = w.commit(&intent).unwrap();
            assert_eq!(w.gone(go).await, Some(RefusalCode::IntentUnknown));
            assert_eq!(w.gone(Go { intent_id: ask.request.intent(ME).id(), ..go }).await, Some(RefusalCode::IntentUnknown));
        }
        let go = w.commit(&intent).unwrap();
        assert_eq!(w.gone(Go { pos: go.pos - 1, ..go }).await, Some(RefusalCode::IntentPosition));
        assert_eq!(w.gone(go).await, None);
        // Node 3 brings node 1's request: the intent that it leads to is not the committed one.
        let fresh = World { guest: w.guest, ..w };
        let ask = fresh.ask();
        assert_eq!(fresh.asked(ask.clone(), 3).await, None);
        let go = fresh.commit(&ask.request.intent(ME)).unwrap();
        assert_eq!(fresh.gone(go).await, Some(RefusalCode::IntentUnknown));
        // A client cannot use a mode that is meant for nodes, and a legacy-mode request has no session.
        assert_eq!(fresh.asked(ask.clone(), 0).await, Some(RefusalCode::NotTheCoordinator));
        assert_eq!(fresh.asked(Ask { sig: [1; 64], ..ask.clone() }, 1).await, Some(RefusalCode::BadSignature));
        assert_eq!(fresh.asked(Ask { session_pos: 3, ..ask }, 1).await, Some(RefusalCode::BadSignature));
    });
}

#[test]
fn evidence_counts_for_its_tls_key_its_app_and_its_instance() {
    run(async {
        let w = World::new(3);
        let native = Client::new(&w.cluster, "guest");
        let stranger = Client::legacy(&w.cluster, "stranger");
        let with = |evidence: &[u8], guest: &Client| {
            let mut ask = w.ask();
            ask.request.evidence_hash = binding::evidence_hash(evidence);
            Ask { evidence: evidence.to_vec(), spki: guest.spki.clone(), ..ask }
        };
        assert_eq!(
            w.asked_for(&native, with(&native.evidence, &native), 1).await,
            Some(RefusalCode::BindingMismatch),
            "a session is not dstack's"
        );
        assert_eq!(w.asked_for(&stranger, with(&w.guest.evidence, &stranger), 1).await, Some(RefusalCode::BindingMismatch));
        assert_eq!(w.asked_for(&stranger, with(&stranger.evidence, &stranger), 1).await, Some(RefusalCode::InstanceMismatch));
        let mut ask = w.ask();
        ask.evidence = stranger.evidence.clone();
        assert_eq!(w.asked(ask, 1).await, Some(RefusalCode::EvidenceHash));
        let mut ask = w.ask();
        ask.request.app_id = AppId([3; 20]);
        assert_eq!(w.asked(ask.clone(), 1).await, Some(RefusalCode::AppUnknown));
        assert_eq!(w.cluster.govern(ActionKind::SetAppPolicy, Object::App(AppId([3; 20])), Cluster::legacy_policy().encode()), None);
        assert_eq!(w.asked(ask, 1).await, Some(RefusalCode::AppIdMismatch));
        // Client-mode evidence is refused in legacy mode, and the reverse.
        let (request, _) = w.guest.request(&w.cluster, w.key_requests());
        assert_eq!(w.asked(w.guest.ask(&request), 1).await, Some(RefusalCode::SessionMismatch));
    });
}

#[test]
fn an_app_that_does_not_allow_it_is_refused_before_anything_is_recorded() {
    run(async {
        let w = World::new(3);
        w.set_policy(&AppPolicy { allow_legacy: false, ..Cluster::legacy_policy() });
        let size = w.cluster.log.size();
        let peers = InProcess::new(w.peers(&[]));
        assert_eq!(w.served(1, peers.clone()).await.unwrap_err().code, RefusalCode::LegacyNotAllowed);
        assert_eq!((w.cluster.log.size(), peers.sent().len()), (size, 0));
        assert_eq!(w.asked(w.ask(), 1).await, Some(RefusalCode::LegacyNotAllowed), "a peer that is asked all the same");
        // The key of the app CA alone, for a signature: the class is listed.
        let ca = vec![KeyRequest::new(KeyClass::P256, vec![]).unwrap()];
        let combine = w.nodes[0].combine(&w.cluster, peers);
        let served = combine.keys(w.wanted_by_request(&w.guest), Generation(0), APP, ca.clone()).await.unwrap();
        assert!(w.cluster.log.read(|state| state.intents.contains_key(&served.intent_id)));
        assert_eq!(served.keys[0].public.as_ref().unwrap().len(), 33);
        let both = [ca, w.key_requests()].concat();
        for wanted in [w.wanted(&w.guest), w.wanted_by_request(&w.guest)] {
            let refused = combine.keys(wanted, Generation(0), APP, both.clone()).await.unwrap_err();
            assert_eq!(refused.code, RefusalCode::PossessionUnproven, "each on its own occasion");
        }
    });
}

#[test]
fn evidence_is_taken_for_a_day_after_the_log_first_saw_it() {
    run(async {
        let w = World::new(3);
        w.served(1, InProcess::new(w.peers(&[]))).await.unwrap();
        let name = statement(&w.guest.evidence);
        let seen = w.cluster.log.read(|state| state.sightings[&APP][&name]);
        assert_eq!(seen, w.cluster.born);
        let at = |time| {
            assert_eq!(w.cluster.beacon(time), None);
            w.nodes.iter().for_each(|node| node.now.set(time));
        };
        at(w.cluster.born.plus_ms(DAY_MS));
        w.served(2, InProcess::asked_by(2, w.peers(&[]))).await.unwrap();
        assert_eq!(w.cluster.log.read(|state| state.sightings[&APP][&name]), seen, "the first sighting counts");
        at(w.cluster.born.plus_ms(DAY_MS + 1));
        let refusal = w.served(1, InProcess::new(w.peers(&[]))).await.unwrap_err();
        assert_eq!(refusal.code, RefusalCode::EvidenceSeen);
        // If the serving node skips the check, the log and its peers refuse.
        let ask = w.ask();
        assert_eq!(w.commit(&ask.request.intent(ME)), Err((RefusalCode::EvidenceSeen, 0)));
        assert_eq!(w.asked(ask, 1).await, Some(RefusalCode::EvidenceSeen));
        // A thief of evidence and key cannot make the evidence new by re-encoding it.
        let mut w = w;
        let original = w.guest.evidence.clone();
        for config in ["", "{}", "{ }"] {
            w.guest.evidence = rewritten(&original, config);
            assert_ne!(binding::evidence_hash(&w.guest.evidence), binding::evidence_hash(&original));
            let refusal = w.served(1, InProcess::new(w.peers(&[]))).await.unwrap_err();
            assert_eq!(refusal.code, RefusalCode::EvidenceSeen, "VmConfig {config:?}");
        }
        // The guest boots again: new evidence.
        let again = World { guest: Client::legacy(&w.cluster, "guest"), ..w };
        again.served(1, InProcess::new(again.peers(&[]))).await.unwrap();
    });
}

#[test]
fn a_node_that_records_other_evidence_gets_no_partial() {
    run(async {
        let w = World::new(3);
        let ask = w.ask();
        assert_eq!(w.asked(ask.clone(), 1).await, None);
        let stranger = statement(&Client::legacy(&w.cluster, "stranger").evidence);
        let go = w.commit_over(&ask.request.intent(ME), stranger).unwrap();
        assert_eq!(w.gone(go).await, Some(RefusalCode::EvidenceSeen));
        // With its own statement the next request is served.
        let ask = w.ask();
        assert_eq!(w.asked(ask.clone(), 1).await, None);
        let go = w.commit_over(&ask.request.intent(ME), statement(&w.guest.evidence)).unwrap();
        assert_eq!(w.gone(go).await, None);
    });
}

#[test]
fn a_revocation_after_the_intent_wins() {
    run(async {
        for (object, expected) in [
            (Object::App(APP), RefusalCode::AppRevoked),
            (Object::Platform(Platform::Tdx), RefusalCode::PlatformRevoked),
            (Object::Generation(Generation(0)), RefusalCode::GenerationRevoked),
        ] {
            let w = World::new(3);
            let ask = w.ask();
            assert_eq!(w.asked(ask.clone(), 1).await, None);
            let go = w.commit(&ask.request.intent(ME)).unwrap();
            assert_eq!(w.cluster.govern(ActionKind::Revoke, object, vec![]), None);
            assert_eq!(w.gone(go).await, Some(expected));
            assert_eq!(w.served(1, InProcess::new(w.peers(&[]))).await.unwrap_err().code, expected);
        }
    });
}

#[test]
fn the_apps_rate_is_counted_over_log_time() {
    run(async {
        let w = World::new(3);
        w.set_policy(&AppPolicy { rate: Rate { per_second: 2, burst: 2 }, ..Cluster::legacy_policy() });
        for _ in 0..2 {
            w.served(1, InProcess::new(w.peers(&[]))).await.unwrap();
        }
        let refusal = w.served(1, InProcess::new(w.peers(&[]))).await.unwrap_err();
        assert_eq!((refusal.code, refusal.retry_after_ms), (RefusalCode::RateLimited, 500));
        w.served(2, InProcess::asked_by(2, w.peers(&[]))).await.expect("another node has the app's rate for itself");
        let later = w.cluster.born.plus_ms(500);
        assert_eq!(w.cluster.beacon(later), None);
        w.served(1, InProcess::new(w.peers(&[]))).await.unwrap();
    });
}
