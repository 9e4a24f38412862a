//! Tests of threshold signing by three nodes over one log.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use dstack_actors::ports::Evidence as _;
use dstack_actors::signing::wire::{RoundMessage, RunAsk};
use dstack_certificates::{P256Key, PublicKey, identity, read::Certificate};
use dstack_protocol::command::Command;
use dstack_protocol::genesis::CaAlgorithm;
use dstack_protocol::governance::{ActionKind, HostsBody, Object};
use dstack_protocol::rpc::{PATH_PEER_SIGN_COMMIT, PATH_PEER_SIGN_ROUND, PATH_PEER_SIGN_RUN, PATH_PEER_SIGN_SHARE};
use dstack_protocol::sign::{AppPkClaim, Basis, ServerForm, ServerRequest, SignAsk, SignObject};
use dstack_protocol::state::SignedRow;
use dstack_protocol::{Epoch, Generation, NodeIndex, Refusal, RefusalCode, RootTag, Seat, Wire as _, binding};
use dstack_secret::Secret;
use dstack_test_cluster::client::{AppKey, Client};
use dstack_test_cluster::cluster::{APP, Cluster, DeviceEvidence};
use dstack_test_cluster::members::{Member, Net};
use dstack_test_cluster::{run, until};

const ROOT_CA: SignObject = SignObject::RootCa { generation: Generation(0) };

fn root_key(cluster: &Cluster, root: RootTag) -> Vec<u8> {
    cluster.log.read(|state| state.roots[&(Generation(0), root)].public_key.0.clone())
}

/// Checks the self-signed root certificate with code that is independent of the signers.
fn certifies_root(cluster: &Cluster, row: &SignedRow, algorithm: CaAlgorithm) {
    let root = PublicKey::root(algorithm, &root_key(cluster, RootTag::Ca)).unwrap();
    let certificate = Certificate::read(&row.bytes.0).unwrap();
    certificate.signed_by(&root).unwrap();
    assert_eq!(certificate.key(), &root);
    assert_eq!(cluster.log.read(|state| state.signed(&ROOT_CA).cloned()).as_ref(), Some(row));
}

async fn claimed(member: &Member, claim: &AppPkClaim) -> Result<SignedRow, Refusal> {
    member.signing.sign_on(claim.object(), Basis::Claim { claim_hash: claim.hash() }, &claim.encode()).await
}

#[test]
fn the_root_certificate_is_signed_once_whoever_asks() {
    run(async {
        let cluster = Cluster::new(3, 0).without_identity();
        let net = Net::new();
        let members = Member::formed(&cluster, &net).await;
        let (first, second) = tokio::join!(members[0].signing.sign(ROOT_CA), members[2].signing.sign(ROOT_CA));
        let row = first.unwrap();
        assert_eq!(second.unwrap(), row);
        certifies_root(&cluster, &row, CaAlgorithm::Ed25519);
        // A repeated request is answered from the log, without a run.
        net.forget();
        assert_eq!(members[1].signing.sign(ROOT_CA).await.unwrap(), row);
        assert!(net.sent(PATH_PEER_SIGN_COMMIT).is_empty());
        members.into_iter().for_each(|member| drop(member.kill()));
    });
}

#[test]
fn a_coordinator_that_is_overtaken_returns_the_stored_signature() {
    run(async {
        let cluster = Cluster::new(3, 0).without_identity();
        let net = Net::new();
        let members = Member::formed(&cluster, &net).await;
        net.on_request(|(from, ..)| *from != Seat(3));
        let overtake = async {
            until("an attempt of node 3", || net.sent(PATH_PEER_SIGN_COMMIT).pop()).await;
            members[0].signing.sign(ROOT_CA).await
        };
        let (slow, fast) = tokio::join!(members[2].signing.sign(ROOT_CA), overtake);
        assert_eq!(slow.unwrap(), fast.unwrap());
        members.into_iter().for_each(|member| drop(member.kill()));
    });
}

#[test]
fn with_one_node_gone_and_one_that_hangs_up_in_the_middle_signatures_still_come() {
    run(async {
        let cluster = Cluster::new(3, 0);
        assert_eq!(cluster.set_policy(APP), None);
        let net = Net::new();
        let members = Member::formed(&cluster, &net).await;
        let client = Client::new(&cluster, "guest");

        // Node 2 commits and then falls silent.
        net.on_request(|(_, to, path, _)| !(*to == Seat(2) && *path == PATH_PEER_SIGN_SHARE));
        certifies_root(&cluster, &members[0].signing.sign(ROOT_CA).await.unwrap(), CaAlgorithm::Ed25519);

        // In an ECDSA run it receives the first message and sends none.
        let key = AppKey::generate();
        let claim = client.claim(&cluster, &key);
        net.on_request(|(from, _, path, _)| !(*from == Seat(2) && *path == PATH_PEER_SIGN_ROUND));
        let row = claimed(&members[0], &claim).await.unwrap();
        identity::verify(&root_key(&cluster, RootTag::Id), &claim.object().identity_digest().unwrap(), &row.bytes.0).unwrap();

        // It becomes unreachable without warning.
        net.clear_hooks();
        net.cut(2);
        let other = Client::new(&cluster, "another");
        assert_eq!(claimed(&members[2], &other.claim(&cluster, &AppKey::generate())).await.unwrap_err().code, RefusalCode::SignPinned);
        assert_eq!(claimed(&members[2], &claim).await.unwrap(), row);
        members.into_iter().for_each(|member| drop(member.kill()));
    });
}

#[test]
fn a_wrong_share_is_noticed_and_others_sign() {
    run(async {
        let cluster = Cluster::new(3, 0).without_identity();
        let net = Net::new();
        let members = Member::formed(&cluster, &net).await;
        let spoiled = Arc::new(AtomicUsize::new(0));
        let count = Arc::clone(&spoiled);
        net.on_answer(move |seat, path, answer| {
            if seat == Seat(2) && path == PATH_PEER_SIGN_SHARE {
                // Changing the lowest byte of the scalar gives a wrong but well-formed share.
                let at = answer.len() - 32;
                answer[at] ^= 1;
                count.fetch_add(1, Ordering::SeqCst);
            }
        });
        certifies_root(&cluster, &members[0].signing.sign(ROOT_CA).await.unwrap(), CaAlgorithm::Ed25519);
        assert_eq!(spoiled.load(Ordering::SeqCst), 1, "named after its first wrong share, and not picked again");
        members.into_iter().for_each(|member| drop(member.kill()));
    });
}

#[test]
fn a_signer_acts_on_rows_of_its_own_state_and_on_each_run_once() {
    run(async {
        let cluster = Cluster::new(3, 0).without_identity();
        let net = Net::new();
        let members = Member::formed(&cluster, &net).await;
        let ask = |pos: u64, attempt: u32, signers: &[u16]| RunAsk {
            key: ROOT_CA.key(),
            ask_pos: pos,
            epoch: Epoch(1),
            attempt,
            signers: signers.iter().copied().map(NodeIndex).collect(),
            claim: Vec::new(),
        };
        let commit = |from: u16, ask: RunAsk| {
            let signing = members[1].signing.clone();
            async move { signing.answer(NodeIndex(from), PATH_PEER_SIGN_COMMIT, &ask.encode()).await.map_err(|refusal| refusal.code) }
        };
        let size = cluster.log.size();
        assert_eq!(commit(1, ask(size - 1, 1 << 16, &[1, 2])).await, Err(RefusalCode::SignUnknown), "nobody has asked");
        assert_eq!(commit(1, ask(size + 5, 1 << 16, &[1, 2])).await, Err(RefusalCode::NotYet));

        // A signature request is pending.
        let (beacon_pos, _) = cluster.latest_beacon();
        let mut sign = SignAsk { author: NodeIndex(1), beacon_pos, object: ROOT_CA, basis: Basis::State, sig: [0; 64] };
        sign.sig = cluster.keys[0].sign(&sign.signed_bytes(&cluster.id));
        assert_eq!(cluster.log.code(&Command::Sign(sign)), None);
        let pos = cluster.log.read(|state| state.asked(&ROOT_CA).unwrap().pos);
        assert_eq!(commit(3, ask(pos, 1 << 16, &[1, 2])).await, Err(RefusalCode::SignRun), "a number of another coordinator");
        assert_eq!(commit(1, ask(pos, 1 << 16, &[1, 3])).await, Err(RefusalCode::SignRun), "without this node");
        assert_eq!(commit(1, ask(pos, 1 << 16, &[1, 2, 3])).await, Err(RefusalCode::SignRun), "more than t signers");
        assert_eq!(commit(1, ask(pos, 1 << 16, &[2, 9])).await, Err(RefusalCode::SignRun), "no holder");
        let other_epoch = RunAsk { epoch: Epoch(2), ..ask(pos, 1 << 16, &[1, 2]) };
        assert_eq!(commit(1, other_epoch).await, Err(RefusalCode::SignRun));
        assert!(commit(1, ask(pos, 1 << 16, &[1, 2])).await.is_ok());
        assert_eq!(commit(1, ask(pos, 1 << 16, &[1, 2])).await, Err(RefusalCode::Duplicate), "one run for each name");
        // This root signs by FROST, whatever a peer requests.
        let signing = members[1].signing.clone();
        let run = signing.answer(NodeIndex(1), PATH_PEER_SIGN_RUN, &ask(pos, 1 << 16 | 1, &[1, 2]).encode()).await;
        assert_eq!(run.unwrap_err().code, RefusalCode::SignRun);
        certifies_root(&cluster, &members[2].signing.sign(ROOT_CA).await.unwrap(), CaAlgorithm::Ed25519);
        members.into_iter().for_each(|member| drop(member.kill()));
    });
}

#[test]
fn replayed_and_renamed_rounds_change_nothing_and_a_revoked_app_gets_no_signature() {
    run(async {
        let cluster = Cluster::new(3, 0);
        assert_eq!(cluster.set_policy(APP), None);
        let net = Net::new();
        let members = Member::formed(&cluster, &net).await;
        let client = Client::new(&cluster, "guest");
        let claim = client.claim(&cluster, &AppKey::generate());
        // A claim that its key did not sign, one over other evidence, one that is not the one named.
        for bad in [AppPkClaim { sig: [1; 64], ..claim.clone() }, AppPkClaim { evidence: client.evidence.clone(), ..claim.clone() }] {
            assert!(claimed(&members[0], &bad).await.is_err());
        }
        net.forget();
        let row = claimed(&members[0], &claim).await.unwrap();
        identity::verify(&root_key(&cluster, RootTag::Id), &claim.object().identity_digest().unwrap(), &row.bytes.0).unwrap();

        let rounds = net.sent(PATH_PEER_SIGN_ROUND);
        assert!(rounds.len() >= 6, "three rounds each way");
        for (from, to, path, body) in &rounds {
            let target = members[usize::from(to.0) - 1].signing.clone();
            // A replay by the author has no effect, and a replay by another node is refused.
            drop(target.answer(NodeIndex(from.0), path, body).await);
            let message = RoundMessage::decode(body).unwrap();
            let stranger = (1..=3).find(|i| !message.run.signers.contains(&NodeIndex(*i))).unwrap();
            assert_eq!(target.answer(NodeIndex(stranger), path, body).await.unwrap_err().code, RefusalCode::SignRun);
        }
        assert_eq!(cluster.log.read(|state| state.signed(&claim.object()).cloned()), Some(row));

        // The app is revoked while its request is pending, so nobody signs.
        let other = AppKey::generate();
        let object = SignObject::AppKey { generation: Generation(0), app_id: APP, app_epoch: 0, app_pk: other.public() };
        assert_eq!(cluster.govern(ActionKind::Revoke, Object::App(APP), Vec::new()), None);
        let refused = members[0].signing.sign_on(object, Basis::Claim { claim_hash: [1; 32] }, &[1]).await.unwrap_err();
        assert_eq!(refused.code, RefusalCode::AppRevoked);
        members.into_iter().for_each(|member| drop(member.kill()));
    });
}

#[test]
fn a_p256_root_signs_by_threshold_ecdsa() {
    run(async {
        let cluster = Cluster::with_ca(3, 0, CaAlgorithm::P256).without_identity();
        let net = Net::new();
        let members = Member::formed(&cluster, &net).await;
        certifies_root(&cluster, &members[1].signing.sign(ROOT_CA).await.unwrap(), CaAlgorithm::P256);
        members.into_iter().for_each(|member| drop(member.kill()));
    });
}

#[test]
fn s8_signers_certify_a_server_key_only_on_evidence_of_that_node() {
    run(async {
        let cluster = Cluster::new(3, 0).without_identity();
        let net = Net::new();
        let members = Member::formed(&cluster, &net).await;
        let key = |byte| *P256Key::from_scalar(&Secret::from_fn(|bytes| bytes.fill(byte))).unwrap().public();
        let quote =
            |machine: &Arc<_>, byte| DeviceEvidence(Arc::clone(machine)).evidence(binding::ratls_certificate(&key(byte).spki())).unwrap();
        let object = |form, byte, evidence| {
            let (public_key, hosts) = (key(byte).p256_compressed().unwrap(), vec!["kms-3.test".to_owned()]);
            SignObject::Server {
                generation: Generation(0),
                request: ServerRequest { index: NodeIndex(3), form, public_key, hosts, evidence },
            }
        };
        // Node 3 lies: it records a request and asks a signer directly.
        let recorded = |object: SignObject| {
            let (key, (beacon_pos, _)) = (object.key(), cluster.latest_beacon());
            let mut ask = SignAsk { author: NodeIndex(3), beacon_pos, object: object.clone(), basis: Basis::State, sig: [0; 64] };
            ask.sig = cluster.keys[2].sign(&ask.signed_bytes(&cluster.id));
            assert_eq!(cluster.log.code(&Command::Sign(ask)), None);
            let (ask_pos, signers) = (cluster.log.read(|state| state.asked(&object).unwrap().pos), vec![NodeIndex(1), NodeIndex(3)]);
            RunAsk { key, ask_pos, epoch: Epoch(1), attempt: 3 << 16, signers, claim: Vec::new() }.encode()
        };
        let refusal = async |run: &[u8]| members[0].signing.answer(NodeIndex(3), PATH_PEER_SIGN_COMMIT, run).await.unwrap_err().code;
        let own = &cluster.machines[2];
        let app = dstack_emulator::Measured::guest(&dstack_test_cluster::client::boot("guest", APP));
        let app = Arc::new(dstack_emulator::Machine::tdx("node-3", &cluster.roots).unwrap().running(app));
        net.cut(2);
        for form in ServerForm::ALL {
            for (evidence, expected) in [
                (Vec::new(), RefusalCode::EvidenceInvalid),
                (quote(own, 2), RefusalCode::EvidenceInvalid),
                (quote(&cluster.machines[1], 1), RefusalCode::PlatformIdentity),
                (quote(&app, 1), RefusalCode::MeasurementNotAllowed),
            ] {
                assert_eq!(refusal(&recorded(object(form, 1, evidence))).await, expected);
            }
            let row = members[2].signing.sign(object(form, 1, quote(own, 1))).await.unwrap();
            assert_eq!(Certificate::read(&row.bytes.0).unwrap().key(), &key(1));
        }

        // A request that was valid when it was recorded is not signed after the operators withdrew its host or its seat.
        let (pending, seat) = (recorded(object(ServerForm::Attested, 2, quote(own, 2))), Object::Seat(Seat(3)));
        assert_eq!(cluster.govern(ActionKind::SetSeatHosts, seat.clone(), HostsBody(vec!["other.test".to_owned()]).encode()), None);
        assert_eq!(refusal(&pending).await, RefusalCode::HostNotGranted);
        assert_eq!(cluster.govern(ActionKind::Revoke, seat, Vec::new()), None);
        assert_eq!(refusal(&pending).await, RefusalCode::SignUnknown);
        members.into_iter().for_each(|member| drop(member.kill()));
    });
}
