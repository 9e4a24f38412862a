//! Tests of the shipped builds of the node that lack features (ADR 0071).

use std::path::{Path, PathBuf};
use std::process::Command;

use dstack_emulator::{Measured, guest_image};
use dstack_fixtures::auth_simple::{AuthSimple, Lists};
use dstack_processes::process::outcome;
use dstack_processes::{Binaries, Cluster, ClusterSpec, FORMING, MachineKind};
use dstack_protocol::genesis::{Authority, Genesis};
use dstack_protocol::{RefusalCode, Wire as _};
use serde_json::json;

use crate::dstack::soon;
use crate::tdx::{Td, can_mount};
use crate::workload::{Workload, check_values, compose_file, registered, runtime};

const CHAIN: &str = "[authority]\nkind = \"chain\"\nproviders = [\"http://127.0.0.1:1\"]\n\n[collateral]";
const TRACES: &str = "[traces]\nendpoint = \"http://127.0.0.1:1\"\n\n[collateral]";

/// The node of a variant. Without it the test is reported as skipped, or fails in CI.
#[allow(clippy::disallowed_methods, reason = "a test finds its programs through the environment")]
fn variant(name: &str) -> Option<PathBuf> {
    let folder = std::env::var_os("DSTACK_NODE_VARIANTS");
    if folder.is_none() {
        assert!(std::env::var_os("CI").is_none(), "CI tests the variants of the node: `cargo xtask test --system` builds them");
        eprintln!("SKIPPED: no variants of the node; `cargo xtask test --system` builds them");
    }
    Some(Path::new(&folder?).join(name).join("dstack-kms"))
}

#[test]
fn the_nodes_of_images_serve_keys() {
    let Some((image, with_chain)) = variant("image").zip(variant("image-with-chain")).filter(|_| can_mount()) else { return };
    let spec = ClusterSpec { node_program: Some(image), seat_programs: [(3, with_chain)].into(), ..ClusterSpec::default() };
    let mut cluster = Cluster::plan(&spec).unwrap();
    let mut tds = Vec::new();
    for seat in 1..=3 {
        let (name, program) = (cluster.node(seat).name(), std::fs::read(&cluster.node(seat).program).unwrap());
        let (td, software) = (Td::new(&cluster, &name, &Measured::executable(&program)), cluster.device.text(&name));
        cluster.node(seat).reconfigure(&software, &td.text()).unwrap();
        tds.push(td);
    }
    cluster.node(3).reconfigure("[collateral]", CHAIN).unwrap();
    cluster.start_all().unwrap();
    cluster.init().unwrap();
    cluster.wait_ready(FORMING).unwrap();

    let (runtime, app) = (runtime(), registered(&cluster, "web", MachineKind::Tdx));
    let web = Workload::boot(&cluster, "web", &app);
    let [first, third] = [1, 3].map(|seat| check_values(&runtime.block_on(web.keys(&cluster.node(seat).url()))));
    assert_eq!(first, third);
    let [first, third] = [1, 3].map(|seat| cluster.node(seat).status().unwrap());
    assert_eq!(third["authority"]["providers"][0]["host"], "127.0.0.1");
    assert_eq!((&first["features"], &third["features"]), (&json!(["tpm"]), &json!(["chain", "tpm"])));
}

#[test]
fn a_setting_whose_feature_is_missing_is_refused_by_name_before_any_data_is_written() {
    let Some(image) = variant("image") else { return };
    let mut cluster = Cluster::plan(&ClusterSpec::prf_only()).unwrap();
    let software = cluster.device.text("node-1");
    let (config, data_dir) = (cluster.node(1).config(), cluster.node(1).data_dir());
    let on_hardware = std::fs::read_to_string(&config).unwrap().replace(&software, "tdx");
    let refuses = |text: String, setting: &str, feature: &str| {
        std::fs::write(&config, text).unwrap();
        let (status, _, errors) = outcome(Command::new(&image).arg("--config").arg(&config)).unwrap();
        assert_eq!(status.code(), Some(1), "{errors}");
        assert!(errors.contains(&format!("{setting}: expected a build with feature `{feature}`, got one with [tpm]; use ")), "{errors}");
        // The node locks the folder before it reads the genesis document, so the folder may exist.
        assert_eq!(data_dir.read_dir().into_iter().flatten().count(), 0, "{feature}");
    };
    refuses(on_hardware.replace("device = \"tdx\"", &format!("device = {software:?}")), "node.device", "software-tee");
    refuses(on_hardware.replace("\"redb\"", "\"sled\""), "node.engine", "sled");
    refuses(on_hardware.replace("[collateral]", CHAIN), "authority.kind", "chain");
    refuses(on_hardware.replace("[collateral]", TRACES), "[traces]", "traces");

    let file = cluster.genesis().join("genesis.bin");
    let genesis = Genesis::decode(&std::fs::read(&file).unwrap()).unwrap();
    std::fs::write(&file, Genesis { authority: Authority::OnChain, chain_settings: vec![1], ..genesis }.encode()).unwrap();
    refuses(on_hardware, "cluster.genesis", "chain");
}

#[test]
fn the_node_of_an_image_does_not_contain_what_it_refuses() {
    let Some(image) = variant("image") else { return };
    let contains = |program: &Path, text: &str| memchr::memmem::find(&std::fs::read(program).unwrap(), text.as_bytes()).is_some();
    let full = Binaries::find().unwrap().path("dstack-kms").unwrap();
    // These are texts of the software TEE's client, of the chain's client and of the exporter of traces.
    for text in ["evidence comes from a software device", "eth_getProof", "OTEL_EXPORTER_OTLP"] {
        assert_eq!((contains(&full, text), contains(&image, text)), (true, false), "{text}");
    }
}

#[test]
fn a_node_without_the_chain_stays_a_member_and_fails_closed_when_the_operators_set_one() {
    let Some(program) = variant("package-without-chain") else { return };
    // It allows nothing, which is enough to tell its answer from that of a node which does not ask it.
    let webhook = AuthSimple::start(0, Lists::default()).unwrap();
    let image = hex::encode(guest_image());
    let section =
        format!("mode = \"pinned\"\n\n[authority]\nurl = {:?}\nself_check = false\nos_images = {{ {image:?} = {image:?} }}", webhook.url());
    let spec = ClusterSpec { node_program: Some(program), engine: "sled", collateral: section, ..ClusterSpec::default() };
    let (mut cluster, runtime) = (Cluster::start(&spec).unwrap(), runtime());
    assert_eq!(cluster.node(1).status().unwrap()["features"], json!(["sled", "software-tee", "tpm", "traces"]));

    let own = Workload::boot(&cluster, "web", &registered(&cluster, "own", MachineKind::Tdx));
    let app = cluster.measure("delegated", &compose_file(cluster.dir(), "delegated", "alpine:4"), MachineKind::Tdx).unwrap();
    let delegated = Workload::boot(&cluster, "web", &app);
    let mut delegate = cluster.policy("propose").unwrap();
    delegate.args("--delegation --ask-authority --name chain --platform tdx --any-os-image --boot-only none".split(' '));
    cluster.apply(delegate.args(["--class", "disk,env,k256,p256,custom", "--path", "prefix:"])).unwrap();
    let urls = cluster.kms_urls();
    let refused_with = |code: RefusalCode| {
        soon(code.text(), || {
            let refusal = runtime.block_on(delegated.refusal(&urls));
            if refusal.code == code { Ok(refusal) } else { Err(refusal.to_string()) }
        })
    };
    refused_with(RefusalCode::AuthorityDenied);

    // A chain can be set only once all nodes have announced a format that has it.
    soon("the newest format", || {
        let format = cluster.node(1).status().unwrap()["state"]["format"].as_u64();
        if format >= Some(3) { Ok(()) } else { Err(format!("{format:?}")) }
    });
    let set = ["chain", "set", "--chain-id", "1", "--host", "rpc.example", "--contract", &format!("0x{}", "11".repeat(20))];
    cluster.apply(&mut cluster.proposal(&set).unwrap()).unwrap();
    assert_eq!(refused_with(RefusalCode::ChainUnset).got, "a node that was built without feature `chain`");
    runtime.block_on(own.keys(&urls));

    cluster.apply(&mut cluster.proposal(&["chain", "set", "--none"]).unwrap()).unwrap();
    refused_with(RefusalCode::AuthorityDenied);
}
