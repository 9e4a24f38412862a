//! One authorization request, and its key among the leases.
//!
//! A query without epochs is decided for the authority's current ones. Source: dstack/0.6.7.md §8, §9.

use dstack_protocol::authorization::{KeyEpochs, LaunchTicket};
use dstack_protocol::chain::{ChainSettings, View};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use crate::boot_info::BootInfo;

/// The API by which an authority is asked.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Api {
    /// Each route of the newer API, unless the authority answers it with 404 and has never served it to this client.
    #[default]
    Auto,
    /// The newer API without any fallback.
    Authorize,
    /// Decisions by `bootAuth/*`, for a cluster whose roots the authority cannot register. Lookups are as with [`Api::Auto`].
    BootAuth,
}

/// The contract, and the blocks at which it is asked.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct ChainView {
    pub settings: ChainSettings,
    pub view: View,
}

/// The act to be authorized.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Operation {
    /// A guest obtains keys.
    AppGetKey,
    /// A guest obtains a certificate.
    AppGetCert,
    /// A KMS serves requests.
    KmsServe,
}

impl Operation {
    /// The path from dstack 0.6.4 on, and the one before.
    pub(crate) const fn paths(self) -> (&'static str, &'static str) {
        match self {
            Self::AppGetKey | Self::AppGetCert => ("authorizeApp", "bootAuth/app"),
            Self::KmsServe => ("authorizeKms", "bootAuth/kms"),
        }
    }
}

/// All inputs of a decision. It serializes as the body of `authorizeApp` and `authorizeKms`.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Query {
    #[serde(flatten)]
    pub info: BootInfo,
    pub operation: Operation,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) launch_ticket_hash: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    requested_root_epoch: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    requested_app_epoch: Option<u32>,
    /// The chain hash of each of the cluster's generations. An approval must name that of its current root epoch.
    #[serde(skip)]
    pub root_hashes: Vec<[u8; 32]>,
    /// The contract and the blocks that decide; without them the webhook does. So a lease ends with its view.
    #[serde(skip)]
    pub view: Option<ChainView>,
}

impl Query {
    /// Takes the ticket itself, because anybody can know its hash.
    #[must_use]
    pub fn new(
        info: BootInfo,
        operation: Operation,
        ticket: Option<&LaunchTicket>,
        root_hashes: impl IntoIterator<Item = [u8; 32]>,
    ) -> Self {
        let (launch_ticket_hash, root_hashes) = (ticket.map(|ticket| hex::encode(ticket.hash())), root_hashes.into_iter().collect());
        Self { info, operation, launch_ticket_hash, requested_root_epoch: None, requested_app_epoch: None, root_hashes, view: None }
    }

    /// The same query for the keys of these epochs, or of the current ones.
    #[must_use]
    pub fn for_epochs(self, epochs: Option<KeyEpochs>) -> Self {
        Self { requested_root_epoch: epochs.map(|epochs| epochs.root), requested_app_epoch: epochs.map(|epochs| epochs.app), ..self }
    }

    /// The same query to the contract at these blocks, or to the webhook.
    #[must_use]
    pub fn at(self, view: Option<ChainView>) -> Self {
        Self { view, ..self }
    }

    /// The hash of the guest's launch ticket, in hex.
    #[must_use]
    pub fn launch_ticket_hash(&self) -> Option<&str> {
        self.launch_ticket_hash.as_deref()
    }

    /// The epochs that are asked for; `None` for the current ones.
    #[must_use]
    pub fn epochs(&self) -> Option<KeyEpochs> {
        Some(KeyEpochs { root: self.requested_root_epoch?, app: self.requested_app_epoch? })
    }

    /// Whether the answer for the `current` epochs is the answer to this query. An authority without epochs has app epoch 0 only.
    pub(crate) fn is_about(&self, current: Option<KeyEpochs>) -> bool {
        self.epochs().is_none_or(|wanted| current.map_or(wanted.app == 0, |current| current == wanted))
    }

    /// The key of a lease. It never leaves the process, and the derived `Debug` covers every field, including those that are not sent.
    pub(crate) fn digest(&self) -> [u8; 32] {
        Sha256::digest(format!("{self:?}")).into()
    }

    pub(crate) fn by_older_device_id(&self) -> Option<Self> {
        self.info.by_older_device_id().map(|info| Self { info, ..self.clone() })
    }
}
