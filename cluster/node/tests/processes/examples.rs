//! Test of the programs in `examples/client` against a cluster of processes.

use std::process::Command;

use aws_lc_rs::hmac;
use dstack_processes::process::run;
use dstack_processes::{Cluster, MachineKind};
use dstack_protocol::release::KeyClass;

use crate::workload::{Workload, registered, runtime};

pub(crate) fn the_examples_use_the_keys_of_their_app(cluster: &mut Cluster) {
    let app = registered(cluster, "examples", MachineKind::Tdx);
    let mut keys = runtime().block_on(Workload::boot(cluster, "web", &app).keys(&cluster.kms_urls()));
    let example = |name| {
        let mut command = Command::new(cluster.binaries.path(name).unwrap());
        command.env("KMS_URLS", cluster.kms_urls()).env("APP_ID", &app.app_id).args(["--device", &cluster.device.text("web")]);
        command.arg("--compose").arg(&app.compose).arg("--collateral").arg(cluster.device.collateral());
        for root in cluster.device.roots() {
            command.arg("--software-root").arg(root);
        }
        command
    };

    let public_key = keys.take(KeyClass::K256).unwrap().public_key().unwrap();
    assert_eq!(run(&mut example("example-public-key")).unwrap().trim(), hex::encode(public_key));

    let key = keys.take(KeyClass::Custom).unwrap().bytes().expose(|bytes| hmac::Key::new(hmac::HMAC_SHA256, bytes));
    let tag = run(example("example-hmac").arg("--kcv-file").arg(cluster.dir().join("kcv.json")).args(["db/password", "hello"])).unwrap();
    assert_eq!(tag.trim(), hex::encode(hmac::sign(&key, b"hello")));

    std::fs::write(cluster.dir().join("greeting"), "hello").unwrap();
    run(cluster.secret("seal", "greeting", &app.app_id).unwrap().args(["--in", "greeting"])).unwrap();
    let mut open = example("example-secret");
    open.args(["--signer", &cluster.operators[0].public_key, "greeting"]).current_dir(cluster.dir());
    assert_eq!(run(&mut open).unwrap(), "greeting has 5 bytes\n");
}
