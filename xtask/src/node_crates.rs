//! The committed list of the crates in a node, by which a new dependency shows in review.
//!
//! Source: ADR 0071.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, ensure};

use crate::variants::{self, IMAGE};

pub(crate) const FILE: &str = "cluster/node/crates.txt";
/// The dependencies whose code is in the process.
const LINKED: &str = "normal,no-proc-macro";
/// Those, and the macros and build scripts that run while it is compiled.
const ALL: &str = "normal,build";

/// The text of [`FILE`].
pub(crate) fn list(root: &Path) -> anyhow::Result<String> {
    let mut text = "# The crates of dstack-kms on x86_64 Linux. Made by `cargo xtask docs`; do not edit.\n".to_owned();
    let image = crates(root, LINKED, IMAGE.features)?;
    section(&mut text, &format!("linked into the node of an image, which has the features {:?}", IMAGE.features), &image);

    let all_features = BTreeSet::from_iter(variants::ALL.iter().flat_map(|variant| variant.features).copied());
    for feature in all_features.iter().filter(|feature| !IMAGE.features.contains(feature)) {
        let with_feature = crates(root, LINKED, &[IMAGE.features, &[feature]].concat())?;
        section(&mut text, &format!("added by feature {feature}"), &(&with_feature - &image));
    }

    let all_features = Vec::from_iter(all_features);
    let of_the_build = &crates(root, ALL, &all_features)? - &crates(root, LINKED, &all_features)?;
    section(&mut text, "macros and helpers of build scripts, with all features; not linked", &of_the_build);
    Ok(text)
}

fn section(text: &mut String, title: &str, crates: &BTreeSet<String>) {
    let _ = writeln!(text, "\n# {} {title}", crates.len());
    text.extend(crates.iter().map(|line| format!("{line}\n")));
}

fn crates(root: &Path, edges: &str, features: &[&str]) -> anyhow::Result<BTreeSet<String>> {
    let mut tree = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    tree.args(["tree", "--locked", "--package", "dstack-node", "--target", "x86_64-unknown-linux-gnu", "--color", "never"]);
    tree.args(["--prefix", "none", "--edges", edges, "--no-default-features", "--features", &features.join(",")]);
    let output = tree.current_dir(root).output().context("cannot start cargo")?;
    ensure!(output.status.success(), "`cargo tree` failed: {}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(String::from_utf8_lossy(&output.stdout).lines().filter_map(entry).collect())
}

/// Name and version from a line of `cargo tree`. A crate of this repository has its path there, and no version that matters.
fn entry(line: &str) -> Option<String> {
    let mut words = line.split_whitespace();
    let (name, version) = (words.next()?, words.next()?.strip_prefix('v')?);
    Some(format!("{name} {}", if line.contains(" (/") { "(ours)" } else { version }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_names_no_path() {
        assert_eq!(entry("serde v1.0.229 (*)").as_deref(), Some("serde 1.0.229"));
        assert_eq!(entry("dstack-node v0.2.0 (/src/cluster/node)").as_deref(), Some("dstack-node (ours)"));
        assert_eq!(entry(""), None);
    }
}
