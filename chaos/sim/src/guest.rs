//! A guest on a software TEE: its evidence, its key requests, and the client's side of combining.
//!
//! Its signatures follow RFC 6979, because the random generator of the TLS library cannot be seeded.

use std::collections::BTreeMap;
use std::sync::Arc;

use dstack_actors::combine::Wanted;
use dstack_audit::{VouchedHead, verify_receipt};
use dstack_emulator::{Machine, Measured};
use dstack_protocol::codec::sha256;
use dstack_protocol::file::Label;
use dstack_protocol::possession::{GuestSignature, Occasion};
use dstack_protocol::release::{Ask, KeyClass, KeyRequest, Mode, ReleaseRequest};
use dstack_protocol::rpc::ReleaseAnswer;
use dstack_protocol::state::RootRow;
use dstack_protocol::{AppId, ClusterId, Epoch, Generation, NodeIndex, Wire as _, binding};
use dstack_rules::{Answer, Event, Key, Receipt};
use dstack_secret::Secret;
use dstack_tee::Device as _;
use dstack_test_cluster::client::{boot, open};
use dstack_test_keys::messages::Beacon;
use dstack_threshold::answer::RecipientKey;
use dstack_threshold::combine::Combiner;
use dstack_threshold::decryption::{VerifiedKey, unwrap, wrap};
use dstack_threshold::keys::derive;
use dstack_threshold::prf::Batch;
use p256::ecdsa::signature::Signer as _;
use p256::ecdsa::{Signature, SigningKey};
use p256::pkcs8::EncodePublicKey as _;

use crate::platform::Platform;
use crate::random::{self, pick};
use crate::timeline;

const FILE_KEY: [u8; 16] = *b"the key of files";

pub(crate) struct Guest {
    pub(crate) app: AppId,
    /// Its request in legacy mode.
    pub(crate) legacy: Wanted,
    cluster_id: ClusterId,
    key: SigningKey,
    spki: Vec<u8>,
    session_pos: u64,
    session_evidence: Vec<u8>,
}

/// A request in client mode, with the key that its partials are sealed to.
pub(crate) struct ClientRequest {
    pub(crate) ask: Ask,
    recipient: RecipientKey,
}

impl Guest {
    /// Boots a guest and opens its session over `beacon`.
    pub(crate) fn new(platform: &Platform, app: AppId, (session_pos, beacon): Beacon) -> Self {
        let cluster_id = *platform.definition.cluster_id();
        let machine = Machine::tdx("guest", &platform.roots).unwrap().running(Measured::guest(&boot("guest", app)));
        let key = SigningKey::from_slice(&random::bytes::<32>()).unwrap();
        let spki = key.verifying_key().to_public_key_der().unwrap().into_vec();
        let message = [&[b' '; 64][..], b"TLS 1.3, client CertificateVerify\0", &random::bytes::<32>()].concat();
        let sig: Signature = key.sign(&message);
        let signature =
            Arc::new(GuestSignature { occasion: Occasion::Tls13, scheme: 0x0403, message, sig: sig.to_der().as_bytes().to_vec() });
        let legacy = Wanted::Legacy {
            evidence: machine.evidence(binding::ratls_certificate(&spki)).unwrap(),
            spki: spki.clone(),
            signature,
            ticket: None,
        };
        let session_evidence = machine.evidence(binding::session(&cluster_id, session_pos, &beacon, &spki)).unwrap();
        Self { app, legacy, cluster_id, key, spki, session_pos, session_evidence }
    }

    /// A request for a key of the first generation.
    pub(crate) fn request(&self, beacon: Beacon) -> ClientRequest {
        self.request_of(Generation(0), beacon)
    }

    pub(crate) fn request_of(&self, generation: Generation, beacon: Beacon) -> ClientRequest {
        let recipient = RecipientKey::new(Secret::take(&mut random::bytes()));
        let (class, context) = pick(&[(KeyClass::K256, ""), (KeyClass::Env, ""), (KeyClass::Custom, "db/a"), (KeyClass::Custom, "db/b")]);
        self.signed(generation, beacon, recipient, KeyRequest::new(class, context.into()).unwrap())
    }

    /// A request for the key of a new file that an owner has sealed for `app_id`. Its key is always [`FILE_KEY`].
    pub(crate) fn file_request(&self, app_id: AppId, (generation, pk_enc): (Generation, [u8; 32]), beacon: Beacon) -> ClientRequest {
        let (cluster_id, name, (compose_hashes, os_images)) = (self.cluster_id, "weights".to_owned(), Default::default());
        let label =
            Label { cluster_id, generation, pk_enc, app_id, name, signer: None, version: 1, not_after_s: None, compose_hashes, os_images };
        let wrapped = wrap(&label, &Secret::take(&mut { FILE_KEY }), &Secret::take(&mut random::bytes())).unwrap();
        self.signed(generation, beacon, RecipientKey::new(Secret::take(&mut random::bytes())), KeyRequest::for_file(&wrapped))
    }

    fn signed(
        &self,
        generation: Generation,
        (beacon_pos, beacon): Beacon,
        recipient: RecipientKey,
        key_request: KeyRequest,
    ) -> ClientRequest {
        let request = ReleaseRequest {
            cluster_id: self.cluster_id,
            generation,
            beacon_pos,
            beacon,
            mode: Mode::Client,
            evidence_hash: binding::evidence_hash(&self.session_evidence),
            epk: recipient.public(),
            nonce: random::bytes(),
            app_id: self.app,
            key_requests: vec![key_request],
        };
        let sig: Signature = self.key.sign(&request.encode());
        let (spki, evidence) = (self.spki.clone(), self.session_evidence.clone());
        ClientRequest {
            ask: Ask { request, sig: sig.to_bytes().into(), session_pos: self.session_pos, spki, evidence, possession: None, ticket: None },
            recipient,
        }
    }
}

impl ClientRequest {
    pub(crate) fn intent_id(&self) -> [u8; 32] {
        self.ask.request.intent(NodeIndex(0)).id()
    }

    /// Verifies the receipt and the partials, and derives the key. The error names the holders to exclude.
    pub(crate) fn combine(
        &self,
        answer: &ReleaseAnswer,
        sharings: &BTreeMap<(Epoch, Generation), RootRow>,
    ) -> Result<Answer, Vec<NodeIndex>> {
        let request = &self.ask.request;
        let root = answer.outs.last().and_then(|out| sharings.get(&(out.epoch, request.generation))).ok_or(Vec::new())?;
        let committed = verify_receipt(&answer.receipt, &request.intent(NodeIndex(0))).map_err(|_| Vec::new())?;
        let public_key = root.public_key.0.as_slice().try_into().unwrap();
        let wrapped = request.wrapped_key();
        let mut combiner = match &wrapped {
            Some(wrapped) => VerifiedKey::verify(wrapped).unwrap().into_combiner().unwrap(),
            None => Combiner::new(Batch::of_request(request).unwrap(), request.generation, public_key).unwrap(),
        };
        let (mut group, mut partials) = (None, Vec::new());
        for out in &answer.outs {
            let added = open(request, &self.recipient, out).and_then(|plain| combiner.add(&plain).ok()).ok_or(vec![out.index])?;
            let head = VouchedHead { holder: out.index, pos: added.pos, size: added.size, log_root: added.log_root };
            committed.agrees_with(&[head]).map_err(|_| vec![out.index])?;
            partials.push((out.index, added.epoch));
            group = Some(added);
        }
        let certified = root.vks.iter().map(|(index, key)| (*index, key.0.as_slice().try_into().unwrap())).collect();
        let combined = combiner
            .combine(&group.ok_or(Vec::new())?, root.t, wrapped.is_none().then_some(&certified))
            .map_err(|error| error.culprits().to_vec())?;
        partials.retain(|(holder, _)| combined.used.contains(holder));
        let derived = derive(&request.key_requests[0], &request.app_id, &combined.outputs[0]).unwrap().into_bytes();
        if let Some(wrapped) = wrapped {
            let is_right = unwrap(&wrapped, &derived).is_ok_and(|key| key.expose(|key| *key == FILE_KEY));
            if !is_right || wrapped.label.app_id != request.app_id {
                let detail = format!("app {} opened a file of app {}; its key was right: {is_right}", request.app_id, wrapped.label.app_id);
                timeline::record(Event::Breach { attack: "on a sealed file", detail });
            }
        }
        let (pos, size, log_root) = (answer.receipt.record.pos, answer.receipt.size, answer.receipt.log_root);
        let receipt = Receipt { intent_id: self.intent_id(), pos, size, log_root, partials };
        Ok(Answer::Keys {
            keys: vec![derived.expose(|bytes| key(request.generation, &request.key_requests[0], bytes))],
            receipt: Some(receipt),
        })
    }
}

pub(crate) fn key(generation: Generation, request: &KeyRequest, bytes: &[u8]) -> Key {
    let context =
        if request.class == KeyClass::File { hex::encode(request.ctx_hash()).into() } else { String::from_utf8_lossy(&request.ctx) };
    let name = format!("{}:{context} of generation {generation}", request.class.name());
    Key { name, digest: sha256(&[bytes]) }
}
