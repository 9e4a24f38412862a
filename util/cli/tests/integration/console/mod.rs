//! `dstack app list|show` against a cluster of processes. [`system`] looks at the same scene through `dstack console`.
//!
//! `DSTACK_CONSOLE_APPS` sets the number of apps.

mod scene;
mod system;

use std::time::{Duration, Instant};

use dstack_fixtures::pages;
use dstack_processes::process::outcome;
use dstack_processes::{ClusterError, until};
use dstack_traffic::apps::app_id;
use serde_json::{Value, json};

use self::scene::{HOSTILE_NAME, HOSTILE_NAME_SHOWN, Scene};

const PATIENCE: Duration = Duration::from_secs(90);
/// More than one page of a node's listing.
const APPS: usize = 1100;

#[track_caller]
fn soon<T>(what: &str, mut poll: impl FnMut() -> Result<T, String>) -> T {
    let polled = until(what, PATIENCE, || poll().map_err(|got| ClusterError::Unexpected { from: what.to_owned(), got }));
    match polled {
        Ok(value) => value,
        Err(error) => panic!("{error}"),
    }
}

fn app_count() -> usize {
    std::env::var_os("DSTACK_CONSOLE_APPS").map_or(APPS, |count| count.to_str().unwrap().parse().unwrap())
}

#[test]
fn an_operator_finds_out_in_a_terminal_why_a_guest_is_refused() {
    let apps = app_count();
    let scene = Scene::start(apps);
    let genesis = scene.cluster.genesis();
    let dstack = |words: &[&str]| outcome(scene.cluster.dstack().unwrap().args(words).env("DSTACK_GENESIS", genesis)).unwrap();
    let parsed = |words: &[&str]| serde_json::from_str::<Value>(&dstack(words).1).unwrap();
    // Nodes renew their report once a second.
    let shown = soon("the refusal", || {
        let shown = parsed(&["app", "show", "shop", "--json"]);
        if shown["refusals"][0].is_null() { Err(shown.to_string()) } else { Ok(shown) }
    });
    let refusal = &shown["refusals"][0];
    assert_eq!((&refusal["code"], &refusal["claimed"]), (&json!("COMPOSE_NOT_ALLOWED"), &json!(true)), "{shown}");
    assert!(refusal["got"].as_str().unwrap().contains(&scene.next.compose_hash), "{shown}");
    assert_eq!((&shown["pending"][0]["id"], &shown["policy"]["compose_hashes"]), (&json!(scene.action), &json!([scene.shop.compose_hash])));
    pages::follow_page("console.md", scene.cluster.dir(), &[("DSTACK_GENESIS", genesis.display().to_string())]);

    let began = Instant::now();
    let listed = parsed(&["app", "list", "--json"]);
    eprintln!("listed {apps} apps in {:.1?}", began.elapsed());
    let listed = listed.as_array().unwrap();
    assert_eq!((listed.len(), &listed[0]["name"]), (apps, &json!(HOSTILE_NAME)));
    let hostile = app_id(0).to_string();
    assert!(dstack(&["app", "list", &hostile]).1.contains(&format!("  {HOSTILE_NAME_SHOWN}\n1 of {apps} ")));
    let words = dstack(&["policy", "show", &hostile]).1;
    assert!(words.starts_with(&format!("app {hostile}: in force, version 1\n")) && words.contains("\n  key classes   disk\n"), "{words}");
    for (app, code, part) in [("twin", 2, "2 apps have the name"), ("shopping", 1, "no app has"), (&"09".repeat(20), 1, "not registered")] {
        let (status, _, stderr) = dstack(&["app", "show", app]);
        assert!(status.code() == Some(code) && stderr.contains(part), "{status} {stderr}");
    }
}
