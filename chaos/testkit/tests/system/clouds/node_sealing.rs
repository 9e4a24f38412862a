//! The nodes of an image on machines that can seal, as on AWS. They are processes on emulated TEEs, with the image's configuration.

use std::fs;

use dstack_deploy::nodes::{Cloud, Identity};
use dstack_processes::{Binaries, free_port, value};

use super::node_image::{MRTD, await_line, spawn, spawn_node};
use super::{nodes, sh};

#[test]
fn sealed_shares_outlast_a_full_stop_and_a_node_that_cannot_open_them_joins_again() {
    let Some(dir) = nodes::workplace() else { return };
    let (dir, dstack) = (dir.path(), Binaries::find().unwrap().path("dstack").unwrap().display().to_string());
    let ports = [(); 3].map(|()| free_port().unwrap());
    let key = value(&sh(dir, &format!("{dstack} operator keygen --out alice.key")), "public_key").unwrap();
    let roots = dstack_emulator::SoftwareRoots::load(&dir.join("roots")).unwrap();
    let mut text = format!(
        "name = 'kms'\nca_algorithm = 'none'\ntimelock_s = 0\noperators = {{ k = 1, r = 1, keys = ['{key}'] }}\n\
         software_roots = ['roots/tdx-root.der', 'root.der']\nconfig.node.device = 'software:/run/tee'\n"
    );
    for (at, port) in ports.into_iter().enumerate() {
        let (ppid, mrtd) = (hex::encode(roots.platform(&format!("kms-{at}")).ppid), hex::encode(MRTD));
        text += &format!("[[node]]\nname = 'kms-{at}'\naddress = '127.0.0.1:{port}'\nplatform_identity = '{ppid}'\nmrtd = '{mrtd}'\n");
    }
    fs::write(dir.join("nodes.toml"), text).unwrap();
    sh(dir, &format!("{dstack} deploy nodes.toml --to tdx --parts parts; mkdir kms-0 kms-1 kms-2"));
    let identity: Identity = serde_json::from_slice(&fs::read(dir.join("up/identity.json")).unwrap()).unwrap();

    // Another RTMR0 changes the sealing key, as an upgrade does, but not the name under which the node is allowed.
    let boot = |at: usize, rtmr0: u8| {
        let home = dir.join(format!("kms-{at}"));
        let booted = format!("{}{rtmr0:096}{}", hex::encode(MRTD), identity.images[&Cloud::Tdx].registers.concat());
        sh(&home, "rm -f tee tee.log node.log");
        let mut tee = spawn(&home, "tee", &format!("exec dstack-emulator tee --dir ../roots --machine kms-{at}=tee,booted={booted}"));
        await_line(&mut tee, "ready\n");
        [spawn_node(&home, ports[at]), tee]
    };
    let await_all_shares =
        || sh(dir, &format!("for seat in 1 2 3; do {dstack} cluster may-stop $seat --genesis up/cluster --wait 2m; done"));

    let machines = [0, 1, 2].map(|at| boot(at, 0));
    sh(dir, &format!("{dstack} cluster form up --key alice.key --yes --collateral bundle.json --timeout 5m"));
    await_all_shares();
    drop(machines);
    let [first, _second, _third] = [0, 1, 2].map(|at| boot(at, 0));
    await_all_shares();

    drop(first);
    let [mut node, _tee] = boot(0, 1);
    await_line(&mut node, "sealed by another image");
    await_line(&mut node, "joins with a new key: the share");
    await_all_shares();
    assert_eq!(sh(dir, "ls kms-0/data/node/aside-1 | xargs"), "node-key.sealed raft shares\n");
}
