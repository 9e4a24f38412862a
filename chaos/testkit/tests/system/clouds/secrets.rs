//! The secrets of a compose project, in an enclave in QEMU and on the path for dstack's OS.

use std::fs;
use std::path::Path;
use std::process::Command;

use dstack_fixtures::pages;
use dstack_processes::process::{outcome, run};
use dstack_processes::{Agent, AgentSpec, App, Cluster, ClusterSpec, MachineKind, value};

use super::enclave::{console, dstack};
use super::sh;

const COMPOSE: &str = r#"
services:
  api:
    image: sample:1
    env_file: api.env
    environment: {TOKEN: "Bearer ${TOKEN}"}
    secrets: [db-password]
    command: [sh, -c, 'echo "has=$$(echo "$$TOKEN $$REGION $$(cat /run/secrets/db-password)" | tr a-z A-Z)"']
  neighbour:
    image: sample:1
    depends_on: {api: {condition: service_completed_successfully}}
    command: [sh, -c, 'echo "sees=[$$TOKEN$$REGION$$(ls /run/secrets 2> /dev/null)]"']
secrets:
  db-password: {file: ./db-password}
"#;
/// Every value has the word `hidden`, so that one search finds them all. The service prints them in capitals.
const PROJECT: &str = "echo \"TOKEN='hidden \\$one'\" > .env; echo UNUSED=hidden >> .env; echo REGION=hidden-two > api.env
                       printf hidden-three > db-password";

/// What dstack's OS does with the shared disk in `$0`: it copies the files, and reads the script into its shell. `$1` is the agent.
const DSTACK_OS: &str = r#"mount -t tmpfs none /run; ln -s "$1" /run/dstack.sock
rm -rf guest; mkdir -p guest/.host-shared; mcopy -i "$0" ::app-compose.json ::.user-config guest/.host-shared; cd guest
eval "$HOST"
source <(jq -r .pre_launch_script .host-shared/app-compose.json)
cat .env api.env db-password"#;

#[test]
fn the_page_gives_an_enclave_its_secrets() {
    if super::kit().is_some() && super::has(&["age"]) {
        pages::follow_page("secrets.md", tempfile::tempdir().unwrap().path(), &[]);
    }
}

#[test]
fn one_project_has_its_secrets_on_both_targets_or_does_not_start() {
    let Some(kit) = super::kit() else { return };
    let cluster = Cluster::start(&ClusterSpec::default()).unwrap();
    let (dir, owner) = (cluster.dir(), cluster.operators[0].key.display().to_string());
    fs::write(dir.join("shop.yml"), COMPOSE).unwrap();
    sh(dir, PROJECT);
    run(Command::new(env!("CARGO_BIN_EXE_dstack-testkit")).args(["samples", "--dir", "samples"]).current_dir(dir)).unwrap();
    run(&mut dstack(&cluster, "app lock shop.yml --images samples/images")).unwrap();
    let build = "build shop.yml --name shop --pin pin.json --target nitro,gcp --images samples/images --os samples/os.tar.gz \
                 --project my-project --dstack-node kms:1";
    let refusal = run(&mut dstack(&cluster, &format!("{build} --key {owner}"))).unwrap_err().to_string();
    assert!(refusal.contains("services.api: on Google Cloud, Docker would store its sealed variables"), "{refusal}");
    let build = format!("{build} --allow-variables-on-disk");
    let built = run(&mut dstack(&cluster, &format!("{build} --key {owner}"))).unwrap();
    sh(dir, "! grep -rlE 'hidden( .one|-two|-three)' dist");

    // An operator checks the build with the names of the variables, and without any value.
    sh(dir, "echo TOKEN= > .env; echo REGION= > api.env; rm db-password");
    run(&mut dstack(&cluster, &format!("{build} --signer {} --check dist", cluster.operators[0].public_key))).unwrap();

    cluster.apply(cluster.policy("propose").unwrap().arg("--file").arg(dir.join("dist/policy.toml"))).unwrap();
    let text = console(&cluster, &kit, "dist", "neighbour | sees", "");
    assert!(text.contains("api | has=BEARER HIDDEN $ONE HIDDEN-TWO HIDDEN-THREE\n") && text.contains("sees=[]"), "{text}");
    assert!(!text.contains("hidden"), "{text}");
    sh(dir, "cp -r dist swapped; cd swapped/cluster; cp env.age db-password.age; cp env.age.sig db-password.age.sig");
    let text = console(&cluster, &kit, "swapped", "api | ", "");
    assert!(text.contains("the secret `db-password`") && text.contains("were swapped") && !text.contains("api | "), "{text}");

    // The emulated guest has another OS than the sample, so it needs a policy of its own.
    let [app_id, compose_hash] = ["app_id", "compose_hash"].map(|name| value(&built, name).unwrap());
    let app = App { compose: dir.join("dist/app-compose.json"), compose_hash, app_id, kind: MachineKind::Tdx, name: "shop".to_owned() };
    assert_eq!(cluster.register(&app, &[&app.compose_hash]).unwrap(), "applied");
    let spec = AgentSpec { machine: "web", device: None, app: &app, app_id: None, instance_seed: None, name: "agent" };
    let agent = Agent::start(&cluster, &spec).unwrap();
    the_script_opens_only_what_the_owner_sealed_last(&cluster, agent.socket(), &owner);
}

fn the_script_opens_only_what_the_owner_sealed_last(cluster: &Cluster, agent: &Path, owner: &str) {
    let dir = cluster.dir();
    let boot = |disk: &str, host: &str| {
        let mut command = Command::new("unshare");
        command.args(["-rm", "bash", "-ec", DSTACK_OS, disk]).arg(agent).env("HOST", host).current_dir(dir);
        let (status, output, error) = outcome(&mut command).unwrap();
        if status.success() { Ok(output) } else { Err(error) }
    };
    let changed = |filter: &str| {
        let host = format!("jq '.dstack_kms_files |= ({filter})' .host-shared/.user-config > new; mv new .host-shared/.user-config");
        boot("dist/gcp/shared.raw", &host).unwrap_err()
    };
    assert_eq!(boot("dist/gcp/shared.raw", "").unwrap(), "TOKEN=\"hidden \\$one\"\nREGION=\"hidden-two\"\nhidden-three");
    for (filter, expected) in [
        (r#"del(.["api.env.age"])"#, "the secret `api.env`: the host has not supplied it"),
        (r#".["env.age.sig"] = .["api.env.age.sig"]"#, "the secret `env`: its signature is forged"),
        (r#".["dstack-util.gz"] = "H4sIAAAAAAAAAwMAAAAAAAAAAAA=""#, "another dstack-util than the measured one"),
    ] {
        let error = changed(filter);
        assert!(error.contains(expected), "{error}");
    }

    sh(dir, "cp dist/gcp/shared.raw old.raw; cp dist/identity.json old.json; printf new > new");
    let rotate = format!("secret seal db-password --dist dist --key {owner} --in new");
    run(&mut dstack(cluster, &rotate)).unwrap();
    cluster.apply(cluster.proposal(&["secret", "require"]).unwrap().arg(dir.join("dist/cluster/db-password.age"))).unwrap();
    cluster.wait_for_equal_apps().unwrap();
    sh(dir, "cmp old.json dist/identity.json");
    assert!(boot("dist/gcp/shared.raw", "").unwrap().ends_with("\nnew"));
    let error = boot("old.raw", "").unwrap_err();
    assert!(error.contains("the secret `db-password`") && error.contains("FILE_TOO_OLD"), "{error}");
    super::google::a_rotation_replaces_only_the_shared_disk(dir);
}
