//! Authentication of the requester.
//!
//! A client authenticates every request with its session key. A combining node is authenticated by its RA-TLS connection, and leaves the
//! signature zero.
//!
//! Owns: [`AuthenticatedAsk`].
//! Never: verifies evidence, evaluates policy.
//! Source: threshold.md §2.2, §2.4, §2.5.

use std::sync::Arc;

use aws_lc_rs::signature::{ECDSA_P256_SHA256_FIXED, UnparsedPublicKey};
use dstack_protocol::release::{Ask, Intent, Mode};
use dstack_protocol::{NodeIndex, Refusal, RefusalCode, Wire};
use x509_parser::prelude::FromDer;
use x509_parser::x509::SubjectPublicKeyInfo;

use crate::possession::{Possessed, unproven};

/// A request whose requester this node has authenticated. [`crate::clear`] requires one, so no partial leaves without this check.
///
/// It holds exactly the bytes that were checked, is immutable and has no serialization.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AuthenticatedAsk {
    ask: Arc<Ask>,
    coordinator: NodeIndex,
    intent_id: [u8; 32],
}

impl AuthenticatedAsk {
    /// Authenticates a request. `from` is the index of the node whose connection delivered it, or 0 for a client.
    ///
    /// In client mode the sender is only a relay, and the session's signature counts. In legacy and env-key mode the connection counts, and
    /// the request carries no signature. Legacy mode also needs `possessed`, the proof of the guest's signature.
    ///
    /// # Errors
    /// [`RefusalCode::BadSignature`], [`RefusalCode::NotTheCoordinator`], [`RefusalCode::PossessionUnproven`].
    pub fn check(ask: Arc<Ask>, from: NodeIndex, possessed: Option<&Possessed>) -> Result<Self, Refusal> {
        let coordinator = match ask.request.mode {
            Mode::Client => {
                check_signature(&ask)?;
                NodeIndex(0)
            }
            Mode::Legacy | Mode::Env => {
                check_unsigned(&ask, from)?;
                if ask.request.mode == Mode::Legacy && !possessed.is_some_and(|proof| proof.covers(&ask, from)) {
                    return Err(unproven("none that this node verified"));
                }
                from
            }
        };
        Ok(Self { intent_id: ask.request.intent(coordinator).id(), ask, coordinator })
    }

    #[must_use]
    pub fn ask(&self) -> &Ask {
        &self.ask
    }

    /// The index of the combining node; 0 in client mode.
    #[must_use]
    pub fn coordinator(&self) -> NodeIndex {
        self.coordinator
    }

    /// The intent that this request leads to.
    #[must_use]
    pub fn intent(&self) -> Intent {
        self.ask.request.intent(self.coordinator)
    }

    /// The id of [`Self::intent`].
    #[must_use]
    pub fn intent_id(&self) -> [u8; 32] {
        self.intent_id
    }
}

/// The intent id of a request that is not authenticated yet. Use it only to look up a row or a pending request.
#[must_use]
pub fn expected_intent_id(ask: &Ask, from: NodeIndex) -> [u8; 32] {
    let coordinator = match ask.request.mode {
        Mode::Client => NodeIndex(0),
        Mode::Legacy | Mode::Env => from,
    };
    ask.request.intent(coordinator).id()
}

/// `sig` is over the digest `req_hash`, which is the SHA-256 of the request's encoding, so the whole encoding is what ECDSA with SHA-256
/// verifies.
fn check_signature(ask: &Ask) -> Result<(), Refusal> {
    let refuse = |got: &str| Refusal::new(RefusalCode::BadSignature, "ECDSA P-256 by the session's key over req_hash", got);
    let (rest, spki) = SubjectPublicKeyInfo::from_der(&ask.spki).map_err(|_| refuse("an SPKI that does not parse"))?;
    if !rest.is_empty() {
        return Err(refuse("bytes after the SPKI"));
    }
    let point: &[u8] = &spki.subject_public_key.data;
    UnparsedPublicKey::new(&ECDSA_P256_SHA256_FIXED, point)
        .verify(&ask.request.encode(), &ask.sig)
        .map_err(|_| refuse("a signature that does not verify"))
}

fn check_unsigned(ask: &Ask, from: NodeIndex) -> Result<(), Refusal> {
    // threshold.md §2.4, §2.5: `sig` is 64 zero bytes and `session_pos` is 0; env-key mode has neither key nor evidence.
    if ask.sig != [0; 64] || ask.session_pos != 0 {
        return Err(Refusal::new(RefusalCode::BadSignature, "zeros: no session in legacy and env-key mode", "a signature or a session"));
    }
    if ask.request.mode == Mode::Env && !(ask.spki.is_empty() && ask.evidence.is_empty()) {
        return Err(Refusal::new(RefusalCode::EvidenceHash, "no key and no evidence in env-key mode", "some"));
    }
    if from.0 == 0 {
        return Err(Refusal::new(RefusalCode::NotTheCoordinator, "the node that combines", "a client"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use dstack_protocol::release::{KeyClass, KeyRequest, ReleaseRequest};
    use dstack_protocol::{AppId, ClusterId, Generation};

    use super::*;

    fn ask(mode: Mode) -> Ask {
        let request = ReleaseRequest {
            cluster_id: ClusterId([1; 32]),
            generation: Generation(0),
            beacon_pos: 4,
            beacon: [2; 32],
            mode,
            evidence_hash: [3; 32],
            epk: [9; 32],
            nonce: [5; 32],
            app_id: AppId([6; 20]),
            key_requests: vec![KeyRequest::new(KeyClass::Env, vec![]).unwrap()],
        };
        Ask { request, sig: [0; 64], session_pos: 0, spki: vec![], evidence: vec![], possession: None, ticket: None }
    }

    fn code(ask: Ask, from: u16) -> Option<RefusalCode> {
        AuthenticatedAsk::check(Arc::new(ask), NodeIndex(from), None).err().map(|refusal| refusal.code)
    }

    #[test]
    fn a_node_mode_is_asked_by_the_node_and_carries_no_session() {
        assert_eq!(code(ask(Mode::Env), 3), None);
        assert_eq!(code(ask(Mode::Legacy), 3), Some(RefusalCode::PossessionUnproven), "the guest's signature is not there");
        for mode in [Mode::Legacy, Mode::Env] {
            assert_eq!(code(ask(mode), 0), Some(RefusalCode::NotTheCoordinator), "a client");
            assert_eq!(code(Ask { sig: [1; 64], ..ask(mode) }, 3), Some(RefusalCode::BadSignature));
            assert_eq!(code(Ask { session_pos: 1, ..ask(mode) }, 3), Some(RefusalCode::BadSignature));
        }
        assert_eq!(code(Ask { evidence: vec![1], ..ask(Mode::Env) }, 3), Some(RefusalCode::EvidenceHash));
        assert_eq!(code(Ask { spki: vec![1], ..ask(Mode::Env) }, 3), Some(RefusalCode::EvidenceHash));
        assert_eq!(code(ask(Mode::Client), 3), Some(RefusalCode::BadSignature), "no node speaks for a client");
    }

    #[test]
    fn the_intent_names_who_combines() {
        let authenticated = AuthenticatedAsk::check(Arc::new(ask(Mode::Env)), NodeIndex(3), None).unwrap();
        assert_eq!(authenticated.intent().coordinator, NodeIndex(3));
        assert_eq!(authenticated.intent().id(), expected_intent_id(&ask(Mode::Env), NodeIndex(3)));
        assert_ne!(authenticated.intent().id(), expected_intent_id(&ask(Mode::Env), NodeIndex(2)));
    }
}
