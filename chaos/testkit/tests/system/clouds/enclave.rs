//! From a compose file to an enclave that gets its keys from three nodes, and answers on a published port.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpListener;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use dstack_emulator::SoftwareRoots;
use dstack_fixtures::pages;
use dstack_processes::process::{outcome, run};
use dstack_processes::{Cluster, ClusterError, ClusterSpec, SmallDisk, free_port, until, value};
use dstack_qemu::{Kit, Running};

use super::{is_installed, sh};

const BOOT: Duration = Duration::from_secs(240);
/// The scripts of `docs/test-cluster.md`.
const SCRIPTS: &str = "sed -n '/^cat > start/,/^chmod/p' \"$DOCS/test-cluster.md\" | sh";

/// `probe` reports what a service sees. `flaky` fails once, and `slow` becomes healthy late.
const PROBE: &str = r#"
x-dstack: {egress: ["127.0.0.1:ALLOWED"]}
services:
  flaky:
    image: sample:1
    restart: on-failure:3
    command: [sh, -c, 'echo run >> /runs; [ $$(wc -l < /runs) = 2 ] &&
              curl -sf --unix-socket /var/run/dstack/dstack.sock http://agent/GetKey?path=shop | cut -d, -f1 | sha256sum > /srv/key']
    volumes: [/var/run/dstack:/var/run/dstack, shared:/srv]
  slow:
    image: sample:1
    ports: ["PUBLISHED:81"]
    command:
      - sh
      - -c
      - |
        mkdir /tmp/cgi-bin; printf '#!/bin/sh\necho; echo client=$$REMOTE_ADDR' > /tmp/cgi-bin/who; chmod +x /tmp/cgi-bin/who
        sleep 2; echo ready > /tmp/index.html; exec httpd -f -p 81 -h /tmp
    healthcheck: {test: "wget -q -O- http://localhost:81/"}
  probe:
    image: sample:1
    user: app
    read_only: true
    tmpfs: [/tmp]
    working_dir: /srv
    environment: {GREETING: "${UNSET:-hello}"}
    volumes: [shared:/srv]
    depends_on: {flaky: {condition: service_completed_successfully}, slow: {condition: service_healthy}}
    command:
      - sh
      - -c
      - |
        echo "key=$$(cat key)" > /dev/stdout
        echo "identity=$$$$ $$(id -u) $$(hostname) $$GREETING"
        echo "neighbour=$$(wget -q -O- http://slow:81/)"
        for path in /dev/nsm /var/run/dstack.sock /old /../dstack /init; do [ -e $$path ] && echo "sees=$$path"; done
        touch /tmp/x /data/x && grep ' / ' /proc/mounts | grep -q ' ro' && echo read_only=yes
        for port in ALLOWED NODE; do echo "egress=$$(NO_PROXY= no_proxy= curl -s -w '%{http_connect}' -p -x $$HTTPS_PROXY http://127.0.0.1:$$port/)"; done
        echo done=yes
volumes: {shared: {x-dstack: {volatile: true}}}
"#;

#[test]
fn a_compose_file_becomes_an_enclave_with_keys() {
    let Some(kit) = super::kit() else { return };
    let mut cluster = Cluster::start(&ClusterSpec { guests: Vec::new(), approvals: 2, ..ClusterSpec::default() }).unwrap();
    let dir = cluster.dir().to_owned();
    for (name, operator) in ["alice.key", "bob.key"].into_iter().zip(&cluster.operators) {
        fs::copy(&operator.key, dir.join(name)).unwrap();
    }
    sh(&dir, &SCRIPTS.replace("$DOCS", &pages::folder().to_string_lossy()));
    // The page is for the cluster of that page, which this one stands in for.
    assert!(pages::read("test-cluster.md").contains("\"roots/nitro-root.der\"]"));
    pages::follow_page("clouds.md", &dir, &[("DSTACK_GENESIS", cluster.genesis().display().to_string())]);

    let node = cluster.node(1).address.port();
    a_build_does_not_depend_on_its_surroundings(&cluster);
    only_a_sealed_environment_goes_onto_the_disk(&cluster);
    a_changed_byte_is_refused(&cluster, &kit);
    services_run_as_the_file_says(&cluster, &kit, node);
    if is_installed("systemd-analyze") {
        // It would complain of programs and units that only a parent has.
        let local = "sed -E 's,/usr/bin/(nitro-cli|dstack-util),/bin/true,; /^Requires=/d'";
        let verify = format!("mkdir units; for unit in dist/nitro/*.service; do {local} $unit > units/${{unit##*/}}; done");
        assert_eq!(sh(&dir, &format!("{verify}; systemd-analyze verify units/* 2>&1 | grep dstack- || true")), "");
    }
    let line =
        sh(&dir, "sh -n dist/nitro/up.sh; sh -n dist/nitro/down.sh; sed -n 's,^ExecStart=[^ ]*,,p' dist/nitro/dstack-forward.service");
    run(Command::new(cluster.binaries.path("dstack-util").unwrap()).args(line.split_whitespace()).arg("--help")).unwrap();
}

pub(super) fn dstack(cluster: &Cluster, words: &str) -> Command {
    let mut command = cluster.dstack().unwrap();
    command.args(words.split(' ')).env("DSTACK_GENESIS", cluster.genesis()).current_dir(cluster.dir());
    command
}

fn a_build_does_not_depend_on_its_surroundings(cluster: &Cluster) {
    let (dir, program) = (cluster.dir(), cluster.binaries.path("dstack").unwrap());
    let later = if is_installed("faketime") { "faketime '+3 days'" } else { "" };
    let build = format!(
        "{} build ../shop.yml --name shop --pin ../pin.json --genesis {} --target gcp,nitro --images copies --os ../samples/os.tar.gz \
         --project my-project --dstack-node 127.0.0.1:7221",
        program.display(),
        cluster.genesis().display()
    );
    // The image comes from an archive this time, as `docker save` writes it.
    let script = "mkdir -p elsewhere/copies; cd elsewhere; tar -C ../samples/images/sample -cf copies/any.tar .; umask 077";
    sh(dir, &format!("{script}; TZ=Asia/Tokyo LC_ALL=tr_TR.UTF-8 USER=other UNSET=x {later} {build}; diff -r dist ../dist"));

    let forge =
        "cd elsewhere; echo 'allow_legacy = true' >> dist/policy.toml; ln -sf /etc/passwd dist/cluster/roster.bin; : > dist/nitro/x";
    let error = sh(dir, &format!("{forge}; sed -i s/my-project/theirs/ dist/identity.json; ! {build} --check dist 2>&1"));
    assert!(error.contains("settings.gcp.project: theirs \"theirs\", ours \"my-project\""), "{error}");
    assert!(error.contains("this build differs in cluster/roster.bin, policy.toml, identity.json, nitro/x\n"), "{error}");

    if SmallDisk::possible() {
        fs::create_dir(dir.join("small")).unwrap();
        let _disk = SmallDisk::mount(&dir.join("small"), 16).unwrap();
        let build = "build shop.yml --name shop --pin pin.json --target nitro --images samples/images --out small/dist";
        let (status, _, error) = outcome(&mut dstack(cluster, build)).unwrap();
        assert!(status.code() == Some(3) && error.contains("No space left on device"), "{error}");
        assert_eq!(sh(dir, "ls -A small/dist"), "");
    }
}

fn only_a_sealed_environment_goes_onto_the_disk(cluster: &Cluster) {
    let (app, id) = ("shop.yml --name shop --pin pin.json --allowed-env TOKEN", app_id(cluster));
    fs::write(cluster.dir().join("plain.env"), "TOKEN=secret\n").unwrap();
    run(&mut dstack(cluster, &format!("app measure {app}"))).unwrap();
    run(&mut dstack(cluster, &format!("env seal {id} --pin pin.json --env-file plain.env"))).unwrap();
    let build =
        format!("build {app} --app-id {id} --target gcp --os samples/os.tar.gz --project my-project --dstack-node kms:1 --out sealed");
    let (_, _, error) = outcome(&mut dstack(cluster, &format!("{build} --sealed-env plain.env"))).unwrap();
    assert!(error.starts_with("error: plain.env is no sealed environment"), "{error}");
    run(&mut dstack(cluster, &format!("{build} --sealed-env .sealed-env"))).unwrap();
    sh(cluster.dir(), "for file in .sealed-env app-compose.json; do mtype -i sealed/gcp/shared.raw ::$file | cmp - $file; done");
}

/// The id of the page's app.
fn app_id(cluster: &Cluster) -> String {
    sh(cluster.dir(), "grep ^app_id dist/policy.toml | cut -d '\"' -f 2").trim().to_owned()
}

/// Builds a later version of the page's app. Returns its image hash.
fn build_version(cluster: &Cluster, name: &str) -> String {
    let words = format!(
        "build {name}.yml --name shop --pin pin.json --target nitro --images samples/images --out {name} --app-id {}",
        app_id(cluster)
    );
    value(&run(&mut dstack(cluster, &words)).unwrap(), "nitro_image_hash").unwrap()
}

/// Boots a build until its console has `last`, or the enclave has ended. Returns the console, and then the output of `script`.
pub(super) fn console(cluster: &Cluster, kit: &Kit, name: &str, last: &str, script: &str) -> String {
    let (host, dir) =
        (SoftwareRoots::load(&cluster.dir().join("roots")).unwrap().enclave_host("qemu").unwrap(), tempfile::tempdir().unwrap());
    let forwarder = cluster.binaries.path("dstack-util").unwrap();
    let mut running = Running::of_build(kit, &forwarder, &cluster.dir().join(name), &host, dir.path()).unwrap();
    until("the enclave", BOOT, || {
        let (has_ended, text) = (running.machine.ended().is_some(), running.machine.log_text().replace('\r', ""));
        if has_ended || text.contains(last) { Ok(text) } else { Err(ClusterError::Unexpected { from: "enclave".to_owned(), got: text }) }
    })
    .unwrap()
        + &sh(cluster.dir(), script)
}

fn a_changed_byte_is_refused(cluster: &Cluster, kit: &Kit) {
    sh(cluster.dir(), &format!("sed 's/path=shop/path=shoq/; s/7280/{}/' shop.yml > changed.yml", free_port().unwrap()));
    let forgetful = "build changed.yml --name shop --pin pin.json --target nitro --images samples/images";
    assert!(outcome(&mut dstack(cluster, forgetful)).unwrap().2.contains("would be a new app with other keys"));
    let hash = build_version(cluster, "changed");
    let console = console(cluster, kit, "changed", " started", "");
    for part in ["COMPOSE_NOT_ALLOWED", &hash, "the enclave ends: the agent got no keys"] {
        assert!(console.contains(part), "no {part} in {console}");
    }
}

fn services_run_as_the_file_says(cluster: &Cluster, kit: &Kit, node_port: u16) {
    let (dir, server) = (cluster.dir(), TcpListener::bind("127.0.0.1:0").unwrap());
    let compose = PROBE.replace("ALLOWED", &server.local_addr().unwrap().port().to_string()).replace("NODE", &node_port.to_string());
    let published = free_port().unwrap();
    let compose = compose.replace("PUBLISHED", &published.to_string());
    std::thread::spawn(move || {
        let (mut stream, _) = server.accept()?;
        stream.read(&mut [0; 1024]).and_then(|_| stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 8\r\n\r\noutside "))?;
        stream.read(&mut [0])
    });
    fs::write(dir.join("probe.yml"), compose).unwrap();
    run(&mut dstack(cluster, "app lock probe.yml --images samples/images")).unwrap();
    build_version(cluster, "probe");
    cluster.apply(cluster.policy("propose").unwrap().arg("--file").arg(dir.join("probe/policy.toml"))).unwrap();

    let console = console(cluster, kit, "probe", "probe | done=yes", &format!("curl -sm 60 http://127.0.0.1:{published}/cgi-bin/who"));
    assert!(console.contains("client=") && console.contains("192.0.2.1"), "an outsider must not look local: {console}");
    let facts: Vec<&str> = console.lines().filter_map(|line| line.strip_prefix("probe | ")).collect();
    let key = format!("key={}", read(&dir.join("fingerprint.txt")));
    // The parent would carry a connection to the node. The enclave's own list has only the other target.
    let expected =
        [&key, "identity=1 1000 probe hello", "neighbour=ready", "read_only=yes", "egress=outside 200", "egress=403", "done=yes"];
    assert_eq!(facts, expected, "{console}");
}

fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap().trim().to_owned()
}
