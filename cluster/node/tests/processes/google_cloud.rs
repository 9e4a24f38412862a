//! Test of nodes on Google Cloud, which starts a stopped instance on any host (ADR 0045).

use std::process::Command;

use dstack_processes::{Cluster, ClusterError, ClusterSpec, FORMING, MachineKind, Process, until};

use crate::releases::audit_verifies;

#[test]
fn an_instance_keeps_its_seat_on_another_host_unless_that_host_fills_one() {
    let mut cluster = Cluster::start(&ClusterSpec { kind: MachineKind::GcpTdx, ..ClusterSpec::prf_only() }).unwrap();
    let leader = cluster.leader().unwrap();
    let seat = leader % 3 + 1;

    let neighbour = restart_on(&mut cluster, seat, &format!("node-{leader}"));
    until("its Admit to be refused", FORMING, || logged(cluster.node(seat).log_text(), "HOST_TAKEN")).unwrap();
    assert!(cluster.node(seat).check_ready().is_err());
    drop(neighbour);

    // It is ready once it is admitted, confirmed, and has a share again.
    let _spare = restart_on(&mut cluster, seat, "spare");
    cluster.wait_ready(FORMING).unwrap();
    assert_eq!(cluster.node(seat).status().unwrap()["state"]["seats"][usize::from(seat) - 1]["index"], 4);
    audit_verifies(&mut cluster);
}

/// Restarts the instance of `seat` on `host`, and returns the process that emulates it.
fn restart_on(cluster: &mut Cluster, seat: u16, host: &str) -> Process {
    let name = format!("on-{host}");
    let machine = format!("{host}={},platform=gcp-tdx,instance=node-{seat}", cluster.device.socket(&name).display());
    let mut command = Command::new(cluster.binaries.path("dstack-emulator").unwrap());
    command.args(["tee", "--machine", &machine, "--dir"]).arg(cluster.dir().join("roots"));
    let process = Process::spawn(&name, &command, &cluster.dir().join(format!("{name}.log"))).unwrap();
    until("the host to serve", FORMING, || logged(process.log_text(), "ready\n")).unwrap();
    let device = cluster.device.text(&name);
    let node = cluster.node(seat);
    node.kill();
    node.environment = vec![("DSTACK_KMS__NODE__DEVICE".to_owned(), device)];
    node.start().unwrap();
    process
}

fn logged(log: String, text: &str) -> Result<(), ClusterError> {
    if log.contains(text) { Ok(()) } else { Err(ClusterError::Unexpected { from: "the log".to_owned(), got: log }) }
}
