//! The operator's memory of the cluster: the newest landmark on which `t` attested nodes agreed.
//!
//! After a total loss only this memory can show that a disk is forged, or older than a revocation. Source: ADR 0044.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::io::Write as _;
use std::time::Duration;

use dstack_protocol::Wire as _;
use dstack_protocol::governance::Action;
use dstack_protocol::recovery::Landmark;
use dstack_protocol::rpc::{PATH_LANDMARK, PATH_POLICY};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use serde_json::Value;

use crate::cluster::ClusterFolder;
use crate::failure::Failure;
use crate::files;
use crate::nodes::{Answer, Nodes, PAUSE};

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

/// As [`remember`], but only nodes that have applied `action` count. A lying node and a lagging one could otherwise agree on a landmark
/// from before it.
pub(crate) async fn remember_after(nodes: &Nodes, action: Option<&Action>) {
    let t = nodes.folder.threshold;
    if !nodes.folder.genesis.has_roots() {
        return;
    }
    let fresh = async {
        loop {
            match observe(nodes, action).await {
                None if action.is_some() && nodes.addresses.len() >= usize::from(t) => tokio::time::sleep(PAUSE).await,
                seen => return seen,
            }
        }
    };
    let path = nodes.folder.dir.join(LANDMARK_FILE);
    let reason = match tokio::time::timeout(TIMEOUT, fresh).await.ok().flatten().map(|seen| keep(&nodes.folder, &seen)) {
        Some(Ok(())) => return,
        Some(Err(_)) => format!("{} contradicts the nodes, or cannot be used; `dstack backup pull` says why", path.display()),
        None => format!("fewer than {t} nodes agreed on it; run `dstack cluster status` when they do"),
    };
    let _ = writeln!(std::io::stderr(), "warning: the cluster's head is not remembered for a recovery: {reason}");
}

/// Stores `seen`, unless the memory is as new. Fails if the two contradict each other.
pub(crate) fn keep(folder: &ClusterFolder, seen: &Landmark) -> Result<(), Failure> {
    if is_news(folder, seen)? { files::replace(&folder.dir.join(LANDMARK_FILE), &seen.encode()) } else { Ok(()) }
}

/// The check of [`keep`].
pub(crate) fn is_news(folder: &ClusterFolder, seen: &Landmark) -> Result<bool, Failure> {
    let Some(known) = recall(folder)? else { return Ok(true) };
    if let Some(difference) = contradiction(&known, seen) {
        let hint =
            "the nodes lag or were rolled back; remove the file only if somebody else gave it to you, or you formed the cluster anew";
        return Err(Failure::wrong(format!("{LANDMARK_FILE} names {difference} than the running cluster has"), hint));
    }
    let age = |landmark: &Landmark| (landmark.lineage, landmark.actions, landmark.log_time, landmark.size);
    Ok(age(&known) < age(seen))
}

/// What `known` has that keeps `next` from being its continuation.
pub(crate) fn contradiction(known: &Landmark, next: &Landmark) -> Option<&'static str> {
    match known.lineage.cmp(&next.lineage) {
        Ordering::Less => None,
        Ordering::Greater => Some("a later lineage"),
        Ordering::Equal if known.founders != next.founders => Some("other first nodes"),
        Ordering::Equal => (known.actions > next.actions).then_some("more governance actions"),
    }
}

/// The landmark that `t` seats on as many hosts report, each after it has applied `action`.
pub(crate) async fn observe(nodes: &Nodes, action: Option<&Action>) -> Option<Landmark> {
    let get = async |address: &str, path: &str| {
        let Answer { identity, body } = nodes.get(address, path).await.ok()?;
        Some(((identity.platform_identity().to_vec(), identity.device_id()), body))
    };
    tokio::time::timeout(TIMEOUT, agreed(&nodes.addresses, nodes.folder.threshold, action, get)).await.ok()?
}

/// The platform identity and the host of a node.
type Machine = (Vec<u8>, [u8; 32]);

/// The logs grow all the time, so the earliest head of the agreeing nodes is taken.
async fn agreed(
    addresses: &[String],
    t: u16,
    action: Option<&Action>,
    get: impl AsyncFn(&str, &str) -> Option<(Machine, Vec<u8>)>,
) -> Option<Landmark> {
    let ask = async |address: &str| {
        let Some(action) = action else { return get(address, PATH_LANDMARK).await };
        let (first, body) = get(address, &format!("{PATH_POLICY}/{}", action.object.path_name())).await?;
        serde_json::from_slice::<Value>(&body).ok()?.get("version")?.as_u64().filter(|version| *version > action.base_version)?;
        get(address, PATH_LANDMARK).await.filter(|(second, _)| *second == first)
    };
    let mut answers: FuturesUnordered<_> = addresses.iter().map(|address| ask(address)).collect();
    let (mut seats, mut hosts, mut groups) = (BTreeSet::new(), BTreeSet::new(), BTreeMap::<_, Vec<Landmark>>::new());
    loop {
        let Some(((seat, host), body)) = answers.next().await? else { continue };
        let is_new = seats.insert(seat) && hosts.insert(host);
        let Some(seen) = Landmark::decode(&body).ok().filter(|_| is_new) else { continue };
        let group = groups.entry((seen.lineage, seen.founders, seen.actions)).or_default();
        group.push(seen);
        if group.len() >= usize::from(t) {
            return group.iter().copied().min_by_key(|landmark| (landmark.log_time, landmark.size));
        }
    }
}

#[cfg(test)]
mod tests {
    use dstack_protocol::governance::{ActionKind, Object};
    use dstack_protocol::{ClusterId, UnixMillis};
    use futures::FutureExt as _;

    use super::*;

    /// The machine that answers at an address, with its version of the object; then the same, with its number of actions.
    type Replies = [(u8, u64); 2];

    fn actions_after_a_revocation(nodes: [Replies; 3]) -> Option<u64> {
        let (cluster_id, time) = (ClusterId([0; 32]), UnixMillis(0));
        let action =
            Action { cluster_id, kind: ActionKind::Revoke, object: Object::Delegation, base_version: 0, body: vec![], not_after: time };
        let get = async |address: &str, path: &str| {
            let (machine, number) = nodes[address.parse::<usize>().unwrap()][usize::from(path == PATH_LANDMARK)];
            let body = match path {
                PATH_LANDMARK => {
                    Landmark { lineage: 0, founders: [1; 32], actions: number, size: 9, log_root: [2; 32], log_time: time }.encode()
                }
                _ => format!(r#"{{"version":{number}}}"#).into_bytes(),
            };
            Some(((vec![machine], [machine; 32]), body))
        };
        agreed(&["0", "1", "2"].map(String::from), 2, Some(&action), get).now_or_never().unwrap().map(|seen| seen.actions)
    }

    #[test]
    fn a_liar_and_a_lagging_node_cannot_keep_a_revocation_out_of_the_memory() {
        let (liar, lagging, current) = ([(1, 1), (1, 4)], [(2, 0), (2, 4)], [(3, 1), (3, 5)]);
        assert_eq!(actions_after_a_revocation([liar, [(2, 1), (2, 5)], current]), Some(5));
        assert_eq!(actions_after_a_revocation([liar, lagging, current]), None);
        assert_eq!(actions_after_a_revocation([liar, [current[0], lagging[1]], current]), None, "an address leads to two nodes in turn");
        assert_eq!(actions_after_a_revocation([liar, liar, current]), None);
    }
}
