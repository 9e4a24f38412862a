//! Private state of this node in one key generation attempt.

use std::collections::{BTreeMap, BTreeSet};

use dstack_protocol::ceremony::{MessageKind, ReadyBody};
use dstack_protocol::{Refusal, RootTag};
use dstack_threshold::dkg::{EncryptionKey, RootParticipant};

/// This node's part in one attempt.
pub(super) struct Participation {
    pub(super) attempt: u32,
    /// Keys of its Join, until each is used up by its root's participant.
    pub(super) keys: BTreeMap<RootTag, EncryptionKey>,
    pub(super) participants: BTreeMap<RootTag, RootParticipant>,
    /// Readys whose deals were checked, while their pairwise setup is still under way.
    pub(super) checked: BTreeMap<RootTag, ReadyBody>,
    /// Whether every Join was judged; a rejected one means that this node posts no Ready.
    pub(super) joins_verified: Option<Result<(), Refusal>>,
    pub(super) joined: bool,
    /// Messages posted, which the state may not show yet, so that none is posted twice.
    pub(super) posted: BTreeSet<(RootTag, MessageKind)>,
}
