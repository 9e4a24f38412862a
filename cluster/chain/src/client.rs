//! The providers of a node, and those among them that the operators allow.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use dstack_authority::answer::Verdict;
use dstack_authority::chain::{CallSummary, ChainReader, ChainView, Peer, ProviderUrl, Standing, Topic};
use dstack_authority::{About, Api, AuthorityError, Query};
use dstack_protocol::AppId;
use dstack_protocol::chain::{ChainSettings, View};
use dstack_secret::SecretBytes;

use super::owners::{History, Owner, WaitingCall};
use super::panel::Panel;
use super::proofs::Store;
use super::provider::{Provider, lock};
use super::witnesses::Witnesses;

/// The providers of one node or operator. Requests block.
pub struct Chain {
    providers: Vec<Arc<Provider>>,
    store: Arc<Store>,
    pub(super) witnesses: Option<Witnesses>,
    /// The logs of the manager that owns the KMS contract, as of the last survey.
    history: Mutex<Option<History>>,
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
        Ok(Self { providers, store: Arc::default(), witnesses: None, history: Mutex::default() })
    }

    /// Keeps the witness of each approval of a guest.
    #[must_use]
    pub fn with_witnesses(self, witnesses: Option<Witnesses>) -> Self {
        Self { witnesses, ..self }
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

impl ChainReader for Chain {
    fn decide(&self, view: &ChainView, query: &Query, api: Api, peer: Option<Peer<'_>>) -> Result<Verdict, AuthorityError> {
        self.verdict(view, query, api, peer)
    }

    fn about(&self, view: &ChainView) -> Result<About, AuthorityError> {
        self.description(view)
    }

    fn app_epoch(&self, view: &ChainView, app_id: &AppId) -> Result<u32, AuthorityError> {
        self.current_app_epoch(view, app_id)
    }

    fn observe(&self, settings: &ChainSettings, last: Option<&View>) -> Result<View, AuthorityError> {
        self.panel(settings)?.observe(settings.grant, last)
    }

    fn confirm(&self, settings: &ChainSettings, view: &View, last: Option<&View>, now_s: u64) -> Result<Duration, AuthorityError> {
        self.panel(settings)?.confirm(settings.grant, view, last, now_s)
    }

    fn survey(&self, ChainView { settings, view }: &ChainView) -> Result<(), AuthorityError> {
        let panel = self.panel(settings)?;
        // The update works on a copy, so that the status does not wait for providers and a failure changes nothing.
        let known = lock(&self.history).clone();
        let before = waiting(known.as_ref());
        let mut history = match panel.owner_of(&view.head, settings.kms_contract.into())? {
            Some(Owner::Manager(manager)) => Some(known.filter(|known| known.manager == manager).unwrap_or_else(|| History::new(manager))),
            _ => None,
        };
        if let Some(history) = &mut history {
            history.update(&panel, view)?;
        }
        History::publish(&before, &waiting(history.as_ref()), history.as_ref().is_some_and(|history| history.gap().is_some()));
        *lock(&self.history) = history;
        Ok(())
    }

    fn end_survey(&self) {
        if let Some(history) = lock(&self.history).take() {
            History::publish(&waiting(Some(&history)), &[], false);
        }
    }

    fn waiting_calls(&self) -> Vec<CallSummary> {
        let summary = |call: &WaitingCall| CallSummary {
            id: call.id.to_string(),
            due_s: call.due_s,
            target: call.target.to_string(),
            call: call.describe(),
        };
        lock(&self.history).iter().flat_map(History::waiting).map(summary).collect()
    }

    fn proofs_used(&self, topic: &Topic) -> Vec<u8> {
        self.store.used(topic)
    }

    fn standings(&self) -> Vec<Standing> {
        self.providers.iter().map(|provider| provider.standing()).collect()
    }
}

fn waiting(history: Option<&History>) -> Vec<WaitingCall> {
    history.into_iter().flat_map(History::waiting).cloned().collect()
}
