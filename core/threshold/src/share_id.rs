//! Public identifier of a share.

use dstack_protocol::{Epoch, Generation, NodeIndex};

/// Identifies one share of a root.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ShareId {
    /// The holder's index, which is the evaluation point.
    pub index: NodeIndex,
    /// Generation of the root.
    pub generation: Generation,
    /// Epoch of the sharing.
    pub epoch: Epoch,
}
