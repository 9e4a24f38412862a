//! A dealer that raises the threshold of root `prf`, so that `t` holders could not use it.
//!
//! Source: Trail of Bits, "Breaking the shared key in threshold signature schemes" (2024); threshold.md §3.

use std::sync::{Arc, OnceLock};

use chacha20poly1305::aead::AeadInOut as _;
use chacha20poly1305::{ChaCha20Poly1305, KeyInit as _};
use dstack_ledger::commands::ceremony::joined_holders;
use dstack_protocol::ceremony::{self, DealBody, DealtShare, InstHolder, Message, MessageKind};
use dstack_protocol::command::Command;
use dstack_protocol::state::State;
use dstack_protocol::{NodeIndex, RootTag, Wire as _};
use dstack_raft::RpcKind;
use dstack_threshold::dkg::commit_hash;
use dstack_threshold::group::{Group as _, Ristretto255 as G};
use hkdf::Hkdf;
use sha2::Sha256;

use super::liar::Liar;
use crate::executor::until;
use crate::faults::lose;
use crate::injection::Effect;
use crate::random;
use crate::wire::{self, Request, Route};

/// The liar replaces the Commit and the Deal that it forwards to the leader. Rule 7 requires that nobody becomes Ready.
pub(super) async fn higher_threshold(liar: &Liar) -> Option<()> {
    let (world, node, cluster_id) = (liar.world, Arc::clone(&liar.node), liar.cluster_id);
    // A leader forwards nothing, so the liar gives up that role as soon as the others can elect one.
    let (seat, honest) = (liar.seat, world.honest());
    let _follows = lose(world, move |request| {
        let is_of_leader = matches!(request.route, Route::Raft(RpcKind::Append | RpcKind::Vote | RpcKind::PreVote));
        request.from == seat && is_of_leader && honest.iter().all(|other| world.takes_part(*other))
    });
    let dealt = OnceLock::new();
    let forged = move |request: &Request| {
        let (patience_ms, command): (u32, Vec<u8>) = wire::decode(&request.body);
        let Ok(Command::Ceremony(Message { kind, index, inst, .. })) = Command::decode(&command) else { return None };
        let first = |state: &State| {
            let attempt = state.attempt.as_ref().filter(|attempt| attempt.open.attempt == 1 && request.from == node.process.seat)?;
            joined_holders(state, attempt, RootTag::Prf).filter(|all| ceremony::inst(&cluster_id, &attempt.open, RootTag::Prf, all) == inst)
        };
        let holders = node.read(first).ok()??;
        let body = dealt.get_or_init(|| deal(&inst, index, &holders, world.plan.threshold() + 1));
        let body = match kind {
            MessageKind::Commit => commit_hash(&inst, index, body).to_vec(),
            MessageKind::Deal => body.clone(),
            _ => return None,
        };
        let message = node.member.node_key.sign_message(&cluster_id, kind, index, inst, body);
        Some(wire::encode(&(patience_ms, Command::Ceremony(message).encode())))
    };
    let effect = Effect::Requests(Box::new(move |request| {
        if request.route == Route::Raft(RpcKind::Propose)
            && let Some(body) = forged(request)
        {
            request.body = body;
        }
        true
    }));
    liar.altering(effect, until(30_000, || world.is_formed().then_some(()))).await
}

/// A Deal that is valid but for its degree. The shipped code cannot make one.
fn deal(inst: &[u8; 32], dealer: NodeIndex, holders: &[InstHolder], threshold: u16) -> Vec<u8> {
    let (scalar, public) = (|| G::scalar_from_uniform(&random::bytes()), |scalar| G::encode(&G::mul_base(&scalar)));
    let (coefficients, nonce, dealer): (Vec<_>, _, _) = ((0..threshold).map(|_| scalar()).collect(), scalar(), dealer.0.to_be_bytes());
    let challenge = G::hash_to_scalar(&[b"DKMS-V1-POP", inst, &dealer, &public(coefficients[0]), &public(nonce)]);
    let shares = holders.iter().map(|holder| {
        let (at, secret) = (G::scalar_from_u64(holder.index.0.into()), scalar());
        let mut share = G::encode_scalar(&coefficients.iter().rfold(G::scalar_from_u64(0), |sum, coefficient| sum * at + coefficient));
        let (ephemeral, aad, mut key) = (public(secret), [&inst[..], &dealer, &holder.index.0.to_be_bytes()].concat(), [0; 32]);
        let shared = G::encode(&G::mul(&G::decode(&holder.ek).unwrap(), &secret));
        Hkdf::<Sha256>::new(Some(b"DKMS-V1-DEAL"), &shared).expand_multi_info(&[&aad, &ephemeral, &holder.ek], &mut key).unwrap();
        let tag = ChaCha20Poly1305::new(&key.into()).encrypt_inout_detached(&[0; 12].into(), &aad, share.as_mut_slice().into()).unwrap();
        DealtShare { to: holder.index, ephemeral, ct: [&share[..], &tag[..]].concat().try_into().unwrap() }
    });
    let commitments = coefficients.iter().map(|coefficient| public(*coefficient).to_vec()).collect();
    let possession = Some((G::encode_scalar(&challenge), G::encode_scalar(&(nonce + challenge * coefficients[0]))));
    DealBody { commitments, possession, shares: shares.collect() }.encode()
}
