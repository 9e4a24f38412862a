//! Micro-benchmarks of single components.
//!
//! `cargo bench` measures them and prints the results beside the estimates. Without `--bench`, each runs once as a test.
#![forbid(unsafe_code)]
#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "a failure ends the benchmark")]

mod attest;
mod audit;
mod raft;
mod ratios;
mod ratls;
mod storage;
mod threshold;

use std::path::{Path, PathBuf};
use std::time::Duration;

use criterion::measurement::{Measurement, WallTime};
use criterion::{Bencher, BenchmarkId, Criterion, SamplingMode};
use dstack_benches::clock::CpuTime;
use dstack_benches::{estimates, report};

fn main() {
    let (mut cpu, mut wall) = (settings(CpuTime), settings(WallTime));
    attest::all(&mut cpu);
    threshold::all(&mut cpu);
    ratls::cpu(&mut cpu);
    ratls::wall(&mut wall);
    storage::all(&mut wall);
    storage::cpu(&mut cpu);
    audit::all(&mut cpu);
    raft::all(&mut cpu);
    if std::env::args().any(|argument| argument == "--bench") {
        println!("\n{}\n{}", report::table(&folder()), report::over_ecdsa(&folder()));
        if std::env::args().skip(1).all(|argument| argument.starts_with("--") || argument.starts_with("attest")) {
            println!("{}", ratios::table());
        }
    }
}

/// Runs one benchmark. Panics if it has no estimate.
fn measure<M: Measurement>(criterion: &mut Criterion<M>, name: &'static str, mut routine: impl FnMut(&mut Bencher<'_, M>)) {
    let estimate = estimates::of(name);
    let mut parts = estimate.name.splitn(3, '/');
    let mut part = || parts.next().unwrap_or_default();
    let (core, operation, size) = (part(), part(), part());
    let mut group = criterion.benchmark_group(core);
    if estimate.clock == estimates::Clock::Wall {
        // Disk time is not linear in the number of iterations, as the default sampling assumes.
        group.sampling_mode(SamplingMode::Flat);
    }
    if estimate.expected > Duration::from_millis(200) {
        group.sample_size(10);
    }
    group.bench_function(BenchmarkId::new(operation, size), |bencher| routine(bencher));
    group.finish();
}

fn settings<M: Measurement>(measurement: M) -> Criterion<M> {
    Criterion::default()
        .with_measurement(measurement)
        .output_directory(&folder())
        .sample_size(40)
        .warm_up_time(Duration::from_millis(500))
        .measurement_time(Duration::from_secs(2))
        .configure_from_args()
}

/// The results directory, inside the build directory.
fn folder() -> PathBuf {
    Path::new(env!("CARGO_TARGET_TMPDIR")).join("criterion")
}
