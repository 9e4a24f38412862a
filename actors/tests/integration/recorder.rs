//! Tests of the recorder over the real state machine.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Barrier};
use std::time::Duration;

use dstack_actors::mailbox::FULL_RETRY_MS;
use dstack_actors::receipt_cache::ReceiptCache;
use dstack_actors::recorder::{IN_FLIGHT_MAX, Observed, QUEUE_MAX, Recorder};
use dstack_audit::verify_receipt;
use dstack_protocol::governance::{ActionKind, Object};
use dstack_protocol::limits::INTENT_BATCH_MAX;
use dstack_protocol::receipt::Receipt;
use dstack_protocol::release::{Intent, KeyClass, Mode};
use dstack_protocol::{AppId, Generation, NodeIndex, Refusal, RefusalCode, Wire as _};
use dstack_test_cluster::cluster::{APP, Cluster};
use dstack_test_cluster::holders::recorder;
use dstack_test_cluster::log::Fault;
use dstack_test_cluster::{run, stopped_clock, until};
use futures::future::{BoxFuture, FutureExt as _, join_all};

const PLACES: u32 = IN_FLIGHT_MAX as u32;

fn intent(cluster: &Cluster, nonce: u32) -> Intent {
    let mut req_hash = [0; 32];
    req_hash[..4].copy_from_slice(&nonce.to_be_bytes());
    Intent {
        req_hash,
        evidence_hash: [2; 32],
        generation: Generation(0),
        mode: Mode::Client,
        coordinator: NodeIndex(0),
        beacon_pos: cluster.latest_beacon().0,
        app_id: APP,
        key_requests: vec![(KeyClass::K256, [0; 32])],
    }
}

/// Fills every place for a proposal while the log is closed, with the intents from number 0 on.
async fn occupy(cluster: &Cluster, recorder: &Recorder) -> Vec<BoxFuture<'static, Result<Receipt, Refusal>>> {
    let mut all = Vec::new();
    for nonce in 0..PLACES {
        all.push(recorder.record(intent(cluster, nonce), None).boxed());
        until("a proposal", || (recorder.observed() == Observed { queued: 0, in_flight: all.len() }).then_some(())).await;
    }
    all
}

/// Advances a stopped clock until `future` is ready.
async fn while_time_passes<T>(future: impl Future<Output = T>) -> T {
    let mut future = std::pin::pin!(future);
    loop {
        tokio::select! {
            biased;
            output = &mut future => return output,
            () = tokio::time::advance(Duration::from_millis(10)) => {}
        }
    }
}

fn start(cluster: &Cluster) -> Recorder {
    recorder(&cluster.log, cluster.log.node(true), cluster.author(1))
}

#[test]
fn intents_are_batched_while_slow_proposals_fill_every_place() {
    run(async {
        let (cluster, _) = Cluster::with_root(3);
        let recorder = start(&cluster);
        cluster.log.close();
        let mut all = occupy(&cluster, &recorder).await;
        all.extend((PLACES..PLACES + 5).map(|nonce| recorder.record(intent(&cluster, nonce), None).boxed()));
        assert_eq!(recorder.observed(), Observed { queued: 5, in_flight: IN_FLIGHT_MAX });
        cluster.log.open();
        for (nonce, answer) in (0..).zip(join_all(all).await) {
            let receipt = answer.unwrap();
            verify_receipt(&receipt, &intent(&cluster, nonce)).unwrap();
        }
        assert_eq!(cluster.log.batches(), vec![1, 1, 1, 1, 5]);
        until("the proposals to end", || (recorder.observed().in_flight == 0).then_some(())).await;
        assert_eq!(recorder.observed().queued, 0);
    });
}

#[test]
fn a_batch_has_a_bound() {
    run(async {
        let (cluster, _) = Cluster::with_root(3);
        let recorder = start(&cluster);
        cluster.log.close();
        let count = u32::try_from(INTENT_BATCH_MAX + 1).unwrap() + PLACES;
        let mut all = occupy(&cluster, &recorder).await;
        all.extend((PLACES..count).map(|nonce| recorder.record(intent(&cluster, nonce), None).boxed()));
        cluster.log.open();
        assert!(join_all(all).await.into_iter().all(|answer| answer.is_ok()));
        assert_eq!(cluster.log.batches(), vec![1, 1, 1, 1, INTENT_BATCH_MAX, 1]);
    });
}

#[test]
fn duplicates_get_the_same_receipt_and_one_leaf() {
    run(async {
        let (cluster, _) = Cluster::with_root(3);
        let recorder = start(&cluster);
        let size = cluster.log.size();
        cluster.log.close();
        let twice: Vec<_> = [9, 1, 1, 1].map(|nonce| recorder.record(intent(&cluster, nonce), None)).into();
        cluster.log.open();
        let receipts: Vec<Receipt> = join_all(twice).await.into_iter().map(Result::unwrap).collect();
        let later = recorder.record(intent(&cluster, 1), None).await.unwrap();
        assert!(receipts[1..].iter().all(|receipt| *receipt == later));
        assert_ne!(receipts[0], later);
        assert_eq!(cluster.log.size(), size + 2);
    });
}

#[test]
fn a_full_queue_refuses_early_and_recovers() {
    run(async {
        let (cluster, _) = Cluster::with_root(3);
        let recorder = start(&cluster);
        cluster.log.close();
        let flood = u32::try_from(QUEUE_MAX).unwrap() + PLACES + 10;
        let mut all = occupy(&cluster, &recorder).await;
        all.extend((PLACES..flood).map(|nonce| recorder.record(intent(&cluster, nonce), None).boxed()));
        assert_eq!(recorder.observed().queued, QUEUE_MAX);
        // The refusal is immediate, although the log is stalled.
        let refusal = recorder.record(intent(&cluster, 1_000_000), None).await.unwrap_err();
        assert_eq!((refusal.code, refusal.retry_after_ms), (RefusalCode::Overloaded, FULL_RETRY_MS));
        cluster.log.open();
        let answers = join_all(all).await;
        let refused: Vec<&Refusal> = answers.iter().filter_map(|answer| answer.as_ref().err()).collect();
        assert!(refused.iter().all(|refusal| refusal.code == RefusalCode::Overloaded && refusal.retry_after_ms == FULL_RETRY_MS));
        assert_eq!(refused.len(), 10, "those in flight and a full queue are served, the rest refused");
        recorder.record(intent(&cluster, 1_000_000), None).await.unwrap();
    });
}

#[test]
fn a_second_unknown_outcome_is_reported_and_all_retries_are_recorded_once() {
    run(async {
        let (cluster, _) = Cluster::with_root(3);
        let recorder = start(&cluster);
        for (nonce, fault, leaves) in [(1, Fault::Unanswered, 1), (2, Fault::Lost, 0)] {
            let size = cluster.log.size();
            (0..3).for_each(|_| cluster.log.fault(fault));
            let refusal = recorder.record(intent(&cluster, nonce), None).await.unwrap_err();
            assert_eq!(refusal.code, RefusalCode::DeadlineExceeded);
            assert!(refusal.code.retryable());
            assert_eq!(cluster.log.size(), size + leaves, "{fault:?}");
            let receipt = recorder.record(intent(&cluster, nonce), None).await.unwrap();
            verify_receipt(&receipt, &intent(&cluster, nonce)).unwrap();
            assert_eq!(receipt.record.pos, size);
            assert_eq!(cluster.log.size(), size + 1, "recorded once: {fault:?}");
        }
    });
}

#[test]
fn a_rejected_intent_does_not_take_its_batch_with_it() {
    run(async {
        let (cluster, _) = Cluster::with_root(3);
        let recorder = start(&cluster);
        cluster.log.close();
        let mut unknown = intent(&cluster, 2);
        unknown.app_id = AppId([9; 20]);
        let all: Vec<_> =
            [intent(&cluster, 0), intent(&cluster, 1), unknown, intent(&cluster, 3)].map(|intent| recorder.record(intent, None)).into();
        cluster.log.open();
        let answers = join_all(all).await;
        let codes: Vec<_> = answers.iter().map(|answer| answer.as_ref().err().map(|refusal| refusal.code)).collect();
        assert_eq!(codes, vec![None, None, Some(RefusalCode::AppUnknown), None]);
    });
}

#[test]
fn after_a_restart_receipts_come_from_the_audit_log() {
    run(async {
        let (cluster, _) = Cluster::with_root(3);
        let before = start(&cluster).record(intent(&cluster, 1), None).await.unwrap();
        start(&cluster).record(intent(&cluster, 2), None).await.unwrap();
        let leaves = Arc::clone(&cluster.log);
        let restarted = Recorder::new(
            cluster.author(1),
            cluster.log.node(true),
            Arc::new(ReceiptCache::default()),
            Arc::new(move |intent| leaves.rebuild(intent)),
        );
        let again = restarted.record(intent(&cluster, 1), None).await.unwrap();
        verify_receipt(&again, &intent(&cluster, 1)).unwrap();
        assert_eq!(again.record, before.record);
        assert!(again.size > before.size, "the tree has grown since");
    });
}

#[test]
fn receipts_are_rebuilt_one_at_a_time_and_off_the_runtimes_thread() {
    stopped_clock::run(async {
        let (cluster, _) = Cluster::with_root(3);
        let first = start(&cluster);
        for nonce in 1..=3 {
            first.record(intent(&cluster, nonce), None).await.unwrap();
        }
        let (leaves, cache, rebuilds) = (Arc::clone(&cluster.log), Arc::new(ReceiptCache::default()), Arc::new(AtomicUsize::new(0)));
        let (counted, gate) = (Arc::clone(&rebuilds), Arc::new(Barrier::new(2)));
        let held = Arc::clone(&gate);
        let rebuild = move |intent: &Intent| {
            counted.fetch_add(1, Ordering::SeqCst);
            held.wait();
            leaves.rebuild(intent)
        };
        let restarted = Recorder::new(cluster.author(1), cluster.log.node(true), cache, Arc::new(rebuild));
        let slow = restarted.record(intent(&cluster, 1), None);
        while_time_passes(stopped_clock::until("the rebuild", || (rebuilds.load(Ordering::SeqCst) > 0).then_some(()))).await;
        let others = while_time_passes(join_all([2, 3].map(|nonce| restarted.record(intent(&cluster, nonce), None)))).await;
        let new = first.record(intent(&cluster, 4), None).await;
        gate.wait();
        assert!(others.into_iter().all(|answer| answer.is_err_and(|refusal| refusal.code == RefusalCode::Overloaded)));
        assert!(new.is_ok());
        assert_eq!(slow.await.unwrap(), restarted.record(intent(&cluster, 1), None).await.unwrap());
        assert_eq!(rebuilds.load(Ordering::SeqCst), 1, "a rebuilt receipt is cached");
    });
}

#[test]
fn a_node_without_the_leaf_reports_that_it_is_behind() {
    run(async {
        let (cluster, _) = Cluster::with_root(3);
        let amnesiac = Recorder::new(cluster.author(1), cluster.log.node(true), Arc::new(ReceiptCache::default()), Arc::new(|_| None));
        let refusal = amnesiac.record(intent(&cluster, 1), None).await.unwrap_err();
        assert_eq!(refusal.code, RefusalCode::NotYet);
        assert!(refusal.retry_after_ms > 0);
        start(&cluster).record(intent(&cluster, 1), None).await.unwrap();
    });
}

#[test]
fn what_this_node_combines_is_recorded_under_its_signature() {
    run(async {
        let (cluster, _) = Cluster::with_root(3);
        assert_eq!(cluster.govern(ActionKind::SetAppPolicy, Object::App(APP), Cluster::legacy_policy().encode()), None);
        let recorder = start(&cluster);
        cluster.log.close();
        let of_node = |nonce: u32, node: u16| Intent { mode: Mode::Legacy, coordinator: NodeIndex(node), ..intent(&cluster, nonce) };
        let mut all = occupy(&cluster, &recorder).await;
        // The batch has intents of clients, of this node, and one in the name of another node, for which its key cannot sign.
        let waiting = [intent(&cluster, 11), of_node(12, 1), of_node(13, 2), of_node(14, 1)];
        all.extend(waiting.iter().map(|intent| recorder.record(intent.clone(), None).boxed()));
        cluster.log.open();
        let answers: Vec<_> = join_all(all).await.split_off(IN_FLIGHT_MAX);
        let codes: Vec<_> = answers.iter().map(|answer| answer.as_ref().err().map(|refusal| refusal.code)).collect();
        assert_eq!(codes, [None, None, Some(RefusalCode::NotTheCoordinator), None]);
        assert_eq!(cluster.log.batches(), vec![1, 1, 1, 1, 4]);
        for (intent, answer) in waiting.iter().zip(&answers).filter(|(_, answer)| answer.is_ok()) {
            verify_receipt(answer.as_ref().unwrap(), intent).unwrap();
        }
    });
}
