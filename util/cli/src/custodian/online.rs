//! Requests to the nodes about backup and recovery. No single node is trusted with either.

use std::time::Duration;

use dstack_protocol::ceremony::Message;
use dstack_protocol::rpc::PATH_CUSTODIAN;
use dstack_protocol::state::State;
use dstack_protocol::{RefusalCode, Wire as _};

use crate::failure::Failure;
use crate::nodes::{COMMAND_TIMEOUT, CallError, Nodes};

/// The rows of [`dstack_ledger::custodian::extract`], once enough nodes report the same.
pub(crate) async fn extract(nodes: &Nodes, timeout: Duration) -> Result<State, CallError> {
    nodes.agreed(PATH_CUSTODIAN, timeout, |body| State::from_bytes(body).ok().filter(|state| state.genesis == nodes.folder.genesis)).await
}

/// Submits a custodian's message. Returns `false` if it adds nothing to the log.
pub(crate) async fn submit(nodes: &Nodes, message: &Message) -> Result<bool, Failure> {
    // The message may end its attempt, or have its package replaced, before the next node is asked.
    let taken = [RefusalCode::UnknownInstance];
    nodes.submit_to_quorum(PATH_CUSTODIAN, &message.encode(), Some(RefusalCode::Duplicate), &taken, COMMAND_TIMEOUT).await
}
