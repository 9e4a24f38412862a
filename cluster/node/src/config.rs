//! Configuration of a node, read from file, environment and flags and validated once.
//!
//! Owns: keys, defaults, relations. Trust roots, members and policy have no default. Source: style.md §8.

pub(crate) mod authority;
mod dstack;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, bail};
use dstack_attest::TcbPolicy;
use dstack_protocol::genesis::Genesis;
use dstack_protocol::limits::TCB_GRACE_S_MAX;
use dstack_protocol::{Seat, TcbStatus, Wire as _};
use dstack_raft::RaftConfig;
use dstack_runtime::config::Loader;
use dstack_runtime::telemetry::LogFormat;
use dstack_storage::EngineKind;
use dstack_tee::options::{Kind, Options};
use serde::{Deserialize, Serialize};

use crate::config::authority::{AuthorityConfig, RawAuthority};
use crate::features::{Feature, TracesConfig};
use dstack::RawDstack;
pub(crate) use dstack::{AdminConfig, DstackConfig, OnboardConfig};

#[derive(Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct Raw {
    cluster: RawCluster,
    node: RawNode,
    #[serde(default)]
    collateral: RawCollateral,
    #[serde(default)]
    dstack: Option<RawDstack>,
    #[serde(default)]
    authority: Option<RawAuthority>,
    traces: Option<TracesConfig>,
    forming: Option<RawForming>,
}

#[derive(Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct RawForming {
    operators: Vec<String>,
}

impl RawForming {
    fn checked(self) -> anyhow::Result<Vec<[u8; 32]>> {
        let key = |text: &String| <[u8; 32] as hex::FromHex>::from_hex(text).ok();
        let keys: Option<Vec<_>> = self.operators.iter().map(key).collect();
        keys.filter(|keys| !keys.is_empty()).context("forming.operators: at least one public key, each of 64 hex digits")
    }
}

#[derive(Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct RawCluster {
    genesis: PathBuf,
    collateral: Option<PathBuf>,
    #[serde(default)]
    recovery: Option<PathBuf>,
}

#[derive(Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
struct RawCollateral {
    mode: Option<String>,
    intel: Vec<String>,
    refresh_every_s: u64,
    renew_before_s: u64,
    age_s_max: u64,
    amd: Vec<String>,
    link_hosts: Vec<String>,
    accept_missing_crl: bool,
}

impl Default for RawCollateral {
    fn default() -> Self {
        Self {
            mode: None,
            intel: vec!["https://api.trustedservices.intel.com".to_owned()],
            refresh_every_s: 6 * 3600,
            renew_before_s: 7 * 86_400,
            age_s_max: 30 * 86_400,
            amd: vec!["https://kdsintf.amd.com".to_owned()],
            // Hosts of the issuers and revocation lists that Google's attestation key certificates link to.
            link_hosts: vec!["storage.googleapis.com".to_owned(), "pki.goog".to_owned()],
            accept_missing_crl: false,
        }
    }
}

/// Section `[collateral]`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct CollateralConfig {
    /// Whether this node fetches while it leads; otherwise operators bring collateral.
    pub(crate) fetch: bool,
    /// Base addresses of Intel's service or of caches with its interface, tried in order.
    pub(crate) intel: Vec<String>,
    /// Collateral is asked for this often.
    pub(crate) refresh_every: Duration,
    /// Collateral that expires within this time is fetched more often.
    pub(crate) renew_before: Duration,
    /// Hard maximum age since issue, ms.
    pub(crate) age_ms_max: u64,
    /// Base addresses of AMD's key distribution service or of mirrors of it, tried in order.
    pub(crate) amd: Vec<String>,
    /// Hosts that the addresses inside certificates may lead to.
    pub(crate) link_hosts: Vec<String>,
    /// Whether chains of AMD and Google are accepted without the revocation lists that they name.
    pub(crate) accept_missing_crl: bool,
}

impl Default for CollateralConfig {
    fn default() -> Self {
        Self::of(RawCollateral::default(), true)
    }
}

impl CollateralConfig {
    fn of(raw: RawCollateral, fetch: bool) -> Self {
        Self {
            fetch,
            intel: raw.intel,
            refresh_every: Duration::from_secs(raw.refresh_every_s),
            renew_before: Duration::from_secs(raw.renew_before_s),
            age_ms_max: raw.age_s_max.saturating_mul(1000),
            amd: raw.amd,
            link_hosts: raw.link_hosts,
            accept_missing_crl: raw.accept_missing_crl,
        }
    }

    fn checked(raw: RawCollateral) -> anyhow::Result<Self> {
        let fetch = match raw.mode.as_deref().unwrap_or_default() {
            "fetch" => true,
            "pinned" => false,
            other => bail!("collateral.mode: `fetch` or `pinned`, got `{other}`"),
        };
        if fetch && raw.intel.is_empty() {
            bail!("collateral.intel: at least one address with mode `fetch`");
        }
        for (key, urls) in [("intel", &raw.intel), ("amd", &raw.amd)] {
            for url in urls {
                dstack_collateral::Endpoint::parse(url).map_err(|error| anyhow::anyhow!("collateral.{key}: {error}"))?;
            }
        }
        dstack_collateral::LinkHosts::new(&raw.link_hosts).map_err(|error| anyhow::anyhow!("collateral.link_hosts: {error}"))?;
        if raw.refresh_every_s > 30 * 86_400 {
            bail!("collateral.refresh_every_s: at most 30 days, got {}", raw.refresh_every_s);
        }
        if raw.refresh_every_s == 0 || raw.age_s_max == 0 {
            bail!("collateral.refresh_every_s and collateral.age_s_max must be at least 1");
        }
        Ok(Self::of(raw, fetch))
    }
}

#[derive(Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct RawNode {
    seat: Option<u16>,
    data_dir: PathBuf,
    listen: SocketAddr,
    admin_listen: SocketAddr,
    device: String,
    region: Option<String>,
    software_roots: Option<Vec<PathBuf>>,
    #[serde(default = "default_engine")]
    engine: String,
    #[serde(default = "default_format")]
    log_format: LogFormat,
    #[serde(default = "default_level")]
    log_level: String,
    #[serde(default = "default_tcb")]
    node_tcb_allowed: Vec<String>,
    #[serde(default = "default_grace_s")]
    node_tcb_grace_s: u32,
    #[serde(default)]
    node_min_evaluation: u32,
    #[serde(default)]
    node_refused_advisories: Vec<String>,
    #[serde(default)]
    node_accept_vlek: bool,
    #[serde(default = "default_certificate_s")]
    certificate_lifetime_s: u64,
    #[serde(default = "default_releases")]
    releases_max: usize,
    #[serde(default = "default_checkpoint")]
    checkpoint_every_entries: u64,
    #[serde(default = "default_segment_bytes")]
    audit_segment_bytes: u64,
    #[serde(default = "default_log_kept_entries")]
    log_kept_entries: u64,
    #[serde(default = "default_heartbeat_ms")]
    heartbeat_ms: u64,
    #[serde(default = "default_election_min_ms")]
    election_min_ms: u64,
    #[serde(default = "default_election_max_ms")]
    election_max_ms: u64,
}

fn default_engine() -> String {
    "redb".to_owned()
}
fn default_format() -> LogFormat {
    LogFormat::Json
}
fn default_level() -> String {
    // openraft warns of each heartbeat that a dead peer missed; `dstack_raft` logs it once.
    "info,openraft=error".to_owned()
}
fn default_tcb() -> Vec<String> {
    vec![TcbStatus::UpToDate.name().to_owned()]
}
fn default_grace_s() -> u32 {
    // A TCB recovery must not stop the cluster at once.
    30 * 86_400
}
fn default_certificate_s() -> u64 {
    3000
}
fn default_releases() -> usize {
    512
}
fn default_segment_bytes() -> u64 {
    64 << 20
}
fn default_checkpoint() -> u64 {
    5000
}
fn default_log_kept_entries() -> u64 {
    RaftConfig::default().log_kept_entries
}
fn default_heartbeat_ms() -> u64 {
    RaftConfig::default().heartbeat_ms
}
fn default_election_min_ms() -> u64 {
    RaftConfig::default().election_min_ms
}
fn default_election_max_ms() -> u64 {
    RaftConfig::default().election_max_ms
}

impl Raw {
    /// Fills in the defaults that depend on other keys.
    fn complete(&mut self) {
        let genesis = &self.cluster.genesis;
        self.cluster.collateral.get_or_insert_with(|| genesis.with_file_name("collateral.json"));
        // The genesis document alone must not make a node on hardware trust a software root.
        let is_emulated = self.node.device.starts_with("software:");
        let roots = self.node.software_roots.get_or_insert_with(|| if is_emulated { software_roots_beside(genesis) } else { Vec::new() });
        // Intel knows no emulated platform.
        let has_source = roots.is_empty() || self.collateral.intel != RawCollateral::default().intel;
        self.collateral.mode.get_or_insert_with(|| if has_source { "fetch" } else { "pinned" }.to_owned());
    }
}

/// The files that `dstack cluster plan` wrote for the software roots of a genesis document. The start reports an unreadable document.
fn software_roots_beside(genesis: &Path) -> Vec<PathBuf> {
    let document = std::fs::read(genesis).ok().and_then(|bytes| Genesis::decode(&bytes).ok());
    let roots = document.iter().flat_map(|document| &document.software_roots);
    roots.map(|spki_sha256| genesis.with_file_name(format!("software-root-{}.der", hex::encode(spki_sha256)))).collect()
}

/// The checked configuration.
#[derive(Debug, Clone)]
pub(crate) struct Config {
    /// Genesis document file.
    pub(crate) genesis: PathBuf,
    /// Collateral bundle file of the genesis document.
    pub(crate) first_collateral: PathBuf,
    /// The file of `dstack recover plan`, for every start after a recovery.
    pub(crate) recovery: Option<PathBuf>,
    /// With `forming`, it is 0 until the handover.
    pub(crate) seat: Seat,
    /// The operators who may hand this machine its seat and the cluster's files. If there are none, the configuration names both.
    pub(crate) forming: Vec<[u8; 32]>,
    /// A label for people. Nothing verifies it, and no decision uses it.
    pub(crate) region: Option<String>,
    pub(crate) data_dir: PathBuf,
    /// RA-TLS listener.
    pub(crate) listen: SocketAddr,
    /// Plain HTTP listener for metrics and health.
    pub(crate) admin_listen: SocketAddr,
    /// Device, as `dstack_tee::open` takes it.
    pub(crate) device: String,
    /// Software roots trusted; the genesis document must name them too.
    pub(crate) software_roots: Vec<PathBuf>,
    /// Whether this start may give up the seat's earlier share. It is no key of the file, which would consent at every start.
    pub(crate) accept_share_loss: bool,
    pub(crate) engine: EngineKind,
    pub(crate) log_format: LogFormat,
    pub(crate) log_level: String,
    /// TCB policy for nodes. It must be equal on all nodes, or they disagree about a peer.
    pub(crate) node_tcb: TcbPolicy,
    /// Lifetime of this node's certificate, seconds; below the age at which its evidence expires.
    pub(crate) certificate_lifetime_s: u64,
    /// Releases coordinated at once.
    pub(crate) releases_max: usize,
    /// Log entries after which the leader asks for a checkpoint.
    pub(crate) checkpoint_every_entries: u64,
    /// Size at which the audit log begins a new file. Pruning deletes whole files.
    pub(crate) audit_segment_bytes: u64,
    pub(crate) raft: RaftConfig,
    pub(crate) collateral: CollateralConfig,
    /// dstack's KMS protocol, where this node serves it.
    pub(crate) dstack: Option<DstackConfig>,
    /// The authority that this node asks, where it has one.
    pub(crate) authority: Option<AuthorityConfig>,
    /// The collector of traces, where there is one.
    #[cfg_attr(not(feature = "traces"), allow(dead_code, reason = "the section is refused"))]
    pub(crate) traces: Option<TracesConfig>,
}

/// A configuration with the text that `--check-config` prints.
#[derive(Debug)]
pub(crate) struct Loaded {
    pub(crate) config: Config,
    /// The effective configuration, as TOML.
    pub(crate) effective: String,
}

impl Config {
    /// Whether this is the node of an image. Nobody can log in there to move a folder or to give a flag, so a node that has lost its
    /// sealed files joins again by itself, as one without a sealing key does.
    pub(crate) fn is_unattended(&self) -> bool {
        !self.forming.is_empty()
    }

    pub(crate) fn load(path: &Path) -> anyhow::Result<Loaded> {
        let loader = Loader::new().file(path).environment("DSTACK_KMS");
        let mut loaded = dstack::sources(loader).load::<Raw>()?;
        loaded.raw.complete();
        let effective = loaded.effective();
        Ok(Loaded { config: Self::checked(loaded.raw)?, effective })
    }

    fn checked(raw: Raw) -> anyhow::Result<Self> {
        let Raw { cluster, node, collateral, dstack, authority, traces, forming } = raw;
        let forming = forming.map(RawForming::checked).transpose()?.unwrap_or_default();
        let authority = authority.map(AuthorityConfig::checked).transpose()?;
        let dstack =
            dstack.map(|dstack| DstackConfig::checked(dstack, &[node.listen, node.admin_listen], forming.is_empty())).transpose()?;
        let collateral = CollateralConfig::checked(collateral)?;
        let seat = match (node.seat, forming.is_empty()) {
            (Some(0), _) => bail!("node.seat: seats are 1..=n"),
            (None, true) => bail!("node.seat: missing field `seat`; give this node's position among the seats of the plan"),
            (Some(_), false) => bail!("node.seat: with [forming], an operator hands the seat over; leave this key out"),
            (seat, _) => Seat(seat.unwrap_or_default()),
        };
        if node.listen == node.admin_listen && node.listen.port() != 0 {
            bail!("node.admin_listen: must differ from node.listen");
        }
        if !(60..=3600).contains(&node.certificate_lifetime_s) {
            bail!("node.certificate_lifetime_s: 60 to 3600, Nitro evidence lives one hour; got {}", node.certificate_lifetime_s);
        }
        if !(4096..=1 << 30).contains(&node.audit_segment_bytes) {
            bail!("node.audit_segment_bytes: 4096 to 1 GiB, got {}", node.audit_segment_bytes);
        }
        if node.releases_max == 0 || node.checkpoint_every_entries < 100 {
            bail!("node.releases_max must be at least 1 and node.checkpoint_every_entries at least 100");
        }
        let engine = node.engine.parse::<EngineKind>().map_err(|error| anyhow::anyhow!("node.engine: {error}"))?;
        if engine == EngineKind::Sled {
            Feature::Sled.require("node.engine")?;
        }
        match Options::parse(&node.device).map(|options| options.kind) {
            Ok(Kind::Software) => Feature::SoftwareTee.require("node.device")?,
            Ok(Kind::Gcp) => Feature::Tpm.require("node.device")?,
            // Opening the device reports any other fault.
            Ok(Kind::Tdx | Kind::NitroTpm | Kind::Nsm) | Err(_) => {}
        }
        if traces.is_some() {
            Feature::Traces.require("[traces]")?;
        }
        let mut node_tcb_allowed = Vec::new();
        for name in &node.node_tcb_allowed {
            match TcbStatus::from_name(name) {
                Some(TcbStatus::Revoked | TcbStatus::None) | None => {
                    bail!("node.node_tcb_allowed: `{name}` is no status that may be allowed")
                }
                Some(status) => node_tcb_allowed.push(status),
            }
        }
        if node.node_tcb_grace_s > TCB_GRACE_S_MAX {
            bail!("node.node_tcb_grace_s: at most {TCB_GRACE_S_MAX} (two years), got {}", node.node_tcb_grace_s);
        }
        let node_tcb = TcbPolicy::allowing(&node_tcb_allowed)
            .with_grace_ms(u64::from(node.node_tcb_grace_s) * 1000)
            .refusing_advisories(&node.node_refused_advisories)
            .with_min_evaluation(node.node_min_evaluation);
        let node_tcb = if node.node_accept_vlek { node_tcb.accepting_vlek() } else { node_tcb };
        let raft = RaftConfig {
            heartbeat_ms: node.heartbeat_ms,
            election_min_ms: node.election_min_ms,
            election_max_ms: node.election_max_ms,
            log_kept_entries: node.log_kept_entries,
            ..RaftConfig::default()
        };
        Ok(Self {
            genesis: cluster.genesis,
            first_collateral: cluster.collateral.unwrap_or_default(),
            recovery: cluster.recovery,
            seat,
            forming,
            region: node.region,
            data_dir: node.data_dir,
            listen: node.listen,
            admin_listen: node.admin_listen,
            device: node.device,
            software_roots: node.software_roots.unwrap_or_default(),
            accept_share_loss: false,
            engine,
            log_format: node.log_format,
            log_level: node.log_level,
            node_tcb,
            certificate_lifetime_s: node.certificate_lifetime_s,
            releases_max: node.releases_max,
            checkpoint_every_entries: node.checkpoint_every_entries,
            audit_segment_bytes: node.audit_segment_bytes,
            raft,
            collateral,
            dstack,
            authority,
            traces,
        })
    }

    /// Reads a file that the configuration names.
    pub(crate) fn read(path: &Path) -> anyhow::Result<Vec<u8>> {
        std::fs::read(path).with_context(|| format!("cannot read {}", path.display()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn raw(change: &str) -> anyhow::Result<Config> {
        let text = format!(
            "[cluster]\ngenesis='g'\ncollateral='c'\n[node]\nseat=1\ndata_dir='d'\nlisten='127.0.0.1:1'\nadmin_listen='127.0.0.1:2'\ndevice='software:/s'\n{change}"
        );
        let dir = std::env::temp_dir().join(format!("dstack-kms-config-{}-{}", std::process::id(), change.len()));
        std::fs::write(&dir, text)?;
        let loaded = Config::load(&dir).map(|loaded| loaded.config);
        std::fs::remove_file(&dir)?;
        loaded
    }

    #[test]
    fn listeners_of_operators_are_off_by_default_and_their_secrets_are_not_printed() {
        let section = "[dstack]\nlisten='127.0.0.1:3'\nhosts=['a']";
        let plain = raw(section).unwrap().dstack.unwrap();
        assert!(plain.admin.is_none() && plain.onboard.is_none());
        let both = format!("{section}\n[dstack.admin]\nauth_token='hunter2'\n[dstack.onboard]\nlisten='127.0.0.1:3'");
        let config = raw(&both).unwrap();
        let dstack = config.dstack.clone().unwrap();
        assert_eq!(dstack.admin.unwrap().listen.to_string(), "127.0.0.1:8001");
        let onboard = dstack.onboard.unwrap();
        assert_eq!((onboard.listen, onboard.wait.as_secs()), (dstack.listen, 40));
        assert!(!format!("{config:?}").contains("hunter2"));
        let open = raw(&format!("{section}\n[dstack.admin]\ninsecure_no_auth=true")).unwrap();
        assert!(open.dstack.unwrap().admin.unwrap().credentials.is_none());
    }

    #[test]
    fn defaults_hold_and_wrong_values_are_named() {
        assert_eq!(raw("").unwrap().engine, EngineKind::Redb);
        assert_eq!(raw("engine='sled'").unwrap().engine, EngineKind::Sled);
        for (change, word) in [
            ("engine='mysql'", "engine"),
            ("certificate_lifetime_s=7200", "certificate_lifetime_s"),
            ("node_tcb_allowed=['Revoked']", "node_tcb_allowed"),
            ("node_tcb_grace_s=4000000000", "node_tcb_grace_s"),
            ("unknown=1", "unknown"),
            ("[forming]\noperators=[]", "forming.operators"),
            (&format!("[forming]\noperators=['{}']", "ab".repeat(32)), "leave this key out"),
            ("releases_max=0", "releases_max"),
            ("audit_segment_bytes=100", "audit_segment_bytes"),
            ("[collateral]\nmode='sometimes'", "collateral.mode"),
            ("[collateral]\nintel=[]", "collateral.intel"),
            ("[collateral]\nintel=['http://pccs.example']", "collateral.intel"),
            ("[collateral]\nage_s_max=0", "collateral.age_s_max"),
            ("[dstack]\nlisten='127.0.0.1:3'\nhosts=[]", "dstack.hosts"),
            ("[dstack]\nlisten='127.0.0.1:3'\nhosts=['kms.example:8000']", "dstack.hosts"),
            ("[dstack]\nlisten='127.0.0.1:1'\nhosts=['kms.example']", "dstack.listen"),
            ("[dstack]\nlisten='127.0.0.1:3'\nhosts=['a']\nhosts_without_evidence=['a']", "in dstack.hosts too"),
            ("[dstack]\nlisten='127.0.0.1:3'\nhosts=['::1']\nhosts_without_evidence=['10.0.0.1']", "not in both"),
            ("[dstack]\nhosts=['kms.example']", "listen"),
            ("[dstack]\nlisten='127.0.0.1:3'\nhosts=['a']\nproxy_protocol_from=['10.0.0.1/24']", "dstack.proxy_protocol_from"),
            ("[dstack]\nlisten='127.0.0.1:3'\nhosts=['a']\n[dstack.admin]", "nobody may call it"),
            ("[dstack]\nlisten='127.0.0.1:3'\nhosts=['a']\n[dstack.readonly]\nlisten='127.0.0.1:3'", "dstack.readonly.listen"),
            ("[dstack]\nlisten='127.0.0.1:3'\nhosts=['a']\n[dstack.admin]\nauth_token='a b'", "auth_token"),
            ("[dstack]\nlisten='127.0.0.1:3'\nhosts=['a']\n[dstack.admin]\nauth_token=7777", "value not shown"),
            ("[dstack]\nlisten='127.0.0.1:3'\nhosts=['a']\n[dstack.admin]\nhtpasswd_file='/nowhere'", "htpasswd_file"),
            ("[dstack]\nlisten='127.0.0.1:3'\nhosts=['a']\n[dstack.admin]\nauth_token='t'\nlisten='127.0.0.1:3'", "dstack.admin.listen"),
            ("[dstack]\nlisten='127.0.0.1:3'\nhosts=['a']\n[dstack.onboard]\nlisten='127.0.0.1:2'", "dstack.onboard.listen"),
            ("[dstack]\nlisten='127.0.0.1:3'\nhosts=['a']\n[dstack.onboard]", "listen"),
            ("[dstack]\nlisten='127.0.0.1:3'\nhosts=['a']\n[dstack.onboard]\nlisten='127.0.0.1:3'\nwait_s=0", "dstack.onboard.wait_s"),
            ("[dstack]\nlisten='127.0.0.1:3'\nhosts=['a']\n[dstack.onboard]\nlisten='127.0.0.1:3'\nwait_s=51", "dstack.onboard.wait_s"),
            ("[authority]\nurl='http://auth-api:8000'", "authority.url"),
            ("[authority]\nurl='http://127.0.0.1:8000'\nlease_s=0", "authority.lease_s"),
            ("[authority]\nurl='http://127.0.0.1:8000'\nlease_s=301", "authority.lease_s"),
            ("[authority]\nurl='http://127.0.0.1:8000'\ntimeout_ms=3000", "authority.timeout_ms"),
            ("[authority]\ntoken='secret'", "authority"),
            ("[authority]\nproviders='https://a.example/secret'", "expected a list of URLs"),
            ("[authority]\nkind='chain'", "authority.providers: 1 to 8"),
            ("[authority]\nproviders=['https://a.example']", "set kind = \"chain\""),
            ("[authority]\nkind='chain'\nproviders=['http://a.example/secret']", "http only to this machine"),
            ("[authority]\nkind='chain'\nproviders=['https://a.example/1', 'https://a.example/2']", "the host of two providers"),
            ("[authority]\nkind='chain'\nproviders=['https://a.example']\nca_file='own.pem'", "public certificates"),
            ("[authority]\nkind='chain'\nproviders=['https://a.example']\ntoken_files=['a', 'b']", "authority.token_files"),
            ("[authority]\nurl='http://127.0.0.1:8000'\nos_images={'00'='00'}", "authority.os_images: expected"),
            (
                &format!(
                    "[authority]\nurl='http://127.0.0.1:8000'\nos_images={{'{0}'='{0}', '{1}'='{0}'}}",
                    "ab".repeat(32),
                    "AB".repeat(32)
                ),
                "twice",
            ),
            ("[collateral]\namd=['ftp://kds']", "collateral.amd"),
            ("[collateral]\nlink_hosts=['a/b']", "collateral.link_hosts"),
        ] {
            let error = format!("{:#}", raw(change).unwrap_err());
            assert!(error.contains(word), "{change}: {error}");
        }
    }
}
