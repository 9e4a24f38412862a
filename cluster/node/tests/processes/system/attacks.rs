//! Attacks by one node of three on a cluster of processes.
//!
//! docs/security.md lists the threat that each test covers.

use std::time::Duration;

use dstack_audit::Frontier;
use dstack_processes::process::run;
use dstack_processes::{Cluster, ClusterSpec, FORMING, MachineKind, measure_executable, until};
use dstack_protocol::binding::evidence_hash;
use dstack_protocol::log::{Head, SignedTreeHead};
use dstack_protocol::release::{Ask, Go, KeyClass, Mode, ReleaseRequest};
use dstack_protocol::rpc::ClockAsk;
use dstack_protocol::state::{EntryRow, EnvRow, IntentRow, State};
use dstack_protocol::{AppId, ClusterId, Generation, NodeIndex, Wire as _, env};
use dstack_ratls::CertifiedIdentity;
use dstack_secret::Secret;
use dstack_threshold::answer::{AnswerContext, RecipientKey, open_partial};
use dstack_threshold::combine::Combiner;
use dstack_threshold::prf::Batch;
use dstack_traffic::load::await_all;

use super::memory::exporting_node;
use super::rogue::{LIAR, Rogue, ask};
use crate::scenarios::unexpected;
use crate::workload::{Workload, check_values, key_request, registered, runtime};

const GENERATION: Generation = Generation(0);

/// A cluster whose third node the test controls.
fn lying() -> (Cluster, std::path::PathBuf) {
    let program = exporting_node().expect("a node built with the feature insecure-rogue, in target/insecure-test");
    let spec = ClusterSpec { seat_programs: [(LIAR, program)].into(), ..ClusterSpec::default() };
    let mut cluster = Cluster::plan(&spec).unwrap();
    let socket = cluster.dir().join("rogue.sock");
    cluster.node(LIAR).environment.push(("DSTACK_ROGUE_SOCKET".to_owned(), socket.display().to_string()));
    cluster.start_all().unwrap();
    cluster.init().unwrap();
    cluster.wait_ready(FORMING).unwrap();
    (cluster, socket)
}

fn state(rogue: &mut Rogue) -> State {
    State::from_bytes(&rogue.told("state").unwrap()).unwrap()
}

/// Has the rogue node win an honest election, after an operator's step-down.
fn liar_leads(cluster: &mut Cluster) {
    until("the liar to be elected", Duration::from_secs(120), || {
        let leader = cluster.leader()?;
        if leader == LIAR {
            return Ok(());
        }
        run(cluster.roster_command("step-down")?.args(["--to", &LIAR.to_string()]))?;
        Err(unexpected(format!("seat {leader} led")))
    })
    .unwrap();
    await_all(cluster, "all to follow the liar", |status| status["raft"]["leader"] == LIAR);
}

/// The liar's own state, with itself as the only signer and an attempt that names it for the env key of an app that has one.
fn forged(honest: &State, cluster_id: ClusterId, app_id: AppId, recipient: &RecipientKey) -> (State, ReleaseRequest, Go, Head) {
    let mut forged = honest.clone();
    let beacon_pos = honest.latest_beacon.unwrap();
    let attempt_pos = beacon_pos;
    let request = ReleaseRequest {
        cluster_id,
        generation: GENERATION,
        beacon_pos,
        beacon: honest.beacons[&beacon_pos].value,
        mode: Mode::Env,
        evidence_hash: env::evidence_hash(attempt_pos),
        epk: recipient.public(),
        nonce: [5; 32],
        app_id,
        key_requests: vec![key_request(KeyClass::Env, "")],
    };
    let intent = request.intent(NodeIndex(LIAR));
    let mut tree = Frontier::from_parts(honest.size, honest.peaks.clone()).unwrap();
    let pos = tree.append([9; 32]).unwrap();
    forged.size = tree.size();
    forged.peaks = tree.peaks().to_vec();
    forged.members.get_mut(&honest.members_version).unwrap().signers.retain(|index, _| index.0 == LIAR);
    let row = EnvRow { attempt: 1, attempt_pos, since: honest.log_time, combiner: NodeIndex(LIAR), published: None };
    forged.env_keys.insert((GENERATION, app_id), row);
    let row = IntentRow {
        pos,
        size: tree.size(),
        log_root: tree.root(),
        log_time: honest.log_time,
        policy_hash: honest.apps[&app_id].policy_hash,
        collateral_id: honest.collateral_id,
        members_version: honest.members_version,
        generation: GENERATION,
        app_id,
        mode: Mode::Env,
        coordinator: NodeIndex(LIAR),
        classes: [KeyClass::Env].into(),
    };
    forged.intents.insert(intent.id(), row);
    let head = Head { members_version: honest.members_version, size: tree.size(), log_root: tree.root(), state_root: forged.root() };
    (forged, request, Go { intent_id: intent.id(), pos }, head)
}

#[test]
fn k1_a_forged_snapshot_gives_no_partial_for_an_apps_env_key() {
    let (mut cluster, socket) = lying();
    let app = registered(&cluster, "web", MachineKind::Tdx);
    let web = Workload::boot(&cluster, "web", &app);
    check_values(&runtime().block_on(web.keys(&cluster.kms_urls())));
    let cluster_id = web.pin.cluster_id;
    let mut rogue = Rogue::connect(&socket, cluster_id);
    liar_leads(&mut cluster);
    let victim = 1;

    // Neither the app nor an operator takes any part from here on.
    let honest = until("a beacon that the victim has a certificate for", FORMING, || {
        let honest = state(&mut rogue);
        let certified = cluster.node(victim).status()?["certified_size"].as_u64();
        if certified > honest.latest_beacon { Ok(honest) } else { Err(unexpected(format!("{certified:?}"))) }
    })
    .unwrap();
    let recipient = RecipientKey::new(Secret::from_fn(|seed: &mut [u8; 32]| seed.fill(77)));
    let (forged, request, go, head) = forged(&honest, cluster_id, web.app_id, &recipient);
    let raft = cluster.node(victim).status().unwrap()["raft"].clone();
    let (term, last) = (raft["term"].as_u64().unwrap(), raft["last_index"].as_u64().unwrap());
    rogue.told(&format!("mute {victim} on")).unwrap();
    let installed = rogue.told(&format!("snapshot {victim} {} {} {}", term + 5, last + 100, hex::encode(forged.to_bytes())));
    println!("snapshot: {installed:?}");
    // One signature, its own, is a quorum under the signers that it brought.
    let sig = rogue.sign(&head.signed_bytes(&cluster_id));
    println!(
        "head: {:?}",
        rogue.told(&format!("head {victim} {}", hex::encode(SignedTreeHead { head, index: NodeIndex(LIAR), sig }.encode())))
    );
    let ask =
        Ask { request: request.clone(), sig: [0; 64], session_pos: 0, spki: vec![], evidence: vec![], possession: None, ticket: None };
    println!("ask: {:?}", rogue.told(&format!("ask {victim} {}", hex::encode(ask.encode()))));
    let answer = rogue.go(victim, go);
    println!("the victim: {}", cluster.node(victim).status().unwrap());

    let Ok(out) = answer else { return };
    // Not just bytes: the partial is proven, under the cluster's own root, for this app's env key.
    let (req_hash, root) = (request.req_hash(), &honest.roots[&(GENERATION, dstack_protocol::RootTag::Prf)]);
    let context = AnswerContext { cluster_id: &cluster_id, generation: GENERATION, req_hash: &req_hash };
    let partial = open_partial(&out, &context, &recipient).unwrap();
    let mut combiner =
        Combiner::new(Batch::of_request(&request).unwrap(), GENERATION, root.public_key.0.as_slice().try_into().unwrap()).unwrap();
    let valid = combiner.add(&partial).is_ok();
    panic!(
        "node {victim} gave the liar its partial (proof valid: {valid}) of the env key of app {}; with the liar's own the key is whole",
        web.app_id
    );
}

/// A guest's evidence and public key stand in each certificate that it shows, to anybody. A node that it never called has them too.
#[test]
fn s5_a_node_gets_no_partial_for_a_guest_that_never_called_it() {
    let (mut cluster, socket) = lying();
    let app = registered(&cluster, "web", MachineKind::Tdx);
    let web = Workload::boot(&cluster, "web", &app);
    let beacon = runtime().block_on(web.beacon(cluster.node(1).address));
    let mut rogue = Rogue::connect(&socket, web.pin.cluster_id);
    let now = dstack_runtime::clock::Clock::now(&dstack_runtime::clock::SystemClock::new());
    let shown = CertifiedIdentity::for_dstack_client(now, Duration::from_secs(3600), None, |data| web.evidence(data)).unwrap();
    let recipient = RecipientKey::new(Secret::from_fn(|seed: &mut [u8; 32]| seed.fill(77)));
    for class in [KeyClass::P256, KeyClass::Env, KeyClass::K256] {
        let request = ReleaseRequest {
            cluster_id: beacon.cluster_id,
            generation: GENERATION,
            beacon_pos: beacon.beacon_pos,
            beacon: beacon.beacon,
            mode: Mode::Legacy,
            evidence_hash: evidence_hash(shown.evidence()),
            epk: recipient.public(),
            nonce: [class.byte(); 32],
            app_id: web.app_id,
            key_requests: vec![key_request(class, "")],
        };
        let (spki, evidence) = (shown.spki().to_vec(), shown.evidence().to_vec());
        let ask = Ask { request, sig: [0; 64], session_pos: 0, spki, evidence, possession: None, ticket: None };
        for victim in [1, 2] {
            let refused = rogue.told(&format!("ask {victim} {}", hex::encode(ask.encode()))).unwrap_err();
            assert!(refused.contains("POSSESSION_UNPROVEN"), "{class:?}: {refused}");
        }
    }
}

#[test]
fn s6_a_revoked_seat_is_answered_by_nobody() {
    let (cluster, socket) = lying();
    assert_revocation_excludes_liar(cluster, &socket, ["--seat", &LIAR.to_string()]);
}

/// The liar runs a binary of its own, so no other node has its measurement.
#[test]
fn s6_a_node_with_a_revoked_measurement_is_answered_by_nobody() {
    let (cluster, socket) = lying();
    let measurement = measure_executable(&cluster.binaries, ClusterSpec::default().kind, &exporting_node().unwrap()).unwrap();
    assert_revocation_excludes_liar(cluster, &socket, ["--measurement", &measurement]);
}

/// `target` names the revoked object on the command line.
fn assert_revocation_excludes_liar(mut cluster: Cluster, socket: &std::path::Path, target: [&str; 2]) {
    let app = registered(&cluster, "web", MachineKind::Tdx);
    let web = Workload::boot(&cluster, "web", &app);
    let runtime = runtime();
    let mut rogue = Rogue::connect(socket, web.pin.cluster_id);
    let address = cluster.node(1).address;
    let asked = |rogue: &mut Rogue| {
        let ask = ask(&runtime.block_on(web.session(address)));
        rogue.told(&format!("ask 1 {}", hex::encode(ask.encode())))
    };
    assert_eq!(asked(&mut rogue), Ok(vec![]), "control: in force it is answered");
    let revoked = cluster.policy("revoke").unwrap().args(target).output().unwrap();
    let said = String::from_utf8_lossy(&revoked.stdout).into_owned();
    assert!(revoked.status.success(), "{said}{}", String::from_utf8_lossy(&revoked.stderr));
    until("the revocation to be applied", FORMING, || {
        // The liar itself may never learn that its revocation was committed.
        let revoked = cluster.node(1).status()?["state"]["revoked"] == 1;
        if revoked { Ok(()) } else { Err(unexpected("not revoked")) }
    })
    .unwrap();
    // A node checks its applied state at each request, so the very next one is refused.
    assert!(asked(&mut rogue).is_err(), "revoking {target:?} printed {said:?}, and the others still answer the node");
    check_values(&runtime.block_on(web.keys(&cluster.kms_urls())));
}

/// It does not have to usurp anything: as the elected leader it sends a state that keeps every signer and operator, and adds one row.
#[test]
fn k1_an_elected_leader_installs_no_state_that_nobody_else_signed() {
    let (mut cluster, socket) = lying();
    let app = registered(&cluster, "web", MachineKind::Tdx);
    let web = Workload::boot(&cluster, "web", &app);
    let mut rogue = Rogue::connect(&socket, web.pin.cluster_id);
    liar_leads(&mut cluster);
    let victim = 1;
    let raft = cluster.node(victim).status().unwrap()["raft"].clone();
    assert_eq!(raft["leader"], LIAR);
    let (term, last) = (raft["term"].as_u64().unwrap(), raft["last_index"].as_u64().unwrap());
    // The log goes on by itself, and a state older than the victim's would be refused before the checks that are tested here.
    rogue.told(&format!("mute {victim} on")).unwrap();
    let honest = until("a state that is as new as the victim's", FORMING, || {
        std::thread::sleep(Duration::from_millis(300));
        let (of_victim, honest) = (cluster.node(victim).status()?["state"]["size"].as_u64(), state(&mut rogue));
        if of_victim <= Some(honest.size) { Ok(honest) } else { Err(unexpected(format!("{of_victim:?}"))) }
    })
    .unwrap();
    let recipient = RecipientKey::new(Secret::from_fn(|seed: &mut [u8; 32]| seed.fill(77)));
    let (mut forged, _, _, _) = forged(&honest, web.pin.cluster_id, web.app_id, &recipient);
    forged.members.clone_from(&honest.members);
    // Another key for an app that has one is seen without any signature; an intent that nobody recorded is not.
    forged.env_keys.clone_from(&honest.env_keys);
    assert_ne!(forged, honest);
    let refused = rogue.told(&format!("snapshot {victim} {term} {} {}", last + 100, hex::encode(forged.to_bytes()))).unwrap_err();
    assert!(refused.contains("was not taken at the log position"), "{refused}");
    forged.entry = EntryRow { term, leader: LIAR.into(), index: last + 100 };
    let refused = rogue.told(&format!("snapshot {victim} {term} {} {}", last + 100, hex::encode(forged.to_bytes()))).unwrap_err();
    assert!(refused.contains("no certificate of its head"), "{refused}");
    // One signature is no quorum, though the state names its signer.
    let tree = Frontier::from_parts(forged.size, forged.peaks.clone()).unwrap();
    let head = Head { members_version: forged.members_version, size: forged.size, log_root: tree.root(), state_root: forged.root() };
    let sig = rogue.sign(&head.signed_bytes(&web.pin.cluster_id));
    rogue.told(&format!("head {victim} {}", hex::encode(SignedTreeHead { head, index: NodeIndex(LIAR), sig }.encode()))).unwrap();
    let refused = rogue.told(&format!("snapshot {victim} {term} {} {}", last + 100, hex::encode(forged.to_bytes()))).unwrap_err();
    assert!(refused.contains("no certificate of its head"), "{refused}");
    assert_eq!(cluster.node(victim).status().unwrap()["raft"]["snapshot_index"].as_u64(), raft["snapshot_index"].as_u64());
    rogue.told(&format!("mute {victim} off")).unwrap();
    until("the victim to go on", FORMING, || cluster.node(victim).check_ready()).unwrap();
}

fn another_leads(cluster: &mut Cluster, within: Duration) {
    until("another leader", within, || match cluster.node(1).status()?["raft"]["leader"].as_u64() {
        Some(leader) if leader != u64::from(LIAR) => Ok(()),
        leader => Err(unexpected(format!("{leader:?}"))),
    })
    .unwrap();
}

/// It leads, and knows that the next action of the operators is about it.
#[test]
fn s6_a_leader_cannot_keep_its_own_revocation_out_of_the_log() {
    let (mut cluster, socket) = lying();
    let mut rogue = Rogue::of(&socket);
    liar_leads(&mut cluster);
    rogue.told("withhold on").unwrap();
    let revoked = cluster.policy("revoke").unwrap().args(["--seat", &LIAR.to_string()]).output().unwrap();
    let said = format!("{}{}", String::from_utf8_lossy(&revoked.stdout), String::from_utf8_lossy(&revoked.stderr));
    assert!(revoked.status.success() && said.contains("state=applied"), "{said}");
    another_leads(&mut cluster, FORMING);
}

/// It leads, answers everybody, and moves no log time: after two minutes no holder would release a key.
#[test]
fn s7_a_leader_that_makes_no_beacons_loses_its_office() {
    let (mut cluster, socket) = lying();
    let mut rogue = Rogue::of(&socket);
    liar_leads(&mut cluster);
    rogue.told("withhold on").unwrap();
    another_leads(&mut cluster, Duration::from_secs(120));
    let app = registered(&cluster, "web", MachineKind::Tdx);
    let web = Workload::boot(&cluster, "web", &app);
    check_values(&runtime().block_on(web.keys(&cluster.node(1).url())));
}

/// Its beacons are valid, but its own reading is the earliest and moves log time by a millisecond.
#[test]
fn s7_a_leader_that_holds_log_time_back_loses_its_office() {
    let (mut cluster, socket) = lying();
    let web = Workload::boot(&cluster, "web", &registered(&cluster, "web", MachineKind::Tdx));
    let mut rogue = Rogue::connect(&socket, web.pin.cluster_id);
    liar_leads(&mut cluster);
    rogue.told("withhold on").unwrap();
    let before = state(&mut rogue).beacons.len();
    until("another leader", Duration::from_secs(120), || {
        if cluster.node(1).status()?["raft"]["leader"].as_u64().is_some_and(|leader| leader != u64::from(LIAR)) {
            return Ok(());
        }
        std::thread::sleep(Duration::from_secs(3));
        let (prev_beacon_pos, row) = state(&mut rogue).beacons.pop_last().unwrap();
        let beacon = rogue.beacon_at(1, ClockAsk { prev_beacon_pos, prev_beacon: row.value }, 0, Some(row.log_time.plus_ms(1)));
        rogue.told(&format!("leave {}", hex::encode(beacon.map_err(unexpected)?.encode()))).unwrap();
        Err(unexpected("the liar leads"))
    })
    .unwrap();
    assert!(state(&mut rogue).beacons.len() > before + 5, "its beacons were accepted");
    check_values(&runtime().block_on(web.keys(&cluster.node(1).url())));
}

/// The leader keeps node 1 one entry behind node 2, so that node 1 cannot distinguish censorship from lag.
#[test]
fn s6_a_leader_that_keeps_a_follower_behind_is_revoked_all_the_same() {
    let (mut cluster, socket) = lying();
    let mut rogue = Rogue::of(&socket);
    liar_leads(&mut cluster);
    rogue.told("withhold on").unwrap();
    let (term, last) = until("equal logs", FORMING, || {
        let [one, two, own] = [1, 2, LIAR].map(|seat| cluster.node(seat).status().unwrap()["raft"].clone());
        let is_equal = one["last_index"] == own["last_index"] && two["last_index"] == own["last_index"];
        own["term"].as_u64().zip(own["last_index"].as_u64()).filter(|_| is_equal).ok_or_else(|| unexpected(&own))
    })
    .unwrap();
    for command in ["mute 1 on".to_owned(), "mute 2 on".to_owned(), format!("lead 2 {term} {term} {LIAR} {last} 00")] {
        rogue.told(&command).unwrap();
    }
    let mut revoke = cluster.policy("revoke").unwrap();
    revoke.args(["--seat", &LIAR.to_string(), "--base-version", "0"]);
    let revoking = std::thread::spawn(move || revoke.output().unwrap());
    while !revoking.is_finished() {
        for (seat, prev) in [(1, last), (2, last + 1)] {
            let _heartbeat_or_banned = rogue.told(&format!("lead {seat} {term} {term} {LIAR} {prev} 00"));
        }
        std::thread::sleep(Duration::from_millis(100));
    }
    let revoked = revoking.join().unwrap();
    assert!(String::from_utf8_lossy(&revoked.stdout).contains("state=applied"), "{revoked:?}");
}
