//! Errors of the authority client.

/// Reason why a guest was not approved.
#[non_exhaustive]
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AuthorityError {
    /// The configured URL is invalid. The operator must fix it.
    #[error("authority `{url}`: {why}")]
    Address { url: String, why: &'static str },
    /// The authority denied the guest. Register the app or the image with it.
    #[error("{reason}")]
    Denied {
        /// Its reason, cut to 256 printable characters.
        reason: String,
    },
    /// The requested epoch is after the authority's current one. The caller must ask for that.
    #[error("the current {kind} epoch is {current}")]
    Epoch { kind: &'static str, current: u32 },
    /// The authority's current root epoch is missing or belongs to another KMS. Its operator must register this cluster.
    #[error("{}", registered.map_or_else(|| "Root epoch not registered".to_owned(), |hash| format!("chain hash {}", hex::encode(hash))))]
    Root { registered: Option<[u8; 32]> },
    /// The decision needs a newer API than the one in use. The operator must upgrade the authority or change the setting.
    #[error("expected {needed}, got {got}")]
    Version { needed: &'static str, got: String },
    /// The connection could not be opened, or it broke. Retry later.
    #[error("authority unreachable: {why}")]
    Unreachable { why: String },
    /// No answer in time. Try later.
    #[error("authority did not answer within {limit_ms} ms")]
    Timeout { limit_ms: u64 },
    /// The response has an error status. The authority's fault.
    #[error("authority answered status {status}")]
    Status { status: u16 },
    /// The response is malformed. The authority's fault.
    #[error("authority's answer: expected {expected}")]
    Answer { expected: &'static str },
    /// Too few providers of the chain answer alike, or none gives a proof. Retry later.
    #[error("{0}")]
    Chain(String),
    /// A contract reads much that is not cached yet. Retry at the next block.
    #[error("the contract needs more than {limit} requests for proofs in one block")]
    Proofs { limit: usize },
    /// A block that was settled is no longer part of the chain. The operators must decide.
    #[error("another block {number} than the one that was settled")]
    Rewritten { number: u64 },
    /// The address or the chain is wrong.
    #[error("{address} has no code in block {block} of chain {chain_id}")]
    NoContract { address: String, chain_id: u64, block: u64 },
    /// Too few providers are at the hosts that the operators have named. The node's operator must add some.
    #[error("expected {quorum} providers at {named}, got providers at {hosts}")]
    Providers { quorum: u8, named: String, hosts: String },
    /// The node has providers only, and the operators have set no chain.
    #[error("no chain is set, and there is no webhook")]
    Unset,
    /// Too many requests are in progress. Retry later.
    #[error("{limit} questions wait for the authority already")]
    Busy { limit: usize },
}

impl AuthorityError {
    /// Whether a retry may succeed.
    #[must_use]
    pub const fn is_temporary(&self) -> bool {
        !matches!(self, Self::Denied { .. } | Self::Epoch { .. } | Self::Root { .. } | Self::Version { .. } | Self::Address { .. })
    }
}

/// Reduces untrusted text to at most `max` printable characters, for an error message.
#[must_use]
pub fn printable(text: &str, max: usize) -> String {
    text.chars().map(|c| if c.is_control() { ' ' } else { c }).take(max).collect()
}
