//! Calls at one block, and the search for the proofs that they need: in the cache, at the node that asks, and at the providers.
//!
//! Never: keeps bytes that no state root has led to. Source: ADR 0070.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, Mutex, OnceLock};

use dstack_authority::AuthorityError;
use dstack_authority::chain::{Peer, Topic};
use dstack_onchain::evm::{Call, Execution, GAS_MAX, Outcome};
use dstack_onchain::state::{PROOF_BYTES_MAX, Preimages, ProofError, ProvenState, Wanted};
use dstack_onchain::{Address, B256, Bytes, SolCall, U256};
use dstack_protocol::Wire as _;
use dstack_protocol::bounded::FifoMap;
use dstack_protocol::chain::Block;
use dstack_runtime::guard;
use serde_json::{Value, json};

use super::blocks::CATCH_UP;
use super::panel::{Answers, Panel, at, prefixed};
use super::provider::{Fault, bytes, list, lock};

/// Size of each of the cache's two generations, bytes.
const GENERATION_BYTES: usize = 16 * 1024 * 1024;
/// Limit on the requests for proofs that one app causes at one block. Proofs are cached, so a larger contract is read over several blocks.
const APP_REQUESTS_MAX: usize = 256;
/// Limit on those for the guests of one device. Any guest can claim an app's id, and must not use up its requests.
const REQUESTS_MAX: usize = 64;
/// Limit on the slots in one request, which keeps its answer below 1 MiB.
const SLOTS_AT_ONCE: usize = 64;
/// Limit on the requests that one provider's access list causes.
const HINTS_MAX: usize = 8;

/// The result of a request, for all calls that wait for it.
type Flight = Arc<OnceLock<Result<Preimages, AuthorityError>>>;

/// The proofs that the calls of one node share.
#[derive(Default)]
pub(super) struct Store {
    /// The young and the old generation. Each use moves a preimage to the young one.
    cache: Mutex<(Preimages, Preimages)>,
    flights: Mutex<HashMap<([u8; 32], Wanted), Flight>>,
    tallies: Mutex<FifoMap<Topic, Arc<Mutex<Tally>>, 256>>,
}

/// What the calls of one topic have used.
#[derive(Default)]
struct Tally {
    hashes: BTreeSet<B256>,
    size_bytes: usize,
    /// By device.
    requests: BTreeMap<B256, usize>,
}

impl Store {
    fn get(&self, hash: &B256) -> Option<Bytes> {
        let cache = lock(&self.cache);
        let (young, old) = (cache.0.get(hash), cache.1.get(hash));
        drop(cache);
        young.or_else(|| old.inspect(|bytes| self.keep(bytes.clone())))
    }

    fn keep(&self, bytes: Bytes) {
        let mut cache = lock(&self.cache);
        if cache.0.size_bytes() >= GENERATION_BYTES {
            cache.1 = std::mem::take(&mut cache.0);
        }
        cache.0.insert(bytes);
    }

    /// The encoded preimages that the calls of a topic have used, up to 1 MiB.
    pub(super) fn used(&self, topic: &Topic) -> Vec<u8> {
        let tally = lock(&self.tallies).get(topic).cloned().unwrap_or_default();
        let hashes = lock(&tally).hashes.clone();
        Preimages::from_iter(hashes.iter().filter_map(|hash| self.get(hash))).encode()
    }
}

/// Reads the state after one block.
pub(super) struct Session<'a> {
    panel: &'a Panel,
    block: Block,
    /// It is asked once.
    peer: Option<(Peer<'a>, Topic)>,
    tally: Arc<Mutex<Tally>>,
    device: B256,
    /// What others have sent, which may be of no use.
    offered: Preimages,
    slots_missed: usize,
    failure: Option<AuthorityError>,
}

impl Panel {
    pub(super) fn session(&self, block: &Block) -> Session<'_> {
        let (tally, device, offered) = Default::default();
        Session { panel: self, block: *block, peer: None, tally, device, offered, slots_missed: 0, failure: None }
    }

    /// A session whose requests count for an app and a device, and whose proofs other nodes can ask for.
    pub(super) fn session_for<'a>(&'a self, block: &Block, (app, device): (Address, B256), peer: Option<Peer<'a>>) -> Session<'a> {
        let topic = B256::from(block.hash).concat_const(app.0).0;
        let mut tallies = lock(&self.store.tallies);
        let tally = tallies.get(&topic).cloned().unwrap_or_default();
        tallies.insert(topic, Arc::clone(&tally));
        Session { peer: peer.map(|peer| (peer, topic)), tally, device, ..self.session(block) }
    }

    /// Runs a call in the state after `block`, without changing it.
    ///
    /// # Errors
    /// [`AuthorityError::Chain`] if no provider gives a proof that it needs; [`AuthorityError::Proofs`] if it needs too many.
    pub fn run(&self, block: &Block, from: Address, to: Address, data: &[u8]) -> Result<Execution, AuthorityError> {
        self.session(block).run(&Call { chain_id: self.chain_id, block: *block, from, to, data: data.to_vec() })
    }

    /// The result of a function, or `None` if the contract has none that succeeds and returns that type.
    ///
    /// # Errors
    /// As [`Self::run`].
    pub fn read<C: SolCall>(&self, block: &Block, to: Address, call: &C) -> Result<Option<C::Return>, AuthorityError> {
        Ok(match self.run(block, Address::ZERO, to, &call.abi_encode())?.outcome {
            Outcome::Returned(data) => C::abi_decode_returns(&data).ok(),
            Outcome::Reverted(_) | Outcome::Failed(_) => None,
        })
    }

    /// The code at an address; a plain key has none.
    ///
    /// # Errors
    /// As [`Self::run`].
    pub fn code(&self, block: &Block, address: Address) -> Result<Bytes, AuthorityError> {
        self.session(block).prove(None, |source| ProvenState::new(block.state_root, source).code(address))
    }

    pub(super) fn slot(&self, block: &Block, address: Address, slot: U256) -> Result<U256, AuthorityError> {
        self.session(block).prove(None, |source| ProvenState::new(block.state_root, source).slot(address, slot))
    }

    /// Asks every provider for an account and some of its slots. An answer counts if it proves them all.
    fn ask_proof(&self, block: Block, address: Address, slots: Vec<U256>) -> Answers<Preimages> {
        let keys = Vec::from_iter(slots.iter().map(|slot| prefixed(B256::from(*slot))));
        let check = move |answer: Result<Value, Fault>| {
            let answer = answer?;
            let of_slots = answer.get("storageProof").and_then(Value::as_array).into_iter().flatten().map(|slot| slot.get("proof"));
            let lists = of_slots.chain([answer.get("accountProof")]).map(list).collect::<Result<Vec<_>, _>>()?;
            let offered = lists.into_iter().flatten().map(bytes::<Vec<u8>>).collect::<Result<Preimages, _>>()?;
            let mut source = |hash, _| offered.get(&hash);
            let mut state = ProvenState::new(block.state_root, &mut source);
            match state.account(address).and_then(|_| slots.iter().try_for_each(|slot| state.slot(address, *slot).map(drop))) {
                Ok(()) => Ok(state.into_proof()),
                Err(error @ ProofError::Missing(_)) => Err(Fault::Disproved(error.to_string())),
                Err(error) => Err(Fault::Other(format!("has another kind of state: {error}"))),
            }
        };
        self.ask(("eth_getProof", json!([prefixed(address), keys, at(&block)])), check, false)
    }

    /// The first answer that proves `wanted`, whose next preimage has this hash.
    fn fetch(&self, block: Block, hash: B256, wanted: Wanted) -> Result<Preimages, AuthorityError> {
        let check_code = move |answer: Result<Value, Fault>| {
            let offered = Preimages::from_iter([bytes::<Vec<u8>>(&answer?)?]);
            offered.get(&hash).map(|_| offered).ok_or_else(|| Fault::Disproved(ProofError::Missing(wanted).to_string()))
        };
        let mut answers = match wanted {
            Wanted::Account(address) => self.ask_proof(block, address, Vec::new()),
            Wanted::Slot(address, slot) => self.ask_proof(block, address, vec![slot]),
            Wanted::Code(address) => self.ask(("eth_getCode", json!([prefixed(address), at(&block)])), check_code, false),
        };
        let mut faults = Vec::new();
        let found = answers.find_map(|answer| answer.map_err(|fault| faults.push(fault)).ok());
        found.ok_or_else(|| AuthorityError::Chain(format!("no provider proves block {}: {}", block.number, faults.join("; "))))
    }

    /// The accounts and slots that a call reads, by the word of a quorum's first answers. A wrong list costs only time.
    fn access_lists(&self, call: &Call) -> impl Iterator<Item = Vec<(Address, Vec<U256>)>> {
        let item = |item: &Value| {
            let slot = |key| bytes::<[u8; 32]>(key).map(U256::from_be_bytes).ok();
            let slots: BTreeSet<U256> = item.get("storageKeys")?.as_array()?.iter().filter_map(slot).collect();
            Some((Address::new(bytes(item.get("address")?).ok()?), Vec::from_iter(slots)))
        };
        // A provider may lack this method, and may refuse a call that reverts.
        let parse = move |answer: Result<Value, Fault>| match answer {
            Ok(answer) => Ok(list(answer.get("accessList"))?.iter().filter_map(item).collect()),
            Err(Fault::Error(_)) => Ok(Vec::new()),
            Err(fault) => Err(fault),
        };
        let Call { from, to, data, block, .. } = call;
        let call = json!({"from": prefixed(from), "to": prefixed(to), "gas": format!("{GAS_MAX:#x}"), "data": prefixed(data)});
        self.ask(("eth_createAccessList", json!([call, at(block)])), parse, false).take(self.quorum).flatten()
    }
}

impl Session<'_> {
    /// A call from the zero address at this session's block.
    pub(super) fn call(&self, to: Address, call: &impl SolCall) -> Call {
        Call { chain_id: self.panel.chain_id, block: self.block, from: Address::ZERO, to, data: call.abi_encode() }
    }

    pub(super) fn run(&mut self, call: &Call) -> Result<Execution, AuthorityError> {
        self.slots_missed = 0;
        let execution = self.prove(Some(call), |source| call.run(source))?;
        let mut tally = lock(&self.tally);
        for (hash, bytes) in execution.proof.iter() {
            if tally.size_bytes + bytes.len() <= PROOF_BYTES_MAX && tally.hashes.insert(*hash) {
                tally.size_bytes += bytes.len();
            }
        }
        Ok(execution)
    }

    /// A panic of the EVM cannot leave the cache wrong, because each entry stands under its own hash.
    fn prove<T>(
        &mut self,
        call: Option<&Call>,
        read: impl FnOnce(&mut dyn FnMut(B256, Wanted) -> Option<Bytes>) -> Result<T, ProofError>,
    ) -> Result<T, AuthorityError> {
        let mut source = |hash, wanted| self.preimage(call, hash, wanted).map_err(|error| self.failure = Some(error)).ok().flatten();
        match guard::run(|| read(&mut source)) {
            Ok(proven) => proven.map_err(|error| self.failure.take().unwrap_or_else(|| AuthorityError::Chain(error.to_string()))),
            Err(guard::Panicked) => Err(AuthorityError::Denied { reason: "the contract met a defect of this node's EVM".to_owned() }),
        }
    }

    fn preimage(&mut self, call: Option<&Call>, hash: B256, wanted: Wanted) -> Result<Option<Bytes>, AuthorityError> {
        if let Some(bytes) = self.known(&hash) {
            return Ok(Some(bytes));
        }
        if let Some((peer, topic)) = self.peer.take() {
            self.offered.append(&peer(&topic).and_then(|answer| Preimages::decode(&answer).ok()).unwrap_or_default());
            return self.preimage(call, hash, wanted);
        }
        // One missing slot is usually that of a new guest. A second one shows a contract that is new or has changed.
        self.slots_missed += usize::from(matches!(wanted, Wanted::Slot(..)));
        if let (Some(call), 2, Wanted::Slot(..)) = (call, self.slots_missed, wanted) {
            self.fetch_ahead(call)?;
            return self.preimage(Some(call), hash, wanted);
        }
        let (store, key) = (&self.panel.store, (self.block.state_root, wanted));
        let mut flights = lock(&store.flights);
        let flight = match flights.get(&key) {
            Some(flight) => Arc::clone(flight),
            None => self.charge(1).map(|()| Arc::clone(flights.entry(key).or_default()))?,
        };
        drop(flights);
        let fetched = flight.get_or_init(|| {
            // A provider may show a block a moment before it has its state.
            let fetch = || self.panel.fetch(self.block, hash, wanted);
            let fetched = fetch().or_else(|_| (std::thread::sleep(CATCH_UP), fetch()).1);
            fetched.iter().flat_map(Preimages::iter).for_each(|(_, bytes)| store.keep(bytes.clone()));
            lock(&store.flights).remove(&key);
            fetched
        });
        fetched.as_ref().map(|proof| proof.get(&hash)).map_err(Clone::clone)
    }

    fn known(&self, hash: &B256) -> Option<Bytes> {
        let store = &self.panel.store;
        store.get(hash).or_else(|| self.offered.get(hash).inspect(|bytes| store.keep(bytes.clone())))
    }

    fn charge(&self, requests: usize) -> Result<(), AuthorityError> {
        let mut tally = lock(&self.tally);
        let of_device = tally.requests.get(&self.device).map_or(requests, |count| count + requests);
        for (count, limit) in [(of_device, REQUESTS_MAX), (tally.requests.values().sum::<usize>() + requests, APP_REQUESTS_MAX)] {
            if count > limit {
                return Err(AuthorityError::Proofs { limit });
            }
        }
        tally.requests.insert(self.device, of_device);
        Ok(())
    }

    /// Fetches at once what the call will read and the cache lacks. Its price is fixed, so that a liar's list costs the app nothing.
    fn fetch_ahead(&mut self, call: &Call) -> Result<(), AuthorityError> {
        self.charge(HINTS_MAX)?;
        let lacks = |address, slot| ProvenState::new(self.block.state_root, &mut |hash, _| self.known(&hash)).slot(address, slot).is_err();
        let requests_of = |(address, slots): (Address, Vec<U256>)| {
            let slots = Vec::from_iter(slots.into_iter().take(HINTS_MAX * SLOTS_AT_ONCE).filter(|slot| lacks(address, *slot)));
            Vec::from_iter(slots.chunks(SLOTS_AT_ONCE).map(|slots| (address, slots.to_vec())))
        };
        let of_provider = |accounts: Vec<_>| accounts.into_iter().take(2 * HINTS_MAX).flat_map(requests_of).take(HINTS_MAX);
        let requests = BTreeSet::from_iter(self.panel.access_lists(call).flat_map(of_provider));
        let pending = Vec::from_iter(requests.into_iter().map(|(address, slots)| self.panel.ask_proof(self.block, address, slots)));
        for proof in pending.into_iter().filter_map(|answers| answers.flatten().next()) {
            self.offered.append(&proof);
        }
        Ok(())
    }
}
