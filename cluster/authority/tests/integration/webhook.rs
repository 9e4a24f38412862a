//! The client against correct and misbehaving authorities.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use dstack_attest::snp::{ChipTcb, Tcb};
use dstack_authority::{Api, Authority, AuthorityError, BootInfo, Operation, Query, Settings};
use dstack_protocol::authorization::LaunchTicket;
use dstack_protocol::{AppId, UnixMillis};
use dstack_secret::SecretBytes;
use serde_json::{Value, json};

/// A time limit that only a hang reaches.
const PATIENCE: Duration = Duration::from_secs(60);

/// A request as the server received it.
struct Seen {
    line: String,
    headers: Vec<String>,
    body: String,
}

/// Serves `answers` one after the other, each on its own connection; `None` never answers.
#[expect(clippy::unwrap_used, reason = "helper of tests")]
fn serve(answers: Vec<Option<String>>) -> (SocketAddr, Receiver<Seen>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let (seen, requests) = channel();
    std::thread::spawn(move || {
        let mut silent: Vec<TcpStream> = Vec::new();
        for answer in answers {
            let Ok((stream, _)) = listener.accept() else { return };
            let mut reader = BufReader::new(stream.try_clone().unwrap());
            let mut lines = Vec::new();
            loop {
                let mut line = String::new();
                reader.read_line(&mut line).unwrap();
                match line.trim_end() {
                    "" => break,
                    text => lines.push(text.to_owned()),
                }
            }
            let length = lines.iter().find_map(|line| line.to_ascii_lowercase().strip_prefix("content-length: ").map(str::to_owned));
            let mut body = vec![0; length.map_or(0, |text| text.parse().unwrap())];
            reader.read_exact(&mut body).unwrap();
            let headers = lines.split_off(1);
            let _ = seen.send(Seen { line: lines.remove(0), headers, body: String::from_utf8(body).unwrap() });
            match answer {
                Some(answer) => (&stream).write_all(answer.as_bytes()).unwrap_or_default(),
                None => silent.push(stream),
            }
        }
        if !silent.is_empty() {
            std::thread::sleep(PATIENCE);
        }
    });
    (address, requests)
}

fn ok(body: &str) -> Option<String> {
    Some(format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\nconnection: close\r\n\r\n{body}", body.len()))
}

fn yes() -> Option<String> {
    ok(r#"{"isAllowed":true,"gatewayAppId":"any","reason":"","more":1}"#)
}

fn status(code: u16) -> Option<String> {
    Some(format!("HTTP/1.1 {code} No\r\ncontent-length: 0\r\nconnection: close\r\n\r\n"))
}

/// An approval by `authorizeApp`, with these members changed.
#[expect(clippy::unwrap_used, reason = "helper of tests")]
fn authorized(changes: Value) -> Option<String> {
    let mut answer = json!({
        "authorized": true, "rejectionReason": "", "gatewayAppId": "any", "currentRootEpoch": 0, "currentAppEpoch": 0,
        "currentRootEpochHash": format!("0x{}", "AB".repeat(32)), "latestRootEpoch": 1, "latestRootEpochHash": "cd".repeat(32),
    });
    answer.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
    ok(&answer.to_string())
}

fn authority(address: SocketAddr, lease: Duration) -> Authority {
    client(address, Api::BootAuth, lease, PATIENCE)
}

fn scripted(api: Api, answers: Vec<Option<String>>) -> (Authority, Receiver<Seen>) {
    let (address, requests) = serve(answers);
    (client(address, api, Duration::from_secs(10), PATIENCE), requests)
}

/// The paths requested since the last call.
fn paths(requests: &Receiver<Seen>) -> Vec<String> {
    requests.try_iter().filter_map(|seen| Some(seen.line.split(' ').nth(1)?.strip_prefix("/auth/")?.to_owned())).collect()
}

#[expect(clippy::unwrap_used, reason = "helper of tests")]
fn client(address: SocketAddr, api: Api, lease: Duration, timeout: Duration) -> Authority {
    let token = Some(SecretBytes::take(b"of-the-cluster".to_vec()));
    Authority::new(Settings {
        url: Some(format!("http://{address}/auth")),
        api,
        timeout,
        lease,
        token,
        roots: Vec::new(),
        plain_http: false,
    })
    .unwrap()
}

fn info() -> BootInfo {
    BootInfo {
        tee_variant: "dstack-tdx",
        mr_aggregated: "11".repeat(32),
        os_image_hash: "22".repeat(32),
        mr_system: "33".repeat(32),
        app_id: "44".repeat(20),
        compose_hash: "55".repeat(32),
        instance_id: String::new(),
        device_id: "66".repeat(32),
        key_provider_info: String::new(),
        tcb_status: "UpToDate",
        advisory_ids: vec!["INTEL-SA-00001".to_owned()],
        snp_tcb: None,
    }
}

fn query() -> Query {
    Query::new(info(), Operation::AppGetKey, None, ROOT)
}

#[expect(clippy::unwrap_used, reason = "helper of tests")]
fn with_ticket(letter: &str, operation: Operation) -> Query {
    Query::new(info(), operation, LaunchTicket::parse(&letter.repeat(32)).unwrap().as_ref(), ROOT)
}

const ROOT: Option<[u8; 32]> = Some([0xab; 32]);
const NOW: UnixMillis = UnixMillis(1_000_000);

#[test]
fn an_approval_that_a_later_answer_has_overtaken_gets_no_lease() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let authority = client(listener.local_addr().unwrap(), Api::BootAuth, Duration::from_secs(10), PATIENCE);
    std::thread::scope(|scope| {
        // Starts a request, and returns the function that answers it.
        let ask = || {
            let asking = scope.spawn(|| authority.ask(&query(), NOW));
            let (mut stream, _) = listener.accept().unwrap();
            move |answer: Option<String>| {
                stream.write_all(answer.unwrap().as_bytes()).unwrap();
                asking.join().unwrap()
            }
        };
        let (earlier, later) = (ask(), ask());
        assert!(matches!(later(ok(r#"{"isAllowed":false,"gatewayAppId":"","reason":"removed"}"#)), Err(AuthorityError::Denied { .. })));
        earlier(yes()).unwrap();
        assert_eq!(authority.leased(&query(), NOW), None);
        ask()(yes()).unwrap();
        assert!(authority.leased(&query(), NOW).is_some(), "a request after the denial counts");
        let (earlier, later) = (ask(), ask());
        let newer = later(ok(r#"{"isAllowed":true,"gatewayAppId":"newer","reason":""}"#)).unwrap();
        earlier(yes()).unwrap();
        assert_eq!(authority.leased(&query(), NOW), Some(newer));
    });
}

#[test]
fn requests_match_upstream_and_an_approval_lasts_for_its_lease() {
    let (address, requests) = serve(vec![yes(), yes(), yes()]);
    let authority = authority(address, Duration::from_secs(10));
    let allowed = authority.ask(&query(), NOW).unwrap();
    assert_eq!((allowed.gateway_app_id.as_str(), allowed.until), ("any", NOW.plus_ms(10_000)));
    let seen = requests.recv().unwrap();
    assert_eq!(seen.line, "POST /auth/bootAuth/app HTTP/1.1");
    let has = |header: &str| seen.headers.iter().any(|line| line.eq_ignore_ascii_case(header));
    assert!(has("authorization: Bearer of-the-cluster") && has("content-type: application/json"), "{:?}", seen.headers);
    assert!(has(concat!("user-agent: dstack-kms/", env!("CARGO_PKG_VERSION"))), "{:?}", seen.headers);
    let body: Value = serde_json::from_str(&seen.body).unwrap();
    let members: Vec<&str> = body.as_object().unwrap().keys().map(String::as_str).collect();
    let expected = [
        "teeVariant",
        "mrAggregated",
        "osImageHash",
        "mrSystem",
        "appId",
        "composeHash",
        "instanceId",
        "deviceId",
        "keyProviderInfo",
        "tcbStatus",
        "advisoryIds",
    ];
    assert_eq!(members, expected);

    // A valid lease needs no request. Another guest, another subject or a later time does.
    assert_eq!([9_999, 10_000].map(|ms| authority.leased(&query(), NOW.plus_ms(ms))), [Some(allowed), None]);
    assert!(requests.try_recv().is_err());
    authority.ask(&Query::new(info(), Operation::KmsServe, None, ROOT), NOW).unwrap();
    assert_eq!(requests.recv().unwrap().line, "POST /auth/bootAuth/kms HTTP/1.1");
    authority.ask(&query(), NOW.plus_ms(10_000)).unwrap();
    assert_eq!(requests.recv().unwrap().line, "POST /auth/bootAuth/app HTTP/1.1");
}

#[test]
fn an_enclave_that_is_refused_is_asked_about_under_the_device_id_of_older_kms() {
    let no = |reason: &str| ok(&format!(r#"{{"isAllowed":false,"gatewayAppId":"","reason":"{reason}"}}"#));
    let (address, requests) = serve(vec![no("first"), yes(), no("first"), no("second"), no("a TD")]);
    let authority = authority(address, Duration::from_secs(10));
    let enclave = Query::new(BootInfo { tee_variant: "dstack-nitro-enclave", ..info() }, Operation::AppGetKey, None, ROOT);
    authority.ask(&enclave, NOW).unwrap();
    let device = |requests: &Receiver<Seen>| {
        let body: Value = serde_json::from_str(&requests.recv().unwrap().body).unwrap();
        body["deviceId"].as_str().unwrap().to_owned()
    };
    let older = "de7d1b721a1e0632b7cf04edf5032c8ecffa9f9a08492152b926f1a5a7e765d7";
    assert_eq!([device(&requests), device(&requests)], [enclave.info.device_id.clone(), older.to_owned()]);
    // The lease is found under the current device id.
    assert!(authority.leased(&enclave, NOW.plus_ms(1)).is_some());
    assert_eq!(authority.ask(&enclave, NOW), Err(AuthorityError::Denied { reason: "first".to_owned() }));
    assert!(authority.leased(&enclave, NOW.plus_ms(1)).is_none());
    // Other platforms have only one device id.
    assert!(authority.ask(&query(), NOW).is_err());
    assert_eq!(requests.iter().take(3).count(), 3);
    assert!(requests.try_recv().is_err());
}

#[test]
fn the_description_is_fetched_from_the_exact_url() {
    let about = r#"{"status":"ok","kmsContractAddr":"0x1","gatewayAppId":"g","chainId":1,"appImplementation":"0x2"}"#;
    let created = format!("HTTP/1.1 201 Created\r\ncontent-length: {}\r\nconnection: close\r\n\r\n{about}", about.len());
    let (address, requests) = serve(vec![ok(about), Some(created)]);
    for path in ["/auth/", "/auth"] {
        let (timeout, lease) = (PATIENCE, Duration::ZERO);
        let url = format!("http://{address}{path}");
        let authority =
            Authority::new(Settings { url: Some(url), api: Api::Auto, timeout, lease, token: None, roots: Vec::new(), plain_http: false })
                .unwrap();
        assert_eq!(authority.about(None).unwrap().chain_id, 1);
        assert_eq!(requests.recv().unwrap().line, format!("GET {path} HTTP/1.1"));
    }
}

#[test]
fn everything_but_an_approval_is_a_refusal() {
    let long = format!(r#"{{"isAllowed":true,"gatewayAppId":"{}","reason":""}}"#, "x".repeat(70_000));
    let redirect = "HTTP/1.1 302 Found\r\nlocation: http://127.0.0.1:1/\r\ncontent-length: 0\r\nconnection: close\r\n\r\n";
    let answers = vec![
        ok(r#"{"isAllowed":false,"gatewayAppId":"","reason":"no\nsuch app"}"#),
        ok(r#"{"isAllowed":true,"reason":""}"#),
        ok(r#"{"isAllowed":"true","gatewayAppId":"","reason":""}"#),
        ok("not json"),
        ok(&long),
        ok(r#"{"isAllowed":true,"gatewayAppId":"a\u0000b","reason":""}"#),
        Some(redirect.to_owned()),
        status(500),
        Some("garbage\r\n\r\n".to_owned()),
        Some("HTTP/1.1 200 OK\r\ncontent-length: 100\r\nconnection: close\r\n\r\n{".to_owned()),
    ];
    let (address, _requests) = serve(answers.clone());
    let authority = authority(address, Duration::from_secs(10));
    let refusals: Vec<AuthorityError> = answers.iter().map(|_| authority.ask(&query(), NOW).unwrap_err()).collect();
    assert_eq!(refusals[0], AuthorityError::Denied { reason: "no such app".to_owned() });
    assert!(!refusals[0].is_temporary());
    for refusal in &refusals[1..6] {
        assert!(matches!(refusal, AuthorityError::Answer { .. }), "{refusal}");
    }
    assert_eq!(refusals[6..8], [AuthorityError::Status { status: 302 }, AuthorityError::Status { status: 500 }]);
    for refusal in &refusals[8..10] {
        assert!(matches!(refusal, AuthorityError::Unreachable { .. }), "{refusal}");
    }
    assert!(refusals[1..].iter().all(AuthorityError::is_temporary));
    // None of these responses created a lease.
    assert!(authority.leased(&query(), NOW).is_none());
}

#[test]
fn silence_is_a_refusal() {
    let (address, _requests) = serve(vec![None]);
    let authority = client(address, Api::BootAuth, Duration::from_secs(10), Duration::from_millis(300));
    let refusal = authority.ask(&query(), NOW).unwrap_err();
    assert_eq!(refusal, AuthorityError::Timeout { limit_ms: 300 });
    assert!(refusal.is_temporary() && authority.leased(&query(), NOW).is_none());
}

#[test]
fn a_denial_ends_a_lease_and_an_outage_does_not() {
    let (address, _requests) = serve(vec![yes(), ok(r#"{"isAllowed":false,"gatewayAppId":"","reason":"taken back"}"#)]);
    let authority = authority(address, Duration::from_secs(10));
    authority.ask(&query(), NOW).unwrap();
    let later = NOW.plus_ms(10_000);
    assert!(matches!(authority.ask(&query(), later), Err(AuthorityError::Denied { .. })));
    assert!(authority.leased(&query(), NOW).is_none(), "the old lease ended with the no");
}

#[test]
fn says_what_it_is() {
    let about = r#"{"status":"ok","kmsContractAddr":"0x1","gatewayAppId":"","chainId":84532,"appImplementation":"0x2","ethRpcUrl":"x"}"#;
    let (address, requests) = serve(vec![ok(about), ok("{}")]);
    let authority = authority(address, Duration::ZERO);
    let said = authority.about(None).unwrap();
    assert_eq!((said.chain_id, said.kms_contract_addr.as_str()), (84532, "0x1"));
    assert_eq!(requests.recv().unwrap().line, "GET /auth HTTP/1.1");
    assert!(matches!(authority.about(None), Err(AuthorityError::Answer { .. })));
}

#[test]
fn a_lease_covers_one_operation_and_one_ticket() {
    let (authority, requests) = scripted(Api::Auto, vec![authorized(json!({})); 2]);
    authority.ask(&with_ticket("t", Operation::AppGetCert), NOW).unwrap();
    let mut expected = serde_json::to_value(info()).unwrap();
    expected["operation"] = json!("app_get_cert");
    expected["launchTicketHash"] = json!("8185a84114cfd5c0fb70e2233dee133cfa6467b58537ece8b27137828baabecc");
    let seen = requests.recv().unwrap();
    assert_eq!((seen.line.as_str(), seen.body.parse::<Value>().unwrap()), ("POST /auth/authorizeApp HTTP/1.1", expected));
    assert!(authority.leased(&with_ticket("t", Operation::AppGetCert), NOW).is_some());
    let without = Query::new(info(), Operation::AppGetCert, None, ROOT);
    for other in [with_ticket("u", Operation::AppGetCert), with_ticket("t", Operation::AppGetKey), without] {
        assert_eq!(authority.leased(&other, NOW), None, "{other:?}");
    }
    authority.ask(&Query::new(info(), Operation::KmsServe, None, ROOT), NOW).unwrap();
    let seen = requests.recv().unwrap();
    assert!(seen.line.contains("/authorizeKms ") && seen.body.ends_with(r#""operation":"kms_serve"}"#), "{}", seen.body);
}

#[test]
fn an_approval_for_other_keys_is_a_refusal_and_ends_the_lease() {
    for (change, refusal) in [
        (json!({"currentRootEpoch": 1}), AuthorityError::Root { registered: ROOT }),
        (json!({"currentRootEpochHash": "cd".repeat(32)}), AuthorityError::Root { registered: Some([0xcd; 32]) }),
        (json!({"currentRootEpochHash": "00".repeat(32)}), AuthorityError::Root { registered: None }),
        (
            json!({"authorized": false, "rejectionReason": "root epoch not registered", "currentRootEpochHash": "00".repeat(32)}),
            AuthorityError::Root { registered: None },
        ),
    ] {
        let (authority, _requests) = scripted(Api::Auto, vec![authorized(json!({})), authorized(change)]);
        authority.ask(&query(), NOW).unwrap();
        assert_eq!((authority.ask(&query(), NOW), authority.leased(&query(), NOW)), (Err(refusal), None));
    }
}

#[test]
fn an_older_epoch_needs_an_approval_of_its_own_and_a_later_one_gets_none() {
    let at = |app| query().for_epochs(Some(dstack_protocol::authorization::KeyEpochs { root: 0, app }));
    let (second, refused) = (authorized(json!({"currentAppEpoch": 2})), authorized(json!({"currentAppEpoch": 2, "authorized": false})));
    let (authority, requests) = scripted(Api::Auto, vec![second.clone(), second.clone(), second.clone(), second.clone(), second, refused]);
    authority.ask(&at(2), NOW).unwrap();
    assert_eq!((authority.leased(&at(2), NOW).is_some(), authority.leased(&at(1), NOW)), (true, None));
    assert_eq!(authority.ask(&at(3), NOW), Err(AuthorityError::Epoch { kind: "app", current: 2 }));
    authority.ask(&at(1), NOW).unwrap();
    assert!(requests.try_iter().last().unwrap().body.ends_with(r#""requestedRootEpoch":0,"requestedAppEpoch":1}"#));
    assert!(matches!(authority.ask(&at(1), NOW), Err(AuthorityError::Denied { .. })));
    assert_eq!(authority.leased(&at(1), NOW), None);
}

#[test]
fn no_member_of_an_approval_has_a_default_or_another_type() {
    for member in ["authorized", "currentRootEpoch", "currentAppEpoch", "currentRootEpochHash"] {
        for value in [json!(null), json!(-1), json!(0.5), json!(""), json!("0"), json!("true"), json!("é".repeat(32)), json!([])] {
            let (authority, _requests) = scripted(Api::Auto, vec![authorized(json!({member: value})), yes()]);
            assert!(matches!(authority.ask(&query(), NOW), Err(AuthorityError::Answer { .. })), "{member}: {value}");
        }
    }
}

#[test]
fn boot_auth_is_asked_only_without_a_ticket_and_where_the_newer_route_never_existed() {
    let upgrade = |answer| match answer {
        Err(AuthorityError::Version { needed, .. }) => needed,
        other => panic!("{other:?}"),
    };
    let answers = vec![status(404), yes(), status(404), status(400), status(503), yes(), authorized(json!({})), status(404), yes()];
    let (authority, requests) = scripted(Api::Auto, answers);
    authority.ask(&query(), NOW).unwrap();
    assert_eq!(paths(&requests), ["authorizeApp", "bootAuth/app"]);
    assert!(upgrade(authority.ask(&with_ticket("t", Operation::AppGetKey), NOW)).contains("0.6.5"));
    for _failure in 0..3 {
        assert!(authority.ask(&query(), NOW).unwrap_err().is_temporary());
    }
    authority.ask(&query(), NOW).unwrap();
    assert!(upgrade(authority.ask(&query(), NOW)).contains("0.6.4"));
    assert_eq!(paths(&requests), ["authorizeApp"; 6]);

    assert!(upgrade(scripted(Api::Authorize, vec![status(404), yes()]).0.ask(&query(), NOW)).contains("0.6.4"));
    assert!(upgrade(scripted(Api::BootAuth, vec![yes()]).0.ask(&with_ticket("t", Operation::AppGetKey), NOW)).contains("0.6.5"));
}

#[test]
fn the_current_epochs_count_only_for_these_roots() {
    let epoch = |current: u32| ok(&json!({"currentAppEpoch": current}).to_string());
    let (authority, requests) = scripted(Api::Auto, vec![status(404), epoch(0), epoch(2), status(404), status(500), ok("{}")]);
    let check = || authority.app_epoch(&AppId([0x44; 20]), None);
    assert_eq!([check(), check(), check()], [Ok(0), Ok(0), Ok(2)]);
    assert!([check(), check(), check()].iter().all(Result::is_err));
    assert_eq!(paths(&requests), vec![format!("app/0x{}", "44".repeat(20)); 6]);

    let root = |api, epoch: u32, hash: &str| {
        let about = json!({
            "status": "ok", "kmsContractAddr": "", "gatewayAppId": "", "chainId": 1, "appImplementation": "",
            "rootEpoch": epoch, "rootEpochHash": hash.repeat(32),
        });
        let (authority, _requests) = scripted(api, vec![ok(&about.to_string())]);
        authority.root_epoch(&authority.about(None).unwrap(), &[[0xab; 32], [0xef; 32]])
    };
    assert_eq!([root(Api::Auto, 0, "ab"), root(Api::Auto, 1, "ef"), root(Api::BootAuth, 0, "cd")], [Ok(Some(0)), Ok(Some(1)), Ok(None)]);
    assert_eq!(root(Api::Auto, 0, "cd"), Err(AuthorityError::Root { registered: Some([0xcd; 32]) }));
    for (epoch, hash) in [(0, "ef"), (1, "ab"), (2, "ef")] {
        assert!(matches!(root(Api::Auto, epoch, hash), Err(AuthorityError::Root { .. })), "{epoch}");
    }
}

fn about(kms_contract_addr: &str, root_hash: Option<&str>) -> Option<String> {
    let about = json!({
        "status": "ok", "kmsContractAddr": kms_contract_addr, "gatewayAppId": "", "chainId": 1, "appImplementation": "",
        "rootEpoch": root_hash.map(|_| 0), "rootEpochHash": root_hash.map(|byte| byte.repeat(32)),
    });
    ok(&about.to_string())
}

fn denial(reason: &str) -> Option<String> {
    authorized(json!({"authorized": false, "rejectionReason": reason}))
}

#[test]
fn an_unknown_app_is_no_outage() {
    let look_up = |api, answers| scripted(api, answers).0.app_epoch(&AppId([0x44; 20]), None).unwrap_err();
    for error in [look_up(Api::Auto, vec![status(503), denial("App not registered")]), look_up(Api::Authorize, vec![status(404)])] {
        assert!(!error.is_temporary() && error.to_string().starts_with("App not registered"), "{error}");
    }
    // A contract names epoch 0 with each of its own denials, so only that one reason may count.
    for second in [status(503), denial("OS image is not allowed"), authorized(json!({}))] {
        assert_eq!(look_up(Api::Auto, vec![status(503), second]), AuthorityError::Status { status: 503 });
    }
}

#[test]
fn a_node_without_an_app_id_has_that_of_the_kms_contract() {
    let sent = |own: &str, mut answers: Vec<_>| {
        answers.push(authorized(json!({})));
        let (authority, requests) = scripted(Api::Auto, answers);
        authority.ask(&Query::new(BootInfo { app_id: own.repeat(20), ..info() }, Operation::KmsServe, None, ROOT), NOW).unwrap();
        requests.try_iter().last().unwrap().body.parse::<Value>().unwrap()["appId"].clone()
    };
    assert_eq!(sent("00", vec![about(&format!("0x{}", "AB".repeat(20)), None)]), "ab".repeat(20));
    assert_eq!(sent("44", Vec::new()), "44".repeat(20), "an app id from evidence is never replaced");
    for nameless in [about("", None), status(404)] {
        assert_eq!(sent("00", vec![nameless]), "00".repeat(20));
    }
}

#[test]
fn an_authority_that_would_refuse_every_app_is_found_without_a_guest() {
    let check = |api, answers| scripted(api, answers).0.check(None, &[[0xab; 32]]);
    assert_eq!(check(Api::Auto, vec![about("", Some("ab"))]), Ok(()));
    assert_eq!(check(Api::Auto, vec![about("", None), status(404)]), Ok(()), "an authority before 0.6.4");
    assert_eq!(check(Api::BootAuth, vec![about("", Some("cd"))]), Ok(()));

    let no_root = json!({"authorized": false, "rejectionReason": "root epoch not registered", "currentRootEpochHash": "00".repeat(32)});
    assert_eq!(check(Api::Auto, vec![about("", None), authorized(no_root)]), Err(AuthorityError::Root { registered: None }));
    assert_eq!(check(Api::Auto, vec![about("", Some("cd"))]), Err(AuthorityError::Root { registered: Some([0xcd; 32]) }));
    assert!(matches!(check(Api::Authorize, vec![about("", None), status(404)]), Err(AuthorityError::Version { .. })));
    assert_eq!(check(Api::Auto, vec![status(500)]), Err(AuthorityError::Status { status: 500 }));
}

#[test]
fn an_snp_guest_is_judged_by_the_authoritys_minimum_tcb() {
    const MILAN: &str = r#"[{"cpuid":"00a00f11","bootloader":3,"tee":1,"snp":27,"microcode":222}]"#;
    let listing = |text: &str| ok(&json!({"requirements": text}).to_string());
    let guest = |snp_tcb| Query::new(BootInfo { tee_variant: "dstack-amd-sev-snp", snp_tcb, ..info() }, Operation::AppGetKey, None, ROOT);
    let told = |minimums, chip| {
        let (authority, requests) = scripted(Api::Auto, vec![minimums, authorized(json!({}))]);
        authority.ask(&guest(chip), NOW)?;
        assert_eq!(authority.leased(&guest(None), NOW), None, "a lease belongs to one TCB");
        assert_eq!(requests.recv().unwrap().line, "GET /auth/sevSnpTcbRequirements HTTP/1.1");
        Ok::<_, AuthorityError>(requests.recv().unwrap().body.parse::<Value>().unwrap()["tcbStatus"].clone())
    };
    let tcb = Tcb { fmc: None, boot_loader: 3, tee: 1, snp: 27, microcode: 222 };
    let chip = ChipTcb { cpuid: 0x00a0_0f11, versions: [tcb; 3] };
    assert_eq!(told(listing(MILAN), Some(chip)), Ok(json!("UpToDate")));
    for lower in
        [Tcb { boot_loader: 2, ..tcb }, Tcb { tee: 0, ..tcb }, Tcb { snp: 26, microcode: 255, ..tcb }, Tcb { microcode: 221, ..tcb }]
    {
        for versions in [[lower, tcb, tcb], [tcb, lower, tcb], [tcb, tcb, lower]] {
            assert_eq!(told(listing(MILAN), Some(ChipTcb { versions, ..chip })), Ok(json!("OutOfDate")), "{versions:?}");
        }
    }
    assert_eq!(told(status(404), Some(chip)), Ok(json!("UpToDate")), "an authority before 0.6.6");
    for (minimums, chip, names) in [
        (listing(MILAN), Some(ChipTcb { cpuid: 0x00a0_0f12, ..chip }), "CPUID 00a00f12"),
        (listing(""), Some(chip), "CPUID 00a00f11"),
        (listing(MILAN), None, "version 2"),
        (listing(&MILAN.replace("222", "478")), Some(chip), "expected JSON"),
        (listing(&MILAN.replace('}', r#","more":1}"#)), Some(chip), "expected JSON"),
        (status(503), Some(chip), "503"),
    ] {
        assert!(told(minimums, chip).unwrap_err().to_string().contains(names), "{names}");
    }
    for end in 0..MILAN.len() {
        assert!(told(listing(&MILAN[..end]), Some(chip)).is_err(), "{end}");
    }
}
