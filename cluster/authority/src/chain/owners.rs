//! Who owns a contract, and the calls that wait in its `AccessManager`.

use std::collections::{BTreeMap, BTreeSet};

use dstack_onchain::abi::{Manager, Ownable, Safe};
use dstack_onchain::functions::{self, Role};
use dstack_onchain::governance::manager_code;
use dstack_onchain::{Address, B256, SolEvent as _};
use dstack_protocol::chain::{Block, View};
use serde_json::{Value, json};

use super::panel::{Panel, prefixed};
use super::provider::{Fault, bytes, unexpected};
use crate::error::AuthorityError;

/// Limit on the requests for logs in one update. Providers commonly give 10,000 blocks at once, which makes a month of an OP-stack chain.
const LOG_REQUESTS_MAX: usize = 150;
/// Limit on the waiting calls and on the grants of roles that are kept.
const KEPT_MAX: usize = 256;
/// The code of a key that has delegated to a contract (EIP-7702). The key still controls the account.
const DELEGATED: [u8; 3] = [0xef, 0x01, 0x00];

/// The kind of an account.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Owner {
    Key(Address),
    /// A contract that answers as a Safe. Its code is not compared with a known one.
    Safe { address: Address, threshold: u64, owners: usize },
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
}

impl Panel {
    /// # Errors
    /// [`AuthorityError::Chain`].
    pub fn identify(&self, block: &Block, address: Address) -> Result<Owner, AuthorityError> {
        let code = self.code(block, address)?;
        if code.is_empty() || code.starts_with(&DELEGATED) {
            return Ok(Owner::Key(address));
        }
        // Creation code ends with the code that it deploys, which is most of it.
        if Some(manager_code()).is_some_and(|creation| creation.ends_with(&code) && 2 * code.len() > creation.len()) {
            return Ok(Owner::Manager(address));
        }
        Ok(match self.read(block, address, &Safe::getThresholdCall)?.zip(self.read(block, address, &Safe::getOwnersCall)?) {
            Some((threshold, owners)) => Owner::Safe { address, threshold: threshold.saturating_to(), owners: owners.len() },
            None => Owner::Contract(address),
        })
    }

    /// `None` if the contract names no owner.
    ///
    /// # Errors
    /// [`AuthorityError::Chain`], [`AuthorityError::NoContract`].
    pub fn owner_of(&self, block: &Block, contract: Address) -> Result<Option<Owner>, AuthorityError> {
        self.require_contract(block, contract)?;
        self.read(block, contract, &Ownable::ownerCall)?.filter(|owner| !owner.is_zero()).map(|owner| self.identify(block, owner)).transpose()
    }
}

type Log = (Vec<[u8; 32]>, Vec<u8>);

fn logs(answer: Result<Value, Fault>) -> Result<Vec<Log>, Fault> {
    fn list(value: Option<&Value>) -> Result<&Vec<Value>, Fault> {
        value.and_then(Value::as_array).ok_or_else(|| unexpected("a list", value.unwrap_or(&Value::Null)))
    }
    let log = |log: &Value| Ok((list(log.get("topics"))?.iter().map(bytes).collect::<Result<_, _>>()?, bytes(log.get("data").unwrap_or(&Value::Null))?));
    list(Some(&answer?))?.iter().map(log).collect()
}

/// What the logs of a manager tell, as far as the providers give them.
#[derive(Debug, Clone)]
pub struct History {
    pub manager: Address,
    /// Why calls or members may be missing.
    pub gap: Option<String>,
    /// The first block that the next update reads.
    next: u64,
    waiting: BTreeMap<B256, WaitingCall>,
    grants: BTreeSet<(u64, Address)>,
}

impl History {
    #[must_use]
    pub fn new(manager: Address) -> Self {
        Self { manager, gap: None, next: 0, waiting: BTreeMap::new(), grants: BTreeSet::new() }
    }

    /// Reads the new logs, the newest first, and drops the calls that no longer wait.
    ///
    /// # Errors
    /// [`AuthorityError::Chain`].
    pub fn update(&mut self, panel: &Panel, view: &View) -> Result<(), AuthorityError> {
        let (manager, topics) = (self.manager, [Manager::OperationScheduled::SIGNATURE_HASH, Manager::RoleGranted::SIGNATURE_HASH].map(prefixed));
        let due_s = |id| panel.read(&view.head, manager, &Manager::getScheduleCall { id }).map(|due| due.map_or(0, |due| due.to::<u64>()));
        for call in self.waiting.values_mut() {
            call.due_s = due_s(call.id)?;
        }
        self.waiting.retain(|_, call| call.due_s != 0);
        let (mut end, mut span) = (view.head.number.saturating_add(1), u64::MAX);
        for _ in 0..LOG_REQUESTS_MAX {
            let Some(last) = end.checked_sub(1).filter(|last| *last >= self.next) else { break };
            let first = end.saturating_sub(span).max(self.next);
            let filter = json!([{"address": prefixed(manager), "topics": [topics], "fromBlock": format!("{first:#x}"), "toBlock": format!("{last:#x}")}]);
            let found = match panel.agreed(("eth_getLogs", filter), logs) {
                Err(error) if first == last => return Err(error),
                Err(_) => {
                    span = ((end - first) / 4).clamp(1, 10_000);
                    continue;
                }
                Ok(found) => found,
            };
            for (topics, data) in found {
                if let Ok(granted) = Manager::RoleGranted::decode_raw_log(&topics, &data) {
                    self.grants.insert((granted.role, granted.account));
                } else if let Ok(Manager::OperationScheduled { id, caller, target, data, .. }) = Manager::OperationScheduled::decode_raw_log(&topics, &data)
                    && let due_s @ 1.. = due_s(id)?
                {
                    self.waiting.insert(id, WaitingCall { id, due_s, caller, target, data: data.to_vec() });
                }
                if self.waiting.len().max(self.grants.len()) >= KEPT_MAX {
                    self.gap = Some(format!("only {KEPT_MAX} calls and members are read"));
                    return Ok(());
                }
            }
            end = first;
        }
        if end > self.next {
            self.gap = Some(format!("the providers gave no logs before block {end}"));
        }
        // Later blocks may be replaced.
        self.next = view.settled.number;
        Ok(())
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
    pub fn publish(before: &[WaitingCall], now: &[WaitingCall]) {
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
