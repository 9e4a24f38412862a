//! dstack's contracts as the authority, read through several JSON-RPC providers.
//!
//! [`Chain`] has a node's providers. The operators' settings select a [`Panel`] of them, which believes only what a quorum answers alike.
//!
//! Never: believes one provider, or asks a contract at another block than one named by its hash.
//! Source: ADR 0069.

mod blocks;
mod contract;
mod owners;
mod panel;
mod provider;

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use dstack_protocol::bounded::FifoMap;
use dstack_protocol::chain::{ChainSettings, View};
use dstack_secret::SecretBytes;

pub use self::owners::{History, Member, Owner, WaitingCall};
pub use self::panel::{Outcome, Panel};
pub use self::provider::{Provider, ProviderUrl, Standing};
use crate::error::AuthorityError;

/// The contract, and the blocks at which it is asked.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct ChainView {
    pub settings: ChainSettings,
    pub view: View,
}

/// A block's hash and a contract's address.
type ContractAt = ([u8; 32], [u8; 20]);

/// The providers of one node or operator. Requests block.
pub struct Chain {
    providers: Vec<Arc<Provider>>,
    /// By block hash and contract, because its owner can upgrade it.
    versions: Mutex<FifoMap<ContractAt, contract::Version, 8>>,
}

impl Chain {
    /// Takes each provider with its bearer token. It sends no request.
    ///
    /// # Errors
    /// [`AuthorityError::Address`] if two providers have one host, which would then count twice.
    pub fn new(providers: impl IntoIterator<Item = (ProviderUrl, Option<SecretBytes>)>, timeout: Duration) -> Result<Self, AuthorityError> {
        let providers = Vec::from_iter(providers.into_iter().map(|(url, token)| Arc::new(Provider::new(url, token, timeout))));
        let mut hosts = BTreeSet::new();
        if let Some(twice) = providers.iter().find(|provider| !hosts.insert(provider.host())) {
            return Err(AuthorityError::Address { url: twice.host().to_owned(), why: "is the host of two providers" });
        }
        Ok(Self { providers, versions: Mutex::default() })
    }

    #[must_use]
    pub fn providers(&self) -> &[Arc<Provider>] {
        &self.providers
    }

    /// The providers whose hosts the operators have named.
    ///
    /// # Errors
    /// [`AuthorityError::Providers`] if they are fewer than the quorum.
    pub fn panel(&self, settings: &ChainSettings) -> Result<Panel, AuthorityError> {
        let (named, others): (Vec<_>, Vec<_>) =
            self.providers.iter().cloned().partition(|provider| settings.hosts.iter().any(|host| host == provider.host()));
        others.iter().for_each(|provider| provider.note_unnamed());
        if named.len() < settings.quorum.into() {
            let hosts = Vec::from_iter(self.providers.iter().map(|provider| provider.host())).join(", ");
            return Err(AuthorityError::Providers { quorum: settings.quorum, named: settings.hosts.join(", "), hosts });
        }
        Ok(Panel::new(named, settings.quorum.into(), settings.chain_id))
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
