//! Changes of the roster that go wrong, under load (ADR 0055). The test of `demo years` has those that go well.

use std::time::Duration;

use dstack_client::Settings;
use dstack_processes::process::outcome;
use dstack_processes::{Cluster, ClusterError, ClusterSpec, MachineKind, SETTLING, until};
use dstack_protocol::RefusalCode;
use dstack_traffic::load::Load;
use serde_json::{Value, json};

use crate::releases::audited;
use crate::workload::{Workload, key_requests, registered, runtime};

/// Waits until the status of a node is as wanted, and returns it.
#[track_caller]
pub(crate) fn await_status(cluster: &mut Cluster, seat: u16, what: &str, wanted: impl Fn(&Value) -> bool) -> Value {
    let poll = || match cluster.node(seat).status()? {
        status if wanted(&status) => Ok(status),
        status => Err(ClusterError::Unexpected { from: format!("node {seat}"), got: status.to_string() }),
    };
    until(what, SETTLING, poll).unwrap()
}

/// The outcome of one release that is asked of this node alone: nothing, or the code of the error.
pub(crate) fn ask_alone(cluster: &mut Cluster, seat: u16, guest: &Workload) -> Result<(), &'static str> {
    let settings = Settings { discover_every: None, patience: Duration::ZERO, ..Settings::default() };
    let client = guest.client_with(&cluster.node(seat).url(), settings);
    runtime().block_on(client.release(&guest.app_id, &key_requests())).map(drop).map_err(|error| error.code())
}

fn is_stalled(status: &Value) -> bool {
    status["alarms"].as_array().unwrap().iter().any(|alarm| alarm["name"] == "JOIN_STALLED")
}

/// A spare stays in the stage that a joining node passes through: it has the log, and is not admitted.
#[test]
fn a_node_that_is_not_admitted_sends_guests_to_other_nodes() {
    let mut cluster = Cluster::start(&ClusterSpec::prf_only()).unwrap();
    let guest = Workload::boot(&cluster, "signer", &registered(&cluster, "signer", MachineKind::Nitro));
    let spare = cluster.add_node(true).unwrap();
    cluster.node(spare).start().unwrap();
    cluster.apply(cluster.roster_command("join").unwrap().arg("--spare").args(cluster.machine_options(spare).unwrap())).unwrap();
    let settings = Settings { discover_every: None, patience: Duration::ZERO, ..Settings::default() };
    let (runtime, client) = (runtime(), guest.client_with(&cluster.node(spare).url(), settings));
    let ask = || match runtime.block_on(client.release(&guest.app_id, &key_requests())).unwrap_err() {
        error if error.to_string().contains("admitted") => Ok(error),
        error => Err(ClusterError::Unexpected { from: "the spare".to_owned(), got: error.to_string() }),
    };
    let error = until("the spare to catch up", SETTLING, ask).unwrap();
    assert_eq!(error.code(), "NOT_READY", "{error}");
}

#[test]
fn absent_unlisted_dead_and_retired_nodes_cost_no_release_and_get_nothing() {
    // The log is short, so that new nodes begin with a snapshot.
    let more_config = "checkpoint_every_entries = 100\nlog_kept_entries = 5\n".to_owned();
    let mut cluster = Cluster::start(&ClusterSpec { more_config, ..ClusterSpec::default() }).unwrap();
    let guest = Workload::boot(&cluster, "signer", &registered(&cluster, "signer", MachineKind::Nitro));
    let load = Load::start(&mut cluster, 15);
    let [absent, successor, outsider] = [(); 3].map(|()| cluster.add_node(true).unwrap());
    cluster.node(outsider).start().unwrap();

    // Two seats of three in one region would hold t shares.
    let mut crowded = cluster.roster_command("set").unwrap();
    let (status, stdout, stderr) = outcome(crowded.args(["1", "2", "--region", "eu", "--spread", "refuse"])).unwrap();
    assert!(!status.success() && stderr.contains(RefusalCode::Concentrated.text()), "{stdout}{stderr}");
    assert_eq!(cluster.node(1).status().unwrap()["state"]["roster"]["version"], 0);

    // A node that never starts changes neither the voters nor the threshold.
    let mut join = cluster.roster_command("join").unwrap();
    cluster.apply(join.args(["--patience", "10s"]).args(cluster.machine_options(absent).unwrap())).unwrap();
    let leader = cluster.leader().unwrap();
    let stalled = await_status(&mut cluster, leader, "the alarm", is_stalled);
    assert_eq!((&stalled["raft"]["voters"], &stalled["state"]["t"]), (&json!([1, 2, 3]), &json!(2)));
    cluster.apply(cluster.roster_command("leave").unwrap().args([&absent.to_string(), "--patience", "1h"])).unwrap();
    await_status(&mut cluster, leader, "the end of the alarm", |status| {
        !is_stalled(status) && status["state"]["roster"]["settled"] == true
    });

    // The two that are left can neither spare a node nor admit one before the dead one is retired.
    cluster.node(3).kill();
    let mut replace = cluster.roster_command("replace").unwrap();
    cluster.apply(replace.args(["3", "--patience", "15s"]).args(cluster.machine_options(successor).unwrap())).unwrap();
    cluster.node(successor).start().unwrap();
    let replaced = cluster.wait_members(&[1, 2, successor]).unwrap();
    assert!(replaced["state"]["t"] == 2 && replaced["raft"]["snapshot_index"].as_u64() > Some(0), "{replaced}");
    assert_eq!(ask_alone(&mut cluster, successor, &guest), Ok(()));

    // The retired node returns with its share of an old epoch, and the outsider has been trying all along.
    cluster.node(3).start().unwrap();
    await_status(&mut cluster, 3, "the retired node to run", |_| true);
    assert!(ask_alone(&mut cluster, 3, &guest).is_err() && ask_alone(&mut cluster, outsider, &guest).is_err());
    load.stop();
    audited(&mut cluster, 1);
    let still = cluster.node(3).status().unwrap();
    assert!(still["ready"] == false && still["raft"]["votes"] == false, "{still}");
    assert!(still["raft"]["last_index"].as_u64() < replaced["raft"]["last_index"].as_u64(), "{still}");
    assert!(!cluster.node(outsider).data_dir().join("shares").exists());
    let status = cluster.wait_members(&[1, 2, successor]).unwrap();
    assert_eq!((&status["raft"]["learners"], &status["state"]["epoch"]), (&json!([]), &replaced["state"]["epoch"]));
    cluster.check_running().unwrap();
}
