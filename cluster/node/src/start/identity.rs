//! Identity of a node: its device, sealing key, node key and RA-TLS certificate.
//!
//! Owns: opening the device, what is sealed to it, making certificates. Never: exports a key. Source: threshold.md §6.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context as _, bail};
use dstack_actors::ports::Evidence;
use dstack_protocol::{ClusterId, NodeIndex, Seat, UnixMillis};
use dstack_ratls::{CertifiedIdentity, HelloSigner, RatlsError};
use dstack_secret::Secret;
use dstack_storage::RecordKey;
use dstack_tee::Device;
use dstack_threshold::node_key::NodeKey;
use dstack_threshold::share_file::{SealingKey, ShareName, open, seal};

/// Purpose of the platform key that shares are sealed with.
const PURPOSE_SHARES: &[u8] = b"DKMS-V1-SHARES";
/// Purpose of the platform key that records are authenticated with.
const PURPOSE_RECORDS: &[u8] = b"DKMS-V1-RECORDS";
pub(crate) const NODE_KEY_FILE: &str = "node-key.sealed";
/// Takes the place of the sealed key where nothing can be sealed, and holds the public key. Without it, nodes that have all lost their
/// memory would form a new cluster with new roots, instead of waiting for a recovery.
const USED_KEY_FILE: &str = "node-key.used";

pub(crate) struct Identity {
    device: Arc<dyn Device>,
    pub(crate) node_key: Arc<NodeKey>,
    pub(crate) key_file: Arc<KeyFile>,
    /// Seals shares; `None` where the platform has no key bound to its measurement.
    pub(crate) sealing: Option<Arc<SealingKey>>,
    /// Authenticates records.
    pub(crate) record_key: Option<Arc<RecordKey>>,
}

/// The file that shows that a node has taken part. It is written just before the first use of the node key.
pub(crate) struct KeyFile {
    path: PathBuf,
    /// The content, until it is written.
    unwritten: Mutex<Option<Vec<u8>>>,
    /// Whether this folder had no such file at the start of the process.
    is_first: bool,
}

impl KeyFile {
    /// Whether neither this process nor an earlier one in its folder has used a key.
    pub(crate) fn is_unused(&self) -> bool {
        self.is_first && self.unwritten.lock().unwrap_or_else(PoisonError::into_inner).is_some()
    }

    pub(crate) fn write(&self) -> anyhow::Result<()> {
        let mut unwritten = self.unwritten.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(bytes) = &*unwritten {
            crate::adapters::files::write_durably(&self.path, bytes)?;
        }
        *unwritten = None;
        Ok(())
    }
}

/// The node key as the signer of HELLO messages.
pub(crate) struct Signer(pub Arc<NodeKey>);

impl HelloSigner for Signer {
    fn node_key(&self) -> [u8; 32] {
        self.0.public()
    }
    fn sign(&self, message: &[u8]) -> [u8; 64] {
        self.0.sign(message)
    }
}

pub(crate) struct DeviceEvidence(Arc<dyn Device>);

impl Evidence for DeviceEvidence {
    fn evidence(&self, report_data: [u8; 64]) -> Result<Vec<u8>, String> {
        self.0.evidence(report_data).map_err(|error| error.to_string())
    }
}

impl Identity {
    /// Opens the device; loads or makes the node key. After a recovery `cluster_id` is the lineage id, so no older file opens. Blocking.
    pub(crate) fn open(device: &str, data_dir: &Path, cluster_id: &ClusterId, seat: Seat) -> anyhow::Result<Self> {
        let device: Arc<dyn Device> = crate::features::open_device(device).map_err(|error| anyhow::anyhow!("device: {error}"))?;
        let description = device.describe().map_err(|error| anyhow::anyhow!("device: {error}"))?;
        let measurement = &description.measurement;
        let platform_key = device.platform_key(PURPOSE_SHARES).map_err(|error| anyhow::anyhow!("device: {error}"))?;
        let sealing = match &platform_key {
            Some(key) => Some(Arc::new(SealingKey::derive(cluster_id, measurement, None, Some(key)).context("sealing key")?)),
            None => None,
        };
        let records = device.platform_key(PURPOSE_RECORDS).map_err(|error| anyhow::anyhow!("device: {error}"))?;
        std::fs::create_dir_all(data_dir).with_context(|| format!("cannot create {}", data_dir.display()))?;
        crate::start::folder_owner::claim(data_dir, cluster_id, seat)?;
        let (node_key, key_file) = node_key(data_dir, cluster_id, seat, sealing.as_deref())?;
        let (node_key, key_file) = (Arc::new(node_key), Arc::new(key_file));
        if device.is_software() {
            tracing::warn!("this node's evidence comes from a SOFTWARE TEE: it protects nothing");
        }
        Ok(Self { device, node_key, key_file, sealing, record_key: records.map(|key| Arc::new(RecordKey::new(key))) })
    }

    pub(crate) fn evidence(&self) -> Arc<dyn Evidence> {
        Arc::new(DeviceEvidence(Arc::clone(&self.device)))
    }

    /// A fresh certificate in dstack's binding. Blocking.
    pub(crate) fn certificate(device: &dyn Evidence, now: UnixMillis, lifetime: Duration) -> Result<CertifiedIdentity, RatlsError> {
        CertifiedIdentity::for_node(now, lifetime, |report_data| device.evidence(report_data))
    }
}

/// The node key: sealed in a file where the platform can seal, else made at each start.
fn node_key(data_dir: &Path, cluster_id: &ClusterId, seat: Seat, sealing: Option<&SealingKey>) -> anyhow::Result<(NodeKey, KeyFile)> {
    let key_file = |path: PathBuf, unwritten| KeyFile { is_first: !path.exists(), path, unwritten: Mutex::new(unwritten) };
    let path = data_dir.join(NODE_KEY_FILE);
    // Its index is not known before admission; the file is named by the seat, which never changes here.
    let name = ShareName::node_key(*cluster_id, NodeIndex(seat.0));
    let Some(sealing) = sealing else {
        let key = NodeKey::new(fresh()?);
        let note = format!("{}\n", hex::encode(key.public())).into_bytes();
        return Ok((key, key_file(data_dir.join(USED_KEY_FILE), Some(note))));
    };
    if path.exists() {
        let file = std::fs::read(&path).with_context(|| format!("cannot read {}", path.display()))?;
        match open(sealing, &name, &file) {
            Ok(seed) => return Ok((NodeKey::new(seed), key_file(path, None))),
            Err(error) => bail!(
                "{}: {error}. This folder was written by other code or on another machine; start it there, or move it away to join with a new key and \
                 without a share (--accept-share-loss)",
                path.display()
            ),
        }
    }
    let key = NodeKey::new(fresh()?);
    let mut nonce = [0u8; 24];
    getrandom::fill(&mut nonce).context("randomness")?;
    let sealed = seal(sealing, &name, key.seed(), nonce).to_vec();
    Ok((key, key_file(path, Some(sealed))))
}

fn fresh() -> anyhow::Result<Secret<32>> {
    Secret::try_from_fn(|bytes: &mut [u8; 32]| getrandom::fill(bytes)).map_err(|error| anyhow::anyhow!("randomness: {error}"))
}
