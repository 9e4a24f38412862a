//! `SignCert`: certificates for attested signing requests of apps.
//!
//! Owns: the order of checks, the chain. Never: keeps the app CA's key, which is derived for the moment of one signature. Source:
//! dstack/kms-api.md §7; threshold.md §5.2.

use std::collections::BTreeSet;
use std::sync::Arc;

use dstack_actors::combine::{Served, Wanted};
use dstack_actors::ports::read;
use dstack_attest::wire::{Attestation, CertificateRequest};
use dstack_attest::x509ext::CertificateEvidence;
use dstack_certificates::leaf::AppLeaf;
use dstack_certificates::read::AppCa;
use dstack_certificates::{P256Key, PublicKey, pem};
use dstack_protocol::authorization::{KeyEpochs, LaunchTicket};
use dstack_protocol::genesis::SeatGrant;
use dstack_protocol::limits::EVIDENCE_BYTES_MAX;
use dstack_protocol::possession::{GuestSignature, Occasion};
use dstack_protocol::release::{KeyClass, KeyRequest};
use dstack_protocol::sign::SignObject;
use dstack_protocol::{Generation, binding};
use dstack_prpc::RpcError;
use dstack_prpc::kms::{SignCertRequest, SignCertResponse};
use dstack_secret::Secret;

use super::caller::verified;
use super::errors::error_of;
use super::{Dstack, guest};

/// Upstream's text where the CSR's evidence does not hold.
const UNVERIFIED: &str = "Quote verification failed";

impl Dstack {
    pub(super) async fn sign_cert(&self, request: SignCertRequest) -> Result<SignCertResponse, RpcError> {
        let ticket = LaunchTicket::parse(&request.launch_ticket).map_err(RpcError::refused)?;
        let csr = CertificateRequest::decode(request.api_version, &request.csr).map_err(RpcError::refused)?;
        csr.check(&request.csr, &request.signature).map_err(RpcError::refused)?;
        let evidence: Arc<[u8]> = match &csr.evidence {
            CertificateEvidence::Versioned(bytes) => bytes.as_slice().into(),
            CertificateEvidence::Legacy { quote, event_log } => binding::legacy_evidence(quote, event_log).into(),
        };
        if evidence.len() > EVIDENCE_BYTES_MAX {
            let got = evidence.len();
            return Err(RpcError::refused(format!("{UNVERIFIED}: the evidence has {got} bytes, the limit is {EVIDENCE_BYTES_MAX}")));
        }
        let identity = verified(self, &evidence, &csr.public_key, UNVERIFIED).await?;
        let app_id = guest::app_id(&identity)?;
        let key = PublicKey::p256_from_spki("csr", &csr.public_key).map_err(RpcError::refused)?;

        let key_request = KeyRequest::new(KeyClass::P256, vec![]).map_err(|error| RpcError::refused(error.to_string()))?;
        // ECDSA P-256 with SHA-256, as `check` has verified it.
        let signature =
            GuestSignature { occasion: Occasion::CertificateRequest, scheme: 0x0403, message: request.csr, sig: request.signature };
        let (key_requests, denied) = (vec![key_request], |refusal| self.denied(&identity, &refusal));
        let current = self.current_epochs(&identity, app_id, ticket.as_ref(), &key_requests).await.map_err(denied)?;
        let generation = self.certifying_generation(&identity, app_id).map_err(denied)?.min(Generation(current.root));
        let wanted = Wanted::Legacy { evidence: evidence.to_vec(), spki: csr.public_key.clone(), signature: Arc::new(signature), ticket };
        let Served { request, keys, .. } = self.keys(&identity, wanted, KeyEpochs { root: generation.0, ..current }, key_requests).await?;
        let broken = |error: dstack_certificates::CertificateError| RpcError::Refused { status: 500, reason: error.to_string() };
        let missing = || RpcError::Refused { status: 500, reason: "the release gave no key of the app CA".to_owned() };
        let ca_key = keys.first().filter(|key| key.class == KeyClass::P256).ok_or_else(missing)?;
        let ca_key = Secret::from_fn(|copy| ca_key.bytes.expose(|bytes| copy.copy_from_slice(bytes)));
        let ca_key = P256Key::from_scalar(&ca_key).map_err(broken)?;
        let public_key = ca_key.public().p256_compressed().ok_or_else(missing)?;
        let object = SignObject::AppCa { generation, app_id, app_epoch: current.app, public_key };
        let signed = self.parts.signatures.sign(object, Some(request)).await.map_err(|refusal| error_of(&refusal))?;
        let ca = AppCa::read(&signed.bytes.0).map_err(broken)?;

        let stripped = match csr.config.ext_quote {
            false => None,
            true => Some(stripped(&csr.evidence)?),
        };
        let app_info = match csr.config.ext_app_info {
            false => None,
            // From what was verified, never from what the CSR claims.
            true => Some(guest::app_info(&identity, self.os_image_hash(&identity)).encode()),
        };
        let mut serial = [0; 16];
        getrandom::fill(&mut serial).map_err(|error| RpcError::Refused { status: 500, reason: format!("randomness: {error}") })?;
        let leaf = AppLeaf {
            app_id: &app_id,
            key: &key,
            subject: &csr.config.subject,
            organization: csr.config.org_name.as_deref(),
            alt_names: &csr.config.alt_names,
            server_auth: csr.config.usage_server_auth,
            client_auth: csr.config.usage_client_auth,
            attestation: stripped.as_deref(),
            app_info: app_info.as_deref(),
            not_before_s: csr.config.not_before,
            not_after_s: csr.config.not_after,
            now_s: (self.parts.now)().0 / 1000,
            serial,
            reserved_hosts: &self.reserved_hosts()?,
        };
        let leaf = leaf.issue(&ca, &ca_key).map_err(RpcError::refused)?;
        let root = self.root_ca(generation).await?;
        Ok(SignCertResponse { certificate_chain: [leaf, signed.bytes.0, root].iter().map(|der| pem::certificate(der)).collect() })
    }

    /// Hosts of every node, as far as the log and this node know: of certificates, of seats and their addresses, of the configuration.
    /// Without the log nothing is signed.
    fn reserved_hosts(&self) -> Result<Vec<String>, RpcError> {
        let known = read(&*self.parts.log, |state| {
            let issued = state.server_rows().filter_map(|(_, row)| match &row.signed.as_ref()?.ask.object {
                SignObject::Server { request, .. } => Some(request.hosts.clone()),
                _ => None,
            });
            issued.flatten().chain(state.kms_hosts()).collect::<BTreeSet<String>>()
        });
        let mut hosts = known.map_err(|refusal| error_of(&refusal))?;
        hosts.extend(self.parts.definition.genesis().seats.iter().chain(self.parts.definition.seats()).map(SeatGrant::host));
        hosts.extend(self.config.hosts.iter().chain(&self.config.hosts_without_evidence).cloned());
        Ok(hosts.into_iter().collect())
    }
}

/// The evidence as a certificate carries it, in the encoding it came in.
fn stripped(evidence: &CertificateEvidence) -> Result<Vec<u8>, RpcError> {
    let decoded = match evidence {
        CertificateEvidence::Versioned(bytes) => Attestation::decode(bytes),
        CertificateEvidence::Legacy { quote, event_log } => Attestation::from_legacy_pair(quote, event_log),
    };
    Ok(decoded.map_err(RpcError::refused)?.stripped().encode())
}
