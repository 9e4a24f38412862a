//! `cargo xtask tidy`: structural rules of the source tree.
//!
//! Owns: arrows, circles, references, module docs, lengths, words, fresh documents. Never: rewrites; each finding names file, line and what
//! to do.

mod arrows;
mod circles;
mod commands;
pub(crate) mod files;
mod generated;
mod paths;
mod references;
mod sources;
mod threats;
mod words;

use anyhow::bail;

use crate::shell::Shell;
use crate::{attestation_tables, methods};

/// Runs all rules; findings are printed, one a line.
pub(crate) fn run(shell: &Shell) -> anyhow::Result<String> {
    let root = shell.root();
    let mut findings = arrows::check(root)?;
    findings.extend(circles::check(root)?);
    findings.extend(references::check(root)?);
    findings.extend(paths::check(root)?);
    findings.extend(commands::check(root)?);
    findings.extend(sources::check(root)?);
    findings.extend(words::check(root)?);
    findings.extend(generated::check(root)?);
    findings.extend(threats::check(root)?);
    findings.extend(attestation_tables::findings(root)?);
    findings.extend(methods::findings(root)?);
    for finding in &findings {
        eprintln!("tidy: {finding}");
    }
    if !findings.is_empty() {
        bail!("{} findings", findings.len());
    }
    eprintln!("tidy: right");
    Ok(String::new())
}
