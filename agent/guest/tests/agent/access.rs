//! Scopes and bearer tokens at the external listener.

use std::net::TcpStream;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use dstack_client::guest_token;
use dstack_protocol::AppId;
use dstack_runtime::clock::{Clock as _, SystemClock};
use ed25519_dalek::{Signer as _, SigningKey};
use serde_json::{Value, json};

use crate::local::{APP_KEY, Local, SCOPES, exchange};
use crate::{Running, services};

const PATHS: [(&str, &str); 11] = [
    ("/prpc/Worker.Version", "guest:version"),
    ("/prpc/v1/Version", "guest:version"),
    ("/prpc/v1/Health", "guest:health"),
    ("/prpc/Info", "guest:info"),
    ("/prpc/v0/Worker.Worker.Info", "guest:info"),
    ("/prpc/v1/Info", "guest:info"),
    ("http://x/prpc/Info?/prpc/Version", "guest:info"),
    ("/prpc/GetAttestationForAppKey?algorithm=ed25519", "guest:attest-app-key"),
    ("/", "guest:dashboard"),
    ("/logs/app?tail=5", "guest:logs"),
    ("/metrics", "guest:metrics"),
];

/// Issues a token without the agent's code.
fn token(key: &SigningKey, issuer: &str, app_id: &str, scope: &str) -> String {
    let now_s = SystemClock::new().now().0 / 1000;
    let claims = json!({ "iss": issuer, "aud": app_id, "iat": now_s, "exp": now_s + 600, "scope": scope });
    let signed = format!("eyJhbGciOiJFZERTQSIsInR5cCI6IkpXVCJ9.{}", BASE64.encode(claims.to_string()));
    format!("{signed}.{}", BASE64.encode(key.sign(signed.as_bytes()).to_bytes()))
}

fn get(local: &Local, path: &str, token: &str) -> (u16, String, String) {
    let request = format!("GET {path} HTTP/1.1\r\nHost: x\r\nAuthorization: bearer {token}\r\nConnection: close\r\n\r\n");
    exchange(&mut TcpStream::connect(local.external).unwrap(), &request)
}

fn app_id(local: &Local) -> String {
    local.guest("v1/Info", &json!({})).1["app_id"].as_str().unwrap().to_owned()
}

#[test]
fn each_path_needs_its_own_scope() {
    let mut local = Local::new(true);
    local.sys_config = json!({});
    services::runtime(&local.path("docker.sock"));
    let _agent = local.start(&Local::compose(&json!({ "public_logs": true, "public_sysinfo": true })));
    let app_id = app_id(&local);
    let (_, derived) = local.guest("v1/GetKey", &json!({ "domain": "dstack:guest-api:issuer:v1", "algorithm": "ed25519" }));
    let key = SigningKey::try_from(hex::decode(derived["key"].as_str().unwrap()).unwrap().as_slice()).unwrap();
    let issue = |scope: &str| token(&key, &format!("dstack:guest-api:{app_id}"), &app_id, scope);
    let gateway = guest_token::for_gateway(AppId::from_hex(&app_id).unwrap(), &hex::decode(APP_KEY).unwrap(), SystemClock::new().now());
    for (path, required) in PATHS {
        let (status, head, body) = local.page(path);
        assert!(status == 401 && head.contains("www-authenticate: bearer") && body.contains(required), "{path}: {head} {body}");
        for (scope, token) in SCOPES.map(|scope| (scope, issue(scope))).into_iter().chain([("guest:health", gateway.clone())]) {
            assert_eq!(get(&local, path, &token).0, if scope == required { 200 } else { 401 }, "{path} with {scope}");
        }
    }
    for path in ["/nothing", "/prpc/GetKey", "/prpc/%49nfo", "/prpc//Info", "//", "/logs/../metrics"] {
        assert_eq!(get(&local, path, &issue(&SCOPES.join(" "))).0, 401, "{path}");
    }
    let parts = ["näme", "MRTD", "Processors", "Up 1 hour", "/logs/app"];
    for (scopes, expected) in [
        ("unknown guest:logs", &parts[..0]),
        ("guest:info", &parts[..2]),
        ("guest:metrics", &parts[2..3]),
        ("guest:containers", &parts[3..4]),
        ("guest:containers guest:logs", &parts[3..]),
    ] {
        let (status, _, page) = get(&local, "/", &issue(&format!("guest:dashboard {scopes}")));
        assert_eq!((status, parts.into_iter().filter(|part| page.contains(part)).collect()), (200, expected.to_vec()), "{scopes}");
    }
}

#[test]
fn the_host_grants_scopes_within_the_measured_switches() {
    let mut local = Local::new(true);
    let compose = Local::compose(&json!({}));
    let start = |local: &Local| {
        let child = local.command(&compose).env("DSTACK_AGENT__API__ANONYMOUS_SCOPES", r#"["guest:info"]"#).spawn().unwrap();
        local.wait(Running(Some(child)))
    };
    let anonymous = |local: &Local| ["/prpc/Info", "/prpc/Version"].map(|path| local.page(path).0);
    local.sys_config["guest_agent_api"] = Value::Null;
    let agent = start(&local);
    assert_eq!(anonymous(&local), [200, 401], "the agent's setting applies without one of the host");
    drop(agent);

    let key = SigningKey::from_bytes(&[9; 32]);
    let issuer = json!({ "name": "ops", "public_keys": [hex::encode(key.verifying_key())] });
    local.sys_config["guest_agent_api"] = json!({ "anonymous_scopes": ["guest:version"], "external_issuers": [issuer] });
    let agent = start(&local);
    assert_eq!(anonymous(&local), [401, 200]);
    let valid = token(&key, "ops", &app_id(&local), "guest:info guest:logs guest:metrics");
    assert_eq!(["/prpc/Info", "/prpc/Version", "/logs/app", "/metrics"].map(|path| get(&local, path, &valid).0), [200, 200, 403, 403]);
    for invalid in [&token(&key, "ops", &"00".repeat(20), "guest:version"), "ä"] {
        assert_eq!(get(&local, "/prpc/Version", invalid).0, 401, "an invalid token is not anonymous");
    }
    drop(agent);

    for (sys_config, words) in [
        (json!({ "guest_agent_api": { "anonymous_scopes": ["guest:all"] } }), "guest:all"),
        (json!({ "guest_agent_api": { "external_issuers": [{ "name": "ops", "public_keys": ["00"] }] } }), "Ed25519 public key"),
        (json!({ "launch_ticket": "short" }), "launch ticket must be 32 to 1024 bytes"),
    ] {
        local.sys_config = sys_config;
        let output = local.command(&compose).output().unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.code() == Some(1) && stderr.contains(words), "{stderr}");
    }
}
