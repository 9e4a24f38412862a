//! Tests of a cluster whose apps a contract decides about, and of that contract's governance, on a real anvil with real Safes.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use dstack_anvil::{Anvil, CA_PUBKEY, CHAIN_HASH, CHAIN_ID, Contracts, FIRST_KEY, HOSTS, K256_PUBKEY, Relay, Safe, kit};
use dstack_emulator::guest_image;
use dstack_fixtures::pages;
use dstack_onchain::functions::encode;
use dstack_onchain::keccak256;
use dstack_onchain::transaction::{Call, safe_batch};
use dstack_onchain::witness::{FOLDER, Witness};
use dstack_processes::process::outcome;
use dstack_processes::{Binaries, Cluster, ClusterSpec, ENDING, FORMING, MachineKind, value};
use dstack_protocol::codec::Reader;
use dstack_protocol::{RefusalCode, Wire as _};
use futures::StreamExt as _;
use serde_json::{Value, json};

use crate::dstack::{Guests, soon};
use crate::site::turn;
use crate::workload::{Workload, compose_file, key_requests};

const IMAGE: &str = "1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a";
const OTHER: &str = "0707070707070707070707070707070707070707070707070707070707070707";

/// A chain with its contracts, a Safe of 4 of 5 owners, and a guardian of 1 of 3.
struct Owners {
    anvil: Anvil,
    contracts: Contracts,
    safe: Safe,
    guardian: Safe,
    dir: tempfile::TempDir,
}

impl Owners {
    fn new(kit: &Path, version: &str, block_time_s: Option<u32>) -> Self {
        let (anvil, dir) = (Anvil::start(kit, block_time_s).unwrap(), tempfile::tempdir().unwrap());
        let mut key = tempfile::NamedTempFile::new_in(dir.path()).unwrap();
        std::io::Write::write_all(&mut key, FIRST_KEY.as_bytes()).unwrap();
        key.persist(dir.path().join("owner.key")).unwrap();
        Self {
            contracts: anvil.contracts(version).unwrap(),
            safe: anvil.safe(1..6, 4).unwrap(),
            guardian: anvil.safe(6..9, 1).unwrap(),
            anvil,
            dir,
        }
    }

    /// All that `dstack chain` prints for these words, as an error if it fails. Names in capitals stand for addresses.
    fn tool(&self, words: &str) -> Result<String, String> {
        let names =
            [("KMS", self.contracts.kms), ("APP", self.contracts.app), ("SAFE", self.safe.address), ("GUARDIAN", self.guardian.address)];
        let words = names.iter().fold(words.to_owned(), |words, (name, address)| words.replace(name, &address.to_string()));
        let mut command = Command::new(Binaries::find().unwrap().path("dstack").unwrap());
        command.arg("chain").args(words.split(' ')).current_dir(&self.dir).env("DSTACK_PROVIDERS", self.anvil.urls().join(","));
        let (status, out, errors) = outcome(&mut command).unwrap();
        if status.success() { Ok(out + &errors) } else { Err(out + &errors) }
    }

    fn shows(&self, words: &str, sentence: &str) -> String {
        let said = self.tool(words).unwrap_or_else(|error| panic!("{words}: {error}"));
        assert!(said.contains(sentence), "{words}: expected {sentence:?}, got {said}");
        said
    }

    fn refuses(&self, words: &str, sentence: &str) {
        let said = self.tool(words).expect_err(words);
        assert!(said.contains(sentence), "{words}: expected {sentence:?}, got {said}");
    }

    fn signs(&self, safe: Safe, file: &str, signers: usize) -> bool {
        let batch = serde_json::from_slice(&std::fs::read(self.dir.path().join(file)).unwrap()).unwrap();
        safe.execute(&self.anvil.rpc, &batch, signers).inspect_err(|error| eprintln!("{file}: {error}")).is_ok()
    }

    /// Returns the address of the manager.
    fn govern(&self) -> String {
        let govern = "govern --contract KMS,APP --safe SAFE --guardian GUARDIAN --out govern.json";
        self.refuses(govern, "dstack chain propose transfer-ownership");
        for contract in ["KMS", "APP"] {
            self.shows(&format!("propose transfer-ownership SAFE --contract {contract} --send-with owner.key"), "transaction=0x");
        }
        let manager = value(&self.shows(govern, "delay of 172800 s"), "manager").unwrap();
        assert!(!self.signs(self.safe, "govern.json", 3) && self.signs(self.safe, "govern.json", 4));
        manager
    }

    fn pass_days(&self, days: f64) {
        self.anvil.rpc.request("evm_increaseTime", json!([(days * 86_400.0) as u64])).unwrap();
        self.anvil.rpc.request("evm_mine", json!([])).unwrap();
    }
}

#[test]
fn additions_wait_removals_do_not_and_stolen_keys_are_cancelled() {
    let Some(kit) = kit() else { return };
    for version in ["0.5", "0.6.5"] {
        let o = Owners::new(&kit, version, None);
        o.shows("owners KMS", "warning: one key can allow any code at once");
        o.refuses("propose renounce-ownership --contract KMS --out x.json", "nobody could ever revoke");
        o.refuses("propose add-device 07 --contract APP --out x.json", "expected 64 hex digits");
        o.refuses(&format!("propose add-compose-hash {OTHER} --contract KMS --out x.json"), "has no function add-compose-hash");
        o.refuses(&format!("owners {}", &OTHER[..40]), "has no code in block");
        o.refuses("check http://rpc.example/key", "http only to this machine");
        let relays = o.anvil.relays().unwrap();
        relays[0].falsify("eth_getProof", "/result/storageProof", json!([]));
        o.refuses(&format!("check --contract KMS {}", Vec::from_iter(relays.iter().map(Relay::url)).join(" ")), "gave no proof of slot");
        let manager = o.govern();
        let said = o.shows("owners KMS APP", "4 of 5, delay 172800 s");
        assert!(said.contains("1 of 3, delay 0 s") && !said.contains("warning"), "{said}");
        let is_allowed = || {
            let info = format!("({0},{OTHER},{0},{OTHER},{OTHER},{OTHER},{OTHER},a,[])", o.contracts.app);
            let signature = "isAppAllowed((address,bytes32,address,bytes32,bytes32,bytes32,bytes32,string,string[]))";
            o.anvil.rpc.call(o.contracts.app, signature, &[&info]).unwrap()[31] == 1
        };

        let add = format!("propose add-compose-hash {OTHER} --app-id APP");
        o.shows(&format!("{add} --out add.json"), "delay_s=172800");
        // The files of a call that waits are needed days later.
        for (function, file) in [("add-device", "add.json"), ("add-device", "add.other"), ("remove-device", "add.execute.json")] {
            o.refuses(&format!("propose {function} {OTHER} --app-id APP --out {file}"), "nothing is overwritten");
        }
        o.refuses(&format!("{add} --send-with owner.key"), "the sender lacks the role");
        assert!(!o.signs(o.safe, "add.json", 3) && !o.signs(o.guardian, "add.json", 1) && !o.signs(o.guardian, "add.execute.json", 1));
        assert!(!o.signs(o.safe, "add.execute.json", 4) && o.signs(o.safe, "add.json", 4));
        o.pass_days(1.99);
        assert!(!o.signs(o.safe, "add.execute.json", 4) && !is_allowed());
        o.pass_days(0.02);
        assert!(o.signs(o.safe, "add.execute.json", 4) && is_allowed());
        o.shows(&format!("propose remove-compose-hash {IMAGE} --app-id APP --out x.json"), "warning: this call would change nothing");
        let said =
            o.shows(&format!("propose remove-compose-hash {OTHER} --app-id APP --out remove.json"), "call: execute removeComposeHash");
        assert!(!said.contains("warning"), "{said}");
        assert!(o.signs(o.guardian, "remove.json", 1) && !is_allowed());

        // A thief has all keys of the Safe, and tries each way round the delay. The guardian cancels them all.
        let remap = format!("set-target-function-role APP [0xdfc77223] 2 --contract {manager}");
        let grant = format!("grant-role 1 SAFE 0 --contract {manager}");
        let upgrade = format!("upgrade-to-and-call {} 0x --contract APP", o.anvil.create("App05", "()", &[]).unwrap());
        let attempts = [&add["propose ".len()..], &remap, &grant, &upgrade, "transfer-ownership SAFE --contract KMS"];
        for (number, attempt) in attempts.iter().enumerate() {
            o.shows(&format!("propose {attempt} --out {number}.json"), "call: schedule");
            assert!(!o.signs(o.safe, &format!("{number}.execute.json"), 5) && o.signs(o.safe, &format!("{number}.json"), 5), "{attempt}");
        }
        let data = encode("setTargetFunctionRole(address,bytes4[],uint64)", &[&o.contracts.app.to_string(), "[0xdfc77223]", "2"]).unwrap();
        let direct = Call { to: manager.parse().unwrap(), data, meaning: String::new() };
        assert!(o.safe.execute(&o.anvil.rpc, &safe_batch(CHAIN_ID, "", &[direct]), 5).is_err());
        assert_eq!(o.shows("owners APP", "WAITS     upgradeToAndCall(0x").matches("WAITS").count(), attempts.len());
        let decoy = encode("schedule(address,bytes,uint48)", &[&o.contracts.app.to_string(), "deadbeef", "0"]).unwrap();
        let decoy = Call { to: manager.parse().unwrap(), data: decoy, meaning: String::new() };
        o.safe.execute(&o.anvil.rpc, &safe_batch(CHAIN_ID, "", &[decoy]), 5).unwrap();
        o.shows("propose cancel --contract APP --out cancel.json", "call: cancel grantRole(1, ");
        assert!(o.signs(o.guardian, "cancel.json", 1));
        o.refuses("propose cancel --contract APP --out cancel.json", "no such call waits");
        o.pass_days(7.01);
        assert!((0..attempts.len()).all(|number| !o.signs(o.safe, &format!("{number}.execute.json"), 5)) && !is_allowed());

        // The guardian cannot prevent its own dismissal.
        o.shows(&format!("propose revoke-role 2 GUARDIAN --contract {manager} --out dismiss.json"), "delay_s=604800");
        assert!(o.signs(o.safe, "dismiss.json", 4));
        let id = o.shows("owners KMS", "WAITS     revokeRole").split_once("revokeRole").unwrap().1.split_once(", id ").unwrap().1[..66]
            .to_owned();
        o.shows(&format!("propose cancel {id} --contract KMS --out stay.json"), "revokeRole");
        assert!(!o.signs(o.guardian, "stay.json", 1));
        o.pass_days(7.01);
        assert!(o.signs(o.safe, "dismiss.execute.json", 4));
        o.shows("owners KMS", "warning: nobody else can cancel the calls of the governor");
    }
}

#[test]
fn root_epochs_and_unknown_functions_are_the_governors() {
    let Some(kit) = kit() else { return };
    let o = Owners::new(&kit, "0.6.5", None);
    let register = |ca: &str, url| format!("propose register-root-epoch {ca} {K256_PUBKEY} {url} --contract KMS");

    // What the contract would refuse is said before a file is written or a transaction is sent.
    let height = || o.anvil.rpc.request("eth_blockNumber", json!([])).unwrap();
    let before = height();
    for destination in ["--out never.json", "--send-with owner.key"] {
        o.refuses(&format!("{} {destination}", register(CA_PUBKEY, "")), "the evidence URL must not be empty");
        o.refuses(&format!("{} {destination}", register(&format!("302a300506032b6570032100{OTHER}"), "url")), "must be P-256");
    }
    assert!(height() == before && !o.dir.path().join("never.json").exists());
    o.shows(&format!("propose add-os-image {IMAGE} --contract KMS --send-with owner.key"), "addOsImageHashAtEpochs(0, 0, ");
    for _ in 0..2 {
        o.shows(&format!("{} --send-with owner.key", register(CA_PUBKEY, "https://kms.example/genesis")), "transaction=0x");
    }
    o.refuses("propose assign-role setLimit(uint256) governor --contract KMS --out x.json", "no AccessManager owns");

    o.govern();
    let [ca, k256] = [CA_PUBKEY, K256_PUBKEY].map(|key| keccak256(hex::decode(key).unwrap()).to_vec());
    let pop = format!("pop-root-epoch 1 {} --contract KMS", keccak256([hex::decode(CHAIN_HASH).unwrap(), ca, k256].concat()));
    let [of_kms, of_app] =
        ["KMS", "APP"].map(|contract| format!("set-tcb-policy dstack-tdx [UpToDate,OutOfDate] [] --contract {contract}"));
    for (number, call) in [pop, of_kms, of_app].iter().enumerate() {
        o.shows(&format!("propose {call} --out {number}.json"), "delay_s=172800");
        assert!(o.signs(o.safe, &format!("{number}.json"), 4), "{call}");
    }
    o.pass_days(2.01);
    assert!((0..3).all(|number| o.signs(o.safe, &format!("{number}.execute.json"), 4)));

    // A function without a role is the admin's.
    let unknown = "setSevSnpTcbRequirements(string)";
    o.shows(&format!("propose {unknown} none --contract KMS --out slow.json"), "delay_s=604800");
    o.refuses("propose assign-role setLimit(uint) governor --contract KMS --out x.json", "takes a signature and a role");
    o.refuses("propose assign-role setAllowAnyDevice(bool) guardian --contract APP --out x.json", "does not belong to the guardian");
    o.shows(&format!("propose assign-role {unknown} governor --contract KMS --out role.json"), "delay_s=604800");
    assert!(o.signs(o.safe, "role.json", 4));
    o.pass_days(7.01);
    assert!(o.signs(o.safe, "role.execute.json", 4));
    let said = o.shows(&format!("propose {unknown} none --contract KMS --out snp.json"), "delay_s=172800");
    assert!(said.contains("call: schedule setSevSnpTcbRequirements(\"none\")") && o.signs(o.safe, "snp.json", 4), "{said}");
    o.shows("propose cancel --contract KMS --out cancel.json", "call: cancel unknown function 0x");
    assert!(o.signs(o.guardian, "cancel.json", 1) && o.signs(o.safe, "snp.json", 4));
    o.pass_days(2.01);
    assert!(o.signs(o.safe, "snp.execute.json", 4));
}

#[test]
fn anybody_registers_a_further_app() {
    let Some(kit) = kit() else { return };
    for version in ["0.5", "0.6.5"] {
        let o = Owners::new(&kit, version, None);
        let register = |words: &str| format!("register-app --send-with owner.key --contract {words}");
        let is_registered = |app: &str| o.anvil.rpc.call(o.contracts.kms, "registeredApps(address)", &[app]).unwrap()[31] == 1;
        o.refuses(&register("APP"), "is no DstackKms contract");
        o.refuses(&register(&format!("KMS --app-id {}", &OTHER[..40])), "has no code in block");

        let app = value(&o.shows(&register("KMS --owner SAFE"), "create and register"), "app_id").unwrap();
        assert!(is_registered(&app) && app != hex::encode(o.contracts.app));
        o.shows(&format!("owners {app}"), "belongs to the Safe");
        o.shows(&format!("propose add-compose-hash {OTHER} --app-id {app} --out add.json"), "addComposeHash");
        assert!(o.signs(o.safe, "add.json", 4));

        let own = hex::encode(o.anvil.create("HostileApp", "()", &[]).unwrap());
        assert!(!is_registered(&own));
        o.shows(&register(&format!("KMS --app-id {own}")), &format!("app_id={own}"));
        assert!(is_registered(&own));
    }
}

#[test]
fn an_empty_chain_gets_a_governed_app() {
    let Some(_turn) = kit().and_then(|_| turn()) else { return };
    pages::follow_pages(&["test-cluster.md", "governance.md"], tempfile::tempdir().unwrap().path(), &[]);
}

struct World {
    cluster: Cluster,
    workload: Workload,
    runtime: tokio::runtime::Runtime,
}

impl World {
    /// One request for keys, which `seat` coordinates.
    fn release(&self, seat: u16) -> impl Future<Output = Result<(), String>> {
        let url = self.cluster.kms_urls().split(',').nth(usize::from(seat) - 1).unwrap().to_owned();
        let client = self.workload.client_with(&url, dstack_client::Settings { patience: Duration::from_secs(3), ..Default::default() });
        async move { client.release(&self.workload.app_id, &key_requests()).await.map(drop).map_err(|error| error.to_string()) }
    }

    fn served(&self, seat: u16) {
        soon("keys", || self.runtime.block_on(self.release(seat)));
    }

    /// Waits for a refusal with that text. It returns when the last request began that got keys.
    fn refused(&self, seat: u16, text: &str) -> Option<Instant> {
        let mut last_key = None;
        soon(text, || match (Instant::now(), self.runtime.block_on(self.release(seat))) {
            (_, Err(error)) if error.contains(text) => Ok(last_key),
            (_, Err(error)) => Err(error),
            (begun, Ok(())) => Err(format!("keys, as at {:?}", last_key.replace(begun))),
        })
    }

    /// Sends requests to `seat` until its metric is above zero, and returns the value.
    fn counted(&mut self, seat: u16, metric: &str) -> f64 {
        soon(metric, || {
            let _any = self.runtime.block_on(self.release(seat));
            self.cluster.node(seat).metric(metric).ok().filter(|value| *value > 0.0).ok_or_else(String::new)
        })
    }

    fn status(&mut self, seat: u16, pointer: &str) -> Value {
        self.cluster.node(seat).status().unwrap().pointer(pointer).cloned().unwrap_or_default()
    }

    /// Waits until `cluster status` shows that text, with a verdict of `SERVES` or with another.
    fn verdict_is(&self, serves: bool, text: &str) {
        soon(text, || {
            let (status, out, _) = outcome(&mut self.cluster.with_genesis(["cluster", "status"]).unwrap()).unwrap();
            if (status.success(), out.contains("SERVES")) == (serves, serves) && out.contains(text) { Ok(()) } else { Err(out) }
        });
    }

    fn set_chain(&self, kms: &str) {
        let mut set =
            self.cluster.proposal(&["chain", "set", "--chain-id", "31337", "--host", &HOSTS.join(","), "--contract", kms]).unwrap();
        self.cluster.apply(&mut set).unwrap();
    }

    /// Boots 50 guests a second over all nodes, calls `revoke` after three seconds, and returns the time from then to each node's last key.
    fn last_keys(&self, revoke: impl FnOnce() + Send) -> [Duration; 3] {
        let (begun, urls) = (Instant::now(), self.cluster.kms_urls());
        let clients = Vec::from_iter(urls.split(',').map(|url| self.workload.client(url)));
        let boot = async |number: u32| {
            tokio::time::sleep_until((begun + number * Duration::from_millis(20)).into()).await;
            let released = clients[number as usize % 3].release(&self.workload.app_id, &key_requests()).await;
            (number as usize % 3, released.is_ok().then(Instant::now))
        };
        let (revoked, boots) = std::thread::scope(|scope| {
            let revoked = scope.spawn(|| (std::thread::sleep(Duration::from_secs(3)), revoke(), Instant::now()).2);
            // A machine that cannot keep up makes fewer boots, and no longer queue.
            let numbers = (0..).take_while(|_| begun.elapsed() < Duration::from_secs(13));
            let boots: Vec<_> = self.runtime.block_on(futures::stream::iter(numbers).map(boot).buffer_unordered(6).collect());
            (revoked.join().unwrap(), boots)
        });
        let last_of = |node| boots.iter().filter(|boot| boot.0 == node).filter_map(|boot| boot.1).max().unwrap();
        let last = [0, 1, 2].map(|node| last_of(node).saturating_duration_since(revoked));
        eprintln!(
            "{} boots in 13 s, {} with keys, the last {last:?} after the removal",
            boots.len(),
            boots.iter().filter_map(|boot| boot.1).count()
        );
        last
    }
}

fn urls(relays: &[Relay]) -> String {
    format!("{:?}", Vec::from_iter(relays.iter().map(Relay::url)))
}

#[test]
fn the_chain_decides_and_no_provider_or_node_can_overrule_it() {
    let Some(kit) = kit() else { return };
    let o = Owners::new(&kit, "0.6.5", Some(2));
    let (own, shared, kms) = (o.anvil.relays().unwrap(), o.anvil.relays().unwrap(), o.contracts.kms.to_string());
    let section = format!(
        "mode = \"pinned\"\n\n[dstack]\nlisten = \"127.0.0.1:0\"\nhosts = [\"kms.test\"]\n\n\
         [authority]\nkind = \"chain\"\nproviders = {}\nos_images = {{ {:?} = {IMAGE:?} }}",
        urls(&shared),
        hex::encode(guest_image()),
    );
    let mut cluster = Cluster::plan(&ClusterSpec { collateral: section, ca_algorithm: "p256", ..ClusterSpec::default() }).unwrap();
    cluster.node(1).reconfigure(&urls(&shared), &urls(&own)).unwrap();
    cluster.start_all().unwrap();
    let pin = cluster.init().unwrap();
    let app = cluster.measure("web", &compose_file(cluster.dir(), "web", "alpine:3"), MachineKind::Tdx).unwrap();
    let workload = Workload::boot_document(&cluster, "web", &std::fs::read(&app.compose).unwrap(), &hex::encode(o.contracts.app));
    let mut delegate = cluster.policy("propose").unwrap();
    delegate.args("--delegation --ask-authority --name chain --platform tdx --any-os-image --boot-only none".split(' '));
    cluster.apply(delegate.args(["--class", "disk,env,k256,p256,custom", "--path", "prefix:"])).unwrap();
    let (genesis, hash) = (cluster.genesis().display().to_string(), app.compose_hash);
    let mut w = World { cluster, workload, runtime: crate::workload::runtime() };
    w.refused(1, "CHAIN_UNSET");
    soon("format 3", || Some(w.status(1, "/state/format")).filter(|format| format.as_u64() >= Some(3)).ok_or_else(String::new));
    w.set_chain(&kms);

    // The owner follows the refusals.
    w.refused(1, "Root epoch not registered");
    w.verdict_is(false, "refuses every app: AUTHORITY_ROOT");
    let explain = format!("explain --genesis {genesis} --app-id APP --compose-hash {hash} --os-image {IMAGE}");
    o.refuses(&explain, "register-root-epoch");
    let roots = outcome(w.cluster.with_genesis(["cluster", "root-epoch"]).unwrap().arg("--pin").arg(pin)).unwrap().1;
    let [ca, k256] = ["ca_pubkey", "k256_pubkey"].map(|name| value(&roots, name).unwrap());
    o.tool(&format!("propose register-root-epoch {ca} {k256} none --contract KMS --send-with owner.key")).unwrap();
    // One answer names all that is missing, because each addition could wait for days.
    o.anvil.rpc.send(o.contracts.app, "setAllowAnyDevice(bool)", &["false"]).unwrap();
    o.refuses(&explain, "and: give --device-id");
    o.refuses(&format!("{explain} --device-id {OTHER}"), "and: dstack chain propose add-device 0707");
    o.tool("propose set-allow-any-device true --contract APP --send-with owner.key").unwrap();
    let said = o.tool(&explain).unwrap_err();
    let remedies = Vec::from_iter(said.lines().filter_map(|line| line.split_once("dstack chain ")?.1.split(" --out").next()));
    assert_eq!(remedies.len(), 2, "{said}");
    remedies.iter().for_each(|remedy| _ = o.tool(&format!("{remedy} --send-with owner.key")).unwrap());
    o.shows(&explain, "allowed=yes");
    (1..=3).for_each(|seat| w.served(seat));
    w.verdict_is(true, "3 of 3 ready");
    let (_, meta) = Guests::new(&mut w.cluster);
    assert_eq!((&meta["chain_id"], &meta["kms_contract_address"]), (&json!(CHAIN_ID), &json!(kms)));

    let list = |verb| {
        o.anvil.rpc.send(o.contracts.app, &format!("{verb}ComposeHashAtEpochs(uint256,uint256,bytes32)"), &["0", "0", &hash]).unwrap()
    };
    let allowed_at = o.anvil.rpc.request("eth_getBlockByNumber", json!(["latest", false])).unwrap();
    let during_s = u64::from_str_radix(&allowed_at["timestamp"].as_str().unwrap()[2..], 16).unwrap() + 10;
    let last = w.last_keys(|| list("remove"));
    assert!(last.iter().all(|after| *after <= Duration::from_secs(7)), "{last:?}");

    // All providers of node 1 give it the state of the block in which the guest was allowed. That deceives it no more than silence.
    own.iter().for_each(|relay| relay.prove_at(allowed_at["hash"].clone()));
    let approvals = |w: &mut World| w.cluster.node(1).metric("kms_actors_authority_total{outcome=\"yes\"}").unwrap();
    let before = approvals(&mut w);
    o.anvil.rpc.send(o.contracts.kms, "setGatewayAppId(string)", &["changed"]).unwrap();
    soon("its refusal of the proofs", || {
        // The client goes on to the other nodes.
        assert_eq!((w.refused(1, "Compose hash not allowed"), approvals(&mut w)), (None, before));
        w.cluster.node(1).log_text().contains("contradicted the state root").then_some(()).ok_or_else(String::new)
    });

    // Node 1 judges by the proofs of the coordinator, and so serves in place of node 3.
    list("add");
    w.cluster.node(3).terminate(ENDING).unwrap();
    w.served(2);
    assert!(approvals(&mut w) > before);
    w.cluster.node(3).start().unwrap();
    w.cluster.wait_ready(FORMING).unwrap();

    // Its providers show it other blocks, and one provider of the others lies too. Nodes 2 and 3 serve by the true chain.
    own.iter()
        .chain(&shared[..1])
        .for_each(|relay| relay.falsify("eth_getBlockByNumber", "/result/stateRoot", json!(format!("0x{OTHER}"))));
    w.served(2);
    w.counted(1, "kms_actors_chain_views_total{outcome=\"CHAIN_REWRITTEN\"}");
    w.counted(2, "kms_authority_provider_total{host=\"127.0.0.1\",outcome=\"deviates\"}");
    o.shows(&format!("show --genesis {genesis}"), "(outvoted ");
    own.iter().chain(&shared).for_each(Relay::be_honest);

    // A thief schedules a call, which the nodes find while the rest goes on.
    o.govern();
    o.tool(&format!("propose add-os-image {OTHER} --contract KMS --out theft.json")).unwrap();
    assert!(o.signs(o.safe, "theft.json", 5));
    o.shows(&format!("show --genesis {genesis}"), "WAITS     addOsImageHashAtEpochs(0, 0, 0x0707");

    // All providers freeze.
    w.served(1);
    let (number, frozen) = (o.anvil.rpc.request("eth_blockNumber", json!([])).unwrap(), Instant::now());
    own.iter().chain(&shared).for_each(|relay| relay.freeze(number.clone()));
    let last_key = w.refused(2, "CHAIN_STALE").map(|at| at.saturating_duration_since(frozen));
    eprintln!("the last request with keys began {last_key:?} after the freeze");
    assert!(last_key.is_none_or(|after| after <= Duration::from_secs(30)));
    own.iter().chain(&shared).for_each(Relay::be_honest);
    let waiting = "kms_authority_waiting_calls{function=\"addOsImageHashAtEpochs\"}";
    assert_eq!(w.counted(3, waiting), 1.0);

    // The chain replaces its newest block, and then its settled one.
    w.served(2);
    o.anvil.rpc.request("anvil_reorg", json!([1, []])).unwrap();
    let replaced = w.status(2, "/chain/head/number").as_u64();
    soon("a later view", || {
        w.runtime
            .block_on(w.release(2))
            .and_then(|()| (w.status(2, "/chain/head/number").as_u64() > replaced).then_some(()).ok_or_else(String::new))
    });
    o.anvil.rpc.request("anvil_reorg", json!([10, []])).unwrap();
    w.refused(2, RefusalCode::ChainRewritten.text());
    w.set_chain(&kms);
    w.served(2);

    // All providers fall silent.
    own.iter().chain(&shared).for_each(|relay| relay.behave(|_, _| (503, Value::Null)));
    let silent = Instant::now();
    assert!(w.refused(3, "CHAIN_STALE").is_none_or(|at| at <= silent + Duration::from_secs(5)));
    crate::releases::audit_verifies(&mut w.cluster);
    the_audit_repeats_approvals(&mut w, during_s, &format!("allowed compose {hash} on OS image {IMAGE} by {kms}, in blocks "));
}

/// `during_s` is a time between the first view and the last.
fn the_audit_repeats_approvals(w: &mut World, during_s: u64, guest: &str) {
    let folders = [1, 2, 3].map(|seat| w.cluster.node(seat).data_dir().join(FOLDER));
    let data = w.cluster.node(2).data_dir();
    let verify = |words: &[&str]| {
        let mut command = w.cluster.with_genesis(["audit", "verify"]).unwrap();
        let (status, out, errors) = outcome(command.arg("--data").arg(&data).args(words)).unwrap();
        if status.success() { Ok(out) } else { Err(errors) }
    };
    assert!(soon("the audit", || verify(&["--chain"])).contains(guest));
    let all = folders.each_ref().map(|folder| folder.display().to_string()).join(",");
    let report: Value = serde_json::from_str(&soon("the audit", || verify(&["--json", "--chain", &all]))).unwrap();
    let app = &report["chain"]["apps"][hex::encode(w.workload.app_id.0)];
    eprintln!("{}", report["chain"]);
    let [releases, without] = ["releases", "releases_without_witness"].map(|name| app[name].as_u64().unwrap());
    assert!(without * 2 < releases, "{app}");

    // A node makes up a witness: it has true proofs under a block that no view has, or lacks a proof.
    let file = std::fs::read(std::fs::read_dir(&folders[1]).unwrap().next().unwrap().unwrap().path()).unwrap();
    let true_one = Witness::decode(Reader::new(&file[4..]).lp4("witness", Witness::BYTES_MAX).unwrap()).unwrap();
    let (mut elsewhere, mut ancient, forged) = (true_one.clone(), true_one.clone(), tempfile::tempdir().unwrap());
    (elsewhere.call.block.hash, elsewhere.call.block.time, ancient.call.block.time) = ([7; 32], during_s, 1);
    let unproven = Witness { proof: Default::default(), ..true_one };
    assert!(verify(&["--chain", &forged.path().display().to_string()]).unwrap_err().contains("no witness is at a view of this log"));
    for (witness, sentence) in
        [(elsewhere, "the log has no view of block"), (ancient, "no witness is at a view"), (unproven, "no proof of the account")]
    {
        std::fs::write(forged.path().join("forged.witness"), witness.entry()).unwrap();
        let said = verify(&["--chain", &forged.path().display().to_string()]).unwrap_err();
        assert!(said.contains(sentence), "{said}");
    }
}
