//! Selection of the app key by root epoch and app epoch.
//!
//! Owns: fetching and caching the keys of earlier epochs.
//! Never: answers with the key of other epochs than were requested; replaces the root CA of the boot by one from a response.
//! Source: dstack/0.6.7.md §3.2, §10.1.

use std::sync::{Arc, OnceLock, PoisonError};

use dstack_protocol::Generation;
use dstack_protocol::release::{KeyClass, KeyRequest};
use dstack_prpc::kms::{AppKeyResponse, GetAppKeyRequest};
use dstack_secret::Secret;

use crate::certify::{Authority, CertifyError, ask_kms};
use crate::guest::Guest;
use crate::keys::{AppKeys, Epochs, locked};

/// Most keys of earlier epochs that are cached. Each occupies locked memory.
const CACHED_MAX: usize = 16;

#[non_exhaustive]
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum EpochError {
    /// Caller's fault, or the guest booted before a rotation.
    #[error("{requested} are not active: this guest booted with {boot}; restart it after a rotation")]
    NotActive { requested: Epochs, boot: Epochs },
    /// The KMS refuses or cannot be reached.
    #[error("no key of {requested}: {reason}")]
    Unavailable { requested: Epochs, reason: String },
    /// The KMS is at fault, or predates epochs.
    #[error("the KMS returned the key of {returned} instead of {requested}")]
    OtherEpochs { requested: Epochs, returned: Epochs },
}

/// The keys of the requested epochs. An epoch that is not given is that of this boot.
pub async fn select(guest: &Arc<Guest>, root: Option<u32>, app: Option<u32>) -> Result<Arc<AppKeys>, EpochError> {
    let boot = guest.keys.epochs;
    let requested = Epochs { root: root.unwrap_or(boot.root), app: app.unwrap_or(boot.app) };
    if requested == boot {
        return Ok(Arc::clone(&guest.keys));
    }
    if requested.root > boot.root || requested.app > boot.app {
        return Err(EpochError::NotActive { requested, boot });
    }
    let cache = || guest.earlier_keys.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(keys) = cache().get(&requested) {
        return Ok(Arc::clone(keys));
    }
    let keys = Arc::new(fetch(guest, requested).await?);
    let mut cache = cache();
    if cache.len() >= CACHED_MAX {
        cache.pop_first();
    }
    cache.insert(requested, Arc::clone(&keys));
    Ok(keys)
}

async fn fetch(guest: &Arc<Guest>, requested: Epochs) -> Result<AppKeys, EpochError> {
    let unavailable = |reason: &dyn ToString| EpochError::Unavailable { requested, reason: reason.to_string() };
    if let Some(client) = &guest.client {
        let (generation, app_id) = (Generation(requested.root), &guest.identity.app_id);
        let key_request = KeyRequest::new(KeyClass::K256, Vec::new()).map_err(|error| unavailable(&error))?;
        let keys = AppKeys::of(client.release_of(generation, app_id, &[key_request]).await.map_err(|error| unavailable(&error))?);
        if let (Ok(pin), Some(key)) = (client.pin_at(generation), &keys.k256) {
            let signature = client.app_key_signature_under(pin, app_id, key).await.map_err(|error| unavailable(&error))?;
            keys.k256_signature.get_or_init(|| signature.to_vec());
        }
        return Ok(keys);
    }
    let kms = match &guest.authority {
        Authority::Kms(kms) => kms,
        Authority::Local(_) => return Err(unavailable(&"the keys are not from a KMS")),
        Authority::None(reason) => return Err(unavailable(reason)),
    };
    let request = GetAppKeyRequest {
        api_version: 1,
        vm_config: guest.vm_config.clone(),
        root_epoch: Some(requested.root),
        app_epoch: Some(requested.app),
        launch_ticket: guest.launch_ticket_text(),
    };
    let mut response: AppKeyResponse = match ask_kms(guest, kms, "GetAppKey", &request, |_, _| Ok(())).await {
        Ok(response) => response,
        // The text of this variant is about a signing request.
        Err(CertifyError::Kms(error)) => return Err(unavailable(&error)),
        Err(error) => return Err(unavailable(&error)),
    };
    let returned = Epochs { root: response.root_epoch, app: response.app_epoch };
    if returned != requested {
        return Err(EpochError::OtherEpochs { requested, returned });
    }
    let key = Secret::take_slice(&mut response.k256_key).map_err(|_| unavailable(&"the KMS's k256_key does not have 32 bytes"))?;
    let k256_signature = OnceLock::from(std::mem::take(&mut response.k256_signature));
    Ok(AppKeys { epochs: returned, k256: Some(locked(key)), k256_signature, ..AppKeys::default() })
}
