//! Fuzz target for sealed share files.
//!
//! The fuzzer lacks the sealing key, so no input may open.

use dstack_protocol::ClusterId;
use dstack_secret::Secret;
use dstack_threshold::share_file::{SealingKey, name_of, open};

pub(crate) fn run(data: &[u8]) {
    if let Ok(name) = name_of(data) {
        let platform_key = Secret::<32>::from_fn(|key| key.fill(7));
        let key = SealingKey::derive(&ClusterId([1; 32]), b"measurement", None, Some(&platform_key)).expect("a secret is given");
        assert!(open(&key, &name, data).is_err(), "nobody sealed this");
    }
}
