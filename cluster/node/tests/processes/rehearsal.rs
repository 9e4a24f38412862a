//! Test of `dstack recover plan --rehearse`.

use std::path::Path;

use dstack_processes::process::run;
use dstack_processes::{Cluster, ClusterError, ClusterSpec, FORMING, free_port, value};

#[test]
fn a_rehearsal_recovers_other_roots_with_the_same_custodians() {
    let mut cluster = Cluster::start(&ClusterSpec { platform_key: false, ..ClusterSpec::default() }).unwrap();
    let custodians = cluster.proven_custodians(2, 2).unwrap();
    let real = cluster.custodian_prove(&custodians[0]).unwrap();
    let memory = || std::fs::read(value(&real, "memory").unwrap()).unwrap();
    let (remembered, backup, scratch) = (memory(), cluster.pull_backup().unwrap(), cluster.dir().join("scratch"));

    fails(plan(&mut cluster, &backup, &scratch, &[]), "the address of a real node");
    // The real nodes have no part in what follows, so their machines serve as the scratch machines.
    cluster.wipe().unwrap();
    for node in cluster.nodes() {
        let old = node.address;
        node.address.set_port(free_port().unwrap());
        node.reconfigure(&format!("\"{old}\""), &format!("\"{}\"", node.address)).unwrap();
    }
    let real_folder = cluster.genesis().to_owned();
    fails(plan(&mut cluster, &backup, &real_folder, &[]), "belongs to another cluster");
    plan(&mut cluster, &backup, &scratch, &["--dry-run"]).unwrap();
    assert!(!scratch.exists());
    let steps = plan(&mut cluster, &backup, &scratch, &[]).unwrap();
    assert_eq!(plan(&mut cluster, &backup, &scratch, &[]).unwrap(), steps);

    cluster.use_rehearsal(&scratch, &value(&steps, "cluster_id").unwrap()).unwrap();
    cluster.start_all().unwrap();
    cluster.init().unwrap();
    let naming = steps.lines().find(|line| line.contains("policy custodians")).unwrap().strip_suffix("OPERATOR_KEY").unwrap();
    run(cluster.dstack().unwrap().args(naming.split_whitespace().skip(1)).arg(&cluster.operators[0].key).arg("--yes")).unwrap();
    let proofs: Vec<String> = custodians.iter().map(|custodian| cluster.custodian_prove(custodian).unwrap()).collect();
    assert!(proofs[0].starts_with("REHEARSAL") && !real.contains("REHEARSAL"));

    let disk = cluster.pull_backup().unwrap();
    cluster.wipe().unwrap();
    cluster.use_recovery(&cluster.plan_recovery(&disk, &[]).unwrap());
    cluster.start_all().unwrap();
    let request = cluster.dir().join("request.bin");
    run(cluster.recover_submit().unwrap().arg("--request-out").arg(&request)).unwrap();
    let mut submit = cluster.recover_submit().unwrap();
    for custodian in &custodians {
        let file = custodian.key.with_extension("deal");
        let deal =
            |more: &[&str]| run(cluster.custodian_command(custodian, "deal")?.arg(&request).args(more).args(["--yes", "--out"]).arg(&file));
        fails(deal(&["--cluster-id", &value(&real, "cluster_id").unwrap()]), "for another cluster");
        fails(deal(&["--cluster-id", &cluster.cluster_id]), "give --rehearsal");
        assert!(deal(&["--cluster-id", &cluster.cluster_id, "--rehearsal"]).unwrap().starts_with("REHEARSAL"));
        submit.arg(file);
    }
    run(&mut submit).unwrap();
    cluster.wait_ready(FORMING).unwrap();

    let recovered = cluster.custodian_prove(&custodians[0]).unwrap();
    for name in ["cluster_id", "root_prf", "root_ca", "root_id"] {
        let [real, scratch, recovered] = [&real, &proofs[0], &recovered].map(|output| value(output, name).unwrap());
        assert!(scratch == recovered && scratch != real, "{name}: real {real}, scratch {scratch}, recovered {recovered}");
    }
    assert_eq!(memory(), remembered);
}

/// Plans a rehearsal at the nodes' present addresses.
fn plan(cluster: &mut Cluster, backup: &Path, out: &Path, more: &[&str]) -> Result<String, ClusterError> {
    let (path, mut seats) = (cluster.dir().join("scratch.toml"), String::new());
    for seat in 1..=3 {
        let (address, identity) = (cluster.node(seat).address, cluster.device.identity(&format!("node-{seat}"))?);
        seats += &format!("[[seat]]\naddress = \"{address}\"\nplatform = \"tdx\"\nplatform_identity = \"{identity}\"\n");
    }
    std::fs::write(&path, seats).unwrap();
    let mut command = cluster.with_genesis(["recover", "plan"])?;
    run(command.args(more).args(["--rehearse", "--seats"]).arg(path).arg("--data").arg(backup).arg("--out").arg(out))
}

#[track_caller]
fn fails(outcome: Result<String, ClusterError>, reason: &str) {
    let error = outcome.unwrap_err().to_string();
    assert!(error.contains(reason), "{error}");
}
