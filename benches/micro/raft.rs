//! Benchmark of the ledger: applying a batch of intents, without disk or network.

use std::cell::LazyCell;

use criterion::{BatchSize, Criterion};
use dstack_benches::clock::CpuTime;
use dstack_benches::intents;
use dstack_test_cluster::cluster::Cluster;

use crate::measure;

pub(crate) fn all(criterion: &mut Criterion<CpuTime>) {
    let cluster = LazyCell::new(|| Cluster::with_root(3).0);
    for (name, count) in [("raft/apply_intents/1", 1), ("raft/apply_intents/16", 16), ("raft/apply_intents/128", 128)] {
        measure(criterion, name, |bencher| {
            let (machine, command) = (cluster.log.machine(), intents::batch(&cluster, count, 4));
            let apply = |mut machine: dstack_ledger::KmsMachine| {
                let applied = machine.apply(&command);
                (machine, applied)
            };
            bencher.iter_batched(|| machine.clone(), apply, BatchSize::SmallInput);
        });
    }
}
