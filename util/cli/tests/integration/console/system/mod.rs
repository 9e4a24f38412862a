//! `dstack console` in headless Chromium.
//!
//! With `DSTACK_SCREENSHOTS=1` the test also rewrites the pictures of docs/console.md, after ten minutes of key requests for the plots.

mod browser;

use std::net::SocketAddr;
use std::process::Command;
use std::time::{Duration, Instant};

use dstack_fixtures::pages;
use dstack_processes::process::run;
use dstack_processes::{Process, value};
use dstack_traffic::apps::app_id;
use serde_json::{Value, json};

use self::browser::{Browser, ENTER, http};
use super::scene::{HOSTILE_NAME_SHOWN, Scene};
use super::{PATIENCE, app_count, soon};

#[test]
fn an_operator_finds_out_why_a_guest_is_refused() {
    let Some(programs) = browser::programs() else {
        assert!(std::env::var_os("CI").is_none_or(|ci| ci == "false"), "CI has Chromium: `cargo xtask setup` installs it");
        return eprintln!("skipped: chromium or chromedriver is missing");
    };
    let apps = app_count();
    let mut scene = Scene::start(apps);
    if takes_screenshots() {
        for round in 1..=30 {
            std::thread::sleep(Duration::from_secs(19));
            scene.request_keys(round);
        }
    }
    let (mut console, address, link) = console(&scene);
    let browser = Browser::start(&programs, scene.cluster.dir());
    only_one_tab_gets_in(&browser, address, &link);
    the_cluster(&browser);
    the_requests(&browser, &scene);
    the_apps(&browser, &scene, apps);
    the_audit_log(&browser, &scene);
    the_pending_change(&browser, &scene);
    a_node_that_hangs_blanks_no_view(&browser, &mut scene);
    assert!(console.terminate(PATIENCE).unwrap().success());
    browser.sees("#verdict", &["NO CONNECTION"]);
    assert_eq!(browser.errors(), Vec::<Value>::new());
    // Should a view ever try it, the browser refuses.
    let markup = "(() => { try { document.body.innerHTML = '<b>' } catch (error) { return error.name } })()";
    assert_eq!(browser.evaluate(markup), "TypeError");
}

fn takes_screenshots() -> bool {
    std::env::var_os("DSTACK_SCREENSHOTS").is_some()
}

fn screenshot(browser: &Browser, name: &str, height: u32, scheme: &str) {
    if takes_screenshots() {
        browser.screenshot(&pages::folder().join(format!("images/console-{name}.png")), height, scheme);
    }
}

/// Starts the console, and returns it with its address and its link.
fn console(scene: &Scene) -> (Process, SocketAddr, String) {
    let mut command = scene.cluster.dstack().unwrap();
    command.args(["console", "--genesis", "cluster"]).current_dir(scene.cluster.dir());
    let console = Process::spawn("console", &command, &scene.cluster.dir().join("console.log")).unwrap();
    let link = soon("the link", || console.log_text().split_once('\n').map(|(link, _)| link.to_owned()).ok_or_else(|| console.log_text()));
    let address = link.strip_prefix("http://").unwrap().split('/').next().unwrap().parse().unwrap();
    (console, address, link)
}

fn only_one_tab_gets_in(browser: &Browser, address: SocketAddr, link: &str) {
    let (host, rebound) = (address.to_string(), format!("rebound.test:{}", address.port()));
    let token = link.split_once("#token=").unwrap().1;
    let status = |request: &str, host: &str, secret: &str, more: &[(&str, &str)]| {
        let bearer = format!("Bearer {secret}");
        http(address, request, &[&[("host", host), ("authorization", bearer.as_str())], more].concat(), "").unwrap().status
    };
    assert!(host.starts_with("127.0.0.1:") && http(SocketAddr::from(([127, 0, 0, 2], address.port())), "GET /", &[], "").is_err());
    // None of these uses the token up.
    assert_eq!(status("POST /session", &host, &"0".repeat(64), &[]), 401);
    assert_eq!(status("POST /session", &rebound, token, &[]), 403);
    assert_eq!(status("POST /session", &host, token, &[("origin", "http://127.0.0.1:1")]), 403);
    assert_eq!(status("GET /api/about", &host, token, &[]), 401);
    browser.open(&link.replace(&host, &rebound));
    browser.sees("body", &["answers only its own page"]);
    // Chromium complains that this origin is not a secure one.
    browser.errors();

    browser.open(link);
    browser.sees("#verdict", &["SERVES"]);
    assert_eq!(browser.evaluate("[location.href, document.cookie]"), json!([format!("http://{host}/#/cluster"), ""]));
    let secret = browser.evaluate("sessionStorage.getItem('secret')");
    let secret = secret.as_str().unwrap();
    let verify = format!("audit/0/{}", "0".repeat(64));
    for route in ["about", "cluster", "activity", "apps", "apps/delegation", "pending/0", "audit", &verify] {
        assert_eq!(status(&format!("GET /api/{route}"), &host, token, &[]), 401, "{route}");
        assert_eq!(status(&format!("GET /api/{route}"), &rebound, secret, &[]), 403, "{route}");
        assert_eq!(status(&format!("POST /api/{route}"), &host, secret, &[]), 405, "{route}");
    }
    assert_eq!(status("GET /api/about", &host, secret, &[]), 200);
    let head = http(address, "GET /", &[("host", &host)], "").unwrap().head;
    assert!(head.contains("default-src 'none'") && head.contains("referrer-policy: no-referrer") && !head.contains("cookie"), "{head}");
    browser.in_new_tab(|| {
        browser.open(link);
        browser.sees("main", &["This link has been used"]);
        browser.reload();
        browser.sees("main", &["This tab has no session"]);
    });
    browser.reload();
}

fn the_cluster(browser: &Browser) {
    browser.sees(".tiles", &["SERVES", "3 of 3 nodes ready", "1 may fail", " left", "epoch "]);
    browser.sees(".region:first-child", &["eu-west", "its loss stops all keys", "Seat 1", "Seat 2", "tdx, emulated"]);
    browser.sees(".region:last-child", &["us-east", "its loss is survived", "Seat 3", "ok, epoch ", " ms)"]);
    assert_eq!(browser.text(".node .accent"), "leader");
    browser.sees("footer", &["verified", "2 nodes agree", "reported"]);
    screenshot(browser, "cluster", 640, "light");
}

fn the_requests(browser: &Browser, scene: &Scene) {
    browser.click("Requests");
    browser.click("last 10 minutes");
    browser.sees("figure:first-child .u-legend", &["shop", "billing"]);
    browser.sees("figure:last-child .u-legend", &["COMPOSE_NOT_ALLOWED", "CLASS_NOT_ALLOWED"]);
    browser.sees(".refusal", &[&scene.next.compose_hash, "add this compose hash to the app's policy", "can claim this app id"]);
    // The axes alone cover far less of the canvas than one bar does.
    let painted = "[...document.querySelectorAll('canvas')].map((it) => \
                   it.getContext('2d').getImageData(0, 0, it.width, it.height).data.filter((value, at) => at % 4 == 3 && value == 255).length)";
    let painted = browser.evaluate(painted);
    assert!(painted.as_array().unwrap().iter().filter(|pixels| pixels.as_u64().unwrap() > 4000).count() == 2, "{painted}");
    screenshot(browser, "requests", 730, "light");
    browser.type_in("billing");
    assert!(!browser.sees("main", &["CLASS_NOT_ALLOWED", "released"]).contains("shop"));
}

fn the_apps(browser: &Browser, scene: &Scene, apps: usize) {
    let total = format!("{},{:03}", apps / 1000, apps % 1000);
    browser.click("Apps");
    browser.sees(".pager", &[&format!("1 to 50 of {total} apps")]);
    let began = Instant::now();
    browser.click("Reload");
    browser.sees("tbody tr:first-child", &[HOSTILE_NAME_SHOWN]);
    eprintln!("the page showed {apps} apps in {:.1?}", began.elapsed());
    browser.press("Next");
    browser.sees("main", &[&format!("51 to 100 of {total} apps"), "tenant-50\t"]);
    browser.type_in(&app_id(apps - 3).to_string()[..12]);
    browser.sees("main", &["1 app\n", &format!("tenant-{}", apps - 3)]);
    browser.type_in("onerror");
    browser.click("<img");
    browser.sees("h1", &[HOSTILE_NAME_SHOWN]);
    assert_eq!(browser.evaluate("document.images.length"), 0);

    browser.click("Apps");
    browser.type_in("SHOP");
    browser.click("shop");
    let policy = browser.sees(".policy", &[&scene.shop.compose_hash, "ANY path", "100 a second at each node"]);
    assert!(!policy.contains(&scene.next.compose_hash), "what is pending is not in force: {policy}");
    browser.sees(".change ins", &[&scene.next.compose_hash]);
    assert!(!browser.sees(".refusal", &["COMPOSE_NOT_ALLOWED"]).contains("CLASS_NOT_ALLOWED"));
    screenshot(browser, "app", 700, "light");
}

/// Searches further back in the audit log until the rows are `wanted`.
#[track_caller]
fn search_until(browser: &Browser, wanted: impl Fn(&str) -> bool) {
    soon("records of the audit log", || {
        let rows = browser.text("tbody");
        if wanted(&rows) {
            return Ok(());
        }
        browser.evaluate("document.querySelector('.more button')?.click()");
        Err(browser.text(".more"))
    });
}

fn the_audit_log(browser: &Browser, scene: &Scene) {
    scene.request_keys(1);
    browser.click("Audit log");
    search_until(browser, |rows| rows.contains("billing") && rows.contains("release of env, k256, custom in client mode"));
    browser.click("intent");
    browser.type_in(&format!("shop{ENTER}"));
    search_until(browser, |rows| rows.matches("shop").count() > 1 && !rows.contains("billing") && !rows.contains("governance"));
    browser.click("Verify");
    browser.sees("tbody tr:first-child", &["Verified", "This record is in the log of", "log root"]);
    screenshot(browser, "audit", 620, "dark");

    // A node has shown the page a record that is not in the log.
    let forge = "void (window.fetch = ((real) => (path, options) => real(path.replace(/[0-9a-f]{8}$/, '00000000'), options))(fetch))";
    browser.evaluate(forge);
    browser.press("Verify");
    browser.sees("tbody tr:nth-child(2)", &["Not verified", "do not give the record shown here"]);
    browser.reload();

    // The proposal lies before all registrations.
    let began = Instant::now();
    browser.type_in(&format!("{}{ENTER}", scene.action));
    search_until(browser, |rows| rows.contains("proposal: set the policy of app") && rows.matches("Verify").count() == 1);
    eprintln!("searched the audit log in {:.1?}", began.elapsed());
    // One chosen node, as after a suspicion.
    browser.click(scene.cluster.kms_urls().rsplit('/').next().unwrap());
    browser.type_in(&format!("#0{ENTER}"));
    browser.sees("tbody", &["the genesis document"]);
    browser.click("Verify");
    browser.sees("tbody", &["Verified"]);
}

fn the_pending_change(browser: &Browser, scene: &Scene) {
    browser.click("Pending 1");
    let added = browser.sees(".change ins", &[&scene.next.compose_hash, "beginning with \"db/\""]);
    let removed = browser.sees(".change del", &["ANY path"]);
    assert!(!(added + &removed).contains(&scene.shop.compose_hash), "what stays is not marked");
    browser.sees(".change", &["shop", "1 of 2 approvals"]);
    screenshot(browser, "pending", 520, "light");

    // The command as the page shows it.
    let command = browser.text(".command code").replace("KEY_FILE", scene.cluster.operators[1].key.to_str().unwrap());
    let mut shell = Command::new("sh");
    shell.args(["-c", &format!("{command} --yes")]).env_clear().env("PATH", format!("{}:/bin", scene.cluster.binaries.folder().display()));
    assert_eq!(value(&run(shell.current_dir(scene.cluster.dir())).unwrap(), "state").unwrap(), "applied");
    scene.next_gets_keys();
    browser.click("Reload");
    browser.sees("main", &["No action waits"]);
}

/// The first node accepts connections and answers nothing.
fn a_node_that_hangs_blanks_no_view(browser: &Browser, scene: &mut Scene) {
    scene.cluster.node(1).pause().unwrap();
    browser.click("Cluster");
    browser.sees("main", &["DEGRADED", "2 of 3 nodes ready", "0 may fail"]);
    browser.sees(".region:first-child", &["eu-west", "no answer"]);
    browser.click("Requests");
    browser.sees("main", &["are not counted", "Released per minute"]);
    browser.click("Apps");
    browser.type_in("shop");
    browser.click("shop");
    browser.sees(".policy", &[&scene.next.compose_hash]);
    browser.click("records in the audit log");
    search_until(browser, |rows| rows.contains("shop"));
    browser.type_in(&format!("#0{ENTER}"));
    browser.sees("tbody", &["the genesis document"]);
    browser.click("Verify");
    browser.sees("tbody tr:first-child", &["Verified"]);
    browser.click("Cluster");
}
