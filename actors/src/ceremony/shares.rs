//! Installation of this node's share of a root in force.
//!
//! The share comes from this node's finished run or from a sealed file. Pairwise secrets are never sealed: a host could restore old ones
//! and so let an expelled peer continue its attack (ADR 0029).
//!
//! Never: installs a share that does not match the verification key in the log.
//! Source: threshold.md §3 step 5, §5.1, §6.

use dstack_ledger::commands::ceremony::Replay;
use dstack_protocol::genesis::CaAlgorithm;
use dstack_protocol::{ClusterId, NodeIndex, Refusal, RefusalCode, RootTag};
use dstack_threshold::dkg::PublicSharing;
use dstack_threshold::share::{RootShare, ShareId, has_pairwise_setup};
use dstack_threshold::share_file::ShareName;
use tracing::{info, warn};

use super::observation::{Observation, PendingShare};
use super::participation::Participation;
use super::parts::Parts;
use crate::share_holder::Pairs;

/// The name of a share's sealed file.
pub(super) fn name(cluster_id: ClusterId, root: RootTag, id: ShareId) -> ShareName {
    ShareName::share(cluster_id, root, id.generation, id.epoch, id.index)
}

/// Loads the sealed share, if it belongs to `sharing`.
pub(super) fn sealed(parts: &Parts, ca: CaAlgorithm, root: RootTag, id: ShareId, sharing: &PublicSharing) -> Option<RootShare> {
    let secret = parts.files.load(&name(parts.cluster_id, root, id))?;
    match RootShare::new(root, ca, id, sharing, secret) {
        Ok(share) => Some(share),
        Err(error) => {
            // The file is left from an attempt that was aborted after this node's Ready.
            warn!(%error, root = root.name(), "sealed share is not the one of the log");
            None
        }
    }
}

/// Installs a pending share by finishing this node's run or by unsealing the share.
pub(super) fn take(
    parts: &Parts,
    participation: &mut Option<Participation>,
    observation: &Observation,
    root: &PendingShare,
) -> Result<(), Refusal> {
    let own = participation.as_mut().filter(|own| own.attempt == root.attempt);
    let share = if let Some(participant) = own.and_then(|own| own.participants.remove(&root.root)) {
        let internal = |what: String| Refusal::new(RefusalCode::Internal, "a share of the root in force", what);
        let run = root.run.as_ref().and_then(Replay::run).ok_or_else(|| internal("no run".to_owned()))?;
        info!(root = root.root.name(), epoch = root.id.epoch.0, index = root.id.index.0, "share in use");
        participant.finish(&run).map_err(|error| internal(error.to_string()))?
    } else {
        let Some(share) = sealed(parts, observation.ca, root.root, root.id, &root.sharing) else { return Ok(()) };
        info!(root = root.root.name(), epoch = root.id.epoch.0, index = root.id.index.0, "sealed share in use");
        share
    };
    if has_pairwise_setup(root.root, observation.ca) {
        match parts.setups.take(&root.inst) {
            Some(pairs) => parts.shares.install_pairs(pairs),
            None => {
                info!(root = root.root.name(), "this node signs with this root once its pairs with other holders are made anew");
                let members: Vec<NodeIndex> = root.sharing.verification_keys.iter().map(|(index, _)| *index).collect();
                let lost = Pairs::lost(root.root, observation.ca, root.inst, root.id.index, &members);
                let internal = |what: String| Refusal::new(RefusalCode::Internal, "holders of the root in force", what);
                lost.map_err(|error| internal(error.to_string()))?.into_iter().for_each(|pairs| parts.shares.install_pairs(pairs));
            }
        }
    }
    parts.shares.install(share);
    Ok(())
}
