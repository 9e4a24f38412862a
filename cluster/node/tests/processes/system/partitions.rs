//! Test of repeated partitions of a leader with uncommitted entries.

use std::path::PathBuf;

use dstack_processes::{Cluster, ClusterSpec, FORMING, until};
use dstack_protocol::Wire as _;
use dstack_protocol::command::Command;

use super::memory::exporting_node;
use super::rogue::Rogue;
use crate::scenarios::unexpected;

/// An ordinary partition once stopped a node for good in 5 of 100 cases.
const CUTS: usize = 20;

#[test]
fn k3_a_leader_that_is_cut_off_under_writes_stops_nobody_when_it_returns() {
    let Some(program) = exporting_node() else { return };
    let spec = ClusterSpec { seat_programs: (1..=3).map(|seat| (seat, program.clone())).collect(), ..ClusterSpec::default() };
    let mut cluster = Cluster::plan(&spec).unwrap();
    let sockets: Vec<PathBuf> = (1..=3).map(|seat| cluster.dir().join(format!("lie-{seat}.sock"))).collect();
    for (seat, socket) in (1..).zip(&sockets) {
        cluster.node(seat).environment.push(("DSTACK_ROGUE_SOCKET".to_owned(), socket.display().to_string()));
    }
    cluster.start_all().unwrap();
    cluster.init().unwrap();
    cluster.wait_ready(FORMING).unwrap();
    let mut nodes: Vec<Rogue> = sockets.iter().map(|socket| Rogue::of(socket)).collect();
    let write = hex::encode(Command::Checkpoint.encode());

    for cut in 0..CUTS {
        let old = cluster.leader().unwrap();
        let others: Vec<u16> = (1..=3).filter(|seat| *seat != old).collect();
        for seat in &others {
            nodes[usize::from(*seat) - 1].told(&format!("mute {old} on")).unwrap();
        }
        // What it cannot commit stays in its log, at the index where the others write something else.
        nodes[usize::from(old) - 1].told(&format!("leave {write}")).unwrap();
        until("another leader", FORMING, || {
            let leads = others.iter().any(|seat| cluster.node(*seat).status().is_ok_and(|status| status["raft"]["is_leader"] == true));
            if leads { Ok(()) } else { Err(unexpected("none")) }
        })
        .unwrap();
        nodes[usize::from(others[0]) - 1].told(&format!("propose {write}")).unwrap();
        for seat in &others {
            nodes[usize::from(*seat) - 1].told(&format!("mute {old} off")).unwrap();
        }
        until("all to have one log", FORMING, || {
            let states: Vec<_> = (1..=3).map(|seat| cluster.node(seat).status()).collect::<Result<_, _>>()?;
            for status in &states {
                assert!(status["fork"].is_null() && status["contradicted"].is_null(), "cut {cut}: {status}");
            }
            let same = states.windows(2).all(|pair| pair[0]["state"]["size"] == pair[1]["state"]["size"]);
            if same && cluster.leader().is_ok() { Ok(()) } else { Err(unexpected("different sizes")) }
        })
        .unwrap();
    }
    cluster.wait_ready(FORMING).unwrap();
}
