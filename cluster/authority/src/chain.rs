//! The port to dstack's contracts on a chain.
//!
//! `dstack-chain` implements it. Only programs link that crate and its EVM, so a node can be built without them (ADR 0071).
//!
//! Source: ADR 0069; ADR 0070.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use dstack_http::Uri;
use dstack_protocol::AppId;
use dstack_protocol::chain::{ChainSettings, View};
use dstack_protocol::sign::host_is_well_formed;
use dstack_secret::SecretBytes;
use serde::Serialize;

use crate::answer::{About, Verdict};
use crate::error::{AuthorityError, printable};
use crate::http::is_loopback_host;
pub use crate::query::ChainView;
use crate::query::{Api, Query};

/// Longest host that an error repeats, characters.
const SHOWN_CHARS: usize = 120;

/// A block's hash and an app's id.
pub type Topic = [u8; 52];
/// Returns the encoded preimages that the requesting node has used for a topic. It may block for a short time.
pub type Peer<'a> = &'a dyn Fn(&Topic) -> Option<Vec<u8>>;

/// A node's providers of a chain. The methods that return a `Result` send requests, and block.
pub trait ChainReader: Send + Sync {
    /// Asks the contract about a guest or a node. Proofs that are missing are first sought at `peer`.
    fn decide(&self, view: &ChainView, query: &Query, api: Api, peer: Option<Peer<'_>>) -> Result<Verdict, AuthorityError>;

    /// The contract's description.
    fn about(&self, view: &ChainView) -> Result<About, AuthorityError>;

    /// The app's current epoch. An app that is not registered is at epoch 0.
    fn app_epoch(&self, view: &ChainView, app_id: &AppId) -> Result<u32, AuthorityError>;

    /// The view that may follow `last`.
    fn observe(&self, settings: &ChainSettings, last: Option<&View>) -> Result<View, AuthorityError>;

    /// Checks that the providers show `view` too, and returns for how long a later block has existed.
    fn confirm(&self, settings: &ChainSettings, view: &View, last: Option<&View>, now_s: u64) -> Result<Duration, AuthorityError>;

    /// Updates [`Self::waiting_calls`] and their metric to `view`.
    fn survey(&self, view: &ChainView) -> Result<(), AuthorityError>;

    /// Forgets the calls that waited under a chain which is no longer set.
    fn end_survey(&self);

    /// The calls that waited in the manager of the KMS contract at the last survey.
    fn waiting_calls(&self) -> Vec<CallSummary>;

    /// The answer to another node's [`Peer`].
    fn proofs_used(&self, topic: &Topic) -> Vec<u8>;

    /// What each provider has done so far.
    fn standings(&self) -> Vec<Standing>;
}

/// A call that waits for its delay, as logs and the status show it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct CallSummary {
    pub id: String,
    /// From when it can be executed, Unix seconds.
    pub due_s: u64,
    /// Address of the contract that it calls.
    pub target: String,
    /// Function and arguments.
    pub call: String,
}

/// What a provider has done so far.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct Standing {
    pub host: String,
    /// What was wrong with its last answer.
    pub problem: Option<String>,
    /// Number of its answers that contradicted a quorum or a state root.
    pub deviations: u64,
}

/// The URL of a provider. It is shown and serialized as its host.
#[derive(Clone, PartialEq, Eq)]
pub struct ProviderUrl {
    host: String,
    url: Arc<SecretBytes>,
}

impl ProviderUrl {
    #[must_use]
    pub fn host(&self) -> &str {
        &self.host
    }

    /// The whole URL, whose path or query often is a key.
    #[must_use]
    pub fn secret(&self) -> &SecretBytes {
        &self.url
    }
}

impl FromStr for ProviderUrl {
    type Err = AuthorityError;

    fn from_str(url: &str) -> Result<Self, AuthorityError> {
        let uri = url.parse::<Uri>().ok().filter(|uri| uri.scheme().is_some());
        let host = uri.as_ref().and_then(Uri::host).unwrap_or_default().trim_matches(['[', ']']).to_ascii_lowercase();
        let wrong = |why| Err(AuthorityError::Address { url: printable(&host, SHOWN_CHARS), why });
        match uri.as_ref().filter(|_| host_is_well_formed(&host)).map(|uri| (uri.scheme_str(), uri.authority())) {
            None => wrong("a provider's URL needs https and a host"),
            Some((_, Some(authority))) if authority.as_str().contains('@') => wrong("names a user; give a token instead"),
            Some((Some("https"), _)) => Ok(Self { host, url: Arc::new(SecretBytes::take(url.into())) }),
            Some((Some("http"), _)) if is_loopback_host(&host) => Ok(Self { host, url: Arc::new(SecretBytes::take(url.into())) }),
            Some(_) => wrong("http only to this machine's own addresses, else anybody on the way could say yes; use https"),
        }
    }
}

impl fmt::Debug for ProviderUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.host)
    }
}

impl Serialize for ProviderUrl {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.host)
    }
}
