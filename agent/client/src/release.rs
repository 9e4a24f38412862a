//! Result of a key release: the keys of one request, with the proof that the release is recorded in the log.

use dstack_audit::CommittedIntent;
use dstack_protocol::receipt::Receipt;
use dstack_protocol::release::{KeyClass, KeyRequest};
use dstack_protocol::{Generation, NodeIndex};
use dstack_threshold::keys::TypedKey;

use crate::error::BadPartial;

/// Keys of one request, verified and recorded.
#[derive(Debug)]
pub struct ReleasedKeys {
    /// One key per key request, in their order. Check values: [`TypedKey::kcv`].
    pub keys: Vec<TypedKey>,
    /// The requested keys, in the same order.
    pub key_requests: Vec<KeyRequest>,
    /// Generation of the root that the keys derive from.
    pub generation: Generation,
    /// Receipt of the recorded intent, for auditors.
    pub receipt: Receipt,
    /// Verified content of the receipt.
    pub committed: CommittedIntent,
    /// Holders whose partials were combined.
    pub holders: Vec<NodeIndex>,
    /// Rejected partials; report them to the cluster's operators.
    pub bad: Vec<BadPartial>,
    /// Id of the request, as in the nodes' logs.
    pub request_id: String,
}

impl ReleasedKeys {
    /// Removes the first key of a class, with its key request, and returns it.
    pub fn take(&mut self, class: KeyClass) -> Option<TypedKey> {
        let index = self.keys.iter().position(|key| key.class() == class)?;
        self.key_requests.remove(index);
        Some(self.keys.remove(index))
    }
}
