//! `dstack audit verify`: offline verification of an archive or of a node's audit log.
//!
//! Never: modifies a file, or asks a node.

use std::collections::BTreeMap;
use std::path::PathBuf;

use clap::Args;
use dstack_audit::LogReport;
use serde_json::json;

use super::replay::{self, Replay};
#[cfg(feature = "chain")]
use super::witnesses::Witnesses;
use crate::context::GenesisArgument;
use crate::failure::{CommandResult, Failure};
use crate::landmark::LANDMARK_FILE;

pub(super) const HELP: &str =
    "Changes no file. If the node is running, its last batch may look torn. A node that was pruned or took a snapshot
lacks records; with both options the archive supplies them, and the two must agree wherever both have a record.

Examples: dstack audit verify --genesis cluster --archive archive
          dstack audit verify --genesis cluster --data /var/lib/dstack-kms
          dstack audit verify --genesis cluster --archive archive --chain one/witnesses,two/witnesses";

#[derive(Args)]
pub(crate) struct Arguments {
    /// A node's data folder.
    #[arg(long, required_unless_present = "archive")]
    data: Option<PathBuf>,
    /// Folder that `audit archive` wrote.
    #[arg(long)]
    archive: Option<PathBuf>,
    /// Repeat the contract's approvals from these folders of witnesses [default: those in --data]
    #[arg(long, value_name = "FOLDER", num_args = 0..=1, value_delimiter = ',')]
    chain: Option<Vec<PathBuf>>,
    #[command(flatten)]
    genesis: GenesisArgument,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

pub(super) fn run(arguments: &Arguments) -> CommandResult {
    #[cfg(not(feature = "chain"))]
    if arguments.chain.is_some() {
        return Err(crate::not_built::failure("chain"));
    }
    let folder = arguments.genesis.folder()?;
    let founders = replay::remembered_founders(&folder)?;
    let mut replay = Replay::new(&folder, arguments.archive.as_deref(), arguments.data.as_deref())?;
    #[cfg(feature = "chain")]
    let mut witnesses = arguments.chain.as_ref().map(|dirs| Witnesses::repeat(&folder, dirs, arguments.data.as_deref())).transpose()?;
    #[cfg(feature = "chain")]
    while replay.step_with(|verifier, record, body| witnesses.iter_mut().for_each(|witnesses| witnesses.follow(verifier, record, body)))? {}
    #[cfg(not(feature = "chain"))]
    while replay.step_with(|_, _, _| ())? {}
    founders.iter().try_for_each(|founders| replay::check_founders(&replay.verifier, founders))?;
    let start = replay.start;
    let (report, torn_bytes) = replay.finish()?;
    if arguments.data.is_none() && (report.certified_size < report.size || torn_bytes > 0) {
        let what = format!("the archive goes on after its last cosigned tree head, of size {}", report.certified_size);
        return Err(Failure::wrong(what, "it was interrupted or its end is damaged; `dstack audit archive` completes it"));
    }
    #[cfg(feature = "chain")]
    let findings = witnesses.map(Witnesses::finish).transpose()?.map(|findings| (json!(findings), findings.lines()));
    #[cfg(not(feature = "chain"))]
    let findings = None;
    let mut text = print(&report, torn_bytes, founders.is_some(), findings, arguments.json);
    if start > 0 && !arguments.json {
        text += &format!(
            "note: the first {start} records precede the recovery; verify them on an old disk or archive, with the old genesis folder\n"
        );
    }
    Ok(text)
}

/// `chain` has the findings about witnesses, as JSON and as text.
fn print(report: &LogReport, torn_bytes: u64, is_anchored: bool, chain: Option<(serde_json::Value, String)>, as_json: bool) -> String {
    let root = hex::encode(report.log_root);
    if as_json {
        let table = |rows: &BTreeMap<&'static str, (u64, u64)>| -> serde_json::Map<String, serde_json::Value> {
            rows.iter().map(|(name, (applied, rejected))| ((*name).to_owned(), json!({"applied": applied, "rejected": rejected}))).collect()
        };
        let mut object = json!({
            "result": "ok", "size": report.size, "log_root": root, "log_time_unix_ms": report.log_time.0, "epoch": report.epoch.0,
            "members_version": report.members_version, "certificates": report.certificates, "certified_size": report.certified_size,
            "bodies_missing": report.bodies_missing, "torn_tail_bytes": torn_bytes, "kinds": table(&report.kinds),
            "intents": table(&report.intents), "founders_compared": is_anchored,
            "combined": report.combined.iter().map(|(node, count)| (node.to_string(), json!(count))).collect::<serde_json::Map<_, _>>(),
        });
        object.as_object_mut().into_iter().zip(chain).for_each(|(object, (chain, _))| _ = object.insert("chain".to_owned(), chain));
        return format!("{object}\n");
    }
    let mut out = format!("log of {} records holds\n  root            {root}\n", report.size);
    out += &format!("  certified       up to {} by {} certificates\n", report.certified_size, report.certificates);
    out += &format!("  log time        unix ms {}\n  epoch           {}\n", report.log_time, report.epoch);
    for (kind, (applied, rejected)) in &report.kinds {
        out += &format!("  {kind:<15} {applied} applied, {rejected} rejected\n");
    }
    for (mode, (applied, rejected)) in &report.intents {
        out += &format!("    mode {mode:<8} {applied} applied, {rejected} rejected\n");
    }
    for (node, count) in &report.combined {
        out += &format!("    node {node:<8} combined {count} itself, under its signature\n");
    }
    out.extend(chain.map(|(_, lines)| lines));
    let alone = report.size.saturating_sub(report.certified_size);
    if alone > 0 {
        out += &format!("note: the last {alone} records rest on this node alone\n");
    }
    if report.bodies_missing > 0 {
        let missing = report.bodies_missing;
        out += &format!("note: {missing} records lack their body; after an admission without one, no signature of a node is verified\n");
    }
    if !is_anchored && report.certificates > 0 {
        out += &format!("note: without {LANDMARK_FILE} in the genesis folder, only the log itself says who its first signers were\n");
    }
    if torn_bytes > 0 {
        out += &format!("note: an unfinished batch of {torn_bytes} bytes at the end was not read\n");
    }
    out
}
