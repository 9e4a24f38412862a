//! The procedures of `docs/runbook.md`, run from the file.

use std::os::unix::fs::PermissionsExt as _;
use std::time::Duration;

use dstack_fixtures::pages;
use dstack_processes::{AGE_RECIPIENT, Cluster, ClusterSpec, ENDING, FORMING, MachineKind};

use crate::workload::{Workload, check_values, registered, runtime};

/// Stands in for `ssh` and `scp`: it leaves its arguments in a file, which the test removes when it has acted on them. All nodes
/// have one host here, so the host of a rolling command is written as that of its seat.
pub(crate) const REMOTE: &str = r#"#!/bin/sh
[ "$1" != "${NODE_HOST:-}" ] || { shift; set -- "kms-$NODE_SEAT" "$@"; }
echo "$*" > remote.new && mv remote.new remote
while [ -e remote ]; do sleep 0.05; done
"#;

/// Stands in for the person who confirms and who unlocks a key.
const ATTENDED: &str = r#"#!/bin/sh
case "$1 $2" in
    "custodian keygen") exec "$DSTACK" "$@" --recipient "$RECIPIENT";;
    "custodian prove") exec "$DSTACK" "$@" --identity "$IDENTITY";;
    "custodian deal") exec "$DSTACK" "$@" --identity "$IDENTITY" --yes;;
    "policy submit") exec "$DSTACK" "$@";;
    policy* | "cluster refresh" | "cluster replace" | "recover plan" | "recover approve") exec "$DSTACK" "$@" --yes;;
    *) exec "$DSTACK" "$@";;
esac
"#;

fn act_remotely(cluster: &mut Cluster, arguments: &str) {
    let (files, rest) = arguments.trim().split_once("kms-").unwrap();
    let (seat, command) = rest.split_once([' ', ':']).unwrap();
    let (machine, spare) = (cluster.device.text(&format!("node-{seat}")), cluster.device.text("spare"));
    let (dir, node) = (cluster.dir().to_owned(), cluster.node(seat.parse().unwrap()));
    match command {
        "systemctl start dstack-kms" => node.start().unwrap(),
        "systemctl stop dstack-kms" => assert!(node.terminate(ENDING).unwrap().is_none_or(|status| status.success())),
        "systemctl restart dstack-kms" => {
            ["stop", "start"].iter().for_each(|verb| act_remotely(cluster, &arguments.replace("restart", verb)))
        }
        "poweroff --force" => {
            // The next start is on the machine that replaces this one.
            node.kill();
            std::fs::remove_dir_all(node.data_dir()).unwrap();
            node.reconfigure(&machine, &spare).unwrap();
        }
        "mv /var/lib/dstack-kms /var/lib/dstack-kms.old" => {
            std::fs::rename(node.data_dir(), node.data_dir().with_extension("old")).unwrap()
        }
        "/etc/dstack-kms/" => {
            let etc = node.data_dir().with_extension("etc");
            std::fs::create_dir_all(&etc).unwrap();
            // The nodes share the operator's genesis folder, so it needs no copy.
            for file in files.split_whitespace().map(|file| dir.join(file)).filter(|file| file.is_file()) {
                std::fs::copy(&file, etc.join(file.file_name().unwrap())).unwrap();
            }
            let variables = std::fs::read_to_string(etc.join("env")).unwrap().replace("/etc/dstack-kms", etc.to_str().unwrap());
            node.environment.retain(|(name, _)| name != "DSTACK_KMS__NODE__SEAT");
            node.environment
                .extend(variables.lines().filter_map(|line| line.split_once('=')).map(|(name, value)| (name.into(), value.into())));
        }
        _ => panic!("the runbook has a remote command that this test does not know: {arguments}"),
    }
}

#[test]
fn the_keys_of_the_first_day_survive_every_procedure_of_the_runbook() {
    let guests = ["web", "spare"].map(|name| (name.to_owned(), MachineKind::Tdx)).into();
    let mut cluster = Cluster::start(&ClusterSpec { guests, platform_key: false, approvals: 2, ..ClusterSpec::default() }).unwrap();
    let dir = cluster.dir().to_owned();
    for (operator, name) in cluster.operators.iter().zip(["alice.key", "bob.key"]) {
        std::fs::copy(&operator.key, dir.join(name)).unwrap();
    }
    let app = registered(&cluster, "web", MachineKind::Tdx);
    let (runtime, web) = (runtime(), Workload::boot(&cluster, "web", &app));
    let keys = check_values(&runtime.block_on(web.keys(&cluster.kms_urls())));

    for (name, script) in [("ssh", REMOTE), ("scp", REMOTE), ("dstack", ATTENDED)] {
        std::fs::write(dir.join(name), script).unwrap();
        std::fs::set_permissions(dir.join(name), std::fs::Permissions::from_mode(0o700)).unwrap();
    }
    let variables = [
        ("PATH", format!("{}:{}", dir.display(), std::env::var_os("PATH").unwrap().display())),
        ("DSTACK", cluster.binaries.path("dstack").unwrap().display().to_string()),
        ("CLUSTER_ID", cluster.cluster_id.clone()),
        ("ADDRESS", cluster.node(3).address.to_string()),
        ("MACHINE", cluster.device.identity("spare").unwrap().to_string()),
        ("RECIPIENT", AGE_RECIPIENT.to_owned()),
        ("IDENTITY", cluster.custodian_keygen("anybody").unwrap().identity.display().to_string()),
    ];
    let remote = dir.join("remote");
    let shell = std::thread::spawn(move || pages::follow_page("runbook.md", &dir, &variables));
    while !shell.is_finished() {
        if let Ok(arguments) = std::fs::read_to_string(&remote) {
            act_remotely(&mut cluster, &arguments);
            std::fs::remove_file(&remote).unwrap();
        }
        std::thread::sleep(Duration::from_millis(25));
    }
    shell.join().unwrap();
    cluster.wait_ready(FORMING).unwrap();
    assert_eq!(check_values(&runtime.block_on(web.keys(&cluster.kms_urls()))), keys);
}
