//! Requests to several providers at once, and the rule that a quorum must answer alike.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, mpsc};
use std::time::Instant;

use dstack_authority::AuthorityError;
use dstack_onchain::abi::Kms;
use dstack_onchain::{Address, SolEvent as _};
use dstack_protocol::chain::Block;
use dstack_runtime::guard::THREAD_NAME_PREFIX;
use serde_json::{Value, json};

use super::proofs::Store;
use super::provider::{Fault, Provider, bytes, list, lock, quantity};

/// Providers of one chain, of which a quorum must agree.
pub struct Panel {
    pub(super) providers: Vec<Arc<Provider>>,
    /// Whether it gives up early on providers that were slow lately.
    is_hurried: bool,
    pub(super) quorum: usize,
    pub(super) chain_id: u64,
    pub(super) store: Arc<Store>,
}

/// The answers to one request. The last thread to end judges the providers, so that a slow liar is named too.
struct Round<T: PartialEq> {
    quorum: Option<usize>,
    answers: Mutex<Vec<(Arc<Provider>, T)>>,
}

impl<T: PartialEq> Drop for Round<T> {
    fn drop(&mut self) {
        let answers = lock(&self.answers);
        let has_quorum = |value: &T| self.quorum.is_some_and(|quorum| answers.iter().filter(|(_, other)| other == value).count() >= quorum);
        let is_decided = answers.iter().any(|(_, value)| has_quorum(value));
        for (provider, value) in answers.iter() {
            match is_decided && !has_quorum(value) {
                true => provider.note("deviates", Some("contradicted the other providers".to_owned())),
                false => provider.note("ok", None),
            }
        }
    }
}

/// The answers to one request, as they come.
pub(super) struct Answers<T> {
    answers: mpsc::Receiver<(usize, Result<T, String>)>,
    /// The providers that have not answered.
    awaited: BTreeMap<usize, Wait>,
}

struct Wait {
    /// When an answer is late, which is before the provider's time limit.
    due: Instant,
    takes_late_answer: bool,
}

impl<T> Answers<T> {
    /// Gives up on each provider once its answer is late.
    pub(super) fn hurry(&mut self) {
        self.awaited.values_mut().for_each(|wait| wait.takes_late_answer = false);
    }
}

impl<T> Iterator for Answers<T> {
    type Item = Result<T, String>;

    fn next(&mut self) -> Option<Self::Item> {
        let last_due = self.awaited.values().map(|wait| wait.due).max()?;
        let (index, answer) = match self.awaited.values().any(|wait| wait.takes_late_answer) {
            true => self.answers.recv().ok()?,
            false => self.answers.recv_timeout(last_due.saturating_duration_since(Instant::now())).ok()?,
        };
        self.awaited.remove(&index);
        Some(answer)
    }
}

impl Panel {
    #[must_use]
    pub fn new(providers: Vec<Arc<Provider>>, quorum: usize, chain_id: u64) -> Self {
        Self::sharing(providers, quorum, chain_id, Arc::default())
    }

    pub(super) fn sharing(providers: Vec<Arc<Provider>>, quorum: usize, chain_id: u64, store: Arc<Store>) -> Self {
        Self { providers, is_hurried: false, quorum, chain_id, store }
    }

    /// A panel that still asks all providers, but waits less for the slow ones, if there are any.
    pub(super) fn hurried(&self) -> Option<Self> {
        let hurried = || Self { providers: self.providers.clone(), is_hurried: true, store: Arc::clone(&self.store), ..*self };
        self.providers.iter().any(|provider| provider.was_slow()).then(hurried)
    }

    /// Sends a request to every provider, and returns the answers as they come. A failure is a sentence that names the host.
    pub(super) fn ask<T: PartialEq + Clone + Send + 'static>(
        &self,
        (method, params): (&'static str, Value),
        parse: impl Fn(Result<Value, Fault>) -> Result<T, Fault> + Clone + Send + 'static,
        must_agree: bool,
    ) -> Answers<T> {
        let round = Arc::new(Round { quorum: must_agree.then_some(self.quorum), answers: Mutex::default() });
        let ((sender, answers), chain_id) = (mpsc::sync_channel(self.providers.len()), self.chain_id);
        let wait = |provider: &Arc<Provider>| Wait {
            due: Instant::now() + provider.due_after(),
            takes_late_answer: !(self.is_hurried && provider.was_slow()),
        };
        let awaited = self.providers.iter().map(wait).enumerate().collect();
        for (index, provider) in self.providers.iter().enumerate() {
            let (provider, round, sender, params) = (Arc::clone(provider), Arc::clone(&round), sender.clone(), params.clone());
            let parse = parse.clone();
            // Without a thread, the provider counts as silent.
            let _ = std::thread::Builder::new().name(format!("{THREAD_NAME_PREFIX}provider")).spawn(move || {
                provider.running.fetch_add(1, Ordering::AcqRel);
                let answer = provider.send_on(chain_id, method, &params);
                provider.running.fetch_sub(1, Ordering::AcqRel);
                let answer = parse(answer);
                match &answer {
                    Ok(value) => lock(&round.answers).push((Arc::clone(&provider), value.clone())),
                    Err(fault @ Fault::Disproved(_)) => provider.note("deviates", Some(fault.to_string())),
                    Err(fault) => provider.note("error", Some(fault.to_string())),
                }
                let _ = sender.send((index, answer.map_err(|fault| format!("{} {fault}", provider.host()))));
            });
        }
        Answers { answers, awaited }
    }

    /// The first value that a quorum gives.
    pub(super) fn agreed<T: PartialEq + Clone + Send + 'static>(
        &self,
        request: (&'static str, Value),
        parse: fn(Result<Value, Fault>) -> Result<T, Fault>,
    ) -> Result<T, AuthorityError> {
        let (method, mut values, mut faults) = (request.0, Vec::new(), Vec::new());
        for answer in self.ask(request, parse, true) {
            match answer {
                Ok(value) if values.iter().filter(|other| **other == value).count() + 1 >= self.quorum => return Ok(value),
                Ok(value) => values.push(value),
                Err(fault) => faults.push(fault),
            }
        }
        if values.len() >= self.quorum {
            faults.insert(0, format!("{} answers differ", values.len()));
        }
        Err(self.no_quorum(method, &faults))
    }

    pub(super) fn no_quorum(&self, method: &str, faults: &[String]) -> AuthorityError {
        AuthorityError::Chain(format!("fewer than {} providers agree on {method}: {}", self.quorum, faults.join("; ")))
    }

    /// Whether the transaction with this hash has succeeded.
    ///
    /// # Errors
    /// [`AuthorityError::Chain`] until a quorum has its receipt.
    pub fn has_succeeded(&self, hash: &str) -> Result<bool, AuthorityError> {
        self.agreed(("eth_getTransactionReceipt", json!([hash])), |receipt| {
            Ok(quantity(receipt?.get("status").unwrap_or(&Value::Null))? == 1)
        })
    }

    /// The app that the transaction with this hash has registered in the contract `kms`.
    ///
    /// # Errors
    /// [`AuthorityError::Chain`] until a quorum has its receipt.
    pub fn registered_app(&self, hash: &str, kms: Address) -> Result<Option<Address>, AuthorityError> {
        fn registration(log: &Value) -> Option<(Address, Address)> {
            let (emitter, data): ([u8; 20], Vec<u8>) = (bytes(log.get("address")?).ok()?, bytes(log.get("data")?).ok()?);
            let topic: [u8; 32] = bytes(log.pointer("/topics/0")?).ok()?;
            Some((emitter.into(), Kms::AppRegistered::decode_raw_log([topic], &data).ok()?.app))
        }
        let registrations = self.agreed(("eth_getTransactionReceipt", json!([hash])), |receipt| {
            Ok(Vec::from_iter(list(receipt?.get("logs"))?.iter().filter_map(registration)))
        })?;
        Ok(registrations.into_iter().find(|(emitter, _)| *emitter == kms).map(|(_, app)| app))
    }

    /// Fails with a sentence unless there is a contract at `address`.
    ///
    /// # Errors
    /// [`AuthorityError::NoContract`], or as [`Self::run`].
    pub fn require_contract(&self, block: &Block, address: Address) -> Result<(), AuthorityError> {
        match self.code(block, address)?.is_empty() {
            true => Err(AuthorityError::NoContract { address: address.to_string(), chain_id: self.chain_id, block: block.number }),
            false => Ok(()),
        }
    }
}

/// A block as EIP-1898 names it.
pub(super) fn at(block: &Block) -> Value {
    json!({"blockHash": prefixed(block.hash)})
}

pub(super) fn prefixed(bytes: impl AsRef<[u8]>) -> String {
    format!("0x{}", hex::encode(bytes))
}
