//! The revocations that this operator saw applied.
//!
//! The landmark only counts actions. Nodes that a host kept in a past state can reach any count with revocations of invented apps, and then
//! export a state that lacks a real one. So the genesis folder keeps each revocation itself. Source: ADR 0081.

use dstack_protocol::Wire as _;
use dstack_protocol::governance::{Action, ActionKind, Object};
use dstack_protocol::state::State;

use crate::cluster::ClusterFolder;
use crate::failure::Failure;
use crate::files;

/// The directory of the genesis folder that has a file for each action.
const DIRECTORY: &str = "revocations";

/// Keeps `action` if it is a revocation that a recovery must not undo. That of a seat is none, because a recovery numbers the seats anew.
pub(crate) fn keep(folder: &ClusterFolder, action: &Action) -> Result<(), Failure> {
    if action.kind != ActionKind::Revoke || matches!(action.object, Object::Seat(_)) {
        return Ok(());
    }
    let directory = folder.dir.join(DIRECTORY);
    files::make_folder(&directory)?;
    files::replace(&directory.join(format!("{}.bin", hex::encode(action.id()))), &action.encode())
}

/// The kept revocations that `state` neither has nor has replaced by a later signed `Revoke` or `Unrevoke`.
pub(crate) fn missing_in(folder: &ClusterFolder, state: &State) -> Result<Vec<Action>, Failure> {
    let directory = folder.dir.join(DIRECTORY);
    let entries: Vec<_> = match std::fs::read_dir(&directory).and_then(Iterator::collect) {
        Ok(entries) => entries,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Vec::new(),
        Err(error) => return Err(Failure::unable(format!("cannot read {}: {error}", directory.display()), "check its permissions")),
    };
    let mut missing = Vec::new();
    for path in entries.iter().map(std::fs::DirEntry::path).filter(|path| path.extension().is_some_and(|extension| extension == "bin")) {
        let damaged = |error| Failure::wrong(format!("{}: {error}", path.display()), "replace it with another operator's copy");
        let seen = Action::decode(&files::read(&path, Action::BYTES_MAX)?).map_err(damaged)?;
        let last = state.governance.revocations.get(&seen.object);
        if seen.cluster_id == folder.cluster_id && last.is_none_or(|last| last.action.base_version < seen.base_version) {
            missing.push(seen);
        }
    }
    Ok(missing)
}
