//! `cargo xtask explore`: new seeds for everything that gates a commit with fixed ones.
//!
//! With new seeds in the gate, an unrelated change could fail on an old bug. So bugs are searched for here, and a seed that finds one
//! joins the fixed ones: the simulator appends it to `chaos/sim/seeds.txt`, and proptest to a file in `proptest-regressions`.

use std::hash::{BuildHasher as _, RandomState};

use anyhow::Context as _;

use crate::shell::{Shell, seconds};
use crate::{setup, sim, test};

/// The tests that draw their cases from a seed are among these. The others start clusters of processes, and would only be repeated.
const SEEDED: &str = "not (kind(test) & (package(dstack-node) | package(dstack-guest) | package(dstack-cli) | package(dstack-util)))";

/// Runs the simulator for `minutes`, and then the property, crash and mutation tests once. Returns summary lines.
pub(crate) fn run(shell: &Shell, minutes: u32) -> anyhow::Result<Vec<String>> {
    setup::for_tests(shell, false)?;
    let simulator = sim::explore(shell, minutes)?;

    // The standard library keys each `RandomState` from the system's randomness.
    let seed = RandomState::new().hash_one(()).to_string();
    let mut nextest = test::nextest(shell)?;
    nextest.args(["--workspace", "--filterset", SEEDED]).env("PROPTEST_RNG_SEED", &seed).env("DSTACK_TEST_SEED", &seed);
    let replay = || format!("to repeat it: PROPTEST_RNG_SEED={seed} DSTACK_TEST_SEED={seed} cargo xtask test NAME");
    crate::build::programs(shell)?;
    let elapsed = shell.run(nextest).with_context(replay)?;
    Ok(vec![simulator, format!("property, crash and mutation tests with seed {seed}: passed, {}", seconds(elapsed))])
}
