//! Section `[dstack]`: the listeners of dstack's KMS, `ReadOnly`, `Admin` and `Onboard` services.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use dstack_protocol::limits::SEAT_HOSTS_MAX;
use dstack_protocol::sign::host_is_well_formed;
use dstack_ratls::proxy_protocol::{Balancers, Network};
use dstack_runtime::config::Loader;
use dstack_secret::SecretBytes;
use serde::{Deserialize, Deserializer, Serialize};

use crate::dstack::admin::credentials::Credentials;

/// Longest name of a site, bytes.
const SITE_NAME_BYTES_MAX: usize = 256;
/// How long a call of onboarding may wait, seconds: less than its listener gives a request.
const WAIT_S: std::ops::RangeInclusive<u64> = 1..=50;

#[derive(Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RawDstack {
    listen: SocketAddr,
    #[serde(default)]
    hosts: Vec<String>,
    #[serde(default)]
    hosts_without_evidence: Vec<String>,
    #[serde(default)]
    newest_ca: bool,
    #[serde(default)]
    gateway_app_id: String,
    #[serde(default)]
    proxy_protocol_from: Vec<String>,
    #[serde(default)]
    readonly: Option<RawReadOnly>,
    #[serde(default)]
    admin: Option<RawAdmin>,
    #[serde(default)]
    onboard: Option<RawOnboard>,
}

#[derive(Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct RawReadOnly {
    listen: SocketAddr,
    #[serde(default)]
    proxy_protocol_from: Vec<String>,
}

#[derive(Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct RawAdmin {
    #[serde(default = "default_admin_listen")]
    listen: SocketAddr,
    #[serde(default, skip_serializing)]
    auth_token: RawSecret,
    #[serde(default)]
    htpasswd_file: String,
    #[serde(default)]
    insecure_no_auth: bool,
}

fn default_admin_listen() -> SocketAddr {
    SocketAddr::from((Ipv4Addr::LOCALHOST, 8001))
}

#[derive(Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct RawOnboard {
    listen: SocketAddr,
    #[serde(default)]
    site_name: String,
    #[serde(default = "default_wait_s")]
    wait_s: u64,
}

/// Clients of upstream's libraries wait 60 s.
fn default_wait_s() -> u64 {
    40
}

/// A secret string of the configuration.
#[derive(Debug)]
struct RawSecret(SecretBytes);

impl Default for RawSecret {
    fn default() -> Self {
        Self(SecretBytes::take(Vec::new()))
    }
}

impl<'de> Deserialize<'de> for RawSecret {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer).map(|text| Self(SecretBytes::take(text.into_bytes())))
    }
}

/// The listener of dstack's KMS protocol.
#[derive(Debug, Clone)]
pub(crate) struct DstackConfig {
    /// TLS listener.
    pub(crate) listen: SocketAddr,
    /// Host names and addresses that guests reach it by, ascending.
    pub(crate) hosts: Vec<String>,
    /// Further hosts, at which guests get a certificate without evidence, ascending.
    pub(crate) hosts_without_evidence: Vec<String>,
    /// Whether this node presents a new root CA from the first move on, for guests that pin it already.
    pub(crate) newest_ca: bool,
    /// The gateway's app id as reported to guests; it may be empty, and must be equal on all nodes.
    pub(crate) gateway_app_id: String,
    /// Load balancers that report client addresses by the PROXY protocol.
    pub(crate) balancers: Balancers,
    /// The listener of service `ReadOnly`.
    pub(crate) readonly: Option<ReadOnlyConfig>,
    /// The listener of service `Admin`.
    pub(crate) admin: Option<AdminConfig>,
    /// The listener of service `Onboard`.
    pub(crate) onboard: Option<OnboardConfig>,
}

/// The listener of service `ReadOnly`.
#[derive(Debug, Clone)]
pub(crate) struct ReadOnlyConfig {
    /// TLS, with the certificates of the main listener.
    pub(crate) listen: SocketAddr,
    pub(crate) balancers: Balancers,
}

/// The listener of service `Admin`.
#[derive(Debug, Clone)]
pub(crate) struct AdminConfig {
    /// Plain HTTP.
    pub(crate) listen: SocketAddr,
    /// The accepted credentials; `None` with `insecure_no_auth`.
    pub(crate) credentials: Option<Arc<Credentials>>,
}

/// The listener of service `Onboard`.
#[derive(Debug, Clone)]
pub(crate) struct OnboardConfig {
    /// Plain HTTP; may be the address of the TLS listener, which begins when onboarding has ended.
    pub(crate) listen: SocketAddr,
    /// The `site_name` of `GetAttestationInfo`.
    pub(crate) site_name: String,
    /// How long `Bootstrap` and `Onboard` wait before they report what is still missing.
    pub(crate) wait: Duration,
}

/// The keys of the section that are secret, and the variables by which upstream's deployments set them.
pub(super) fn sources(loader: Loader) -> Loader {
    const TOKEN: &str = "dstack.admin.auth_token";
    loader.secret(TOKEN).fallback("DSTACK_KMS_ADMIN_TOKEN", TOKEN).fallback("ADMIN_API_TOKEN", TOKEN)
}

impl DstackConfig {
    /// Checks the section; `taken`: addresses of the node's own listeners. A node that waits for its seat `needs_hosts` only then.
    pub(super) fn checked(raw: RawDstack, taken: &[SocketAddr], needs_hosts: bool) -> anyhow::Result<Self> {
        let RawDstack { listen, hosts, hosts_without_evidence, newest_ca, gateway_app_id, proxy_protocol_from, readonly, admin, onboard } =
            raw;
        let hosts = checked_hosts("dstack.hosts", hosts, needs_hosts.into())?;
        let hosts_without_evidence = checked_hosts("dstack.hosts_without_evidence", hosts_without_evidence, 0)?;
        if let Some(host) = hosts_without_evidence.iter().find(|host| hosts.contains(host)) {
            bail!("dstack.hosts_without_evidence: `{host}` is in dstack.hosts too, but a host selects one certificate");
        }
        if [&hosts, &hosts_without_evidence].iter().all(|list| list.iter().any(|host| host.parse::<IpAddr>().is_ok())) {
            bail!("dstack.hosts_without_evidence: IP addresses may be here or in dstack.hosts, not in both: TLS clients send only names");
        }
        if gateway_app_id.len() > 256 {
            bail!("dstack.gateway_app_id: at most 256 bytes, got {}", gateway_app_id.len());
        }
        let balancers = balancers("dstack", &proxy_protocol_from)?;
        let readonly = readonly.map(ReadOnlyConfig::checked).transpose()?;
        let (admin, onboard) = (admin.map(AdminConfig::checked).transpose()?, onboard.map(OnboardConfig::checked).transpose()?);
        let mut known: BTreeSet<SocketAddr> = taken.iter().copied().collect();
        let listeners = [
            ("dstack.listen", Some(listen)),
            ("dstack.readonly.listen", readonly.as_ref().map(|readonly| readonly.listen)),
            ("dstack.admin.listen", admin.as_ref().map(|admin| admin.listen)),
        ];
        for (key, address) in listeners.into_iter().filter_map(|(key, address)| Some((key, address?))) {
            if address.port() != 0 && !known.insert(address) {
                bail!("{key}: {address} is the address of another listener of this node");
            }
        }
        // The TLS listener begins when that of onboarding has ended, so these two may share an address.
        known.remove(&listen);
        if let Some(address) = onboard.as_ref().map(|onboard| onboard.listen).filter(|address| known.contains(address)) {
            bail!("dstack.onboard.listen: {address} is the address of another listener of this node; only dstack.listen may be the same");
        }
        Ok(Self { listen, hosts, hosts_without_evidence, newest_ca, gateway_app_id, balancers, readonly, admin, onboard })
    }
}

fn balancers(section: &str, networks: &[String]) -> anyhow::Result<Balancers> {
    let networks = networks.iter().map(|text| text.parse()).collect::<Result<Vec<Network>, _>>();
    networks.map(Balancers).map_err(|error| anyhow::anyhow!("{section}.proxy_protocol_from: {error}"))
}

impl ReadOnlyConfig {
    fn checked(raw: RawReadOnly) -> anyhow::Result<Self> {
        Ok(Self { listen: raw.listen, balancers: balancers("dstack.readonly", &raw.proxy_protocol_from)? })
    }
}

fn checked_hosts(key: &str, mut hosts: Vec<String>, least: usize) -> anyhow::Result<Vec<String>> {
    hosts.sort_unstable();
    hosts.dedup();
    if !(least..=SEAT_HOSTS_MAX).contains(&hosts.len()) {
        bail!("{key}: {least} to {SEAT_HOSTS_MAX} host names or addresses that guests reach this node by, got {}", hosts.len());
    }
    if let Some(host) = hosts.iter().find(|host| !host_is_well_formed(host)) {
        bail!("{key}: `{host}` is neither a host name in lower case nor an IP address (no port, no wildcard)");
    }
    Ok(hosts)
}

impl AdminConfig {
    fn checked(raw: RawAdmin) -> anyhow::Result<Self> {
        let RawAdmin { listen, auth_token: RawSecret(token), htpasswd_file, insecure_no_auth } = raw;
        if insecure_no_auth {
            return Ok(Self { listen, credentials: None });
        }
        let htpasswd = match htpasswd_file.as_str() {
            "" => None,
            path => Some(super::Config::read(&PathBuf::from(path)).context("dstack.admin.htpasswd_file")?),
        };
        let credentials = Credentials::new(&token, htpasswd.as_deref()).map_err(|error| anyhow::anyhow!("dstack.admin: {error}"))?;
        Ok(Self { listen, credentials: Some(Arc::new(credentials)) })
    }
}

impl OnboardConfig {
    fn checked(raw: RawOnboard) -> anyhow::Result<Self> {
        let RawOnboard { listen, site_name, wait_s } = raw;
        if site_name.len() > SITE_NAME_BYTES_MAX {
            bail!("dstack.onboard.site_name: at most {SITE_NAME_BYTES_MAX} bytes, got {}", site_name.len());
        }
        if !WAIT_S.contains(&wait_s) {
            bail!("dstack.onboard.wait_s: {} to {} seconds, got {wait_s}", WAIT_S.start(), WAIT_S.end());
        }
        Ok(Self { listen, site_name, wait: Duration::from_secs(wait_s) })
    }
}
