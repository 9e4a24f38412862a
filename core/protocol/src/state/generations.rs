//! Generations in the replicated state, and the choice of one for a request.
//!
//! At most two generations have shares at a time. Source: ADR 0059.

use std::collections::BTreeMap;

use super::canonical::{Blob, Canonical, state_struct};
use super::{EnvRow, State, Table};
use crate::codec::{DecodeError, Reader, Writer};
use crate::generation::{Move, Pace, PublicRoots};
use crate::governance::{ActionKind, Object};
use crate::ids::{AppId, Epoch, Generation, RootTag, UnixMillis};
use crate::refusal::{Refusal, RefusalCode};
use crate::sign::SignObject;
use crate::upgrade::Format;

state_struct!(
    /// A generation that no resharing passes on any more.
    DestroyedRow {
        /// Its public keys. Vouched for by the cosigners; they must be those that the receiver knows.
        keys: BTreeMap<RootTag, Blob>,
        /// The last epoch in which it had shares.
        epoch: Epoch,
        /// Log time at which that epoch ended.
        since: UnixMillis,
    }
);
state_struct!(
    /// The rows that format 2 has added.
    #[derive(Default)]
    Rotation {
        /// The last move of the apps. Vouched for by the operators, through [`super::Governance::proofs`].
        moved: Option<Move>,
        /// Vouched for by the operators, who approved each destruction.
        destroyed: BTreeMap<Generation, DestroyedRow>,
        /// As [`State::env_keys`], for app epochs above 0.
        env_keys: Table<((Generation, AppId), u32), EnvRow>,
        /// The highest epoch of each app that two nodes have confirmed. Vouched for by the cosigners.
        app_epochs: Table<AppId, u32>,
    }
);

impl State {
    /// The oldest generation that has shares, or 0 before the first key generation.
    #[must_use]
    pub fn oldest_generation(&self) -> Generation {
        self.roots.keys().next().map_or(Generation(0), |(generation, _)| *generation)
    }

    /// The newest generation that has shares, or 0 before the first key generation.
    #[must_use]
    pub fn newest_generation(&self) -> Generation {
        self.roots.keys().next_back().map_or(Generation(0), |(generation, _)| *generation)
    }

    /// The last of the actions that begin and destroy `generation`.
    #[must_use]
    pub fn decision_on(&self, generation: Generation) -> Option<ActionKind> {
        self.governance.proofs.get(&Object::Generation(generation)).map(|proof| proof.action.kind)
    }

    /// Whether operators have approved its destruction. Its shares last until the next resharing is finalized, but serve nobody.
    #[must_use]
    pub fn is_destroyed(&self, generation: Generation) -> bool {
        self.decision_on(generation) == Some(ActionKind::DestroyGeneration)
    }

    /// The generation of all apps that are not pinned.
    #[must_use]
    pub fn current_generation(&self) -> Generation {
        self.rotation.moved.as_ref().map_or(Generation(0), |moved| moved.generation)
    }

    /// The generation whose keys a guest of this app gets unless it names another.
    #[must_use]
    pub fn generation_of(&self, app_id: &AppId) -> Generation {
        let current = self.current_generation();
        let is_pinned = self.rotation.moved.as_ref().is_some_and(|moved| moved.pinned.contains(app_id));
        current.0.checked_sub(1).map(Generation).filter(|before| is_pinned && !self.is_destroyed(*before)).unwrap_or(current)
    }

    /// The highest epoch of an app for which the log accepts env keys and requests for signatures.
    #[must_use]
    pub fn app_epoch_of(&self, app_id: &AppId) -> u32 {
        self.rotation.app_epochs.get(app_id).copied().unwrap_or(0)
    }

    /// The generation whose root CA the nodes present. Running guests know only the old one, so it stays until a move at once.
    #[must_use]
    pub fn ca_generation(&self) -> Generation {
        let oldest = self.oldest_generation();
        let is_out = self.is_destroyed(oldest) || self.governance.revoked.contains(&Object::Generation(oldest));
        if is_out || self.moves_at_once() { self.current_generation() } else { oldest }
    }

    fn moves_at_once(&self) -> bool {
        self.rotation.moved.as_ref().is_some_and(|moved| moved.pace == Pace::AtOnce)
    }

    /// Checks that a guest of this app may have keys of `generation` and `app_epoch`, as far as the operators decide that.
    ///
    /// # Errors
    /// [`RefusalCode::GenerationRetired`], [`RefusalCode::GenerationAhead`], [`RefusalCode::BuildsMixed`].
    pub fn check_generation(&self, app_id: &AppId, generation: Generation, app_epoch: u32, has_booted: bool) -> Result<(), Refusal> {
        let current = self.generation_of(app_id);
        let refuse = |code, got: String| Err(Refusal::new(code, format!("generation {current}"), got));
        if app_epoch > 0 && self.format < Format::GENERATIONS {
            return Err(Refusal::new(RefusalCode::BuildsMixed, "a cluster of format 2, which has app epochs", "format 1"));
        }
        if self.is_destroyed(generation) {
            return refuse(RefusalCode::GenerationRetired, format!("generation {generation}, which is destroyed"));
        }
        if generation > current && generation <= self.newest_generation() {
            return refuse(RefusalCode::GenerationAhead, format!("generation {generation}, to which this app has not moved"));
        }
        // The log checks this when a move is proposed, but a forged state can skip that step.
        let has_other_roots = |moved: &&Move| moved.pk_prf.is_some() && moved.pk_prf != self.pk_prf(moved.generation);
        if let Some(Move { generation, .. }) = self.rotation.moved.as_ref().filter(has_other_roots) {
            return refuse(RefusalCode::GenerationAhead, format!("other roots of generation {generation} than the operators named"));
        }
        if generation < current && has_booted && self.moves_at_once() {
            return refuse(RefusalCode::GenerationRetired, format!("generation {generation} for a guest that has booted"));
        }
        Ok(())
    }

    /// Public key of a root, also of a destroyed one.
    #[must_use]
    pub fn root_key(&self, generation: Generation, root: RootTag) -> Option<&[u8]> {
        let in_force = self.roots.get(&(generation, root)).map(|row| &row.public_key);
        in_force.or_else(|| self.rotation.destroyed.get(&generation)?.keys.get(&root)).map(|key| key.0.as_slice())
    }

    /// The public key of root `prf`, by which a [`Move`] names its generation.
    #[must_use]
    pub fn pk_prf(&self, generation: Generation) -> Option<[u8; 32]> {
        self.root_key(generation, RootTag::Prf)?.try_into().ok()
    }

    /// The public keys of a generation that has all three.
    #[must_use]
    pub fn public_roots(&self, generation: Generation) -> Option<PublicRoots> {
        let key = |root| self.root_key(generation, root);
        Some(PublicRoots { prf: self.pk_prf(generation)?, ca: key(RootTag::Ca)?.to_vec(), id: key(RootTag::Id)?.try_into().ok()? })
    }

    /// The statement by which the root CA of `generation` names the next one, once that exists.
    #[must_use]
    pub fn succession_of(&self, generation: Generation) -> Option<SignObject> {
        let successor = self.public_roots(Generation(generation.0.checked_add(1)?))?.hash();
        Some(SignObject::Generation { generation, successor })
    }
}
