//! libFuzzer entry point for the target `sealed` of `chaos/fuzz-targets`.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| dstack_fuzz_targets::run("sealed", data));
