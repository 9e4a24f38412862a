//! A real chain for tests: anvil with dstack-like contracts and Safes, and providers that can be made to lie.
//!
//! It needs the folder of `cargo xtask chain-kit`.
#![forbid(unsafe_code)]

mod relay;
mod safe;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use dstack_http::{Client, Config, Destinations};
use dstack_onchain::functions::encode;
use dstack_onchain::{Address, abi};
use serde_json::{Value, json};

pub use self::relay::{Relay, Reply};
pub use self::safe::Safe;
use dstack_processes::{ClusterError, Process, free_port, until};

pub const KIT_VARIABLE: &str = "DSTACK_CHAIN_KIT";
pub const CHAIN_ID: u64 = 31_337;
/// Anvil listens at each of these, so that it can stand for three providers.
pub const HOSTS: [&str; 3] = ["127.0.0.1", "127.0.0.2", "127.0.0.3"];
/// The well-known key of anvil's first account, which owns every contract at first.
pub const FIRST_KEY: &str = "ac0974bec39a17e36ba4a6b4d238ff944bacb478cbed5efcae784d7bf4f2ff80";
/// The root keys of dstack/0.6.7.md §13, and the chain hash that upstream's contract gives them as epoch 0.
pub const CA_PUBKEY: &str = "3059301306072a8648ce3d020106082a8648ce3d0301070342000491f50522407ce29dce3ed7d31a15d80c1c42f13a23552d2b33a0ce09ee11e4\
                             7bce95936f3e7f80d195f879e28e1b144ef37ac9ab8e36a690cbf930b775897b27";
pub const K256_PUBKEY: &str = "023c72addb4fdf09af94f0c94d7fe92a386a7e70cf8a1d85916386bb2535c7b1b1";
pub const CHAIN_HASH: &str = "df03b928bb27dd9fe8790478d5848b622b56fa743d4d477b3d83c16eee840d70";
const PATIENCE: Duration = Duration::from_secs(60);

type Result<T> = std::result::Result<T, ClusterError>;

/// The kit's folder. Without one a test is skipped, except in CI.
#[must_use]
pub fn kit() -> Option<PathBuf> {
    let kit = std::env::var_os(KIT_VARIABLE).map(PathBuf::from);
    if kit.is_none() {
        assert!(std::env::var_os("CI").is_none(), "{KIT_VARIABLE} is not set; `cargo xtask test --system` prepares it");
        eprintln!("SKIPPED: {KIT_VARIABLE} is not set; `cargo xtask test --system` prepares it");
    }
    kit
}

fn unexpected(got: impl ToString) -> ClusterError {
    ClusterError::unexpected("anvil", got)
}

fn prefixed(bytes: impl AsRef<[u8]>) -> String {
    format!("0x{}", hex::encode(bytes))
}

fn bytes(value: &Value) -> Result<Vec<u8>> {
    value.as_str().and_then(|text| hex::decode(text.trim_start_matches("0x")).ok()).ok_or_else(|| unexpected(value))
}

/// A connection to anvil, which signs for its own accounts.
pub struct Rpc {
    url: String,
    client: Client,
}

impl Rpc {
    #[must_use]
    pub fn new(url: &str) -> Self {
        let client = Client::new(Config {
            user_agent: "dstack-testkit",
            roots: &[],
            destinations: Destinations::Any,
            resolve_timeout: None,
            connect_timeout: PATIENCE,
            read_timeout: None,
            total_timeout: PATIENCE,
        });
        Self { url: url.to_owned(), client }
    }

    /// The whole answer.
    fn post(&self, request: &Value) -> Result<Value> {
        let answer = self.client.post_json(&self.url, None, request.to_string().as_bytes()).and_then(|answer| answer.read_body(1 << 24));
        serde_json::from_slice(&answer.map_err(unexpected)?).map_err(unexpected)
    }

    pub fn request(&self, method: &str, params: Value) -> Result<Value> {
        let answer = self.post(&json!({"jsonrpc": "2.0", "id": 1, "method": method, "params": params}))?;
        match answer.pointer("/error/data").map(bytes) {
            Some(Ok(data)) => Err(unexpected(format!("a revert: {}", abi::revert_reason(&data)))),
            _ => answer.get("result").cloned().ok_or_else(|| unexpected(answer)),
        }
    }

    pub fn accounts(&self) -> Result<Vec<Address>> {
        let accounts = self.request("eth_accounts", json!([]))?;
        accounts.as_array().into_iter().flatten().map(|account| Ok(Address::from_slice(&bytes(account)?))).collect()
    }

    fn first_account(&self) -> Result<Address> {
        self.accounts()?.first().copied().ok_or_else(|| unexpected("no account"))
    }

    pub fn call(&self, to: Address, signature: &str, arguments: &[&str]) -> Result<Vec<u8>> {
        let data = prefixed(encode(signature, arguments).map_err(unexpected)?);
        bytes(&self.request("eth_call", json!([{"to": to.to_string(), "data": data}, "latest"]))?)
    }

    /// Sends a transaction from the first account, and waits until it has succeeded.
    pub fn send(&self, to: Address, signature: &str, arguments: &[&str]) -> Result<()> {
        self.transact(Some(to), &encode(signature, arguments).map_err(unexpected)?).map(drop)
    }

    fn transact(&self, to: Option<Address>, data: &[u8]) -> Result<Value> {
        let transaction = json!([{"from": self.first_account()?.to_string(), "to": to.map(|to| to.to_string()), "data": prefixed(data)}]);
        // This gives the reason of a failure, which a receipt lacks.
        self.request("eth_estimateGas", transaction.clone())?;
        let receipt = self.request("eth_sendTransactionSync", transaction)?;
        if receipt.get("status") == Some(&json!("0x1")) { Ok(receipt) } else { Err(unexpected(receipt)) }
    }
}

/// A running anvil, which ends when it is dropped. It mines a block for each transaction.
pub struct Anvil {
    pub rpc: Rpc,
    port: u16,
    contracts: Value,
    _process: Process,
    _dir: tempfile::TempDir,
}

/// A KMS contract and an app that is registered in it and allows any device.
#[derive(Debug, Clone, Copy)]
pub struct Contracts {
    pub kms: Address,
    pub app: Address,
}

impl Anvil {
    /// With `block_time_s` it also mines at that interval. A block is final after two more.
    pub fn start(kit: &Path, block_time_s: Option<u32>) -> Result<Self> {
        let path = kit.join("contracts.json");
        let contracts =
            serde_json::from_slice(&std::fs::read(&path).map_err(|error| ClusterError::file(&path, error))?).map_err(unexpected)?;
        let (port, dir) = (free_port()?, tempfile::tempdir().map_err(unexpected)?);
        let mut command = Command::new(kit.join("anvil"));
        command.args(["--silent", "--slots-in-an-epoch", "1", "--host", &HOSTS.join(","), "--port", &port.to_string()]);
        command.args(block_time_s.into_iter().flat_map(|time| ["--mixed-mining".to_owned(), format!("--block-time={time}")]));
        let mut process = Process::spawn("anvil", command.env("HOME", dir.path()), &dir.path().join("anvil.log"))?;
        let rpc = Rpc::new(&format!("http://127.0.0.1:{port}"));
        until("anvil", PATIENCE, || process.check_running().and_then(|()| rpc.accounts()))?;
        Ok(Self { rpc, port, contracts, _process: process, _dir: dir })
    }

    #[must_use]
    pub fn urls(&self) -> [String; 3] {
        HOSTS.map(|host| format!("http://{host}:{}", self.port))
    }

    /// The creation code of a contract of the kit.
    pub fn code(&self, name: &str) -> Result<Vec<u8>> {
        bytes(self.contracts.get(name).ok_or_else(|| unexpected(format!("no contract {name}")))?)
    }

    /// Creates a contract whose constructor has `parameters`, such as `(address)`.
    pub fn create(&self, name: &str, parameters: &str, arguments: &[&str]) -> Result<Address> {
        let arguments = encode(parameters, arguments).map_err(unexpected)?.split_off(4);
        let receipt = self.rpc.transact(None, &[self.code(name)?, arguments].concat())?;
        Ok(Address::from_slice(&bytes(receipt.get("contractAddress").unwrap_or(&Value::Null))?))
    }

    /// Creates a contract behind a proxy, as upstream does.
    pub fn proxied(&self, name: &str) -> Result<Address> {
        let initialize = prefixed(encode("initialize(address)", &[self.rpc.first_account()?.to_string()]).map_err(unexpected)?);
        self.create("ERC1967Proxy", "(address,bytes)", &[&self.create(name, "()", &[])?.to_string(), &initialize])
    }

    /// The contracts of dstack `0.5`, `0.6.0`, `0.6.4` or `0.6.5`.
    pub fn contracts(&self, version: &str) -> Result<Contracts> {
        let number = version.replace('.', "");
        let app_name = format!("App{}", number.replace("065", "064"));
        let (kms, app) = (self.proxied(&format!("Kms{number}"))?, self.proxied(&app_name)?);
        self.rpc.send(kms, "setAppImplementation(address)", &[&self.create(&app_name, "()", &[])?.to_string()])?;
        self.rpc.send(kms, "registerApp(address)", &[&app.to_string()])?;
        self.rpc.send(app, "setAllowAnyDevice(bool)", &["true"])?;
        Ok(Contracts { kms, app })
    }
}
