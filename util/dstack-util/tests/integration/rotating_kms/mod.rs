//! Boots against a KMS and a host that behave as dstack 0.6.4 and later: epochs, `.sealed-env`, tickets and attested certificates.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};

use axum::http::StatusCode;
use axum::routing::post;
use axum::{Json, Router};
use dstack_attest::x509ext::{OID_ATTESTATION, wrap};
use dstack_emulator::World;
use dstack_env::{Epochs, SealedEnv, plaintext, sealed};
use dstack_protocol::binding::ratls_certificate;
use dstack_secret::SecretBytes;
use dstack_util::machine::{Machine, events_below};
use rcgen::{CertificateParams, CustomExtension, SanType};
use serde_json::{Value, json};

use crate::kms::{Kms, Node, encrypted_env, env_keys, stderr_of};

const CURRENT: Epochs = Epochs { root: 2, app: 1 };
const TICKET: &str = "a ticket of more than thirty-two bytes";

/// The host's side of `UpdateSealedEnv`.
#[derive(Default)]
struct Window {
    /// Status and error text of the next answer; later answers are successes.
    refusal: Option<(u16, &'static str)>,
    updates: Vec<Vec<u8>>,
}

struct Guest {
    world: World,
    device: String,
    node: Node,
    window: Arc<Mutex<Window>>,
}

impl Guest {
    async fn new() -> Self {
        let (mut world, kms, window) = (World::new().unwrap(), Kms::new(), Arc::<Mutex<Window>>::default());
        let node = kms.node(&world, "kms:rpc").await;
        *node.seen.epochs.lock().unwrap() = Some(CURRENT);
        let guest = Self { device: world.tdx("guest").unwrap(), world, node, window: Arc::clone(&window) };
        let update = post(move |Json(request): Json<Value>| async move {
            let mut window = window.lock().unwrap();
            window.updates.push(hex::decode(request["sealed_env"].as_str().unwrap()).unwrap());
            let (status, error) = window.refusal.take().unwrap_or((200, ""));
            (StatusCode::from_u16(status).unwrap(), Json(json!({ "error": error })))
        });
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let host = format!("http://{}/api", listener.local_addr().unwrap());
        let api = Router::new().route("/api/UpdateSealedEnv", update).route("/api/Notify", post(|_: String| async {}));
        tokio::spawn(axum::serve(listener, api).into_future());
        fs::create_dir(guest.path("share")).unwrap();
        guest.share(".sys-config.json", json!({ "kms_urls": [guest.node.url], "host_api_url": host, "launch_ticket": TICKET }).to_string());
        let compose = json!({ "manifest_version": 2, "secure_time": false, "key_provider": "kms", "key_provider_id": hex::encode(&kms.spki),
            "allowed_envs": ["PORT: int(1024..)", "PEM"], "allow_missing_env": true });
        guest.share("app-compose.json", compose.to_string());
        guest
    }

    fn path(&self, name: &str) -> PathBuf {
        self.world.dir().join(name)
    }

    fn share(&self, name: &str, content: impl AsRef<[u8]>) {
        fs::write(self.path("share").join(name), content).unwrap();
    }

    fn seal(&self, epochs: Epochs, variables: &[(&str, &str)]) {
        let key = sealed::public_key(&sealed_env_key(epochs)).unwrap();
        self.share(".sealed-env", sealed::seal(&key, epochs, &plaintext(variables.iter().copied())).unwrap());
    }

    /// Runs `setup` in the current boot. Returns the app's environment if it succeeds, and its log.
    fn setup(&self) -> (Option<String>, String) {
        let mut command = Command::new(env!("CARGO_BIN_EXE_dstack-util"));
        command.args(["setup", "--tee", &self.device, "--patience-s", "0", "--kernel-command-line", "/nonexistent"]);
        let output = command.arg("--work-dir").arg(self.path("work")).arg("--host-shared").arg(self.path("share")).output().unwrap();
        let (environment, log) = (fs::read_to_string(self.path("work/.host-shared/.decrypted-env")).ok(), stderr_of(&output));
        assert!(output.status.success() == environment.is_some() && !log.contains("s3cret") && !log.contains(TICKET), "{log}");
        (environment, log)
    }

    fn reboot(&self) -> (Option<String>, String) {
        let _ = fs::remove_dir_all(self.path("work"));
        self.setup()
    }

    fn boots_with(&self, expected: &str) -> String {
        let (environment, log) = self.reboot();
        assert_eq!(environment.as_deref(), Some(expected), "{log}");
        log
    }

    fn fails(&self, words: &str) {
        let (environment, log) = self.reboot();
        assert!(environment.is_none() && log.contains(words), "{words:?} in {log}");
    }

    fn updates(&self) -> Vec<Vec<u8>> {
        std::mem::take(&mut self.window.lock().unwrap().updates)
    }
}

fn sealed_env_key(epochs: Epochs) -> SecretBytes {
    SecretBytes::take(env_keys(epochs)[1].to_vec())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sealed_environment_takes_precedence_and_obeys_the_rules() {
    let guest = Guest::new().await;
    guest.fails("PORT is not set");
    guest.share(".encrypted-env", encrypted_env(&env_keys(CURRENT)[0], br#"{"env":[{"key":"PORT","value":"2000"}]}"#));
    guest.boots_with("PORT=2000\n");
    guest.share(".sealed-env", "");
    guest.fails(".sealed-env is malformed");
    guest.seal(CURRENT, &[("PORT", "s3cret")]);
    guest.fails("the value of PORT violates");
    guest.seal(CURRENT, &[("PORT", "3000"), ("PEM", "s3cret\nend"), ("s3cret", "")]);
    let log = guest.boots_with("PEM=\"s3cret\\nend\"\nPORT=3000\n");
    assert!(log.lines().any(|line| line.contains("line breaks") && line.contains("PEM")), "{log}");
    assert!(guest.setup().0.is_some());
    assert_eq!(guest.updates(), [b"", b""], "one empty update for each boot that succeeded");

    let events = Machine::open(Some(&guest.device), Some(&events_below(&guest.path("work")))).unwrap().events().unwrap();
    let names: Vec<&str> = events[6..].iter().map(|event| event.event.as_str()).collect();
    assert_eq!(names, ["os-image-hash", "key-provider", "app-epoch", "storage-fs", "storage-encrypted", "system-ready"]);
    assert_eq!(events[8].payload, [0, 0, 0, 1]);
    *guest.node.seen.epochs.lock().unwrap() = None;
    guest.fails("gives no sealed_env_key");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_environment_of_older_epochs_is_sealed_again_for_the_host() {
    let guest = Guest::new().await;
    // A variable that only a later compose file allows must survive.
    let variables = [("PORT", "2000"), ("LATER", "kept")];
    let migrates = |requests: usize| {
        guest.boots_with("PORT=2000\n");
        let file = SealedEnv::parse(&guest.updates().concat()).unwrap();
        assert_eq!((file.epochs, file.open(&sealed_env_key(CURRENT))), (CURRENT, Ok(plaintext(variables))));
        assert_eq!(std::mem::take(&mut *guest.node.seen.tickets.lock().unwrap()), vec![TICKET; requests]);
    };
    guest.share(".encrypted-env", plaintext(variables).expose(|text| encrypted_env(&env_keys(Epochs { root: 1, app: 0 })[0], text)));
    migrates(3);
    guest.seal(Epochs { root: 0, app: 1 }, &variables);
    migrates(2);
    guest.node.seen.ignores_epochs.store(true, Ordering::SeqCst);
    guest.fails("expected root epoch 0 and app epoch 1");
    for later in [Epochs { root: 3, app: 0 }, Epochs { root: 0, app: 2 }] {
        guest.seal(later, &variables);
        guest.fails("but the KMS is at root epoch 2 and app epoch 1");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_update_is_repeated_unless_the_host_lacks_the_method() {
    let guest = Guest::new().await;
    guest.seal(CURRENT, &[("PORT", "2000")]);
    for (status, error, attempts) in [(404, "", 1), (400, "Service not found: UpdateSealedEnv", 1), (400, "busy", 2)] {
        guest.window.lock().unwrap().refusal = Some((status, error));
        guest.boots_with("PORT=2000\n");
        assert_eq!(guest.updates().len(), attempts, "{status} {error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_ticket_goes_only_to_a_server_with_the_demanded_evidence() {
    let (mut world, kms) = (World::new().unwrap(), Kms::new());
    let device = world.nitro("enclave").unwrap();
    let server = Machine::open(Some(&world.nitro("kms").unwrap()), None).unwrap();
    let evidence = |spki: &[u8]| server.device().evidence(ratls_certificate(spki)).unwrap();
    let attest = |params: &mut CertificateParams, spki: &[u8]| {
        // Guests of 0.6.4 check no host name, so a deployment need not reach its KMS under the name in the certificate.
        params.subject_alt_names = vec![SanType::DnsName("kms.invalid".try_into().unwrap())];
        params.custom_extensions.push(CustomExtension::from_oid_content(&OID_ATTESTATION, wrap(&evidence(spki))));
    };
    let measurement = hex::encode(world.verify(&evidence(b"")).unwrap().measurement());
    let [_, nitro_root, _, _] = world.public_files();
    fs::write(world.dir().join("ticket"), format!("{TICKET}\n")).unwrap();
    fs::write(world.dir().join("ca.pem"), &kms.ca_pem).unwrap();
    let expired = |params: &mut CertificateParams, spki: &[u8]| {
        attest(params, spki);
        params.not_after = rcgen::date_time_ymd(2001, 1, 1);
    };
    for (node, allowed, refusal) in [
        (kms.node_with(&world, "kms:rpc", attest).await, measurement.as_str(), None),
        (kms.node_with(&world, "kms:rpc", attest).await, "00", Some("node measurement")),
        (kms.node_with(&world, "kms:rpc", |params, _| attest(params, b"another key")).await, &measurement, Some("is not bound")),
        (kms.node(&world, "kms:rpc").await, &measurement, Some("carries no evidence")),
        (kms.node_with(&world, "kms:rpc", expired).await, &measurement, Some("expired")),
        (Kms::new().node_with(&world, "kms:rpc", attest).await, &measurement, Some("invalid peer certificate")),
    ] {
        let mut command = Command::new(env!("CARGO_BIN_EXE_dstack-util"));
        command.args(["get-keys", "--patience-s", "0", "--device", &device, "--app-id", &"22".repeat(20), "-k", &node.url]);
        command.args(["--launch-ticket-file", "ticket", "--root-ca", "ca.pem", "--node-measurement", allowed, "--software-root"]);
        let output = command.arg(&nitro_root).current_dir(world.dir()).output().unwrap();
        let log = stderr_of(&output);
        assert!(output.status.success() == refusal.is_none() && log.contains(refusal.unwrap_or("")), "{refusal:?} in {log}");
        assert_eq!(*node.seen.tickets.lock().unwrap(), vec![TICKET; usize::from(refusal.is_none())]);
    }
}
