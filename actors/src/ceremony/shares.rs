//! Storage, installation and erasure of this node's shares, as the state demands.
//!
//! Pairwise secrets are never sealed: a host could restore old ones and so let an expelled peer continue its attack (ADR 0029).
//!
//! Never: installs a share that does not match the verification key in the log; erases one before a later epoch is finalized.
//! Source: threshold.md §3 step 5, §4, §5.1, §6.

use std::collections::BTreeMap;

use dstack_protocol::ceremony::MessageKind;
use dstack_protocol::genesis::CaAlgorithm;
use dstack_protocol::state::RootRow;
use dstack_protocol::{Epoch, Generation, NodeIndex, Refusal, RefusalCode, RootTag};
use dstack_secret::{Locked, Secret};
use dstack_threshold::dkg::PublicSharing;
use dstack_threshold::share::{RootShare, ShareId};
use dstack_threshold::share_file::ShareName;
use tracing::{error, info, warn};

use super::observation::Observation;
use super::outbox::Outbox;
use super::parts::Parts;

#[derive(Default)]
pub(super) struct Shares {
    /// The transcript of each root's installed sharing.
    installed: BTreeMap<(Generation, RootTag), [u8; 32]>,
    /// This task has erased all shares before this epoch.
    erased_before: Epoch,
}

impl Shares {
    /// Installs the shares of the active epoch, erases those that are no longer needed, and reports both.
    pub(super) fn follow(&mut self, parts: &Parts, seen: &Observation, outbox: &mut Outbox) -> Result<(), Refusal> {
        let own = seen.index.zip(seen.roots.values().next());
        let is_unusable = |name| !seen.is_trusted || !seen.roots.contains_key(&name);
        if self.installed.keys().any(|name| is_unusable(*name)) {
            parts.shares.retire(|generation, root| is_unusable((generation, root)));
            self.installed.retain(|name, _| !is_unusable(*name));
        }
        if let Some((index, first)) = own.filter(|_| seen.is_trusted) {
            let mut has_all = true;
            for ((generation, root), row) in &seen.roots {
                has_all &= self.install(parts, seen.ca, *root, ShareId { index, generation: *generation, epoch: row.epoch }, row)?;
            }
            if let Some(body) = seen.live_due.clone().filter(|_| has_all) {
                outbox.post(parts, MessageKind::Live, index, first.inst, body);
            }
            if !has_all && seen.may_report_loss && outbox.post(parts, MessageKind::Unready, index, first.inst, Vec::new()) {
                warn!(epoch = first.epoch.0, "this node has no valid share of the active epoch, and asks for a repair");
            }
        }
        if let Some(permit) = seen.erasure.filter(|permit| permit.epoch() > self.erased_before.max(Epoch(1))) {
            parts.shares.erase(permit);
            let erased = parts.files.erase(&|generation, epoch| epoch < permit.epoch() || generation < permit.generation());
            erased.map_err(|reason| Refusal::new(RefusalCode::Internal, "erased shares", reason))?;
            self.erased_before = permit.epoch();
            info!(before_epoch = permit.epoch().0, "old shares erased");
        }
        if let Some((index, epoch)) = seen.index.zip(seen.unerased.filter(|epoch| *epoch < self.erased_before)) {
            outbox.post(parts, MessageKind::Erased, index, [0; 32], epoch.0.to_be_bytes().to_vec());
        }
        Ok(())
    }

    /// Returns whether the share of `row` is in use afterwards. If it is not, no older one is either.
    fn install(&mut self, parts: &Parts, ca: CaAlgorithm, root: RootTag, id: ShareId, row: &RootRow) -> Result<bool, Refusal> {
        let (name, shares) = ((id.generation, root), parts.shares.of(id.generation));
        if self.installed.get(&name) == Some(&row.transcript) {
            return Ok(true);
        }
        let was_in_memory = parts.shares.kept(root, id).is_some();
        let Some(share) = row.vks.get(&id.index).and_then(|_| load(parts, ca, root, id, &row.into())) else {
            shares.retire(|generation, root| (generation, root) == name);
            return Ok(false);
        };
        match parts.setups.take(&row.inst) {
            Some(pairs) => shares.install_pairs(pairs),
            None => shares.carry_pairs(root, ca, row.inst, id.index, &row.vks.keys().copied().collect::<Vec<NodeIndex>>())?,
        }
        shares.install(share);
        self.installed.insert(name, row.transcript);
        info!(
            root = root.name(),
            generation = id.generation.0,
            epoch = id.epoch.0,
            index = id.index.0,
            "{}share in use",
            if was_in_memory { "" } else { "sealed " }
        );
        Ok(true)
    }
}

fn name(parts: &Parts, root: RootTag, id: ShareId) -> ShareName {
    ShareName::share(parts.cluster_id, root, id.generation, id.epoch, id.index)
}

/// Keeps a new share, and seals it where the platform can. Ready is posted only after this has succeeded (threshold.md §4).
pub(super) fn store(parts: &Parts, root: RootTag, id: ShareId, share: Secret<32>) -> Result<(), Refusal> {
    let share = Locked::new(share);
    parts.files.save(&name(parts, root, id), &share).map_err(|reason| {
        error!(reason, root = root.name(), "the share cannot be sealed; the ceremony waits for this node's disk");
        Refusal::new(RefusalCode::Internal, "a sealed share", reason)
    })?;
    parts.shares.keep(root, id, &share);
    Ok(())
}

/// Erases the shares of the epochs after that of `id`, which this node is receiving in a resharing.
///
/// They are of a history that a forger made this node follow for a while. Old shares are erased in the order of their epochs, so these would
/// outlast the next refreshes, and still fit the share that the forger took in that history.
pub(super) fn erase_after(parts: &Parts, id: ShareId) -> Result<(), Refusal> {
    parts.shares.erase_after(id);
    let erased = parts.files.erase(&|generation, epoch| generation == id.generation && epoch > id.epoch);
    erased.map_err(|reason| Refusal::new(RefusalCode::Internal, "erased shares", reason))
}

/// The kept or sealed share, if it belongs to `sharing`. One of the same name may be left from an attempt that was aborted.
pub(super) fn load(parts: &Parts, ca: CaAlgorithm, root: RootTag, id: ShareId, sharing: &PublicSharing) -> Option<RootShare> {
    let matching = |secret| RootShare::new(root, ca, id, sharing, secret).ok();
    parts.shares.kept(root, id).and_then(matching).or_else(|| parts.files.load(&name(parts, root, id)).and_then(matching))
}
