//! Fuzz target for what comes from a chain or is kept of it: witnesses, trie nodes, contracts' code, calls and reverts.

use dstack_onchain::evm::Call;
use dstack_onchain::state::{Preimages, ProvenState};
use dstack_onchain::{Address, B256, U256, abi, functions, keccak256, witness};
use dstack_protocol::Wire as _;
use dstack_protocol::chain::Block;

const CONTRACT: Address = Address::repeat_byte(0xc0);

pub(crate) fn run(data: &[u8]) {
    let Some((selector, data)) = data.split_first() else { return };
    match selector % 5 {
        0 => assert!(witness::repeat(data).map_or(0, |(_, torn_bytes)| torn_bytes) <= data.len(), "a torn end is part of its file"),
        1 => drop(ProvenState::new(keccak256(data).0, &mut |_, _| Some(data.to_vec().into())).slot(CONTRACT, U256::ZERO)),
        2 => contract(data),
        3 => assert!(!functions::describe(data).chars().any(char::is_control), "a call cannot write on the operator's screen"),
        _ => drop(abi::revert_reason(data)),
    }
}

/// Runs `code` as the only account of a chain. Whatever it does is an outcome, which the proof of that run gives again.
fn contract(code: &[u8]) {
    let word = |hash: B256| [&[0xa0], hash.as_slice()].concat();
    // In RLP: the account [nonce, balance, root of no storage, code hash], in the leaf [whole path, account].
    let account = [&[0xf8, 68, 0x80, 0x80][..], &word(keccak256([0x80])), &word(keccak256(code))].concat();
    let leaf = [&[0xf8, 106, 0xa1, 0x20], keccak256(CONTRACT).as_slice(), &[0xb8, 70], &account].concat();
    let block = Block { number: 1, time: 1, hash: [0; 32], state_root: keccak256(&leaf).0 };
    let call = Call { chain_id: 1, block, from: Address::ZERO, to: CONTRACT, data: code.to_vec() };
    let run = |known: &Preimages| call.run(&mut |hash, _| known.get(&hash)).expect("the whole state is known");
    let first = run(&Preimages::from_iter([leaf, code.to_vec()]));
    assert_eq!(first, run(&Preimages::decode(&first.proof.encode()).expect("a proof is within its limits")));
}
