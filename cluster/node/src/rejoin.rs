//! Return of a node whose log is not the cluster's: it sets its records aside, keeps its keys and shares, and joins anew.
//!
//! Owns: whose request counts, setting the records aside. Never: deletes them; never lets a node go whose log nobody contradicts.
//! Source: architecture.md §2 "Leaders and forks".

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use anyhow::Context as _;
use axum::body::Bytes;
use axum::extract::State;
use dstack_actors::ports::read;
use dstack_protocol::rejoin::{Rejoin, fork_hash};
use dstack_protocol::{Refusal, RefusalCode, Wire as _};
use dstack_threshold::node_key::verify;
use tokio::sync::Notify;
use tracing::info;

use crate::responses::{Answer, Encoded};
use crate::services::Services;

/// What belongs to one history of the log.
const OF_THE_LOG: [&str; 4] = ["raft", "audit", "certificates", "FORK.txt"];

/// An operator's request, awaited for as long as the node has its log.
#[derive(Debug, Default)]
pub(crate) struct Rejoining {
    operators: OnceLock<BTreeSet<[u8; 32]>>,
    requested: Notify,
}

impl Rejoining {
    /// Keeps the operators in force, before the state is closed by a fork.
    pub(crate) fn keep_operators(&self, operators: BTreeSet<[u8; 32]>) {
        self.operators.get_or_init(|| operators);
    }

    /// Waits for a request.
    pub(crate) async fn requested(&self) {
        self.requested.notified().await;
    }
}

/// What contradicts this node's log: a certificate, which proves a fork, or a leader. A leader alone proves nothing; an operator who asks the
/// other nodes can tell.
pub(crate) fn contradiction(services: &Services) -> Option<String> {
    let fork = services.heads.watch_fork().borrow().clone();
    fork.or_else(|| services.raft.status().contradicted.map(|contradiction| contradiction.to_string()))
}

/// Takes an operator's request.
pub(crate) async fn request(State(services): State<Arc<Services>>, body: Bytes) -> Answer {
    let request = Rejoin::decode(&body)?;
    let Some(fork) = contradiction(&services) else {
        return Err(Refusal::new(RefusalCode::NotReady, "a node whose log somebody contradicts", "one whose log nobody does").into());
    };
    let operators = match services.rejoining.operators.get() {
        Some(operators) => operators.clone(),
        None => read(&*services.log, |state| state.governance.operators.keys.clone())?,
    };
    if request.seat != services.seat || request.fork_hash != fork_hash(&fork) {
        return Err(Refusal::new(RefusalCode::StaleVersion, "this node's seat and fork", "another seat or fork").into());
    }
    let signed = Rejoin::signed_bytes(services.definition.cluster_id(), request.seat, &request.fork_hash);
    if !operators.contains(&request.operator) || !verify(&request.operator, &signed, &request.sig) {
        return Err(Refusal::new(RefusalCode::BadApproval, "a signature by an operator in force", hex::encode(request.operator)).into());
    }
    info!(operator = hex::encode(request.operator), "an operator asks this node to join anew");
    services.rejoining.requested.notify_one();
    Ok(Encoded(Vec::new()))
}

/// Moves what belongs to one history of the log into a folder of its own, and says where; `None` where there was nothing.
///
/// # Errors
/// Something cannot be moved: the node must not start on it.
pub(crate) fn set_aside(data_dir: &Path) -> anyhow::Result<Option<PathBuf>> {
    let there: Vec<&str> = OF_THE_LOG.into_iter().filter(|name| data_dir.join(name).exists()).collect();
    if there.is_empty() {
        return Ok(None);
    }
    let free = (1u32..).map(|number| data_dir.join(format!("aside-{number}"))).find(|path| !path.exists());
    let aside = free.context("no name is left for the records")?;
    std::fs::create_dir(&aside).with_context(|| format!("cannot create {}", aside.display()))?;
    for name in there {
        let from = data_dir.join(name);
        std::fs::rename(&from, aside.join(name)).with_context(|| format!("cannot move {}", from.display()))?;
    }
    Ok(Some(aside))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_belongs_to_the_log_is_set_aside() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["raft/store", "audit/1", "certificates/9.cert", "shares/prf", "node-key.sealed", "standing"] {
            let path = dir.path().join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, name).unwrap();
        }
        let first = set_aside(dir.path()).unwrap().unwrap();
        assert!(first.join("raft/store").exists() && first.join("certificates/9.cert").exists());
        let mut left: Vec<_> =
            std::fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        left.sort();
        assert_eq!(left, ["aside-1", "node-key.sealed", "shares", "standing"]);
        assert_eq!(set_aside(dir.path()).unwrap(), None);
        std::fs::write(dir.path().join("FORK.txt"), "again").unwrap();
        assert_ne!(set_aside(dir.path()).unwrap().unwrap(), first, "a second fork does not write over the first");
    }
}
