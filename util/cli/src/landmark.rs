//! The operator's memory of the cluster: the newest landmark on which `t` attested nodes agreed.
//!
//! After a total loss only this memory can show that a disk is forged, or older than a revocation. Source: ADR 0044.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write as _;
use std::time::Duration;

use dstack_protocol::Wire as _;
use dstack_protocol::recovery::Landmark;
use dstack_protocol::rpc::PATH_LANDMARK;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;

use crate::cluster::ClusterFolder;
use crate::failure::Failure;
use crate::files;
use crate::nodes::{Nodes, PAUSE};

/// Name of the memory in the genesis folder.
pub(crate) const LANDMARK_FILE: &str = "head.bin";
const TIMEOUT: Duration = Duration::from_secs(5);

/// The remembered landmark, if there is one.
pub(crate) fn recall(folder: &ClusterFolder) -> Result<Option<Landmark>, Failure> {
    let path = folder.dir.join(LANDMARK_FILE);
    if !path.exists() {
        return Ok(None);
    }
    let damaged = |error| Failure::wrong(format!("{}: {error}", path.display()), "replace it with another operator's copy, or remove it");
    Landmark::decode(&files::read(&path, Landmark::BYTES_MAX)?).map(Some).map_err(damaged)
}

/// Brings the memory up to date, if enough nodes answer. A failure is reported, but does not fail the command that called this.
pub(crate) async fn remember(nodes: &Nodes) {
    remember_after(nodes, None).await;
}

/// As [`remember`], after an action that `before` lacks. A lying node and a lagging one could otherwise agree on the old landmark.
pub(crate) async fn remember_after(nodes: &Nodes, before: Option<Landmark>) {
    let fresh = async {
        loop {
            match observe(nodes).await {
                Some(seen) if before.is_some_and(|before| seen.actions <= before.actions) => tokio::time::sleep(PAUSE).await,
                seen => return seen,
            }
        }
    };
    let kept = tokio::time::timeout(TIMEOUT, fresh).await.ok().flatten().map(|seen| keep(&nodes.folder, &seen));
    let reason = match kept {
        Some(Ok(())) => return,
        Some(Err(_)) => format!("{} is damaged, names other nodes, or cannot be written", nodes.folder.dir.join(LANDMARK_FILE).display()),
        None => format!("fewer than {} nodes agreed on it; run `dstack cluster status` when they do", nodes.folder.genesis.t),
    };
    if nodes.folder.genesis.has_roots() {
        let _ = writeln!(std::io::stderr(), "warning: the cluster's head is not remembered for a recovery: {reason}");
    }
}

/// Stores `seen`, unless the memory is newer.
pub(crate) fn keep(folder: &ClusterFolder, seen: &Landmark) -> Result<(), Failure> {
    let age = |landmark: &Landmark| (landmark.lineage, landmark.actions, landmark.log_time, landmark.size);
    let known = recall(folder)?;
    if known.is_some_and(|known| known.lineage == seen.lineage && known.founders != seen.founders) {
        let what = format!("{LANDMARK_FILE} names other first nodes than the running cluster has");
        return Err(Failure::wrong(what, "remove it if somebody else gave you this folder, or if the cluster was formed anew"));
    }
    if known.is_some_and(|known| age(&known) >= age(seen)) {
        return Ok(());
    }
    files::replace_atomically(&folder.dir.join(LANDMARK_FILE), &seen.encode())
}

/// The landmark that `t` seats on as many hosts report. Their logs grow all the time, so the earliest of their heads is taken.
pub(crate) async fn observe(nodes: &Nodes) -> Option<Landmark> {
    let mut answers: FuturesUnordered<_> = nodes.addresses.iter().map(|address| nodes.get(address, PATH_LANDMARK)).collect();
    let (mut seats, mut hosts, mut groups) = (BTreeSet::new(), BTreeSet::new(), BTreeMap::<_, Vec<Landmark>>::new());
    let until = tokio::time::Instant::now() + TIMEOUT;
    loop {
        let Ok(answer) = tokio::time::timeout_at(until, answers.next()).await.ok()?? else { continue };
        let is_new = seats.insert(answer.identity.platform_identity().to_vec()) && hosts.insert(answer.identity.device_id());
        let Some(seen) = Landmark::decode(&answer.body).ok().filter(|_| is_new) else { continue };
        let group = groups.entry((seen.lineage, seen.founders, seen.actions)).or_default();
        group.push(seen);
        if group.len() >= usize::from(nodes.folder.genesis.t) {
            return group.iter().copied().min_by_key(|landmark| (landmark.log_time, landmark.size));
        }
    }
}
