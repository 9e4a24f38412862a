//! Key provider `kms`, in client mode or legacy mode.
//!
//! Never: asks a second node after one has released keys, since the answer is measured.
//! Source: dstack/util-and-deploy.md §4 (kms); architecture.md §4.

use std::sync::Arc;

use dstack_client::trust::TrustError;
use dstack_client::{ClientError, EvidenceOf, KcvStore, KmsClient, NodeUrl, Pin, Records, Route, Settings, Trust};
use dstack_env::Epochs;
use dstack_protocol::release::{KeyClass, KeyRequest};
use dstack_protocol::{AppId, Generation};
use dstack_ratls::Now;
use dstack_tee::SharedDevice;

use super::Provided;
use crate::app_keys::AppKeys;
use crate::dstack_kms::{self, AppKeyQuery, DstackKmsError, FetchedKeys, base_of};
use crate::pinned::Pinned;
use crate::published::Published;
use crate::setup::compose::ProviderKind;
use crate::setup::host_shared::SysConfig;

#[non_exhaustive]
#[derive(Debug, thiserror::Error)]
pub enum KmsError {
    /// The host names no node, or an invalid address.
    #[error("kms_urls in .sys-config.json: {reason}")]
    Urls { reason: String },
    /// The trust settings are invalid.
    #[error("{0}")]
    Trust(#[from] TrustError),
    /// The release failed in client mode.
    #[error("{0}")]
    Client(#[from] ClientError),
    /// The release failed in legacy mode.
    #[error("{0}")]
    Dstack(#[from] DstackKmsError),
    /// A key request is invalid.
    #[error("this instance cannot ask for its keys: {reason}")]
    KeyRequest { reason: String },
}

/// Parameters common to both modes.
pub struct KmsRequest<'a> {
    pub device: &'a SharedDevice,
    /// Source of the nodes' addresses, the VmConfig and the launch ticket.
    pub config: &'a SysConfig,
    pub route: &'a Route,
    pub trust: &'a Trust,
    pub settings: Settings,
    /// File of key check values.
    pub kcv_file: std::path::PathBuf,
    /// Folder of the host's files, which may include records of the cluster.
    pub shared_folder: &'a std::path::Path,
    pub now: Now,
    pub app_id: [u8; 20],
    /// This instance, 20 bytes or none.
    pub instance_id: &'a [u8],
}

/// Fetches keys in client mode, in which no node learns them. The provider id is the cluster id. Without `earlier` the keys are those
/// of the app's generation.
pub async fn native(request: &KmsRequest<'_>, pin: Pin, earlier: Option<Generation>) -> Result<Provided, KmsError> {
    let urls = nodes(&request.config.kms_urls)?;
    let first = urls.first().map(ToString::to_string).unwrap_or_default();
    let device = Arc::clone(request.device);
    let evidence_of: EvidenceOf = Arc::new(move |report_data| device.evidence(report_data).map_err(|error| error.to_string()));
    let kcvs = KcvStore::new(request.kcv_file.clone());
    let cluster_id = pin.cluster_id;
    let records = Records::open(cluster_id, Some(request.shared_folder), None);
    let verifier = request.trust.verifier_with(Some(&records))?;
    let client = KmsClient::new(pin, urls, request.settings, verifier, Arc::clone(&request.now), evidence_of, Some(kcvs))?;
    let client = client
        .by(request.route.clone())
        .with_records(records)
        .following_generations()
        .with_launch_ticket(request.config.launch_ticket.clone());
    let key_request =
        |class: KeyClass| KeyRequest::new(class, if class == KeyClass::Disk { request.instance_id.to_vec() } else { Vec::new() });
    let key_requests = [KeyClass::Disk, KeyClass::Env, KeyClass::K256].map(key_request).into_iter().collect::<Result<Vec<_>, _>>();
    let key_requests = key_requests.map_err(|error| KmsError::KeyRequest { reason: error.to_string() })?;
    let released = match earlier {
        None => client.release(&AppId(request.app_id), &key_requests).await?,
        Some(generation) => client.release_of(generation, &AppId(request.app_id), &key_requests).await?,
    };
    let published = Published::of(&client, &AppId(request.app_id), &released).await;
    Ok(Provided {
        keys: AppKeys::released(&AppId(request.app_id), released.generation, &released.keys, &first, published),
        kind: ProviderKind::Kms,
        id: cluster_id.0.to_vec(),
        os_image_hash: None,
    })
}

/// Fetches keys in legacy mode, in which the answering node learns them. The provider id is the root CA's public key and must match
/// `pinned`. Without `epochs` the keys are the current ones.
pub async fn dstack(request: &KmsRequest<'_>, pinned: &Pinned, epochs: Option<Epochs>) -> Result<Provided, KmsError> {
    let urls = nodes(&request.config.kms_urls)?;
    let device = Arc::clone(request.device);
    let evidence_of: EvidenceOf = Arc::new(move |report_data| device.evidence(report_data).map_err(|error| error.to_string()));
    let question = AppKeyQuery {
        urls: &urls,
        route: request.route,
        settings: request.settings,
        now: &request.now,
        pinned,
        root_ca: None,
        trust: request.trust,
        vm_config: &request.config.vm_config,
        launch_ticket: request.config.launch_ticket.as_ref(),
        epochs,
        evidence_of: &evidence_of,
    };
    let FetchedKeys { keys, root_spki, os_image_hash } = dstack_kms::fetch(&question).await?;
    let os_image_hash = Some(os_image_hash).filter(|hash| !hash.is_empty());
    Ok(Provided { keys, kind: ProviderKind::Kms, id: root_spki, os_image_hash })
}

/// Parses node addresses, with or without dstack's `/prpc`.
pub fn nodes(urls: &[String]) -> Result<Vec<NodeUrl>, KmsError> {
    let wrong = |reason: String| KmsError::Urls { reason };
    let nodes = urls.iter().map(|url| base_of(url).parse::<NodeUrl>().map_err(|error| wrong(error.to_string())));
    let nodes = nodes.collect::<Result<Vec<_>, _>>()?;
    if nodes.is_empty() { Err(wrong("there is none".to_owned())) } else { Ok(nodes) }
}
