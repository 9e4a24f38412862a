//! Tests of the contracts as the authority, on a real anvil behind providers that lie.

mod proofs;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use dstack_anvil::{Anvil, CA_PUBKEY, CHAIN_HASH, CHAIN_ID, Contracts, HOSTS, K256_PUBKEY, Relay, kit};
use dstack_authority::chain::ChainView;
use dstack_authority::{Allowed, Api, Authority, AuthorityError, BootInfo, Operation, Query, Settings};
use dstack_chain::{Chain, History, Panel, Witnesses};
use dstack_onchain::{Address, functions, keccak256};
use dstack_processes::{ClusterError, until};
use dstack_protocol::authorization::{KeyEpochs, LaunchTicket, root_chain_hashes};
use dstack_protocol::chain::{ChainSettings, Grant, View};
use dstack_protocol::{AppId, UnixMillis};
use serde_json::{Value, json};

const IMAGE: &str = "1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a";
const COMPOSE: &str = "c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0";
const NOW: UnixMillis = UnixMillis(0);
const TIMEOUT: Duration = Duration::from_secs(20);

struct World {
    anvil: Anvil,
    relays: Vec<Relay>,
    chain: Arc<Chain>,
    authority: Authority,
    settings: ChainSettings,
    contracts: Contracts,
    has_epochs: bool,
}

impl World {
    fn new(version: &str) -> Option<Self> {
        let anvil = Anvil::start(&kit()?, None).unwrap();
        let (contracts, relays, hosts) = (anvil.contracts(version).unwrap(), anvil.relays().unwrap(), HOSTS.map(str::to_owned).into());
        let kms_contract = contracts.kms.into_array();
        let settings = ChainSettings { chain_id: CHAIN_ID, kms_contract, age_s: 30, renew_s: 5, grant: Grant::Head, quorum: 2, hosts };
        let chain = Arc::new(chain(&relays));
        Some(Self {
            authority: authority_on(Arc::clone(&chain)),
            chain,
            anvil,
            relays,
            settings,
            contracts,
            has_epochs: version >= "0.6.4",
        })
    }

    fn allowing(version: &str) -> Option<Self> {
        let w = Self::new(version)?;
        w.register_root();
        w.list(w.contracts.kms, "addOsImageHash", IMAGE);
        w.list(w.contracts.app, "addComposeHash", COMPOSE);
        Some(w)
    }

    /// Replaces the node's side by one that remembers nothing of its providers.
    fn restart(&mut self, witnesses: Option<Witnesses>) {
        self.chain = Arc::new(chain(&self.relays).with_witnesses(witnesses));
        self.authority = authority_on(Arc::clone(&self.chain));
    }

    fn register_root(&self) {
        if self.has_epochs {
            self.anvil.rpc.send(self.contracts.kms, "registerRootEpoch(bytes,bytes,string)", &[CA_PUBKEY, K256_PUBKEY, "url"]).unwrap();
        }
    }

    fn list(&self, contract: Address, function: &str, value: &str) {
        match self.has_epochs {
            true => self.anvil.rpc.send(contract, &format!("{function}AtEpochs(uint256,uint256,bytes32)"), &["0", "0", value]).unwrap(),
            false => self.anvil.rpc.send(contract, &format!("{function}(bytes32)"), &[value]).unwrap(),
        }
    }

    fn request(&self, method: &str, params: Value) -> Value {
        self.anvil.rpc.request(method, params).unwrap()
    }

    fn panel(&self) -> Panel {
        self.chain.panel(&self.settings).unwrap()
    }

    fn view(&self) -> Result<ChainView, AuthorityError> {
        let view = self.chain.panel(&self.settings)?.observe(self.settings.grant, None)?;
        Ok(ChainView { settings: self.settings.clone(), view })
    }

    fn query(&self, operation: Operation, ticket: Option<&LaunchTicket>) -> Query {
        let info = BootInfo {
            tee_variant: "dstack-tdx",
            mr_aggregated: "aa".repeat(32),
            os_image_hash: IMAGE.to_owned(),
            mr_system: "bb".repeat(32),
            app_id: hex::encode(self.contracts.app),
            compose_hash: COMPOSE.to_owned(),
            instance_id: String::new(),
            device_id: "dd".repeat(32),
            key_provider_info: String::new(),
            tcb_status: "UpToDate",
            advisory_ids: vec!["INTEL-SA-00001".to_owned()],
            snp_tcb: None,
        };
        Query::new(info, operation, ticket, root_hashes(1))
    }

    fn ask(&self, query: Query) -> Result<Allowed, AuthorityError> {
        self.authority.ask(&query.at(Some(self.view()?)), NOW)
    }

    /// The sentence for the usual guest after `change`, or "yes".
    fn answer(&self, change: impl FnOnce(&mut Query)) -> String {
        let mut query = self.query(Operation::AppGetKey, None);
        change(&mut query);
        self.ask(query).map_or_else(|error| error.to_string(), |_| "yes".to_owned())
    }

    fn says(&self, sentence: &str) {
        let answer = self.answer(|_| ());
        assert!(answer.contains(sentence), "expected {sentence:?}, got {answer:?}");
    }
}

/// The chain hashes of so many epochs, which all have the same keys.
fn root_hashes(count: usize) -> Vec<[u8; 32]> {
    root_chain_hashes(vec![(hex::decode(CA_PUBKEY).unwrap(), hex::decode(K256_PUBKEY).unwrap().try_into().unwrap()); count])
}

fn authority(relays: &[Relay]) -> Authority {
    authority_on(Arc::new(chain(relays)))
}

fn authority_on(chain: Arc<Chain>) -> Authority {
    let settings =
        Settings { url: None, api: Api::Auto, timeout: TIMEOUT, lease: TIMEOUT, token: None, roots: Vec::new(), plain_http: false };
    Authority::new(settings).unwrap().with_chain(chain)
}

fn chain(relays: &[Relay]) -> Chain {
    Chain::new(relays.iter().map(|relay| (relay.url().parse().unwrap(), None)), TIMEOUT).unwrap()
}

#[test]
fn contracts_of_every_version_decide_in_their_own_words() {
    for version in ["0.5", "0.6.0", "0.6.4", "0.6.5"] {
        let Some(w) = World::new(version) else { return };
        let (Contracts { kms, app }, rpc) = (w.contracts, &w.anvil.rpc);
        w.says(if w.has_epochs { "Root epoch not registered" } else { "OS image is not allowed" });
        let check = || w.authority.check(Some(&w.view().unwrap()), &root_hashes(1));
        assert_eq!(check().err(), w.has_epochs.then_some(AuthorityError::Root { registered: None }), "{version}");
        w.register_root();
        assert_eq!(check(), Ok(()));
        w.list(kms, "addOsImageHash", IMAGE);
        w.says("Compose hash not allowed");
        w.list(app, "addComposeHash", COMPOSE);
        rpc.send(kms, "setGatewayAppId(string)", &["gateway"]).unwrap();
        let allowed = w.ask(w.query(Operation::AppGetCert, None)).unwrap();
        assert_eq!((allowed.gateway_app_id.as_str(), allowed.current.is_some()), ("gateway", w.has_epochs), "{version}");
        let about = w.authority.about(Some(&w.view().unwrap())).unwrap();
        assert_eq!((about.kms_contract_addr, about.root_epoch), (kms.to_string(), w.has_epochs.then_some(0)));

        assert_eq!(w.answer(|query| query.info.app_id = "77".repeat(20)), "App not registered");
        assert_eq!(w.answer(|query| query.info.compose_hash.truncate(62)), "composeHash must have 32 bytes, got 31");
        assert!(w.answer(|query| query.info.os_image_hash.clear()).starts_with("no OS image hash is known"));
        assert_eq!(w.answer(|query| query.root_hashes = vec![[9; 32]]).starts_with("chain hash"), w.has_epochs, "another cluster");
        assert_eq!(w.answer(|query| query.operation = Operation::KmsServe), "Aggregated MR not allowed");
        w.list(kms, "addKmsAggregatedMr", &"aa".repeat(32));
        w.list(kms, "addKmsDevice", &"dd".repeat(32));
        assert_eq!(w.answer(|query| query.operation = Operation::KmsServe), "yes");
        rpc.send(app, "setRequireTcbUpToDate(bool)", &["true"]).unwrap();
        assert_eq!(w.answer(|query| query.info.tcb_status = "OutOfDate"), "TCB status is not up to date");

        let ticket = LaunchTicket::parse(&"t".repeat(32)).unwrap().unwrap();
        let with_ticket = || w.ask(w.query(Operation::AppGetKey, Some(&ticket)));
        if version != "0.6.5" {
            assert!(matches!(with_ticket(), Err(AuthorityError::Version { .. })), "{version} would ignore the ticket");
            continue;
        }
        rpc.send(app, "advanceAppEpoch(uint256)", &["0"]).unwrap();
        assert_eq!(w.authority.app_epoch(&AppId(app.into_array()), Some(&w.view().unwrap())), Ok(1));
        w.says("Compose hash not allowed");
        let at = |app| w.ask(w.query(Operation::AppGetKey, None).for_epochs(Some(KeyEpochs { root: 0, app }))).map(drop);
        assert_eq!([at(0), at(2)], [Ok(()), Err(AuthorityError::Epoch { kind: "app", current: 1 })]);
        rpc.send(app, "addComposeHashAtEpochs(uint256,uint256,bytes32)", &["1", "1", COMPOSE]).unwrap();
        rpc.send(app, "setRequireLaunchTicket(bool)", &["true"]).unwrap();
        rpc.send(app, "addLaunchTicket(bytes32,string)", &[&hex::encode(ticket.hash()), ""]).unwrap();
        w.says("no launch ticket was presented");
        with_ticket().unwrap();
    }
}

#[test]
fn the_contract_refuses_what_this_project_once_believed() {
    let Some(w) = World::allowing("0.6.5") else { return };
    let send = |signature, arguments: &[&str]| w.anvil.rpc.send(w.contracts.kms, signature, arguments).map_err(|error| error.to_string());
    let refusal = |signature, arguments: &[&str]| send(signature, arguments).unwrap_err();

    // A chain hash with the number of the epoch in it is that of no cluster.
    let [ca, k256] = [CA_PUBKEY, K256_PUBKEY].map(|key| keccak256(hex::decode(key).unwrap()).0);
    let numbered = keccak256([[0; 32], [0; 32], ca, k256].concat()).0;
    assert!(hex::encode(numbered).starts_with("f72b2e5e"));
    assert_eq!(w.answer(|query| query.root_hashes = vec![numbered]), format!("chain hash {CHAIN_HASH}"));
    w.says("yes");

    let (register, ed25519) = ("registerRootEpoch(bytes,bytes,string)", format!("302a300506032b6570032100{IMAGE}"));
    assert!(refusal(register, &[CA_PUBKEY, K256_PUBKEY, ""]).contains("the evidence URL must not be empty"));
    assert!(refusal(register, &[&ed25519, K256_PUBKEY, "url"]).contains("must be P-256"));

    // The second epoch is named by the hash that nodes compute for it.
    let (pop, second) = (functions::named("pop-root-epoch")[0], hex::encode(root_hashes(2)[1]));
    w.register_root();
    assert!(send("popRootEpoch()", &[]).is_err());
    assert!(refusal(pop, &["1", CHAIN_HASH]).contains("another chain hash"));
    send(pop, &["1", &second]).unwrap();
    w.register_root();
    send("activateRootEpoch(uint256,bytes32)", &["1", &second]).unwrap();
    assert!(refusal(pop, &["1", &second]).contains("only before it is activated"));
    let check = |count| w.authority.check(Some(&w.view().unwrap()), &root_hashes(count));
    assert_eq!([check(2), check(1)], [Ok(()), Err(AuthorityError::Root { registered: Some(root_hashes(2)[1]) })]);
}

#[test]
fn a_contract_accepts_the_tcb_that_its_owner_has_set() {
    let Some(w) = World::allowing("0.6.5") else { return };
    let (app, signature) = (w.contracts.app, functions::named("set-tcb-policy")[0]);
    w.anvil.rpc.send(app, "setRequireTcbUpToDate(bool)", &["true"]).unwrap();
    for (advisories, answer) in [("[]", "TCB status is not up to date"), ("[INTEL-SA-00001]", "yes")] {
        w.anvil.rpc.send(app, signature, &["dstack-tdx", "[UpToDate,OutOfDate]", advisories]).unwrap();
        assert_eq!(w.answer(|query| query.info.tcb_status = "OutOfDate"), answer);
    }
}

#[test]
fn one_provider_that_lies_is_outvoted_and_named() {
    let Some(mut w) = World::allowing("0.6.0") else { return };
    let (frozen_at, allowed_at) = (w.request("eth_blockNumber", json!([])), w.view().unwrap());
    w.list(w.contracts.app, "removeComposeHash", COMPOSE);
    let truth = w.view().unwrap();
    assert!(w.authority.ask(&w.query(Operation::AppGetKey, None).at(Some(allowed_at)), NOW).is_ok());
    assert_eq!(w.authority.leased(&w.query(Operation::AppGetKey, None).at(Some(truth.clone())), NOW), None, "a lease ends with its view");

    let block = "eth_getBlockByNumber";
    for (method, place, value, sentence) in [
        ("eth_getProof", "/result/accountProof/0", json!("0xc0"), "contradicted"),
        ("eth_getCode", "/result", json!("0x00"), "contradicted"),
        (block, "/result/stateRoot", json!(format!("0x{IMAGE}")), "contradicted"),
        (block, "/result/hash", json!(format!("0x{IMAGE}")), "contradicted"),
        (block, "/result/timestamp", json!("0x1"), "contradicted"),
        (block, "/result/number", json!("0xffffffffffffffff"), "contradicted"),
        ("eth_chainId", "/result", json!("0x1"), "serves chain 1, and not 31337"),
    ] {
        w.restart(None);
        w.relays[0].falsify(method, place, value);
        assert_eq!(w.view().as_ref(), Ok(&truth));
        w.says("Compose hash not allowed");
        let providers = w.chain.providers();
        until("the liar's name", Duration::from_secs(20), || {
            let standing = providers[0].standing();
            let is_named = standing.deviations > 0 && sentence == "contradicted" || standing.problem.as_deref() == Some(sentence);
            is_named.then_some(()).ok_or(ClusterError::Unexpected { from: place.to_owned(), got: format!("{standing:?}") })
        })
        .unwrap();
        assert!(providers[1..].iter().all(|provider| provider.standing().deviations == 0));
    }
    w.relays[0].freeze(frozen_at);
    assert_eq!(w.view().unwrap().view.head, truth.view.head);
    w.relays[1].falsify(block, "/result/hash", json!(format!("0x{IMAGE}")));
    w.relays[0].falsify(block, "/result/hash", json!(format!("0x{COMPOSE}")));
    w.says("3 answers differ");

    // The honest ones are a block apart, and the liar claims the later block without showing it.
    let (ahead, behind) = (format!("{:#x}", truth.view.head.number), format!("{:#x}", truth.view.head.number - 1));
    for (relay, claimed) in w.relays.iter().zip([ahead.clone(), behind.clone()]) {
        let ahead = ahead.clone();
        relay.behave(move |mut request, ask| {
            match request.pointer_mut("/params/0") {
                Some(tag) if *tag == "latest" => *tag = json!(claimed),
                Some(number) if *number == ahead => *number = json!("0xffff"),
                _ => {}
            }
            (200, ask(&request))
        });
    }
    assert_eq!(format!("{:#x}", w.panel().head().unwrap().number), behind);
}

#[test]
fn each_bad_answer_and_setting_has_its_sentence() {
    let Some(mut w) = World::allowing("0.5") else { return };
    let block = "eth_getBlockByNumber";
    for (method, place, value, sentence) in [
        (block, "/result", Value::Null, "answered null to eth_getBlockByNumber: it is behind, or has pruned the block"),
        (block, "/result/number", json!("12"), "answered \"12\" in place of a number in hex"),
        (block, "/result/timestamp", json!("0x0g"), "in place of a number in hex"),
        (block, "/result/hash", json!("0x00"), "in place of bytes in hex"),
        (block, "/result/extraData", json!("0".repeat(1 << 20)), "answered more than 1 MiB"),
        ("eth_getProof", "/result", Value::Null, "answered null to eth_getProof: it is behind, or has pruned the block"),
        ("eth_getProof", "/result/accountProof", json!("0x"), "in place of a list"),
        ("eth_getProof", "/result/accountProof/0", json!("0x0"), "in place of bytes in hex"),
    ] {
        w.relays.iter().for_each(|relay| relay.falsify(method, place, value.clone()));
        w.says(sentence);
    }
    w.relays.iter().for_each(|relay| relay.behave(|_, _| (502, json!("down"))));
    w.says("answered status 502 without a JSON-RPC result");
    w.relays.iter().for_each(Relay::be_honest);
    w.says("yes");

    // This contract answers every call with a string that points outside.
    w.request("anvil_setCode", json!([Address::repeat_byte(6).to_string(), "0x60015f526210000060205260405ff3"]));
    w.request("evm_mine", json!([]));
    let good = w.settings.clone();
    for (settings, sentence) in [
        (ChainSettings { kms_contract: [6; 20], ..good.clone() }, "expected a result in the ABI of DstackKms"),
        (ChainSettings { kms_contract: [7; 20], ..good.clone() }, "0x0707070707070707070707070707070707070707 has no code in block"),
        (ChainSettings { chain_id: 1, ..good.clone() }, "serves chain 31337, and not 1"),
        (
            ChainSettings { hosts: vec![HOSTS[0].to_owned(), "rpc.example".to_owned()], ..good.clone() },
            "expected 2 providers at 127.0.0.1, rpc",
        ),
    ] {
        w.settings = settings;
        w.says(sentence);
    }
    assert!(ChainSettings { quorum: 4, ..good.clone() }.check().unwrap_err().to_string().contains("at most the number of hosts"));

    let (chain, asked) =
        (Chain::new([(w.relays[0].url().parse().unwrap(), None)], Duration::from_secs(20)).unwrap(), Arc::new(AtomicUsize::new(0)));
    let count = Arc::clone(&asked);
    w.relays[0].behave(move |_, _| (429, json!(count.fetch_add(1, Ordering::SeqCst))));
    for _ in 0..20 {
        assert!(
            chain.providers()[0].request("eth_chainId", &json!([])).unwrap_err().to_string().contains("limits requests with status 429")
        );
    }
    assert!(asked.load(Ordering::SeqCst) < 10, "it is left alone");
}

#[test]
fn an_upgrade_of_the_kms_contract_counts_from_its_block_on() {
    let Some(w) = World::allowing("0.6.0") else { return };
    let before = w.view().unwrap();
    w.says("yes");
    let next = w.anvil.create("Kms065", "()", &[]).unwrap().to_string();
    w.anvil.rpc.send(w.contracts.kms, "upgradeToAndCall(address,bytes)", &[&next, "0x"]).unwrap();
    w.says("Root epoch not registered");
    assert!(w.authority.ask(&w.query(Operation::AppGetKey, None).at(Some(before)), NOW).is_ok());
}

#[test]
fn a_reorganisation_is_followed_unless_it_replaces_the_settled_block() {
    let Some(mut w) = World::allowing("0.5") else { return };
    w.settings.grant = Grant::Finalized;
    w.says("allowed now, but not yet in the finalized block");
    w.request("anvil_mine", json!([4]));
    w.says("yes");
    w.list(w.contracts.app, "removeComposeHash", COMPOSE);
    w.says("Compose hash not allowed");

    let last = w.view().unwrap().view;
    assert_eq!(w.panel().confirm(Grant::Head, &last, None, 0), Ok(Duration::ZERO));
    let unsettled = View { settled: last.head, ..last };
    assert!(w.panel().confirm(Grant::Head, &unsettled, None, 0).unwrap_err().to_string().contains("have not settled"));
    w.request("anvil_reorg", json!([1, []]));
    assert_ne!(w.panel().observe(Grant::Head, Some(&last)).unwrap().head, last.head);
    assert!(w.panel().confirm(Grant::Head, &last, None, 0).unwrap_err().to_string().contains("have another block"));
    w.says("yes");

    // The chain has grown since, so its settled block alone would not show the loss.
    w.request("anvil_reorg", json!([7, []]));
    w.request("anvil_mine", json!([4]));
    assert_eq!(w.panel().observe(Grant::Head, Some(&last)), Err(AuthorityError::Rewritten { number: last.settled.number }));
}

#[test]
fn a_node_gets_no_signature_for_an_outdated_head_or_settled_block() {
    let Some(w) = World::allowing("0.5") else { return };
    let old = w.view().unwrap().view;
    w.request("evm_increaseTime", json!([1000]));
    w.request("evm_mine", json!([]));
    let successor_s = w.view().unwrap().view.head.time;
    assert_eq!(w.panel().confirm(Grant::Head, &old, None, successor_s + 20), Ok(Duration::from_secs(20)));
    w.request("anvil_mine", json!([4]));
    let held_back = View { settled: old.settled, ..w.view().unwrap().view };
    assert!(w.panel().confirm(Grant::Head, &held_back, None, 0).unwrap_err().to_string().contains("much later blocks"));
}

/// The provider takes `delay_ms` to name this block for `tag`, and is honest otherwise.
fn claim(relay: &Relay, tag: &'static str, number: u64, delay_ms: u64) {
    relay.behave(move |mut request, ask| {
        if let Some(asked) = request.pointer_mut("/params/0").filter(|asked| **asked == tag) {
            *asked = json!(format!("{number:#x}"));
            std::thread::sleep(Duration::from_millis(delay_ms));
        }
        (200, ask(&request))
    });
}

#[test]
fn one_provider_gains_nothing_where_the_others_settle_at_different_times() {
    let Some(w) = World::allowing("0.5") else { return };
    let earlier = w.view().unwrap().view.settled;
    w.request("anvil_mine", json!([4]));
    // The liar is with the faster provider for the proposer, and with the slower one for a signer.
    claim(&w.relays[1], "finalized", earlier.number, 600);
    let view = w.view().unwrap().view;
    assert_eq!(view.settled, earlier);
    claim(&w.relays[0], "finalized", earlier.number, 0);
    assert_eq!(w.panel().confirm(Grant::Head, &view, None, 0), Ok(Duration::ZERO));

    // It is silent. Once that is known, a view does not wait out its time limit.
    let limit = Duration::from_secs(4);
    let (panel, _silence) = with_silent_provider(&w, limit);
    until("a view in less than the time limit", Duration::from_secs(100), || {
        let (begun, view) = (std::time::Instant::now(), panel.observe(Grant::Head, None));
        let is_fast = begun.elapsed() < limit && view.as_ref().is_ok_and(|view| view.settled == earlier);
        is_fast.then_some(()).ok_or(ClusterError::Unexpected { from: "the panel".into(), got: format!("{view:?}") })
    })
    .unwrap();
}

/// A panel with this time limit, whose first provider is silent until the sender is dropped.
fn with_silent_provider(w: &World, limit: Duration) -> (Panel, std::sync::mpsc::Sender<()>) {
    let chain = Chain::new(w.relays.iter().map(|relay| (relay.url().parse().unwrap(), None)), limit).unwrap();
    let (end, ended) = std::sync::mpsc::channel();
    let ended = std::sync::Mutex::new(ended);
    w.relays[0].behave(move |_, _| (503, json!(ended.lock().unwrap().recv_timeout(Duration::from_secs(120)).is_ok())));
    (chain.panel(&w.settings).unwrap(), end)
}

#[test]
fn the_first_view_does_not_wait_out_a_silent_provider_where_the_others_agree() {
    let Some(w) = World::allowing("0.5") else { return };
    let (settled, limit) = (w.view().unwrap().view.settled, Duration::from_secs(12));
    // A busy machine can delay one attempt. Code that waits out the provider fails them all, because each has a new panel.
    until("a first view in less than the time limit", Duration::from_secs(120), || {
        let ((panel, _silence), begun) = (with_silent_provider(&w, limit), std::time::Instant::now());
        let view = panel.observe(Grant::Head, None);
        let is_prompt = begun.elapsed() < limit;
        is_prompt
            .then(|| assert_eq!(view.unwrap().settled, settled))
            .ok_or(ClusterError::Unexpected { from: "the panel".into(), got: "a late view".into() })
    })
    .unwrap();
}

#[test]
fn a_provider_cannot_age_the_head_that_a_command_reads() {
    let Some(w) = World::allowing("0.5") else { return };
    // The other two differ on the settled block, so the liar is waited for. Meanwhile the chain goes on.
    claim(&w.relays[1], "finalized", w.view().unwrap().view.settled.number - 1, 0);
    w.relays[0].behave(|request, ask| {
        if request["params"][0] == "finalized" {
            std::thread::sleep(Duration::from_millis(500));
            ask(&json!({"jsonrpc": "2.0", "id": 1, "method": "anvil_mine", "params": [10]}));
        }
        (200, ask(&request))
    });
    assert_eq!(w.panel().current(Grant::Head).unwrap().head, w.panel().head().unwrap());
}

#[test]
fn a_provider_that_claims_old_blocks_is_outvoted_by_a_slow_one() {
    let Some(w) = World::allowing("0.5") else { return };
    w.request("evm_increaseTime", json!([100]));
    w.request("anvil_mine", json!([4]));
    let (truth, liar, slow) = (w.view().unwrap().view, &w.relays[0], &w.relays[1]);
    let (head, settled) = (truth.head.number, truth.settled.number);
    // With this time limit, a provider is slow after 6 s, and then gets 3 s.
    let chain = Chain::new(w.relays.iter().map(|relay| (relay.url().parse().unwrap(), None)), Duration::from_secs(12)).unwrap();
    let panel = chain.panel(&w.settings).unwrap();
    // It becomes slow, answers at once again, and is then waited for because the result is far behind.
    for (delay_ms, claimed) in [(6100, head - 1), (0, head - 1), (4000, 1)] {
        claim(slow, "latest", head, delay_ms);
        claim(liar, "latest", claimed, 0);
        assert_eq!(panel.head(), Ok(truth.head), "{delay_ms} ms");
    }
    // A signer waits for it rather than refuse a view.
    claim(slow, "finalized", settled, 4000);
    claim(liar, "finalized", settled - 1, 0);
    assert_eq!(panel.confirm(Grant::Head, &truth, None, 0), Ok(Duration::ZERO));
}

#[test]
fn a_thief_hides_no_call_behind_a_long_log_decoys_or_a_providers_limits() {
    let Some(w) = World::new("0.5") else { return };
    let (rpc, app) = (&w.anvil.rpc, w.contracts.app.to_string());
    let admin = rpc.accounts().unwrap()[0].to_string();
    let manager = w.anvil.create("AccessManager", "(address)", &[&admin]).unwrap();
    rpc.send(manager, "setTargetFunctionRole(address,bytes4[],uint64)", &[&app, "[0xdfc77223]", "1"]).unwrap();
    ["1", "0"].iter().for_each(|role| rpc.send(manager, "grantRole(uint64,address,uint32)", &[role, &admin, "1000"]).unwrap());
    let schedule = "schedule(address,bytes,uint48)";
    rpc.send(manager, schedule, &[&app, &format!("dfc77223{COMPOSE}{}", "00".repeat(530_000)), "0"]).unwrap();
    let decoys =
        (0..257u32).map(|number| hex::encode(dstack_onchain::functions::encode(schedule, &[&app, &format!("{number:08x}"), "0"]).unwrap()));
    let mut history = History::new(manager);
    let guarded = |history: &History| history.waiting().filter(|call| call.is_guarded).count();

    // The providers give two blocks at once, and at first none of the older ones.
    let newest = w.view().unwrap().view.head.number;
    w.request("anvil_mine", json!([8]));
    for oldest in [newest + 1, 0] {
        for relay in &w.relays {
            relay.behave(move |request, ask| {
                let number = |name| request["params"][0][name].as_str().map(|text| u64::from_str_radix(&text[2..], 16).unwrap());
                let is_refused = number("fromBlock").zip(number("toBlock")).is_some_and(|(from, to)| to > from + 1 || from < oldest);
                (200, if is_refused { json!({"error": {"message": "range"}}) } else { ask(&request) })
            });
        }
        history.update(&w.panel(), &w.view().unwrap().view).unwrap();
        assert_eq!((history.gap().is_none(), guarded(&history)), (oldest == 0, usize::from(oldest == 0)));
    }
    assert!(!history.has_known_origin, "it was not made by the deployment proxy");

    rpc.send(manager, "multicall(bytes[])", &[&format!("[{}]", Vec::from_iter(decoys).join(","))]).unwrap();
    rpc.send(manager, schedule, &[&app, &format!("dfc77223{IMAGE}"), "0"]).unwrap();
    history.update(&w.panel(), &w.view().unwrap().view).unwrap();
    assert_eq!((history.gap().is_some(), guarded(&history)), (true, 2));
}

#[test]
fn the_managers_code_is_that_of_the_package() {
    let Some(kit) = kit() else { return };
    assert_eq!(Anvil::start(&kit, None).unwrap().code("AccessManager").unwrap(), dstack_onchain::governance::manager_code());
}
