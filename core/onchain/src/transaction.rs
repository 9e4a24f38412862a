//! Calls as a file for a Safe's transaction builder, or signed by a plain key.

use alloy_primitives::{Address, U256, keccak256};
use alloy_rlp::Encodable;
use dstack_secret::Secret;
use k256::ecdsa::SigningKey;
use serde_json::{Value, json};

use crate::CallError;

/// One call, which sends no ether.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Call {
    pub to: Address,
    pub data: Vec<u8>,
    /// What it does, in words.
    pub meaning: String,
}

/// The JSON that Safe's transaction builder imports. The Safe makes all calls in one transaction.
#[must_use]
pub fn safe_batch(chain_id: u64, name: &str, calls: &[Call]) -> Value {
    let transaction = |call: &Call| json!({"to": call.to.to_string(), "value": "0", "data": format!("0x{}", hex::encode(&call.data))});
    let description = calls.iter().map(|call| call.meaning.as_str()).collect::<Vec<_>>().join("; ");
    json!({
        "version": "1.0",
        "chainId": chain_id.to_string(),
        "createdAt": 0,
        "meta": {"name": name, "description": description},
        "transactions": calls.iter().map(transaction).collect::<Vec<_>>(),
    })
}

/// The numbers of a transaction that a provider supplies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Envelope {
    pub chain_id: u64,
    pub nonce: u64,
    /// In wei.
    pub gas_price: u64,
    pub gas: u64,
}

/// The secp256k1 key of an account. It is erased on drop.
pub struct Account(SigningKey);

impl Account {
    pub fn new(key: &Secret<32>) -> Result<Self, CallError> {
        let wrong = |_| CallError { expected: "a secp256k1 key".to_owned(), got: "a number outside its range".to_owned() };
        key.expose(|bytes| SigningKey::from_slice(bytes)).map(Self).map_err(wrong)
    }

    #[must_use]
    pub fn address(&self) -> Address {
        Address::from_raw_public_key(self.0.verifying_key().to_sec1_point(false).as_bytes().get(1..).unwrap_or_default())
    }

    /// The signed transaction of EIP-155, which all chains take.
    #[must_use]
    pub fn sign(&self, call: &Call, envelope: Envelope) -> Vec<u8> {
        let Envelope { chain_id, nonce, gas_price, gas } = envelope;
        let encode = |v: U256, r: U256, s: U256| {
            let [v, r, s] = [v, r, s].map(|number| number.to_be_bytes_trimmed_vec());
            let fields: [&dyn Encodable; 9] = [&nonce, &gas_price, &gas, &call.to.0.0, &0u8, &&call.data[..], &&v[..], &&r[..], &&s[..]];
            let mut out = Vec::new();
            alloy_rlp::encode_list::<_, dyn Encodable>(&fields, &mut out);
            out
        };
        let (signature, recovery) = self.0.sign_prehash_recoverable(&keccak256(encode(U256::from(chain_id), U256::ZERO, U256::ZERO)).0);
        let (v, (r, s)) = (u128::from(chain_id) * 2 + 35 + u128::from(recovery.is_y_odd()), signature.split_bytes());
        encode(U256::from(v), U256::from_be_slice(&r), U256::from_be_slice(&s))
    }
}
