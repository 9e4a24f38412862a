//! Deals of root `prf` that the shipped code cannot make.
//!
//! Source: Trail of Bits, "Breaking the shared key in threshold signature schemes" (2024); threshold.md §3, §4.

use std::sync::OnceLock;

use chacha20poly1305::aead::AeadInOut as _;
use chacha20poly1305::{ChaCha20Poly1305, KeyInit as _};
use dstack_ledger::runs::joined_holders;
use dstack_protocol::ceremony::{self, CeremonyKind, DealBody, DealtShare, Message, MessageKind};
use dstack_protocol::state::State;
use dstack_protocol::{ClusterId, RootTag};
use dstack_threshold::dkg::commit_hash;
use dstack_threshold::group::{Group as _, Ristretto255 as G};
use hkdf::Hkdf;
use sha2::Sha256;

use super::liar::Liar;
use crate::executor::until;
use crate::random;

/// The liar raises the threshold in the first key generation, so that `t` holders could not use the root. Rule 7 requires that nobody
/// becomes Ready.
pub(super) async fn higher_threshold(liar: &Liar) -> Option<()> {
    let (world, cluster_id, dealt) = (liar.world, liar.cluster_id, OnceLock::new());
    let effect = liar.forging(move |state, message| {
        if let Some(deal) = deal(state, &cluster_id, message, state.genesis.t + 1).filter(|_| state.attempts == 1) {
            let body = dealt.get_or_init(|| deal.encode());
            message.body =
                if message.kind == MessageKind::Commit { commit_hash(&message.inst, message.index, body).into() } else { body.clone() };
        }
        true
    });
    liar.altering(effect, until(30_000, || world.is_formed().then_some(()))).await
}

/// A Deal of a random polynomial, with right sub-shares and a valid proof. `None` unless `message` is a Commit or a Deal of root `prf`.
pub(super) fn deal(state: &State, cluster_id: &ClusterId, message: &Message, threshold: u16) -> Option<DealBody> {
    let attempt = state.attempt.as_ref().filter(|_| matches!(message.kind, MessageKind::Commit | MessageKind::Deal))?;
    let (inst, dealer, holders) = (&message.inst, message.index.0.to_be_bytes(), joined_holders(state, attempt, RootTag::Prf)?);
    (ceremony::inst(cluster_id, &attempt.open, RootTag::Prf, &holders) == *inst).then_some(())?;
    let (scalar, public) = (|| G::scalar_from_uniform(&random::bytes()), |scalar| G::encode(&G::mul_base(&scalar)));
    let (coefficients, secrets): (Vec<_>, Vec<_>) =
        ((0..threshold).map(|_| scalar()).collect(), holders.iter().map(|_| scalar()).collect());
    let shares = holders.iter().zip(&secrets).map(|(holder, secret)| {
        let at = G::scalar_from_u64(holder.index.0.into());
        let mut share = G::encode_scalar(&coefficients.iter().rfold(G::scalar_from_u64(0), |sum, coefficient| sum * at + coefficient));
        let (ephemeral, aad, mut key) = (public(*secret), [&inst[..], &dealer, &holder.index.0.to_be_bytes()].concat(), [0; 32]);
        let shared = G::encode(&G::mul(&G::decode(&holder.ek).unwrap(), secret));
        Hkdf::<Sha256>::new(Some(b"DKMS-V1-DEAL"), &shared).expand_multi_info(&[&aad, &ephemeral, &holder.ek], &mut key).unwrap();
        let tag = ChaCha20Poly1305::new(&key.into()).encrypt_inout_detached(&[0; 12].into(), &aad, share.as_mut_slice().into()).unwrap();
        DealtShare { to: holder.index, ephemeral, ct: [&share[..], &tag[..]].concat().try_into().unwrap() }
    });
    let prove = |prefix: &[&[u8]], secrets: &[_]| {
        let nonce = scalar();
        let challenge = G::hash_to_scalar(&[prefix, &[&public(nonce)]].concat());
        let response = nonce + secrets.iter().rfold(G::scalar_from_u64(0), |sum, secret| (sum + secret) * challenge);
        (G::encode_scalar(&challenge), G::encode_scalar(&response))
    };
    let (label, proven, authors) = match attempt.open.what {
        CeremonyKind::Dkg => ("DKMS-V1-POP", &coefficients[..1], &secrets[..]),
        _ => ("DKMS-V1-EPHEMERALS", &secrets[..], &coefficients[..1]),
    };
    let points: Vec<u8> = proven.iter().flat_map(|secret| public(*secret)).collect();
    let commitments = coefficients.iter().map(|coefficient| public(*coefficient).to_vec()).collect();
    let possession = prove(&[label.as_bytes(), inst, &dealer, &points], proven);
    let deal = DealBody { commitments, possession, authorship: None, shares: shares.collect() };
    let authorship = prove(&[b"DKMS-V1-AUTHOR", inst, &dealer, &ceremony::body_digest(&deal.encode())], authors);
    Some(DealBody { authorship: Some(authorship), ..deal })
}
