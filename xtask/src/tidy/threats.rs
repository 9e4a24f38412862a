//! Existence of the tests that docs/security.md names.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use anyhow::Context as _;

use crate::tidy::files;

const PAGE: &str = "docs/security.md";

/// All findings below `root`.
pub(crate) fn check(root: &Path) -> anyhow::Result<Vec<String>> {
    let page = fs::read_to_string(root.join(PAGE)).with_context(|| format!("cannot read {PAGE}"))?;
    let named = named(&page);
    if named.is_empty() {
        return Ok(vec![format!("{PAGE}: no row names a test")]);
    }
    let mut missing: BTreeSet<&str> = named.into_iter().collect();
    for file in files::sources(root)? {
        let text = fs::read_to_string(root.join(&file))?;
        missing.retain(|test| !text.contains(&format!("fn {test}(")));
    }
    Ok(missing.into_iter().map(|test| format!("{PAGE}: no test is called `{test}`")).collect())
}

/// The code spans in the last column of each row.
fn named(page: &str) -> Vec<&str> {
    let cells = page.lines().filter_map(|line| line.strip_prefix("| ")?.strip_suffix(" |")?.rsplit_once(" | "));
    cells.flat_map(|(_, last)| last.split('`').skip(1).step_by(2)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_the_last_column_alone() {
        let page = "text `no`\n| who | tests |\n| --- | --- |\n| a `no` | `one_test`, `another` |\n";
        assert_eq!(named(page), ["one_test", "another"]);
    }
}
