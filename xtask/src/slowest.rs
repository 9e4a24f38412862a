//! The slowest tests of a run, from nextest's JUnit report.

use std::fs;

use anyhow::Context as _;

use crate::shell::Shell;

const SHOWN: usize = 20;

/// Prints the slowest tests of the last run of `profile`.
pub(crate) fn print(shell: &Shell, profile: &str) -> anyhow::Result<()> {
    // nextest keeps its reports below the workspace, wherever cargo's target directory is.
    let path = shell.root().join("target/nextest").join(profile).join("junit.xml");
    let report = fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))?;
    let tests = by_duration(&report);
    let sum: f64 = tests.iter().map(|(duration_s, _)| duration_s).sum();
    eprintln!("\nThe slowest of {} tests, which took {sum:.0} s together ({}):", tests.len(), path.display());
    for (duration_s, name) in tests.iter().take(SHOWN) {
        eprintln!("{duration_s:>8.1} s  {name}");
    }
    Ok(())
}

/// The seconds and the name of each test, the slowest first. Output in the report is escaped, so it cannot pass for an element.
fn by_duration(report: &str) -> Vec<(f64, String)> {
    let test = |element: &str| {
        let attribute = |name: &str| Some(element.split_once(&format!(" {name}=\""))?.1.split_once('"')?.0);
        Some((attribute("time")?.parse().ok()?, format!("{} {}", attribute("classname")?, attribute("name")?)))
    };
    let mut tests: Vec<(f64, String)> = report.split("<testcase").skip(1).filter_map(test).collect();
    tests.sort_by(|one, other| other.0.total_cmp(&one.0));
    tests
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn orders_tests_by_their_own_time() {
        let report = r#"<testsuites name="run" time="99"><testsuite name="a">
            <testcase name="quick" classname="a" timestamp="2026" time="9.5"></testcase>
            <testcase classname="a::b" name="m::slow" time="10.25"/></testsuite></testsuites>"#;
        assert_eq!(by_duration(report), [(10.25, "a::b m::slow".to_owned()), (9.5, "a quick".to_owned())]);
    }
}
