//! Robustness against operational accidents: signals, an unread log, a directory at the socket's path.
//!
//! The agent keeps running, or fails at once with advice.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::net::UnixStream;
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use dstack_processes::free_port;
use serde_json::json;

use crate::local::{Local, exchange};
use crate::{ANY_ANSWER, Running};

fn signal(child: &Child, name: &str) {
    assert!(Command::new("kill").args([&format!("-{name}"), &child.id().to_string()]).status().unwrap().success());
}

/// Ends the agent by SIGTERM without reading what it logs.
fn ends_in_order(mut running: Running) {
    let mut child = running.0.take().unwrap();
    signal(&child, "TERM");
    let began = Instant::now();
    loop {
        if let Some(status) = child.try_wait().unwrap() {
            assert!(status.success(), "{status}");
            return;
        }
        if began.elapsed() > ANY_ANSWER {
            let _ = child.kill();
            let _ = child.wait();
            panic!("SIGTERM does not end the agent");
        }
        std::thread::sleep(Duration::from_millis(20));
    }
}

#[test]
fn signals_of_terminals_and_log_rotation_end_nothing() {
    let local = Local::new(true);
    let agent = local.start(&Local::compose(&json!({})));
    for name in ["HUP", "USR1", "USR2", "HUP"] {
        signal(agent.0.as_ref().unwrap(), name);
        assert_eq!(local.guest("Version", &json!({})).0, 200, "after SIG{name}");
    }
    let output = agent.terminate();
    let said = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(output.status.success(), "{said}");
    for name in ["SIGHUP", "SIGUSR1", "SIGUSR2", "SIGTERM"] {
        assert!(said.contains(name), "{name} in {said}");
    }
    assert!(said.contains("ended in order"), "the last line arrives, too: {said}");
}

#[test]
fn a_log_that_nobody_reads_stops_nothing() {
    let local = Local::new(true);
    let admin = SocketAddr::from(([127, 0, 0, 1], free_port().unwrap()));
    let mut command = local.command(&Local::compose(&json!({})));
    // Standard error is a pipe, and this test reads none of it.
    command.env("DSTACK_AGENT__LOG__FILTER", "debug").env("DSTACK_AGENT__ADMIN__LISTEN", admin.to_string());
    let agent = local.wait(Running(Some(command.spawn().unwrap())));
    let began = Instant::now();
    while TcpStream::connect(admin).is_err() {
        assert!(began.elapsed() < ANY_ANSWER, "the admin listener was not bound");
        std::thread::sleep(Duration::from_millis(20));
    }
    let dropped = || {
        let mut stream = TcpStream::connect(admin).unwrap();
        let (status, _, page) = exchange(&mut stream, "GET /metrics HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n");
        assert_eq!(status, 200);
        let line = page.lines().find_map(|line| line.strip_prefix("kms_runtime_log_lines_dropped_total "));
        line.map_or(0, |count| count.trim().parse::<u64>().unwrap())
    };
    // Each refusal is a line: the pipe takes 64 KiB, the agent keeps a mebibyte, and the rest is dropped.
    let refused = "POST /GetKey HTTP/1.1\r\nHost: x\r\nContent-Type: application/json\r\nContent-Length: 19\r\n\r\n{\"algorithm\":\"rsa\"}";
    let last = refused.replace("Host: x", "Host: x\r\nConnection: close");
    let began = Instant::now();
    while dropped() == 0 {
        assert!(began.elapsed() < ANY_ANSWER, "no line was dropped");
        let mut stream = UnixStream::connect(local.socket("dstack.sock")).unwrap();
        stream.set_read_timeout(Some(ANY_ANSWER)).unwrap();
        stream.write_all((refused.repeat(199) + &last).as_bytes()).unwrap();
        let mut answers = String::new();
        stream.read_to_string(&mut answers).unwrap();
        assert_eq!(answers.matches("Unsupported algorithm").count(), 200);
    }
    let mut stream = TcpStream::connect(admin).unwrap();
    assert_eq!(exchange(&mut stream, "GET /healthz HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n").0, 200);
    assert_eq!(local.guest("GetKey", &json!({ "path": "p" })).0, 200);
    ends_in_order(agent);
}

#[test]
fn a_reader_of_the_log_that_is_gone_ends_nothing() {
    let local = Local::new(true);
    let mut agent = local.start(&Local::compose(&json!({})));
    // A closed terminal, or a logger that crashed.
    drop(agent.0.as_mut().unwrap().stderr.take());
    signal(agent.0.as_ref().unwrap(), "HUP");
    for _ in 0..3 {
        assert_eq!(local.guest("GetKey", &json!({ "path": "p" })).0, 200);
    }
    ends_in_order(agent);
}

#[test]
fn an_empty_folder_in_the_sockets_place_goes_and_a_full_one_is_named_before_keys_are_asked_for() {
    let local = Local::new(true);
    // A container engine creates a folder if a volume names a socket that does not exist yet.
    std::fs::create_dir(local.socket("dstack.sock")).unwrap();
    let agent = local.start(&Local::compose(&json!({})));
    assert_eq!(local.guest("GetKey", &json!({ "path": "p" })).0, 200);
    drop(agent);
    std::fs::remove_file(local.socket("dstack.sock")).unwrap();
    std::fs::create_dir_all(local.socket("dstack.sock").join("somebody's")).unwrap();
    // The broken keys file would be reported instead if it were read first.
    std::fs::write(local.path(".appkeys.json"), "{").unwrap();
    let output = local.command(&Local::compose(&json!({}))).output().unwrap();
    let said = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(output.status.code() == Some(1) && said.contains("rmdir") && said.contains("dstack.sock"), "{said}");
}
