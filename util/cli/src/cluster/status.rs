//! `dstack cluster status`: the status of each node.
//!
//! Seat, platform and TCB status come from verified evidence. Everything else is self-reported and unverified.

use std::collections::BTreeMap;

use clap::Args;
use dstack_protocol::printable::line;
use dstack_protocol::rpc::PATH_STATUS;
use serde_json::{Map, Value};

use super::survey::{self, Reports};
use crate::failure::{CommandResult, Failure};
use crate::landmark;
use crate::nodes::{Answer, CallError, NodeArguments, Nodes, block_on};

pub(crate) const HELP: &str =
    "A node is `ready` if it can release keys now: it has a share, enough other nodes have theirs, and it reaches a
majority. The exit code is 1 if no node is ready, or if fewer than a majority of the nodes answered.

The margin is the number of share holders that answer, minus t. Alarms do not change the exit code.

Example: dstack cluster status --genesis cluster --json";

#[derive(Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    nodes: NodeArguments,
    /// Print a JSON array instead of text.
    #[arg(long)]
    json: bool,
}

pub(crate) fn run(arguments: &Arguments) -> CommandResult {
    let nodes = Nodes::new(&arguments.nodes)?;
    let rows = block_on(async {
        let mut rows = Vec::new();
        for address in &nodes.addresses {
            rows.push(row(&nodes, address, nodes.get(address, PATH_STATUS).await));
        }
        if ready(&rows) >= usize::from(nodes.folder.genesis.t) {
            landmark::remember(&nodes).await;
        }
        Ok(rows)
    })?;
    let answered = rows.iter().filter(|row| row.contains_key("status")).count();
    let ready = ready(&rows);
    super::backup_warning::print(rows.iter().filter_map(|row| row.get("status")));
    let text = if arguments.json {
        format!("{}\n", Value::Array(rows.into_iter().map(Value::Object).collect()))
    } else {
        let shares = survey::summary(&reports(&rows), nodes.folder.genesis.t);
        let rows_text: String = rows.iter().map(lines).collect();
        format!("cluster {}\n{}{shares}{rows_text}{}", nodes.folder.cluster_id, verdict(&rows), tcb_mismatch_warning(&rows))
    };
    let majority = usize::from(nodes.folder.genesis.n) / 2 + 1;
    if answered >= majority.min(nodes.addresses.len()) {
        if ready > 0 {
            return Ok(text);
        }
        let what = "no node gives keys now";
        return Err(Failure::wrong(what, "`not_ready` of each node says why, `dstack explain CODE` what to do").with_stdout(text));
    }
    let what = format!("{answered} of {} nodes answered, {majority} are a majority", nodes.addresses.len());
    Err(Failure::wrong(what, "bring nodes back; their logs say why they do not serve").with_stdout(text))
}

fn reports(rows: &[Map<String, Value>]) -> Reports {
    let report = |row: &Map<String, Value>| {
        Some((u16::try_from(row.get("seat")?.as_u64()?).ok()?, serde_json::from_value(row.get("status")?.clone()).ok()?))
    };
    rows.iter().filter_map(report).collect()
}

/// Number of nodes that report being ready to release keys.
fn ready(rows: &[Map<String, Value>]) -> usize {
    rows.iter().filter(|row| row.get("status").and_then(|status| status.get("ready")) == Some(&Value::Bool(true))).count()
}

/// Summarizes how many nodes are ready, and why the others are not.
fn verdict(rows: &[Map<String, Value>]) -> String {
    let mut text = format!("{} of {} nodes give keys\n", ready(rows), rows.len());
    for row in rows {
        let reason = row.get("error").or_else(|| row.get("status")?.get("not_ready")).filter(|reason| !reason.is_null());
        if let Some(reason) = reason {
            text += &format!("  {}: {}\n", row.get("address").map(plain).unwrap_or_default(), plain(reason));
        } else if let Some(what) = row.get("status").and_then(|status| status.pointer("/dstack/waits_for")).filter(|what| !what.is_null()) {
            text += &format!("  {}: the dstack listener waits for {}\n", row.get("address").map(plain).unwrap_or_default(), plain(what));
        }
    }
    text
}

fn row(nodes: &Nodes, address: &str, answer: Result<Answer, CallError>) -> Map<String, Value> {
    let mut row = Map::new();
    row.insert("address".to_owned(), address.into());
    let status = answer.and_then(|answer| {
        let status: Value = serde_json::from_slice(&answer.body)
            .map_err(|error| CallError::Answer { address: address.to_owned(), what: format!("status that is not JSON: {error}") })?;
        Ok((answer.identity, status))
    });
    match status {
        Ok((identity, status)) => {
            let seat = nodes.folder.seats().iter().find(|seat| seat.platform_identity == identity.platform_identity());
            row.insert("seat".to_owned(), seat.map(|seat| seat.seat.0).into());
            row.insert("platform".to_owned(), identity.platform().name().into());
            row.insert("tcb_status".to_owned(), identity.tcb_status().name().into());
            row.insert("software_root".to_owned(), identity.software_root().into());
            row.insert("status".to_owned(), status);
        }
        Err(error) => {
            row.insert("error".to_owned(), error.to_string().into());
        }
    }
    row
}

fn lines(row: &Map<String, Value>) -> String {
    let text = |name: &str| row.get(name).map(plain).unwrap_or_default();
    if row.contains_key("error") {
        return format!("{}: {}\n", text("address"), text("error"));
    }
    let software = if row.get("software_root") == Some(&Value::Bool(true)) { ", SOFTWARE ROOT: no hardware" } else { "" };
    let mut out = format!("{}: seat {}, {}{software}\n", text("address"), text("seat"), text("platform"));
    if let Some(status) = row.get("status") {
        members("", status, &mut out);
    }
    out
}

/// Warns if the nodes are configured with different TCB policies, since some would then accept a peer that others refuse.
fn tcb_mismatch_warning(rows: &[Map<String, Value>]) -> String {
    let policies: BTreeMap<String, Vec<String>> = rows.iter().fold(BTreeMap::new(), |mut policies, row| {
        if let Some(policy) = row.get("status").and_then(|status| status.get("node_policy")) {
            policies.entry(plain(policy)).or_insert_with(Vec::new).push(row.get("address").map(plain).unwrap_or_default());
        }
        policies
    });
    if policies.len() < 2 {
        return String::new();
    }
    let groups: String = policies.iter().map(|(policy, nodes)| format!("  {policy}: {}\n", nodes.join(" "))).collect();
    format!("warning: nodes judge each other by different TCB rules; make `node_tcb_*` of their configurations equal\n{groups}")
}

/// Prints one line for each member of an object; nested members appear as `outer.inner`.
fn members(prefix: &str, value: &Value, out: &mut String) {
    let Value::Object(object) = value else { return };
    for (name, value) in object {
        match value {
            // serde_json bounds how deep a node's answer can be.
            Value::Object(_) => members(&format!("{prefix}{}.", line(name)), value, out),
            _ => *out += &format!("  {prefix}{} = {}\n", line(name), plain(value)),
        }
    }
}

/// Formats a value for display, with control characters escaped.
fn plain(value: &Value) -> String {
    match value {
        Value::String(text) => text.escape_debug().to_string(),
        other => other.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_verdict_counts_who_gives_keys_and_names_the_others() {
        let row = |address: &str, rest: Value| {
            let Value::Object(mut row) = rest else { panic!() };
            row.insert("address".to_owned(), address.into());
            row
        };
        let rows = [
            row("a:1", serde_json::json!({ "status": { "ready": true, "not_ready": null } })),
            row("b:1", serde_json::json!({ "status": { "ready": false, "not_ready": "NO_QUORUM: \u{1b}[2J" } })),
            row("c:1", serde_json::json!({ "error": "unreachable" })),
            row("d:1", serde_json::json!({ "status": { "ready": "true" } })),
        ];
        assert_eq!(ready(&rows), 1);
        assert_eq!(verdict(&rows), "1 of 4 nodes give keys\n  b:1: NO_QUORUM: \\u{1b}[2J\n  c:1: unreachable\n");
        let uncertified = [row("a:1", serde_json::json!({ "status": { "ready": true, "dstack": { "waits_for": "signers" } } }))];
        assert_eq!(verdict(&uncertified), "1 of 1 nodes give keys\n  a:1: the dstack listener waits for signers\n");
    }

    #[test]
    fn g11_names_of_members_stay_on_their_line() {
        let mut out = String::new();
        members("", &serde_json::json!({ "a\nready = true": 1, "\u{1b}[2J": { "\u{202e}b": "\u{1b}c" } }), &mut out);
        assert_eq!(out, "  a\\u000aready = true = 1\n  \\u001b[2J.\\u202eb = \\u{1b}c\n");
    }

    #[test]
    fn nodes_with_different_rules_are_named() {
        let row = |address: &str, policy: Option<&str>| {
            let mut row = Map::new();
            row.insert("address".to_owned(), address.into());
            match policy {
                Some(policy) => row.insert("status".to_owned(), serde_json::json!({ "node_policy": policy })),
                None => row.insert("error".to_owned(), "unreachable".into()),
            };
            row
        };
        let same = [row("a:1", Some("aa")), row("b:1", Some("aa")), row("c:1", None)];
        assert_eq!(tcb_mismatch_warning(&same), "");
        let reported = tcb_mismatch_warning(&[row("a:1", Some("aa")), row("b:1", Some("bb")), row("c:1", Some("aa"))]);
        assert!(
            reported.starts_with("warning: ") && reported.contains("  aa: a:1 c:1\n") && reported.contains("  bb: b:1\n"),
            "{reported}"
        );
    }
}
