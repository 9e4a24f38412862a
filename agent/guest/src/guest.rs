//! State of the guest, shared by all services.
//!
//! Owns: device, identity, keys and certificate issuer; device calls on blocking threads.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex};

use dstack_client::KmsClient;
use dstack_protocol::authorization::LaunchTicket;
use dstack_protocol::{ClusterId, Generation};
use dstack_ratls::Now;
use dstack_tee::{Quote, SharedDevice, TeeError};
use serde::Deserialize;
use serde_json::json;

use crate::access::Access;
use crate::certify::Authority;
use crate::health::Health;
use crate::identity::Identity;
use crate::keys::{AppKeys, Epochs};
use crate::null::{or_default, or_true};
use crate::quote_cache::QuoteCache;

/// Members of app-compose.json that the agent reads besides the pin.
#[derive(Debug, Clone, Deserialize)]
pub struct ComposeFacts {
    #[serde(default, deserialize_with = "or_default")]
    pub name: String,
    /// Whether all instances share one identity.
    #[serde(default, deserialize_with = "or_default")]
    pub no_instance_id: bool,
    /// Whether external callers may read logs.
    #[serde(default, deserialize_with = "or_default")]
    pub public_logs: bool,
    /// Whether external callers may read load and disks.
    #[serde(default, deserialize_with = "or_default")]
    pub public_sysinfo: bool,
    /// Whether external callers may read measurements and the compose file.
    #[serde(default = "yes", deserialize_with = "or_true")]
    pub public_tcbinfo: bool,
}

fn yes() -> bool {
    true
}

/// Facilities of the machine that the agent uses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Facilities {
    /// Mount points shown in `SysInfo`.
    pub data_disks: Vec<PathBuf>,
    /// Socket of the container runtime.
    pub docker_socket: PathBuf,
    /// Address of the host's API, from sys-config; may be empty.
    pub host_api_url: String,
    /// Command that powers the machine off.
    pub poweroff: Vec<String>,
}

/// A guest that has its keys.
#[derive(Debug)]
pub struct Guest {
    /// Makes evidence and quotes of this guest.
    pub device: SharedDevice,
    /// Read from the guest's own evidence.
    pub identity: Identity,
    /// Exact text of app-compose.json.
    pub compose: String,
    pub facts: ComposeFacts,
    /// VmConfig text; may be empty.
    pub vm_config: String,
    /// Name and id of the key provider, as event `key-provider` has them.
    pub provider: (String, String),
    /// The cluster, where the keys come from one directly.
    pub cluster: Option<(ClusterId, Generation)>,
    /// Client of that cluster, kept to fetch the identity signature later.
    pub client: Option<KmsClient>,
    pub keys: Arc<AppKeys>,
    /// App keys of earlier epochs that callers have requested.
    pub earlier_keys: Mutex<BTreeMap<Epochs, Arc<AppKeys>>>,
    /// From sys-config; it accompanies every request for keys or certificates.
    pub launch_ticket: Option<LaunchTicket>,
    pub access: Access,
    pub health: Health,
    pub authority: Authority,
    pub now: NowSource,
    pub facilities: Facilities,
    /// Whether a software root is trusted, or the device is one.
    pub is_software: bool,
    /// Recent quotes for external callers.
    pub quote_cache: QuoteCache,
    /// Certificate of the app for `Info`.
    pub app_cert: Mutex<String>,
    /// Time of the last attempt to obtain [`Guest::app_cert`], ms.
    pub app_cert_tried: AtomicU64,
}

#[derive(Clone)]
pub struct NowSource(pub Now);

impl std::fmt::Debug for NowSource {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.write_str("NowSource")
    }
}

impl Guest {
    /// Unstripped versioned attestation over `report_data`. If the device has no VmConfig, the host's is included as a claim, which
    /// verifiers check against the registers.
    pub async fn evidence(self: &Arc<Self>, report_data: [u8; 64]) -> Result<Vec<u8>, TeeError> {
        self.on_device(move |guest| dstack_tee::with_vm_config(guest.device.whole_evidence(report_data)?, &guest.vm_config)).await
    }

    /// Raw quote over `report_data`.
    pub async fn quote(self: &Arc<Self>, report_data: [u8; 64]) -> Result<Quote, TeeError> {
        self.on_device(move |guest| guest.device.quote(report_data)).await
    }

    /// Cached raw quote over `report_data`, which callers must not be able to choose.
    pub async fn cached_quote(self: &Arc<Self>, report_data: [u8; 64]) -> Result<Quote, TeeError> {
        let guest = Arc::clone(self);
        self.quote_cache.get(report_data, async move { guest.quote(report_data).await }).await
    }

    /// Runs a device call on a blocking thread.
    async fn on_device<T: Send + 'static>(
        self: &Arc<Self>,
        call: impl FnOnce(&Self) -> Result<T, TeeError> + Send + 'static,
    ) -> Result<T, TeeError> {
        let guest = Arc::clone(self);
        match tokio::task::spawn_blocking(move || call(&guest)).await {
            Ok(outcome) => outcome,
            Err(failed) => std::panic::resume_unwind(failed.into_panic()),
        }
    }

    /// The launch ticket as dstack's requests carry it: empty if there is none.
    pub(crate) fn launch_ticket_text(&self) -> String {
        self.launch_ticket.as_ref().map(|ticket| ticket.expose(str::to_owned)).unwrap_or_default()
    }

    /// JSON text of the key provider: the measured one where there is one.
    #[must_use]
    pub fn key_provider_info(&self) -> String {
        if !self.identity.key_provider.is_empty() {
            return self.identity.key_provider.clone();
        }
        let (name, id) = &self.provider;
        json!({ "name": name, "id": id }).to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn null_counts_as_absent() {
        let read = |text| format!("{:?}", serde_json::from_str::<ComposeFacts>(text).unwrap());
        let nulls = r#"{"name":null,"no_instance_id":null,"public_logs":null,"public_sysinfo":null,"public_tcbinfo":null}"#;
        assert_eq!(read(nulls), read("{}"));
    }
}
