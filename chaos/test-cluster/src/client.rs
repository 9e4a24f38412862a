//! Emulated guests: their sessions and key requests, and the client's side of combining.

use std::collections::BTreeMap;
use std::sync::Arc;

use aws_lc_rs::encoding::{AsDer as _, PublicKeyX509Der};
use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, ECDSA_P256K1_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair as _};
use dstack_actors::combine::OwnRequest;
use dstack_attest::tdx::Quote;
use dstack_attest::wire::{Attestation, CONFIRM, CertificateConfig, CertificateRequest, PlatformEvidence};
use dstack_attest::x509ext::CertificateEvidence;
use dstack_audit::{VouchedHead, verify_receipt};
use dstack_emulator::eventlog::RuntimeEvent;
use dstack_emulator::{Machine, Measured};
use dstack_protocol::binding::{self, Statement};
use dstack_protocol::possession::{GuestSignature, Occasion};
use dstack_protocol::release::{Ask, KeyClass, KeyRequest, Mode, Out, PartialPlain, ReleaseRequest};
use dstack_protocol::rpc::ReleaseAnswer;
use dstack_protocol::sign::AppPkClaim;
use dstack_protocol::{AppId, Generation, NodeIndex, Wire};
use dstack_secret::Secret;
use dstack_tee::Device as _;
use dstack_tee::software::protocol::{Boot, HexArray, HexBytes};
use dstack_threshold::answer::{AnswerContext, RecipientKey, open_partial};
use dstack_threshold::combine::{CombineError, Combiner};
use dstack_threshold::prf::Batch;

use super::cluster::{APP, COMPOSE, Cluster};
use super::random;

/// The boot of instance `name` of an app that runs [`COMPOSE`].
pub fn boot(name: &str, app: AppId) -> Boot {
    let instance_seed = Some(HexBytes(name.as_bytes().to_vec()));
    Boot { compose: HexBytes(COMPOSE.to_vec()), app_id: Some(HexArray(app.0)), instance_seed, key_provider: None }
}

/// A guest with one session key.
pub struct Client {
    machine: Machine,
    key: EcdsaKeyPair,
    pub spki: Vec<u8>,
    pub session_pos: u64,
    pub evidence: Vec<u8>,
    pub instance: Vec<u8>,
}

impl Client {
    /// A guest of the app with a session over the latest beacon.
    pub fn new(cluster: &Cluster, name: &str) -> Self {
        Self::measured(cluster, name, &[], |pos, beacon, spki| binding::session(&cluster.id, pos, beacon, spki))
    }

    /// A legacy-mode guest, whose evidence is bound to its TLS key alone.
    pub fn legacy(cluster: &Cluster, name: &str) -> Self {
        Self::legacy_after(cluster, name, &[])
    }

    /// A legacy-mode guest that also measured `events` during its boot.
    pub fn legacy_after(cluster: &Cluster, name: &str, events: &[(&str, &[u8])]) -> Self {
        Self::measured(cluster, name, events, |_, _, spki| binding::ratls_certificate(spki))
    }

    /// A guest that replays the events of guest `name` under an OS image that no policy allows.
    pub fn under_foreign_os(cluster: &Cluster, name: &str) -> Self {
        let guest = Self::new(cluster, name);
        let events = Measured::guest(&boot(name, APP)).td_registers().events;
        let machine = Machine::tdx("rented", &cluster.roots).unwrap().running(Measured::Foreign(events));
        let (session_pos, beacon) = cluster.latest_beacon();
        let evidence = machine.evidence(binding::session(&cluster.id, session_pos, &beacon, &guest.spki)).unwrap();
        Self { machine, evidence, ..guest }
    }

    fn measured(
        cluster: &Cluster,
        name: &str,
        events: &[(&str, &[u8])],
        report_data: impl FnOnce(u64, &[u8; 32], &[u8]) -> [u8; 64],
    ) -> Self {
        let measured = Measured::guest(&boot(name, APP));
        let machine = Machine::tdx(name, &cluster.roots).unwrap();
        let instance = machine.host().booted(&measured).unwrap().instance_id.0;
        let mut measuring = measured.td_registers().events;
        // The events go before `system-ready`, because later ones are not part of the identity.
        measuring.splice(measuring.len() - 1..measuring.len() - 1, events.iter().map(|(name, payload)| RuntimeEvent::new(name, *payload)));
        let machine = machine.running(if events.is_empty() { measured } else { Measured::Started(measuring) });
        let key = EcdsaKeyPair::generate(&ECDSA_P256_SHA256_FIXED_SIGNING).unwrap();
        let der: PublicKeyX509Der<'_> = key.public_key().as_der().unwrap();
        let spki = der.as_ref().to_vec();
        let (session_pos, beacon) = cluster.latest_beacon();
        let evidence = machine.evidence(report_data(session_pos, &beacon, &spki)).unwrap();
        Self { machine, key, spki, session_pos, evidence, instance }
    }

    /// This guest's claim to a key of its app, over the latest beacon.
    pub fn claim(&self, cluster: &Cluster, key: &AppKey) -> AppPkClaim {
        let (beacon_pos, beacon) = cluster.latest_beacon();
        let (generation, app_id, app_pk) = (Generation(0), APP, key.public());
        let mut claim = AppPkClaim { generation, app_id, app_pk, beacon_pos, beacon, sig: [0; 64], evidence: Vec::new(), ticket: None };
        let report_data = claim.report_data(&cluster.id);
        claim.sig = key.sign(&report_data);
        claim.evidence = self.machine.evidence(report_data).unwrap();
        claim
    }

    /// A request over the latest beacon, with the key that its partials are sealed to.
    pub fn request(&self, cluster: &Cluster, key_requests: Vec<KeyRequest>) -> (ReleaseRequest, RecipientKey) {
        let recipient = RecipientKey::new(Secret::from_fn(|b| getrandom::fill(b).unwrap()));
        let (beacon_pos, beacon) = cluster.latest_beacon();
        let request = ReleaseRequest {
            cluster_id: cluster.id,
            generation: Generation(0),
            beacon_pos,
            beacon,
            mode: Mode::Client,
            evidence_hash: binding::evidence_hash(&self.evidence),
            epk: recipient.public(),
            nonce: random(),
            app_id: APP,
            key_requests,
        };
        (request, recipient)
    }

    /// The guest's TLS 1.3 `CertificateVerify` signature over an arbitrary transcript.
    pub fn handshake(&self) -> GuestSignature {
        let context = b"TLS 1.3, client CertificateVerify\0";
        self.signed(Occasion::Tls13, [&[b' '; 64][..], context, &[7; 32]].concat())
    }

    /// The guest's signature over a certificate request.
    pub fn certificate_request(&self) -> GuestSignature {
        let evidence = CertificateEvidence::Versioned(self.evidence.clone());
        let request = CertificateRequest {
            confirm: CONFIRM.to_owned(),
            public_key: self.spki.clone(),
            config: CertificateConfig::default(),
            evidence,
        };
        self.signed(Occasion::CertificateRequest, request.encode())
    }

    fn signed(&self, occasion: Occasion, message: Vec<u8>) -> GuestSignature {
        let sig = self.key.sign(&SystemRandom::new(), &message).unwrap();
        // TLS and certificate requests carry the signature as two DER integers.
        let integer = |bytes: &[u8]| {
            let digits: Vec<u8> = bytes.iter().copied().skip_while(|byte| *byte == 0).collect();
            let sign = if digits[0] >= 0x80 { &[0][..] } else { &[] };
            [&[2, u8::try_from(sign.len() + digits.len()).unwrap()], sign, &digits].concat()
        };
        let (r, s) = sig.as_ref().split_at(32);
        let body = [integer(r), integer(s)].concat();
        let sig = [&[0x30, u8::try_from(body.len()).unwrap()][..], &body].concat();
        GuestSignature { occasion, scheme: 0x0403, message, sig }
    }

    /// Like [`Self::released`], but returns the request as other share holders receive it.
    pub fn released_to(&self, cluster: &Cluster, node: u16, class: KeyClass) -> Ask {
        self.released(cluster, node, class).shown(NodeIndex(node)).unwrap()
    }

    /// Records a legacy-mode release of one key with `node` as coordinator, and returns that node's request.
    pub fn released(&self, cluster: &Cluster, node: u16, class: KeyClass) -> OwnRequest {
        let (request, _) = self.request(cluster, vec![KeyRequest::new(class, vec![]).unwrap()]);
        let request = ReleaseRequest { mode: Mode::Legacy, ..request };
        let signature = if class == KeyClass::P256 { self.certificate_request() } else { self.handshake() };
        let recorded = cluster.recorded(&request.intent(NodeIndex(node)), Some(statement(&self.evidence)));
        assert_eq!(cluster.log.apply(&recorded).outcomes[0].code, 0);
        let (spki, evidence) = (self.spki.clone(), self.evidence.clone());
        let ask = Ask { request, sig: [0; 64], session_pos: 0, spki, evidence, possession: None, ticket: None };
        OwnRequest { ask, signature: Some(Arc::new(signature)) }
    }

    /// Requests for this instance's disk key and for one custom path.
    pub fn key_requests(&self) -> Vec<KeyRequest> {
        vec![
            KeyRequest::new(KeyClass::Disk, self.instance.clone()).unwrap(),
            KeyRequest::new(KeyClass::Custom, b"db/main".to_vec()).unwrap(),
        ]
    }

    /// Signs a request with the session key.
    pub fn ask(&self, request: &ReleaseRequest) -> Ask {
        let sig = self.key.sign(&SystemRandom::new(), &request.encode()).unwrap();
        Ask {
            request: request.clone(),
            sig: sig.as_ref().try_into().unwrap(),
            session_pos: self.session_pos,
            spki: self.spki.clone(),
            evidence: self.evidence.clone(),
            possession: None,
            ticket: None,
        }
    }
}

/// The statement id of the TDX quote in `evidence`, computed without verifying it.
pub fn statement(evidence: &[u8]) -> [u8; 32] {
    let PlatformEvidence::Tdx(td) = Attestation::decode(evidence).unwrap().platform else { panic!("a TDX guest") };
    let quote = Quote::parse(&td.quote).unwrap();
    binding::statement_id(Statement::TdxQuote(quote.signed, quote.parts.signature.first_chunk().unwrap()))
}

/// Opens a sealed partial.
pub fn open(request: &ReleaseRequest, key: &RecipientKey, out: &Out) -> Option<PartialPlain> {
    let req_hash = request.req_hash();
    let context = AnswerContext { cluster_id: &request.cluster_id, generation: request.generation, req_hash: &req_hash };
    open_partial(out, &context, key).ok()
}

/// Verifies the receipt, checks the partials against it and combines them under the pinned public key, as a client does.
pub fn combine(
    cluster: &Cluster,
    request: &ReleaseRequest,
    key: &RecipientKey,
    answer: &ReleaseAnswer,
) -> Result<Vec<[u8; 64]>, CombineError> {
    combine_certified(cluster, request, key, answer, None)
}

/// Like [`combine`], optionally with the share holders' verification keys.
pub fn combine_certified(
    cluster: &Cluster,
    request: &ReleaseRequest,
    key: &RecipientKey,
    answer: &ReleaseAnswer,
    certified: Option<&BTreeMap<NodeIndex, [u8; 32]>>,
) -> Result<Vec<[u8; 64]>, CombineError> {
    let committed = verify_receipt(&answer.receipt, &request.intent(NodeIndex(0))).unwrap();
    let plains: Vec<PartialPlain> = answer.outs.iter().filter_map(|out| open(request, key, out)).collect();
    let vouched: Vec<VouchedHead> =
        plains.iter().map(|p| VouchedHead { holder: p.index, pos: p.pos, size: p.size, log_root: p.log_root }).collect();
    committed.agrees_with(&vouched).unwrap();
    let t = cluster.log.read(|state| state.genesis.t);
    let mut combiner = Combiner::new(Batch::of_request(request).unwrap(), request.generation, &cluster.public_key())?;
    let mut group = None;
    for plain in &plains {
        group = Some(combiner.add(plain).unwrap());
    }
    let Some(group) = group else { return Err(CombineError::TooFew { have: 0, need: usize::from(t), culprits: vec![] }) };
    let combined = combiner.combine(&group, t, certified)?;
    assert!(combined.failed_sets.is_empty() && combined.culprits.is_empty());
    Ok(combined.outputs.iter().map(|output| output.expose(|z| *z)).collect())
}

/// An app's secp256k1 key.
pub struct AppKey(EcdsaKeyPair);

impl AppKey {
    pub fn generate() -> Self {
        Self(EcdsaKeyPair::generate(&ECDSA_P256K1_SHA256_FIXED_SIGNING).unwrap())
    }

    /// SEC1 compressed.
    pub fn public(&self) -> [u8; 33] {
        let point = self.0.public_key().as_ref();
        let mut compressed = [2 + (point[64] & 1); 33];
        compressed[1..].copy_from_slice(&point[1..33]);
        compressed
    }

    /// `r ‖ s` over SHA-256 of the message, low s.
    pub fn sign(&self, message: &[u8]) -> [u8; 64] {
        loop {
            let signature: [u8; 64] = self.0.sign(&SystemRandom::new(), message).unwrap().as_ref().try_into().unwrap();
            // Half the group order starts with 0x7fff, so such an `s` is certainly low.
            if signature[32] < 0x7f {
                return signature;
            }
        }
    }
}
