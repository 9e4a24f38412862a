//! `get-keys` and `setup` in legacy mode: order of calls, trust, failover and measurements.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::Ordering;

use dstack_emulator::World;
use dstack_util::machine::{Machine, events_below};
use serde_json::{Value, json};

use crate::kms::{self, Kms, stderr_of};

/// Public key of a root `prf` (threshold.md §1.5).
const PK_PRF: &str = "c803e2cc6b05fc15064549b5920659ca4a77b2cca6f04f6b357009335476ad4e";

#[tokio::test(flavor = "multi_thread")]
async fn get_keys_asks_dstacks_way() {
    let mut world = World::new().unwrap();
    let device = world.nitro("enclave").unwrap();
    let kms = Kms::new();
    let nodes = [kms.node(&world, "kms:rpc").await, kms.node(&world, "kms:rpc").await, kms.node(&world, "app:custom").await];
    let other = Kms::new();
    tokio::task::spawn_blocking(move || {
        let path = |name: &str| world.dir().join(name);
        let root = path("root-ca.pem");
        fs::write(&root, &kms.ca_pem).unwrap();
        fs::write(path("other.pem"), &other.ca_pem).unwrap();
        let run = |urls: &[&str], more: &[&str]| {
            let mut command = Command::new(env!("CARGO_BIN_EXE_dstack-util"));
            command.args(["get-keys", "--patience-s", "0", "--device", &device, "--app-id", &"22".repeat(20)]);
            urls.iter().for_each(|url| _ = command.args(["-k", url]));
            command.args(more).output().unwrap()
        };
        let [one, two, no_kms] = [&nodes[0].url, &nodes[1].url, &nodes[2].url].map(String::as_str);

        // An enclave without a compose file uses legacy mode. With the root, both connections are authenticated.
        let file = path("keys.json");
        let output = run(&[&format!("{one}/prpc")], &["--root-ca", root.to_str().unwrap(), "-o", file.to_str().unwrap()]);
        assert!(output.status.success(), "{}", stderr_of(&output));
        let keys: Value = serde_json::from_slice(&fs::read(&file).unwrap()).unwrap();
        assert_eq!((&keys["disk_crypt_key"], &keys["env_crypt_key"]), (&json!("d1".repeat(32)), &json!("e2".repeat(32))));
        assert_eq!((&keys["k256_signature"], &keys["gateway_app_id"]), (&json!("51".repeat(65)), &json!("any")));
        let provider = &keys["key_provider"]["Kms"];
        assert_eq!((&provider["url"], &provider["pubkey"]), (&json!(format!("{one}/prpc")), &json!(hex::encode(&kms.spki))));
        assert!(provider["tmp_ca_key"].as_str().unwrap().contains("PRIVATE KEY"));
        let identity = nodes[0].seen.identities.lock().unwrap().pop().unwrap();
        assert_eq!(identity.app_id().unwrap().0, [0x22; 20], "the app that the enclave claims");

        // Without a root the first connection is unauthenticated, and a warning is printed.
        let output = run(&[one], &[]);
        assert!(output.status.success() && stderr_of(&output).contains("checked by nothing"), "{}", stderr_of(&output));
        // With another root, no request is sent.
        let output = run(&[one], &["--root-ca", path("other.pem").to_str().unwrap()]);
        assert_eq!(
            (output.status.code(), stderr_of(&output).contains("Failed to get temp CA cert")),
            (Some(4), true),
            "{}",
            stderr_of(&output)
        );
        // Keys from a server that is not a KMS are not accepted.
        let output = run(&[no_kms], &[]);
        assert!(!output.status.success() && stderr_of(&output).contains("Invalid server cert usage"), "{}", stderr_of(&output));
        assert!(nodes[2].seen.identities.lock().unwrap().is_empty() || output.stdout.is_empty());

        // If the first node refuses or fails, the next one answers. If all refuse, the exit status is 3.
        for status in [400, 503] {
            nodes[0].seen.status.store(status, Ordering::SeqCst);
            assert!(run(&["https://127.0.0.1:1", one, two], &[]).status.success());
        }
        nodes.iter().for_each(|node| node.seen.status.store(400, Ordering::SeqCst));
        let output = run(&[one, two], &[]);
        assert_eq!(output.status.code(), Some(3), "{}", stderr_of(&output));
        assert!(
            stderr_of(&output).contains("Failed to get app key") && stderr_of(&output).contains("Boot denied: test"),
            "{}",
            stderr_of(&output)
        );
        nodes.iter().for_each(|node| node.seen.status.store(503, Ordering::SeqCst));
        assert_eq!(run(&[one, two], &[]).status.code(), Some(4));
        assert_eq!(run(&[one], &["--mode", "native"]).status.code(), Some(1), "native needs a pin");
    })
    .await
    .unwrap();
}

/// `get-keys` enforces the pin as `setup` does, so control of the KMS's name or address does not allow planting keys.
#[tokio::test(flavor = "multi_thread")]
async fn get_keys_takes_keys_of_the_pinned_kms_alone() {
    let mut world = World::new().unwrap();
    let device = world.nitro("enclave").unwrap();
    let (kms, other) = (Kms::new(), Kms::new());
    let nodes = [kms.node(&world, "kms:rpc").await, other.node(&world, "kms:rpc").await];
    tokio::task::spawn_blocking(move || {
        let path = |name: &str| world.dir().join(name);
        let [right, foreign] = &nodes;
        let run = |urls: &[&kms::Node], compose: &Value, more: &[&str]| {
            fs::write(path("app-compose.json"), compose.to_string()).unwrap();
            let mut command = Command::new(env!("CARGO_BIN_EXE_dstack-util"));
            command.args(["get-keys", "--patience-s", "0", "--device", &device, "--app-id", &"22".repeat(20)]);
            urls.iter().for_each(|node| _ = command.args(["-k", &node.url]));
            command.arg("--compose").arg(path("app-compose.json")).arg("-o").arg(path("keys.json")).args(more).output().unwrap()
        };
        let refused = |urls: &[&kms::Node], compose: &Value, more: &[&str], status: i32, words: &str| {
            let output = run(urls, compose, more);
            assert_eq!(output.status.code(), Some(status), "{}", stderr_of(&output));
            assert!(stderr_of(&output).contains(words) && !path("keys.json").exists(), "{}", stderr_of(&output));
        };
        let told = |node: &kms::Node| std::mem::take(&mut *node.seen.identities.lock().unwrap()).len();
        let pinned = |id: &str| json!({ "name": "signer", "key_provider_id": id });
        let ours = hex::encode(&kms.spki);

        for pin in ["aa", &ours[..ours.len() - 2], &hex::encode(&other.spki)] {
            refused(&[right], &pinned(pin), &[], 5, "app-compose.json pins key_provider_id");
        }
        // The cluster's pin identifies its root in legacy mode too.
        let Some(dstack_client::CaPub::P256(ca_pub)) = dstack_client::CaPub::of_spki(&kms.spki) else { panic!("a P-256 root") };
        let pin = json!({ "cluster_id": "11".repeat(32), "pk_prf": PK_PRF, "ca_pub": hex::encode(ca_pub) });
        let own_pin = json!({ "name": "signer", "dstack_kms": pin });
        refused(&[foreign], &own_pin, &["--mode", "dstack"], 5, "another KMS");
        // The flag does not override a pin.
        refused(&[foreign], &pinned(&ours), &["--insecure-unpinned-kms"], 5, "another KMS");
        assert_eq!((told(right), told(foreign)), (0, 0), "a KMS that is not the pinned one sees no evidence");

        // The pinned KMS is found after a foreign one.
        for (compose, more) in [(pinned(&ours), &[][..]), (pinned(&format!("0x{ours}")), &[]), (own_pin, &["--mode", "dstack"])] {
            let output = run(&[foreign, right], &compose, more);
            assert!(output.status.success(), "{}", stderr_of(&output));
            assert!(!stderr_of(&output).contains("checked by nothing"), "{}", stderr_of(&output));
            fs::remove_file(path("keys.json")).unwrap();
            assert_eq!((told(right), told(foreign)), (1, 0));
        }

        // A compose file without a pin is refused, unless a measured setting allows it.
        let open = json!({ "name": "signer" });
        refused(&[right], &open, &[], 1, "pins no KMS");
        fs::write(path("root-ca.pem"), &kms.ca_pem).unwrap();
        let root = path("root-ca.pem").display().to_string();
        let consents = json!({ "name": "signer", "allow_unpinned_kms": true });
        for (compose, more) in [(&open, &["--insecure-unpinned-kms"][..]), (&open, &["--root-ca", &root]), (&consents, &[])] {
            let output = run(&[right], compose, more);
            assert!(output.status.success(), "{}", stderr_of(&output));
            fs::remove_file(path("keys.json")).unwrap();
        }
    })
    .await
    .unwrap();
}

/// dstack's scripts in enclaves set these variables and no flag.
#[test]
fn the_proxy_of_the_environment_carries_get_keys() {
    use std::io::{Read as _, Write as _};
    let mut world = World::new().unwrap();
    let device = world.nitro("enclave").unwrap();
    let proxy = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = proxy.local_addr().unwrap();
    let asked = std::thread::spawn(move || {
        let (mut stream, _) = proxy.accept().unwrap();
        let mut head = Vec::new();
        let mut byte = [0];
        while !head.ends_with(b"\r\n\r\n") && stream.read_exact(&mut byte).is_ok() {
            head.push(byte[0]);
        }
        stream.write_all(b"HTTP/1.1 403 Forbidden\r\n\r\n").unwrap();
        String::from_utf8(head).unwrap()
    });
    let run = |variables: &[(&str, &str)], url: &str| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_dstack-util"));
        command.args(["get-keys", "--patience-s", "0", "--device", &device, "--app-id", &"22".repeat(20), "-k", url]);
        command.envs(variables.iter().copied()).output().unwrap()
    };
    let variables = [("HTTPS_PROXY", &*format!("http://{address}")), ("NO_PROXY", "127.0.0.1,localhost")];
    let output = run(&variables, "https://kms.invalid:12001");
    assert_eq!((output.status.code(), stderr_of(&output).contains("403")), (Some(4), true), "{}", stderr_of(&output));
    assert!(asked.join().unwrap().starts_with("CONNECT kms.invalid:12001 HTTP/1.1\r\n"), "the proxy resolves the name");
    // The proxy has stopped, but a node on this machine bypasses it.
    let output = run(&variables, "https://127.0.0.1:1");
    assert!(output.status.code() == Some(4) && !stderr_of(&output).contains("proxy"), "{}", stderr_of(&output));
    let output = run(&[("HTTPS_PROXY", "http://user:secret@proxy:1")], "https://kms.invalid:12001");
    assert_eq!(output.status.code(), Some(1));
    assert!(stderr_of(&output).contains("HTTPS_PROXY") && !stderr_of(&output).contains("secret"), "{}", stderr_of(&output));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_guest_without_our_pin_boots_by_dstacks_protocol() {
    let mut world = World::new().unwrap();
    let device = world.tdx("guest").unwrap();
    let kms = Kms::new();
    let nodes = [kms.node(&world, "kms:rpc").await, kms.node(&world, "kms:rpc").await];
    tokio::task::spawn_blocking(move || {
        let path = |name: &str| -> PathBuf { world.dir().join(name) };
        fs::create_dir(path("share")).unwrap();
        let id = hex::encode(&kms.spki);
        let compose = json!({ "manifest_version": 2, "name": "a", "secure_time": false, "key_provider": "kms", "key_provider_id": id });
        fs::write(path("share/app-compose.json"), compose.to_string()).unwrap();
        let urls: Vec<&str> = nodes.iter().map(|node| node.url.as_str()).collect();
        fs::write(path("share/.sys-config.json"), json!({ "kms_urls": urls }).to_string()).unwrap();
        let boot = |work: &str| {
            let mut command = Command::new(env!("CARGO_BIN_EXE_dstack-util"));
            command.args(["setup", "--tee", &device, "--patience-s", "0", "--engine-config", path("daemon.json").to_str().unwrap()]);
            command.arg("--work-dir").arg(path(work)).arg("--host-shared").arg(path("share"));
            command.arg("--kernel-command-line").arg(path("none")).output().unwrap()
        };
        nodes[0].seen.status.store(503, Ordering::SeqCst);
        let output = boot("one");
        assert!(output.status.success(), "{}", stderr_of(&output));
        assert!(boot("one").status.success(), "again in the same boot");
        assert_eq!(nodes[1].seen.temp_cas.load(Ordering::SeqCst), 1, "keys are asked for once a boot");
        let machine = Machine::open(Some(&device), Some(&events_below(&path("one")))).unwrap();
        let events: Vec<(String, Vec<u8>)> = machine.events().unwrap().into_iter().map(|event| (event.event, event.payload)).collect();
        let of = |name: &str| events.iter().filter(|(event, _)| event == name).map(|(_, payload)| payload.clone()).collect::<Vec<_>>();
        assert_eq!(of("os-image-hash"), [vec![5; 32]]);
        assert_eq!(of("key-provider"), [format!(r#"{{"name":"kms","id":"{id}"}}"#).into_bytes()]);
        // The KMS saw the guest as it was after boot-mr-done.
        let asked = nodes[1].seen.identities.lock().unwrap().pop().unwrap();
        assert_eq!((asked.instance_id().len(), asked.key_provider()), (20, &b""[..]));

        // A pin of another KMS: its keys are not taken.
        let compose = json!({ "manifest_version": 2, "name": "a", "secure_time": false, "key_provider": "kms", "key_provider_id": "00" });
        fs::write(path("share/app-compose.json"), compose.to_string()).unwrap();
        let output = boot("two");
        assert_eq!(
            (output.status.code(), stderr_of(&output).contains("setup step 7 (verify app)")),
            (Some(1), true),
            "{}",
            stderr_of(&output)
        );
        assert!(!path("two/.host-shared/.appkeys.json").exists());
        assert!(nodes.iter().all(|node| node.seen.identities.lock().unwrap().is_empty()), "it sees no evidence of this guest either");
    })
    .await
    .unwrap();
}

/// Whoever chooses the KMS knows the disk key, so the host may choose only if a measured setting allows it.
#[tokio::test(flavor = "multi_thread")]
async fn a_host_does_not_name_the_kms_of_a_document_that_pins_none() {
    let mut world = World::new().unwrap();
    let device = world.tdx("guest").unwrap();
    let kms = Kms::new();
    let node = kms.node(&world, "kms:rpc").await;
    tokio::task::spawn_blocking(move || {
        let path = |name: &str| -> PathBuf { world.dir().join(name) };
        fs::create_dir(path("share")).unwrap();
        // The host's configuration cannot allow it.
        let config = json!({ "kms_urls": [node.url], "allow_unpinned_kms": true, "insecure_unpinned_kms": true });
        fs::write(path("share/.sys-config.json"), config.to_string()).unwrap();
        fs::write(path("share/.user-config"), config.to_string()).unwrap();
        let boot = |work: &str, more: &Value, flags: &[&str]| {
            // This is the form that dstack's own tools write.
            let mut compose = json!({ "manifest_version": 2, "name": "a", "runner": "docker-compose", "docker_compose_file": "services: {}",
                "kms_enabled": true, "key_provider_id": "", "allowed_envs": [], "secure_time": false });
            compose.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
            fs::write(path("share/app-compose.json"), compose.to_string()).unwrap();
            let mut command = Command::new(env!("CARGO_BIN_EXE_dstack-util"));
            command.args(["setup", "--tee", &device, "--patience-s", "0", "--engine-config", path("daemon.json").to_str().unwrap()]);
            command.arg("--work-dir").arg(path(work)).arg("--host-shared").arg(path("share")).args(flags);
            command.arg("--kernel-command-line").arg(path("none")).output().unwrap()
        };
        for (work, more) in
            [("one", json!({})), ("two", json!({ "allow_unpinned_kms": false })), ("three", json!({ "key_provider": "kms" }))]
        {
            let output = boot(work, &more, &[]);
            assert_eq!(output.status.code(), Some(1), "{}", stderr_of(&output));
            for words in ["setup step 5 (keys)", "pins no KMS", "allow_unpinned_kms", "--insecure-unpinned-kms"] {
                assert!(stderr_of(&output).contains(words), "{words:?} in {}", stderr_of(&output));
            }
            assert!(!path(work).join(".host-shared/.appkeys.json").exists());
        }
        assert_eq!(node.seen.temp_cas.load(Ordering::SeqCst), 0, "nobody is asked");
        // The compose file can allow it, and so can the image, whose scripts are measured.
        for (work, more, flags) in
            [("four", json!({ "allow_unpinned_kms": true }), &[][..]), ("five", json!({}), &["--insecure-unpinned-kms"][..])]
        {
            let output = boot(work, &more, flags);
            assert!(output.status.success() && stderr_of(&output).contains("no KMS is pinned"), "{}", stderr_of(&output));
        }
    })
    .await
    .unwrap();
}
