//! One authorization request, and its key among the leases.
//!
//! Never: names an epoch, so the authority always decides for its current ones. Source: dstack/0.6.7.md §8, §9.

use dstack_protocol::authorization::LaunchTicket;
use serde::Serialize;
use sha2::{Digest as _, Sha256};

use crate::boot_info::BootInfo;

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
    /// The chain hash of the cluster's roots, which an approval must name. `None` matches no hash.
    #[serde(skip)]
    pub root_hash: Option<[u8; 32]>,
}

impl Query {
    /// Takes the ticket itself, because anybody can know its hash.
    #[must_use]
    pub fn new(info: BootInfo, operation: Operation, ticket: Option<&LaunchTicket>, root_hash: Option<[u8; 32]>) -> Self {
        Self { info, operation, launch_ticket_hash: ticket.map(|ticket| hex::encode(ticket.hash())), root_hash }
    }

    /// The key of a lease. It never leaves the process, and the derived `Debug` covers every field, including those that are not sent.
    pub(crate) fn digest(&self) -> [u8; 32] {
        Sha256::digest(format!("{self:?}")).into()
    }

    pub(crate) fn by_older_device_id(&self) -> Option<Self> {
        self.info.by_older_device_id().map(|info| Self { info, ..self.clone() })
    }
}
