//! Objects signed by root `ca`: the root and app CA certificates, server certificates, and the statement of a new generation.
//!
//! Each threshold signer rebuilds the bytes to be signed from the request's row in the replicated state; serial number and validity follow
//! from that row. Owns: the fields of each certificate, and the check of a stored signature (for root `id` too). Never: signs.
//! Source: threshold.md §1.6, §5.2.

use std::collections::BTreeSet;

use dstack_protocol::codec::{Writer, sha256};
use dstack_protocol::genesis::CaAlgorithm;
use dstack_protocol::limits::SERVER_CERTIFICATE_S;
use dstack_protocol::sign::{ServerForm, SignObject};
use dstack_protocol::state::AskRow;
use dstack_protocol::{ClusterId, Generation, NodeIndex, RootTag};

use crate::build::{Draft, IssuedBy, Name, assemble as certificate};
use crate::key::PublicKey;
use crate::read::Certificate;
use crate::{CertificateError, identity, names};

/// Seconds by which `notBefore` precedes the log time of the request, because clocks of guests may be behind.
pub const BACKDATED_S: u64 = 3600;
/// Lifetime of the root certificate, seconds: 100 years. It is signed only once, and guests pin its key (ADR 0016).
pub const ROOT_CA_S: u64 = 36_525 * 86_400;
/// Lifetime of an app CA, seconds: 50 years. It is signed only once, and its leaves may not outlive it (ADR 0016).
pub const APP_CA_S: u64 = 18_262 * 86_400;

/// Serial number of the certificate requested at log position `pos`: 16 bytes, the first between 0x40 and 0x7f, so that it is positive.
#[must_use]
pub fn serial(cluster_id: &ClusterId, pos: u64) -> [u8; 16] {
    let hash = sha256(&[b"DKMS-V1-SERIAL", &cluster_id.0, &pos.to_be_bytes()]);
    let mut serial = [0; 16];
    for (to, from) in serial.iter_mut().zip(hash) {
        *to = from;
    }
    if let Some(first) = serial.first_mut() {
        *first = 0x40 | (*first & 0x3f);
    }
    serial
}

/// The bytes by which `generation` names the next one: `"DKMS-V1-GEN" ‖ cluster_id(32) ‖ generation(4) ‖ successor(32)` (ADR 0059).
#[must_use]
pub fn generation_statement(cluster_id: &ClusterId, generation: Generation, successor: &[u8; 32]) -> Vec<u8> {
    let mut w = Writer::labelled("DKMS-V1-GEN");
    w.raw(&cluster_id.0).u32(generation.0).raw(successor);
    w.into_bytes()
}

/// The bytes that root `ca` signs for a request: a DER TBSCertificate, or a generation statement.
///
/// `root` is the public key of root `ca`. `kms_hosts` are the host names of all seats, which an app CA is forbidden to certify: a node that
/// serves an app derives that app's CA key, and guests before dstack 0.6.4 accept every server under the root whose certificate has the
/// right host name and the usage `kms:rpc`.
///
/// # Errors
/// [`CertificateError::WrongRoot`] for objects that root `id` signs, [`CertificateError::BadKey`] for a key that is not on its curve.
pub fn to_be_signed(
    cluster_id: &ClusterId,
    ask: &AskRow,
    root: &PublicKey,
    kms_hosts: &BTreeSet<String>,
) -> Result<Vec<u8>, CertificateError> {
    let serial = serial(cluster_id, ask.pos);
    let log_time_s = ask.log_time.0 / 1000;
    let not_before_s = log_time_s.saturating_sub(BACKDATED_S);
    let under_root = IssuedBy { name: Name::of_cluster(names::ROOT_CA), key: *root };
    match &ask.object {
        SignObject::RootCa { .. } => {
            let not_after_s = log_time_s.saturating_add(ROOT_CA_S);
            let draft = Draft { ca: Some(1), ..Draft::new(Name::of_cluster(names::ROOT_CA), *root, serial, not_before_s, not_after_s) };
            draft.tbs(None)
        }
        SignObject::AppCa { app_id, public_key, .. } => {
            let key = PublicKey::p256("app ca", public_key)?;
            let not_after_s = log_time_s.saturating_add(APP_CA_S);
            let extensions = vec![(names::APP_ID, app_id.0.to_vec()), (names::USAGE, names::USAGE_APP_CA.as_bytes().to_vec())];
            let excluded = kms_hosts.iter().cloned().collect();
            let subject = Name::of_cluster(names::APP_CA);
            let draft = Draft { ca: Some(0), excluded, extensions, ..Draft::new(subject, key, serial, not_before_s, not_after_s) };
            draft.tbs(Some(&under_root))
        }
        SignObject::Server { request, .. } => {
            let key = PublicKey::p256("server", &request.public_key)?;
            let not_after_s = log_time_s.saturating_add(SERVER_CERTIFICATE_S);
            let mut extensions = vec![(names::USAGE, names::USAGE_KMS_RPC.as_bytes().to_vec())];
            if request.form == ServerForm::Attested {
                extensions.push((names::ATTESTATION, request.evidence.clone()));
            }
            // Without CA flag, client usage and app id, the key can act as nothing but a KMS server.
            let draft = Draft {
                hosts: request.hosts.clone(),
                server_auth: true,
                extensions,
                ..Draft::new(Name::of_cluster(node_name(request.index)), key, serial, not_before_s, not_after_s)
            };
            draft.tbs(Some(&under_root))
        }
        SignObject::Generation { generation, successor } => Ok(generation_statement(cluster_id, *generation, successor)),
        SignObject::AppKey { .. } | SignObject::EnvKey { .. } | SignObject::EnvKeyAt { .. } | SignObject::SealedEnvKeyAt { .. } => {
            Err(CertificateError::WrongRoot { object: "key", root: "ca" })
        }
    }
}

fn node_name(index: NodeIndex) -> String {
    format!("{} {}", names::NODE, index.0)
}

/// Assembles a DER certificate from the output of [`to_be_signed`] and the root's 64-byte signature (Ed25519, or `r ‖ s` for P-256).
///
/// # Errors
/// [`CertificateError::BadSignature`] if the signature does not verify.
pub fn assemble(tbs: &[u8], root: &PublicKey, signature: &[u8; 64]) -> Result<Vec<u8>, CertificateError> {
    let bad = CertificateError::BadSignature { what: "certificate" };
    let encoded = match root {
        PublicKey::Ed25519(_) => signature.to_vec(),
        PublicKey::P256(_) => p256::ecdsa::Signature::from_slice(signature).map_err(|_| bad)?.to_der().as_bytes().to_vec(),
    };
    root.verify("certificate", tbs, &encoded)?;
    Ok(certificate(tbs, root, &encoded))
}

/// Checks that `bytes`, a certificate or signature offered for storage, is the result of `ask`. Run by `apply` and when a snapshot is read.
///
/// Of a certificate it checks signature, subject key, serial number, subject name and CA flag; the other fields were rebuilt by `t` signers
/// before they signed. `root_key` is the public key of the signing root as stored in the replicated state.
///
/// # Errors
/// The first check that fails.
pub fn check_stored(
    cluster_id: &ClusterId,
    algorithm: CaAlgorithm,
    root_key: &[u8],
    ask: &AskRow,
    bytes: &[u8],
) -> Result<(), CertificateError> {
    if ask.object.root() == RootTag::Id {
        let digest = ask.object.identity_digest().ok_or(CertificateError::WrongRoot { object: "certificate", root: "id" })?;
        return identity::verify(root_key, &digest, bytes);
    }
    let root = PublicKey::root(algorithm, root_key)?;
    let (subject, ca, key) = match &ask.object {
        SignObject::RootCa { .. } => (names::ROOT_CA.to_owned(), Some(1), root),
        SignObject::AppCa { public_key, .. } => (names::APP_CA.to_owned(), Some(0), PublicKey::p256("app ca", public_key)?),
        SignObject::Server { request, .. } => (node_name(request.index), None, PublicKey::p256("server", &request.public_key)?),
        SignObject::Generation { generation, successor } => {
            let statement = generation_statement(cluster_id, *generation, successor);
            let signature = <&[u8; 64]>::try_from(bytes).map_err(|_| CertificateError::BadSignature { what: "statement" })?;
            return assemble(&statement, &root, signature).map(|_| ());
        }
        SignObject::AppKey { .. } | SignObject::EnvKey { .. } | SignObject::EnvKeyAt { .. } | SignObject::SealedEnvKeyAt { .. } => {
            return Err(CertificateError::WrongRoot { object: "key", root: "ca" });
        }
    };
    let certificate = Certificate::read(bytes)?;
    certificate.signed_by(&root)?;
    if certificate.key() != &key {
        return Err(CertificateError::field("public key", "the key asked for", "another"));
    }
    let expected = serial(cluster_id, ask.pos);
    if certificate.serial() != expected {
        return Err(CertificateError::field("serial", hex(&expected), hex(certificate.serial())));
    }
    certificate.expect_name(&subject, Some(names::ORGANIZATION))?;
    ca.map_or_else(|| certificate.expect_leaf(), |path_length| certificate.expect_ca(path_length))
}

pub(crate) fn hex(bytes: &[u8]) -> String {
    bytes.iter().take(32).map(|byte| format!("{byte:02x}")).collect()
}
