//! The runner of scenarios that share a cluster, and helpers of all tests.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Instant;

use dstack_processes::{ClusterError, ClusterSpec};

/// A function that leaves the cluster able to serve the next one, with its name.
pub(crate) type Scenario<W> = (&'static str, fn(&mut W));

/// Runs the named functions on a world, in this order.
macro_rules! scenarios {
    ($world:expr; $($scenario:path),+ $(,)?) => {
        $crate::scenarios::run_all($world, &[$((stringify!($scenario), $scenario)),+])
    };
}
pub(crate) use scenarios;

/// Runs every scenario, also after one has failed, and then fails with the names of those that did.
pub(crate) fn run_all<W>(world: &mut W, scenarios: &[Scenario<W>]) {
    let mut failed = Vec::new();
    for (name, scenario) in scenarios {
        let began = Instant::now();
        let has_passed = catch_unwind(AssertUnwindSafe(|| scenario(world))).is_ok();
        eprintln!("scenario {name}: {} after {:.1?}", if has_passed { "passed" } else { "FAILED" }, began.elapsed());
        if !has_passed {
            failed.push(name);
        }
    }
    assert!(failed.is_empty(), "failed scenarios: {failed:?}");
}

/// The same cluster with a long election timeout, for tests that count requests or terms. With the default of 600 ms, a node that a busy
/// machine holds up causes an election.
pub(crate) fn steady(spec: ClusterSpec) -> ClusterSpec {
    let more_config = format!("election_min_ms = 3000\nelection_max_ms = 4000\n{}", spec.more_config);
    ClusterSpec { more_config, ..spec }
}

/// The error of a poll whose condition does not hold yet.
pub(crate) fn unexpected(got: impl ToString) -> ClusterError {
    ClusterError::Unexpected { from: "the nodes".to_owned(), got: got.to_string() }
}
