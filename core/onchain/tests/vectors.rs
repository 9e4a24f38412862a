//! Tests with a proof from Ethereum, and with a witness that an earlier build wrote.
#![expect(clippy::unwrap_used, reason = "tests")]

use dstack_onchain::state::{ProofError, ProvenState, Wanted};
use dstack_onchain::witness::{Witness, WitnessError, repeat};
use dstack_onchain::{Address, B256, U256, keccak256};
use dstack_protocol::Wire as _;

const STATE_ROOT: &str = "7b3d5a01f69b7d2ea7479fd7ae35f4bac2700ab6d6d7b4807a7fedf53ced710e";

fn deposit_contract() -> Address {
    "00000000219ab540356cbb839cbe05303d7705fa".parse().unwrap()
}

fn mainnet_nodes() -> Vec<Vec<u8>> {
    include_str!("vectors/mainnet-proof.hex").lines().map(|line| hex::decode(line).unwrap()).collect()
}

/// Reads a slot from a source that gives each of `nodes` for the hash of the true node in its place.
fn slot(nodes: &[Vec<u8>], address: Address, slot: u64) -> Result<U256, ProofError> {
    static HASHES: std::sync::LazyLock<Vec<B256>> = std::sync::LazyLock::new(|| mainnet_nodes().iter().map(keccak256).collect());
    let mut source = |hash, _| HASHES.iter().zip(nodes).find(|(known, _)| **known == hash).map(|(_, node)| node.clone().into());
    ProvenState::new(STATE_ROOT.parse::<B256>().unwrap().0, &mut source).slot(address, U256::from(slot))
}

#[test]
fn a_proof_from_ethereum_gives_its_value_and_no_other() {
    let (nodes, contract) = (mainnet_nodes(), deposit_contract());
    let value = "0x2394e3bc4086a9625ae88307145a40ff4a4bf2c9a6755435bff86b22d6175d5f".parse().unwrap();
    assert_eq!(slot(&nodes, contract, 1), Ok(value));
    assert_eq!(slot(&nodes, contract, 2), Err(ProofError::Missing(Wanted::Slot(contract, U256::from(2)))));
    assert_eq!(slot(&nodes, Address::ZERO, 1), Err(ProofError::Missing(Wanted::Account(Address::ZERO))));
    // The root of its storage has no child 5, which proves each slot below it empty.
    let below_five = (0..).find(|number| keccak256(B256::from(U256::from(*number))).0[0] >> 4 == 5).unwrap();
    assert_eq!(slot(&nodes, contract, below_five), Ok(U256::ZERO));
}

#[test]
fn each_flipped_byte_and_each_cut_of_it_is_refused() {
    let nodes = mainnet_nodes();
    let is_refused = |nodes: &[Vec<u8>]| matches!(slot(nodes, deposit_contract(), 1), Err(ProofError::Missing(_)));
    for (index, node) in nodes.iter().enumerate() {
        assert!(is_refused(&nodes[..index]), "{index} nodes");
        for at in 0..node.len() {
            let mut changed = nodes.clone();
            changed[index][at] ^= 1 << (at % 8);
            assert!(is_refused(&changed), "byte {at} of node {index}");
        }
    }
}

fn kept_file() -> Vec<u8> {
    hex::decode(include_str!("vectors/approval-v1.hex").replace('\n', "")).unwrap()
}

#[test]
fn a_kept_witness_is_repeated_and_needs_each_of_its_parts() {
    let file = kept_file();
    let (approvals, torn_bytes) = repeat(&[&file[..], &file[..100]].concat()).unwrap();
    assert_eq!((approvals.len(), approvals[0].chain_id, approvals[0].compose_hash.0, torn_bytes), (1, 31_337, [0xc0; 32], 100));
    let too_long = [&file[..4], &[0, 1], &file[6..], &file[..]].concat();
    assert!(matches!(repeat(&too_long), Err(WitnessError::Undecodable(_))), "a damaged length is no torn end");
    assert_eq!(repeat(&[&file[..], &[0; 4096]].concat()), Ok((approvals.clone(), 4096)));
    let mut crashed = file.repeat(2);
    crashed[(file.len() + 100).next_multiple_of(512)..].fill(0);
    assert_eq!(repeat(&crashed), Ok((approvals, file.len())), "its last sectors were not written");
    assert!(repeat(&[&crashed[..], &file[..]].concat()).is_err(), "zeros before the end are damage");

    let witness = Witness::decode(&file[8..]).unwrap();
    assert_eq!(witness.entry(), file);
    for (left_out, _) in witness.proof.iter() {
        let proof = witness.proof.iter().filter(|(hash, _)| *hash != left_out).map(|(_, bytes)| bytes.clone()).collect();
        assert!(matches!(repeat(&Witness { proof, ..witness.clone() }.entry()), Err(WitnessError::Unproven { .. })));
    }
    let mut other = witness.clone();
    other.call.data.iter_mut().filter(|byte| **byte == 0xc0).for_each(|byte| *byte = 0xc1);
    assert!(repeat(&other.entry()).is_err(), "another compose hash");
    other.call.data = witness.call.data[..4].to_vec();
    assert_eq!(repeat(&other.entry()), Err(WitnessError::NoApproval { number: witness.call.block.number }));
}

#[test]
fn no_changed_byte_of_a_file_makes_it_allow_other_code() {
    let file = kept_file();
    let code = |file: &[u8]| {
        let (approvals, _) = repeat(file).unwrap_or_default();
        approvals.first().map(|approval| (approval.contract, approval.app, approval.compose_hash, approval.os_image_hash))
    };
    let true_code = code(&file);
    // The call is in the first kilobyte, and each byte after it is under a hash.
    for at in (0..1024).chain((1024..file.len()).step_by(61)) {
        let mut changed = file.clone();
        changed[at] ^= 1 << (at % 8);
        assert!(code(&changed).is_none_or(|code| Some(code) == true_code), "byte {at}");
    }
}
