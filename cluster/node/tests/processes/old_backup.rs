//! Recovery from the backup that release 0.2.0 made; see the README beside its files.

use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use dstack_emulator::{SoftwareRoots, Validity};
use dstack_processes::process::run;
use dstack_processes::{Cluster, ClusterSpec, Custodian};
use dstack_protocol::RefusalCode;
use dstack_protocol::upgrade::Format;
use dstack_secret::Secret;
use dstack_traffic::sealed::{SealedFile, label};
use serde_json::Value;

use crate::generations::begin;
use crate::membership::await_status;
use crate::workload::{Workload, check_values, runtime};

/// Seconds of a century. The emulated vendor's certificates and collateral must outlive this test.
const CENTURY_S: u64 = 100 * 365 * 86_400;

/// A cluster on the emulated machines that made the backup.
fn spec(dir: &Path) -> ClusterSpec {
    let validity = Validity::window(1_767_225_600, 0, CENTURY_S);
    SoftwareRoots::from_seed(&Secret::take(&mut [0x20; 32]), validity).unwrap().save(&dir.join("roots")).unwrap();
    let collateral = format!("mode = \"pinned\"\nage_s_max = {CENTURY_S}");
    ClusterSpec {
        fixed_measurement: true,
        platform_key: false,
        approvals: 2,
        collateral,
        dir: Some(dir.to_owned()),
        ..ClusterSpec::default()
    }
}

fn files() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/backup-0.2.0")
}

#[test]
fn a_backup_of_release_0_2_0_gives_the_same_keys() {
    let scratch = tempfile::tempdir().unwrap();
    let dir = scratch.path();
    let mut cluster = Cluster::plan(&spec(dir)).unwrap();

    // The backup's genesis folder and keys replace the new ones. Only the seats stay, because their ports are free.
    let plan = std::fs::read_to_string(dir.join("plan.toml")).unwrap();
    std::fs::write(dir.join("seats.toml"), &plan[plan.find("[[seat]]").unwrap()..plan.find("[[allowed_node]]").unwrap()]).unwrap();
    std::fs::remove_dir_all(cluster.genesis()).unwrap();
    run(Command::new("cp").arg("-r").arg(files().join(".")).arg(dir)).unwrap();
    let expected: Value = serde_json::from_slice(&std::fs::read(dir.join("expected.json")).unwrap()).unwrap();
    expected["cluster_id"].as_str().unwrap().clone_into(&mut cluster.cluster_id);
    let custodians = ["custodian-1", "custodian-3"].map(|name| {
        let [key, identity] = ["age", "identity"].map(|extension| dir.join(format!("{name}.{extension}")));
        Custodian { name: name.to_owned(), key, identity, public: String::new() }
    });
    for file in custodians.iter().flat_map(|custodian| [&custodian.key, &custodian.identity]) {
        std::fs::set_permissions(file, std::fs::Permissions::from_mode(0o600)).unwrap();
    }

    let recovered = cluster.plan_recovery(&dir.join("backup"), &["--seats", dir.join("seats.toml").to_str().unwrap()]).unwrap();
    cluster.use_recovery(&recovered);
    cluster.start_all().unwrap();
    cluster.complete_recovery(&custodians).unwrap();

    let boot = |machine: &str| {
        let compose = std::fs::read(dir.join(format!("{machine}-app-compose.json"))).unwrap();
        Workload::boot_document(&cluster, machine, &compose, expected[machine]["app_id"].as_str().unwrap())
    };
    // The first app was revoked and then unrevoked. The second is still revoked.
    let web = boot("web");
    let keys = check_values(&runtime().block_on(web.keys(&cluster.kms_urls())));
    assert_eq!(Value::from(keys), expected["web"]["check_values"]);
    assert_eq!(runtime().block_on(boot("signer").refusal(&cluster.kms_urls())).code, RefusalCode::AppRevoked);

    // A node that restarts gets the recovered state from the others, and a share.
    await_status(&mut cluster, 1, "the newest format", |status| status["state"]["format"] == Format::NEWEST.0);
    cluster.node(3).terminate(dstack_processes::ENDING).unwrap();
    cluster.node(3).start().unwrap();
    cluster.wait_members(&[1, 2, 3]).unwrap();

    // Its roots open no files. Those of the next generation do, and the app need not move.
    let file = SealedFile::new(&label(&begin(&mut cluster), web.app_id));
    assert_eq!(file.refusal(&web, &cluster.kms_urls()), None);
}
