//! The GPU policy of an app: `requirements.gpu_policy` in app-compose.json.
//!
//! Never: evaluates Rego; the guest does. Source: dstack/0.6.7.md §11 ("GPUs"); ADR 0050.

use std::collections::BTreeMap;

use dstack_protocol::codec::sha256;
use serde_json::{Value, json};

use crate::failure::Failure;

/// The policy under which a guest with fewer than `count` attested GPUs stops before it requests keys.
///
/// App policies list its hash, so the text must never change.
pub(crate) fn requiring(count: u8) -> Value {
    json!({"attest_gpu": true, "rego": format!("package policy\ndefault nv_match = false\nnv_match {{ count(input) >= {count} }}\n")})
}

/// The payload of `gpu-policy-hash`. A policy that a guest could not read is refused.
pub(crate) fn hash(policy: &Value) -> Result<[u8; 32], Failure> {
    let hint = "its members are attest_gpu, allow_devtools, allow_debug, allow_insecure_boot (true or false) and rego (text)";
    let wrong = |why: &str| Failure::wrong(format!("GPU policy: {why}"), hint);
    let members: BTreeMap<&String, &Value> = policy.as_object().ok_or_else(|| wrong("not a JSON object"))?.iter().collect();
    for (name, value) in &members {
        match (name.as_str(), value) {
            ("attest_gpu" | "allow_devtools" | "allow_debug" | "allow_insecure_boot", Value::Bool(_) | Value::Null)
            | ("rego", Value::String(_) | Value::Null) => {}
            _ => return Err(wrong(&format!("member {name:?} is unknown or of another type"))),
        }
    }
    // With ASCII names and without numbers, sorted compact JSON is the canonical form of RFC 8785.
    Ok(sha256(&[json!(members).to_string().as_bytes()]))
}

/// The effect of the policy with this hash, for an operator who sees nothing else of it.
pub(crate) fn effect(wanted: &[u8; 32]) -> String {
    let is = |policy: Value| hash(&policy).is_ok_and(|hash| hash == *wanted);
    if let Some(count) = (1..=u8::MAX).find(|count| is(requiring(*count))) {
        format!("the boot stops unless it attests {count} or more GPUs")
    } else if is(json!({})) || is(json!({"attest_gpu": true})) {
        "attached GPUs are attested, but a guest WITHOUT a GPU gets its boot keys".to_owned()
    } else if is(json!({"attest_gpu": false})) {
        "GPUs are used WITHOUT attestation".to_owned()
    } else {
        "custom: a guest WITHOUT an attested GPU gets its boot keys unless the rego rule refuses it".to_owned()
    }
}
