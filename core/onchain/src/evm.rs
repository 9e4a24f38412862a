//! Calls of contracts, run in a local EVM on proven state.
//!
//! Nodes agree only on a block's number, time, hash and state root. A contract that asks for more, or for a precompiled contract that is
//! not run here, ends the whole call. If only its own frame failed, its caller could go on to another result than on the chain.
//!
//! Never: changes the state, or invents a value. Source: ADR 0070.

use alloy_primitives::{Address, B256, Bytes, U256};
use dstack_protocol::chain::Block;
use revm::bytecode::{Bytecode, opcode};
use revm::context::result::{EVMError, ExecutionResult};
use revm::context::{Context, ContextTr as _, Evm, TxEnv};
use revm::database_interface::{DBErrorMarker, Database};
use revm::handler::instructions::EthInstructions;
use revm::handler::{EthFrame, Handler as _, MainnetContext, MainnetHandler, PrecompileProvider, precompile_output_to_interpreter_result};
use revm::interpreter::instructions::system;
use revm::interpreter::interpreter::EthInterpreter;
use revm::interpreter::{CallInputs, Instruction, InstructionContext, InstructionResult, InterpreterResult, gas};
use revm::precompile::{hash, identity, secp256k1};
use revm::primitives::AddressSet;
use revm::primitives::hardfork::SpecId;
use revm::state::AccountInfo;

use crate::state::{Preimages, ProofError, ProvenState, Source};

/// Gas of one call, which bounds the time and the memory that a hostile contract takes.
pub const GAS_MAX: u64 = 3_000_000;
/// Longest result, bytes.
const RESULT_BYTES_MAX: usize = 32 * 1024;
/// Limit on the signatures that one call recovers. Their gas is low for the time that they take.
const RECOVERIES_MAX: usize = 16;
/// Limit on the blocks of 136 bytes that one call hashes with Keccak, for the same reason.
const HASHED_BLOCKS_MAX: usize = 4096;
/// The rules of the EVM. Kept witnesses are repeated under them, so a later fork needs a new version of their format.
const SPEC: SpecId = SpecId::OSAKA;
/// The instructions that read parts of a block on which nodes do not agree.
const UNKNOWN_PARTS: [u8; 6] =
    [opcode::BLOCKHASH, opcode::COINBASE, opcode::DIFFICULTY, opcode::GASLIMIT, opcode::BASEFEE, opcode::BLOBBASEFEE];

/// A call without value, in the state after a block.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Call {
    pub chain_id: u64,
    pub block: Block,
    pub from: Address,
    pub to: Address,
    pub data: Vec<u8>,
}

/// The end of a call, which is the same on every node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    Returned(Vec<u8>),
    /// A contract without the function reverts with no data.
    Reverted(Vec<u8>),
    /// The rest of a sentence that begins with "the contract".
    Failed(String),
}

/// A call that has run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Execution {
    pub outcome: Outcome,
    /// The preimages with which it can be repeated.
    pub proof: Preimages,
    /// Whether it would change a slot as a transaction.
    pub changes_storage: bool,
}

impl Call {
    /// # Errors
    /// [`ProofError::Missing`] or [`ProofError::Malformed`]. A limit that the contract exceeds is an outcome.
    pub fn run(&self, source: Source<'_>) -> Result<Execution, ProofError> {
        let mut context: Host<'_> =
            Context::new(Accounts { state: ProvenState::new(self.block.state_root, source), hashed_blocks: 0 }, SPEC);
        context.cfg.chain_id = self.chain_id;
        (context.block.number, context.block.timestamp) = (U256::from(self.block.number), U256::from(self.block.time));
        let data = Bytes::copy_from_slice(&self.data);
        context.tx = TxEnv { caller: self.from, kind: self.to.into(), data, gas_limit: GAS_MAX, ..TxEnv::default() };
        let mut instructions = EthInstructions::new_mainnet_with_spec(SPEC);
        UNKNOWN_PARTS.into_iter().for_each(|code| instructions.insert_instruction(code, Instruction::new(refuse), 0));
        instructions.insert_instruction(opcode::KECCAK256, Instruction::new(keccak), gas::KECCAK256 as u16);
        let mut evm: Evm<_, _, _, _, EthFrame<EthInterpreter>> = Evm::new(context, instructions, Precompiles::default());
        // A system call has no fees and no nonce, so it needs no proof of its sender.
        let outcome = match MainnetHandler::<_, EVMError<Stop>, _>::default().run_system_call(&mut evm) {
            Ok(result) if result.output().is_some_and(|output| output.len() > RESULT_BYTES_MAX) => {
                Outcome::Failed(format!("answers more than {RESULT_BYTES_MAX} bytes"))
            }
            Ok(ExecutionResult::Success { output, .. }) => Outcome::Returned(output.into_data().into()),
            Ok(ExecutionResult::Revert { output, .. }) => Outcome::Reverted(output.into()),
            Ok(ExecutionResult::Halt { reason, .. }) => Outcome::Failed(format!("fails: {reason}")),
            Err(EVMError::Database(Stop::Unproven(error))) if error != ProofError::TooMuch => return Err(error),
            Err(EVMError::Database(stop)) => Outcome::Failed(stop.to_string()),
            Err(error) => Outcome::Failed(error.to_string()),
        };
        let journal = evm.ctx.journaled_state;
        let changes_storage = journal.inner.state.values().any(|account| account.changed_storage_slots().next().is_some());
        Ok(Execution { outcome, proof: journal.database.state.into_proof(), changes_storage })
    }
}

type Host<'a> = MainnetContext<Accounts<'a>>;

/// The reason for which a call ends in all its frames.
#[derive(Debug, thiserror::Error)]
enum Stop {
    #[error(transparent)]
    Unproven(#[from] ProofError),
    #[error("reads more of a block than its number and time")]
    UnknownPart,
    #[error("hashes more than {HASHED_BLOCKS_MAX} blocks with Keccak")]
    Hashing,
}

impl DBErrorMarker for Stop {}

type Step<'a, 'b> = InstructionContext<'a, Host<'b>, EthInterpreter>;

fn stop(host: &mut Host<'_>, reason: Stop) -> Result<(), InstructionResult> {
    *host.error() = Err(reason.into());
    Err(InstructionResult::FatalExternalError)
}

fn refuse(step: Step<'_, '_>) -> Result<(), InstructionResult> {
    stop(step.host, Stop::UnknownPart)
}

fn keccak(Step { interpreter, host }: Step<'_, '_>) -> Result<(), InstructionResult> {
    let size_bytes: usize = interpreter.stack.peek(1)?.saturating_to();
    system::keccak256(Step { interpreter, host: &mut *host })?;
    host.db_mut().hashed_blocks += size_bytes / 136 + 1;
    if host.db().hashed_blocks > HASHED_BLOCKS_MAX { stop(host, Stop::Hashing) } else { Ok(()) }
}

struct Accounts<'a> {
    state: ProvenState<'a>,
    hashed_blocks: usize,
}

impl Database for Accounts<'_> {
    type Error = Stop;

    /// The code comes with its account, because providers give it only by address.
    fn basic(&mut self, address: Address) -> Result<Option<AccountInfo>, Stop> {
        let Some(account) = self.state.account(address)? else { return Ok(None) };
        let code = self.state.code(address)?;
        // Code from before EIP-3541 may begin like a delegation without being one.
        let code = Bytecode::new_raw_checked(code.clone()).unwrap_or_else(|_| Bytecode::new_legacy(code));
        Ok(Some(AccountInfo::new(account.balance, account.nonce, account.code_hash, code)))
    }

    fn code_by_hash(&mut self, _: B256) -> Result<Bytecode, Stop> {
        Err(Stop::UnknownPart)
    }

    fn storage(&mut self, address: Address, slot: U256) -> Result<U256, Stop> {
        Ok(self.state.slot(address, slot)?)
    }

    fn block_hash(&mut self, _: u64) -> Result<B256, Stop> {
        Err(Stop::UnknownPart)
    }
}

/// The precompiled contracts that are cheap and equal on all chains. The others' addresses (EIP-1352) must not pass for empty accounts.
#[derive(Default)]
struct Precompiles {
    warm: AddressSet,
    recoveries: usize,
}

impl PrecompileProvider<Host<'_>> for Precompiles {
    type Output = InterpreterResult;

    fn set_spec(&mut self, _: SpecId) -> bool {
        false
    }

    fn run(&mut self, context: &mut Host<'_>, inputs: &CallInputs) -> Result<Option<InterpreterResult>, String> {
        let precompile = match u16::try_from(U256::from_be_slice(inputs.bytecode_address.as_slice())) {
            Ok(0) | Err(_) => return Ok(None),
            Ok(1) if self.recoveries == RECOVERIES_MAX => return Err(format!("recovers more than {RECOVERIES_MAX} signatures")),
            Ok(1) => {
                self.recoveries += 1;
                secp256k1::ECRECOVER
            }
            Ok(2) => hash::SHA256,
            Ok(4) => identity::FUN,
            Ok(number) => return Err(format!("calls the precompiled contract {number:#x}, which nodes do not run")),
        };
        let output = precompile.execute(&inputs.input.as_bytes(context), inputs.gas_limit, inputs.reservoir);
        Ok(Some(precompile_output_to_interpreter_result(output.map_err(|error| error.to_string())?, inputs.gas_limit)))
    }

    fn warm_addresses(&self) -> &AddressSet {
        &self.warm
    }
}
