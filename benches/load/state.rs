//! The state machine alone, with more apps than a run of processes can register.
//!
//! The rows of one real app are copied under other ids. Their signatures are then wrong, which none of the measured steps checks.
//!
//! Estimates for 100,000 apps, written before the first run: a checkpoint takes 10 ms, a beacon 20 ms, the encoding 0.3 s and a start 1.5 s.

use std::time::Instant;

use dstack_benches::report::short;
use dstack_ledger::KmsMachine;
use dstack_ledger::commands::env_key;
use dstack_protocol::ceremony::MessageKind;
use dstack_protocol::codec::sha256;
use dstack_protocol::command::Command;
use dstack_protocol::env::EnvPubBody;
use dstack_protocol::governance::Object;
use dstack_protocol::state::{APP_BYTES_FOR_NEW_MAX, AppRow, State};
use dstack_protocol::{AppId, Generation, Wire as _};
use dstack_test_cluster::cluster::{APP, Cluster};
use dstack_test_ledger::driver::Driver as _;

const GENERATION: Generation = Generation(0);
/// Apps that get their first guest between two checkpoints.
const BOOTED: u32 = 1000;

pub(crate) fn run(counts: &[u32]) {
    let (cluster, _shares) = Cluster::with_root(3);
    let attempt = cluster.log.read(env_key::due).remove(0);
    assert_eq!(cluster.log.code(&Command::Env(attempt)), None);
    let (log, combiner) = (&*cluster.log, cluster.log.read(|state| state.env_keys[&(GENERATION, APP)].combiner));
    let body = EnvPubBody { app_id: APP, generation: GENERATION, app_epoch: 0, attempt: 1, envpub: [9; 32], sealed_envpub: [9; 32] };
    assert_eq!(cluster.log.code(&log.message(combiner.0, MessageKind::EnvPub, [0; 32], body.encode())), None);
    let beacon = log.beacon_command(&[cluster.born.0 + 1000; 2]).encode();

    println!("| apps | snapshot | checkpoint | search for env keys | encoding, beside the log | start | beacon |");
    println!("| ---: | ---: | ---: | ---: | ---: | ---: | ---: |");
    for count in counts {
        let mut state = cluster.log.read(State::clone);
        (1..*count).for_each(|number| copy_app(&mut state, number));
        // As on a node, the checkpoint before still shares the pages.
        state.count_app_bytes();
        let _before = state.freeze();
        for number in 0..BOOTED {
            let (app_id, hash) = ids(number % count);
            state.sightings.get_or_default(app_id).insert(hash, state.log_time);
        }
        let (frozen, checkpoint) = timed(|| {
            state.count_app_bytes();
            state.freeze()
        });
        let (_, search) = timed(|| env_key::due(&state));
        let (bytes, encoding) = timed(|| frozen.to_bytes());
        let loaded = if state.app_bytes < APP_BYTES_FOR_NEW_MAX {
            let (mut machine, start) = timed(|| KmsMachine::new(cluster.definition.clone()).reloaded(&bytes).unwrap());
            let (_, took) = timed(|| machine.apply(&beacon));
            assert!(machine.state().unwrap().log_time > state.log_time, "the beacon was refused");
            format!("{start} | {took}")
        } else {
            "above the limit |".to_owned()
        };
        println!("| {count} | {} kB | {checkpoint} | {search} | {encoding} | {loaded} |", bytes.len() / 1000);
    }
}

fn timed<T>(work: impl FnOnce() -> T) -> (T, String) {
    let began = Instant::now();
    (work(), short(began.elapsed()))
}

fn ids(number: u32) -> (AppId, [u8; 32]) {
    let hash = sha256(&[&number.to_be_bytes()]);
    (AppId(*hash.last_chunk().unwrap()), hash)
}

/// Gives the app of this number a copy of all that [`APP`] has, with a policy of its own.
fn copy_app(state: &mut State, number: u32) {
    let ((app_id, policy_hash), governance) = (ids(number), &mut state.governance);
    governance.versions.insert(Object::App(app_id), 1);
    governance.proofs.insert(Object::App(app_id), governance.proofs[&Object::App(APP)].clone());
    state.policies.insert(policy_hash, state.policies[&state.apps[&APP].policy_hash].clone());
    state.apps.insert(app_id, AppRow { policy_hash, adopted: None });
    state.env_keys.insert((GENERATION, app_id), state.env_keys[&(GENERATION, APP)].clone());
}
