//! Tests of a webhook authority as the source of policy, in legacy and client mode.

use std::collections::BTreeSet;
use std::time::Duration;

use dstack_emulator::guest_image;
use dstack_fixtures::auth_simple::{AuthSimple, Epochs, Lists};
use dstack_processes::process::run;
use dstack_processes::{Agent, AgentSpec, App, Cluster, ClusterSpec, MachineKind, value};
use dstack_protocol::authorization::LaunchTicket;
use dstack_protocol::{ClusterId, RefusalCode};
use serde_json::{Value, json};

use crate::dstack::{Guests, csr, soon};
use crate::generations;
use crate::workload::{Workload, compose_file};

/// The guests' OS image, as the authority knows it.
const IMAGE: &str = "1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a";
/// A launch ticket and its hash (docs/dstack/0.6.7.md §13).
const TICKET: &str = "tttttttttttttttttttttttttttttttt";
const TICKET_HASH: &str = "8185a84114cfd5c0fb70e2233dee133cfa6467b58537ece8b27137828baabecc";

/// Three nodes that ask this authority and cache its answer for two seconds.
fn spec(authority: &AuthSimple) -> ClusterSpec {
    let section = format!(
        "mode = \"pinned\"\n\n[dstack]\nlisten = \"127.0.0.1:0\"\nhosts = [\"kms.test\"]\ngateway_app_id = \"of-the-config\"\n\n\
         [authority]\nurl = {:?}\nlease_s = 2\nos_images = {{ {:?} = {IMAGE:?} }}",
        authority.url(),
        // Every emulated guest boots the same image.
        hex::encode(guest_image()),
    );
    ClusterSpec { collateral: section, ..ClusterSpec::default() }
}

struct World {
    cluster: Cluster,
    guests: Guests,
    app: App,
    workload: Workload,
    certificate: Vec<String>,
    ticket: &'static str,
}

impl World {
    fn app_key(&mut self, seat: u16) -> Value {
        let ask = json!({"api_version": 1, "vm_config": "", "launch_ticket": self.ticket});
        self.guests.ask(&mut self.cluster, seat, "GetAppKey", Some(&ask), &self.certificate).unwrap_or_default()
    }

    /// Keys from that node, as soon as it gives them.
    fn served(&mut self, seat: u16) -> Value {
        soon("keys", || {
            let answer = self.app_key(seat);
            if answer.get("error").is_none() && answer.is_object() { Ok(answer) } else { Err(answer.to_string()) }
        })
    }

    /// Waits until that node refuses with that text: at the end of leases at the latest.
    fn refused(&mut self, seat: u16, text: &str) {
        soon(text, || {
            let answer = self.app_key(seat);
            let error = answer.get("error").and_then(Value::as_str).unwrap_or_default();
            if error.contains(text) { Ok(()) } else { Err(answer.to_string()) }
        });
    }

    /// Waits until a native client of all nodes is refused with that code.
    fn native_refused(&self, runtime: &tokio::runtime::Runtime, code: RefusalCode) {
        soon(code.text(), || {
            let answer = runtime.block_on(async {
                let client = self.workload.client(&self.cluster.kms_urls());
                client.release(&self.workload.app_id, &crate::workload::key_requests()).await
            });
            match answer.map_err(|error| error.refusal().map(|refusal| refusal.code)) {
                Err(Some(got)) if got == code => Ok(()),
                other => Err(format!("{:?}", other.map(drop))),
            }
        });
    }
}

#[test]
fn an_existing_authority_decides_about_apps_that_nobody_registered() {
    let lists = Lists {
        gateway_app_id: "of-the-authority".to_owned(),
        kms_contract_addr: "0x1111111111111111111111111111111111111111".to_owned(),
        chain_id: 8453,
        ..Lists::default()
    };
    let mut authority = AuthSimple::start(0, lists).unwrap();
    let mut cluster = Cluster::start(&spec(&authority)).unwrap();
    let (guests, meta) = Guests::new(&mut cluster);
    assert_eq!(meta["chain_id"], 8453);
    assert_eq!(meta["kms_contract_address"], "0x1111111111111111111111111111111111111111");
    assert_eq!((&meta["gateway_app_id"], &meta["app_auth_implementation"]), (&json!("of-the-authority"), &json!("0xapp")));

    let app = cluster.measure("web", &compose_file(cluster.dir(), "web", "alpine:3"), MachineKind::Tdx).unwrap();
    let workload = Workload::boot(&cluster, "web", &app);
    let mut id = [0; 32];
    hex::decode_to_slice(&cluster.cluster_id, &mut id).unwrap();
    let certificate = guests.certificate(&ClusterId(id), &workload);
    let mut w = World { cluster, guests, app, workload, certificate, ticket: "" };
    w.refused(1, "APP_UNKNOWN");
    assert_eq!(authority.asked().len(), 0, "nothing is delegated yet");
    // The node has found by itself that the authority does not allow it, which concerns no app so far.
    let refuses_apps = |w: &mut World| w.cluster.node(1).status().unwrap()["refuses_apps"].to_string();
    let said =
        soon("the survey", || Some(refuses_apps(&mut w)).filter(|said| said.contains("AUTHORITY_NODE_DENIED")).ok_or_else(String::new));
    assert!(said.contains(r#""all":false"#), "{said}");

    let mut delegate = w.cluster.policy("propose").unwrap();
    delegate.args(["--delegation", "--ask-authority", "--name", "by-authority", "--platform", "tdx", "--any-os-image", "--allow-legacy"]);
    delegate.args(["--boot-only", "none"]);
    delegate.args(["--class", "disk,env,k256,p256,custom", "--path", "prefix:"]);
    let told = run(&mut delegate).unwrap();
    assert!(told.contains("LEAVE TO THE AUTHORITY"), "{told}");
    assert_eq!(value(&told, "state").unwrap(), "applied");

    soon("the delegation", || refuses_apps(&mut w).contains("refuses every app").then_some(()).ok_or_else(String::new));

    // The authority must allow the nodes first. They run one build, whose registers have no entry in `os_images`.
    let by_id = json!({"app_id": w.app.app_id});
    let build = soon("the node's denial", || {
        let answer = w.guests.ask(&mut w.cluster, 2, "GetAppEnvEncryptPubKey", Some(&by_id), &[]).unwrap_or_default().to_string();
        answer.split_once("mrAggregated ").map(|(_, rest)| rest[..64].to_owned()).ok_or(answer)
    });
    authority.change(|lists| (lists.kms, lists.os_images) = ([build].into(), [String::new()].into()));

    // A deploy tool encrypts before the first boot: the app's env key is there for the asking.
    let env = w.guests.asked(&mut w.cluster, 2, "GetAppEnvEncryptPubKey", Some(&by_id), &[]);
    assert_eq!(authority.asked().len(), 0, "no guest, no question");

    // The authority's operator registers each value that the refusals name.
    w.refused(1, "App not allowed: Authorization denied: OS image is not allowed");
    let shown = authority.asked().pop().unwrap();
    assert_eq!(shown["appId"], w.app.app_id.as_str());
    assert_eq!((shown["composeHash"].as_str(), shown["teeVariant"].as_str()), (Some(w.app.compose_hash.as_str()), Some("dstack-tdx")));
    assert_eq!(shown["osImageHash"], IMAGE);
    authority.change(|lists| _ = lists.os_images.insert(IMAGE.to_owned()));
    w.refused(1, "App not allowed: Authorization denied: app not registered");
    let (app_id, hash) = (w.app.app_id.clone(), w.app.compose_hash.clone());
    let allow = move |lists: &mut Lists| _ = lists.apps.insert(app_id.clone(), BTreeSet::from([hash.clone()]));
    authority.change(&allow);
    let keys = w.served(1);
    assert_eq!((&keys["gateway_app_id"], &keys["tproxy_app_id"]), (&json!("of-the-authority"), &json!("of-the-authority")));
    assert_eq!(keys["os_image_hash"], IMAGE);
    let secret: [u8; 32] = hex::decode(keys["env_crypt_key"].as_str().unwrap()).unwrap().try_into().unwrap();
    let public = x25519_dalek::x25519(secret, x25519_dalek::X25519_BASEPOINT_BYTES);
    assert_eq!(env["public_key"], hex::encode(public), "the key that was asked for before the boot");
    assert_eq!(w.served(3)["disk_crypt_key"], keys["disk_crypt_key"], "any node");

    // An agent of the same app, in client mode.
    let agent = AgentSpec { machine: "web", device: None, app: &w.app, app_id: None, instance_seed: None, name: "agent" };
    let agent = Agent::start(&w.cluster, &agent).unwrap();
    agent.stop().unwrap();

    // A withdrawn approval ends when its leases expire.
    authority.change(|lists| lists.apps.clear());
    w.refused(1, "App not allowed: Authorization denied: app not registered");
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
    w.native_refused(&runtime, RefusalCode::AuthorityDenied);
    authority.change(&allow);
    assert_eq!(w.served(1)["disk_crypt_key"], keys["disk_crypt_key"]);

    // An unreachable authority causes a refusal with its own code, until it is back.
    let (port, lists) = (authority.port(), authority.lists());
    drop(authority);
    // The leases of other holders may end before those of node 1.
    let status = soon("the outage in the status", || {
        w.refused(1, "AUTHORITY_UNAVAILABLE");
        let status = w.cluster.node(1).status().unwrap();
        if status["authority"]["answers"] == false { Ok(status) } else { Err(status["authority"].to_string()) }
    });
    assert_eq!(status["state"]["delegation"]["adopted"], 1);
    authority = soon("the port", || AuthSimple::start(port, lists.clone()).map_err(|error| error.to_string()));
    assert_eq!(w.served(1)["disk_crypt_key"], keys["disk_crypt_key"]);
    assert!(w.cluster.node(1).metric("kms_actors_authority_total{outcome=\"yes\"}").unwrap() >= 1.0);

    // A node that starts anew finds delegation and adopted app in its state.
    w.cluster.node(2).kill();
    w.cluster.node(2).start().unwrap();
    w.cluster.wait_ready(Duration::from_secs(60)).unwrap();
    assert_eq!(w.served(2)["disk_crypt_key"], keys["disk_crypt_key"]);

    after_an_upgrade_roots_tickets_and_epochs_count(&mut w, &authority, &runtime);

    // A revocation takes effect at once, although the authority still approves.
    assert_eq!(value(&run(w.cluster.policy("revoke").unwrap().arg("--delegation")).unwrap(), "state").unwrap(), "applied");
    w.refused(1, "DELEGATION_REVOKED");
    assert!(!authority.asked().is_empty());
    crate::releases::audit_verifies(&mut w.cluster);
}

fn after_an_upgrade_roots_tickets_and_epochs_count(w: &mut World, authority: &AuthSimple, runtime: &tokio::runtime::Runtime) {
    w.ticket = "short";
    w.refused(1, "launch ticket must be 32 to 1024 bytes, got 5");
    w.ticket = TICKET;
    w.refused(1, "dstack 0.6.5 or later");
    let set = |root_hash: Option<&str>, app_epoch| {
        let epochs =
            Epochs { root_hash: root_hash.map(str::to_owned), root_epoch: 0, app_epoch, ticket_hash: Some(TICKET_HASH.to_owned()) };
        authority.change(|lists| lists.epochs = Some(epochs));
    };
    set(None, 0);
    w.refused(1, "Root epoch not registered");
    set(Some(&"cd".repeat(32)), 0);
    w.refused(1, "dstack cluster root-epoch");
    let told = run(w.cluster.with_genesis(["cluster", "root-epoch"]).unwrap().arg("--pin").arg(w.cluster.dir().join("pin.json"))).unwrap();
    let root_hash = told.lines().find_map(|line| line.strip_prefix("chain_hash="));
    set(root_hash, 0);
    assert_eq!(w.served(1)["gateway_app_id"], "of-the-authority");
    let unknown =
        w.guests.ask(&mut w.cluster, 2, "GetSealedEnvPubKey", Some(&json!({"app_id": "77".repeat(20)})), &[]).unwrap().to_string();
    assert!(unknown.contains("App not registered") && !unknown.contains("AUTHORITY_UNAVAILABLE"), "{unknown}");

    let mut request = csr(&w.workload);
    let refused = w.guests.ask(&mut w.cluster, 1, "SignCert", Some(&request), &[]).unwrap();
    assert!(refused.to_string().contains("Invalid launch ticket: no launch ticket was presented"), "{refused}");
    request["launch_ticket"] = json!(TICKET);
    w.guests.asked(&mut w.cluster, 1, "SignCert", Some(&request), &[]);
    assert!(authority.asked().iter().any(|body| body["operation"] == "app_get_cert"));
    w.native_refused(runtime, RefusalCode::AuthorityDenied);
    runtime.block_on(async {
        let client = w.workload.client(&w.cluster.kms_urls()).with_launch_ticket(LaunchTicket::parse(TICKET).unwrap());
        client.release(&w.workload.app_id, &crate::workload::key_requests()).await.unwrap();
    });
    let search = std::process::Command::new("grep").args(["-rls", "-D", "skip", TICKET]).arg(w.cluster.dir()).output().unwrap();
    assert_eq!(String::from_utf8_lossy(&search.stdout), "", "no log and no store contains the ticket");

    epochs_advance(w, authority);

    // The owner retires the nodes' build, while the guest stays approved.
    w.served(1);
    let builds = authority.lists().kms;
    authority.change(|lists| lists.kms.clear());
    w.refused(1, "AUTHORITY_NODE_DENIED");
    assert!(w.app_key(1).to_string().contains("aggregated MR not allowed"), "the guest's lease does not suffice");
    authority.change(|lists| lists.kms = builds);
}

fn epochs_advance(w: &mut World, authority: &AuthSimple) {
    let at = |w: &mut World, root: u32, app: u32| {
        soon("the keys of these epochs", || {
            let keys = w.served(1);
            if keys["root_epoch"] == root && keys["app_epoch"] == app { Ok(keys) } else { Err(keys["root_epoch"].to_string()) }
        })
    };
    let named = |root: u32, app: u32| json!({"api_version": 1, "launch_ticket": TICKET, "root_epoch": root, "app_epoch": app});
    let first = at(w, 0, 0);
    authority.change(|lists| lists.epochs.as_mut().unwrap().app_epoch = 1);
    let second = at(w, 0, 1);
    assert!(["disk_crypt_key", "k256_key", "sealed_env_key"].iter().all(|name| first[name] != second[name]));
    assert_eq!(w.guests.asked(&mut w.cluster, 2, "GetAppKey", Some(&named(0, 0)), &w.certificate), first);
    let refused = w.guests.ask(&mut w.cluster, 2, "GetAppKey", Some(&named(0, 2)), &w.certificate).unwrap();
    assert!(refused.to_string().contains("AUTHORITY_EPOCH"), "{refused}");
    let sealed = w.guests.asked(&mut w.cluster, 3, "GetSealedEnvPubKey", Some(&json!({"app_id": w.app.app_id})), &[]);
    assert_eq!((&sealed["app_epoch"], &sealed["public_key"]), (&json!(1), &generations::public_key(&second["sealed_env_key"])));
    let mut request = csr(&w.workload);
    request["launch_ticket"] = json!(TICKET);
    w.guests.asked(&mut w.cluster, 1, "SignCert", Some(&request), &[]);

    // A new root counts once the authority has it too.
    let pins = [w.cluster.pin().unwrap().to_owned(), generations::begin(&mut w.cluster)];
    w.cluster.apply(&mut w.cluster.generation("move", 1).unwrap()).unwrap();
    generations::await_stages(&mut w.cluster, &["old", "current"]);
    assert_eq!(w.served(1), second);
    let refused = run(w.cluster.generation("move", 1).unwrap().arg("--at-once")).unwrap_err();
    assert!(refused.to_string().contains("root epoch 1 at the authority"), "{refused}");
    let mut command = w.cluster.with_genesis(["cluster", "root-epoch"]).unwrap();
    let root_hash = value(&run(command.args(pins.map(|pin| format!("--pin={}", pin.display())))).unwrap(), "chain_hash").ok();
    authority.change(|lists| lists.epochs = lists.epochs.clone().map(|epochs| Epochs { root_hash, root_epoch: 1, ..epochs }));
    assert_ne!(at(w, 1, 1)["disk_crypt_key"], second["disk_crypt_key"]);
    assert_eq!(w.guests.asked(&mut w.cluster, 3, "GetAppKey", Some(&named(0, 1)), &w.certificate), second);
}
