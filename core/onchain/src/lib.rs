//! Calls of dstack's contracts, and of the contracts that own them.
//!
//! [`abi`] has the functions that nodes call, [`functions`] those by which owners change a contract, [`governance`] the calls that put a
//! contract under a threshold and a delay, and [`transaction`] the two ways to send them. [`state`] reads a chain's state from proofs, [`evm`]
//! runs a call on it, and a [`witness`] keeps what an auditor needs to run it again.
//!
//! Never: does I/O, or decodes a contract's storage. Source: dstack/on-chain.md; dstack/0.6.7.md §12; ADR 0069; ADR 0070.
#![forbid(unsafe_code)]

pub mod abi;
pub mod evm;
pub mod functions;
pub mod governance;
pub mod state;
pub mod transaction;
pub mod witness;

pub use alloy_primitives::{Address, B256, Bytes, U256, keccak256};
pub use alloy_sol_types::{SolCall, SolEvent};

/// A call, or an argument of one, that cannot be made.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("expected {expected}, got {got}")]
pub struct CallError {
    pub expected: String,
    pub got: String,
}

/// Parses 40 hex digits with an optional `0x`. Mixed case must be the checksum of EIP-55.
pub fn address(text: &str) -> Result<Address, CallError> {
    let wrong = |expected: &str| CallError { expected: expected.to_owned(), got: format!("{text:?}") };
    let (address, digits): (Address, _) = (text.parse().map_err(|_| wrong("an address of 40 hex digits"))?, text.trim_start_matches("0x"));
    let is_mixed = digits.bytes().any(|byte| byte.is_ascii_lowercase()) && digits.bytes().any(|byte| byte.is_ascii_uppercase());
    if is_mixed && !address.to_checksum(None).ends_with(digits) { Err(wrong("an address with a right checksum")) } else { Ok(address) }
}
