//! Registration with a gateway, at boot and by `gateway-refresh`.
//!
//! The guest obtains a client [`certificate`], registers its [`wireguard`] key, and writes the interface's configuration.
//! Never: brings the interface up or changes the firewall (`wg-quick@dstack-wg0` does); accepts a server that is not an app which the KMS
//! names as gateway.
//! Source: dstack/util-and-deploy.md §9; the public definition of dstack's gateway RPC.

pub mod certificate;
pub mod wireguard;

use std::path::{Path, PathBuf};
use std::time::Duration;

use dstack_client::dstack_rpc::ask;
use dstack_client::{EvidenceOf, NodeUrl, Route, UrlError, guest_token};
use dstack_protocol::AppId;
use dstack_prpc::gateway::{PortAttrs, PortPolicy, RegisterCvmRequest, RegisterCvmResponse};
use dstack_ratls::prpc_client::{RpcCallError, RpcClient, ServerTrust};
use dstack_ratls::{Now, RatlsError};
use dstack_secret::SecretBytes;
use serde::Deserialize;

use crate::app_keys::{AppKeys, DOCUMENT_BYTES_MAX, ProviderKeys};
use crate::dstack_kms::base_of;
use crate::files::{self, FileError};
use crate::setup::host_shared::{APP_COMPOSE, APP_KEYS, FOLDER, INSTANCE_INFO, SYS_CONFIG, SysConfig};
use crate::setup::identity::InstanceInfo;
use wireguard::{AnswerError, Key};

/// The interface's configuration, where `wg-quick` looks for it.
pub const CONFIG: &str = "/etc/wireguard/dstack-wg0.conf";
/// The interface's private key, which lasts for one boot.
pub const KEY: &str = "/run/dstack/wireguard.key";
/// Timeout of each RPC.
const TIMEOUT: Duration = Duration::from_secs(20);

#[non_exhaustive]
#[derive(Debug, thiserror::Error)]
pub enum GatewayError {
    /// A file of the boot is missing or too large. Run setup first.
    #[error("{0}")]
    File(#[from] FileError),
    /// A file of the boot is malformed.
    #[error("{name}: {reason}")]
    Document { name: &'static str, reason: String },
    /// The host names no gateway. The operator's to fix.
    #[error("a gateway is enabled, but .sys-config.json names none (gateway_urls)")]
    NoUrls,
    /// An address is invalid.
    #[error("gateway_urls in .sys-config.json: {0}")]
    Url(#[from] UrlError),
    /// The KMS names no app that may be the gateway. The cluster's operator sets it: `gateway_app_id` of its dstack listener.
    #[error("the KMS names no gateway's app (gateway_app_id is empty): no gateway would be believed")]
    NoAppId,
    /// The keys are not from a KMS, so there is no issuer for the client certificate.
    #[error("a gateway needs a certificate by a KMS; the keys are of another provider")]
    Provider,
    /// The keys were released in client mode, so the keys file names no dstack listener.
    #[error("the keys came by the cluster's own protocol: name its dstack listeners (--dstack-url), which sign certificates")]
    NoListener,
    /// This machine cannot produce evidence or a certificate.
    #[error("no certificate to register with: {0}")]
    Own(#[from] RatlsError),
    /// No KMS node issued the certificate.
    #[error("no certificate to register with: {0}")]
    Certificate(#[source] RpcCallError),
    /// The KMS's chain is not for our key.
    #[error("the certificate chain of {url} is not for this key")]
    Chain { url: String },
    /// No gateway registered this guest. The error is the first gateway's.
    #[error("no gateway registers this guest: {0}")]
    Refused(#[source] RpcCallError),
    /// A gateway's response is invalid.
    #[error("{url}: {error}")]
    Answer { url: String, error: AnswerError },
    #[error("the system gives no randomness")]
    Randomness,
}

/// Parameters of [`refresh`].
pub struct Refresh<'a> {
    /// Work directory of setup.
    pub work_dir: &'a Path,
    /// The interface's configuration.
    pub config: &'a Path,
    /// The interface's key.
    pub key: &'a Path,
    /// Whether to write the configuration even if it is unchanged.
    pub force: bool,
    /// dstack listeners of the KMS, instead of the one that the keys file names.
    pub dstack_urls: &'a [NodeUrl],
    pub route: &'a Route,
    pub now: &'a Now,
    pub evidence_of: &'a EvidenceOf,
}

/// Outcome of [`refresh`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Refreshed {
    /// The document enables no gateway.
    Disabled,
    /// Registered; the configuration is the same as before and was not written.
    Same,
    /// Registered, and the configuration was written. The interface has to be restarted.
    Written(PathBuf),
}

/// Members of app-compose.json that matter here.
#[derive(Default, Deserialize)]
struct GatewaySettings {
    #[serde(default)]
    gateway_enabled: Option<bool>,
    #[serde(default)]
    tproxy_enabled: Option<bool>,
    port_policy: Option<Ports>,
    requirements: Option<HealthRequirement>,
}

/// `port_policy`, whose members may be `null`, unlike those of the message.
#[derive(Deserialize)]
struct Ports {
    ports: Option<Vec<Port>>,
    restrict_mode: Option<bool>,
}

#[derive(Deserialize)]
struct Port {
    port: u32,
    pp: Option<bool>,
}

impl Ports {
    fn message(self) -> PortPolicy {
        let ports = self.ports.into_iter().flatten().map(|Port { port, pp }| PortAttrs { port, pp: pp.unwrap_or_default() }).collect();
        PortPolicy { ports, restrict_mode: self.restrict_mode.unwrap_or_default() }
    }
}

#[derive(Deserialize)]
struct HealthRequirement {
    health_check: Option<bool>,
}

/// Registers with the first gateway that accepts this guest.
pub async fn refresh(refresh: &Refresh<'_>) -> Result<Refreshed, GatewayError> {
    let folder = refresh.work_dir.join(FOLDER);
    let document = |name, reason: String| GatewayError::Document { name, reason };
    let compose = files::read(&folder.join(APP_COMPOSE.name), APP_COMPOSE.limit_bytes)?;
    let settings: GatewaySettings = files::json_object(&compose).map_err(|error| document(APP_COMPOSE.name, error.to_string()))?;
    if settings.gateway_enabled.or(settings.tproxy_enabled) != Some(true) {
        return Ok(Refreshed::Disabled);
    }
    let config = files::read(&folder.join(SYS_CONFIG.name), SYS_CONFIG.limit_bytes)?;
    let config = SysConfig::parse(&config).map_err(|error| document(SYS_CONFIG.name, error.to_string()))?;
    let keys = SecretBytes::take(files::read(&folder.join(APP_KEYS), DOCUMENT_BYTES_MAX)?);
    let keys = AppKeys::parse(&keys).map_err(|reason| document(APP_KEYS, reason))?;
    let gateways = config.gateway_urls.iter().map(|url| base_of(url).parse::<NodeUrl>()).collect::<Result<Vec<_>, _>>()?;
    if gateways.is_empty() {
        return Err(GatewayError::NoUrls);
    }
    let signers = signers(refresh, &keys)?;
    if keys.gateway_app_id.is_empty() {
        return Err(GatewayError::NoAppId);
    }
    for file in [refresh.key, refresh.config] {
        files::make_folder_of(file)?;
    }
    let certified = certificate::certified(refresh, &keys, &signers, &config).await?;
    let key = Key::load_or_create(refresh.key)?;

    let trust = ServerTrust::App { root: &keys.ca_cert, app_ids: &keys.gateway_app_id };
    let client = certified.key.expose(|key| RpcClient::with_chain(trust, &certified.chain, key, refresh.now))?;
    let app_id = app_id(&folder)?;
    let request = RegisterCvmRequest {
        client_public_key: key.public(),
        port_policy: Some(settings.port_policy.map(Ports::message).unwrap_or_default()),
        health_check: settings.requirements.is_some_and(|requirements| requirements.health_check == Some(true)),
        agent_token: Some(keys.k256_key.expose(|app_key| guest_token::for_gateway(app_id, app_key, (refresh.now)()))),
    };
    let (url, answer) = register(refresh, &client, &gateways, &request).await?;
    let text = wireguard::configuration(&key, answer).map_err(|error| GatewayError::Answer { url: url.to_string(), error })?;
    let is_same = match files::read_if_there(refresh.config, wireguard::CONFIG_BYTES_MAX) {
        Ok(Some(there)) => text == SecretBytes::take(there),
        _ => false,
    };
    if is_same && !refresh.force {
        return Ok(Refreshed::Same);
    }
    text.expose(|text| files::write(refresh.config, text, 0o600))?;
    Ok(Refreshed::Written(refresh.config.to_owned()))
}

/// The app id that the boot measured and wrote to its copy of the host's files.
fn app_id(folder: &Path) -> Result<AppId, GatewayError> {
    let malformed = |reason: String| GatewayError::Document { name: INSTANCE_INFO.name, reason };
    let bytes = files::read(&folder.join(INSTANCE_INFO.name), INSTANCE_INFO.limit_bytes)?;
    let info = InstanceInfo::parse(&bytes).map_err(|error| malformed(error.to_string()))?;
    info.app_id.try_into().map(AppId).map_err(|_| malformed("app_id is missing: run setup first".to_owned()))
}

/// The KMS listeners to request the certificate from.
fn signers(refresh: &Refresh<'_>, keys: &AppKeys) -> Result<Vec<NodeUrl>, GatewayError> {
    let ProviderKeys::Kms { url, tmp_ca_key, .. } = &keys.key_provider else { return Err(GatewayError::Provider) };
    match refresh.dstack_urls {
        // Client mode leaves both empty, whereas dstack 0.6.4 omits only the temp CA.
        [] if tmp_ca_key.is_empty() && keys.gateway_app_id.is_empty() => Err(GatewayError::NoListener),
        [] => Ok(vec![base_of(url).parse()?]),
        named => Ok(named.to_vec()),
    }
}

/// Returns the first successful response, or else the first error, as dstack does.
async fn register<'a>(
    refresh: &Refresh<'_>,
    client: &RpcClient,
    gateways: &'a [NodeUrl],
    request: &RegisterCvmRequest,
) -> Result<(&'a NodeUrl, RegisterCvmResponse), GatewayError> {
    let mut first = None;
    for url in gateways {
        match ask(refresh.route, client, url, "RegisterCvm", request, TIMEOUT).await {
            Ok(answer) => return Ok((url, answer)),
            Err(error) => {
                tracing::warn!(gateway = %url, reason = %error, "this gateway did not register the guest");
                first.get_or_insert(error);
            }
        }
    }
    Err(first.map_or(GatewayError::NoUrls, GatewayError::Refused))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn null_counts_as_absent() {
        let read = |text| serde_json::from_str::<GatewaySettings>(text).unwrap().port_policy.unwrap().message();
        assert_eq!(read(r#"{"port_policy":{"ports":null,"restrict_mode":null}}"#), PortPolicy::default());
        assert_eq!(read(r#"{"port_policy":{"ports":[{"port":1,"pp":null}]}}"#).ports, [PortAttrs { port: 1, pp: false }]);
    }
}
