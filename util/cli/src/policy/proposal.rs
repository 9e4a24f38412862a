//! Retrieval and verification of a proposed action.
//!
//! An action's id is the hash of its content, so one untrusted source suffices: a node cannot substitute another action.

use dstack_protocol::Wire;
use dstack_protocol::governance::{Action, Entry};
use dstack_protocol::rpc::PATH_ACTION;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;

use super::description;
use crate::failure::Failure;
use crate::nodes::{Nodes, PAUSE};

/// A proposed action whose content hashes to the requested id.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Proposal {
    pub(super) action: Action,
}

impl Proposal {
    /// Checks the id. `from` names the node or file for error messages.
    pub(super) fn new(id: &[u8; 16], action: Action, from: &str) -> Result<Self, Failure> {
        if action.id() != *id {
            let what = format!("{from} gave another action than {}: {}", hex::encode(id), description::headline(&action));
            return Err(Failure::wrong(what, "do not sign it; find out who put it there"));
        }
        Ok(Self { action })
    }

    fn read(id: &[u8; 16], body: &[u8], from: &str) -> Result<Self, Failure> {
        match Entry::decode(body) {
            Ok(Entry::Propose { action, .. }) => Self::new(id, action, from),
            Ok(_) => Err(Failure::wrong(format!("{from} gave no proposal"), "ask another node with --node")),
            Err(error) => Err(Failure::wrong(format!("{from}: {error}"), "ask another node with --node")),
        }
    }
}

/// Number of rounds over all nodes. A follower may not have applied the proposal yet.
const ROUNDS: usize = 10;

/// Asks all nodes at once for a pending action, and takes it from the first that returns it.
pub(super) async fn fetch(nodes: &Nodes, id: &[u8; 16]) -> Result<Proposal, Failure> {
    let mut last = None;
    for _ in 0..ROUNDS {
        let mut answers: FuturesUnordered<_> = nodes.addresses.iter().map(|address| ask(nodes, address, id)).collect();
        while let Some(answer) = answers.next().await {
            match answer {
                Ok(found) => return Ok(found),
                Err(failure) => last = Some(failure),
            }
        }
        tokio::time::sleep(PAUSE).await;
    }
    Err(last.unwrap_or_else(|| Failure::usage("no node is named", "name nodes with --node")))
}

async fn ask(nodes: &Nodes, address: &str, id: &[u8; 16]) -> Result<Proposal, Failure> {
    let answer = nodes.get(address, &format!("{PATH_ACTION}/{}", hex::encode(id))).await.map_err(|error| error.failure())?;
    Proposal::read(id, &answer.body, address)
}

#[cfg(test)]
mod tests {
    use dstack_protocol::governance::{ActionKind, Object, OperatorsBody};
    use dstack_protocol::{AppId, ClusterId, Seat, UnixMillis};

    use super::*;

    fn action(kind: ActionKind, object: Object, body: Vec<u8>) -> Action {
        Action { cluster_id: ClusterId([1; 32]), kind, object, base_version: 0, body, not_after: UnixMillis(1_767_225_600_000) }
    }

    fn refused(id: &[u8; 16], entry: &Entry) -> String {
        let mut report = Vec::new();
        Proposal::read(id, &entry.encode(), "node-1:7000").unwrap_err().report(&mut report).unwrap();
        String::from_utf8(report).unwrap()
    }

    #[test]
    fn g4_a_node_cannot_show_another_action_under_an_id() {
        let meant = action(ActionKind::Revoke, Object::App(AppId([3; 20])), vec![]);
        let proposal = |action: &Action| Entry::Propose { action: action.clone(), approvals: vec![] };
        assert_eq!(Proposal::read(&meant.id(), &proposal(&meant).encode(), "a").unwrap().action, meant);
        let takeover = OperatorsBody { k: 1, r: 1, operators: vec![[7; 32]] };
        let mut later = meant.clone();
        later.not_after.0 += 1;
        let mut elsewhere = meant.clone();
        elsewhere.cluster_id = ClusterId([2; 32]);
        for (other, named) in [
            (action(ActionKind::SetOperators, Object::Operators, takeover.encode()), "operators"),
            (action(ActionKind::Revoke, Object::Seat(Seat(1)), vec![]), "seat 1"),
            (later, "app 0303"),
            (elsewhere, "app 0303"),
        ] {
            let reported = refused(&meant.id(), &proposal(&other));
            assert!(reported.contains("node-1:7000 gave another action than") && reported.contains(named), "{reported}");
        }
        assert!(refused(&meant.id(), &Entry::Approve { action_id: meant.id(), approvals: vec![] }).contains("no proposal"));
    }
}
