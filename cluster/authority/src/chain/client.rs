//! The providers of a node, and those among them that the operators allow.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use dstack_protocol::chain::ChainSettings;
use dstack_secret::SecretBytes;

use super::panel::Panel;
use super::proofs::{Store, Topic};
use super::provider::{Provider, ProviderUrl};
use super::witnesses::Witnesses;
use crate::error::AuthorityError;

/// The providers of one node or operator. Requests block.
pub struct Chain {
    providers: Vec<Arc<Provider>>,
    store: Arc<Store>,
    pub(super) witnesses: Option<Witnesses>,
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
        Ok(Self { providers, store: Arc::default(), witnesses: None })
    }

    /// Keeps the witness of each approval of a guest.
    #[must_use]
    pub fn with_witnesses(self, witnesses: Option<Witnesses>) -> Self {
        Self { witnesses, ..self }
    }

    /// The answer to another node's [`super::Peer`]. It sends no request.
    #[must_use]
    pub fn proofs_used(&self, topic: &Topic) -> Vec<u8> {
        self.store.used(topic)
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
        Ok(Panel::sharing(named, settings.quorum.into(), settings.chain_id, Arc::clone(&self.store)))
    }
}
