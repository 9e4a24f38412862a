//! The calls that make a new `AccessManager` the owner of dstack's contracts.
//!
//! The manager is created by these calls, at an address that follows from its code and its first admin. So nobody has to vouch that it has
//! no other admin. Source: ADR 0069.

use alloy_primitives::{Address, B256, U256, address, keccak256};
use alloy_sol_types::{SolCall, SolValue as _};

use crate::abi::{Manager, Ownable};
use crate::functions::{Role, name, selector};
use crate::transaction::Call;

/// The deterministic deployment proxy, which OP-stack chains, Ethereum and anvil have.
pub const DEPLOYER: Address = address!("4e59b44847b379578588920cA78FbF26c0B4956C");

/// Number of managers that one Safe can make.
const MANAGERS_MAX: u16 = 1024;

/// Creation code of `AccessManager` in `@openzeppelin/contracts` 5.7.0 (MIT licence). A test compares it with the package.
#[must_use]
pub fn manager_code() -> Vec<u8> {
    hex::decode(include_str!("access_manager.hex").replace('\n', "")).expect("the file has hex digits")
}

/// The salt and the creation code of the manager with this first admin and number.
fn creation(admin: Address, number: u16) -> (B256, Vec<u8>) {
    (U256::from(number).into(), [manager_code(), admin.abi_encode()].concat())
}

/// The addresses of the managers that `admin` can get, by their numbers. Whatever is at one of them began with that admin alone.
pub fn managers_of(admin: Address) -> impl Iterator<Item = (u16, Address)> {
    let code_hash = keccak256(creation(admin, 0).1);
    (0..MANAGERS_MAX).map(move |number| (number, DEPLOYER.create2(B256::from(U256::from(number)), code_hash)))
}

/// A contract that the Safe owns, or may accept.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Governed {
    pub contract: Address,
    /// Whether a new owner must accept, as from dstack 0.6.0 on.
    pub has_two_steps: bool,
    /// Whether the Safe has yet to accept it.
    pub is_offered: bool,
}

/// Who may do what after which delay.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Plan {
    /// An unused one of [`managers_of`] the Safe.
    pub manager: (u16, Address),
    pub contracts: Vec<Governed>,
    /// Governor, upgrader and admin.
    pub safe: Address,
    pub guardian: Address,
    /// Delay of the governor, seconds.
    pub delay_s: u32,
    /// Delay of the upgrader and the admin, seconds.
    pub admin_delay_s: u32,
}

impl Plan {
    /// The calls that the Safe makes as one transaction. Anybody can create the manager beforehand, so that step is optional.
    #[must_use]
    pub fn calls(&self, is_created: bool) -> Vec<Call> {
        let (manager, (salt, code), mut calls) = (self.manager.1, creation(self.safe, self.manager.0), Vec::new());
        let mut add = |to, data, meaning: String| calls.push(Call { to, data, meaning });
        let grant = |role: Role, account, delay| Manager::grantRoleCall { role: role as u64, account, delay }.abi_encode();
        let assign = |target, signatures: Vec<&str>, role: Role| {
            let selectors = signatures.into_iter().map(|signature| selector(signature).into()).collect();
            Manager::setTargetFunctionRoleCall { target, selectors, role: role as u64 }.abi_encode()
        };
        if !is_created {
            add(DEPLOYER, [&salt[..], &code].concat(), format!("create the AccessManager {manager}, with the Safe as its admin"));
        }
        add(manager, grant(Role::Guardian, self.guardian, 0), format!("make {} the guardian, without a delay", self.guardian));
        for (role, called, delay) in [(Role::Governor, "governor", self.delay_s), (Role::Upgrader, "upgrader", self.admin_delay_s)] {
            add(manager, grant(role, self.safe, delay), format!("make the Safe the {called}, with a delay of {delay} s"));
            let guard = Manager::setRoleGuardianCall { role: role as u64, guardian: Role::Guardian as u64 };
            add(manager, guard.abi_encode(), format!("let the guardian cancel the calls of the {called}"));
        }
        // This does not change who may call them. A guardian who could cancel `revokeRole` could never be dismissed.
        let guarded = Role::Admin.functions().filter(|signature| name(signature) != "revokeRole").collect();
        add(manager, assign(manager, guarded, Role::Upgrader), "let the guardian cancel changes of roles, except dismissals".to_owned());
        for &Governed { contract, has_two_steps, is_offered } in &self.contracts {
            for (role, what) in [(Role::Governor, "additions"), (Role::Guardian, "removals"), (Role::Upgrader, "upgrades")] {
                add(manager, assign(contract, role.functions().collect(), role), format!("assign the {what} of {contract}"));
            }
            let accept = Ownable::acceptOwnershipCall.abi_encode();
            if is_offered {
                add(contract, accept.clone(), format!("accept {contract}"));
            }
            // The manager accepts as the admin, who has no delay yet.
            add(contract, Ownable::transferOwnershipCall { next: manager }.abi_encode(), format!("give {contract} to the manager"));
            if has_two_steps {
                add(manager, Manager::executeCall { target: contract, data: accept.into() }.abi_encode(), "accept it there".to_owned());
            }
        }
        add(manager, grant(Role::Admin, self.safe, self.admin_delay_s), format!("give the admin a delay of {} s", self.admin_delay_s));
        calls
    }
}
