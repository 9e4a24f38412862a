//! The task pages of `docs/`, run from their files, and the configurations and exempt commands that any page shows.

use std::net::UdpSocket;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use dstack_attest::CollateralBundle;
use dstack_emulator::pccs::Pccs;
use dstack_emulator::{Host, Measured, SoftwareRoots};
use dstack_fixtures::pages;
use dstack_processes::{Binaries, Cluster, ClusterSpec, process};
use dstack_runtime::clock::{Clock as _, SystemClock};

#[test]
fn a_first_try_takes_one_command() {
    pages::follow_page("try.md", tempfile::tempdir().unwrap().path(), &[]);
}

#[test]
fn an_operator_does_every_task_in_a_cluster_made_by_hand() {
    let _turn = turn();
    pages::follow_pages(
        &[
            "test-cluster.md",
            "status.md",
            "configuration.md",
            "first-app.md",
            "changes.md",
            "refused.md",
            "agent.md",
            "authority.md",
            "collateral.md",
            "nodes.md",
        ],
        tempfile::tempdir().unwrap().path(),
        &[],
    );
}

/// The pages name their ports, so runs on one machine take turns.
pub(crate) fn turn() -> Option<UdpSocket> {
    let pause = |_: &std::io::Error| std::thread::sleep(std::time::Duration::from_secs(1));
    std::iter::repeat_with(|| UdpSocket::bind("127.0.0.1:7201").inspect_err(pause)).find_map(Result::ok)
}

/// Stands in for `ssh`. A machine is a folder, which takes the place of `/etc/dstack-kms`.
const SSH: &str = r#"#!/bin/sh
cd "$1" && . ./variables && shift
case "$*" in
    "dstack-util attest --hex") cat evidence;;
    "systemctl enable --now dstack-kms") dstack-kms --config node.toml > log 2>&1 & ;;
    *) exec sh -c "$(echo "$*" | sed 's|/etc/dstack-kms|.|g')";;
esac
"#;

const SCP: &str = r#"#!/bin/sh
exec cp "$1" "$2" "${3%:/etc/dstack-kms/}"
"#;

/// Puts the software root and the local collateral service in Intel's place, and loopback addresses in that of the names.
const EMULATED: &str = r#"#!/bin/sh
case "$1 $2" in
    "collateral first") set -- "$@" --software-root "$ROOT" --intel "$INTEL";;
    "evidence verify") set -- "$@" --software-root "$ROOT";;
    "cluster plan") sed -i -e "1i software_roots = ['$ROOT']" -e "$ADDRESSES" plan.toml;;
esac
exec "$DSTACK" "$@"
"#;

#[test]
fn a_cluster_forms_from_the_evidence_of_its_machines() {
    let mut cluster = Cluster::plan(&ClusterSpec::default()).unwrap();
    let dir = cluster.dir().join("operator");
    let [root, _] = cluster.device.roots();
    let roots = SoftwareRoots::load(root.parent().unwrap()).unwrap();
    let measured = Measured::executable(&std::fs::read(cluster.binaries.path("dstack-kms").unwrap()).unwrap());
    let packaged = std::fs::read_to_string(pages::folder().join("../packaging/node/node.toml")).unwrap();
    let mut addresses = String::new();
    for seat in 1..=3 {
        let (machine, name) = (dir.join(format!("kms-{seat}")), cluster.node(seat).name());
        let evidence = Host::tdx(&name, &roots).unwrap().evidence(&measured, &[0; 64], SystemClock::new().now()).unwrap();
        let (device, listen, admin) = (cluster.device.text(&name), cluster.node(seat).address, cluster.node(seat).admin);
        let keys = [format!("DEVICE={device}"), format!("LISTEN={listen}"), format!("ADMIN_LISTEN={admin}"), "DATA_DIR=data".to_owned()];
        std::fs::create_dir_all(&machine).unwrap();
        std::fs::write(machine.join("evidence"), hex::encode(evidence)).unwrap();
        std::fs::write(machine.join("variables"), keys.map(|key| format!("export DSTACK_KMS__NODE__{key}\n")).concat()).unwrap();
        std::fs::write(machine.join("node.toml"), packaged.replace("/etc/dstack-kms", ".")).unwrap();
        addresses += &format!("s/kms-{seat}:7001/{listen}/;");
    }
    for (name, script) in [("ssh", SSH), ("scp", SCP), ("dstack", EMULATED)] {
        std::fs::write(dir.join(name), script).unwrap();
        std::fs::set_permissions(dir.join(name), std::fs::Permissions::from_mode(0o700)).unwrap();
    }
    let intel = Pccs::start(0).unwrap();
    intel.serve(&CollateralBundle::parse(&std::fs::read(cluster.device.collateral()).unwrap()).unwrap());
    let path = std::env::var_os("PATH").unwrap();
    let variables = [
        ("PATH", format!("{}:{}:{}", dir.display(), cluster.binaries.folder().display(), path.display())),
        ("DSTACK", cluster.binaries.path("dstack").unwrap().display().to_string()),
        ("ROOT", root.display().to_string()),
        ("INTEL", intel.url()),
        ("ADDRESSES", addresses),
    ];
    pages::follow_page("forming.md", &dir, &variables);
}

/// A block may be a part of a file. The environment supplies the keys that a node requires, and replaces the paths of other machines.
#[test]
fn the_programs_accept_every_configuration_shown() {
    let cluster = Cluster::plan(&ClusterSpec::default()).unwrap();
    let (file, genesis) = (cluster.dir().join("shown.toml"), cluster.genesis());
    let check = |text: &str| {
        let mut command;
        if text.contains("app_compose") {
            let compose = cluster.dir().join("app-compose.json");
            std::fs::write(&compose, format!(r#"{{"dstack_kms":{{"cluster_id":"{}","pk_prf":"{BASE_POINT}"}}}}"#, cluster.cluster_id))
                .unwrap();
            command = Command::new(cluster.binaries.path("dstack-agent").unwrap());
            command.env("DSTACK_AGENT__APP_COMPOSE", compose).env("DSTACK_AGENT__TRUST__COLLATERAL", cluster.device.collateral());
        } else {
            command = Command::new(cluster.binaries.path("dstack-kms").unwrap());
            command
                .env("DSTACK_KMS__CLUSTER__GENESIS", genesis.join("genesis.bin"))
                .env("DSTACK_KMS_ADMIN_TOKEN", "a-token-for-this-test-only");
            let (device, mut keys) = (cluster.device.text("node-1"), NODE_KEYS.to_vec());
            keys.push(("NODE__DEVICE", &device));
            keys.extend(DSTACK_KEYS.into_iter().filter(|_| text.contains("[dstack")));
            command.envs(keys.iter().map(|(key, value)| (format!("DSTACK_KMS__{key}"), value)));
        }
        std::fs::write(&file, text).unwrap();
        process::run(command.arg("--check-config").arg("--config").arg(&file))
    };
    assert!(check("[node]\nno_such_key = 1").is_err());
    // The style guide shows Cargo's files.
    for (page, text) in blocks("toml").into_iter().filter(|(page, _)| !page.ends_with("style.md")) {
        check(&text).unwrap_or_else(|error| panic!("{}:\n{text}\n{error}", page.display()));
    }
}

const NODE_KEYS: [(&str, &str); 4] =
    [("NODE__SEAT", "1"), ("NODE__DATA_DIR", "data"), ("NODE__LISTEN", "0.0.0.0:7001"), ("NODE__ADMIN_LISTEN", "127.0.0.1:7101")];
const DSTACK_KEYS: [(&str, &str); 2] = [("DSTACK__LISTEN", "0.0.0.0:8000"), ("DSTACK__HOSTS", "['kms-1.example.com']")];
/// The generator of ristretto255, as any public key.
const BASE_POINT: &str = "e2f2ae0a6abc4e71a884a961c500515f58e30b6aa582dd8db6a65945e08d2d76";

/// `--help` at the end of a line ends the program once its parser has accepted all that came before. A missing argument goes unnoticed.
#[test]
fn the_commands_that_need_a_tee_have_arguments_that_exist() {
    let [util, kms] = ["dstack-util", "dstack-kms"].map(|name| Binaries::find().unwrap().path(name).unwrap());
    let parse = |text: &str| {
        let programs = r#"dstack-util() { "$UTIL" "$@" --help; }; dstack-kms() { "$KMS" "$@" --help; }; systemctl() { :; }"#;
        let script = format!("{programs}\n{text}");
        process::run(Command::new("bash").args(["-euc", &script]).env("UTIL", &util).env("KMS", &kms).env("APP", "ab".repeat(20)))
    };
    assert!(parse("dstack-util setup --no-such-flag").is_err());
    for (page, text) in blocks("sh needs-tee") {
        parse(&text).unwrap_or_else(|error| panic!("{}:\n{text}\n{error}", page.display()));
    }
}

/// The blocks of a kind in all pages; there is at least one.
fn blocks(kind: &str) -> Vec<(PathBuf, String)> {
    fn below(path: &Path) -> Vec<PathBuf> {
        path.read_dir().map_or_else(|_| vec![path.to_owned()], |entries| entries.flat_map(|entry| below(&entry.unwrap().path())).collect())
    }
    let mut found = Vec::new();
    for page in below(&pages::folder()).into_iter().filter(|file| file.extension().is_some_and(|end| end == "md")) {
        let blocks = pages::blocks(&std::fs::read_to_string(&page).unwrap());
        found.extend(blocks.into_iter().filter(|block| block.kind == kind).map(|block| (page.clone(), block.text)));
    }
    assert!(!found.is_empty(), "no block `{kind}`");
    found
}
