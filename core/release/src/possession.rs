//! Proof of possession of a guest's key (legacy mode).
//!
//! Owns: [`Possessed`], the rule of which guest signature authorizes which keys, and the proof of a signature for other nodes.
//! Never: accepts a peer's report of a signature, because anybody can copy evidence and public key from a guest's certificate.
//! Source: threshold.md §2.4; RFC 8446 §4.4.3; RFC 5246 §7.4.8; dstack/kms-api.md §7; ADR 0034.
//!
//! | requested keys | the guest signed |
//! | --- | --- |
//! | disk, env and secp256k1 keys | as a TLS client, when it connected |
//! | the key of its app's CA, alone | a certificate request |
//!
//! No caller can obtain either signature from the app as a TLS server. The signature stays with the node that the guest called. Other nodes
//! see only a proof of knowledge that is bound to one request, so they cannot reuse it. The called node can make further proofs until the
//! evidence is too old, but they yield only keys that it has already seen.

use aws_lc_rs::digest::{SHA256, SHA384, digest};
use dstack_attest::wire::is_request_for;
use dstack_protocol::codec::sha256;
use dstack_protocol::possession::{GuestSignature, Occasion, Possession};
use dstack_protocol::release::{Ask, KeyClass, ReleaseRequest};
use dstack_protocol::{NodeIndex, Refusal, RefusalCode};
use p256::ecdsa::Signature;
use x509_parser::prelude::FromDer;
use x509_parser::x509::SubjectPublicKeyInfo;

use crate::signature_proof::{SignatureProof, Statement};

/// The prefix that a TLS 1.3 client signs before the transcript hash (RFC 8446 §4.4.3): 64 spaces, its context string, 0.
const CLIENT_CONTEXT: &[u8] = b"                                                                TLS 1.3, client CertificateVerify\0";
/// Types of handshake messages (RFC 5246 §7.4).
const CLIENT_HELLO: u8 = 1;
const CERTIFICATE: u8 = 11;
const CLIENT_KEY_EXCHANGE: u8 = 16;
/// Limit on handshake messages up to the client's CertificateVerify.
const MESSAGES_MAX: usize = 12;

/// Proof that this node verified a guest's signature, or a peer's knowledge of it. It is bound to the key, the purpose and the requesting
/// node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Possessed([u8; 32]);

impl Possessed {
    /// The cache key of the proof for this request. A later request with the same node, key and purpose needs no second verification.
    #[must_use]
    pub fn name(ask: &Ask, from: NodeIndex) -> [u8; 32] {
        let (for_ca, for_keys) = uses(&ask.request);
        sha256(&[b"DKMS-V1-POSSESSED", &from.0.to_be_bytes(), &[u8::from(for_ca), u8::from(for_keys)], &ask.spki])
    }

    /// Verifies the proof that node `from` attached to a request.
    ///
    /// # Errors
    /// [`RefusalCode::PossessionUnproven`].
    pub fn check(ask: &Ask, from: NodeIndex) -> Result<Self, Refusal> {
        let Possession { occasion, scheme, message, r, commitment, response } =
            ask.possession.as_ref().ok_or_else(|| unproven("no proof of it"))?;
        check_purpose(ask, *occasion, message)?;
        let proof = SignatureProof { r: *r, commitment: *commitment, response: *response };
        if !statement(ask, from, *scheme, message)?.is_proven_by(&proof) {
            return Err(unproven("a proof of no signature, or one made for another node or request"));
        }
        Ok(Self(Self::name(ask, from)))
    }

    /// The proof for this node's own request. `from` is its index; it verified `signature` when the guest called it.
    ///
    /// # Errors
    /// [`RefusalCode::PossessionUnproven`] for a signature that authorizes other keys.
    pub fn by_guest(ask: &Ask, from: NodeIndex, signature: &GuestSignature) -> Result<Self, Refusal> {
        check_purpose(ask, signature.occasion, &signature.message)?;
        Ok(Self(Self::name(ask, from)))
    }

    /// Whether it is the proof for this request of node `from`.
    pub(crate) fn covers(&self, ask: &Ask, from: NodeIndex) -> bool {
        self.0 == Self::name(ask, from)
    }
}

/// Makes the proof that node `from` attaches to this request in place of the guest's signature.
///
/// # Errors
/// [`RefusalCode::PossessionUnproven`] for keys and schemes other than ECDSA of P-256, which is what guests have.
pub fn show(signature: &GuestSignature, ask: &Ask, from: NodeIndex) -> Result<Possession, Refusal> {
    let GuestSignature { occasion, scheme, message, sig } = signature;
    let statement = statement(ask, from, *scheme, message)?;
    let numbers = Signature::from_der(sig).ok().map(|sig| (sig.r().to_bytes().into(), sig.s().to_bytes().into()));
    let proof = numbers.and_then(|(r, s)| statement.prove(r, &s));
    let SignatureProof { r, commitment, response } = proof.ok_or_else(|| unproven("a signature that does not parse"))?;
    Ok(Possession { occasion: *occasion, scheme: *scheme, message: message.clone(), r, commitment, response })
}

pub(crate) fn unproven(got: &str) -> Refusal {
    Refusal::new(RefusalCode::PossessionUnproven, "the guest's signature by the key that its evidence is bound to", got)
}

/// The statement that the request's key signed `message`, bound to this request and to node `from`.
fn statement(ask: &Ask, from: NodeIndex, scheme: u16, message: &[u8]) -> Result<Statement, Refusal> {
    // TLS signature schemes (RFC 8446 §4.2.3). TLS 1.2 leaves the curve open, and ECDSA takes the first 256 bits (FIPS 186-5 §6.4).
    let hash = match scheme {
        0x0403 => digest(&SHA256, message),
        0x0503 => digest(&SHA384, message),
        _ => return Err(unproven("a signature scheme other than ECDSA with SHA-256 or SHA-384")),
    };
    let hash = *hash.as_ref().first_chunk().ok_or_else(|| unproven("a short hash"))?;
    let (_, spki) = SubjectPublicKeyInfo::from_der(&ask.spki).map_err(|_| unproven("an SPKI that does not parse"))?;
    let point: &[u8] = &spki.subject_public_key.data;
    let key = point.try_into().map_err(|_| unproven("a key that is none of P-256"))?;
    let context = sha256(&[b"DKMS-V1-SHOWN-BY", &from.0.to_be_bytes(), &ask.request.req_hash()]);
    Ok(Statement { key, hash, context })
}

/// Checks that a signature over `message` authorizes the requested keys.
fn check_purpose(ask: &Ask, occasion: Occasion, message: &[u8]) -> Result<(), Refusal> {
    let is_meant = match (uses(&ask.request), occasion) {
        ((false, true), Occasion::Tls13) => is_of_client(message),
        ((false, true), Occasion::Tls12) => is_handshake_of(message, &ask.spki),
        ((true, false), Occasion::CertificateRequest) => is_request_for(message, &ask.spki),
        _ => false,
    };
    if is_meant { Ok(()) } else { Err(unproven("a signature over something else")) }
}

/// Whether the key of the app's CA is asked for, and whether others are.
fn uses(request: &ReleaseRequest) -> (bool, bool) {
    let is_ca = |class| class == KeyClass::P256;
    (
        request.key_requests.iter().any(|key_request| is_ca(key_request.class)),
        request.key_requests.iter().any(|key_request| !is_ca(key_request.class)),
    )
}

/// Whether `message` is the signed content of a TLS 1.3 client. A server uses another context string.
fn is_of_client(message: &[u8]) -> bool {
    message.strip_prefix(CLIENT_CONTEXT).is_some_and(|hash| matches!(hash.len(), 32 | 48))
}

/// Whether `rest` is the transcript that a TLS 1.2 client with this key signs, from the ClientHello to its certificate and key exchange. A
/// TLS 1.2 server signs only two random numbers and its key exchange, without a certificate.
fn is_handshake_of(mut rest: &[u8], spki: &[u8]) -> bool {
    let mut messages = Vec::new();
    while let Some(([kind, length @ ..], body)) = rest.split_first_chunk::<4>() {
        let length = length.iter().fold(0, |sum, byte| sum << 8 | usize::from(*byte));
        let Some((body, after)) = body.split_at_checked(length) else { return false };
        messages.push((*kind, body));
        rest = after;
        if messages.len() > MESSAGES_MAX {
            return false;
        }
    }
    let [(CLIENT_HELLO, _), .., (CERTIFICATE, shown), (CLIENT_KEY_EXCHANGE, _)] = messages.as_slice() else { return false };
    rest.is_empty() && !spki.is_empty() && shown.windows(spki.len()).any(|part| part == spki)
}

#[cfg(test)]
mod tests {
    use aws_lc_rs::encoding::{AsBigEndian as _, AsDer as _, EcPrivateKeyBin, PublicKeyX509Der};
    use aws_lc_rs::rand::SystemRandom;
    use aws_lc_rs::signature::{ECDSA_P256_SHA256_ASN1_SIGNING, EcdsaKeyPair, KeyPair as _};
    use dstack_attest::wire::CONFIRM;
    use dstack_protocol::release::{KeyRequest, Mode};
    use dstack_protocol::{AppId, ClusterId, Generation};

    use super::*;

    const FROM: NodeIndex = NodeIndex(3);

    struct Guest {
        key: EcdsaKeyPair,
        spki: Vec<u8>,
    }

    impl Guest {
        fn new() -> Self {
            let key = EcdsaKeyPair::generate(&ECDSA_P256_SHA256_ASN1_SIGNING).unwrap();
            let der: PublicKeyX509Der<'_> = key.public_key().as_der().unwrap();
            let spki = der.as_ref().to_vec();
            Self { key, spki }
        }

        fn signed(&self, occasion: Occasion, message: Vec<u8>) -> GuestSignature {
            let sig = self.key.sign(&SystemRandom::new(), &message).unwrap().as_ref().to_vec();
            GuestSignature { occasion, scheme: 0x0403, message, sig }
        }

        /// A request with the proof of node `FROM`.
        fn shown(&self, classes: &[KeyClass], signature: &GuestSignature) -> Ask {
            let ask = self.ask(classes);
            Ask { possession: Some(show(signature, &ask, FROM).unwrap()), ..ask }
        }

        fn ask(&self, classes: &[KeyClass]) -> Ask {
            let request = ReleaseRequest {
                cluster_id: ClusterId([1; 32]),
                generation: Generation(0),
                beacon_pos: 4,
                beacon: [2; 32],
                mode: Mode::Legacy,
                evidence_hash: [3; 32],
                epk: [9; 32],
                nonce: [5; 32],
                app_id: AppId([6; 20]),
                key_requests: classes.iter().map(|class| KeyRequest::new(*class, vec![]).unwrap()).collect(),
            };
            Ask { request, sig: [0; 64], session_pos: 0, spki: self.spki.clone(), evidence: vec![], possession: None, ticket: None }
        }

        fn certificate_request(&self) -> Vec<u8> {
            let confirm = [&[u8::try_from(CONFIRM.len() << 2).unwrap()], CONFIRM.as_bytes()].concat();
            let length = u16::try_from(self.spki.len() << 2 | 1).unwrap().to_le_bytes();
            [&confirm, &length[..], &self.spki, b"what it asks for"].concat()
        }

        fn handshake(&self) -> Vec<u8> {
            let message = |kind: u8, body: &[u8]| {
                let length = u32::try_from(body.len()).unwrap().to_be_bytes();
                [&[kind], &length[1..], body].concat()
            };
            let shown = [b"a certificate with ", self.spki.as_slice(), b" inside"].concat();
            [
                message(1, &[7; 200]),
                message(2, &[8; 80]),
                message(11, b"the server's"),
                message(14, &[]),
                message(11, &shown),
                message(16, &[9; 66]),
            ]
            .concat()
        }
    }

    fn is_proven(ask: &Ask) -> bool {
        match Possessed::check(ask, FROM) {
            Ok(proof) => proof.covers(ask, FROM),
            Err(refusal) => {
                assert_eq!(refusal.code, RefusalCode::PossessionUnproven);
                false
            }
        }
    }

    const KEYS: &[KeyClass] = &[KeyClass::Disk, KeyClass::Env, KeyClass::K256];
    const CA: &[KeyClass] = &[KeyClass::P256];

    #[test]
    fn each_key_is_asked_for_on_its_own_occasion() {
        let guest = Guest::new();
        let tls13 = guest.signed(Occasion::Tls13, [CLIENT_CONTEXT, &[4; 32]].concat());
        let tls12 = guest.signed(Occasion::Tls12, guest.handshake());
        let request = guest.signed(Occasion::CertificateRequest, guest.certificate_request());
        for (signature, for_keys, for_ca) in [(tls13, true, false), (tls12, true, false), (request, false, true)] {
            let taken = |classes: &[KeyClass]| {
                let own = Possessed::by_guest(&guest.ask(classes), FROM, &signature).is_ok();
                assert_eq!(own, is_proven(&guest.shown(classes, &signature)), "the guest's node takes what others take");
                own
            };
            assert_eq!((taken(KEYS), taken(CA)), (for_keys, for_ca), "{:?}", signature.occasion);
            assert!(!taken(&[KeyClass::P256, KeyClass::Disk]), "the CA's key beside others");
        }
        assert!(!is_proven(&guest.ask(KEYS)) && !is_proven(&guest.ask(CA)));
    }

    #[test]
    fn what_a_server_signs_for_anybody_is_no_proof() {
        let guest = Guest::new();
        let shown = |occasion, message: Vec<u8>| is_proven(&guest.shown(KEYS, &guest.signed(occasion, message)));
        // TLS 1.3: the context of a server, and hashes of other lengths.
        let server = b"                                                                TLS 1.3, server CertificateVerify\0";
        assert!(!shown(Occasion::Tls13, [&server[..], &[4; 32]].concat()));
        for length in [0, 31, 33, 64] {
            assert!(!shown(Occasion::Tls13, [CLIENT_CONTEXT, &vec![4; length]].concat()), "{length}");
        }
        // A TLS 1.2 server signs the caller's random number, its own and its key exchange. No choice of the first one helps.
        let handshake = guest.handshake();
        let key_exchange = [&handshake[..32], &[5; 32], &[3, 0, 23, 65], &[6; 65]].concat();
        assert!(!shown(Occasion::Tls12, key_exchange));
        assert!(!shown(Occasion::Tls12, handshake[..handshake.len() - 70].to_vec()), "it ends with the certificate");
        assert!(!shown(Occasion::Tls12, [handshake.as_slice(), &[0]].concat()));
        assert!(!shown(Occasion::Tls12, Guest::new().handshake()), "a client with another key");
        assert!(
            !shown(Occasion::Tls12, vec![1, 0xff, 0xff, 0xff])
                && !shown(Occasion::Tls12, vec![])
                && !shown(Occasion::Tls12, [1, 0, 0, 0].repeat(99))
        );
        let of_another = guest.signed(Occasion::CertificateRequest, Guest::new().certificate_request());
        assert!(!is_proven(&guest.shown(CA, &of_another)));
    }

    #[test]
    fn a_proof_is_for_one_key_one_use_and_the_node_that_brought_it() {
        let (guest, other) = (Guest::new(), Guest::new());
        let good = guest.signed(Occasion::Tls13, [CLIENT_CONTEXT, &[4; 48]].concat());
        let ask = guest.shown(KEYS, &good);
        let proof = Possessed::check(&ask, FROM).unwrap();
        assert!(proof.covers(&guest.ask(&[KeyClass::Env]), FROM), "kept for later requests");
        assert!(!proof.covers(&ask, NodeIndex(2)), "another node never showed it");
        assert!(!proof.covers(&guest.ask(CA), FROM) && !proof.covers(&other.ask(KEYS), FROM));
        assert!(!is_proven(&other.shown(KEYS, &good)), "another key");
        let changed = |change: &dyn Fn(&mut Possession)| {
            let mut possession = ask.possession.clone().unwrap();
            change(&mut possession);
            is_proven(&Ask { possession: Some(possession), ..ask.clone() })
        };
        assert!(changed(&|_| {}));
        assert!(!changed(&|p| *p.message.last_mut().unwrap() ^= 1));
        assert!(!changed(&|p| p.r[9] ^= 1) && !changed(&|p| p.response[9] ^= 1) && !changed(&|p| p.commitment[0] ^= 1));
        for scheme in [0, 0x0503, 0x0804, 0x0807, 0xffff] {
            assert!(!changed(&|p| p.scheme = scheme), "{scheme:#x}");
        }
    }

    /// A holder sees the whole proof of node 3, but cannot reuse it in its own name.
    #[test]
    fn what_a_holder_is_shown_serves_neither_it_nor_another_request() {
        let guest = Guest::new();
        let certificate_request = guest.signed(Occasion::CertificateRequest, guest.certificate_request());
        let handshake = guest.signed(Occasion::Tls12, guest.handshake());
        for (classes, signature) in [(KEYS, handshake), (CA, certificate_request)] {
            let ask = guest.shown(classes, &signature);
            assert!(is_proven(&ask));
            for liar in [1, 2, 4] {
                assert_eq!(Possessed::check(&ask, NodeIndex(liar)).unwrap_err().code, RefusalCode::PossessionUnproven);
            }
            let mut sealed_to_the_liar = ask.clone();
            sealed_to_the_liar.request.epk[0] ^= 1;
            assert!(!is_proven(&sealed_to_the_liar));
            // The numbers of the proof do not form a signature.
            let shown = ask.possession.clone().unwrap();
            let sig = Signature::from_scalars(shown.r, shown.response).unwrap().to_der().as_bytes().to_vec();
            assert!(!is_proven(&guest.shown(classes, &GuestSignature { sig, ..signature })));
        }
    }

    #[test]
    fn schemes_are_those_of_p256() {
        use p256::ecdsa::signature::hazmat::PrehashSigner as _;
        let guest = Guest::new();
        let handshake = guest.handshake();
        // TLS 1.2 clients may sign with SHA-384 by a key of P-256.
        let scalar: EcPrivateKeyBin<'_> = guest.key.private_key().as_be_bytes().unwrap();
        let key = p256::ecdsa::SigningKey::from_slice(scalar.as_ref()).unwrap();
        let signature: Signature = key.sign_prehash(digest(&SHA384, &handshake).as_ref()).unwrap();
        let sig = signature.to_der().as_bytes().to_vec();
        let signature = GuestSignature { occasion: Occasion::Tls12, scheme: 0x0503, message: handshake, sig };
        assert!(is_proven(&guest.shown(KEYS, &signature)));
        assert!(!is_proven(&guest.shown(KEYS, &GuestSignature { scheme: 0x0403, ..signature.clone() })));
        let refused = |signature: &GuestSignature, ask: &Ask| show(signature, ask, FROM).unwrap_err().code;
        let ask = guest.ask(KEYS);
        for changed in [GuestSignature { scheme: 0x0804, ..signature.clone() }, GuestSignature { sig: vec![], ..signature.clone() }] {
            assert_eq!(refused(&changed, &ask), RefusalCode::PossessionUnproven);
        }
        let of_p384 = EcdsaKeyPair::generate(&aws_lc_rs::signature::ECDSA_P384_SHA384_ASN1_SIGNING).unwrap();
        let spki: PublicKeyX509Der<'_> = of_p384.public_key().as_der().unwrap();
        assert_eq!(refused(&signature, &Ask { spki: spki.as_ref().to_vec(), ..ask }), RefusalCode::PossessionUnproven);
    }
}
