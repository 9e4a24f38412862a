//! Attacks of one member that has real keys and a real share.
//!
//! The liar runs the shipped code. An attack alters its messages or sends further ones in its name. Seeds draw the attacks that suit their
//! plan, and each attack is also a story. A prefix such as `k1` is that of the attack's tests in docs/security.md.

mod commands;
mod consensus;
mod dealer;
mod forks;
mod liar;
mod releases;
mod resharing;
mod roster;
mod signatures;
mod snapshots;

use dstack_protocol::{RootTag, Seat};
use tokio::task::spawn_local;

pub(crate) use self::liar::dismiss;
use self::liar::{Class, attempt, story};
use crate::faults::Script;
use crate::plan::Plan;
use crate::random::{between, chance, shuffled};
use crate::world::World;

pub(crate) struct Attack {
    pub(crate) name: &'static str,
    /// The plan of its story. A drawn plan needs at least its machines, roots and timelock.
    pub(crate) plan: Plan,
    pub(crate) story: Script,
    class: Class,
    script: Script,
}

macro_rules! attacks {
    ($($module:ident :: $script:ident: $class:ident, $plan:expr;)*) => {
        &[$(Attack {
            name: stringify!($script),
            plan: Plan { liar: Some(Seat(3)), ..$plan },
            story: |world| Box::pin(story(world, stringify!($script), Class::$class, $module::$script)),
            class: Class::$class,
            script: |world| Box::pin(async move {
                attempt(world, stringify!($script), Class::$class, $module::$script).await;
            }),
        }),*]
    };
}

/// With fewer nodes, no honest one may lose its disk beside a liar.
const FIVE: Plan = Plan { nodes: 5, ..Plan::RAFT };
const FIVE_HOLDERS: Plan = Plan { nodes: 5, ..Plan::CLUSTER };
const WITH_RESERVE: Plan = Plan { reserve: 1, ..Plan::CLUSTER };
const WITH_CA: Plan = Plan { roots: &[RootTag::Prf, RootTag::Ca], ..Plan::RAFT };

pub(crate) const ALL: &[Attack] = attacks![
    snapshots::k1_snapshot_of_a_follower: Futile, Plan::RAFT;
    snapshots::k1_snapshot_of_a_leader: Futile, Plan::RAFT;
    snapshots::repeated_signatures: Futile, Plan::RAFT;
    consensus::k3_unelected_append: Futile, Plan::RAFT;
    consensus::k3_contradicting_append: Disruptive, Plan::RAFT;
    consensus::append_in_another_name: Futile, Plan::RAFT;
    consensus::m10_high_positions: Disruptive, FIVE;
    consensus::m10_high_terms_in_requests: Disruptive, Plan::RAFT;
    consensus::m10_high_terms_in_responses: Disruptive, Plan::RAFT;
    consensus::selective_silence: Disruptive, Plan::RAFT;
    forks::equivocation: Forking, Plan::RAFT;
    forks::false_switch: Forking, Plan::CLUSTER;
    forks::mutated_requests: Forking, Plan::RAFT;
    forks::mutated_responses: Forking, Plan::RAFT;
    commands::s6_revoked_seat: Disruptive, Plan::CLUSTER;
    commands::s7_false_clock: Futile, Plan::RAFT;
    commands::s7_own_beacons: Futile, Plan::RAFT;
    commands::m10_admit_of_the_last_incarnation: Disruptive, FIVE;
    commands::m11_intents_above_the_rate: Futile, Plan::CLUSTER;
    commands::repeated_vouches: Futile, Plan::RAFT;
    commands::early_activation: Futile, Plan { timelock_s: 1, ..Plan::RAFT };
    releases::wrong_partials: Futile, Plan::CLUSTER;
    releases::partial_without_an_intent: Futile, Plan::CLUSTER;
    releases::partial_after_a_revocation: Futile, Plan::CLUSTER;
    releases::k1_env_key_without_an_attempt: Futile, Plan::CLUSTER;
    releases::s5_replay_in_legacy_mode: Futile, Plan::CLUSTER;
    releases::s5_replay_in_client_mode: Futile, Plan::CLUSTER;
    signatures::s4_own_key_as_app_ca: Futile, WITH_CA;
    signatures::s8_hosts_of_another_seat: Futile, WITH_CA;
    signatures::s8_server_key_without_evidence: Futile, WITH_CA;
    signatures::g5_runs_in_other_names: Disruptive, Plan { roots: &RootTag::ALL, ..Plan::RAFT };
    dealer::higher_threshold: Forming, Plan::CLUSTER;
    resharing::wrong_constant: Futile, FIVE_HOLDERS;
    resharing::wrong_sub_shares: Futile, FIVE_HOLDERS;
    resharing::false_complaint: Futile, FIVE_HOLDERS;
    resharing::silent_dealer: Futile, FIVE_HOLDERS;
    resharing::join_with_bad_evidence: Futile, FIVE_HOLDERS;
    resharing::withheld_live: Futile, FIVE_HOLDERS;
    resharing::follower_opens_and_aborts: Futile, Plan::CLUSTER;
    roster::configuration_of_accomplices: Futile, WITH_RESERVE;
    roster::retirement_of_a_live_seat: Futile, WITH_RESERVE;
];

/// Replaces most of a run's kinds of fault with attacks.
pub(crate) fn draw(world: World, kinds: &mut Vec<Script>) {
    let plan = &world.plan;
    let suits = |need: &Plan| {
        need.nodes <= plan.nodes
            && need.reserve <= plan.reserve
            && need.roots.len() <= plan.roots.len()
            && need.timelock_s <= plan.timelock_s
    };
    let of =
        |class| shuffled(ALL.iter().filter(|attack| attack.class == class && suits(&attack.plan)).map(|attack| attack.script).collect());
    for script in of(Class::Forming).into_iter().filter(|_| chance(25)) {
        spawn_local(script(world));
    }
    // The rules that outlast a fork need every leaf of every branch, which crashes and snapshots would hide.
    if plan.log_kept_entries == Plan::RAFT.log_kept_entries && chance(60) {
        *kinds = of(Class::Forking);
        kinds.truncate(between(1, 3) as usize);
        return;
    }
    kinds.truncate(between(1, 4) as usize);
    kinds.extend(of(Class::Futile).into_iter().take(4));
    kinds.extend(of(Class::Disruptive).into_iter().take(between(0, 2) as usize));
}
