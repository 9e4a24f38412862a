//! Public identifier of a share.

use dstack_protocol::{Epoch, Generation, NodeIndex};

/// Which share of a root: public.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ShareId {
    /// Holder, the evaluation point.
    pub index: NodeIndex,
    /// Generation of the root.
    pub generation: Generation,
    /// Epoch of the sharing.
    pub epoch: Epoch,
}
