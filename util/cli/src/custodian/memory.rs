//! A custodian's memory of a cluster: the rows that `t` nodes reported at its last proof.
//!
//! Signatures show that operators were in force once, but not that they still are. Former operators can sign a recovery from a state of
//! their own time, and only somebody who has seen a later state can tell.

use std::path::{Path, PathBuf};

use clap::Args;
use dstack_policy::governance::version;
use dstack_protocol::ClusterId;
use dstack_protocol::governance::Object;
use dstack_protocol::limits::FRAME_BYTES_MAX;
use dstack_protocol::state::State;

use crate::failure::Failure;
use crate::files;
use crate::policy::description;

#[derive(Args)]
pub(super) struct Memory {
    /// File with what this custodian saw at its last proof [default: KEY.CLUSTER.proved]
    #[arg(long)]
    memory: Option<PathBuf>,
}

impl Memory {
    pub(super) fn path(&self, key: &Path, cluster_id: &ClusterId) -> PathBuf {
        self.memory.clone().unwrap_or_else(|| key.with_added_extension(format!("{:.16}.proved", cluster_id.to_string())))
    }
}

/// `None` before the first proof.
pub(super) fn load(path: &Path) -> Result<Option<State>, Failure> {
    if matches!(path.try_exists(), Ok(false)) {
        return Ok(None);
    }
    let state = State::from_bytes(&files::read(path, FRAME_BYTES_MAX)?);
    state.map(Some).map_err(|error| Failure::wrong(format!("{}: {error}", path.display()), "give the file that `custodian prove` wrote"))
}

/// Replaces the file atomically.
pub(super) fn save(path: &Path, state: &State) -> Result<(), Failure> {
    files::replace(path, &state.to_bytes()).map_err(|failure| Failure::unable(failure.what(), "name another file with --memory"))
}

/// Checks that `state` has the roots of `seen`, and undoes none of its decisions about operators, custodians and nodes.
pub(super) fn continues(seen: &State, state: &State) -> Result<(), String> {
    let differs =
        |what: String| Err(format!("the state contradicts this custodian's proof of {}: {what}", description::utc(seen.log_time)));
    let same_roots =
        seen.roots.iter().all(|((generation, root), row)| state.root_key(*generation, *root) == Some(row.public_key.0.as_slice()));
    if seen.genesis != state.genesis || !same_roots {
        return differs("it has other roots".to_owned());
    }
    let progress = |state: &State| (state.lineage.as_ref().map(|lineage| lineage.number), state.resharing.recovering.is_none());
    if progress(state) < progress(seen) {
        return differs("it precedes a recovery that was complete by then".to_owned());
    }
    let (then, now) = (&seen.governance, &state.governance);
    if !now.operator_changes.starts_with(&then.operator_changes) {
        return differs("its operators were replaced".to_owned());
    }
    for (object, known) in then.versions.iter() {
        // A recovery lifts the revocation of a seat, whose machine it must replace.
        let is_lifted = then.revoked.contains(object) && !now.revoked.contains(object) && !matches!(object, Object::Seat(_));
        let is_kept = then.proofs.get(object) == now.proofs.get(object) && !is_lifted;
        if version(now, object) < *known || (version(now, object) == *known && !is_kept) {
            return differs(format!("it lacks a decision about the {}", description::object(object)));
        }
    }
    Ok(())
}
