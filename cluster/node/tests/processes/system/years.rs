//! Test of the demo `years`.

use std::path::Path;
use std::process::Command;

use dstack_processes::{Binaries, process};

use crate::demo::processes_naming;

/// The demo fails by itself if a release fails, a key changes, or a step does not end as it tells.
#[test]
fn the_years_demo_outlives_every_node_of_its_first_year_under_load() {
    let examples = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../examples");
    let scratch = tempfile::tempdir().unwrap();
    let mut command = Command::new(Binaries::find().unwrap().path("dstack-testkit").unwrap());
    command.args(["years", "--rate", "15", "--upgrades", "1", "--examples"]).arg(&examples).env("TMPDIR", scratch.path());
    let last_release = super::upgrade::last_release("dstack-kms");
    let told = process::run(command.args(last_release.iter().flat_map(|node| [Path::new("--last-release"), node]))).unwrap();
    assert_eq!((told.matches("runs on all nodes").count(), told.contains("BUILD_TOO_OLD")), (1, last_release.is_some()), "{told}");
    let after = |part: &str| told.lines().filter_map(|line| Some(line.split_once(part)?.1)).collect::<Vec<_>>();
    assert!(matches!(after("its disk key: ")[..], [first, same, new, last] if first == same && same != new && new == last), "{told}");
    let thresholds: Vec<&str> = after("hold shares; any ").iter().map(|rest| &rest[..1]).collect();
    assert_eq!(thresholds, ["3", "4", "2", "2", "2", "2", "2"], "{told}");
    for period in ["upgrades", "grow to 5", "grow to 7", "shrink to 3", "old disk", "spare", "replace, restart", "afterwards", "new roots"]
    {
        let counts = told.lines().find_map(|line| line.strip_prefix("  ")?.strip_prefix(period)).unwrap();
        let counts: Vec<&str> = counts.split_whitespace().collect();
        assert!(matches!(counts[..], [served, .., "0", "0"] if served != "0"), "{told}");
    }
    assert_eq!((processes_naming(scratch.path()), scratch.path().read_dir().unwrap().count()), (0, 0));
}
