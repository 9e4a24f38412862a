//! Attempts to obtain a signature of a root without a right to it, and to keep others from signing.

use dstack_actors::signing::wire::{RoundMessage, RunAsk};
use dstack_protocol::command::Command;
use dstack_protocol::limits::SIGN_RUNS_OF_ONE_MAX;
use dstack_protocol::release::KeyClass;
use dstack_protocol::rpc::{PATH_PEER_SIGN_COMMIT, PATH_PEER_SIGN_ROUND};
use dstack_protocol::sign::{Basis, ServerForm, ServerRequest, SignAsk, SignObject};
use dstack_protocol::{Epoch, Generation, NodeIndex, RefusalCode, Wire as _};
use dstack_threshold::group::{Group as _, NistP256};

use super::liar::{Liar, is_refusal};
use super::releases::{record, replayed};
use crate::clients::APPS;
use crate::executor::until;
use crate::faults::lose;
use crate::node::Node;
use crate::random::{self, between, pick};
use crate::wire::Route;

const GENERATION: Generation = Generation(0);

/// The liar records an intent that no holder served, and presents its own key as the result.
pub(super) async fn s4_own_key_as_app_ca(liar: &Liar) -> Option<()> {
    let ask = replayed(liar, KeyClass::P256).await?.ask;
    let (basis, victim) = (Basis::Release { intent_id: record(liar, &ask).await?.intent_id }, liar.victim()?);
    let run =
        open_run(liar, &victim, SignObject::AppCa { generation: GENERATION, app_id: APPS[0], app_epoch: 0, public_key: own_key() }, basis)
            .await?;
    for (claim, expected) in [(Vec::new(), RefusalCode::SignBasis), (ask.encode(), RefusalCode::PossessionUnproven)] {
        liar.must_refuse(&liar.post(&victim, PATH_PEER_SIGN_COMMIT, RunAsk { claim, ..run.clone() }.encode()).await, expected.text());
    }
    Some(())
}

pub(super) async fn s8_hosts_of_another_seat(liar: &Liar) -> Option<()> {
    for host in [format!("kms-{}.test", pick(&liar.world.honest())), "test".to_owned()] {
        let object = server(liar, host, Vec::new());
        liar.must_reject(request(liar, object, Basis::State)?, RefusalCode::HostNotGranted).await?;
    }
    Some(())
}

/// The liar requests a server certificate for its own host, with genuine evidence that does not cover the key.
pub(super) async fn s8_server_key_without_evidence(liar: &Liar) -> Option<()> {
    let (host, victim) = (liar.read(|state| state.hosts_of(liar.seat).pop_first())?, liar.victim()?);
    let object = server(liar, host, liar.node.member.evidence.evidence([0; 64]).unwrap());
    let run = open_run(liar, &victim, object, Basis::State).await?;
    liar.must_refuse(&liar.post(&victim, PATH_PEER_SIGN_COMMIT, run.encode()).await, RefusalCode::EvidenceInvalid.text());
    Some(())
}

/// The liar begins ECDSA runs in the names of all coordinators and abandons them. They must count against its own quota.
pub(super) async fn g5_runs_in_other_names(liar: &Liar) -> Option<()> {
    let published = || liar.read(|state| Some((state.env_key(GENERATION, &APPS[0]).ok()?, state.log_time.0 / 1000)));
    let ((envpub, timestamp_s), victim) = (until(5000, published).await?, liar.victim()?);
    let run = open_run(liar, &victim, SignObject::EnvKeyAt { generation: GENERATION, app_id: APPS[0], envpub, timestamp_s }, Basis::State)
        .await?;
    let seat = liar.seat;
    let _deaf = lose(liar.world, move |request| request.to == seat && request.route == Route::Peer(PATH_PEER_SIGN_ROUND));
    for count in 0..3 * SIGN_RUNS_OF_ONE_MAX as u32 {
        let round = RoundMessage { run: RunAsk { attempt: (1 + count % 3) << 16 | count, ..run.clone() }, message: vec![0; 40] };
        liar.hit_if(is_refusal(&liar.post(&victim, PATH_PEER_SIGN_ROUND, round.encode()).await, RefusalCode::Overloaded.text()));
    }
    liar.breach_if(victim.actors.signing.running() > 2 * SIGN_RUNS_OF_ONE_MAX, "the liar's runs fill the quotas of other nodes");
    Some(())
}

/// Records a request for a signature, and describes a run of the liar in which `victim` signs.
async fn open_run(liar: &Liar, victim: &Node, object: SignObject, basis: Basis) -> Option<RunAsk> {
    let (key, chosen) = (object.key(), [liar.seat, victim.process.seat]);
    let ask_pos = liar.propose(request(liar, object, basis)?).await.filter(|outcome| outcome.code == 0)?.pos;
    let seats = chosen.into_iter().chain(liar.world.others(&chosen)).take(liar.world.plan.threshold().into());
    let mut signers: Vec<NodeIndex> = seats.map(|seat| NodeIndex(seat.0)).collect();
    signers.sort();
    let attempt = u32::from(liar.index.0) << 16 | between(0, 0xffff) as u32;
    Some(RunAsk { key, ask_pos, epoch: Epoch(1), attempt, signers, claim: Vec::new() })
}

fn request(liar: &Liar, object: SignObject, basis: Basis) -> Option<Command> {
    let mut ask = SignAsk { author: liar.index, beacon_pos: liar.read(|state| state.latest_beacon)?, object, basis, sig: [0; 64] };
    ask.sig = liar.sign(&ask.signed_bytes(&liar.cluster_id));
    Some(Command::Sign(ask))
}

fn server(liar: &Liar, host: String, evidence: Vec<u8>) -> SignObject {
    let request = ServerRequest { index: liar.index, form: pick(&ServerForm::ALL), public_key: own_key(), hosts: vec![host], evidence };
    SignObject::Server { generation: GENERATION, request }
}

fn own_key() -> [u8; 33] {
    NistP256::encode(&NistP256::mul_base(&NistP256::scalar_from_uniform(&random::bytes())))
}
