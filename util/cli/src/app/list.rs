//! `dstack app list`: a table of the registered apps with their recent key requests.

use std::collections::BTreeMap;

use clap::Args;
use dstack_protocol::printable::line;
use serde_json::{Value, json};

use super::activity::{self, Refused, Report};
use crate::failure::CommandResult;
use crate::nodes::{COMMAND_TIMEOUT, NodeArguments, Nodes, block_on};
use crate::policy::registry::{self, App};
use crate::table::{or_dash, table};

pub(super) const HELP: &str =
    "The apps are those that a quorum of nodes lists. RELEASED and LAST REFUSAL are of the last hour, as the nodes report
it. An app id under which a guest was refused is listed even if it is not registered.

Examples: dstack app list
          dstack app list shop --json";

#[derive(Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    nodes: NodeArguments,
    /// List only apps whose name or id contains this text.
    search: Option<String>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

struct Row<'a> {
    app_id: &'a str,
    /// `None` if the app is not registered.
    app: Option<&'a App>,
    released: u64,
    last_refusal: Option<&'static str>,
}

pub(super) fn run(arguments: &Arguments) -> CommandResult {
    let nodes = Nodes::new(&arguments.nodes)?;
    let (apps, reports) = block_on(async {
        let (apps, reports) = tokio::join!(registry::apps(&nodes, COMMAND_TIMEOUT), activity::ask(&nodes));
        Ok((apps?, reports))
    })?;
    let search = arguments.search.as_deref().unwrap_or_default().to_lowercase();
    let mut rows = rows(&apps, &reports);
    rows.retain(|row| row.app_id.contains(&search) || row.name().is_some_and(|name| name.to_lowercase().contains(&search)));
    if arguments.json {
        return Ok(format!("{}\n", Value::Array(rows.iter().map(Row::json).collect())));
    }
    let mut text = table(["APP ID", "STATE", "VERSION", "RELEASED", "LAST REFUSAL", "NAME"], rows.iter().map(Row::cells));
    text += &format!("{} of {} registered apps", rows.iter().filter(|row| row.app.is_some()).count(), apps.len());
    text += if rows.iter().any(|row| row.last_refusal.is_some()) { "; `dstack app show APP` explains a refusal\n" } else { "\n" };
    if reports.iter().flat_map(|report| &report.refusals).any(|refused| refused.app_id.is_none()) {
        text += "note: some requests were refused before they showed an app; `dstack app show APP` lists those for any APP\n";
    }
    Ok(text + &silent_nodes(&reports))
}

/// The registered apps by name, then the other ids under which guests were refused.
fn rows<'a>(apps: &'a [App], reports: &'a [Report]) -> Vec<Row<'a>> {
    let released = activity::released(reports);
    let mut refusals: Vec<&Refused> = reports.iter().flat_map(|report| &report.refusals).collect();
    refusals.sort_by_key(|refused| refused.at_ms);
    let mut last: BTreeMap<&str, &'static str> =
        refusals.into_iter().filter_map(|refused| Some((refused.app_id.as_deref()?, refused.code))).collect();
    let mut rows = Vec::new();
    for app in apps {
        let app_id = app.app_id.as_str();
        let released = released.get(app_id).copied().unwrap_or_default();
        rows.push(Row { app_id, app: Some(app), released, last_refusal: last.remove(app_id) });
    }
    rows.sort_by(|left, right| left.name().cmp(&right.name()));
    rows.extend(last.into_iter().map(|(app_id, code)| Row { app_id, app: None, released: 0, last_refusal: Some(code) }));
    rows
}

impl Row<'_> {
    fn name(&self) -> Option<&str> {
        self.app.and_then(|app| app.name.as_deref())
    }

    fn state(&self) -> &'static str {
        self.app.map_or("not registered", App::state)
    }

    fn version(&self) -> u64 {
        self.app.map_or(0, |app| app.version)
    }

    /// The name comes last, so that it cannot imitate another column.
    fn cells(&self) -> [String; 6] {
        let (version, released, name) = (self.version().to_string(), self.released.to_string(), or_dash(self.name().map(line)));
        [self.app_id.to_owned(), self.state().to_owned(), version, released, or_dash(self.last_refusal), name]
    }

    fn json(&self) -> Value {
        json!({
            "app_id": self.app_id, "name": self.name(), "state": self.state(), "version": self.version(), "released": self.released,
            "last_refusal": self.last_refusal,
        })
    }
}

/// One line for each node whose requests are missing from the counts.
pub(super) fn silent_nodes(reports: &[Report]) -> String {
    let note = |report: &Report| Some(format!("note: the requests to {} are not counted: {}\n", report.address, report.error.as_ref()?));
    reports.iter().filter_map(note).collect()
}
