//! Tests of calls on proven state: against anvil's own results, lying proofs, hostile code, and the kept witnesses.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cpu_time::ThreadTime;
use dstack_anvil::CHAIN_ID;
use dstack_authority::chain::{ChainReader as _, Topic};
use dstack_authority::{AuthorityError, Operation};
use dstack_chain::{Chain, Panel, Witnesses};
use dstack_onchain::abi::{AppBootInfo, Epoch, Kms, KmsWithoutTickets, Request, RequestWithoutTicket, revert_reason};
use dstack_onchain::evm::{GAS_MAX, Outcome};
use dstack_onchain::witness::{self, Approval, FOLDER, allowed_guest};
use dstack_onchain::{Address, B256, SolCall as _, U256, keccak256};
use dstack_protocol::chain::{Block, Grant};
use proptest::prelude::*;
use proptest::sample::select;
use proptest::test_runner::{Config, TestRunner};
use serde_json::json;

use super::{COMPOSE, NOW, World, authority};

impl World {
    /// Anvil without a relay, as the only provider.
    fn direct(&self) -> Panel {
        let chain = Chain::new([(self.anvil.urls()[0].parse().unwrap(), None)], Duration::from_secs(20)).unwrap();
        Panel::new(chain.providers().to_vec(), 1, CHAIN_ID)
    }

    /// Runs a call here and on anvil, and requires one result.
    fn compare(&self, panel: &Panel, block: &Block, to: Address, data: &[u8]) -> Outcome {
        let (input, gas) = (format!("0x{}", hex::encode(data)), format!("{GAS_MAX:#x}"));
        let call = json!({"from": Address::ZERO.to_string(), "to": to.to_string(), "gas": gas, "data": input});
        let theirs = self.anvil.rpc.request("eth_call", json!([call, format!("{:#x}", block.number)])).map_err(|error| error.to_string());
        let ours = panel.run(block, Address::ZERO, to, data).unwrap().outcome;
        let is_equal = match (&ours, &theirs) {
            (Outcome::Returned(ours), Ok(theirs)) => *theirs == format!("0x{}", hex::encode(ours)),
            (Outcome::Reverted(ours), Err(theirs)) => theirs.ends_with(&format!("a revert: {}", revert_reason(ours))),
            _ => false,
        };
        assert!(is_equal, "{call} in block {}: {ours:?} here, {theirs:?} on anvil", block.number);
        ours
    }

    /// Gives an address this code, in hex, and returns the next block.
    fn install(&self, address: Address, code: &str) -> Block {
        self.request("anvil_setCode", json!([address.to_string(), format!("0x{}", code.replace(' ', ""))]));
        self.request("evm_mine", json!([]));
        self.view().unwrap().view.head
    }

    /// Counts the first provider's requests by method from now on. The others give no proofs.
    ///
    /// Requests about the `ignored` block do not count, because one that nobody awaited may arrive late.
    fn count_requests(&self, ignored: Option<[u8; 32]>) -> impl Fn(&str) -> usize + use<> {
        let counts = Arc::<Mutex<BTreeMap<String, usize>>>::default();
        let shared = Arc::clone(&counts);
        self.relays[0].behave(move |request, ask| {
            if ignored.is_none_or(|hash| !request.to_string().contains(&hex::encode(hash))) {
                *shared.lock().unwrap().entry(request["method"].as_str().unwrap().to_owned()).or_default() += 1;
            }
            (200, ask(&request))
        });
        self.relays[1..].iter().for_each(|relay| relay.withhold_state());
        move |method| counts.lock().unwrap().remove(method).unwrap_or(0)
    }
}

/// One of three values, and most often the first.
fn hash() -> impl Strategy<Value = B256> {
    select(&[1, 1, 1, 1, 2, 3]).prop_map(B256::repeat_byte)
}

fn request(apps: Vec<Address>) -> impl Strategy<Value = Request> {
    let epoch = || (prop::bool::weighted(0.2), 0..3u8).prop_map(|(is_set, value)| Epoch { isSet: is_set, value: U256::from(value) });
    let texts = (select(&["UpToDate", "UpToDate", "OutOfDate", ""]), prop::collection::vec(".{0,40}", 0..3));
    let operation = select(&["app_get_key", "app_get_key", "app_get_cert", "kms_serve", "other"]);
    (select(apps), [hash(), hash(), hash(), hash(), hash()], any::<[u8; 20]>(), texts, operation, epoch(), epoch()).prop_map(
        |(app, [compose, device, aggregated, image, ticket], instance, (status, advisories), operation, app_epoch, root_epoch)| Request {
            info: AppBootInfo {
                appId: app,
                composeHash: compose,
                instanceId: instance.into(),
                deviceId: device,
                mrAggregated: aggregated,
                mrSystem: keccak256(instance),
                osImageHash: image,
                tcbStatus: status.to_owned(),
                advisoryIds: advisories,
            },
            operation: keccak256(operation),
            requestedAppEpoch: app_epoch,
            requestedRootEpoch: root_epoch,
            teeVariant: "dstack-tdx".to_owned(),
            launchTicketHash: ticket,
        },
    )
}

/// Whether the KMS is meant, a function, and its value. A version that lacks the function refuses it.
fn change() -> impl Strategy<Value = (bool, &'static str, B256, bool)> {
    let of_kms = "addOsImageHash addOsImageHash removeOsImageHash addKmsAggregatedMr addKmsDevice setGatewayAppId";
    let of_app = "addComposeHash addComposeHash removeComposeHash addDevice removeDevice setAllowAnyDevice setRequireTcbUpToDate \
                  setRequireLaunchTicket addLaunchTicket advanceAppEpoch";
    let functions = Vec::from_iter(of_kms.split(' ').map(|name| (true, name)).chain(of_app.split(' ').map(|name| (false, name))));
    (select(functions), hash(), any::<bool>()).prop_map(|((is_kms, name), value, flag)| (is_kms, name, value, flag))
}

fn apply(w: &World, (is_kms, name, value, flag): (bool, &str, B256, bool)) {
    let (value, flag, last) = (value.to_string(), flag.to_string(), if is_kms { "0" } else { "1" });
    let (parameters, arguments): (_, &[&str]) = match name {
        "setGatewayAppId" => ("(string)", &[&value]),
        "addLaunchTicket" => ("(bytes32,string)", &[&value, ""]),
        "advanceAppEpoch" => ("(uint256)", &["0"]),
        _ if name.starts_with("set") => ("(bool)", &[&flag]),
        _ if w.has_epochs => ("AtEpochs(uint256,uint256,bytes32)", &["0", last, &value]),
        _ => ("(bytes32)", &[&value]),
    };
    let _refused = w.anvil.rpc.send(if is_kms { w.contracts.kms } else { w.contracts.app }, &format!("{name}{parameters}"), arguments);
}

#[test]
fn ten_thousand_random_questions_have_anvils_answers() {
    let verdicts = RefCell::new(BTreeMap::<String, usize>::new());
    for version in ["0.5", "0.6.0", "0.6.4", "0.6.5"] {
        let Some(w) = World::new(version) else { return };
        let (panel, (kms, app), key) = (w.direct(), (w.contracts.kms, w.contracts.app), Address::repeat_byte(7));
        w.register_root();
        apply(&w, (true, "addOsImageHash", B256::repeat_byte(1), true));
        apply(&w, (false, "addComposeHash", B256::repeat_byte(1), true));
        // A key has no code, and the deployment proxy is a contract without the function.
        let apps = vec![app, app, app, app, app, key, "4e59b44847b379578588920ca78fbf26c0b4956c".parse().unwrap(), Address::repeat_byte(8)];
        w.anvil.rpc.send(kms, "registerApp(address)", &[&key.to_string()]).unwrap();
        let round = (prop::collection::vec(change(), 1..4), prop::collection::vec((request(apps), 0..8u8), 100));
        // Each round goes on from the state of the last, so it cannot be shrunk. A failure prints its call.
        let mut runner = TestRunner::new(Config { cases: 25, max_shrink_iters: 0, source_file: Some(file!()), ..Config::default() });
        let result = runner.run(&round, |(changes, requests)| {
            changes.into_iter().for_each(|change| apply(&w, change));
            let block = panel.head().unwrap();
            for (request, function) in requests {
                let Request { info, operation, requestedAppEpoch, requestedRootEpoch, teeVariant, .. } = request.clone();
                let older = RequestWithoutTicket { info: info.clone(), operation, requestedAppEpoch, requestedRootEpoch, teeVariant };
                let data = match (function, version) {
                    (0, _) => Kms::isKmsAllowedCall { info }.abi_encode(),
                    (1, _) => Kms::authorizeKmsCall { request }.abi_encode(),
                    (3.., "0.6.4") => KmsWithoutTickets::authorizeAppCall { request: older }.abi_encode(),
                    (3.., "0.6.5") => Kms::authorizeAppCall { request }.abi_encode(),
                    _ => Kms::isAppAllowedCall { info }.abi_encode(),
                };
                let verdict = match w.compare(&panel, &block, kms, &data) {
                    outcome if allowed_guest(&data, &outcome).is_some() => "yes".to_owned(),
                    Outcome::Returned(result) => Kms::authorizeAppCall::abi_decode_returns(&result)
                        .map(|answer| answer.rejectionReason)
                        .or_else(|_| Kms::isAppAllowedCall::abi_decode_returns(&result).map(|answer| answer.reason))
                        .unwrap(),
                    _ => "revert".to_owned(),
                };
                *verdicts.borrow_mut().entry(verdict).or_default() += 1;
            }
            Ok(())
        });
        assert!(result.is_ok(), "{version}: see the call above");
    }
    let verdicts = verdicts.into_inner();
    eprintln!("{verdicts:#?}");
    assert!(verdicts.values().sum::<usize>() == 10_000 && verdicts.len() >= 8 && verdicts.contains_key("yes"));
}

#[test]
fn code_gets_what_nodes_agree_on_and_cannot_catch_the_lack_of_the_rest() {
    let Some(w) = World::new("0.5") else { return };
    let (panel, inner, outer) = (w.direct(), Address::repeat_byte(0x11), Address::repeat_byte(0x22));
    // It calls `inner`, ignores a failure, and returns the first word of its result.
    w.install(outer, &format!("6020 5f 5f 5f 5f 73{} 5a f1 6020 5f f3", hex::encode(inner)));
    let precompile = |address: &str| format!("6020 5f 6080 5f {address} 5a fa");
    // NUMBER, TIMESTAMP, CHAINID, ORIGIN, BALANCE of anvil's first account, EXTCODEHASH of none, TLOAD, and three precompiled contracts.
    let balance = format!("73{} 31", hex::encode(w.anvil.rpc.accounts().unwrap()[0]));
    let words = ["43", "42", "46", "32", &balance, "6177aa 3f", "5f 5c"].map(|code| format!("{code} 5f 52"));
    for code in words.into_iter().chain(["6001", "6002", "6004"].map(precompile)) {
        w.compare(&panel, &w.install(inner, &format!("{code} 6020 5f f3")), outer, &[]);
    }
    let each = |step: &str| format!("62010000 5b {step} 50 6001 01 6004 56");
    let refused = ["5f40", "41", "44", "45", "48", "4a"].map(|code| (code.to_owned(), "reads more of a block than its number and time"));
    for (code, sentence) in refused.into_iter().chain([
        (precompile("6005"), "calls the precompiled contract 0x5, which nodes do not run"),
        (precompile("610100"), "calls the precompiled contract 0x100"),
        (each(&precompile("6001")), "recovers more than 16 signatures"),
        (each("6020 5f 20"), "hashes more than 4096 blocks"),
        ("62010000 5f 20 50 ".repeat(9), "hashes more than 4096 blocks"),
        (each("80 54"), "reads more than 64 accounts, 512 slots"),
        (each("80 31"), "reads more than 64 accounts, 512 slots"),
    ]) {
        let block = w.install(inner, &code);
        // The second try has the proofs of the first.
        let run = || panel.run(&block, Address::ZERO, outer, &[]).map(|execution| execution.outcome);
        let outcome = run().or_else(|_| run());
        assert!(matches!(&outcome, Ok(Outcome::Failed(what)) if what.starts_with(sentence)), "{code}: {outcome:?}");
    }
}

#[test]
fn a_hostile_app_contract_is_denied_within_50_ms_of_processor_time() {
    for version in ["0.5", "0.6.5"] {
        let Some(w) = World::allowing(version) else { return };
        let hostile = w.anvil.create("HostileApp", "()", &[]).unwrap();
        w.anvil.rpc.send(w.contracts.kms, "registerApp(address)", &[&hostile.to_string()]).unwrap();
        for misdeed in 0..=11 {
            let mut query = w.query(Operation::AppGetKey, None).at(w.view().ok());
            (query.info.app_id, query.info.compose_hash) = (hex::encode(hostile), hex::encode([misdeed; 32]));
            let ask = || {
                let begun = ThreadTime::now();
                let Err(AuthorityError::Denied { reason }) = w.authority.ask(&query, NOW) else { panic!("{version}, {misdeed}") };
                (begun.elapsed(), reason)
            };
            let (time, reason) = (0..5).map(|_| ask()).min().unwrap();
            eprintln!("{version}, {misdeed}: {time:?}, {reason:.60}");
            assert!(time < Duration::from_millis(50), "{version}, {misdeed}: {time:?}");
            assert!(reason.chars().count() <= 256 && !reason.contains(char::is_control), "{reason:?}");
            assert!(misdeed != 8 || reason == "the contract reverted:  [2Jno ", "{reason:?}");
        }
        assert!(w.chain.providers().iter().all(|provider| provider.standing().deviations == 0));

        // Its code goes between two views.
        w.says("yes");
        w.install(w.contracts.app, "");
        w.says("App not deployed");
    }
}

#[test]
fn providers_that_all_lie_about_the_state_allow_nothing() {
    let Some(mut w) = World::allowing("0.6.5") else { return };
    let allowed_at = format!("0x{}", hex::encode(w.view().unwrap().view.head.hash));
    w.list(w.contracts.app, "removeComposeHash", COMPOSE);
    let refuses = |w: &mut World| {
        w.restart(None);
        w.says("contradicted the state root, and gave no proof of");
        assert!(w.chain.providers().iter().all(|provider| provider.standing().deviations > 0));
    };
    w.relays.iter().for_each(|relay| relay.prove_at(json!(allowed_at)));
    refuses(&mut w);
    for (method, place, value) in [
        ("eth_getProof", "/result/accountProof", json!([])),
        ("eth_getProof", "/result/accountProof/1", json!("0x80")),
        ("eth_getProof", "/result/storageProof", json!([])),
        ("eth_getProof", "/result/storageProof/0/proof/0", json!("0xc0")),
        ("eth_getCode", "/result", json!("0x")),
    ] {
        w.relays.iter().for_each(|relay| relay.falsify(method, place, value.clone()));
        refuses(&mut w);
    }
    // What an answer states beside its nodes is not read, and an access list is only a hint.
    let junk = json!([{"address": Address::repeat_byte(9).to_string(), "storageKeys": [B256::ZERO.to_string(), 1]}, {}]);
    for (method, place, value) in [
        ("eth_getProof", "/result/storageProof/0/value", json!("0x1")),
        ("eth_getProof", "/result/codeHash", json!(B256::ZERO.to_string())),
        ("eth_createAccessList", "/result/accessList", junk),
        ("eth_createAccessList", "", json!({"error": {"message": "no such method"}})),
    ] {
        w.restart(None);
        w.relays.iter().for_each(|relay| relay.falsify(method, place, value.clone()));
        w.says("Compose hash not allowed");
    }
}

#[test]
fn a_boot_storm_costs_one_proof_for_each_account() {
    let Some(w) = World::allowing("0.6.5") else { return };
    let requests = w.count_requests(None);
    w.says("yes");
    eprintln!("the first guest: {:?}", ["eth_getProof", "eth_getCode", "eth_createAccessList"].map(|method| (method, requests(method))));

    // The paths to both proxies and their implementations change, as in most blocks of a real chain.
    let (panel, head) = (w.direct(), w.view().unwrap().view.head);
    for account in [w.contracts.kms, w.contracts.app].map(|proxy| [proxy, panel.implementation(&head, proxy).unwrap()]).concat() {
        w.request("anvil_setBalance", json!([account.to_string(), "0x1"]));
    }
    w.request("evm_mine", json!([]));
    let (requests, view) = (w.count_requests(Some(head.hash)), w.view().ok());
    std::thread::scope(|scope| {
        for thread in 0..8u8 {
            let (w, view) = (&w, &view);
            scope.spawn(move || {
                for guest in 0..250u8 {
                    let mut query = w.query(Operation::AppGetKey, None).at(view.clone());
                    query.info.instance_id = hex::encode([thread, guest].repeat(10));
                    w.authority.ask(&query, NOW).unwrap();
                }
            });
        }
    });
    // A thread that comes just after a request has ended may repeat it.
    let proofs = requests("eth_getProof");
    eprintln!("2,000 guests at the next block: {proofs} proofs");
    assert!((4..=4 * 8).contains(&proofs) && requests("eth_getCode") + requests("eth_createAccessList") + requests("eth_call") == 0);
}

#[test]
fn an_app_that_reads_without_end_uses_up_only_its_own_requests() {
    let Some(w) = World::allowing("0.5") else { return };
    let greedy = Address::repeat_byte(0x11);
    // It reads the balances of 40 accounts that follow from the guest's compose hash.
    w.install(greedy, "6044 35 6028 5b 80 82 01 31 50 6001 90 03 80 6005 57 00");
    w.anvil.rpc.send(w.contracts.kms, "registerApp(address)", &[&greedy.to_string()]).unwrap();
    // With more accounts than requests, the cache does not soon hold them all.
    (0..400u32).for_each(|number| {
        _ = w.request("anvil_setNonce", json!([Address::from_word(keccak256(number.to_be_bytes())).to_string(), "0x1"]))
    });
    w.request("evm_mine", json!([]));
    let requests = w.count_requests(None);
    let answers =
        Vec::from_iter((0..10u8).map(|guest| {
            w.answer(|query| (query.info.app_id, query.info.compose_hash) = (hex::encode(greedy), hex::encode([guest + 1; 32])))
        }));
    assert_eq!(answers.last().unwrap(), "the contract needs more than 64 requests for proofs in one block", "{answers:?}");
    assert!(requests("eth_getProof") <= 64);
    let on_another_device = w.answer(|query| (query.info.app_id, query.info.device_id) = (hex::encode(greedy), "ee".repeat(32)));
    assert_eq!(on_another_device, "the contract reverted: no reason");
    w.says("yes");
}

#[test]
fn a_node_without_proofs_of_its_own_takes_a_peers_and_gains_nothing_false() {
    let Some(w) = World::allowing("0.6.5") else { return };
    let at_head = || w.query(Operation::AppGetKey, None).at(w.view().ok());
    let (allowed, sent) = (at_head(), RefCell::new(Vec::new()));
    w.says("yes");
    w.relays.iter().for_each(|relay| relay.withhold_state());
    let holder = authority(&w.relays);
    assert!(holder.ask_with(&allowed, NOW, Some(&|_| Some(vec![0xff; 99]))).unwrap_err().to_string().starts_with("no provider proves"));
    let coordinator = |topic: &Topic| Some(w.chain.proofs_used(topic)).inspect(|proofs| _ = sent.replace(proofs.clone()));
    holder.ask_with(&allowed, NOW, Some(&coordinator)).unwrap();
    eprintln!("the peer sent {} bytes", sent.borrow().len());

    // It sends the same proofs after the removal.
    w.list(w.contracts.app, "removeComposeHash", COMPOSE);
    let stale = |_: &Topic| Some(sent.borrow().clone());
    assert!(holder.ask_with(&at_head(), NOW, Some(&stale)).unwrap_err().to_string().starts_with("no provider proves"));
    w.relays[2].be_honest();
    assert_eq!(holder.ask_with(&at_head(), NOW, Some(&stale)).unwrap_err().to_string(), "Compose hash not allowed");
}

/// The size and the approvals of each file, in the order of their names.
fn kept(data: &std::path::Path) -> Vec<(usize, Vec<Approval>)> {
    let files = std::fs::read_dir(data.join(FOLDER)).unwrap().map(|entry| entry.unwrap().path());
    let files = BTreeMap::from_iter(files.map(|path| (path.clone(), std::fs::read(path).unwrap())));
    files.values().map(|file| (file.len(), witness::repeat(file).unwrap().0)).collect()
}

#[test]
fn each_approval_is_kept_and_a_busy_app_evicts_only_its_own() {
    let Some(mut w) = World::allowing("0.5") else { return };
    let data = tempfile::tempdir().unwrap();
    let restart = |w: &mut World, room| w.restart(Some(Witnesses::open(data.path(), room)));
    restart(&mut w, 1 << 20);
    w.says("yes");
    let [(one_bytes, _)] = kept(data.path()).try_into().unwrap();
    assert_ne!(w.answer(|query| query.info.compose_hash = "77".repeat(32)), "yes");
    w.request("anvil_mine", json!([4]));
    w.settings.grant = Grant::Finalized;
    w.says("yes");
    let ([(three_bytes, approvals)], view) = (kept(data.path()).try_into().unwrap(), w.view().unwrap().view);
    assert_eq!(Vec::from_iter(approvals[1..].iter().map(|approval| approval.block)), [view.head, view.settled]);
    assert!(three_bytes < 2 * one_bytes, "code is written once: {one_bytes}, {three_bytes}");

    // Each start begins a new file.
    let (quiet, busy) = (w.contracts.app, w.anvil.proxied("App05").unwrap());
    w.anvil.rpc.send(w.contracts.kms, "registerApp(address)", &[&busy.to_string()]).unwrap();
    w.anvil.rpc.send(busy, "setAllowAnyDevice(bool)", &["true"]).unwrap();
    w.list(busy, "addComposeHash", COMPOSE);
    (w.contracts.app, w.settings.grant) = (busy, Grant::Head);
    for _ in 0..8 {
        restart(&mut w, 5 * one_bytes as u64);
        w.says("yes");
    }
    let files = kept(data.path());
    let count = |app| files.iter().filter(|(_, approvals)| approvals[0].app == app).count();
    assert!(count(quiet) == 1 && count(busy) >= 2 && files.iter().map(|(size, _)| size).sum::<usize>() <= 5 * one_bytes);

    // A folder that cannot be written stops no guest.
    std::fs::remove_dir_all(data.path().join(FOLDER)).unwrap();
    std::fs::write(data.path().join(FOLDER), "").unwrap();
    w.says("yes");
}
