//! Registration of thousands of apps in a cluster of processes, without a run of `dstack` for each.

use std::ops::Range;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use dstack_processes::Cluster;
use dstack_protocol::codec::sha256;
use dstack_protocol::governance::{Action, ActionKind, Entry, Object};
use dstack_protocol::policy::{AppPolicy, GpuRules, Rate, TcbRules};
use dstack_protocol::release::KeyClass;
use dstack_protocol::rpc::PATH_GOVERNANCE;
use dstack_protocol::{AppId, Platform, RefusalCode, TcbStatus, Wire as _};
use dstack_test_keys::messages;
use ed25519_dalek::SigningKey;
use futures::future::join_all;

use crate::system_now;
use crate::workload::{Workload, post, refusal, runtime};

/// Proposals that are sent to one node at a time.
const SENDERS_OF_NODE: usize = 24;

/// The id of the app that was registered as number `index`.
#[must_use]
pub fn app_id(index: usize) -> AppId {
    AppId(*sha256(&[&index.to_be_bytes()]).first_chunk().unwrap())
}

/// Registers the apps with these numbers by proposals that carry all approvals, many at a time. `guest` only verifies the nodes.
pub fn register(cluster: &mut Cluster, guest: &Workload, numbers: Range<usize>, name: fn(usize) -> String) {
    let operators: Vec<SigningKey> = cluster.operators.iter().map(|operator| SigningKey::from_bytes(&operator.seed().unwrap())).collect();
    let (numbers, began) = (Mutex::new(numbers), Instant::now());
    let proposal = |index: usize| {
        let action = Action {
            cluster_id: guest.pin.cluster_id,
            kind: ActionKind::SetAppPolicy,
            object: Object::App(app_id(index)),
            base_version: 0,
            body: policy(name(index)).encode(),
            not_after: system_now().plus_ms(3_600_000),
        };
        Entry::Propose { approvals: messages::approvals(&action, &operators), action }.encode()
    };
    let next = || numbers.lock().unwrap().next();
    let send = async |address| {
        let connection = guest.anonymous(address).await;
        let sender = async || {
            while let Some(index) = next() {
                loop {
                    let (status, body) = post(&connection, PATH_GOVERNANCE, proposal(index)).await.unwrap();
                    match (status != 200).then(|| refusal(&body)) {
                        // After a timeout, the log may have the proposal already.
                        Some(refusal) if [RefusalCode::StaleVersion, RefusalCode::ActionRepeated].contains(&refusal.code) => break,
                        Some(refusal) => assert!(refusal.code.retryable() && began.elapsed() < Duration::from_secs(3600), "{refusal}"),
                        None => break,
                    }
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
            }
        };
        join_all((0..SENDERS_OF_NODE).map(|_| sender())).await;
    };
    runtime().block_on(join_all(cluster.nodes().iter().map(|node| send(node.address))));
}

fn policy(name: String) -> AppPolicy {
    AppPolicy {
        name,
        platforms: vec![Platform::Tdx],
        compose_hashes: vec![[0xaa; 32]],
        any_os_image: false,
        os_images: vec![[0xcc; 32]],
        tcb_allowed: vec![TcbStatus::UpToDate],
        classes: vec![KeyClass::Disk],
        paths: Vec::new(),
        rate: Rate::DEFAULT,
        session_ms: 60_000,
        allow_legacy: false,
        tcb: TcbRules::default(),
        ask_authority: false,
        boot_only: Vec::new(),
        gpu: GpuRules::default(),
        min_file_versions: Default::default(),
    }
}
