//! rustls certificate verifiers for RA-TLS.
//!
//! Owns: acceptance of a certificate, and passing the verdict to the connection.
//! Never: skips the handshake signature, because that proof of possession is what makes evidence fresh.
//! Source: threshold.md §2.2.

use std::cell::RefCell;
use std::future::Future;
use std::sync::Arc;

use dstack_attest::VerifiedIdentity;
use dstack_protocol::UnixMillis;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, PeerIncompatible, SignatureScheme};

use crate::certificate_key::SCHEME;
use crate::guarded_pool::GuardedPool;
use crate::metrics;
use crate::peer_certificate::{Binding, ParsedPeer, PeerCertificate, PeerRole};
use crate::peer_verifier::{PeerVerifier, PeerVerifyError};

/// The peer as authenticated by a handshake.
#[derive(Debug, Clone)]
pub(crate) struct Verdict {
    pub(crate) identity: Arc<VerifiedIdentity>,
    pub(crate) evidence: Arc<[u8]>,
    pub(crate) spki: Arc<[u8]>,
    pub(crate) binding: Binding,
}

tokio::task_local! {
    /// rustls shares one verifier among all connections and hands nothing back, so the verdict travels in the task
    /// that drives the handshake.
    static VERDICT: RefCell<Option<Verdict>>;
}

/// Drives a handshake; also returns the verdict on the peer, `None` if it showed no certificate.
pub(crate) async fn with_verdict<T>(handshake: impl Future<Output = T>) -> (T, Option<Verdict>) {
    VERDICT
        .scope(RefCell::new(None), async move {
            let outcome = handshake.await;
            (outcome, VERDICT.with(RefCell::take))
        })
        .await
}

/// Verifier for the certificates of one role.
#[derive(Clone)]
pub(crate) struct HandshakeVerifier {
    role: PeerRole,
    certificate_mandatory: bool,
    peer_verifier: Arc<dyn PeerVerifier>,
    pool: Arc<GuardedPool>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl HandshakeVerifier {
    pub(crate) fn new(
        role: PeerRole,
        peer_verifier: Arc<dyn PeerVerifier>,
        pool: Arc<GuardedPool>,
        algorithms: WebPkiSupportedAlgorithms,
    ) -> Self {
        // Anonymous clients may request public data; nodes and servers must authenticate.
        Self { role, certificate_mandatory: role != PeerRole::Client, peer_verifier, pool, algorithms }
    }

    /// Verifies the evidence with which a node answers our challenge, by the rules for its certificate.
    pub(crate) fn verify_hello(
        &self,
        evidence: Vec<u8>,
        report_data: [u8; 64],
        now: UnixMillis,
    ) -> Result<Arc<VerifiedIdentity>, PeerVerifyError> {
        let (peer_verifier, role, binding) = (Arc::clone(&self.peer_verifier), self.role, Binding::Hello { report_data });
        self.pool
            .run(move || peer_verifier.verify_peer(&PeerCertificate { role, evidence: &evidence, spki: &[], binding, not_after: now, now }))
    }

    fn verify(&self, end_entity: &CertificateDer<'_>, intermediates: &[CertificateDer<'_>], now: UnixTime) -> Result<(), Error> {
        let outcome = self.verify_chain(end_entity, intermediates, UnixMillis(now.as_secs().saturating_mul(1000)));
        metrics::evidence_verified(self.role, outcome.as_ref().err());
        match outcome {
            Ok(verdict) => {
                // Outside `with_verdict` the verdict is dropped, and no connection that needs it can proceed.
                let _ = VERDICT.try_with(|slot| slot.replace(Some(verdict)));
                Ok(())
            }
            Err(error) => {
                self.peer_verifier.refused(&error);
                Err(Error::InvalidCertificate(CertificateError::Other(OtherError(Arc::new(error)))))
            }
        }
    }

    fn verify_chain(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixMillis,
    ) -> Result<Verdict, PeerVerifyError> {
        if !intermediates.is_empty() {
            return Err(PeerVerifyError::Certificate { reason: "a chain instead of one self-signed certificate" });
        }
        let der = end_entity.as_ref().to_vec();
        let (peer_verifier, role) = (Arc::clone(&self.peer_verifier), self.role);
        self.pool.run(move || verify_certificate(&der, role, now, peer_verifier.as_ref()))
    }

    fn check_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        if signed.scheme != SCHEME {
            return Err(Error::PeerIncompatible(PeerIncompatible::NoSignatureSchemesInCommon));
        }
        verify_tls13_signature(message, certificate, signed, &self.algorithms)
    }
}

fn verify_certificate(der: &[u8], role: PeerRole, now: UnixMillis, peer_verifier: &dyn PeerVerifier) -> Result<Verdict, PeerVerifyError> {
    let ParsedPeer { evidence, spki, binding, not_before, not_after } = ParsedPeer::parse(der)?;
    if now < not_before || now >= not_after {
        return Err(PeerVerifyError::Validity { not_before: not_before.0, not_after: not_after.0, now: now.0 });
    }
    let evidence = evidence.ok_or(PeerVerifyError::NoEvidence)?;
    let identity = peer_verifier.verify_peer(&PeerCertificate { role, evidence: &evidence, spki: &spki, binding, not_after, now })?;
    Ok(Verdict { identity, evidence: evidence.into(), spki: spki.into(), binding })
}

impl ClientCertVerifier for HandshakeVerifier {
    fn offer_client_auth(&self) -> bool {
        true
    }

    fn client_auth_mandatory(&self) -> bool {
        self.certificate_mandatory
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.verify(end_entity, intermediates, now).map(|()| ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(Error::PeerIncompatible(PeerIncompatible::Tls12NotOfferedOrEnabled))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.check_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SCHEME]
    }
}

impl ServerCertVerifier for HandshakeVerifier {
    /// The server name is ignored, because the evidence identifies the server.
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.verify(end_entity, intermediates, now).map(|()| ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(Error::PeerIncompatible(PeerIncompatible::Tls12NotOfferedOrEnabled))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.check_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SCHEME]
    }
}

impl std::fmt::Debug for HandshakeVerifier {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("HandshakeVerifier").field("role", &self.role).finish_non_exhaustive()
    }
}
