//! Test of the leader's placement. `cargo xtask bench load regions` measures it over delayed links.

use dstack_processes::process::run;
use dstack_processes::{Cluster, ClusterError, ClusterSpec, FORMING, until};
use dstack_traffic::load::{Load, await_all};

#[test]
fn the_leader_moves_to_the_region_that_gets_the_requests() {
    let mut cluster = Cluster::start(&ClusterSpec::prf_only()).unwrap();
    for seat in ["1", "2", "3"] {
        run(cluster.roster_command("set").unwrap().args([seat, "--region", &format!("region-{seat}")])).unwrap();
    }
    let guest = Load::guest(&mut cluster);
    let status = await_all(&mut cluster, "a leader", |status| status["raft"]["leader"].is_u64());
    let busy = (1..=3).find(|seat| status["raft"]["leader"] != *seat).unwrap();
    let load = Load::of(&guest, &[cluster.node(busy).url()], 5);
    until("the busy node to lead", 3 * FORMING, || {
        std::thread::sleep(std::time::Duration::from_millis(500));
        let raft = cluster.node(busy).status()?["raft"].take();
        if raft["is_leader"] == true { Ok(()) } else { Err(ClusterError::Unexpected { from: "node".to_owned(), got: raft.to_string() }) }
    })
    .unwrap();
    load.stop();
}
