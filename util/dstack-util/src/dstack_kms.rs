//! Key retrieval in legacy mode, by dstack's own protocol.
//!
//! The client fetches the temp CA, makes a certificate with evidence, and calls `GetAppKey`. Every version of dstack's KMS serves this
//! sequence. Unlike the single call of 0.6.4, it authenticates the server before the launch ticket is sent (ADR 0049).
//! Never: asks another node after one has released keys, since the guest measures the answer; trusts a root CA unless it is measured,
//! pinned or configured.
//! Source: dstack/util-and-deploy.md §2, §4 (kms); dstack/kms-api.md §4, §14; dstack/0.6.7.md §3, §4.

use std::time::{Duration, Instant};

use dstack_attest::certificate_of_pem;
use dstack_attest::x509ext::CertificateClaims;
use dstack_certificates::pem;
use dstack_client::dstack_rpc::ask;
use dstack_client::{EvidenceOf, NodeUrl, Route, Settings, Trust, TrustError};
use dstack_env::Epochs;
use dstack_protocol::authorization::LaunchTicket;
use dstack_prpc::Empty;
use dstack_prpc::kms::{AppKeyResponse, GetAppKeyRequest, GetTempCaCertResponse};
use dstack_ratls::prpc_client::{RpcCallError, RpcClient, ServerTrust};
use dstack_ratls::{CertifiedIdentity, Now, RatlsError};
use dstack_secret::SecretBytes;

use crate::app_keys::{AppKeys, ProviderKeys};
use crate::pinned::{Pinned, PinnedError};

/// Validity of the client certificate. Each run makes its own.
const LIFETIME: Duration = Duration::from_secs(3600);
/// First and longest pause between rounds over all nodes.
const PAUSE: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(10));

#[non_exhaustive]
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DstackKmsError {
    #[error("there is no KMS address")]
    NoNodes,
    /// This machine cannot produce evidence or a certificate.
    #[error("no certificate to ask with: {0}")]
    Own(RatlsError),
    /// The trust settings are invalid.
    #[error(transparent)]
    Trust(#[from] TrustError),
    /// Fetching the temp CA failed.
    #[error("Failed to get temp CA cert: {0}")]
    TempCa(RpcCallError),
    /// `GetAppKey` failed.
    #[error("Failed to get app key: {0}")]
    AppKey(RpcCallError),
    /// The node belongs to another KMS than the pinned one. It has received no evidence.
    #[error("{url}: {error}")]
    Pinned { url: String, error: PinnedError },
    /// The node ignored the requested epochs, as a KMS before dstack 0.6.4 does.
    #[error("{url} answers with the keys of {got}, expected {asked}: upgrade this node")]
    Epochs { url: String, asked: Epochs, got: Epochs },
    /// An answer is not of the documented form. The node's fault.
    #[error("{url}: {member} {why}")]
    Answer { url: String, member: &'static str, why: &'static str },
}

impl DstackKmsError {
    /// Whether the same request may succeed later.
    #[must_use]
    pub fn retryable(&self) -> bool {
        match self {
            Self::TempCa(error) | Self::AppKey(error) => match error {
                RpcCallError::Connection { .. } | RpcCallError::Timeout { .. } => true,
                RpcCallError::Refused { status, .. } => *status == 429 || *status >= 500,
                _ => false,
            },
            Self::NoNodes | Self::Own(_) | Self::Trust(_) | Self::Epochs { .. } | Self::Pinned { .. } | Self::Answer { .. } => false,
        }
    }

    /// Whether a node refused the request.
    #[must_use]
    pub const fn is_refusal(&self) -> bool {
        matches!(self, Self::TempCa(RpcCallError::Refused { .. }) | Self::AppKey(RpcCallError::Refused { .. }))
    }
}

/// Parameters of [`fetch`].
pub struct AppKeyQuery<'a> {
    /// Nodes in order.
    pub urls: &'a [NodeUrl],
    pub route: &'a Route,
    pub settings: Settings,
    pub now: &'a Now,
    /// The KMS that keys may come from.
    pub pinned: &'a Pinned,
    /// Root CA, PEM. Without it the first connection is unauthenticated.
    pub root_ca: Option<&'a str>,
    /// If it lists node measurements, the server's certificate must carry evidence of one of them.
    pub trust: &'a Trust,
    /// Epochs of the keys; the current ones if absent.
    pub epochs: Option<Epochs>,
    pub launch_ticket: Option<&'a LaunchTicket>,
    /// VmConfig as the host claims it; may be empty.
    pub vm_config: &'a str,
    /// Produces evidence; called once for each node that is asked for keys.
    pub evidence_of: &'a EvidenceOf,
}

/// The keys, and the KMS that released them.
#[derive(Debug)]
pub struct FetchedKeys {
    pub keys: AppKeys,
    /// SubjectPublicKeyInfo of the KMS's root CA, DER: its id.
    pub root_spki: Vec<u8>,
    /// Hash of this machine's image, as the KMS verified it; may be empty.
    pub os_image_hash: Vec<u8>,
}

/// Tries the nodes in order, and retries transient failures with backoff.
///
/// # Errors
/// The first node's error of the last round, as in dstack.
pub async fn fetch(query: &AppKeyQuery<'_>) -> Result<FetchedKeys, DstackKmsError> {
    let begun = Instant::now();
    let mut pause = PAUSE.0;
    loop {
        let mut first = None;
        let mut may_pass = false;
        for url in query.urls {
            match fetch_from(query, url).await {
                Ok(answered) => {
                    tracing::info!(%url, "keys by dstack's protocol");
                    return Ok(answered);
                }
                Err(error) => {
                    tracing::warn!(%url, reason = %error, "this node gave no keys");
                    may_pass |= error.retryable();
                    first.get_or_insert(error);
                }
            }
        }
        let first = first.unwrap_or(DstackKmsError::NoNodes);
        if !may_pass || begun.elapsed().saturating_add(pause) > query.settings.patience {
            return Err(first);
        }
        tokio::time::sleep(pause).await;
        pause = pause.saturating_mul(2).min(PAUSE.1);
    }
}

async fn fetch_from(query: &AppKeyQuery<'_>, url: &NodeUrl) -> Result<FetchedKeys, DstackKmsError> {
    let AppKeyQuery { route, settings, now, .. } = query;
    if query.root_ca.is_none() && *query.pinned == Pinned::Any {
        tracing::warn!(%url, "no root CA given: the first connection is checked by nothing, the second by the CA that this node claims");
    }
    let trust = query.root_ca.map_or(ServerTrust::AnyServer, ServerTrust::Kms);
    let anybody = RpcClient::new(trust, None, now).map_err(DstackKmsError::Own)?;
    let mut temp: GetTempCaCertResponse =
        ask(route, &anybody, url, "GetTempCaCert", &Empty {}, settings.request_timeout).await.map_err(DstackKmsError::TempCa)?;
    let root = root_of(url, "ca_cert", &temp.ca_cert)?;
    // Only the certificate that is checked below is kept; any other text of the answer is dropped.
    temp.ca_cert = pem::certificate(&root.der);
    let root_spki = root.spki;
    if let Some(root_ca) = query.root_ca
        && root_of(url, "the given root", root_ca)?.spki != root_spki
    {
        return Err(wrong(url, "ca_cert", "is another root than the given one"));
    }
    // dstack/util-and-deploy.md §4: trust in a KMS comes from the pin. The next connection must chain to this key.
    query.pinned.require(&root_spki).map_err(|error| DstackKmsError::Pinned { url: url.to_string(), error })?;
    let evidence_of = std::sync::Arc::clone(query.evidence_of);
    let (ca, at) = ((temp.temp_ca_cert.clone(), temp.temp_ca_key.clone()), now());
    // The device call blocks.
    let made = tokio::task::spawn_blocking(move || {
        CertifiedIdentity::for_dstack_client(at, LIFETIME, Some((&ca.0, &ca.1)), |report_data| evidence_of(report_data))
    });
    let gone = |_| DstackKmsError::Own(RatlsError::Evidence { reason: "the device's thread ended".to_owned() });
    let identity = made.await.map_err(gone)?.map_err(DstackKmsError::Own)?;
    let known = RpcClient::new(ServerTrust::Kms(&temp.ca_cert), Some(&identity), now).map_err(DstackKmsError::Own)?;
    let known = if query.trust.node_measurements.is_empty() { known } else { known.requiring_evidence(query.trust.verifier()?, now) };
    let request = GetAppKeyRequest {
        api_version: 1,
        vm_config: query.vm_config.to_owned(),
        root_epoch: query.epochs.map(|epochs| epochs.root),
        app_epoch: query.epochs.map(|epochs| epochs.app),
        launch_ticket: query.launch_ticket.map(|ticket| ticket.expose(str::to_owned)).unwrap_or_default(),
    };
    let answer: AppKeyResponse =
        ask(route, &known, url, "GetAppKey", &request, settings.request_timeout).await.map_err(DstackKmsError::AppKey)?;
    keys_of(url, query.epochs, temp, answer, root_spki)
}

fn keys_of(
    url: &NodeUrl,
    asked: Option<Epochs>,
    temp: GetTempCaCertResponse,
    answer: AppKeyResponse,
    root_spki: Vec<u8>,
) -> Result<FetchedKeys, DstackKmsError> {
    let epochs = Epochs { root: answer.root_epoch, app: answer.app_epoch };
    if let Some(asked) = asked.filter(|asked| *asked != epochs) {
        return Err(DstackKmsError::Epochs { url: url.to_string(), asked, got: epochs });
    }
    // The answer for an older epoch may carry the root of that epoch, which is never used.
    if asked.is_none() && !answer.ca_cert.is_empty() && root_of(url, "ca_cert", &answer.ca_cert)?.spki != root_spki {
        return Err(wrong(url, "ca_cert", "of GetAppKey is another root than that of GetTempCaCert"));
    }
    let mut answer = answer;
    let disk = SecretBytes::take(std::mem::take(&mut answer.disk_crypt_key));
    let env = SecretBytes::take(std::mem::take(&mut answer.env_crypt_key));
    let sealed_env = SecretBytes::take(std::mem::take(&mut answer.sealed_env_key));
    let k256 = SecretBytes::take(std::mem::take(&mut answer.k256_key));
    if disk.is_empty() {
        return Err(wrong(url, "disk_crypt_key", "is empty"));
    }
    if !matches!(env.len(), 0 | 32) {
        return Err(wrong(url, "env_crypt_key", "is not of 32 bytes"));
    }
    if !matches!(sealed_env.len(), 0 | 32) {
        return Err(wrong(url, "sealed_env_key", "is not of 32 bytes"));
    }
    if k256.len() != 32 {
        return Err(wrong(url, "k256_key", "is not of 32 bytes"));
    }
    if !matches!(answer.k256_signature.len(), 0 | 65) {
        return Err(wrong(url, "k256_signature", "is not of 65 bytes"));
    }
    if !matches!(answer.os_image_hash.len(), 0 | 32) {
        return Err(wrong(url, "os_image_hash", "is not of 32 bytes"));
    }
    let keys = AppKeys {
        disk_crypt_key: disk,
        env_crypt_key: env,
        sealed_env_key: sealed_env,
        k256_key: k256,
        k256_signature: std::mem::take(&mut answer.k256_signature),
        gateway_app_id: std::mem::take(&mut answer.gateway_app_id),
        ca_cert: temp.ca_cert,
        key_provider: ProviderKeys::Kms {
            url: format!("{url}/prpc"),
            pubkey: root_spki.clone(),
            epochs,
            tmp_ca_key: temp.temp_ca_key,
            tmp_ca_cert: temp.temp_ca_cert,
        },
    };
    Ok(FetchedKeys { keys, root_spki, os_image_hash: std::mem::take(&mut answer.os_image_hash) })
}

struct Root {
    der: Vec<u8>,
    spki: Vec<u8>,
}

fn root_of(url: &NodeUrl, member: &'static str, pem: &str) -> Result<Root, DstackKmsError> {
    let der = certificate_of_pem(pem).map_err(|_| wrong(url, member, "is not one PEM certificate"))?;
    let spki = CertificateClaims::read(&der).map_err(|_| wrong(url, member, "is not one PEM certificate"))?.spki;
    Ok(Root { der, spki })
}

fn wrong(url: &NodeUrl, member: &'static str, why: &'static str) -> DstackKmsError {
    DstackKmsError::Answer { url: url.to_string(), member, why }
}

/// Removes dstack's optional `/prpc` suffix from a URL.
#[must_use]
pub fn base_of(url: &str) -> &str {
    let url = url.trim_end_matches('/');
    url.strip_suffix("/prpc").unwrap_or(url)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_taken_with_and_without_prpc() {
        for url in ["https://k:1", "https://k:1/", "https://k:1/prpc", "https://k:1/prpc/"] {
            assert_eq!(base_of(url), "https://k:1");
        }
    }
}
