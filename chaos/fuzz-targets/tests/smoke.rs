//! Short run of every fuzz target over its seeds and random mutations of them.
//!
//! CI runs this in place of libFuzzer, because it needs no sanitizer build.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, clippy::disallowed_methods, reason = "tests")]

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use dstack_fuzz_targets::TARGETS;

const BYTES_MAX: usize = 64 << 10;
/// The seed of the mutations that gate a commit. `DSTACK_TEST_SEED` names another. An input that fails belongs in `fuzz/seeds`.
const SEED: u64 = 0x5eed;

fn fuzz_folder() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../fuzz")
}

fn files(folder: &Path, out: &mut Vec<(String, Vec<u8>)>) {
    let Ok(entries) = std::fs::read_dir(folder) else { return };
    let mut paths: Vec<PathBuf> = entries.map(|entry| entry.unwrap().path()).collect();
    paths.sort();
    for path in paths {
        if path.is_dir() {
            files(&path, out);
        } else {
            let bytes = std::fs::read(&path).unwrap();
            if bytes.len() <= BYTES_MAX {
                out.push((path.display().to_string(), bytes));
            }
        }
    }
}

/// The seeds of a target. Those of `attest_raw` are published evidence outside the repository.
fn seeds(name: &str) -> Vec<(String, Vec<u8>)> {
    let mut out = Vec::new();
    files(&fuzz_folder().join("seeds").join(name), &mut out);
    if name == "attest_raw" {
        let beside = || Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../shared/vectors");
        files(&std::env::var("DSTACK_VECTORS").map_or_else(|_| beside(), PathBuf::from), &mut out);
    }
    out.push(("nothing".to_owned(), Vec::new()));
    out
}

/// SplitMix64.
struct Random(u64);

impl Random {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let z = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    fn below(&mut self, limit: usize) -> usize {
        usize::try_from(self.next() % u64::try_from(limit.max(1)).unwrap()).unwrap()
    }
}

/// Mutates without coverage feedback: bit flips, boundary values, cuts, repeats and splices from another seed.
fn mutate(bytes: &mut Vec<u8>, other: &[u8], random: &mut Random) {
    for _ in 0..=random.below(4) {
        let at = random.below(bytes.len());
        let len = random.below(bytes.len() - at.min(bytes.len())).min(64);
        match random.below(7) {
            0 if !bytes.is_empty() => bytes[at] ^= 1 << random.below(8),
            1 if !bytes.is_empty() => bytes[at] = [0, 1, 0x7f, 0x80, 0xff][random.below(5)],
            2 => bytes.truncate(at),
            3 => {
                let piece = bytes[at..at + len].to_vec();
                bytes.splice(at..at, piece);
            }
            4 => drop(bytes.drain(at..at + len)),
            5 => {
                let from = random.below(other.len());
                let piece = other[from..(from + random.below(64)).min(other.len())].to_vec();
                bytes.splice(at..at + len, piece);
            }
            _ => bytes.push(random.next().to_le_bytes()[0]),
        }
    }
    bytes.truncate(BYTES_MAX);
}

/// Runs a target over its seeds and `mutations` of them, or for `DSTACK_SMOKE_SECONDS` if that is set.
fn smoke(name: &str, mutations: u64) {
    let random_seed = std::env::var("DSTACK_TEST_SEED").map_or(SEED, |seed| seed.parse().unwrap());
    println!("DSTACK_TEST_SEED={random_seed}");
    let target = TARGETS.iter().find(|target| target.name == name).unwrap();
    let try_one = |origin: &str, bytes: &[u8]| {
        if std::panic::catch_unwind(|| (target.run)(bytes)).is_err() {
            let kept = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("finding-{name}"));
            std::fs::write(&kept, bytes).unwrap();
            panic!(
                "target {name} broke on {origin}; input kept for fuzz/seeds/{name}: cd fuzz && cargo fuzz run {name} {}",
                kept.display()
            );
        }
    };
    let seeds = seeds(name);
    seeds.iter().for_each(|(origin, bytes)| try_one(origin, bytes));
    let longer = std::env::var("DSTACK_SMOKE_SECONDS").ok().map(|seconds| Duration::from_secs(seconds.parse().unwrap()));
    let (mut random, begun) = (Random(random_seed), Instant::now());
    let mut number = 0;
    while longer.map_or(number < mutations, |time| begun.elapsed() < time) {
        number += 1;
        let (origin, seed) = &seeds[random.below(seeds.len())];
        let mut bytes = seed.clone();
        mutate(&mut bytes, &seeds[random.below(seeds.len())].1, &mut random);
        try_one(&format!("mutation {number} of {origin}"), &bytes);
    }
    println!("{name}: {} seeds, {number} mutations", seeds.len());
}

macro_rules! smoke {
    ($($name:ident: $mutations:literal,)+) => {
        $(#[test] fn $name() { smoke(stringify!($name), $mutations); })+

        #[test]
        fn every_target_is_here_and_in_the_fuzzer() {
            let here = [$(stringify!($name)),+];
            let listed: Vec<&str> = TARGETS.iter().map(|target| target.name).collect();
            assert_eq!(here.as_slice(), listed);
            let manifest = std::fs::read_to_string(fuzz_folder().join("Cargo.toml")).unwrap();
            for name in listed {
                assert!(manifest.contains(&format!("path = \"fuzz_targets/{name}.rs\"")), "{name} is no target of fuzz/Cargo.toml");
                let call = std::fs::read_to_string(fuzz_folder().join(format!("fuzz_targets/{name}.rs"))).unwrap();
                assert!(call.contains(&format!("run(\"{name}\", data)")), "{name}");
            }
        }
    };
}

// Counts, so that every machine tries the same inputs. A slow target has as many as take about three seconds.
smoke! {
    protocol: 4_000,
    audit: 4_000,
    attest: 4_000,
    attest_raw: 4_000,
    share_file: 4_000,
    sign: 200,
    segments: 1_300,
    store: 1_200,
    raft: 4_000,
    ratls: 4_000,
    device: 4_000,
    prpc: 4_000,
    certificates: 4_000,
    boot: 4_000,
    chain: 4_000,
    sealed: 2_000,
}
