//! Sealed files: a large one beside `age -d` and `sha256sum`, and a small one beside a derived key.
//!
//! Estimates: ChaCha20-Poly1305 and SHA-256 each run at about 1 GB/s, so the large file costs what the two programs cost together. The small
//! one adds four multiplications for each holder to a release, about 0.2 ms.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::process::Command;
use std::time::{Duration, Instant};

use dstack_processes::process::{resident_bytes, run as output_of};
use dstack_processes::{Agent, AgentSpec};
use dstack_protocol::release::KeyClass;
use dstack_traffic::sealed::{SealedFile, label};
use dstack_traffic::workload::key_request;

use crate::scene::{AGENT, Scene};

const SMALL_PER_ROUND: u32 = 100;

/// Prints the medians of `rounds` pairs. The two of a pair run one after the other, so that both meet the same machine.
pub(crate) fn run(scene: &Scene, mib: u64, rounds: u32) {
    println!("\n| file | ours | baseline | ratio |\n| --- | ---: | ---: | ---: |");
    small(scene, rounds * SMALL_PER_ROUND);
    large(scene, mib, rounds);
}

fn small(Scene { runtime, cluster, native, .. }: &Scene, count: u32) {
    let (file, client) = (SealedFile::new(&label(cluster.pin().unwrap(), native.app_id)), native.client(&cluster.kms_urls()));
    let derived = [key_request(KeyClass::Custom, "db/password")];
    let open = || timed(|| drop(runtime.block_on(file.open(&client)).unwrap()));
    let derive = || timed(|| drop(runtime.block_on(client.release(&native.app_id, &derived)).unwrap()));
    print_row("a small one, beside one derived key", (0..count).map(|_| [open(), derive()]).collect());
}

fn large(Scene { cluster, app, .. }: &Scene, mib: u64, rounds: u32) {
    let (dir, spec) = (cluster.dir(), AgentSpec { machine: AGENT, device: None, app, app_id: None, instance_seed: None, name: "opener" });
    let (agent, output) = (Agent::start(cluster, &spec).unwrap(), dir.join("opened"));
    let shell = |line: &str| output_of(Command::new("sh").args(["-ec", line]).arg(cluster.binaries.folder()).current_dir(dir)).unwrap();

    // With a second, ordinary recipient, both sides open the same file.
    io::copy(&mut io::repeat(7).take(mib << 20), &mut File::create(dir.join("weights")).unwrap()).unwrap();
    fs::write(dir.join("to.txt"), output_of(&mut cluster.secret("recipient", "weights", &app.app_id).unwrap()).unwrap()).unwrap();
    shell("age-keygen -o identity; PATH=$0:$PATH age -R to.txt -e -i identity -o weights.age weights; rm weights");
    let mut sign = cluster.dstack().unwrap();
    output_of(sign.args(["secret", "sign", "weights.age", "--key"]).arg(&cluster.operators[0].key).current_dir(dir)).unwrap();

    let mut peak_bytes = 0;
    let mut open = || {
        let mut process = cluster.open(&agent, "weights", &output).unwrap().args(["--log", "error"]).spawn().unwrap();
        while process.try_wait().unwrap().is_none() {
            peak_bytes = peak_bytes.max(resident_bytes(process.id()).unwrap_or(0));
            std::thread::sleep(Duration::from_millis(5));
        }
    };
    let timed_to_disk = |work: &mut dyn FnMut()| {
        let time = timed(work);
        assert_eq!(output.metadata().unwrap().len(), mib << 20);
        fs::remove_file(&output).map(|()| time).unwrap()
    };
    let mut baseline = || drop(shell("age -d -i identity -o opened weights.age; sha256sum weights.age"));
    let pairs = (0..rounds).map(|_| [timed_to_disk(&mut open), timed_to_disk(&mut baseline)]).collect();
    print_row(&format!("{mib} MiB, beside `age -d` and `sha256sum`"), pairs);
    println!("\n`dstack-util open` had at most {} MiB resident, sampled every 5 ms.", peak_bytes >> 20);
}

fn timed(work: impl FnOnce()) -> Duration {
    let began = Instant::now();
    work();
    began.elapsed()
}

fn print_row(what: &str, pairs: Vec<[Duration; 2]>) {
    let [ours, baseline] = [0, 1].map(|side| {
        let mut times = Vec::from_iter(pairs.iter().map(|pair| pair[side]));
        times.sort_unstable();
        times[times.len() / 2]
    });
    println!("| {what} | {ours:.2?} | {baseline:.2?} | {:.2} |", ours.div_duration_f64(baseline));
}
