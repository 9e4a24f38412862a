//! Public members of the keys file in client mode: the app key's signature and the root certificate.
//!
//! Never: fails a boot, since both can be fetched later; accepts a value that contradicts the pin.
//! Source: dstack/util-and-deploy.md §2 step 5; threshold.md §5.1.

use std::time::Duration;

use dstack_client::{ClientError, KmsClient, ReleasedKeys};
use dstack_protocol::AppId;
use dstack_protocol::release::KeyClass;
use dstack_secret::{Locked, Secret};
use tokio::time::Instant;

/// Limit for both requests together. A healthy cluster signs within seconds.
const TIMEOUT: Duration = Duration::from_secs(20);
/// Pause between attempts.
const PAUSE: Duration = Duration::from_millis(500);

/// A field is empty if the cluster has no such value or did not answer in time.
#[derive(Debug, Default)]
pub struct Published {
    /// The identity's signature over the secp256k1 app key, 65 bytes.
    pub k256_signature: Vec<u8>,
    /// The root CA, PEM; only with `ca_pub` in the pin.
    pub ca_cert: String,
    /// Its SubjectPublicKeyInfo, DER.
    pub root_spki: Vec<u8>,
}

impl Published {
    /// Asks the cluster that released `keys`.
    pub async fn of(client: &KmsClient, app_id: &AppId, ReleasedKeys { generation, keys, .. }: &ReleasedKeys) -> Self {
        let pin = client.pin_at(*generation).unwrap_or_else(|_| client.pin());
        let by = Instant::now() + TIMEOUT;
        let app_key = keys.iter().find(|key| key.class() == KeyClass::K256);
        let app_key =
            app_key.map(|key| key.bytes().expose(|bytes| Locked::new(Secret::from_fn(|copy: &mut [u8; 32]| copy.copy_from_slice(bytes)))));
        let signature = async {
            match &app_key {
                Some(app_key) => {
                    with_retries("signature over the app key", by, || client.app_key_signature_under(pin, app_id, app_key)).await
                }
                None => None,
            }
        };
        let (signature, root) = tokio::join!(signature, with_retries("root CA certificate", by, || client.root_ca()));
        let root = root.flatten();
        if client.pin().ca_pub.is_none() {
            tracing::warn!(
                "ca_cert stays empty: `dstack_kms` of the compose file has no ca_pub to hold the root's certificate against; \
                 make the file anew with `dstack app measure --pin` (its hash changes)"
            );
        }
        Self {
            k256_signature: signature.map(|bytes| bytes.to_vec()).unwrap_or_default(),
            ca_cert: root.as_ref().map(|root| root.pem.clone()).unwrap_or_default(),
            root_spki: root.map(|root| root.spki).unwrap_or_default(),
        }
    }
}

/// Retries until success, a final refusal, or the deadline.
async fn with_retries<T>(what: &'static str, by: Instant, request: impl AsyncFn() -> Result<T, ClientError>) -> Option<T> {
    loop {
        let error = match tokio::time::timeout_at(by, request()).await {
            Ok(Ok(answer)) => return Some(answer),
            Ok(Err(error)) => error,
            Err(_elapsed) => {
                tracing::warn!(what, "not had in time; the member stays empty");
                return None;
            }
        };
        if !error.retryable() || Instant::now() + PAUSE > by {
            tracing::warn!(what, code = error.code(), reason = %error, "not had; the member stays empty");
            return None;
        }
        tokio::time::sleep(PAUSE).await;
    }
}
