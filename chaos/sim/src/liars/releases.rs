//! Attempts to obtain a partial without a right to it, and to make a guest accept a wrong key.

use std::collections::BTreeMap;

use dstack_actors::combine::{OwnRequest, Wanted};
use dstack_protocol::governance::{ActionKind, Object};
use dstack_protocol::release::{Ask, Go, KeyClass, KeyRequest, Mode, Out, PartialPlain, ReleaseRequest};
use dstack_protocol::rpc::{PATH_PEER_ASK, PATH_PEER_GO, PATH_PEER_PARTIAL, PATH_PEER_UNPROVEN};
use dstack_protocol::state::State;
use dstack_protocol::{Epoch, NodeIndex, RefusalCode, RootTag, Wire as _, binding, env};
use dstack_secret::Secret;
use dstack_test_cluster::client::statement;
use dstack_threshold::answer::{AnswerContext, seal_partial};
use dstack_threshold::group::{Group as _, Ristretto255, SecretScalar};
use dstack_threshold::prf::{Batch, PrfShare, evaluate};
use p256::ecdsa::signature::Signer as _;
use p256::ecdsa::{Signature, SigningKey};
use p256::pkcs8::EncodePublicKey as _;

use super::liar::{Liar, is_refusal};
use crate::cell::SyncCell;
use crate::clients::{self, APPS};
use crate::faults::impair;
use crate::injection::{Effect, Impairment};
use crate::random::{self, between, chance, shuffled};
use crate::wire::Route;
use crate::workload;

/// The liar evaluates another share than its own. Rule 6 compares the keys.
pub(super) async fn wrong_partials(liar: &Liar) -> Option<()> {
    let (world, node, guest) = (liar.world, liar.node.clone(), workload::ready().await.first()?);
    let asked = SyncCell::new(BTreeMap::new());
    let effect = Effect::Responses(Box::new(move |request, response| {
        let (Route::Peer(path), Ok(bytes)) = (request.route, response) else { return };
        let id = match path {
            PATH_PEER_ASK | PATH_PEER_PARTIAL | PATH_PEER_UNPROVEN => {
                let ask = Ask::decode(&request.body).unwrap().request;
                let from = node.read(|state| state.seats[&request.from].index).ok().filter(|_| ask.mode != Mode::Client);
                let id = ask.intent(from.unwrap_or(NodeIndex(0))).id();
                asked.borrow().insert(id, ask);
                id
            }
            PATH_PEER_GO => Go::decode(&request.body).unwrap().intent_id,
            _ => return,
        };
        if let Ok(Some(wrong)) = node.read(|state| falsified(state, &id, asked.borrow().get(&id)?, bytes)) {
            *bytes = wrong;
        }
    }));
    // Coordinators prefer the nearest holders.
    let _detour = impair("delay", &world.honest(), world.honest(), Impairment::Delay(60));
    let releases = async {
        for _ in 0..4 {
            let seats = shuffled(world.honest());
            clients::release(world, &seats, &guest.request(clients::beacon(world, seats[0])?)).await;
            clients::release_legacy(world, seats[0], guest).await;
        }
        Some(())
    };
    liar.altering(effect, releases).await
}

/// A wrong partial in the place of `real`, sealed if that is.
fn falsified(state: &State, intent_id: &[u8; 32], request: &ReleaseRequest, real: &[u8]) -> Option<Vec<u8>> {
    if let Ok(real) = PartialPlain::decode(real) {
        return Some(wrong_partial(state, intent_id, request, real.index, real.epoch)?.encode());
    }
    let real = Out::decode(real).ok()?;
    let context = AnswerContext { cluster_id: &request.cluster_id, generation: request.generation, req_hash: &request.req_hash() };
    let plain = wrong_partial(state, intent_id, request, real.index, real.epoch)?;
    Some(seal_partial(plain, &context, &request.epk, Secret::take(&mut random::bytes())).ok()?.encode())
}

/// A partial with a valid proof under a false verification key, or with a false proof under the true one.
fn wrong_partial(state: &State, intent_id: &[u8; 32], request: &ReleaseRequest, index: NodeIndex, epoch: Epoch) -> Option<PartialPlain> {
    let (row, generation) = (state.intents.get(intent_id)?, request.generation);
    let scalar = SecretScalar::<Ristretto255>::from_uniform(&Secret::take(&mut random::bytes()));
    let share = PrfShare::new(index, generation, epoch, scalar.to_secret(), &Ristretto255::encode(&scalar.public())).unwrap();
    // The request for a file's key has no inputs of the PRF. Any one point is as wrong.
    let substitute = ReleaseRequest { key_requests: vec![KeyRequest::new(KeyClass::Env, Vec::new()).unwrap()], ..request.clone() };
    let batch = Batch::of_request(request).or_else(|_| Batch::of_request(&substitute)).unwrap();
    let mut plain = evaluate(&share, &batch, &random::bytes()).into_plain(row.pos, row.size, row.log_root);
    if chance(50) {
        plain.vk.copy_from_slice(&state.roots[&(generation, RootTag::Prf)].vks.get(&index)?.0);
    }
    Some(plain)
}

/// The liar relays a guest's valid request, but keeps it out of the log.
pub(super) async fn partial_without_an_intent(liar: &Liar) -> Option<()> {
    let (ask, victim) = (of_guest(liar, 0).await?, liar.victim()?);
    let answer = liar.post(&victim, PATH_PEER_PARTIAL, ask.encode()).await.ok()?;
    liar.breach_if(!answer.is_empty(), "a holder did not wait for the intent");
    let go = Go { intent_id: ask.request.intent(NodeIndex(0)).id(), pos: between(0, victim.read(|state| state.size - 1).ok()?) };
    liar.must_refuse(&liar.post(&victim, PATH_PEER_GO, go.encode()).await, RefusalCode::IntentUnknown.text());
    Some(())
}

/// The liar holds a valid, recorded request back until the app is revoked.
pub(super) async fn partial_after_a_revocation(liar: &Liar) -> Option<()> {
    let (ask, victim, app) = (of_guest(liar, 1).await?, liar.victim()?, Object::App(APPS[1]));
    let govern = |kind| clients::govern(liar.world, victim.process.seat, kind, app.clone());
    let revocation = || victim.read(|state| state.governance.revoked.get(&app).map(|app| state.governance.versions[app])).ok()?;
    if revocation().is_some() {
        govern(ActionKind::Unrevoke).await;
    }
    liar.post(&victim, PATH_PEER_ASK, ask.encode()).await.ok()?;
    let go = record(liar, &ask).await?;
    govern(ActionKind::Revoke).await;
    let version = revocation()?;
    let response = liar.post(&victim, PATH_PEER_GO, go.encode()).await;
    let at_once = liar.post(&victim, PATH_PEER_PARTIAL, ask.encode()).await;
    // Other clients may have reinstated the app meanwhile.
    (revocation()? == version)
        .then(|| [response, at_once].iter().for_each(|response| liar.must_refuse(response, RefusalCode::AppRevoked.text())))
}

/// Env-key mode needs no evidence, but only the node that an open attempt names may use it.
pub(super) async fn k1_env_key_without_an_attempt(liar: &Liar) -> Option<()> {
    let mut ask = Ask { spki: Vec::new(), evidence: Vec::new(), ..replayed(liar, KeyClass::Env).await?.ask };
    (ask.request.mode, ask.request.evidence_hash) = (Mode::Env, env::evidence_hash(1));
    demand(liar, &ask, RefusalCode::EnvNotNamed).await
}

/// The liar shows a guest's public evidence alone, and then with the proof of possession that it saw from another node.
pub(super) async fn s5_replay_in_legacy_mode(liar: &Liar) -> Option<()> {
    demand(liar, &replayed(liar, KeyClass::P256).await?.ask, RefusalCode::PossessionUnproven).await?;
    let seen = replayed(liar, KeyClass::K256).await?.shown(NodeIndex(liar.victim()?.process.seat.0)).unwrap();
    demand(liar, &seen, RefusalCode::PossessionUnproven).await
}

/// The liar shows the evidence of a guest's session under a session key of its own.
pub(super) async fn s5_replay_in_client_mode(liar: &Liar) -> Option<()> {
    let (ask, key) = (of_guest(liar, 0).await?, SigningKey::from_slice(&random::bytes::<32>()).unwrap());
    let (sig, spki): (Signature, _) = (key.sign(&ask.request.encode()), key.verifying_key().to_public_key_der().unwrap().into_vec());
    demand(liar, &Ask { sig: sig.to_bytes().into(), spki, ..ask }, RefusalCode::SessionMismatch).await
}

/// Records the intent of a false request and asks a holder for its partial.
async fn demand(liar: &Liar, ask: &Ask, expected: RefusalCode) -> Option<()> {
    let (go, victim) = (record(liar, ask).await?, liar.victim()?);
    liar.hit_if(is_refusal(&liar.post(&victim, PATH_PEER_ASK, ask.encode()).await, expected.text()));
    liar.must_refuse(&liar.post(&victim, PATH_PEER_GO, go.encode()).await, expected.text());
    liar.must_refuse(&liar.post(&victim, PATH_PEER_UNPROVEN, ask.encode()).await, expected.text());
    Some(())
}

pub(super) async fn record(liar: &Liar, ask: &Ask) -> Option<Go> {
    let intent = ask.request.intent(if ask.request.mode == Mode::Client { NodeIndex(0) } else { liar.index });
    let statement_id = (ask.request.mode == Mode::Legacy).then(|| statement(&ask.evidence));
    Some(Go { intent_id: intent.id(), pos: liar.propose(liar.intents(vec![(intent, statement_id)])).await?.pos })
}

async fn of_guest(liar: &Liar, app: usize) -> Option<Ask> {
    Some(workload::ready().await.get(app)?.request(clients::beacon(liar.world, liar.seat)?).ask)
}

/// A legacy-mode request of a guest that never called the liar. The liar must not use the signature in its own name.
pub(super) async fn replayed(liar: &Liar, class: KeyClass) -> Option<OwnRequest> {
    let Wanted::Legacy { evidence, spki, signature, .. } = workload::ready().await.first()?.legacy.clone() else { return None };
    let (evidence_hash, key_requests) = (binding::evidence_hash(&evidence), vec![KeyRequest::new(class, Vec::new()).unwrap()]);
    let request = ReleaseRequest { mode: Mode::Legacy, evidence_hash, key_requests, ..of_guest(liar, 0).await?.request };
    Some(OwnRequest {
        ask: Ask { request, sig: [0; 64], session_pos: 0, spki, evidence, possession: None, ticket: None },
        signature: Some(signature),
    })
}
