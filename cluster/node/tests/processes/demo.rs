//! Tests of the demos, and of the documented commands against the cluster of `--keep`.

use std::os::unix::fs::FileTypeExt as _;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use dstack_processes::{Binaries, ClusterError, ENDING, Process, process, until, value};

#[test]
fn the_demo_ends_clean_when_interrupted() {
    let examples = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../examples");
    let scratch = tempfile::tempdir().unwrap();
    let mut command = Command::new(Binaries::find().unwrap().path("dstack-emulator").unwrap());
    command.args(["demo", "--keep", "--examples"]).arg(&examples).env("TMPDIR", scratch.path());
    let mut demo = Process::spawn("demo", &command, &scratch.path().join("demo.log")).unwrap();
    let told = until("the demo to be ready", Duration::from_secs(300), || {
        demo.check_running()?;
        let told = demo.log_text();
        if told.contains("KMS_URLS=") && told.ends_with('\n') {
            Ok(told)
        } else {
            Err(ClusterError::Unexpected { from: "demo".to_owned(), got: told })
        }
    })
    .unwrap();
    for part in ["the same keys as before", "web-db opened it", "COMPOSE_NOT_ALLOWED", "got", "to do:"] {
        assert!(told.contains(part), "{part} is missing in:\n{told}");
    }
    assert_eq!(value(&told, "KMS_URLS").unwrap().split(',').filter(|url| url.starts_with("https://127.0.0.2:")).count(), 3);
    let socket = value(&told, "AGENT_SOCK").unwrap();
    assert!(std::fs::metadata(&socket).unwrap().file_type().is_socket());
    for (name, same_as) in [("DSTACK_SIMULATOR_ENDPOINT", "AGENT_SOCK"), ("TAPPD_SIMULATOR_ENDPOINT", "TAPPD_SOCK")] {
        assert_eq!(value(&told, name).unwrap(), value(&told, same_as).unwrap());
    }
    assert!(std::fs::metadata(value(&told, "TAPPD_SOCK").unwrap()).unwrap().file_type().is_socket());
    let dir = Path::new(&socket).parent().unwrap().to_owned();
    assert!(processes_naming(&dir) >= 5, "device, three nodes, agent");

    // What a person types next.
    let printed = ["KMS", "APP_ID", "AGENT_SOCK"].map(|name| (name, value(&told, name).unwrap()));
    dstack_fixtures::pages::follow("dstack-compat.md", "By hand", tempfile::tempdir().unwrap().path(), &printed);

    let certified = |names: &[&str]| {
        let body = serde_json::json!({ "subject": "web", "alt_names": names, "usage_server_auth": true }).to_string();
        process::run(Command::new("curl").args(["-sS", "--unix-socket", &socket, "-d", &body, "http://dstack/GetTlsKey?json"])).unwrap()
    };
    let answer: serde_json::Value = serde_json::from_str(&certified(&["127.0.0.1", "localhost"])).unwrap();
    let files = [0, 1, 2].map(|at| {
        let file = scratch.path().join(format!("{at}.pem"));
        std::fs::write(&file, answer["certificate_chain"][at].as_str().unwrap()).unwrap();
        file.display().to_string()
    });
    let names = ["verify", "-verify_ip", "127.0.0.1", "-verify_hostname", "localhost"];
    process::run(Command::new("openssl").args(names).args(["-CAfile", &files[2], "-untrusted", &files[1], &files[0]])).unwrap();
    assert!(certified(&["127.0.0.2"]).contains("is a node's"));

    let status = demo.terminate(ENDING).unwrap();
    assert!(status.success(), "{status}: {}", demo.log_text());
    assert_eq!(processes_naming(&dir), 0);
    assert!(!dir.exists(), "files are left in {}", dir.display());
}

#[test]
fn the_life_demo_ends_with_the_disk_key_of_its_first_day() {
    let examples = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../examples");
    let scratch = tempfile::tempdir().unwrap();
    let mut command = Command::new(Binaries::find().unwrap().path("dstack-testkit").unwrap());
    let told = process::run(command.args(["life", "--day-ms", "0", "--examples"]).arg(&examples).env("TMPDIR", scratch.path())).unwrap();
    let after = |part: &str| told.lines().filter_map(|line| Some(line.split_once(part)?.1)).collect::<Vec<_>>();
    assert!(matches!(after("its disk key: ")[..], [first, last] if first == last), "{told}");
    assert_eq!(after("a new share").len(), 3, "{told}");
    for period in ["  restarts and refresh", "  afterwards"] {
        let counts: Vec<u32> = after(period)[0].split_whitespace().map(|count| count.parse().unwrap()).collect();
        assert!(matches!(counts[..], [(1..), _, 0]), "{told}");
    }
    assert_eq!((processes_naming(scratch.path()), scratch.path().read_dir().unwrap().count()), (0, 0));
}

/// Processes whose command line names a directory.
pub(crate) fn processes_naming(dir: &Path) -> usize {
    let needle = dir.to_str().unwrap();
    let pids = std::fs::read_dir("/proc")
        .unwrap()
        .flatten()
        .filter(|entry| entry.file_name().to_string_lossy().bytes().all(|b| b.is_ascii_digit()));
    pids.filter(|pid| std::fs::read(pid.path().join("cmdline")).is_ok_and(|line| String::from_utf8_lossy(&line).contains(needle))).count()
}
