//! The KMS identity's signature over an app's secp256k1 key (`POST /v1/app-key`), in client mode.
//!
//! The client proves possession of the app key by a signed claim with evidence. The signature is constant for an app, and public.
//! Never: sends the app key; accepts a signature of another identity than the pinned one, where `id_pub` is pinned.
//! Source: threshold.md §5.1; dstack/kms-api.md §6.1.

use dstack_certificates::identity;
use dstack_protocol::codec::{DecodeError, Reader, Writer};
use dstack_protocol::rpc::{BeaconAnswer, PATH_APP_KEY};
use dstack_protocol::sign::AppPkClaim;
use dstack_protocol::{AppId, RefusalCode, Wire};
use dstack_secret::Locked;
use hyper::Method;
use k256::ecdsa::signature::hazmat::PrehashSigner as _;
use k256::ecdsa::{Signature, SigningKey};

use crate::channel::NodeRequest;
use crate::client::KmsClient;
use crate::error::{ClientError, NodeFault};
use crate::failover::first_answer;
use crate::pin::Pin;

/// Response: `r(32) ‖ s(32) ‖ recid(1)`.
struct Answer([u8; 65]);

impl Wire for Answer {
    const BYTES_MAX: usize = 65;

    fn write(&self, w: &mut Writer) {
        w.raw(&self.0);
    }

    fn read(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(Self(r.array("signature")?))
    }
}

impl KmsClient {
    /// Requests the KMS identity's signature that `app_key` belongs to the app `app_id`: 65 bytes, `r ‖ s ‖ v`.
    ///
    /// # Errors
    /// [`ClientError`]; its faults contain [`NodeFault::Signature`] for a signature of another identity.
    pub async fn app_key_signature(&self, app_id: &AppId, app_key: &Locked<32>) -> Result<[u8; 65], ClientError> {
        self.app_key_signature_under(self.pin(), app_id, app_key).await
    }

    /// The same for a key of the generation of `pin`, from [`Self::pin_at`].
    ///
    /// # Errors
    /// As [`Self::app_key_signature`].
    pub async fn app_key_signature_under(&self, pin: Pin, app_id: &AppId, app_key: &Locked<32>) -> Result<[u8; 65], ClientError> {
        let request_id = self.begin()?;
        let mut sources = self.nodes().order_for_beacon();
        let (source, beacon) = self.beacon_from(&sources, self.anonymous(), &request_id).await?;
        sources.retain(|other| *other != source);
        let first = match self.claim(pin, app_id, app_key, beacon, &request_id).await {
            // Nodes refuse a false beacon like any invalid claim.
            Err(error) if error.refusal().is_some_and(|refusal| refusal.code == RefusalCode::ClaimInvalid) && !sources.is_empty() => error,
            outcome => return outcome,
        };
        let (_, beacon) = self.beacon_from(&sources, self.anonymous(), &request_id).await?;
        // Either beacon may be the false one, so the result is final only if both refusals are final.
        self.claim(pin, app_id, app_key, beacon, &request_id).await.map_err(|second| if first.retryable() { first } else { second })
    }

    async fn claim(
        &self,
        pin: Pin,
        app_id: &AppId,
        app_key: &Locked<32>,
        beacon: BeaconAnswer,
        request_id: &str,
    ) -> Result<[u8; 65], ClientError> {
        let signer = app_key.expose(|bytes| SigningKey::from_slice(bytes)).map_err(|_| ClientError::AppKey)?;
        let app_pk: [u8; 33] = signer.verifying_key().to_sec1_point(true).as_bytes().try_into().map_err(|_| ClientError::AppKey)?;
        let mut claim = AppPkClaim {
            generation: pin.generation,
            app_id: *app_id,
            app_pk,
            beacon_pos: beacon.beacon_pos,
            beacon: beacon.beacon,
            sig: [0; 64],
            evidence: Vec::new(),
            ticket: self.ticket.clone(),
        };
        let signature: Signature = signer.sign_prehash(&claim.digest(&pin.cluster_id)).map_err(|_| ClientError::AppKey)?;
        claim.sig = signature.normalize_s().to_bytes().into();
        claim.evidence = self.evidence(claim.report_data(&pin.cluster_id)).await?;
        let digest = claim.object().identity_digest().ok_or(ClientError::AppKey)?;
        let timeout = self.settings().request_timeout;
        let node_request = NodeRequest { method: Method::POST, path: PATH_APP_KEY, body: claim.encode().into(), request_id, timeout };
        let node_request = &node_request;
        let order = self.nodes().order();
        let outcome = first_answer(&order, self.settings().hedge_after, |index| async move {
            let Answer(signature) = self.anonymous().ask(self.nodes(), index, node_request).await?;
            let by = identity::recover(&digest, &signature).ok();
            let is_right = by.is_some_and(|by| pin.id_pub.is_none_or(|pinned| pinned == by));
            if is_right { Ok(signature) } else { Err(self.reject_answer(index, NodeFault::Signature)) }
        });
        outcome.await.map(|(_, signature)| signature).map_err(|faults| self.failed(faults))
    }
}
