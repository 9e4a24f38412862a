//! Steady load of releases on a cluster of processes, and the resharings that it must not notice.

use std::io::{Read as _, Seek as _, SeekFrom};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use dstack_client::{KmsClient, Settings};
use dstack_processes::process::run;
use dstack_processes::{Cluster, ClusterError, FORMING, MachineKind, Node, emulated_guests, until};
use serde_json::{Value, json};
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;
use tokio::time::{MissedTickBehavior, interval_at};

use crate::workload::{Workload, check_values, compose_file, key_requests, runtime};

/// Releases a second of one client.
pub const CLIENT_RATE: u32 = 5;

/// One release that was served.
#[derive(Debug, Clone, Copy)]
pub struct Sample {
    pub began: Instant,
    pub took: Duration,
    /// Requests that a node failed or refused, so that the client had to ask again.
    pub retries: u64,
}

/// Clients that are spread over the nodes, and ask for the same keys until [`Load::stop`].
pub struct Load {
    runtime: Runtime,
    is_stopped: Arc<AtomicBool>,
    clients: Vec<JoinHandle<Vec<Sample>>>,
}

impl Load {
    /// Registers an app and starts `rate` releases a second. A client that waits for an answer skips its turns.
    pub fn start(cluster: &mut Cluster, rate: u32) -> Self {
        let guest = Self::guest(cluster);
        Self::spread(cluster, &guest, rate)
    }

    /// Starts `rate` releases a second, with the same number of clients for each node.
    pub fn spread(cluster: &mut Cluster, guest: &Workload, rate: u32) -> Self {
        let mut urls: Vec<String> = cluster.nodes().iter().map(Node::url).collect();
        let rotated = |_| {
            urls.rotate_left(1);
            urls.join(",")
        };
        Self::of(guest, &(0..cluster.nodes().len()).map(rotated).collect::<Vec<_>>(), rate)
    }

    /// Registers an app without a rate to speak of, and boots its guest.
    pub fn guest(cluster: &mut Cluster) -> Workload {
        let app = cluster.measure("load", &compose_file(cluster.dir(), "load", "alpine:3"), MachineKind::Tdx).unwrap();
        let mut propose = cluster.policy("propose").unwrap();
        propose.args(["--app-id", &app.app_id, "--name", "load", "--platform", "tdx", "--compose-hash", &app.compose_hash]);
        run(propose.args(emulated_guests(app.kind)).args(["--class", "env,k256,custom", "--path", "prefix:", "--rate", "10000"])).unwrap();
        await_all(cluster, "the app's env key", |status| {
            status["state"]["apps"] != 0 && status["state"]["env_keys"] == status["state"]["apps"]
        });
        Workload::boot(cluster, "web", &app)
    }

    /// Starts `rate` releases a second. The clients take turns at `urls`, each of which is a list of nodes with commas.
    pub fn of(guest: &Workload, urls: &[String], rate: u32) -> Self {
        let (runtime, is_stopped) = (runtime(), Arc::<AtomicBool>::default());
        let keys = check_values(&runtime.block_on(guest.keys(&urls[0])));
        let (second, start) = (Duration::from_secs(1), tokio::time::Instant::now());
        let spawn = |(number, urls): (u32, &String)| {
            let client = guest.client_with(urls, Settings { discover_every: None, patience: FORMING, ..Settings::default() });
            let (app_id, keys, is_stopped) = (guest.app_id, keys.clone(), Arc::clone(&is_stopped));
            runtime.block_on(client.release(&app_id, &key_requests())).unwrap();
            runtime.spawn(async move {
                let (mut samples, mut turns) = (Vec::new(), interval_at(start + second * number / rate, second / CLIENT_RATE));
                turns.set_missed_tick_behavior(MissedTickBehavior::Skip);
                while !is_stopped.load(Ordering::Relaxed) {
                    turns.tick().await;
                    let (began, before) = (Instant::now(), faults(&client));
                    let released = client.release(&app_id, &key_requests()).await.unwrap();
                    samples.push(Sample { began, took: began.elapsed(), retries: faults(&client) - before });
                    assert_eq!(check_values(&released), keys);
                    assert!(released.bad.is_empty(), "honest holders are accused: {:?}", released.bad);
                }
                samples
            })
        };
        let clients = (0..rate / CLIENT_RATE).zip(urls.iter().cycle()).map(spawn).collect();
        Self { runtime, is_stopped, clients }
    }

    /// Returns all releases. Panics if one failed, gave other keys or accused a holder.
    pub fn stop(self) -> Vec<Sample> {
        self.is_stopped.store(true, Ordering::Relaxed);
        let samples: Vec<Sample> = self.clients.into_iter().flat_map(|client| self.runtime.block_on(client).unwrap()).collect();
        assert!(!samples.is_empty());
        samples
    }
}

fn faults(client: &KmsClient) -> u64 {
    client.nodes().tallies().iter().map(|tally| tally.faults).sum()
}

/// Waits until the status of every node is as wanted, and returns that of the last.
#[track_caller]
pub fn await_all(cluster: &mut Cluster, what: &str, wanted: impl Fn(&Value) -> bool) -> Value {
    let check = |_, node: &mut Node| match node.status()? {
        status if wanted(&status) => Ok(status),
        status => Err(ClusterError::Unexpected { from: node.name(), got: status.to_string() }),
    };
    until(what, FORMING, || cluster.nodes().iter_mut().try_fold(Value::Null, check)).unwrap()
}

/// Waits until a text contains `part`. A log line or a metric can appear later than its event.
#[track_caller]
pub fn await_text(part: &str, mut read: impl FnMut() -> String) {
    let check = || match read() {
        text if text.contains(part) => Ok(()),
        got => Err(ClusterError::Unexpected { from: "the process".to_owned(), got }),
    };
    until(part, FORMING, check).unwrap();
}

/// Waits until all nodes hold shares of an epoch after `epoch` and no older one is kept, and returns that epoch.
#[track_caller]
pub fn await_epoch_after(cluster: &mut Cluster, epoch: u64) -> u64 {
    let is_settled =
        |resharing: &Value| resharing["epoch"].as_u64() > Some(epoch) && resharing["epochs_kept"] == 1 && resharing["ceremony"].is_null();
    let status = await_all(cluster, "a resharing to all nodes", |status| status["role"] == "holder" && is_settled(&status["resharing"]));
    status["resharing"]["epoch"].as_u64().unwrap()
}

/// Waits until every two holders share secrets for ECDSA.
#[track_caller]
pub fn await_pairs(cluster: &mut Cluster) {
    await_all(cluster, "all pairs", |status| status["shares"]["id"]["pairs_missing"] == json!([]));
}

/// `dstack cluster refresh` with the first operator's key.
pub fn refresh(cluster: &Cluster) -> Command {
    let mut command = cluster.dstack().unwrap();
    command.args(["cluster", "refresh", "--yes", "--genesis"]).arg(cluster.genesis()).arg("--key").arg(&cluster.operators[0].key);
    command
}

/// The lines that the nodes log from now on. They show the steps of a ceremony sooner and more cheaply than the status does.
pub struct NewLines(Vec<(std::fs::File, Vec<u8>)>);

impl NewLines {
    pub fn of(cluster: &mut Cluster) -> Self {
        let at_end = |node: &Node| {
            let mut file = std::fs::File::open(node.log()).unwrap();
            file.seek(SeekFrom::End(0)).unwrap();
            (file, Vec::new())
        };
        Self(cluster.nodes().iter().map(at_end).collect())
    }

    /// Waits until `nodes` nodes have logged `text`, and returns that moment.
    #[track_caller]
    pub fn await_text(&mut self, nodes: usize, text: &str) -> Instant {
        let began = Instant::now();
        loop {
            for (file, lines) in &mut self.0 {
                file.read_to_end(lines).unwrap();
            }
            if self.0.iter().filter(|(_, lines)| String::from_utf8_lossy(lines).contains(text)).count() >= nodes {
                return Instant::now();
            }
            assert!(began.elapsed() < FORMING, "fewer than {nodes} nodes logged `{text}`");
            std::thread::sleep(Duration::from_millis(3));
        }
    }
}
