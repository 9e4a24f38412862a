//! Key release over real sockets, in virtual time.
//!
//! The tests use RA-TLS on both sides, evidence of software TEEs, and the shares of the known-answer vectors of threshold.md §1.5.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]

use std::net::UdpSocket;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use dstack_audit::AuditError;
use dstack_client::error::BadPartialFault;
use dstack_client::{CaPub, ClientError, KcvError, KcvStore, KmsClient, NodeFault, Pin, ReleasedKeys, Settings};
use dstack_protocol::release::{KeyClass, KeyRequest};
use dstack_protocol::{AppId, ClusterId, Generation, NodeIndex, RefusalCode};
use dstack_ratls::{PeerError, PeerVerifyError};
use dstack_scripted::{APP, CLUSTER, Cluster, HolderBehaviour, IDENTITY, Node, NodeBehaviour, PK_PRF, ca_pub, root_ca};
use dstack_threshold::combine::PartialFault;

const ENV: &str = "a89faa62b8e2acb479a6c6404b78350fe3fd37ef8877091c425dbdd542c125e3";
const ENV_KCV: &str = "b41a354772d9adbcce5eb3a4780aca88";
const K256: &str = "261da6e22ebc221c13a04488b797e9b0aaa3d94ef21965bb76fa71b78828158b";
const DISK_WITHOUT_INSTANCE: &str = "cd68c7a54eecf9921bee2c39bd9762493093e8f496021e5e4f3eb603a7929d17";

/// A cluster, and a task that lets the paused clock advance in small steps only.
///
/// Tokio moves a paused clock to the next timer whenever all tasks wait, even if some wait for bytes that are already in a socket. With a
/// timer always near, such a wait costs one step, and not a whole timeout. Each step also waits for a datagram of its own, so the clock
/// stands still while the kernel delivers nothing.
fn paced_cluster() -> Arc<Cluster> {
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    socket.connect(socket.local_addr().unwrap()).unwrap();
    tokio::spawn(async move {
        loop {
            tokio::time::sleep(Duration::from_millis(2)).await;
            socket.send(&[0]).unwrap();
            socket.recv(&mut [0]).unwrap();
        }
    });
    Cluster::new()
}

fn pin() -> Pin {
    Pin {
        cluster_id: CLUSTER,
        pk_prf: hex::decode(PK_PRF).unwrap().try_into().unwrap(),
        generation: Generation(0),
        ca_pub: None,
        id_pub: None,
    }
}

fn key_requests() -> Vec<KeyRequest> {
    [KeyClass::Disk, KeyClass::Env, KeyClass::K256].map(|class| KeyRequest::new(class, Vec::new()).unwrap()).to_vec()
}

async fn release(client: &KmsClient) -> Result<ReleasedKeys, ClientError> {
    tokio::time::timeout(std::time::Duration::from_secs(60), client.release(&APP, &key_requests())).await.unwrap()
}

/// A client that does not hedge, so that the order of the answers is that of the nodes.
fn sequential_client(cluster: &Cluster, nodes: &[&Node]) -> KmsClient {
    let settings = Settings { hedge_after: Duration::from_secs(60), discover_every: None, ..Settings::default() };
    cluster.client_with(pin(), nodes, Vec::new(), None, settings)
}

fn hex_of(released: &ReleasedKeys) -> Vec<String> {
    released.keys.iter().map(|key| key.bytes().expose(|bytes| hex::encode(bytes))).collect()
}

fn known_answers() -> [String; 3] {
    [DISK_WITHOUT_INSTANCE, ENV, K256].map(str::to_owned)
}

fn bad(released: &ReleasedKeys) -> Vec<(NodeIndex, BadPartialFault)> {
    released.bad.iter().map(|one| (one.index, one.fault.clone())).collect()
}

#[tokio::test(start_paused = true)]
async fn gives_the_known_keys_in_one_session_each_request_recorded_once() {
    let cluster = paced_cluster();
    let node = cluster.node().await;
    let client = cluster.client(pin(), &[&node], vec![cluster.node_measurement()], None);
    for round in 1..=3 {
        let released = release(&client).await.unwrap();
        assert_eq!(hex_of(&released), known_answers());
        assert_eq!(released.holders, [NodeIndex(1), NodeIndex(2)]);
        assert_eq!(bad(&released), []);
        assert_eq!(released.committed.pos(), 6 + round, "7 leaves were there before");
        assert_eq!(released.receipt.record.pos, released.committed.pos());
        assert_eq!(cluster.recorded() as u64, round);
        assert_eq!(cluster.request_ids.lock().unwrap().last(), Some(&released.request_id));
    }
    assert_eq!(cluster.session_keys.lock().unwrap().len(), 1, "one session");
    // Custom secrets by path, many at once, side by side.
    let paths: Vec<KeyRequest> = (0..16).map(|i| KeyRequest::new(KeyClass::Custom, format!("path/{i}").into_bytes()).unwrap()).collect();
    let (one, two) = tokio::join!(client.release(&APP, &paths), client.release(&APP, &paths));
    let (one, two) = (hex_of(&one.unwrap()), hex_of(&two.unwrap()));
    assert_eq!(one, two);
    assert_eq!(one.iter().collect::<std::collections::BTreeSet<_>>().len(), 16);
    for wrong in
        [vec![], vec![key_requests().remove(0); 2], (0..17).map(|i| KeyRequest::new(KeyClass::Custom, vec![b'a' + i]).unwrap()).collect()]
    {
        assert!(matches!(client.release(&APP, &wrong).await, Err(ClientError::KeyRequests(_))));
    }
}

#[tokio::test(start_paused = true)]
async fn a_holder_with_a_wrong_element_is_named_and_the_keys_come_all_the_same() {
    let cluster = paced_cluster();
    let nodes = [cluster.node().await, cluster.node().await];
    for liar in 1..=2 {
        cluster.set_holder(liar, HolderBehaviour::WrongElement);
        let released = release(&sequential_client(&cluster, &nodes.each_ref())).await.unwrap();
        assert_eq!(hex_of(&released), known_answers());
        assert_eq!(bad(&released), [(NodeIndex(liar), BadPartialFault::Evaluation(PartialFault::Proof))]);
        assert!(!released.holders.contains(&NodeIndex(liar)));
        cluster.set_holder(liar, HolderBehaviour::Honest);
    }
    assert_eq!(cluster.recorded(), 2, "asking again is the same request");
    assert_eq!(cluster.asked.load(Ordering::SeqCst), 4);
}

#[tokio::test(start_paused = true)]
async fn a_holder_of_another_share_is_found_by_the_sum() {
    let cluster = paced_cluster();
    let nodes = [cluster.node().await, cluster.node().await];
    for liar in 1..=2 {
        cluster.set_holder(liar, HolderBehaviour::WrongShare);
        let released = release(&sequential_client(&cluster, &nodes.each_ref())).await.unwrap();
        assert_eq!(hex_of(&released), known_answers());
        assert_eq!(bad(&released), [(NodeIndex(liar), BadPartialFault::OffThePolynomial)]);
        cluster.set_holder(liar, HolderBehaviour::Honest);
    }
    assert_eq!(cluster.recorded(), 2);
}

#[tokio::test(start_paused = true)]
async fn too_many_lying_holders_give_no_key() {
    let cluster = paced_cluster();
    let node = cluster.node().await;
    let client = cluster.client(pin(), &[&node], Vec::new(), None);
    cluster.set_holder(1, HolderBehaviour::WrongShare);
    cluster.set_holder(2, HolderBehaviour::WrongShare);
    assert!(matches!(release(&client).await.unwrap_err(), ClientError::Partials { .. }));
    cluster.set_holder(1, HolderBehaviour::WrongElement);
    cluster.set_holder(2, HolderBehaviour::WrongElement);
    let error = release(&client).await.unwrap_err();
    assert_eq!(error.culprits(), [NodeIndex(1), NodeIndex(2)], "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_wrong_pin_gives_no_key() {
    let cluster = paced_cluster();
    let node = cluster.node().await;
    // Another element than the cluster's key.
    let pk_prf = hex::decode("d249fcc46ff7b2340980ff6fe0058bdfd6822b3442443be20c8d82d813fa8109").unwrap().try_into().unwrap();
    let client = cluster.client(Pin { pk_prf, ..pin() }, &[&node], Vec::new(), None);
    assert!(matches!(release(&client).await.unwrap_err(), ClientError::Partials { .. }));
    let others = [cluster.node().await, cluster.node().await];
    others[1].stop();
    let client = cluster.client(Pin { pk_prf, ..pin() }, &[&node, &others[0], &others[1]], Vec::new(), None);
    assert!(matches!(release(&client).await.unwrap_err(), ClientError::Partials { .. }), "two nodes suffice to make it final");
    // Another cluster: found out before a session is made.
    let client = cluster.client(Pin { cluster_id: ClusterId([7; 32]), ..pin() }, &[&node], Vec::new(), None);
    let fault = NodeFault::WrongCluster { pinned: ClusterId([7; 32]), got: CLUSTER };
    assert_eq!(release(&client).await.unwrap_err(), ClientError::NoNode { faults: vec![(node.url.to_string(), fault)] });
    assert_eq!(cluster.session_keys.lock().unwrap().len(), 2);
}

#[tokio::test(start_paused = true)]
async fn wrong_receipts_are_refused_and_the_next_node_serves() {
    let cluster = paced_cluster();
    let nodes = [cluster.node().await, cluster.node().await];
    for behaviour in [NodeBehaviour::ReceiptOfAnother, NodeBehaviour::ReceiptOfItsOwnLog] {
        nodes[0].set_behaviour(behaviour);
        let released = release(&cluster.client(pin(), &[&nodes[0], &nodes[1]], Vec::new(), None)).await.unwrap();
        assert_eq!(hex_of(&released), known_answers());
        let ClientError::NoNode { faults } = release(&cluster.client(pin(), &[&nodes[0]], Vec::new(), None)).await.unwrap_err() else {
            panic!("keys or another error for {behaviour:?}");
        };
        let expected = |fault: &NodeFault| match behaviour {
            NodeBehaviour::ReceiptOfAnother => matches!(fault, NodeFault::Receipt(AuditError::OtherIntent)),
            _ => matches!(fault, NodeFault::Receipt(AuditError::HolderDisagrees { .. })),
        };
        assert!(
            !faults.is_empty() && faults.iter().all(|(node, fault)| *node == nodes[0].url.to_string() && expected(fault)),
            "{faults:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_relay_that_spoils_partials_is_passed_by() {
    let cluster = paced_cluster();
    let nodes = [cluster.node().await, cluster.node().await];
    nodes[0].set_behaviour(NodeBehaviour::SpoilsOthers);
    let released = release(&cluster.client(pin(), &[&nodes[0], &nodes[1]], Vec::new(), None)).await.unwrap();
    assert_eq!(hex_of(&released), known_answers());
    assert_eq!(cluster.recorded(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_failing_node_costs_one_retry_and_is_asked_last_from_then_on() {
    let cluster = paced_cluster();
    let nodes = [cluster.node().await, cluster.node().await];
    let client = cluster.client(pin(), &[&nodes[0], &nodes[1]], Vec::new(), None);
    release(&client).await.unwrap();
    for behaviour in [NodeBehaviour::Status(500), NodeBehaviour::Refuses(RefusalCode::NoLeader), NodeBehaviour::Silent] {
        cluster.asked.store(0, Ordering::SeqCst);
        let before = cluster.recorded();
        // Both were asked well before; make the first the last good one again.
        let client = cluster.client(pin(), &[&nodes[0], &nodes[1]], Vec::new(), None);
        release(&client).await.unwrap();
        nodes[0].set_behaviour(behaviour);
        assert_eq!(hex_of(&release(&client).await.unwrap()), known_answers());
        assert_eq!(cluster.asked.load(Ordering::SeqCst), 3, "{behaviour:?}: one request well, then one try lost");
        release(&client).await.unwrap();
        assert_eq!(cluster.asked.load(Ordering::SeqCst), 4, "{behaviour:?}: the failing node is asked last");
        assert_eq!(cluster.recorded(), before + 3);
        nodes[0].set_behaviour(NodeBehaviour::Honest);
    }
    // A node that is gone altogether.
    let client = cluster.client(pin(), &[&nodes[0], &nodes[1]], Vec::new(), None);
    release(&client).await.unwrap();
    nodes[0].stop();
    assert_eq!(hex_of(&release(&client).await.unwrap()), known_answers());
    let nobody = cluster.client(pin(), &[&nodes[0]], Vec::new(), None);
    assert!(matches!(release(&nobody).await.unwrap_err(), ClientError::NoNode { .. }));
}

#[tokio::test(start_paused = true)]
async fn a_list_of_nodes_that_the_pin_does_not_prove_leads_nowhere() {
    let cluster = paced_cluster();
    let nodes = [cluster.node().await, cluster.node().await];
    let bait = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    bait.set_nonblocking(true).unwrap();
    let address = bait.local_addr().unwrap().to_string();
    *cluster.advertised.lock().unwrap() = vec![address, "169.254.169.254:80".to_owned(), "10.0.0.1:1".to_owned()];
    let settings = Settings { discover_every: Some(Duration::ZERO), patience: Duration::from_millis(100), ..Settings::default() };
    let client = cluster.client_with(pin(), &[&nodes[0], &nodes[1]], Vec::new(), None, settings);
    let configured: Vec<String> = nodes.iter().map(|node| node.url.to_string()).collect();
    let known = || client.nodes().tallies().into_iter().map(|tally| tally.url.to_string()).collect::<Vec<_>>();
    for looks in [2, 4] {
        // A request starts no round of discovery while the last one still runs.
        let asked = async {
            while cluster.lists.load(Ordering::SeqCst) < looks {
                assert_eq!(hex_of(&release(&client).await.unwrap()), known_answers());
            }
        };
        tokio::time::timeout(Duration::from_secs(60), asked).await.expect("both are asked for the list");
        assert_eq!(known(), configured);
    }
    // Keys are released even if one node, or both, serve no node list.
    for node in &nodes {
        node.set_behaviour(NodeBehaviour::Refuses(RefusalCode::UnknownMethod));
    }
    client.beacon().await.unwrap();
    nodes.iter().for_each(|node| node.set_behaviour(NodeBehaviour::Honest));
    assert_eq!(hex_of(&release(&client).await.unwrap()), known_answers());
    assert_eq!(known(), configured);
    assert_eq!(bait.accept().unwrap_err().kind(), std::io::ErrorKind::WouldBlock, "nobody came");
}

#[tokio::test(start_paused = true)]
async fn a_node_whose_answer_is_rejected_is_asked_last_from_then_on() {
    let cluster = paced_cluster();
    let nodes = [cluster.node().await, cluster.node().await];
    let client = cluster.client(pin(), &[&nodes[0], &nodes[1]], Vec::new(), None);
    nodes[0].set_behaviour(NodeBehaviour::OtherCluster);
    client.beacon().await.unwrap();
    client.beacon().await.unwrap();
    let tallies: Vec<(u64, u64)> = client.nodes().tallies().iter().map(|tally| (tally.asked, tally.faults)).collect();
    assert_eq!(tallies, [(1, 1), (2, 0)]);
}

#[tokio::test(start_paused = true)]
async fn refusals_surface_whole() {
    let cluster = paced_cluster();
    let nodes = [cluster.node().await, cluster.node().await];
    let client = cluster.client(pin(), &[&nodes[0], &nodes[1]], Vec::new(), None);
    nodes[0].set_behaviour(NodeBehaviour::Refuses(RefusalCode::ComposeNotAllowed));
    assert_eq!(hex_of(&release(&client).await.unwrap()), known_answers(), "one node alone is not believed");
    nodes[1].set_behaviour(NodeBehaviour::Refuses(RefusalCode::ComposeNotAllowed));
    let error = release(&client).await.unwrap_err();
    assert_eq!(error.code(), "COMPOSE_NOT_ALLOWED");
    let refusal = error.refusal().unwrap();
    assert_eq!((refusal.expected.as_str(), refusal.got.as_str()), ("something else", "this"));
    assert!(error.to_string().contains(RefusalCode::ComposeNotAllowed.fix()), "{error}");
    nodes.iter().for_each(|node| node.set_behaviour(NodeBehaviour::Honest));
    let error = client.release(&AppId([3; 20]), &key_requests()).await.unwrap_err();
    assert_eq!(error.code(), "APP_ID_MISMATCH");
}

#[tokio::test(start_paused = true)]
async fn a_final_refusal_that_no_second_node_repeats_is_retried() {
    let cluster = paced_cluster();
    let nodes = [cluster.node().await, cluster.node().await];
    nodes[0].set_behaviour(NodeBehaviour::Refuses(RefusalCode::AppRevoked));
    let refusing = [RefusalCode::NoLeader, RefusalCode::AppUnknown, RefusalCode::BeaconStale].map(NodeBehaviour::Refuses);
    for behaviour in refusing.into_iter().chain([NodeBehaviour::Status(500)]) {
        nodes[1].set_behaviour(behaviour);
        let error = release(&cluster.client(pin(), &[&nodes[0], &nodes[1]], Vec::new(), None)).await.unwrap_err();
        assert!(error.retryable() && error.to_string().contains("no second node"), "{behaviour:?}: {error}");

        cluster.asked.store(0, Ordering::SeqCst);
        let client = cluster.patient_client(pin(), &[&nodes[0], &nodes[1]], Vec::new(), None, Duration::from_secs(50));
        let recovers = async {
            while cluster.asked.load(Ordering::SeqCst) <= nodes.len() {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            nodes[1].set_behaviour(NodeBehaviour::Honest);
            Ok(())
        };
        let (released, ()) = tokio::try_join!(release(&client), recovers).unwrap();
        assert_eq!(hex_of(&released), known_answers());
    }
}

#[tokio::test(start_paused = true)]
async fn two_different_refusals_do_not_hide_a_node_that_serves() {
    let cluster = paced_cluster();
    let nodes = [cluster.node().await, cluster.node().await, cluster.node().await];
    nodes[0].set_behaviour(NodeBehaviour::Refuses(RefusalCode::AppRevoked));
    nodes[1].set_behaviour(NodeBehaviour::Refuses(RefusalCode::AppUnknown));
    let client = cluster.client(pin(), &nodes.each_ref(), Vec::new(), None);
    assert_eq!(hex_of(&release(&client).await.unwrap()), known_answers());
    // Nodes of release 0.1.0 refuse like this while they join.
    nodes[..2].iter().for_each(|node| node.set_behaviour(NodeBehaviour::Refuses(RefusalCode::NotAdmitted)));
    let client = cluster.client(pin(), &nodes.each_ref(), Vec::new(), None);
    assert_eq!(hex_of(&release(&client).await.unwrap()), known_answers());
}

#[tokio::test(start_paused = true)]
async fn a_session_is_used_for_fifty_minutes() {
    let cluster = paced_cluster();
    let node = cluster.node().await;
    let client = cluster.client(pin(), &[&node], Vec::new(), None);
    for (minutes, sessions) in [(0, 1), (49, 1), (2, 2), (1, 2)] {
        cluster.advance(std::time::Duration::from_secs(minutes * 60));
        assert_eq!(hex_of(&release(&client).await.unwrap()), known_answers());
        assert_eq!(cluster.session_keys.lock().unwrap().len(), sessions);
    }
}

#[tokio::test(start_paused = true)]
async fn an_expired_session_is_replaced() {
    let cluster = paced_cluster();
    let node = cluster.node().await;
    let client = cluster.client(pin(), &[&node], Vec::new(), None);
    release(&client).await.unwrap();
    node.set_behaviour(NodeBehaviour::Refuses(RefusalCode::SessionExpired));
    let error = release(&client).await.unwrap_err();
    assert_eq!(error.code(), "SESSION_EXPIRED", "new sessions were tried and refused as well");
    node.set_behaviour(NodeBehaviour::Honest);
    release(&client).await.unwrap();
    assert_eq!(cluster.session_keys.lock().unwrap().len(), 2, "a new key, not the old one again");
}

#[tokio::test(start_paused = true)]
async fn nodes_of_another_measurement_are_not_asked() {
    let cluster = paced_cluster();
    let node = cluster.node().await;
    let mut other = cluster.node_measurement();
    other[0] ^= 1;
    let client = cluster.client(pin(), &[&node], vec![other], None);
    let ClientError::NoNode { faults } = release(&client).await.unwrap_err() else { panic!("asked a node of another measurement") };
    assert!(
        matches!(&faults[..], [(_, NodeFault::Connection(PeerError::Untrusted { error: PeerVerifyError::NotAccepted { .. }, .. }))]),
        "{faults:?}"
    );
    assert_eq!(cluster.asked.load(Ordering::SeqCst), 0);
    assert_eq!(cluster.session_keys.lock().unwrap().len(), 0, "no session key without a verified node");
}

#[tokio::test(start_paused = true)]
async fn a_key_that_differs_from_the_one_before_is_refused() {
    let cluster = paced_cluster();
    let node = cluster.node().await;
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("kcv.json");
    let client = |file: &std::path::Path| cluster.client(pin(), &[&node], Vec::new(), Some(KcvStore::new(file)));
    release(&client(&file)).await.unwrap();
    let text = std::fs::read_to_string(&file).unwrap();
    assert!(text.contains(ENV_KCV), "{text}");
    let mode = std::os::unix::fs::PermissionsExt::mode(&std::fs::metadata(&file).unwrap().permissions());
    assert_eq!(mode & 0o777, 0o600);
    release(&client(&file)).await.unwrap();
    assert_eq!(std::fs::read_to_string(&file).unwrap(), text);

    let other = ENV_KCV.replace('b', "c");
    std::fs::write(&file, text.replace(ENV_KCV, &other)).unwrap();
    let error = release(&client(&file)).await.unwrap_err();
    let expected = KcvError::Mismatch { name: "env".to_owned(), kept: other, got: ENV_KCV.to_owned(), file: file.clone() };
    assert_eq!(error, ClientError::Kcv(expected));
    std::fs::write(&file, text.replace("\"generation\": 0", "\"generation\": 1")).unwrap();
    let error = release(&client(&file)).await.unwrap_err();
    assert!(matches!(error, ClientError::Kcv(KcvError::OtherGeneration { kept: Generation(1), got: Generation(0), .. })), "{error}");
    for damaged in ["", "{}", "[1]", &text.replace(ENV_KCV, "zz"), &" ".repeat(1 << 21)] {
        std::fs::write(&file, damaged).unwrap();
        assert!(matches!(release(&client(&file)).await, Err(ClientError::Kcv(KcvError::Damaged { .. }))));
        assert_eq!(std::fs::read_to_string(&file).unwrap(), damaged, "never overwritten");
    }
    let nowhere = dir.path().join("none/kcv.json");
    assert!(matches!(release(&client(&nowhere)).await, Err(ClientError::Kcv(KcvError::Io { .. }))));
}

#[tokio::test(start_paused = true)]
async fn what_may_succeed_later_is_asked_again_with_the_same_bytes() {
    let cluster = paced_cluster();
    let node = cluster.node().await;
    let client = cluster.patient_client(pin(), &[&node], Vec::new(), None, std::time::Duration::from_secs(30));
    node.set_behaviour(NodeBehaviour::RecordsOnly);
    let later = async {
        while cluster.asked.load(Ordering::SeqCst) < 2 {
            tokio::time::sleep(std::time::Duration::from_millis(10)).await;
        }
        node.set_behaviour(NodeBehaviour::Honest);
    };
    let (released, ()) = tokio::join!(release(&client), later);
    assert_eq!(hex_of(&released.unwrap()), known_answers());
    assert_eq!(cluster.recorded(), 1, "the same request each time");
    assert!(cluster.asked.load(Ordering::SeqCst) >= 3);
}

#[tokio::test(start_paused = true)]
async fn a_node_with_a_false_beacon_keeps_nobody_from_the_keys() {
    let cluster = paced_cluster();
    let nodes = [cluster.node().await, cluster.node().await];
    nodes[0].set_behaviour(NodeBehaviour::FalseBeacon);
    let client = cluster.client(pin(), &[&nodes[0], &nodes[1]], Vec::new(), None);
    assert_eq!(hex_of(&release(&client).await.unwrap()), known_answers());
    let alone = cluster.client(pin(), &[&nodes[0]], Vec::new(), None);
    assert!(matches!(release(&alone).await.unwrap_err(), ClientError::NoNode { .. }));
}

#[tokio::test(start_paused = true)]
async fn a_node_that_invents_beacons_is_not_asked_for_the_next_one() {
    let cluster = paced_cluster();
    let nodes = [cluster.node().await, cluster.node().await, cluster.node().await];
    for behaviour in [NodeBehaviour::OwnBeacon, NodeBehaviour::OwnBeaconAndReceipt] {
        nodes[0].set_behaviour(behaviour);
        let client = sequential_client(&cluster, &nodes.each_ref());
        assert_eq!(hex_of(&release(&client).await.unwrap()), known_answers(), "{behaviour:?}");
        assert!(client.nodes().tallies().iter().all(|tally| tally.faults > 0), "the false beacon was used");
    }
}

#[tokio::test(start_paused = true)]
async fn a_holder_that_lies_and_then_refuses_is_excluded_in_its_turn() {
    let cluster = paced_cluster();
    let nodes = [cluster.node().await, cluster.node().await, cluster.node().await];
    cluster.set_holder(2, HolderBehaviour::WrongShare);
    for behaviour in [NodeBehaviour::SpoilsAll, NodeBehaviour::Refuses(RefusalCode::AppRevoked)] {
        for liar in &nodes {
            nodes.iter().for_each(|node| node.set_behaviour(NodeBehaviour::NeedsHolder(1)));
            liar.set_behaviour(behaviour);
            let released = release(&sequential_client(&cluster, &nodes.each_ref())).await.unwrap();
            assert_eq!(hex_of(&released), known_answers());
            assert_eq!(released.holders, [NodeIndex(1), NodeIndex(3)]);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_beacon_from_the_future_is_given_up_within_a_session() {
    let cluster = paced_cluster();
    let nodes = [cluster.node().await, cluster.node().await, cluster.node().await];
    let client = sequential_client(&cluster, &nodes.each_ref());
    release(&client).await.unwrap();
    nodes[0].set_behaviour(NodeBehaviour::OwnBeacon);
    // The session's beacon must grow old, so that the client asks for another.
    tokio::time::sleep(Duration::from_secs(45)).await;
    assert_eq!(hex_of(&release(&client).await.unwrap()), known_answers());
    assert!(client.nodes().tallies().iter().all(|tally| tally.faults > 0), "the false beacon was used");
    assert_eq!(cluster.session_keys.lock().unwrap().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_relay_cannot_have_honest_holders_excluded_at_other_nodes() {
    let cluster = paced_cluster();
    let nodes = [cluster.node().await, cluster.node().await];
    nodes[0].set_behaviour(NodeBehaviour::SpoilsAll);
    for own_holder in [HolderBehaviour::Honest, HolderBehaviour::WrongElement, HolderBehaviour::WrongShare] {
        cluster.set_holder(1, own_holder);
        let client = sequential_client(&cluster, &nodes.each_ref());
        assert_eq!(hex_of(&release(&client).await.unwrap()), known_answers(), "{own_holder:?}");
    }
    nodes[1].set_behaviour(NodeBehaviour::Refuses(RefusalCode::NoLeader));
    assert!(release(&cluster.client(pin(), &nodes.each_ref(), Vec::new(), None)).await.unwrap_err().retryable());
}

#[tokio::test(start_paused = true)]
async fn the_identity_signs_the_apps_key_and_no_other_does() {
    let cluster = paced_cluster();
    let node = cluster.node().await;
    let key = dstack_secret::Locked::new(dstack_secret::Secret::take(&mut [7; 32]));
    let identity = k256::ecdsa::SigningKey::from_slice(&IDENTITY).unwrap();
    let identity: [u8; 33] = identity.verifying_key().to_sec1_point(true).as_bytes().try_into().unwrap();
    let signed = async |id_pub| cluster.client(Pin { id_pub, ..pin() }, &[&node], Vec::new(), None).app_key_signature(&APP, &key).await;
    let signature = signed(None).await.unwrap();
    assert_eq!(signed(Some(identity)).await.unwrap(), signature);
    let refused = signed(Some([2; 33])).await.unwrap_err();
    assert!(refused.to_string().contains("id_pub"), "{refused}");
    node.set_behaviour(NodeBehaviour::Status(404));
    assert!(signed(Some(identity)).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn a_false_beacon_keeps_no_app_from_the_signature_of_its_key() {
    let cluster = paced_cluster();
    let nodes = [cluster.node().await, cluster.node().await, cluster.node().await];
    let key = dstack_secret::Locked::new(dstack_secret::Secret::take(&mut [7; 32]));
    nodes[0].set_behaviour(NodeBehaviour::FalseBeacon);
    let client = sequential_client(&cluster, &nodes.each_ref());
    client.app_key_signature(&APP, &key).await.unwrap();
    assert_eq!(client.nodes().tallies()[1].faults, 1, "the false beacon was used");
    nodes.iter().for_each(|node| node.set_behaviour(NodeBehaviour::FalseBeacon));
    assert!(!client.app_key_signature(&APP, &key).await.unwrap_err().retryable());

    // One node lags behind the true beacon while the others are busy. The false beacon after that makes nothing final.
    nodes[0].set_behaviour(NodeBehaviour::RefusesClaims(RefusalCode::ClaimInvalid));
    nodes[2].set_behaviour(NodeBehaviour::RefusesClaims(RefusalCode::Overloaded));
    let client = sequential_client(&cluster, &nodes.each_ref());
    assert!(client.app_key_signature(&APP, &key).await.unwrap_err().retryable());
    assert_eq!(client.nodes().tallies()[1].asked - client.nodes().tallies()[1].faults, 1, "the false beacon was fetched");
}

#[tokio::test(start_paused = true)]
async fn a_root_certificate_is_the_pinned_ones_or_none() {
    let cluster = paced_cluster();
    let node = cluster.node().await;
    let root = async |ca_pub| cluster.client(Pin { ca_pub, ..pin() }, &[&node], Vec::new(), None).root_ca().await;
    let pinned = CaPub::P256(ca_pub());
    let got = root(Some(pinned)).await.unwrap().unwrap();
    assert_eq!(got.pem, dstack_certificates::pem::certificate(&root_ca()));
    assert_eq!(Some(got.spki), pinned.spki());
    assert_eq!(root(None).await.unwrap(), None, "nothing to hold it against");
    let mut other = ca_pub();
    other[0] ^= 1;
    let refused = root(Some(CaPub::P256(other))).await.unwrap_err();
    assert!(refused.to_string().contains("it is of another key"), "{refused}");
    assert_eq!(root(Some(CaPub::P256([9; 33]))).await.unwrap_err().code(), "client.ca_pub");
    node.set_behaviour(NodeBehaviour::Status(404));
    assert!(root(Some(pinned)).await.is_err());
}
