//! `Health` from a status file, from a mock Docker engine, and from a script in place of nerdctl.

use std::os::unix::fs::PermissionsExt as _;
use std::time::{Duration, Instant};

use dstack_runtime::clock::{Clock as _, SystemClock};
use serde_json::{Value, json};

use crate::local::{Local, write};
use crate::{ANY_ANSWER, Running, services};

/// Waits for a response that contains `words`.
fn health_with(local: &Local, words: &str) -> Value {
    let began = Instant::now();
    loop {
        let (_, health) = local.worker("v1/Health", &json!({}));
        if health.to_string().contains(words) {
            return health;
        }
        assert!(began.elapsed() < ANY_ANSWER, "no {words:?} in {health}");
        std::thread::sleep(Duration::from_millis(50));
    }
}

#[test]
fn health_follows_the_status_file() {
    let local = Local::new(true);
    let file = local.path("health");
    let _agent = local.start(&Local::compose(&json!({ "requirements": { "health_check": true, "health_status_file": file } })));
    assert_eq!(health_with(&local, "cannot be read")["healthy"], false);
    let now_s = SystemClock::new().now().0 / 1000;
    write(&file, &format!("healthy\n{now_s}\n"));
    assert_eq!(health_with(&local, "true"), json!({ "healthy": true, "unhealthy": [], "error": "" }));
    write(&file, &format!("healthy\n{}\n", now_s - 61));
    assert_eq!(health_with(&local, "60 s ago")["healthy"], false);
}

#[test]
fn health_follows_the_containers_of_the_apps_project() {
    let local = Local::new(true);
    let mut compose = json!({ "requirements": { "health_check": true } });
    let agent = local.start(&Local::compose(&compose));
    assert_eq!(health_with(&local, "docker.sock")["healthy"], false);
    drop(agent);

    services::runtime(&local.path("docker.sock"));
    let agent = local.start(&Local::compose(&compose));
    assert_eq!(
        health_with(&local, "\"bad\""),
        json!({ "healthy": false, "unhealthy": [{ "name": "bad", "status": "unhealthy" }], "error": "" })
    );
    drop(agent);

    let script = r#"#!/bin/sh
        case "$*" in
        "--namespace dstack ps --all --quiet --filter label=com.docker.compose.project=shop") echo aa;;
        "--namespace dstack inspect aa") echo '[{"Name":"web","State":{"Status":"running","Health":{"Status":"healthy"}}}]';;
        *) exit 1
        esac"#;
    write(&local.path("nerdctl"), script);
    std::fs::set_permissions(local.path("nerdctl"), std::fs::Permissions::from_mode(0o755)).unwrap();
    compose["runner"] = json!("nerdctl-compose");
    compose["docker_compose_file"] = json!("name: shop\nservices: {}");
    let _agent = local.wait(Running(Some(local.command(&Local::compose(&compose)).env("PATH", local.path("")).spawn().unwrap())));
    assert_eq!(health_with(&local, "true")["healthy"], true);
}
