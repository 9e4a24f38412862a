//! Sealed files from their owner to a guest, with the real `age` (docs/spec/sealed-files.md).

use std::fs;
use std::path::Path;
use std::process::Command;

use dstack_processes::process::{outcome, run};
use dstack_processes::{Agent, AgentSpec, App, Cluster, MachineKind, value};
use dstack_protocol::RefusalCode;
use dstack_protocol::file::{Label, WrappedKey};
use dstack_protocol::release::KeyRequest;
use dstack_traffic::sealed::{SealedFile, label};
use dstack_traffic::system_now;
use hex::FromHex as _;

use crate::dstack::soon;
use crate::workload::{Workload, compose_file, registered, runtime};

fn agent_of(cluster: &Cluster, app: &App) -> Agent {
    Agent::start(cluster, &AgentSpec { machine: "web", device: None, app, app_id: None, instance_seed: None, name: &app.name }).unwrap()
}

/// The message of a command that ends with the status of a refusal, and leaves no output.
#[track_caller]
fn refused(command: &mut Command, output: &Path) -> String {
    let (status, _, error) = outcome(command).unwrap();
    assert!(status.code() == Some(3) && !output.exists(), "{status}: {error}");
    error
}

pub(crate) fn a_file_from_age_opens_in_two_apps_and_its_owner_finds_the_openings(cluster: &mut Cluster) {
    let [first, second, third] = ["first", "second", "third"].map(|name| registered(cluster, name, MachineKind::Tdx));
    let (dir, owner) = (cluster.dir(), &cluster.operators[0].key);
    let dstack = |words: &[&str]| run(cluster.dstack().unwrap().args(words).env("DSTACK_GENESIS", cluster.genesis()).current_dir(dir));

    // Several chunks of age, and a part of one.
    let weights = Vec::from_iter((0..200_000_u32).map(|number| number.to_le_bytes()[1]));
    fs::write(dir.join("weights"), &weights).unwrap();
    let recipients = run(&mut cluster.secret("recipient", "weights", &format!("{},{}", first.app_id, second.app_id)).unwrap()).unwrap();
    fs::write(dir.join("to.txt"), recipients).unwrap();
    let mut age = Command::new("sh");
    age.args(["-c", "PATH=$0:$PATH age -R to.txt -o weights.age weights"]).arg(cluster.binaries.folder());
    run(age.current_dir(dir)).unwrap();
    dstack(&["secret", "sign", "weights.age", "--key", owner.to_str().unwrap()]).unwrap();
    let shown = dstack(&["secret", "inspect", "weights.age"]).unwrap();
    assert_eq!([&first.app_id, &second.app_id, &third.app_id].map(|id| shown.contains(id)), [true, true, false], "{shown}");
    assert_eq!(value(&shown, "signature").unwrap(), "valid");

    for app in [&first, &second] {
        let output = dir.join(format!("{}.opened", app.name));
        run(&mut cluster.open(&agent_of(cluster, app), "weights", &output).unwrap()).unwrap();
        assert!(fs::read(output).unwrap() == weights);
    }
    let output = dir.join("third.opened");
    let error = refused(&mut cluster.open(&agent_of(cluster, &third), "weights", &output).unwrap(), &output);
    assert!(error.contains("`weights`: expected one recipient for app"), "{error}");

    let openings = soon("both records", || {
        dstack(&["audit", "archive", "--archive", "openings"]).map_err(|error| error.to_string())?;
        let listed = dstack(&["secret", "openings", "weights.age", "--archive", "openings"]).unwrap();
        if value(&listed, "openings").unwrap() == "2" { Ok(listed) } else { Err(listed) }
    });
    assert!(openings.contains(&first.app_id) && openings.contains(&second.app_id), "{openings}");

    // The earlier chunks decrypt, and still no output appears.
    let sealed = fs::read(dir.join("weights.age")).unwrap();
    fs::write(dir.join("weights.age"), &sealed[..sealed.len() - 1]).unwrap();
    refused(&mut cluster.open(&agent_of(cluster, &first), "weights", &output).unwrap(), &output);
}

pub(crate) fn a_rotation_shuts_out_the_older_file(cluster: &mut Cluster) {
    let app = registered(cluster, "rotating", MachineKind::Tdx);
    let (dir, agent) = (cluster.dir(), agent_of(cluster, &app));
    let (plain, output) = (dir.join("token"), dir.join("token.opened"));
    let seal = |version: &str| {
        fs::write(&plain, format!("value {version}")).unwrap();
        run(cluster.secret("seal", "token", &app.app_id).unwrap().args(["--version", version, "--in"]).arg(&plain))
    };
    seal("2").unwrap();
    cluster.apply(cluster.proposal(&["secret", "require"]).unwrap().arg(dir.join("token.age"))).unwrap();
    // A later policy of the app keeps the minimum.
    assert_eq!(cluster.register(&app, &[&app.compose_hash, &"ff".repeat(32)]).unwrap(), "applied");
    cluster.wait_for_equal_apps().unwrap();

    // No slip replaces the file by an older one, by another app's, or by a wrapping of itself.
    let seal_for = |app_id: &str, input| run(cluster.secret("seal", "token", app_id).unwrap().args(["--in", input]));
    assert!(seal("1").is_err() && seal_for(&"ab".repeat(20), "token").is_err() && seal_for(&app.app_id, "token.age").is_err());

    fs::remove_file(dir.join("token.age")).unwrap();
    seal("1").unwrap();
    let error = refused(&mut cluster.open(&agent, "token", &output).unwrap(), &output);
    assert!(error.contains("`token`") && error.contains("FILE_TOO_OLD"), "{error}");
    seal("2").unwrap();
    assert!(run(&mut cluster.open(&agent, "token", &plain).unwrap()).unwrap_err().to_string().contains("its content would be lost"));
    run(&mut cluster.open(&agent, "token", &output).unwrap()).unwrap();
    assert_eq!(fs::read_to_string(&output).unwrap(), "value 2");
}

pub(crate) fn a_label_binds_whatever_the_operators_allow(cluster: &mut Cluster) {
    let (app, urls) = (registered(cluster, "reviewed", MachineKind::Tdx), cluster.kms_urls());
    let other = cluster.measure("unreviewed", &compose_file(cluster.dir(), "unreviewed", "alpine:3"), MachineKind::Tdx).unwrap();
    assert_eq!(cluster.register(&app, &[&app.compose_hash, &other.compose_hash]).unwrap(), "applied");
    cluster.wait_for_equal_apps().unwrap();

    let guest = Workload::boot(cluster, "web", &app);
    let any = label(cluster.pin().unwrap(), guest.app_id);
    let compose_hashes = vec![<[u8; 32]>::from_hex(&app.compose_hash).unwrap()];
    let named = Label { compose_hashes, os_images: vec![dstack_emulator::guest_image()], ..any.clone() };
    let now_s = system_now().0 / 1000;
    for (label, expected) in [
        (named.clone(), None),
        (Label { os_images: vec![[9; 32]], ..named.clone() }, Some(RefusalCode::FileOtherCode)),
        (Label { os_images: Vec::new(), ..named.clone() }, Some(RefusalCode::FileOtherCode)),
        (Label { not_after_s: Some(now_s + 3600), ..any.clone() }, None),
        (Label { not_after_s: Some(now_s - 3600), ..any.clone() }, Some(RefusalCode::FileExpired)),
        (Label { pk_enc: guest.pin.pk_prf, ..any.clone() }, Some(RefusalCode::FileOtherRoot)),
    ] {
        assert_eq!(SealedFile::new(&label).refusal(&guest, &urls), expected, "{label:?}");
    }

    let guest = Workload::boot_document(cluster, "web", &fs::read(&other.compose).unwrap(), &app.app_id);
    assert_eq!(SealedFile::new(&any).refusal(&guest, &urls), None);
    let file = SealedFile::new(&named);
    assert_eq!(file.refusal(&guest, &urls), Some(RefusalCode::FileOtherCode));

    // Another app presents the wrapped key as it is, and under a label of its own.
    let thief = Workload::boot(cluster, "web", &registered(cluster, "thief", MachineKind::Tdx));
    let relabelled = WrappedKey { label: Label { app_id: thief.app_id, ..any }, ..file.wrapped.clone() };
    runtime().block_on(async {
        let session = thief.session(cluster.node(1).address).await;
        for (wrapped, expected) in [(&file.wrapped, RefusalCode::FileOtherCode), (&relabelled, RefusalCode::FileInvalid)] {
            let mut request = session.request();
            request.key_requests = vec![KeyRequest::for_file(wrapped)];
            assert_eq!(session.ask(&session.signed(request)).await.err().map(|refusal| refusal.code), Some(expected));
        }
    });
    assert_eq!(cluster.revoke(&thief.app_id.to_string()).unwrap(), "applied");
    assert_eq!(SealedFile::new(&relabelled.label).refusal(&thief, &urls), Some(RefusalCode::AppRevoked));
}

/// The pair in dstack's own format: the key comes from the dstack listener, and from the file that the boot has left.
pub(crate) fn encrypt_and_decrypt_work_under_the_env_key(cluster: &mut Cluster) {
    let app = registered(cluster, "streams", MachineKind::Tdx);
    cluster.wait_for_env_keys().unwrap();
    let keys = cluster.fetch_keys("web", &app, "streams").unwrap().path;
    let pin: serde_json::Value = serde_json::from_slice(&fs::read(cluster.pin().unwrap()).unwrap()).unwrap();
    let (dir, url) = (cluster.dir(), cluster.dstack_urls().remove(0));
    let util = |words: &[&str]| run(Command::new(cluster.binaries.path("dstack-util").unwrap()).args(words).current_dir(dir));
    let encrypt = |key| util(&["encrypt", "--kms-url", &url, "--app-id", &app.app_id, "--kms-pubkey", key, "-i", "plain", "-o", "stream"]);

    fs::write(dir.join("plain"), "a text").unwrap();
    soon("the signed key", || encrypt(pin["id_pub"].as_str().unwrap()).map_err(|error| error.to_string()));
    assert_eq!(util(&["decrypt", "-i", "stream", "--app-keys", keys.to_str().unwrap()]).unwrap(), "a text");
    let generator = "0279be667ef9dcbbac55a06295ce870b07029bfcdb2dce28d959f2815b16f81798";
    assert!(encrypt(generator).unwrap_err().to_string().contains("--kms-pubkey has not signed"));
}
