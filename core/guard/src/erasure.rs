//! The permit to erase old shares.
//!
//! The state says that more than `t` holders use a later sharing. Whoever has their old node keys can forge that, with a whole ceremony
//! behind it. So the later sharing must also be one that this process trusts.

use dstack_ledger::commands::epochs;
use dstack_protocol::state::State;
use dstack_protocol::{Epoch, Generation};

use crate::memory::{Guard, Scope};

/// Permits the erasure of all shares before an epoch, and of all before a generation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[must_use]
pub struct ErasurePermit {
    epoch: Epoch,
    generation: Generation,
}

impl ErasurePermit {
    /// The oldest epoch that stays.
    pub fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// The oldest generation that stays.
    pub fn generation(&self) -> Generation {
        self.generation
    }
}

impl Guard {
    /// The shares that this node may erase; `None` for a state that this process does not trust.
    pub fn erasure(&self, state: &State) -> Option<ErasurePermit> {
        self.check(state, Scope::Cluster).ok()?;
        let ((oldest, _), active) = state.roots.iter().next()?;
        let epoch = epochs::oldest_kept(state).min(active.epoch);

        // An aborted attempt has the epoch of the next one, so it may have left shares of a generation that this epoch has dropped. They
        // go once the active epoch is finalized.
        Some(ErasurePermit { epoch, generation: if active.epoch == epoch { *oldest } else { Generation(0) } })
    }
}
