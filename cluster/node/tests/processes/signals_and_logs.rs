//! Tests of stray signals and of a log pipe that nobody reads.

use std::io::Read as _;
use std::net::SocketAddr;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use dstack_processes::{Cluster, ClusterSpec, http};

/// For whatever a node does by itself.
const PATIENCE: Duration = Duration::from_secs(60);

/// One node alone, its standard error a pipe; killed when the test ends early.
struct Alone {
    child: Child,
    admin: SocketAddr,
}

impl Alone {
    fn start(cluster: &mut Cluster, level: &str) -> Self {
        let node = cluster.node(1);
        let mut command = Command::new(&node.program);
        command.arg("--config").arg(node.config()).envs(node.environment.iter().map(|(key, value)| (key, value)));
        command.env("DSTACK_KMS__NODE__LOG_LEVEL", level).stdin(Stdio::null()).stderr(Stdio::piped());
        let mut alone = Self { child: command.spawn().unwrap(), admin: node.admin };
        let began = Instant::now();
        while alone.page("/healthz").is_none() {
            assert!(alone.child.try_wait().unwrap().is_none() && began.elapsed() < PATIENCE, "the node does not serve");
            std::thread::sleep(Duration::from_millis(20));
        }
        alone
    }

    fn page(&self, path: &str) -> Option<String> {
        http::get(self.admin, path).ok().filter(|(status, _)| *status == 200).map(|(_, page)| page)
    }

    fn signal(&self, name: &str) {
        assert!(Command::new("kill").args([&format!("-{name}"), &self.child.id().to_string()]).status().unwrap().success());
    }

    /// Ends it by SIGTERM without reading what it logs.
    fn ends_in_order(&mut self) {
        self.signal("TERM");
        let began = Instant::now();
        let status = loop {
            match self.child.try_wait().unwrap() {
                Some(status) => break status,
                None if began.elapsed() > PATIENCE => panic!("SIGTERM does not end the node"),
                None => std::thread::sleep(Duration::from_millis(20)),
            }
        };
        assert!(status.success(), "{status}");
    }
}

impl Drop for Alone {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[test]
fn signals_of_terminals_and_log_rotation_end_no_node() {
    let mut cluster = Cluster::plan(&ClusterSpec::default()).unwrap();
    let mut node = Alone::start(&mut cluster, "info");
    for name in ["HUP", "USR1", "USR2", "HUP"] {
        node.signal(name);
        assert!(node.page("/healthz").is_some(), "after SIG{name}");
    }
    node.ends_in_order();
    let mut log = String::new();
    node.child.stderr.take().unwrap().read_to_string(&mut log).unwrap();
    for name in ["SIGHUP", "SIGUSR1", "SIGUSR2", "SIGTERM"] {
        assert!(log.contains(name), "{name} in {log}");
    }
}

#[test]
fn a_log_that_nobody_reads_stops_no_node() {
    let mut cluster = Cluster::plan(&ClusterSpec::default()).unwrap();
    let mut node = Alone::start(&mut cluster, "trace");
    let dropped = |node: &Alone| {
        let page = node.page("/metrics").expect("the node answers while nobody reads its log");
        page.lines().any(|line| line.strip_prefix("kms_runtime_log_lines_dropped_total ").is_some_and(|count| count.trim() != "0"))
    };
    // The pipe takes 64 KiB and the node keeps a mebibyte: from then on each line would have to wait for a reader.
    let began = Instant::now();
    while !dropped(&node) {
        assert!(began.elapsed() < PATIENCE, "no line was dropped");
    }
    assert!(node.page("/healthz").is_some());
    node.ends_in_order();
}
