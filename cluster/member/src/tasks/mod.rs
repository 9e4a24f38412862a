//! Background duties of a member, one file for each.

mod admission;
pub(crate) mod beacons;
mod checkpoints;
mod effects;
mod env_attempts;
pub(crate) mod env_combiner;
mod exports;
mod fork_detection;
mod head_sync;
mod leader_placement;
mod leader_watchdog;
pub mod reachability;
pub(crate) mod reconfiguration;
pub(crate) mod renewal;
pub(crate) mod roster_sync;
pub(crate) mod timelocks;
mod upgrade;

use std::sync::Arc;

use dstack_actors::ports::Later;
use tokio::task::JoinSet;

use crate::member::Member;
use crate::observer::Effects;

/// Starts every duty but those of [`crate::Actors`]. They end when the set is dropped.
///
/// The member asks for its seat only after `permit` has completed.
#[must_use]
pub fn spawn(member: &Arc<Member>, effects: Effects, permit: Later<()>) -> JoinSet<()> {
    let _runtime = member.runtime.enter();
    let mut tasks = JoinSet::new();
    tasks.spawn(Arc::clone(&member.reachability).run());
    tasks.spawn(admission::Admission { member: Arc::clone(member) }.run(permit));
    tasks.spawn(Arc::clone(&member.beacons).run());
    tasks.spawn(Arc::clone(&member.timelocks).run());
    tasks.spawn(leader_placement::run(Arc::clone(member)));
    tasks.spawn(leader_watchdog::run(Arc::clone(member)));
    tasks.spawn(checkpoints::run(member.raft.clone(), Arc::clone(&member.log), member.checkpoint_every_entries));
    tasks.spawn(env_attempts::run(Arc::clone(&member.log)));
    tasks.spawn(effects::run(Arc::clone(member), effects));
    tasks.spawn(exports::run(Arc::clone(member)));
    tasks.spawn(head_sync::run(Arc::clone(member)));
    tasks.spawn(roster_sync::follow_state(Arc::clone(member)));
    tasks.spawn(roster_sync::ask_peers(Arc::clone(member)));
    tasks.spawn(reconfiguration::run(Arc::clone(member)));
    tasks.spawn(renewal::follow(Arc::clone(member)));
    tasks.spawn(renewal::run(Arc::clone(member)));
    tasks.spawn(upgrade::run(Arc::clone(member)));
    tasks.spawn(fork_detection::run(Arc::clone(member)));
    tasks
}
