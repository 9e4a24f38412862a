//! Settings of `get-keys`.
//!
//! Flags override the environment (`DSTACK_UTIL__KMS_URLS`), which overrides the TOML file.
//! Never: has a default for trust anchors.

use std::path::PathBuf;
use std::time::Duration;

use dstack_client::{NodeUrl, Route, Settings, Trust};
use dstack_protocol::AppId;
use dstack_protocol::release::KeyClass;
use dstack_runtime::config::{ConfigError, Loaded, Loader};
use serde::{Deserialize, Serialize};

use crate::dstack_kms::base_of;
use crate::system_proxy;

pub const ENVIRONMENT_PREFIX: &str = "DSTACK_UTIL";

/// Settings before validation.
#[derive(Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct RawConfig {
    kms_urls: Vec<String>,
    #[serde(default)]
    mode: Option<String>,
    #[serde(default)]
    device: Option<String>,
    #[serde(default)]
    events: Option<PathBuf>,
    #[serde(default)]
    compose: Option<PathBuf>,
    #[serde(default)]
    root_ca: Option<PathBuf>,
    #[serde(default)]
    insecure_unpinned_kms: bool,
    #[serde(default)]
    launch_ticket_file: Option<PathBuf>,
    #[serde(default)]
    root_epoch: Option<u32>,
    #[serde(default)]
    app_id: Option<String>,
    #[serde(default)]
    output: Option<PathBuf>,
    #[serde(default)]
    kcv_file: Option<PathBuf>,
    #[serde(default)]
    cluster_dir: Option<PathBuf>,
    #[serde(default = "default_classes")]
    key_classes: Vec<String>,
    #[serde(default = "default_patience")]
    patience_s: u64,
    #[serde(default = "default_discover")]
    discover: bool,
    #[serde(default)]
    proxy: Option<String>,
    /// From the environment; see [`crate::system_proxy`].
    #[serde(default)]
    system_proxy: String,
    #[serde(default)]
    no_proxy: String,
    #[serde(default)]
    trust: Trust,
}

impl RawConfig {
    /// The files outside `trust` that a run reads, each with its key.
    #[must_use]
    pub fn inputs(&self) -> Vec<(&'static str, PathBuf)> {
        let named = [("compose", &self.compose), ("root_ca", &self.root_ca), ("launch_ticket_file", &self.launch_ticket_file)];
        named.into_iter().filter_map(|(key, file)| Some((key, file.clone()?))).collect()
    }
}

fn default_classes() -> Vec<String> {
    [KeyClass::Disk, KeyClass::Env, KeyClass::K256].map(|class| class.name().to_owned()).to_vec()
}

fn default_patience() -> u64 {
    60
}

fn default_discover() -> bool {
    true
}

/// Protocol for requesting keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// Client mode: no node learns a key.
    Native,
    /// Legacy mode, dstack's protocol: the answering node learns the keys.
    Dstack,
}

/// Validated settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Config {
    /// If absent, the compose file determines the mode.
    pub mode: Option<Mode>,
    /// Nodes, in order of preference.
    pub kms_urls: Vec<NodeUrl>,
    /// In the syntax of `dstack_tee::open`; detected if absent.
    pub device: Option<String>,
    /// Event log of an emulated guest.
    pub events: Option<PathBuf>,
    /// The measured compose file, which holds the pin.
    pub compose: Option<PathBuf>,
    /// Root CA for legacy mode, PEM.
    pub root_ca: Option<PathBuf>,
    /// Whether legacy mode accepts any KMS if the compose file pins none.
    pub accept_unpinned_kms: bool,
    /// File with the launch ticket, for apps that require one.
    pub launch_ticket_file: Option<PathBuf>,
    /// An earlier generation whose keys are wanted, in place of the app's.
    pub root_epoch: Option<u32>,
    /// The app that the evidence must name.
    pub app_id: Option<AppId>,
    /// Keys file; standard output if absent.
    pub output: Option<PathBuf>,
    /// File of key check values.
    pub kcv_file: Option<PathBuf>,
    /// Folder with records of the cluster from an untrusted source.
    pub cluster_dir: Option<PathBuf>,
    /// Keys to fetch.
    pub key_classes: Vec<KeyClass>,
    pub route: Route,
    pub trust: Trust,
    pub settings: Settings,
}

/// Client settings with this retry period, with or without node discovery.
#[must_use]
pub fn settings(patience_s: u64, discover: bool) -> Settings {
    let defaults = Settings::default();
    let discover_every = defaults.discover_every.filter(|_| discover);
    Settings { patience: Duration::from_secs(patience_s), discover_every, ..defaults }
}

/// Merges file, environment and flags. `flags` are keys with TOML values.
pub fn load(file: Option<PathBuf>, flags: &[(&str, String)]) -> Result<Loaded<RawConfig>, ConfigError> {
    // A proxy's address may hold a password.
    let loader = Loader::new().environment(ENVIRONMENT_PREFIX).secret("system_proxy");
    let loader = system_proxy::VARIABLES.into_iter().fold(loader, |loader, variable| loader.fallback(variable, "system_proxy"));
    let loader = system_proxy::EXEMPT.into_iter().fold(loader, |loader, variable| loader.fallback(variable, "no_proxy"));
    let loader = flags.iter().fold(loader, |loader, (key, value)| loader.flag(key, value));
    match file {
        Some(file) => loader.file(file).load(),
        None => loader.load(),
    }
}

fn wrong(key: &'static str, expected: &str, got: impl ToString) -> ConfigError {
    ConfigError::Value { key, expected: expected.to_owned(), got: got.to_string() }
}

impl TryFrom<RawConfig> for Config {
    type Error = ConfigError;

    fn try_from(raw: RawConfig) -> Result<Self, ConfigError> {
        let kms_urls =
            raw.kms_urls.iter().map(|text| base_of(text).parse::<NodeUrl>().map_err(|_| wrong("kms_urls", "https://host:port", text)));
        let kms_urls = kms_urls.collect::<Result<Vec<_>, _>>()?;
        if kms_urls.is_empty() || kms_urls.len() > dstack_client::nodes::NODES_MAX {
            return Err(wrong("kms_urls", "1 to 64 addresses", kms_urls.len()));
        }
        let app_id = raw.app_id.map(|text| AppId::from_hex(&text).ok_or_else(|| wrong("app_id", "40 hex digits", &text)));
        let mut key_classes: Vec<KeyClass> = Vec::new();
        for name in &raw.key_classes {
            // `AppKeys` has members for only three classes.
            match KeyClass::from_name(name) {
                Some(class @ (KeyClass::Disk | KeyClass::Env | KeyClass::K256)) if !key_classes.contains(&class) => key_classes.push(class),
                _ => return Err(wrong("key_classes", "disk, env and k256, each once", name)),
            }
        }
        if key_classes.is_empty() {
            return Err(wrong("key_classes", "at least one of disk, env, k256", "none"));
        }
        if raw.patience_s > 3600 {
            return Err(wrong("patience_s", "at most 3600 seconds", raw.patience_s));
        }
        let mode = match raw.mode.as_deref() {
            None => None,
            Some("native") => Some(Mode::Native),
            Some("dstack") => Some(Mode::Dstack),
            Some(other) => return Err(wrong("mode", "native or dstack", other)),
        };
        let route = match &raw.proxy {
            Some(text) => text.parse().map_err(|_| wrong("proxy", "direct, vsock:CID:PORT or http://host:port", text))?,
            None => system_proxy::route(&raw.system_proxy, &raw.no_proxy, &kms_urls)
                .map_err(|error| wrong("proxy", &error.to_string(), "another address in the environment"))?,
        };
        let beside = raw.output.as_ref().map(|output| {
            let mut name = output.clone().into_os_string();
            name.push(".kcv.json");
            PathBuf::from(name)
        });
        Ok(Self {
            mode,
            kms_urls,
            device: raw.device,
            events: raw.events,
            compose: raw.compose,
            root_ca: raw.root_ca,
            accept_unpinned_kms: raw.insecure_unpinned_kms,
            launch_ticket_file: raw.launch_ticket_file,
            root_epoch: raw.root_epoch,
            app_id: app_id.transpose()?,
            output: raw.output,
            kcv_file: raw.kcv_file.or(beside),
            cluster_dir: raw.cluster_dir,
            key_classes,
            route,
            trust: raw.trust,
            settings: settings(raw.patience_s, raw.discover),
        })
    }
}
