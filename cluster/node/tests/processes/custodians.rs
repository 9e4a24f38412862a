//! Tests of naming, proving and replacing the custodians of a running cluster (threshold.md §7).

use std::path::Path;

use dstack_processes::process::{outcome, run};
use dstack_processes::{Cluster, ClusterError, ClusterSpec, FORMING, MachineKind, until, value};
use dstack_protocol::ceremony::Message;
use dstack_protocol::recovery::{EXPORT_FILE, Landmark};
use dstack_protocol::rpc::PATH_CUSTODIAN;
use dstack_protocol::state::State;
use dstack_protocol::{RefusalCode, Wire as _};

use crate::recovery::refuses;
use crate::releases::audit_verifies;
use crate::workload::{Workload, get, post, refusal, registered, runtime};

/// Waits until `cluster status` shows exactly these of its two findings about the backup.
fn status_shows(cluster: &Cluster, findings: &[&str]) {
    let shown = until("the status of the backup", FORMING, || {
        let (_, out, error) = outcome(cluster.dstack()?.args(["cluster", "status", "--genesis"]).arg(cluster.genesis()))?;
        let got = error + &out;
        let fits =
            got.contains("3 of 3 ready") && ["NO BACKUP", "BACKUP_UNPROVED"].iter().all(|it| got.contains(it) == findings.contains(it));
        if fits { Ok(()) } else { Err(ClusterError::Unexpected { from: "cluster status".to_owned(), got }) }
    });
    shown.unwrap();
}

#[test]
fn custodians_are_named_prove_and_are_replaced() {
    let mut cluster = Cluster::start(&ClusterSpec { platform_key: false, ..ClusterSpec::default() }).unwrap();
    assert!(std::fs::read_to_string(cluster.dir().join("init.log")).unwrap().contains("NO BACKUP"));
    status_shows(&cluster, &["NO BACKUP"]);
    init_can_be_previewed_and_repeated(&cluster);
    let people = ["carol", "dave", "erin", "frank"].map(|name| cluster.custodian_keygen(name).unwrap());
    let [carol, dave, erin, frank] = &people;
    assert_eq!(cluster.name_custodians(2, &people[..3]).unwrap(), "applied");

    let dry = run(cluster.custodian_command(erin, "prove").unwrap().args(["--dry-run", "--genesis"]).arg(cluster.genesis())).unwrap();
    let pin = std::fs::read_to_string(cluster.pin().unwrap()).unwrap();
    assert!(["root_prf", "root_ca", "root_id"].iter().all(|root| pin.contains(&value(&dry, root).unwrap())), "{dry}");
    let first = cluster.custodian_prove(dave).unwrap();
    assert!(first.contains("index=32769\n") && first.contains("proved=1\nneeded=2\ncounts=false\n"), "{first}");
    // Neither command changes anything when it is run again.
    assert_eq!(cluster.name_custodians(2, &people[..3]).unwrap(), "applied");
    assert_eq!(cluster.custodian_prove(dave).unwrap(), first);
    status_shows(&cluster, &["NO BACKUP", "BACKUP_UNPROVED"]);
    assert!(cluster.custodian_prove(carol).unwrap().contains("counts=true"));
    status_shows(&cluster, &[]);
    let metrics = cluster.node(1).metrics().unwrap();
    assert!(metrics.contains("kms_node_backup_counts 1") && metrics.contains("kms_node_backup_proofs 2"), "{metrics}");

    // A replayed or forged proof is refused before it is proposed. An entry of the log would be answered with its outcome.
    let (stranger, address) = (Workload::boot(&cluster, "web", &registered(&cluster, "web", MachineKind::Tdx)), cluster.node(1).address);
    runtime().block_on(async {
        let connection = stranger.anonymous(address).await;
        let mut state = State::from_bytes(&get(&connection, PATH_CUSTODIAN).await.1).unwrap();
        let (_, (_, proof)) = state.packages.pop_last().unwrap().1.proofs.pop_last().unwrap();
        for (message, code) in
            [(proof.clone(), RefusalCode::Duplicate), (Message { sig: [1; 64], ..proof }, RefusalCode::BadMessageSignature)]
        {
            assert_eq!(refusal(&post(&connection, PATH_CUSTODIAN, message.encode()).await.unwrap().1).code, code);
        }
    });

    // The old package protects the cluster until the new one counts.
    assert_eq!(cluster.name_custodians(2, &people[1..]).unwrap(), "applied");
    assert!(cluster.custodian_prove(carol).unwrap_err().to_string().contains("not that of a custodian in force"));
    let second = cluster.custodian_prove(dave).unwrap();
    assert!(second.contains("index=32776\n") && second.contains("counts=false"), "{second}");
    status_shows(&cluster, &["BACKUP_UNPROVED"]);
    let copy = cluster.pull_backup().unwrap();
    refuses(cluster.with_genesis(["backup", "verify"]).unwrap().arg("--data").arg(&copy), &["for the present set"]);
    assert!(cluster.custodian_prove(frank).unwrap().contains("counts=true"));
    status_shows(&cluster, &[]);
    doubtful_pulls_change_nothing(&cluster, &copy);
    audit_verifies(&mut cluster);
}

fn doubtful_pulls_change_nothing(cluster: &Cluster, copy: &Path) {
    let files = [cluster.genesis().join("head.bin"), copy.join(EXPORT_FILE)];
    let contents = || files.each_ref().map(|file| std::fs::read(file).unwrap());
    let known = Landmark::decode(&contents()[0]).unwrap();
    for (file, planted, reason) in [
        (&files[0], Landmark { founders: [7; 32], ..known }, "other first nodes"),
        (&files[0], Landmark { lineage: 9, ..known }, "a later lineage"),
        (&files[0], Landmark { actions: 99, ..known }, "more governance actions"),
        (&files[1], known, "damaged, or of another cluster"),
    ] {
        std::fs::write(file, planted.encode()).unwrap();
        let before = contents();
        refuses(cluster.with_genesis(["backup", "pull"]).unwrap().arg("--out").arg(copy), &[reason]);
        assert!(contents() == before, "{reason}");
    }
}

fn init_can_be_previewed_and_repeated(cluster: &Cluster) {
    let files = [cluster.genesis().join("head.bin"), cluster.dir().join("second-pin.json")];
    std::fs::remove_file(&files[0]).ok();
    for (flag, writes) in [(Some("--dry-run"), false), (None, true), (None, true)] {
        run(cluster.with_genesis(["cluster", "init"]).unwrap().args(flag).arg("--pin-out").arg(&files[1])).unwrap();
        assert_eq!(files.each_ref().map(|file| file.exists()), [writes; 2]);
    }
}
