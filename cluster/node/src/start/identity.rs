//! Identity of a node: its device, sealing key, node key and RA-TLS certificate.
//!
//! Owns: opening the device, what is sealed to it, making certificates. Never: exports a key. Source: threshold.md §6.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::Context as _;
use dstack_actors::ports::Evidence;
use dstack_protocol::{ClusterId, NodeIndex, UnixMillis};
use dstack_ratls::{CertifiedIdentity, RatlsError};
use dstack_secret::Secret;
use dstack_storage::RecordKey;
use dstack_tee::Device;
use dstack_threshold::node_key::NodeKey;
use dstack_threshold::share_file::{SealingKey, ShareName, nonce_of};

use crate::adapters::files::{Sealer, fresh_nonce, move_aside, write_durably};
use crate::config::Config;

/// Purpose of the platform keys that shares are sealed with. The nonce of the file follows it.
const PURPOSE_SHARES: &[u8] = b"DKMS-V1-SHARES";
/// Purpose of the platform key that records are authenticated with.
const PURPOSE_RECORDS: &[u8] = b"DKMS-V1-RECORDS";
pub(crate) const NODE_KEY_FILE: &str = "node-key.sealed";
/// Takes the place of the sealed key where nothing can be sealed, and holds the public key. Without it, nodes that have all lost their
/// memory would form a new cluster with new roots, instead of waiting for a recovery.
const USED_KEY_FILE: &str = "node-key.used";

/// The node key does not open with this build on this machine.
#[derive(Debug, thiserror::Error)]
#[error(
    "{}: {reason}. This folder was written by other code or on another machine; start it there, and look for this build's files in aside-N. To join with a new key and without a share, \
     make the file accept-share-loss in it, but only on ONE NODE AT A TIME, and when `dstack cluster may-stop` says yes",
    path.display()
)]
pub(super) struct SealedByOther {
    path: PathBuf,
    reason: String,
}

pub(crate) struct Identity {
    device: Arc<dyn Device>,
    pub(crate) node_key: Arc<NodeKey>,
    pub(crate) key_file: Arc<KeyFile>,
    /// Seals shares; `None` where the platform has no key bound to its measurement.
    pub(crate) sealing: Option<Sealer>,
    /// Authenticates records.
    pub(crate) record_key: Option<Arc<RecordKey>>,
}

/// The file that shows that a node has taken part, with its keys if they can be sealed. It is first written just before they are used.
pub(crate) struct KeyFile {
    path: PathBuf,
    sealing: Option<(Sealer, ShareName)>,
    /// The public halves of the keys that the file stands for; `None` until it stands for this process.
    written: Mutex<Option<Vec<[u8; 32]>>>,
    /// Whether this folder had no such file at the start of the process.
    is_first: bool,
}

impl KeyFile {
    /// Whether neither this process nor an earlier one in its folder has used a key.
    pub(crate) fn is_unused(&self) -> bool {
        self.is_first && self.written.lock().unwrap_or_else(PoisonError::into_inner).is_none()
    }

    /// Whether an earlier process in this folder had keys that could not be sealed, and so ended with it.
    pub(crate) fn follows_unsealed(&self) -> bool {
        !self.is_first && self.sealing.is_none()
    }

    pub(crate) fn write(&self, key: &NodeKey) -> anyhow::Result<()> {
        let mut written = self.written.lock().unwrap_or_else(PoisonError::into_inner);
        let held = if self.sealing.is_some() { key.held() } else { vec![key.public()] };
        if written.as_ref() == Some(&held) {
            return Ok(());
        }
        let bytes = match &self.sealing {
            Some((sealer, name)) => {
                let first = fresh_nonce()?;
                let mut unused = Some(first);
                key.seal(&sealer(&first)?, name, || unused.take().map_or_else(fresh_nonce, Ok))?
            }
            None => format!("{}\n", hex::encode(key.public())).into_bytes(),
        };
        write_durably(&self.path, &bytes)?;
        *written = Some(held);
        Ok(())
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
    pub(crate) fn open(config: &Config, cluster_id: &ClusterId) -> anyhow::Result<Self> {
        let (device, data_dir, seat) = (&config.device, &config.data_dir, config.seat);
        let device: Arc<dyn Device> = crate::features::open_device(device).map_err(|error| anyhow::anyhow!("device: {error}"))?;
        let description = device.describe().map_err(|error| anyhow::anyhow!("device: {error}"))?;
        let seals = device.platform_key(PURPOSE_SHARES).map_err(|error| anyhow::anyhow!("device: {error}"))?.is_some();
        let sealing = seals.then(|| sealer(Arc::clone(&device), *cluster_id, description.measurement));
        let records = device.platform_key(PURPOSE_RECORDS).map_err(|error| anyhow::anyhow!("device: {error}"))?;
        std::fs::create_dir_all(data_dir).with_context(|| format!("cannot create {}", data_dir.display()))?;
        crate::start::folder_owner::claim(data_dir, cluster_id, seat)?;
        let (node_key, key_file) = node_key(config, cluster_id, sealing.as_ref())?;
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

fn sealer(device: Arc<dyn Device>, cluster_id: ClusterId, measurement: Vec<u8>) -> Sealer {
    Arc::new(move |nonce| {
        let platform_key = device.platform_key(&[PURPOSE_SHARES, nonce].concat()).map_err(|error| anyhow::anyhow!("device: {error}"))?;
        SealingKey::derive(&cluster_id, &measurement, None, platform_key.as_ref()).context("sealing key")
    })
}

/// The node key: sealed in a file where the platform can seal, else made at each start.
fn node_key(config: &Config, cluster_id: &ClusterId, sealing: Option<&Sealer>) -> anyhow::Result<(NodeKey, KeyFile)> {
    let (data_dir, seat) = (&config.data_dir, config.seat);
    let path = data_dir.join(if sealing.is_some() { NODE_KEY_FILE } else { USED_KEY_FILE });
    // Its index is not known before admission; the file is named by the seat, which never changes here.
    let sealing = sealing.map(|sealing| (Arc::clone(sealing), ShareName::node_key(*cluster_id, NodeIndex(seat.0))));
    let is_first = !path.exists();
    let Some((sealer, name)) = sealing.as_ref().filter(|_| !is_first) else {
        return Ok((NodeKey::new(fresh()?), KeyFile { path, sealing, written: Mutex::default(), is_first }));
    };
    let file = std::fs::read(&path).with_context(|| format!("cannot read {}", path.display()))?;
    let key = sealer(&nonce_of(&file).unwrap_or_default())?;
    match NodeKey::open(&key, name, &file) {
        Ok(opened) => {
            let written = Mutex::new(Some(opened.held()));
            Ok((opened, KeyFile { path, sealing, written, is_first }))
        }
        // Every upgrade of an image ends here. The file stays until the new key replaces it, so this node does not count as unused.
        Err(error) if config.is_unattended() => {
            let aside = set_sealed_aside(data_dir)?;
            tracing::warn!(reason = %error, path = ?aside, "the data folder was sealed by another image; this node joins with a new key");
            Ok((NodeKey::new(fresh()?), KeyFile { path, sealing, written: Mutex::default(), is_first }))
        }
        Err(error) => Err(SealedByOther { path, reason: error.to_string() }.into()),
    }
}

/// Moves what only another sealing key can read into a folder of its own, with a copy of the node key. The audit log stays in use.
fn set_sealed_aside(data_dir: &Path) -> anyhow::Result<Option<PathBuf>> {
    let aside = move_aside(data_dir, &["raft", "shares"])?;
    if let Some(aside) = &aside {
        std::fs::copy(data_dir.join(NODE_KEY_FILE), aside.join(NODE_KEY_FILE)).context("cannot keep the sealed node key")?;
    }
    Ok(aside)
}

fn fresh() -> anyhow::Result<Secret<32>> {
    Secret::try_from_fn(|bytes: &mut [u8; 32]| getrandom::fill(bytes)).map_err(|error| anyhow::anyhow!("randomness: {error}"))
}
