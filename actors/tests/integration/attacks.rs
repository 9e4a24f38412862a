//! Regression tests for attacks on share holders and signers.
//!
//! A security review found these attacks; each succeeded at commit f4f5f67.

use std::sync::Arc;
use std::time::Duration;

use dstack_actors::combine::OwnRequest;
use dstack_actors::signing::wire::RunAsk;
use dstack_certificates::{P256Key, PublicKey, read::Certificate};
use dstack_policy::Facts;
use dstack_protocol::codec::sha256;
use dstack_protocol::command::Command;
use dstack_protocol::genesis::CaAlgorithm;
use dstack_protocol::governance::{ActionKind, Object};
use dstack_protocol::policy::AppPolicy;
use dstack_protocol::release::{Ask, Go, Intent, KeyClass, KeyRequest, Mode, ReleaseRequest};
use dstack_protocol::rpc::{PATH_PEER_SIGN_COMMIT, PATH_PEER_SIGN_RUN};
use dstack_protocol::sign::{Basis, SignAsk, SignObject};
use dstack_protocol::{Epoch, Generation, NodeIndex, RefusalCode, RootTag, Wire as _};
use dstack_secret::Secret;
use dstack_test_cluster::client::{AppKey, Client, open, statement};
use dstack_test_cluster::cluster::{APP, COMPOSE, Cluster, copy};
use dstack_test_cluster::holders::Node;
use dstack_test_cluster::members::{Member, Net};
use dstack_test_cluster::run;

fn key_request(class: KeyClass, ctx: &[u8]) -> KeyRequest {
    KeyRequest::new(class, ctx.to_vec()).unwrap()
}

/// Evidence is verified as in production; the policy lists the image of the victim's guests.
#[test]
fn k2_a_strangers_os_does_not_get_a_guests_disk_key() {
    run(async {
        let (cluster, shares) = Cluster::with_root(3);
        let holder = Node::start(&cluster, 2, copy(&shares[1])).holder;
        let victim = Client::new(&cluster, "guest");
        let stranger = Client::under_foreign_os(&cluster, "guest");
        let collateral_id = cluster.log.read(|state| state.collateral_id);
        let os = |guest: &Client| Facts::from(&*cluster.verifier()(&guest.evidence, &collateral_id, cluster.born).unwrap()).os_image();
        assert_ne!(os(&stranger), os(&victim), "control: a policy that lists its images tells them apart");
        let (request, recipient) = stranger.request(&cluster, vec![key_request(KeyClass::Disk, &victim.instance)]);
        let asked = holder.ask(stranger.ask(&request), NodeIndex(0)).await;
        let intent = request.intent(NodeIndex(0));
        let outcome = cluster.log.apply(&cluster.recorded(&intent, None)).outcomes[0];
        let gone = holder.go(Go { intent_id: intent.id(), pos: outcome.pos }).await;
        let partial = gone.ok().and_then(|out| open(&request, &recipient, &out));
        assert!(partial.is_none(), "ask: {asked:?}; node 2 gave its partial of the disk key of the victim's instance to the stranger's OS");
    });
}

/// The owner of another app has a guest of an allowed image, whose agent measures what apps ask it to (`EmitEvent`). After its boot the guest
/// measures the events of the victim, and shows a log in which its own boot is nothing but digests.
#[test]
fn k2_a_guest_that_hides_its_boot_is_not_the_app_that_it_names_later() {
    use dstack_attest::eventlog::runtime_digest;
    use dstack_attest::wire::{Attestation, EventVersion, PlatformEvidence, RUNTIME_EVENT_TYPE, RuntimeEvent, TdxEvent};
    use dstack_emulator::{Machine, Measured, eventlog};
    use dstack_tee::Device as _;

    let cluster = Cluster::new(3, 0);
    let own = Measured::compose(b"{\"name\":\"another\"}").td_registers().events;
    let victims = [("app-id", APP.0.to_vec()), ("compose-hash", sha256(&[COMPOSE]).to_vec()), ("instance-id", vec![2; 20])];
    let later = victims.map(|(name, payload)| eventlog::RuntimeEvent::new(name, payload));
    let all = [own.as_slice(), &later].concat();
    let machine = Machine::tdx("another", &cluster.roots).unwrap().running(Measured::Started(all.clone()));
    let evidence = machine.evidence([7; 64]).unwrap();
    let collateral_id = cluster.log.read(|state| state.collateral_id);
    let app = |evidence: &[u8]| cluster.verifier()(evidence, &collateral_id, cluster.born).map(|identity| identity.app_id());
    let honest = app(&evidence).unwrap();
    assert!(honest.is_some() && honest != Some(APP), "control: the first events count");

    let event = |event: &eventlog::RuntimeEvent| RuntimeEvent {
        event: event.name.clone(),
        payload: event.payload.clone(),
        version: EventVersion::V1,
    };
    let mut attestation = Attestation::decode(&evidence).unwrap();
    let PlatformEvidence::Tdx(td) = &mut attestation.platform else { panic!("a TDX guest") };
    td.event_log = all
        .iter()
        .enumerate()
        .map(|(at, measured)| {
            let (measured, digest) = (event(measured), runtime_digest(&event(measured)).to_vec());
            match at < own.len() {
                true => TdxEvent { imr: 3, event_type: 4, digest, ..TdxEvent::default() },
                false => {
                    let (event, event_payload) = (measured.event, measured.payload);
                    TdxEvent { imr: 3, event_type: RUNTIME_EVENT_TYPE, digest, event, event_payload, ..TdxEvent::default() }
                }
            }
        })
        .collect();
    attestation.runtime_events = later.iter().map(event).collect();
    for forged in [attestation.encode(), attestation.encode_v1()] {
        assert_eq!(app(&forged).map_err(|refusal| refusal.code), Err(RefusalCode::EvidenceInvalid));
    }
}

/// A node records that it is about to combine an app's CA key, over evidence that it invented, asks no holder, and wants its own key
/// certified as that CA.
#[test]
fn s4_an_intent_that_nobody_released_gives_no_app_ca() {
    run(async {
        let cluster = Cluster::new(3, 0).without_identity();
        assert_eq!(cluster.govern(ActionKind::SetAppPolicy, Object::App(APP), Cluster::legacy_policy().encode()), None);
        let net = Net::new();
        let members = Member::formed(&cluster, &net).await;
        let (beacon_pos, _) = cluster.latest_beacon();
        let intent = Intent {
            req_hash: [0xbb; 32],
            evidence_hash: [0xbb; 32],
            generation: Generation(0),
            mode: Mode::Legacy,
            coordinator: NodeIndex(3),
            beacon_pos,
            app_id: APP,
            key_requests: vec![(KeyClass::P256, key_request(KeyClass::P256, &[]).ctx_hash())],
        };
        let _refused_or_not = cluster.log.code(&cluster.recorded(&intent, Some([0xbb; 32])));
        let key = P256Key::from_scalar(&Secret::from_fn(|scalar: &mut [u8; 32]| scalar.fill(5))).unwrap();
        let own = key.public();
        let object = SignObject::AppCa { generation: Generation(0), app_id: APP, app_epoch: 0, public_key: own.p256_compressed().unwrap() };
        let basis = Basis::Release { intent_id: intent.id() };
        let signed = tokio::time::timeout(Duration::from_secs(20), members[2].signing.sign_on(object, basis, &[])).await;
        let certified = signed.ok().and_then(Result::ok).map(|row| {
            let certificate = Certificate::read(&row.bytes.0).unwrap();
            let root = cluster.log.read(|state| state.roots[&(Generation(0), RootTag::Ca)].public_key.0.clone());
            certificate.signed_by(&PublicKey::root(CaAlgorithm::Ed25519, &root).unwrap()).unwrap();
            certificate.key() == own
        });
        members.into_iter().for_each(|member| drop(member.kill()));
        assert_eq!(certified, None, "the root certified the liar's own key as the CA of an app that never ran");
    });
}

/// Every certificate of a guest contains its evidence and public key. A node that has only these, and that the guest never called, requests
/// the key of the app's CA. The app does not allow legacy mode.
#[test]
fn s5_what_anybody_can_read_of_a_guest_gives_no_partial() {
    run(async {
        let (cluster, shares) = Cluster::with_root(3);
        let policy = AppPolicy { allow_legacy: false, ..Cluster::legacy_policy() };
        assert_eq!(cluster.govern(ActionKind::SetAppPolicy, Object::App(APP), policy.encode()), None);
        let holder = Node::start(&cluster, 2, copy(&shares[1])).holder;
        let guest = Client::legacy(&cluster, "guest");
        let (evidence, spki) = (guest.evidence.clone(), guest.spki.clone());
        let (request, recipient) = guest.request(&cluster, vec![key_request(KeyClass::P256, &[])]);
        // From here on the guest's private key is gone.
        drop(guest);
        let request = ReleaseRequest { mode: Mode::Legacy, ..request };
        let ask = Ask {
            request: request.clone(),
            sig: [0; 64],
            session_pos: 0,
            spki,
            evidence: evidence.clone(),
            possession: None,
            ticket: None,
        };
        let asked = holder.ask(ask, NodeIndex(1)).await;
        let intent = request.intent(NodeIndex(1));
        let outcome = cluster.log.apply(&cluster.recorded(&intent, Some(statement(&evidence)))).outcomes[0];
        assert_eq!(RefusalCode::from_number(outcome.code), None);
        let gone = holder.go(Go { intent_id: intent.id(), pos: outcome.pos }).await;
        let partial = gone.ok().and_then(|out| open(&request, &recipient, &out));
        assert!(partial.is_none(), "ask: {asked:?}; node 2 gave node 1 its partial of the app's CA key");
    });
}

/// Another node has served the guest, so the holder has verified its evidence and signature. That proof counts only for that node.
#[test]
fn s5_a_guests_signature_serves_the_node_that_shows_it() {
    run(async {
        let (cluster, shares) = Cluster::with_root(3);
        assert_eq!(cluster.govern(ActionKind::SetAppPolicy, Object::App(APP), Cluster::legacy_policy().encode()), None);
        let holder = Node::start(&cluster, 2, copy(&shares[1])).holder;
        let guest = Client::legacy(&cluster, "guest");
        let asked = async |ask: Ask, from| holder.ask(ask, NodeIndex(from)).await.err().map(|refusal| refusal.code);
        let (keys, ca) = (guest.released_to(&cluster, 1, KeyClass::Env), guest.released_to(&cluster, 1, KeyClass::P256));
        let light = |ask: &Ask| Ask { evidence: vec![], possession: None, ..ask.clone() };
        assert_eq!(asked(light(&keys), 1).await, Some(RefusalCode::NeedEvidence));
        let mut of_another_history = guest.released(&cluster, 1, KeyClass::Env);
        of_another_history.ask.request.beacon = [9; 32];
        assert!(asked(of_another_history.shown(NodeIndex(1)).unwrap(), 1).await.is_some());
        assert_eq!(asked(light(&keys), 1).await, Some(RefusalCode::NeedEvidence), "that proof is not kept");
        assert_eq!(asked(keys.clone(), 1).await, None);
        assert_eq!(asked(light(&keys), 1).await, None, "shown once");
        // Node 3 copies what is public, then everything but the signature.
        assert_eq!(asked(light(&keys), 3).await, Some(RefusalCode::NeedEvidence));
        assert_eq!(asked(Ask { possession: None, ..keys.clone() }, 3).await, Some(RefusalCode::PossessionUnproven));
        // As a holder, it has seen the proof of node 1. It replays the proof for that request and for one sealed to itself.
        let mut own = keys.clone();
        own.request.epk[0] ^= 1;
        for copied in [&keys, &own, &ca] {
            assert_eq!(asked(copied.clone(), 3).await, Some(RefusalCode::PossessionUnproven));
        }
        assert_eq!(asked(guest.released_to(&cluster, 3, KeyClass::Env), 3).await, None, "control: the guest called node 3 as well");
        // A handshake authorizes no CA key and a certificate request no disk key, not even for the node that the guest called.
        assert_eq!(asked(light(&ca), 1).await, Some(RefusalCode::NeedEvidence));
        for (ask, other) in [(&keys, &ca), (&ca, &keys)] {
            let crossed = Ask { possession: other.possession.clone(), ..ask.clone() };
            assert_eq!(asked(crossed, 2).await, Some(RefusalCode::PossessionUnproven));
        }
        assert_eq!(asked(ca.clone(), 1).await, None);
    });
}

/// A malicious node's signature request is in the log and names a committed intent. The node drives the runs itself and sends the signers
/// whatever it has.
#[test]
fn s4_signers_judge_the_guest_that_a_key_rests_on() {
    run(async {
        let cluster = Cluster::new(3, 0);
        assert_eq!(cluster.govern(ActionKind::SetAppPolicy, Object::App(APP), Cluster::legacy_policy().encode()), None);
        let net = Net::new();
        let members = Member::formed(&cluster, &net).await;
        let guest = Client::legacy(&cluster, "guest");
        let ca = |byte: u8| {
            let key = P256Key::from_scalar(&Secret::from_fn(|scalar: &mut [u8; 32]| scalar.fill(byte))).unwrap();
            SignObject::AppCa { generation: Generation(0), app_id: APP, app_epoch: 0, public_key: key.public().p256_compressed().unwrap() }
        };
        let app_key = SignObject::AppKey { generation: Generation(0), app_id: APP, app_epoch: 0, app_pk: AppKey::generate().public() };
        let mut attempt = 3 << 16;
        for (object, class, path) in [(ca(5), KeyClass::P256, PATH_PEER_SIGN_COMMIT), (app_key, KeyClass::K256, PATH_PEER_SIGN_RUN)] {
            let (good, other) = (guest.released_to(&cluster, 3, class), guest.released_to(&cluster, 3, class));
            let basis = Basis::Release { intent_id: good.request.intent(NodeIndex(3)).id() };
            let mut ask =
                SignAsk { author: NodeIndex(3), beacon_pos: cluster.latest_beacon().0, object: object.clone(), basis, sig: [0; 64] };
            ask.sig = cluster.keys[2].sign(&ask.signed_bytes(&cluster.id));
            assert_eq!(cluster.log.code(&Command::Sign(ask)), None);
            let ask_pos = cluster.log.read(|state| state.asked(&object).unwrap().pos);
            let unsigned = Ask { possession: None, ..good.clone() };
            let unproven = Ask { evidence: vec![], ..good.clone() };
            let signature = if class == KeyClass::P256 { guest.handshake() } else { guest.certificate_request() };
            let crossed = OwnRequest { ask: good, signature: Some(Arc::new(signature)) }.shown(NodeIndex(3)).unwrap();
            let shown = [vec![], vec![1, 2, 3], other.encode(), unsigned.encode(), unproven.encode(), crossed.encode()];
            for (number, claim) in shown.into_iter().enumerate() {
                attempt += 1;
                let signers = vec![NodeIndex(1), NodeIndex(3)];
                let run = RunAsk { key: object.key(), ask_pos, epoch: Epoch(1), attempt, signers, claim };
                let answer = members[0].signing.answer(NodeIndex(3), path, &run.encode()).await;
                let code = answer.map(drop).unwrap_err().code;
                let expected = [
                    &[RefusalCode::SignBasis, RefusalCode::NotYet][..],
                    &[RefusalCode::Malformed],
                    &[RefusalCode::SignBasis],
                    &[RefusalCode::PossessionUnproven],
                    &[RefusalCode::NeedEvidence],
                    &[RefusalCode::PossessionUnproven],
                ];
                assert!(expected[number].contains(&code), "{class:?}, {number}: {code}");
            }
        }
        // As a holder, node 3 has seen a request of node 1 with its proof. It cannot present that in the name of node 1.
        let seen = guest.released_to(&cluster, 1, KeyClass::P256);
        let basis = Basis::Release { intent_id: seen.request.intent(NodeIndex(1)).id() };
        let mut ask = SignAsk { author: NodeIndex(1), beacon_pos: cluster.latest_beacon().0, object: ca(7), basis, sig: [0; 64] };
        ask.sig = cluster.keys[0].sign(&ask.signed_bytes(&cluster.id));
        assert_eq!(cluster.log.code(&Command::Sign(ask)), None);
        let (ask_pos, signers) = (cluster.log.read(|state| state.asked(&ca(7)).unwrap().pos), vec![NodeIndex(2), NodeIndex(3)]);
        let run = RunAsk { key: ca(7).key(), ask_pos, epoch: Epoch(1), attempt: attempt + 1, signers, claim: seen.encode() };
        let answer = members[1].signing.answer(NodeIndex(3), PATH_PEER_SIGN_COMMIT, &run.encode()).await;
        assert_eq!(answer.map_err(|refusal| refusal.code), Err(RefusalCode::SignBasis));

        // An honest node with a real guest still gets its key signed.
        let request = guest.released(&cluster, 1, KeyClass::P256);
        let row = members[0].signing.sign_released(ca(6), &request).await.unwrap();
        assert_eq!((row.ask.object, row.ask.author), (ca(6), NodeIndex(1)));
        members.into_iter().for_each(|member| drop(member.kill()));
    });
}
