//! The statement of this build's format, and the leader's switch to a format that all nodes know.
//!
//! Source: ADR 0058.

use std::sync::Arc;
use std::time::Duration;

use dstack_actors::ports::read;
use dstack_ledger::commands::upgrade;
use dstack_ledger::view;
use dstack_protocol::command::Command;
use dstack_protocol::state::State;
use tracing::info;

use crate::member::Member;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const PATIENCE: Duration = Duration::from_secs(5);

pub(crate) async fn run(member: Arc<Member>) {
    let mut known = None;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let leads = member.log.leads();
        let Ok((format, command)) = read(&*member.log, |state| (state.format, next(&member, state, leads))) else { continue };
        if known.replace(format).is_some_and(|before| before != format) {
            info!(%format, "the cluster has switched to a newer format; older builds can no longer join");
        }
        if let Some(command) = command.filter(|_| member.serving().is_ok()) {
            let _applied_or_due_again = member.log.propose(command, PATIENCE).await;
        }
    }
}

fn next(member: &Member, state: &State, leads: bool) -> Option<Command> {
    let own = state.seats.get(&member.seat).filter(|row| row.node_key == member.node_key.public());
    let index = own.map(|row| row.index).filter(|index| view::node_in_force(state, *index))?;
    let Some(mut support) = upgrade::statement_due(state, index, member.newest_format) else {
        return upgrade::due(state).filter(|_| leads).map(Command::Upgrade);
    };
    support.sig = member.node_key.sign(&support.signed_bytes(member.definition.cluster_id()));
    Some(Command::Support(support))
}
