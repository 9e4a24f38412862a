//! Verifier for client certificates of any issuer.
//!
//! Owns: the checks during the handshake, and capturing the evidence and the client's handshake signature for the share holders.
//! Never: trusts an issuer (the private key of dstack's temporary CA is public), verifies evidence, or skips the handshake signature.
//! Source: dstack/kms-api.md §2 ("later"); dstack/attestation.md §1.

use std::cell::RefCell;
use std::future::Future;
use std::ops::RangeInclusive;
use std::sync::{Arc, Mutex, PoisonError};

use dstack_attest::wire::Attestation;
use dstack_protocol::UnixMillis;
use dstack_protocol::bounded::LruMap;
use dstack_protocol::codec::sha256;
use dstack_protocol::possession::{GuestSignature, Occasion};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, SignatureScheme};

use crate::attest_verifier::legacy_pair;
use crate::guarded_pool::GuardedPool;
use crate::metrics;
use crate::peer_certificate::{ParsedPeer, PeerRole};
use crate::peer_verifier::PeerVerifyError;

/// Evidence that a client presented in its certificate. It is not verified yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PresentedEvidence {
    /// Content of the evidence extension, or of the legacy pair as one byte string.
    pub evidence: Arc<[u8]>,
    /// The certificate's key in DER. The handshake proved possession of it.
    pub spki: Arc<[u8]>,
    /// The client's signature over this handshake, verified.
    pub signature: Arc<GuestSignature>,
}

/// Evidence and key of a certificate.
type EvidenceAndKey = (Arc<[u8]>, Arc<[u8]>);

/// Those, and the certificate's validity.
type Parsed = (EvidenceAndKey, RangeInclusive<UnixMillis>);

/// Limits on the cache of parsed certificates, which strangers can fill: its entries, and the size of each.
const PARSED_MAX: usize = 256;
const PARSED_BYTES_MAX: usize = 32 << 10;

/// Values captured so far during a handshake.
#[derive(Default)]
struct Captured {
    certificate: Option<EvidenceAndKey>,
    /// The signature by that key, once it is verified.
    signature: Option<GuestSignature>,
}

tokio::task_local! {
    static SEEN: RefCell<Captured>;
}

/// Drives a handshake and also returns the evidence that the client presented.
pub(crate) async fn with_presented_evidence<T>(handshake: impl Future<Output = T>) -> (T, Option<PresentedEvidence>) {
    SEEN.scope(RefCell::default(), async move {
        let outcome = handshake.await;
        let Captured { certificate, signature } = SEEN.with(RefCell::take);
        let shown = certificate.zip(signature);
        (outcome, shown.map(|((evidence, spki), signature)| PresentedEvidence { evidence, spki, signature: Arc::new(signature) }))
    })
    .await
}

/// Captures a verified signature. Has no effect outside [`with_presented_evidence`].
fn keep(occasion: Occasion, message: &[u8], signed: &DigitallySignedStruct) {
    let sig = signed.signature().to_vec();
    let signature = GuestSignature { occasion, scheme: signed.scheme.into(), message: message.to_vec(), sig };
    let _ = SEEN.try_with(|seen| seen.borrow_mut().signature = Some(signature));
}

pub(crate) struct AnyIssuer {
    pool: Arc<GuardedPool>,
    algorithms: WebPkiSupportedAlgorithms,
    /// By the hash of the certificate. A guest that returns thus costs no change of threads.
    parsed: Mutex<LruMap<[u8; 32], Parsed, PARSED_MAX>>,
}

impl AnyIssuer {
    pub(crate) fn new(pool: Arc<GuardedPool>, algorithms: WebPkiSupportedAlgorithms) -> Self {
        Self { pool, algorithms, parsed: Mutex::default() }
    }

    fn shown(&self, der: &[u8], now: UnixMillis) -> Result<EvidenceAndKey, PeerVerifyError> {
        let (hash, cache) = (sha256(&[der]), || self.parsed.lock().unwrap_or_else(PoisonError::into_inner));
        if let Some((shown, _)) = cache().get(&hash).filter(|(_, validity)| validity.contains(&now)) {
            return Ok(shown.clone());
        }
        let owned = der.to_vec();
        let (shown, validity) = self.pool.run(move || parse(&owned, now))?;
        if der.len() <= PARSED_BYTES_MAX {
            cache().insert(hash, (shown.clone(), validity));
        }
        Ok(shown)
    }
}

impl std::fmt::Debug for AnyIssuer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("AnyIssuer")
    }
}

fn parse(der: &[u8], now: UnixMillis) -> Result<Parsed, PeerVerifyError> {
    let ParsedPeer { evidence, spki, not_before, not_after, .. } = ParsedPeer::parse_of_any_issuer(der)?;
    if now < not_before || now > not_after {
        return Err(PeerVerifyError::Validity { not_before: not_before.0, not_after: not_after.0, now: now.0 });
    }
    let evidence = evidence.ok_or(PeerVerifyError::NoEvidence)?;
    let decoded = match legacy_pair(&evidence) {
        Some((quote, event_log)) => Attestation::from_legacy_pair(quote, event_log).map(drop),
        None => Attestation::decode(&evidence).map(drop),
    };
    decoded.map_err(|error| PeerVerifyError::Evidence { class: error.class().as_str(), detail: error.to_string() })?;
    Ok(((evidence.into(), spki.into()), not_before..=not_after))
}

impl ClientCertVerifier for AnyIssuer {
    fn offer_client_auth(&self) -> bool {
        true
    }

    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    /// Certificates above the leaf are ignored.
    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let outcome = self.shown(end_entity, UnixMillis(now.as_secs().saturating_mul(1000)));
        metrics::evidence_verified(PeerRole::Client, outcome.as_ref().err());
        match outcome {
            Ok(shown) => {
                let _ = SEEN.try_with(|seen| seen.borrow_mut().certificate = Some(shown));
                Ok(ClientCertVerified::assertion())
            }
            Err(error) => Err(Error::InvalidCertificate(CertificateError::Other(OtherError(Arc::new(error))))),
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<rustls::client::danger::HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signed, &self.algorithms).inspect(|_| keep(Occasion::Tls12, message, signed))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<rustls::client::danger::HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signed, &self.algorithms).inspect(|_| keep(Occasion::Tls13, message, signed))
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
