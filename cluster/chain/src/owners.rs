//! The owner of a contract, and the calls that wait in its `AccessManager`.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use dstack_authority::AuthorityError;
use dstack_onchain::abi::{Manager, Ownable, Safe};
use dstack_onchain::functions::{self, Role};
use dstack_onchain::governance::{manager_code, managers_of};
use dstack_onchain::{Address, B256, SolEvent as _, U256, keccak256};
use dstack_protocol::chain::{Block, View};
use serde_json::{Value, json};

use super::panel::{Panel, prefixed};
use super::provider::{Fault, bytes, list};

/// Limit on the requests for logs in one update. Providers commonly give 10,000 blocks at once, which makes a month of an OP-stack chain.
const LOG_REQUESTS_MAX: usize = 150;
/// Limit on the waiting calls and on the grants of roles that are kept.
const KEPT_MAX: usize = 256;
const KEPT_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Limit on the calls by which one update examines new logs.
const LOOKUPS_MAX: usize = 2048;
/// Number of unreadable parts after which an update gives up.
const FAILURES_MAX: usize = 4;
/// Length of the part of a manager's creation code that is not deployed.
const CONSTRUCTOR_BYTES: usize = 1225;
/// The code of a key that has delegated to a contract (EIP-7702). The key still controls the account.
const DELEGATED: [u8; 3] = [0xef, 0x01, 0x00];

/// The kind of an account.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Owner {
    Key(Address),
    /// A contract that answers as a Safe. Its code is not compared with a known one.
    Safe {
        address: Address,
        threshold: u64,
        owners: usize,
    },
    /// OpenZeppelin's `AccessManager` 5.7.0, known by its code.
    Manager(Address),
    Contract(Address),
}

impl Owner {
    #[must_use]
    pub const fn address(self) -> Address {
        let (Self::Key(address) | Self::Safe { address, .. } | Self::Manager(address) | Self::Contract(address)) = self;
        address
    }
}

/// An account with a role in a manager.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Member {
    pub role: u64,
    pub account: Owner,
    pub delay_s: u32,
}

/// A scheduled call that was neither executed nor cancelled, and has not expired.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WaitingCall {
    pub id: B256,
    /// From when it can be executed, Unix seconds.
    pub due_s: u64,
    pub caller: Address,
    pub target: Address,
    pub data: Vec<u8>,
    /// Whether its function has a role, whose guardian can cancel it.
    pub is_guarded: bool,
}

impl Panel {
    /// # Errors
    /// [`AuthorityError::Chain`].
    pub fn identify(&self, block: &Block, address: Address) -> Result<Owner, AuthorityError> {
        let code = self.code(block, address)?;
        if code.is_empty() || code.starts_with(&DELEGATED) {
            return Ok(Owner::Key(address));
        }
        if manager_code().get(CONSTRUCTOR_BYTES..) == Some(&code[..]) {
            return Ok(Owner::Manager(address));
        }
        Ok(match self.read(block, address, &Safe::getThresholdCall)?.zip(self.read(block, address, &Safe::getOwnersCall)?) {
            Some((threshold, owners)) => Owner::Safe { address, threshold: threshold.saturating_to(), owners: owners.len() },
            None => Owner::Contract(address),
        })
    }

    /// The address whose code a contract runs: its own, or the one that it is a proxy for.
    ///
    /// # Errors
    /// [`AuthorityError::Chain`].
    pub fn implementation(&self, block: &Block, contract: Address) -> Result<Address, AuthorityError> {
        // The slot of ERC-1967.
        let word = self.slot(block, contract, U256::from_be_bytes(keccak256("eip1967.proxy.implementation").0) - U256::ONE)?;
        Ok(if word.is_zero() { contract } else { Address::from_word(word.into()) })
    }

    /// `None` if the contract names no owner.
    ///
    /// # Errors
    /// [`AuthorityError::Chain`], [`AuthorityError::NoContract`].
    pub fn owner_of(&self, block: &Block, contract: Address) -> Result<Option<Owner>, AuthorityError> {
        self.require_contract(block, contract)?;
        self.read(block, contract, &Ownable::ownerCall)?
            .filter(|owner| !owner.is_zero())
            .map(|owner| self.identify(block, owner))
            .transpose()
    }
}

/// When a call is due; 0 if it does not wait.
fn due_s(panel: &Panel, head: &Block, manager: Address, id: B256) -> Result<u64, AuthorityError> {
    Ok(panel.read(head, manager, &Manager::getScheduleCall { id })?.map_or(0, |due| due.to()))
}

type Log = (Vec<[u8; 32]>, Vec<u8>);

fn logs(answer: Result<Value, Fault>) -> Result<Vec<Log>, Fault> {
    let log = |log: &Value| {
        Ok((list(log.get("topics"))?.iter().map(bytes).collect::<Result<_, _>>()?, bytes(log.get("data").unwrap_or(&Value::Null))?))
    };
    list(Some(&answer?))?.iter().map(log).collect()
}

/// What the logs of a manager tell, as far as the providers give them.
#[derive(Debug, Clone)]
pub struct History {
    pub manager: Address,
    /// Whether its address proves that it began with one admin, whom the logs name. Equal code could have come with hidden ones.
    pub has_known_origin: bool,
    /// The first block that the next update reads as a new one.
    next: u64,
    /// The blocks that a later update must read again, ascending.
    unread: Vec<Range<u64>>,
    waiting: BTreeMap<B256, WaitingCall>,
    grants: BTreeSet<(u64, Address)>,
}

impl History {
    #[must_use]
    pub fn new(manager: Address) -> Self {
        Self { manager, has_known_origin: false, next: 0, unread: Vec::new(), waiting: BTreeMap::new(), grants: BTreeSet::new() }
    }

    /// Why calls or members may be missing. A thief can cause this, so it is an alarm.
    #[must_use]
    pub fn gap(&self) -> Option<String> {
        Some(format!("not all logs of the blocks {} to {} could be read", self.unread.first()?.start, self.unread.last()?.end - 1))
    }

    /// Drops the calls that no longer wait, and reads the new logs and those that were left over, the newest first.
    ///
    /// # Errors
    /// [`AuthorityError::Chain`].
    pub fn update(&mut self, panel: &Panel, view: &View) -> Result<(), AuthorityError> {
        for call in self.waiting.values_mut() {
            call.due_s = due_s(panel, &view.head, self.manager, call.id)?;
        }
        self.waiting.retain(|_, call| call.due_s != 0);
        let topics = [Manager::OperationScheduled::SIGNATURE_HASH, Manager::RoleGranted::SIGNATURE_HASH].map(prefixed);
        let (mut due, mut left, mut span, mut lookups) = (self.unread.clone(), Vec::new(), u64::MAX, LOOKUPS_MAX);
        due.push(self.next..view.head.number.saturating_add(1));
        for _ in 0..LOG_REQUESTS_MAX {
            due.retain(|range| !range.is_empty());
            let Some(range) = due.last_mut().filter(|_| left.len() < FAILURES_MAX) else { break };
            let part = range.end.saturating_sub(span).max(range.start)..range.end;
            let [first, last] = [part.start, part.end - 1].map(|number| format!("{number:#x}"));
            let filter = json!([{"address": prefixed(self.manager), "topics": [topics], "fromBlock": first, "toBlock": last}]);
            let found = panel.agreed(("eth_getLogs", filter), logs);
            if found.is_err() && first != last {
                span = ((part.end - part.start) / 4).clamp(1, 10_000);
                continue;
            }
            (range.end, span) = (part.start, span.saturating_add(span.div_ceil(4)));
            let (mut is_whole, knew_origin) = (found.is_ok(), self.has_known_origin);
            for log in found.unwrap_or_default() {
                is_whole &= self.take(panel, &view.head, &log, &mut lookups)?;
            }
            left.extend((!is_whole).then_some(part));
            // There is nothing before its creation.
            if self.has_known_origin && !knew_origin {
                due.clear();
            }
        }
        left.extend(due.into_iter().filter(|range| !range.is_empty()));
        left.sort_by_key(|range| range.start);
        left.dedup_by(|later, earlier| (later.start <= earlier.end).then(|| earlier.end = earlier.end.max(later.end)).is_some());
        // Blocks after the settled one may be replaced.
        (self.unread, self.next) = (left, view.settled.number);
        Ok(())
    }

    /// Returns false if there was no room for the log. Calls that no guardian can cancel have their own, so that they hide no others.
    fn take(&mut self, panel: &Panel, head: &Block, (topics, data): &Log, lookups: &mut usize) -> Result<bool, AuthorityError> {
        if let Ok(Manager::RoleGranted { role, account, isNew, .. }) = Manager::RoleGranted::decode_raw_log(topics, data) {
            if self.grants.len() >= KEPT_MAX {
                return Ok(false);
            }
            self.grants.insert((role, account));
            self.has_known_origin |= isNew && role == Role::Admin as u64 && managers_of(account).any(|(_, at)| at == self.manager);
        }
        let scheduled = Manager::OperationScheduled::decode_raw_log(topics, data).ok().filter(|it| !self.waiting.contains_key(&it.id));
        let Some(Manager::OperationScheduled { id, caller, target, data, .. }) = scheduled else { return Ok(true) };
        let mut may_ask = || lookups.checked_sub(1).map(|left| *lookups = left).is_some();
        // Operators can give a role to a function that this program does not know, so the manager is asked about every selector.
        let is_guarded = match data.first_chunk::<4>().copied() {
            Some(_) if !may_ask() => return Ok(false),
            Some(selector) => {
                let role = panel.read(head, self.manager, &Manager::getTargetFunctionRoleCall { target, selector: selector.into() })?;
                role.is_some_and(|role| role != Role::Admin as u64)
            }
            None => false,
        };
        let sizes = Vec::from_iter(self.waiting().filter(|call| call.is_guarded == is_guarded).map(|call| call.data.len()));
        if sizes.len() >= KEPT_MAX || sizes.iter().sum::<usize>() >= KEPT_BYTES_MAX || !may_ask() {
            return Ok(false);
        }
        if let due_s @ 1.. = due_s(panel, head, self.manager, id)? {
            self.waiting.insert(id, WaitingCall { id, due_s, caller, target, data: data.to_vec(), is_guarded });
        }
        Ok(true)
    }

    pub fn waiting(&self) -> impl Iterator<Item = &WaitingCall> {
        self.waiting.values()
    }

    /// The accounts that have a role at `block`.
    ///
    /// # Errors
    /// [`AuthorityError::Chain`].
    pub fn members(&self, panel: &Panel, block: &Block) -> Result<Vec<Member>, AuthorityError> {
        let mut members = Vec::new();
        for &(role, account) in &self.grants {
            if let Some(found) = panel.read(block, self.manager, &Manager::hasRoleCall { role, account })?.filter(|found| found.isMember) {
                members.push(Member { role, account: panel.identify(block, account)?, delay_s: found.delay });
            }
        }
        Ok(members)
    }

    /// Sets `kms_authority_waiting_calls` for each function that is among these calls, or was among those `before`.
    /// A gap counts as a call of `unread`.
    pub fn publish(before: &[WaitingCall], now: &[WaitingCall], has_gap: bool) {
        metrics::gauge!("kms_authority_waiting_calls", "function" => "unread").set(u8::from(has_gap));
        let name = |call: &WaitingCall| functions::signature_of(&call.data).map_or("unknown", functions::name);
        for function in before.iter().chain(now).map(name) {
            let count = now.iter().filter(|call| name(call) == function).count();
            metrics::gauge!("kms_authority_waiting_calls", "function" => function).set(u32::try_from(count).unwrap_or(u32::MAX));
        }
    }
}

impl WaitingCall {
    /// The call in words.
    #[must_use]
    pub fn describe(&self) -> String {
        functions::describe(&self.data)
    }
}

impl Member {
    /// The role as `dstack chain govern` numbers them.
    #[must_use]
    pub fn known_role(&self) -> Option<Role> {
        Role::ALL.into_iter().find(|role| *role as u64 == self.role)
    }
}
