//! Stories of snapshots that are large, malformed, misplaced or overtaken. See [`super::forger`] for the setting.

use std::sync::Arc;

use dstack_protocol::command::Command;
use dstack_protocol::governance::{ActionKind, Object};
use dstack_protocol::limits::POLICY_HASHES_MAX;
use dstack_protocol::policy::AppPolicy;
use dstack_protocol::{AppId, Wire as _};
use dstack_raft::transport::SNAPSHOT_CHUNK_BYTES;
use dstack_raft::{Refused, RpcKind};
use dstack_rules::Answer;
use dstack_test_cluster::cluster::Cluster;
use tokio::task::spawn_local;

use super::forger::{Forger, PATIENCE_MS, append, converge, deliver, node, status};
use super::opening::{A, B, led_by_a};
use crate::cell::SyncCell;
use crate::clients::{act, marker, propose};
use crate::executor::{sleep, until};
use crate::faults::lose;
use crate::injection::{Effect, Injected, inject};
use crate::random;
use crate::wire::{self, Append, Route, SnapshotChunk};
use crate::world::World;

pub(super) async fn lagging_node_gets_a_snapshot_in_chunks(world: World) {
    led_by_a(world).await;
    let down = inject("kill", &[B], Effect::Down);
    while node(world, A).read(|state| state.to_bytes().len()).unwrap() <= 2 * SNAPSHOT_CHUNK_BYTES {
        register_large_app(world).await;
    }
    let index = purge(world).await;

    let offsets = Arc::new(SyncCell::new(Vec::new()));
    let noted = Arc::clone(&offsets);
    let _watch = lose(world, move |request| {
        if request.route == Route::Raft(RpcKind::Snapshot) {
            noted.borrow().push(wire::decode::<SnapshotChunk>(&request.body).offset);
        }
        false
    });
    drop(down);
    until(PATIENCE_MS, || world.node(B)?.member.raft.status().snapshot_index.filter(|stored| *stored >= index)).await.unwrap();
    converge(world).await;
    assert!(offsets.borrow().contains(&(2 * SNAPSHOT_CHUNK_BYTES as u64)), "it came at the offsets {:?}", offsets.borrow());

    // What it received is its own snapshot now, and it starts from that.
    inject("kill", &[B], Effect::Down).lasting(100).await;
    let offsets_before = offsets.borrow().len();
    until(PATIENCE_MS, || world.takes_part(B).then_some(())).await.unwrap();
    converge(world).await;
    assert_eq!(offsets.borrow().len(), offsets_before);
}

async fn register_large_app(world: World) {
    let hashes = || {
        let mut hashes: Vec<[u8; 32]> = (0..POLICY_HASHES_MAX).map(|_| random::bytes()).collect();
        hashes.sort_unstable();
        hashes
    };
    let policy = AppPolicy { compose_hashes: hashes(), os_images: hashes(), ..Cluster::policy() };
    let answer = act(world, A, "policy change", ActionKind::SetAppPolicy, Object::App(AppId(random::bytes())), policy.encode()).await;
    assert!(matches!(answer, Answer::Written { outcome: 0, .. }), "{answer:?}");
}

/// Has [`A`] store a snapshot and purge its log. Returns the index of the snapshot.
async fn purge(world: World) -> u64 {
    let before = status(world, A).applied_index;
    propose(world, A, Command::Checkpoint).await.unwrap();
    until(PATIENCE_MS, || status(world, A).purged_index.filter(|index| Some(*index) > before)).await.expect("the log is not purged")
}

pub(super) async fn malformed_snapshots_are_refused(world: World) {
    let mut forger = Forger::new(world).await;
    let usurper = forger.elected().await;
    let (before, state) = (forger.victim().snapshot_index, node(world, B).read(|state| state.to_bytes()).unwrap());
    let at = |index, bytes: &[u8]| SnapshotChunk::whole(usurper, usurper.entry_id(index).snapshot_meta(3), bytes.to_vec());
    let send = async |chunk: SnapshotChunk| forger.send(RpcKind::Snapshot, &chunk).await;

    // On a position below the committed one, openraft would panic.
    assert!(matches!(send(at(1, &state)).await, Err(Refused::Impossible { .. })));
    assert!(matches!(send(SnapshotChunk { total_bytes: u64::MAX, ..at(900, &state) }).await, Err(Refused::Snapshot { .. })));
    assert!(matches!(send(at(900, b"\xff\xff\xff")).await, Err(Refused::Snapshot { .. })));
    let misplaced = send(at(1_000_000, &state)).await;
    assert!(matches!(&misplaced, Err(Refused::Snapshot { detail }) if detail.contains("log position")), "{misplaced:?}");

    assert_eq!(forger.victim().snapshot_index, before);
    forger.goes_on().await;
}

/// The state is genuine and cosigned. Only the configuration beside it names a voter that has no seat.
pub(super) async fn snapshot_with_a_voter_without_a_seat_is_refused(world: World) {
    let mut forger = Forger::new(world).await;
    let (genuine, index, withheld) = withheld_snapshot(world).await;

    let chunk = SnapshotChunk { meta: forger.honest_entry(index).snapshot_meta(4), ..genuine };
    assert_eq!(deliver(world, A, B, RpcKind::Snapshot, wire::encode(&chunk)).await, Err(Refused::Voters { seats: vec![4] }));
    assert!(forger.victim().snapshot_index < Some(index));
    drop(withheld);
    forger.goes_on().await;
}

pub(super) async fn k3_a_snapshot_that_appends_overtake_is_refused_and_stops_nobody(world: World) {
    let mut forger = Forger::new(world).await;
    let (genuine, _, withheld) = withheld_snapshot(world).await;
    let vote = genuine.vote;

    // The check of the snapshot waits for a thread, while an append commits the next entry.
    let starved = inject("starved threads", &[B], Effect::StarvedThreads(1000));
    let answer = spawn_local(deliver(world, A, B, RpcKind::Snapshot, wire::encode(&genuine)));
    sleep(100).await;
    drop(starved);
    let prev = forger.honest_entry(forger.victim().last_index.unwrap());
    let next = forger.honest_entry(prev.index + 1);
    let overtaking = Append { commit: Some(next), ..append(vote, Some(prev), vec![next.blank()]) };
    deliver(world, A, B, RpcKind::Append, wire::encode(&overtaking)).await.unwrap();

    assert_eq!(answer.await.unwrap(), Err(Refused::Snapshot { detail: "entries were committed while it was checked".to_owned() }));
    assert_eq!(forger.victim().running, Ok(()));
    drop(withheld);
    forger.goes_on().await;
}

/// Keeps the log from the victim until the leader sends it a snapshot. Returns that, its index, and the fault that withholds it.
async fn withheld_snapshot(world: World) -> (SnapshotChunk, u64, Injected) {
    let sent = Arc::new(SyncCell::new(None));
    let noted = Arc::clone(&sent);
    let withheld = lose(world, move |request| match request.route {
        Route::Raft(RpcKind::Snapshot) => {
            *noted.borrow() = Some(wire::decode::<SnapshotChunk>(&request.body));
            true
        }
        Route::Raft(RpcKind::Append) => request.to == B,
        _ => false,
    });
    propose(world, A, marker()).await.unwrap();
    let index = purge(world).await;
    let chunk = until(PATIENCE_MS, || sent.borrow().take()).await.expect("the leader sends no snapshot");
    (chunk, index, withheld)
}
