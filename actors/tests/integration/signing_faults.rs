//! Tests of threshold signing under crashes, cheating, lost secrets and missing roots.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use dstack_actors::signing::wire::{RoundMessage, RunAsk};
use dstack_certificates::identity;
use dstack_protocol::ceremony::MessageKind;
use dstack_protocol::command::Command;
use dstack_protocol::env::{EnvAttempt, EnvPubBody};
use dstack_protocol::governance::{ActionKind, Object};
use dstack_protocol::limits::SIGN_RUNS_OF_ONE_MAX;
use dstack_protocol::release::KeyClass;
use dstack_protocol::rpc::{PATH_PEER_SIGN_COMMIT, PATH_PEER_SIGN_PAIR, PATH_PEER_SIGN_ROUND, PATH_PEER_SIGN_RUN};
use dstack_protocol::sign::{AppPkClaim, Basis, SignAsk, SignObject};
use dstack_protocol::state::SignedRow;
use dstack_protocol::{Epoch, Generation, NodeIndex, Refusal, RefusalCode, RootTag, Seat, Wire as _};
use dstack_test_cluster::client::{AppKey, Client};
use dstack_test_cluster::cluster::{APP, Cluster};
use dstack_test_cluster::members::{Member, Net, Request};
use dstack_test_cluster::{run, until};

const GENERATION: Generation = Generation(0);
const ENVPUB: [u8; 32] = [0x42; 32];
const ROOT_CA: SignObject = SignObject::RootCa { generation: GENERATION };

fn root_key(cluster: &Cluster, root: RootTag) -> Vec<u8> {
    cluster.log.read(|state| state.roots[&(GENERATION, root)].public_key.0.clone())
}

async fn claimed(member: &Member, claim: &AppPkClaim) -> Result<SignedRow, Refusal> {
    member.signing.sign_on(claim.object(), Basis::Claim { claim_hash: claim.hash() }, &claim.encode()).await
}

/// Checks a signature of root `id` with code that is independent of the signers.
fn by_identity(cluster: &Cluster, row: &SignedRow) {
    let digest = row.ask.object.identity_digest().unwrap();
    identity::verify(&root_key(cluster, RootTag::Id), &digest, &row.bytes.0).unwrap();
}

/// A claim to a new key, which needs an ECDSA run of its own.
fn new_claim(cluster: &Cluster, name: &str) -> AppPkClaim {
    Client::new(cluster, name).claim(cluster, &AppKey::generate())
}

/// Obtains a dated signature over the env key, of which there is a new one each minute. Retries on retryable refusals.
async fn dated(cluster: &Cluster, member: &Member) {
    assert_eq!(cluster.beacon(cluster.log_time().plus_ms(61_000)), None);
    let timestamp_s = cluster.log_time().0 / 1000;
    let object = SignObject::EnvKeyAt { generation: GENERATION, app_id: APP, envpub: ENVPUB, timestamp_s };
    for _ in 0..4 {
        match member.signing.sign(object.clone()).await {
            Ok(row) => {
                assert_eq!(row.ask.object, object);
                return by_identity(cluster, &row);
            }
            Err(refusal) => assert!(refusal.code.retryable(), "{refusal}"),
        }
    }
    panic!("no signature");
}

/// Publishes the app's env key as the named node would.
fn publish_env_key(cluster: &Cluster) {
    let attempt = EnvAttempt { app_id: APP, generation: GENERATION, app_epoch: 0, attempt: 1, operator: None };
    assert_eq!(cluster.log.code(&Command::Env(attempt)), None);
    let named = cluster.log.read(|state| state.env_keys[&(GENERATION, APP)].combiner);
    let body =
        EnvPubBody { app_id: APP, generation: GENERATION, app_epoch: 0, attempt: 1, envpub: ENVPUB, sealed_envpub: [10; 32] }.encode();
    let message = cluster.keys[usize::from(named.0) - 1].sign_message(&cluster.id, MessageKind::EnvPub, named, [0; 32], body);
    assert_eq!(cluster.log.code(&Command::Ceremony(message)), None);
}

/// A malicious node has a guest's valid claim to one key, and uses it to request a signature over another key.
#[test]
fn s4_a_claim_has_no_other_key_signed() {
    run(async {
        let cluster = Cluster::new(3, 0);
        assert_eq!(cluster.govern(ActionKind::SetAppPolicy, Object::App(APP), Cluster::legacy_policy().encode()), None);
        let members = Member::formed(&cluster, &Net::new()).await;
        let claim = new_claim(&cluster, "guest");
        let SignObject::AppKey { app_pk: liars, .. } = new_claim(&cluster, "liar").object() else { panic!("an app's key") };
        let object = SignObject::AppKey { generation: GENERATION, app_id: APP, app_epoch: 0, app_pk: liars };
        let basis = Basis::Claim { claim_hash: claim.hash() };
        assert_eq!(members[2].signing.sign_on(object.clone(), basis, &claim.encode()).await.unwrap_err().code, RefusalCode::ClaimInvalid);
        assert!(cluster.log.read(|state| state.signed(&object).is_none()));
        by_identity(&cluster, &claimed(&members[1], &claim).await.unwrap());
    });
}

#[test]
fn with_a_node_dead_every_kind_of_signature_is_made_and_a_dead_coordinators_run_is_finished_by_another() {
    run(async {
        let cluster = Cluster::new(3, 0);
        assert_eq!(cluster.govern(ActionKind::SetAppPolicy, Object::App(APP), Cluster::legacy_policy().encode()), None);
        let net = Net::new();
        let mut members = Member::formed(&cluster, &net).await;
        publish_env_key(&cluster);

        // Node 1 leads, has asked for the root's certificate, and dies before any run of it is over.
        net.on_request(|(from, ..)| *from != Seat(1));
        let asking = members[0].signing.clone();
        let asked = tokio::spawn(async move { asking.sign(ROOT_CA).await });
        let pos = until("the ask in the log", || cluster.log.read(|state| state.asked(&ROOT_CA).map(|ask| ask.pos))).await;
        asked.abort();
        drop(members.remove(0).kill());
        net.cut(1);
        net.clear_hooks();
        let row = members[0].signing.sign(ROOT_CA).await.unwrap();
        assert_eq!((row.ask.pos, row.ask.author), (pos, NodeIndex(1)), "the ask of the dead node, finished by another");

        // Everything new, with one node dead: app key by claim, app CA, env key, dated env key.
        let claim = new_claim(&cluster, "guest");
        by_identity(&cluster, &claimed(&members[1], &claim).await.unwrap());
        let public_key = p256_point();
        let ca = SignObject::AppCa { generation: GENERATION, app_id: APP, app_epoch: 0, public_key };
        let request = Client::legacy(&cluster, "guest").released(&cluster, 2, KeyClass::P256);
        let row = members[0].signing.sign_released(ca.clone(), &request).await.unwrap();
        assert_eq!(cluster.log.read(|state| state.signed(&ca).cloned()), Some(row));
        let envpub = SignObject::EnvKey { generation: GENERATION, app_id: APP, envpub: ENVPUB };
        by_identity(&cluster, &members[0].signing.sign(envpub).await.unwrap());
        dated(&cluster, &members[1]).await;
        members.into_iter().for_each(|member| drop(member.kill()));
    });
}

fn p256_point() -> [u8; 33] {
    // The generator of P-256, compressed.
    let hex = "036b17d1f2e12c4247f8bce6e563a440f277037d812deb33a0f4a13945d898c296";
    let mut point = [0; 33];
    for (byte, at) in point.iter_mut().zip((0..).step_by(2)) {
        *byte = u8::from_str_radix(&hex[at..at + 2], 16).unwrap();
    }
    point
}

/// A cheater learns one bit of a pair's secrets with each try, and a host can restart the victim with an old disk. Pairwise secrets are
/// therefore never stored, so a restart makes the leaked bits useless.
#[test]
fn g6_secrets_of_pairs_are_made_anew_at_each_start() {
    run(async {
        let cluster = Cluster::new(3, 0);
        assert_eq!(cluster.set_policy(APP), None);
        let net = Net::new();
        let mut members = Member::formed(&cluster, &net).await;
        publish_env_key(&cluster);
        let restart = |members: &mut Vec<Member>, at: usize| {
            let files = members.remove(at).kill();
            assert_eq!(files.count(), RootTag::ALL.len(), "its shares, and nothing else");
            let seat = u16::try_from(at + 1).unwrap();
            members.insert(at, Member::start(&cluster, &net, seat, Arc::clone(&cluster.machines[at]), files));
        };
        let signs = async |members: &[Member], with: usize| {
            until("node 3 to have all pairs", || {
                (members[2].shares.pairs_count(RootTag::Id) == 2 && members[2].signing.can_sign(RootTag::Id)).then_some(())
            })
            .await;
            // The third node is cut off, so these two must sign together.
            let third = u16::try_from(2 - with).unwrap();
            net.cut(third);
            dated(&cluster, &members[2]).await;
            net.heal(third);
        };

        // While renewal is blocked, the other nodes sign without it.
        net.on_request(|(_, _, path, _)| *path != PATH_PEER_SIGN_PAIR);
        restart(&mut members, 2);
        until("node 3 to hold its share without pairs", || {
            (members[2].signing.pairs_missing(RootTag::Id) == [NodeIndex(1), NodeIndex(2)]).then_some(())
        })
        .await;
        assert!(!members[2].signing.can_sign(RootTag::Id) && members[2].signing.can_sign(RootTag::Ca));
        dated(&cluster, &members[0]).await;
        dated(&cluster, &members[2]).await;

        // Once renewal is unblocked, both pairs are renewed and installed.
        net.clear_hooks();
        signs(&members, 1).await;
        signs(&members, 0).await;

        // If both ends of a pair start at once, only one setup runs.
        restart(&mut members, 1);
        restart(&mut members, 2);
        signs(&members, 1).await;
        members.into_iter().for_each(|member| drop(member.kill()));
    });
}

#[test]
fn a_cheat_is_left_out_and_the_others_sign() {
    run(async {
        let cluster = Cluster::new(3, 0);
        assert_eq!(cluster.set_policy(APP), None);
        let net = Net::new();
        let members = Member::formed(&cluster, &net).await;
        publish_env_key(&cluster);
        // Flip one bit of the OT extension matrix in each first message of node 2, after the run, envelope, pair and header.
        let spoiled = Arc::new(AtomicU32::new(0));
        let count = Arc::clone(&spoiled);
        net.on_request(move |request: &mut Request| {
            if request.0 == Seat(2)
                && request.2 == PATH_PEER_SIGN_ROUND
                && let Ok(mut round) = RoundMessage::decode(&request.3)
                && round.message[47] == 1
            {
                round.message[56 + 32 + 2 + 96 + 100] ^= 1;
                request.3 = round.encode();
                count.fetch_add(1, Ordering::SeqCst);
            }
            true
        });
        // Node 2 is the nearest to node 1, so the first run is with it.
        dated(&cluster, &members[0]).await;
        assert!(spoiled.load(Ordering::SeqCst) >= 1);
        assert_eq!(members[0].signing.expelled(RootTag::Id), [NodeIndex(2)]);
        net.clear_hooks();

        // From then on node 1 refuses it, for this root only. A pair renewal does not readmit it.
        let (beacon_pos, _) = cluster.latest_beacon();
        let object = SignObject::EnvKey { generation: GENERATION, app_id: APP, envpub: ENVPUB };
        let mut ask = SignAsk { author: NodeIndex(2), beacon_pos, object: object.clone(), basis: Basis::State, sig: [0; 64] };
        ask.sig = cluster.keys[1].sign(&ask.signed_bytes(&cluster.id));
        assert_eq!(cluster.log.code(&Command::Sign(ask)), None);
        let ask_pos = cluster.log.read(|state| state.asked(&object).unwrap().pos);
        let signers = vec![NodeIndex(1), NodeIndex(2)];
        let with_the_cheat = RunAsk { key: object.key(), ask_pos, epoch: Epoch(1), attempt: 2 << 16 | 7, signers, claim: Vec::new() };
        let refused = members[0].signing.answer(NodeIndex(2), PATH_PEER_SIGN_RUN, &with_the_cheat.encode()).await.unwrap_err();
        assert_eq!(refused.code, RefusalCode::SignerExpelled, "{refused}");
        assert!(members[0].signing.pairs_missing(RootTag::Id).is_empty());
        members[0].signing.sign(ROOT_CA).await.unwrap();
        // Node 3 has expelled neither of them.
        net.cut(1);
        dated(&cluster, &members[2]).await;
        members.into_iter().for_each(|member| drop(member.kill()));
    });
}

/// Node 3 sends first rounds of runs that it abandons, and names real and invented nodes as their coordinators.
#[test]
fn g5_one_node_takes_its_own_places_whomever_it_names() {
    run(async {
        let cluster = Cluster::new(3, 0);
        assert_eq!(cluster.set_policy(APP), None);
        let net = Net::new();
        let members = Member::formed(&cluster, &net).await;
        publish_env_key(&cluster);
        let (beacon_pos, _) = cluster.latest_beacon();
        let object = SignObject::EnvKey { generation: GENERATION, app_id: APP, envpub: ENVPUB };
        let mut ask = SignAsk { author: NodeIndex(3), beacon_pos, object: object.clone(), basis: Basis::State, sig: [0; 64] };
        ask.sig = cluster.keys[2].sign(&ask.signed_bytes(&cluster.id));
        assert_eq!(cluster.log.code(&Command::Sign(ask)), None);
        let ask_pos = cluster.log.read(|state| state.asked(&object).unwrap().pos);
        // Node 3 sends nothing further in these runs.
        net.cut(3);
        for victim in [1u16, 2] {
            let signing = &members[usize::from(victim) - 1].signing;
            for (coordinator, count) in [1u32, 2, 3, 4, 0x7fff].into_iter().flat_map(|node| (0..16).map(move |count| (node, count))) {
                let signers = vec![NodeIndex(victim), NodeIndex(3)];
                let attempt = coordinator << 16 | 0x8000 | count;
                let run = RunAsk { key: object.key(), ask_pos, epoch: Epoch(1), attempt, signers, claim: Vec::new() };
                let round = RoundMessage { run, message: vec![0; 40] }.encode();
                let refused = signing.answer(NodeIndex(3), PATH_PEER_SIGN_ROUND, &round).await.unwrap_err();
                let stranger = coordinator > 3;
                assert!(!stranger || refused.code == RefusalCode::SignRun, "{refused}");
            }
            assert_eq!(signing.running(), SIGN_RUNS_OF_ONE_MAX, "node {victim}");
        }
        dated(&cluster, &members[0]).await;
        members.into_iter().for_each(|member| drop(member.kill()));
    });
}

#[test]
fn g5_abandoned_frost_commitments_use_only_their_senders_slots() {
    run(async {
        let cluster = Cluster::new(3, 0).without_identity();
        let net = Net::new();
        let members = Member::formed(&cluster, &net).await;
        let (beacon_pos, _) = cluster.latest_beacon();
        let mut ask = SignAsk { author: NodeIndex(3), beacon_pos, object: ROOT_CA, basis: Basis::State, sig: [0; 64] };
        ask.sig = cluster.keys[2].sign(&ask.signed_bytes(&cluster.id));
        assert_eq!(cluster.log.code(&Command::Sign(ask)), None);
        let ask_pos = cluster.log.read(|state| state.asked(&ROOT_CA).unwrap().pos);
        for victim in [1u16, 2] {
            let signing = &members[usize::from(victim) - 1].signing;
            let commit = async |attempt: u32| {
                let signers = vec![NodeIndex(victim), NodeIndex(3)];
                let run = RunAsk { key: ROOT_CA.key(), ask_pos, epoch: Epoch(1), attempt, signers, claim: Vec::new() };
                signing.answer(NodeIndex(3), PATH_PEER_SIGN_COMMIT, &run.encode()).await.err().map(|refusal| refusal.code)
            };
            for count in (0..u32::MAX).take(SIGN_RUNS_OF_ONE_MAX) {
                assert_eq!(commit(3 << 16 | count).await, None);
            }
            assert_eq!(commit(3 << 16 | 0x8000).await, Some(RefusalCode::Overloaded));
            assert_eq!(commit(1 << 16 | 0x8000).await, Some(RefusalCode::SignRun), "in the name of node 1");
            assert_eq!(signing.running(), SIGN_RUNS_OF_ONE_MAX, "node {victim}");
        }
        members[0].signing.sign(ROOT_CA).await.unwrap();
        members.into_iter().for_each(|member| drop(member.kill()));
    });
}

#[test]
fn a_cluster_with_prf_alone_gets_the_other_roots_and_one_that_lost_its_files_is_done_without() {
    run(async {
        let cluster = Cluster::new(3, 0);
        drop(cluster.dkg());
        assert_eq!(cluster.set_policy(APP), None);
        let before = cluster.public_key();
        let net = Net::new();
        let mut members: Vec<Member> = (1..=3).map(|seat| Member::honest(&cluster, &net, seat)).collect();
        let rows = until("roots ca and id", || {
            cluster.log.read(|state| {
                let row = |root| state.roots.get(&(GENERATION, root)).map(|row| (row.attempt, row.epoch));
                Some((row(RootTag::Prf)?, row(RootTag::Ca)?, row(RootTag::Id)?))
            })
        })
        .await;
        assert_eq!((rows.0.0, rows.1.0, rows.2.0), (1, 2, 2), "a ceremony of their own");
        assert!(rows.0.1 == rows.1.1 && rows.1.1 == rows.2.1, "in the epoch in force");
        assert_eq!(cluster.public_key(), before);
        for member in &members {
            until("both to sign", || [RootTag::Ca, RootTag::Id].into_iter().all(|root| member.signing.can_sign(root)).then_some(())).await;
        }
        members[1].signing.sign(ROOT_CA).await.unwrap();
        by_identity(&cluster, &claimed(&members[0], &new_claim(&cluster, "guest")).await.unwrap());

        // Node 3 loses all its shares and reports that. The others sign without it.
        let files = members.remove(2).kill();
        files.wipe();
        members.push(Member::start(&cluster, &net, 3, Arc::clone(&cluster.machines[2]), files));
        publish_env_key(&cluster);
        net.forget();
        dated(&cluster, &members[2]).await;
        assert!(RootTag::ALL.into_iter().all(|root| !members[2].signing.can_sign(root)));
        assert!(net.sent(PATH_PEER_SIGN_PAIR).is_empty(), "without a share it asks for no pairs");
        members.into_iter().for_each(|member| drop(member.kill()));
    });
}
