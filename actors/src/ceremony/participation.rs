//! Private state of this node in one key generation attempt.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use dstack_protocol::RootTag;
use dstack_protocol::ceremony::{Message, MessageKind, ReadyBody};
use dstack_threshold::dkg::{EncryptionKey, RootParticipant};

/// Kept in memory only. Dropping it wipes the secrets.
pub(super) struct Participation {
    pub(super) attempt: u32,
    /// The encryption keys of this node's Join. Each is moved into the participant of its root.
    pub(super) keys: BTreeMap<RootTag, EncryptionKey>,
    pub(super) participants: BTreeMap<RootTag, RootParticipant>,
    /// Ready bodies that wait for their pairwise setup to finish.
    pub(super) checked: BTreeMap<RootTag, ReadyBody>,
    /// Whether all Joins verified, or when that last failed. Until they do, this node posts no Ready.
    pub(super) joins_verified: Option<Result<(), Instant>>,
    /// This node's Join, until the log has acknowledged it.
    pub(super) unposted_join: Option<Message>,
    /// Prevents a second post of a message that the state does not show yet.
    pub(super) posted: BTreeSet<(RootTag, MessageKind)>,
}
