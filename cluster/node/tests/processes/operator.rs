//! An operator's daily commands against one cluster: context, status, members, versions, step-down, and what they say while they wait.

use std::process::Command;

use dstack_processes::process::{Process, outcome};
use dstack_processes::{Cluster, ClusterError, ClusterSpec, FORMING, MachineKind, until, value};
use dstack_protocol::rpc::{PATH_STATUS, PATH_STEP_DOWN};
use dstack_protocol::step_down::StepDown;
use dstack_protocol::{ClusterId, RefusalCode, Seat, Wire as _};
use dstack_threshold::node_key::NodeKey;
use dstack_traffic::load::await_text;
use serde_json::Value;

use crate::workload::{Workload, get, post, refusal, registered, runtime};

/// `dstack` in the cluster's folder, with a context file of its own.
fn dstack(cluster: &Cluster, words: &str) -> Command {
    let mut command = cluster.dstack().unwrap();
    command.current_dir(cluster.dir()).args(words.split(' ')).env("DSTACK_CONTEXT", cluster.dir().join("context.toml"));
    command.env_remove("DSTACK_GENESIS").env_remove("DSTACK_KEY");
    command
}

/// Runs the command until it exits with `code` and prints all `parts`. Returns stdout, then stderr.
#[track_caller]
fn shows(mut command: Command, code: i32, parts: &[&str]) -> String {
    let shown = until("the expected output", FORMING, || {
        let (status, out, error) = outcome(&mut command)?;
        let got = out + &error;
        let fits = status.code() == Some(code) && parts.iter().all(|part| got.contains(part));
        if fits { Ok(got) } else { Err(ClusterError::Unexpected { from: format!("{command:?}, {status}"), got }) }
    });
    shown.unwrap()
}

#[test]
fn an_operator_sees_the_cluster_at_a_glance_and_nothing_waits_in_silence() {
    let mut cluster = Cluster::plan(&ClusterSpec { more_config: "region = 'europe-west4'".to_owned(), ..ClusterSpec::prf_only() }).unwrap();
    a_configuration_is_checked_with_its_files(&mut cluster);
    the_context_names_the_cluster(&cluster);
    shows(dstack(&cluster, "cluster init --timeout 2s"), 3, &["waiting for the key generation; 0 of 3 nodes answer", "has not formed"]);
    shows(dstack(&cluster, "cluster status"), 1, &["DOWN  0 of 3 nodes answer"]);
    cluster.start_all().unwrap();
    cluster.init().unwrap();

    let status =
        shows(dstack(&cluster, "cluster status"), 0, &["SERVES  3 of 3 ready, 1 may fail  leader ", "no backup  apps 0  pending 0"]);
    assert!(status.lines().count() < 12 && !status.contains('\u{1b}'), "{status}");
    let mut coloured = dstack(&cluster, "cluster status");
    coloured.env("CLICOLOR_FORCE", "1").env_remove("NO_COLOR");
    shows(coloured, 0, &["\u{1b}[32myes"]);
    shows(dstack(&cluster, "status --verbose"), 0, &["raft.is_leader = true"]);
    shows(dstack(&cluster, "cluster members"), 0, &["europe-west4  -       -         member    yes", "a change needs 1"]);
    assert_eq!(shows(dstack(&cluster, "version"), 0, &[]).matches(env!("CARGO_PKG_VERSION")).count(), 4);
    let twice = format!("cluster status --node {0} --node {0}", cluster.node(1).address);
    shows(dstack(&cluster, &twice), 1, &["DOWN  1 of 2 ready", "at another address too"]);

    shows(dstack(&cluster, "backup pull --out backup"), 1, &["no custodians are named"]);
    shows(dstack(&cluster, "recover plan --data backup --out recovered --yes"), 3, &["does not exist"]);
    shows(dstack(&cluster, "explain NO_MARGIN"), 0, &["stop no node"]);

    the_leader_steps_down_for_an_operator_only(&mut cluster);
    an_outage_is_shown(&mut cluster);
}

/// Also takes out of node 1's configuration all that has a default; the cluster then forms with it.
fn a_configuration_is_checked_with_its_files(cluster: &mut Cluster) {
    let (program, config) = (cluster.binaries.path("dstack-kms").unwrap(), cluster.node(1).config());
    let text = std::fs::read_to_string(&config).unwrap();
    let is_needed = |line: &&str| !["collateral =", "software_roots =", "mode ="].iter().any(|key| line.starts_with(key));
    std::fs::write(&config, text.lines().filter(is_needed).collect::<Vec<_>>().join("\n")).unwrap();
    let check = |key: &str, value: &str| {
        let mut command = Command::new(&program);
        command.arg("--check-config").arg("--config").arg(&config).env(format!("DSTACK_KMS__{key}"), value);
        command
    };
    shows(check("NODE__SEAT", "1"), 0, &["collateral.json", "software-root-", "mode = \"pinned\"", "heartbeat_ms = 200"]);
    shows(check("NODE__SEAT", "2"), 0, &["this is not the machine of seat 2"]);
    shows(check("NODE__SEAT", "4"), 0, &["lists seat 4; the node will wait for it"]);
    shows(check("NODE__SOFTWARE_ROOTS", "['nowhere.der']"), 1, &["node.software_roots", "nowhere.der"]);
    shows(check("CLUSTER__COLLATERAL", "nowhere.json"), 1, &["cluster.collateral", "nowhere.json"]);
    // On hardware, the genesis document alone makes no node trust a software root.
    shows(check("NODE__DEVICE", "tdx"), 1, &["node.software_roots"]);
    assert!(!cluster.node(1).data_dir().exists());
}

fn the_context_names_the_cluster(cluster: &Cluster) {
    shows(dstack(cluster, "cluster members"), 2, &["no cluster is named", "DSTACK_GENESIS"]);
    let mut by_variable = dstack(cluster, "cluster members");
    by_variable.env("DSTACK_GENESIS", cluster.genesis().join("genesis.bin"));
    shows(by_variable, 0, &["unknown"]);
    let mut too_few = dstack(cluster, "context set --node kms-1:7001 --genesis");
    too_few.arg(cluster.genesis());
    shows(too_few, 2, &["2 must agree"]);
    let mut set = dstack(cluster, "context set --genesis");
    set.arg(cluster.genesis()).arg("--key").arg(&cluster.operators[0].key);
    shows(set, 0, &[&cluster.cluster_id]);
    // The context's key is not used for a cluster that is named in another way.
    let mut other = dstack(cluster, "cluster step-down --genesis");
    other.arg(cluster.genesis());
    shows(other, 2, &["--key"]);
}

fn the_leader_steps_down_for_an_operator_only(cluster: &mut Cluster) {
    let successor = cluster.leader().unwrap() % 3 + 1;
    shows(dstack(cluster, &format!("cluster step-down --to {successor} --dry-run")), 0, &["state=dry-run"]);
    shows(dstack(cluster, "cluster step-down --to 9 --yes"), 1, &["seat 9 has no node that is ready"]);
    shows(dstack(cluster, &format!("cluster step-down --to {successor} --yes")), 0, &[&format!("leader={successor}\n")]);
    let leader: u16 =
        value(&shows(dstack(cluster, "cluster step-down --yes"), 0, &["state=transferred"]), "leader").unwrap().parse().unwrap();

    let key_of = |seed: Vec<u8>| NodeKey::new(dstack_secret::Secret::take(&mut seed.try_into().unwrap()));
    let operator = key_of(cluster.operators[0].seed().unwrap().to_vec());
    let (stranger, address) = (Workload::boot(cluster, "web", &registered(cluster, "web", MachineKind::Tdx)), cluster.node(leader).address);
    let cluster_id = ClusterId::from_hex(&cluster.cluster_id).unwrap();
    runtime().block_on(async {
        let connection = stranger.anonymous(address).await;
        let status: Value = serde_json::from_slice(&get(&connection, PATH_STATUS).await.1).unwrap();
        let term = status["raft"]["term"].as_u64().unwrap();
        let signed = |key: &NodeKey, term| {
            let request = StepDown { seat: Seat(leader), term, successor: Seat(leader % 3 + 1), operator: key.public(), sig: [0; 64] };
            StepDown { sig: key.sign(&request.signed_bytes(&cluster_id)), ..request }
        };
        for (body, code) in [
            (signed(&key_of(vec![7; 32]), term).encode(), RefusalCode::BadApproval),
            (StepDown { term, ..signed(&operator, term - 1) }.encode(), RefusalCode::BadApproval),
            (signed(&operator, term - 1).encode(), RefusalCode::StaleVersion),
            (vec![0; 107], RefusalCode::Malformed),
        ] {
            assert_eq!(refusal(&post(&connection, PATH_STEP_DOWN, body).await.unwrap().1).code, code);
        }
    });
}

fn an_outage_is_shown(cluster: &mut Cluster) {
    let watch = Process::spawn("watch", &dstack(cluster, "cluster status --watch"), &cluster.dir().join("watch.log")).unwrap();
    let address = cluster.node(1).address;
    cluster.node(1).pause().unwrap();
    let slow = format!("waiting for a connection to {address}");
    shows(dstack(cluster, "cluster status"), 0, &["DEGRADED  2 of 3 ready, none may fail", "nothing within 5 s", &slow]);
    await_text("DEGRADED", || watch.log_text());
    cluster.node(2).kill();
    shows(dstack(cluster, "cluster status"), 1, &["DOWN  0 of 3 ready", "no node releases keys"]);
    let list = Process::spawn("list", &dstack(cluster, "policy list --pending"), &cluster.dir().join("list.log")).unwrap();
    await_text("DOWN", || watch.log_text());
    await_text("waiting for 2 nodes to agree; ", || list.log_text());
}
