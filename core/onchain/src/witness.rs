//! Witnesses: the calls by which a contract allowed guests, with the proofs from which anybody can repeat them.
//!
//! A file is `{ check(4) ‖ lp4(Witness) }*`, where `check` is the complement of the length, so that a damaged length hides nothing.
//! Each witness has only the preimages that no earlier one in its file has.
//!
//! Never: tells whether a block is the chain's, or whether a guest was what the call says. Source: ADR 0070.

use alloy_primitives::{Address, B256};
use alloy_sol_types::SolCall;
use dstack_protocol::chain::Block;
use dstack_protocol::codec::{Reader, Writer};
use dstack_protocol::{DecodeError, Wire};

use crate::abi::{AppBootInfo, Kms, KmsWithoutTickets};
use crate::evm::{Call, Outcome};
use crate::state::{Preimages, ProofError};

/// The folder of a node's data folder that has its files of witnesses.
pub const FOLDER: &str = "witnesses";
/// The end of their names.
pub const SUFFIX: &str = ".witness";
/// A file that has reached this size gets no further witness, bytes.
pub const FILE_FULL_BYTES: usize = 1024 * 1024;
/// Largest file, bytes.
pub const FILE_BYTES_MAX: usize = FILE_FULL_BYTES + 8 + Witness::BYTES_MAX;
/// Longest calldata. Strings that overlap in it take quadratic memory when they are decoded.
const DATA_BYTES_MAX: usize = 16 * 1024;
/// The smallest part of a file that a disk can lose, bytes.
const SECTOR_BYTES: usize = 512;
const LABEL: &str = "DKMS-V1-WITNESS";

/// `"DKMS-V1-WITNESS" ‖ version(1)=1 ‖ chain_id(8) ‖ Block ‖ contract(20) ‖ lp4(calldata) ‖ Preimages`. The sender is the zero address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Witness {
    pub call: Call,
    pub proof: Preimages,
}

impl Wire for Witness {
    const BYTES_MAX: usize = 256 + DATA_BYTES_MAX + Preimages::BYTES_MAX;
    fn write(&self, w: &mut Writer) {
        let Call { chain_id, block, to, data, .. } = &self.call;
        w.label_v1(LABEL).u64(*chain_id).value(block).raw(to.as_slice()).lp4(data).value(&self.proof);
    }
    fn read(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        r.label_v1(LABEL)?;
        let (chain_id, block, to) = (r.u64("chain_id")?, Block::read(r)?, r.array("contract")?.into());
        let call = Call { chain_id, block, from: Address::ZERO, to, data: r.lp4("calldata", DATA_BYTES_MAX)?.to_vec() };
        Ok(Self { call, proof: Preimages::read(r)? })
    }
}

/// Why a file does not show what it should. It is damaged, or its node lied.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum WitnessError {
    #[error(transparent)]
    Undecodable(#[from] DecodeError),
    #[error("block {number}: {source}")]
    Unproven { number: u64, source: ProofError },
    #[error("block {number}: the call is no approval of a guest")]
    NoApproval { number: u64 },
}

/// A guest that a contract allowed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Approval {
    pub chain_id: u64,
    pub contract: Address,
    pub block: Block,
    pub app: Address,
    pub compose_hash: B256,
    pub os_image_hash: B256,
}

impl Witness {
    /// Its entry in a file.
    #[must_use]
    pub fn entry(&self) -> Vec<u8> {
        let (mut w, encoded) = (Writer::default(), self.encode());
        w.u32(!(encoded.len() as u32)).lp4(&encoded);
        w.into_bytes()
    }
}

/// Repeats each call of a file. It also returns the size of what a crash has left at the end: a short entry, or one that runs into zeros.
pub fn repeat(file: &[u8]) -> Result<(Vec<Approval>, usize), WitnessError> {
    let (mut approvals, mut known, mut r) = (Vec::new(), Preimages::default(), Reader::new(file));
    let zeros_from = file.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
    loop {
        let begin = file.len() - r.remaining();
        let entry = r.u32("check").and_then(|check| match r.u32("length")? {
            length if length == !check => r.take("witness", length as usize),
            _ => Err(DecodeError::Field { field: "length", reason: "differs from its check" }),
        });
        let is_torn = matches!(entry, Err(DecodeError::Truncated { .. }))
            || zeros_from <= begin
            || zeros_from.next_multiple_of(SECTOR_BYTES) < file.len() - r.remaining();
        match entry.and_then(Witness::decode).map_err(WitnessError::from).and_then(|witness| approval(witness, &mut known)) {
            Ok(approval) => approvals.push(approval),
            Err(_) if is_torn => return Ok((approvals, file.len() - begin)),
            Err(error) => return Err(error),
        }
    }
}

fn approval(Witness { call, proof }: Witness, known: &mut Preimages) -> Result<Approval, WitnessError> {
    known.append(&proof);
    let number = call.block.number;
    let execution = call.run(&mut |hash, _| known.get(&hash)).map_err(|source| WitnessError::Unproven { number, source })?;
    let guest = allowed_guest(&call.data, &execution.outcome).ok_or(WitnessError::NoApproval { number })?;
    let (app, compose_hash, os_image_hash) = (guest.appId, guest.composeHash, guest.osImageHash);
    Ok(Approval { chain_id: call.chain_id, contract: call.to, block: call.block, app, compose_hash, os_image_hash })
}

/// The guest of a call to a `DstackKms` of any version, if the outcome allows it.
#[must_use]
pub fn allowed_guest(data: &[u8], outcome: &Outcome) -> Option<AppBootInfo> {
    fn both<C: SolCall>(data: &[u8], result: &[u8]) -> Option<(C, C::Return)> {
        C::abi_decode(data).ok().and_then(|call| Some((call, C::abi_decode_returns(result).ok()?)))
    }
    let Outcome::Returned(result) = outcome else { return None };
    both::<Kms::authorizeAppCall>(data, result)
        .map(|(call, answer)| (call.request.info, answer.authorized))
        .or_else(|| both::<KmsWithoutTickets::authorizeAppCall>(data, result).map(|(call, answer)| (call.request.info, answer.authorized)))
        .or_else(|| both::<Kms::isAppAllowedCall>(data, result).map(|(call, answer)| (call.info, answer.allowed)))
        .and_then(|(guest, is_allowed)| is_allowed.then_some(guest))
}
