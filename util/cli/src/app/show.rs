//! `dstack app show`: one app's policy, its pending changes, and the reasons why its guests were refused.

use clap::Args;
use dstack_protocol::governance::Object;
use dstack_protocol::printable::line;
use dstack_protocol::{AppId, UnixMillis};
use serde::Serialize;
use serde_json::json;

use super::activity::{self, Refused, Report};
use super::list::silent_nodes;
use crate::failure::{CommandResult, Failure};
use crate::nodes::{COMMAND_TIMEOUT, NodeArguments, Nodes, block_on};
use crate::policy::description::{Field, utc};
use crate::policy::pending::PendingActions;
use crate::policy::registry::{self, App, Standing};

pub(super) const HELP: &str =
    "Policy and pending changes are those that a quorum of nodes reports. Each refusal is the report of one node, and may
quote the guest: compare a hash with your own `dstack app measure` before you allow it.

Examples: dstack app show shop
          dstack app show 0303030303030303030303030303030303030303 --json";

/// Most refusals that are shown of one node.
const REFUSALS_OF_NODE_MAX: usize = 4;

#[derive(Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    nodes: NodeArguments,
    /// App id, or the name of exactly one app.
    app: String,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

pub(super) fn run(arguments: &Arguments) -> CommandResult {
    block_on(show(&Nodes::new(&arguments.nodes)?, arguments))
}

async fn show(nodes: &Nodes, arguments: &Arguments) -> CommandResult {
    let app_id = match AppId::from_hex(&arguments.app) {
        Some(app_id) => app_id,
        None => named(&registry::apps(nodes, COMMAND_TIMEOUT).await?, &arguments.app)?,
    };
    let (object, id) = (Object::App(app_id), app_id.to_string());
    let (standing, reports) = tokio::join!(Standing::of(nodes, &object, COMMAND_TIMEOUT), activity::ask(nodes));
    let standing = standing?;
    let changes = match standing.pending.is_empty() {
        true => Vec::new(),
        false => PendingActions::of(nodes, COMMAND_TIMEOUT).await?.changes(nodes, &standing.pending, COMMAND_TIMEOUT).await,
    };
    let released = activity::released(&reports).get(id.as_str()).copied().unwrap_or_default();
    let (own, nameless) = (refusals(&reports, Some(&id)), refusals(&reports, None));
    let text = if arguments.json {
        let silent: Vec<&str> = reports.iter().filter(|report| report.error.is_some()).map(|report| report.address.as_str()).collect();
        let shown = json!({
            "app_id": id, "state": standing.state(), "version": standing.version, "policy": standing.json().get("policy"),
            "pending": changes, "released": released, "refusals": own, "refusals_without_app": nameless,
            "silent_nodes": silent,
        });
        format!("{shown:#}\n")
    } else {
        let mut text = standing.describe(&object);
        text.extend(changes.iter().map(|change| format!("\n{change}")));
        text += &format!("\nlast hour, as the nodes report it: {released} released\n");
        text.extend(own.iter().map(describe));
        if !nameless.is_empty() {
            text += "\nrefused before the request showed an app, so perhaps of another one:\n";
            text.extend(nameless.iter().map(describe));
        }
        text + &silent_nodes(&reports)
    };
    standing.shown(&object, text)
}

/// The id of the one app with this name.
pub(crate) fn named(apps: &[App], name: &str) -> Result<AppId, Failure> {
    let found: Vec<AppId> =
        apps.iter().filter(|app| app.name.as_deref() == Some(name)).filter_map(|app| AppId::from_hex(&app.app_id)).collect();
    let name = line(name);
    match found.as_slice() {
        [app_id] => Ok(*app_id),
        [] => Err(Failure::wrong(
            format!("no app has the name \"{name}\""),
            "see `dstack app list`, and `dstack policy list --pending` for apps that await approval",
        )),
        _ => Err(Failure::usage(format!("{} apps have the name \"{name}\"", found.len()), "give the id that `dstack app list` shows")),
    }
}

/// A refusal, and the addresses of the nodes that report an equal one.
#[derive(Serialize)]
struct Shown<'a> {
    #[serde(flatten)]
    refused: &'a Refused,
    nodes: Vec<&'a str>,
}

/// The latest refusals of an app at each node.
fn refusals<'a>(reports: &'a [Report], app_id: Option<&str>) -> Vec<Shown<'a>> {
    let mut found: Vec<Shown<'a>> = Vec::new();
    for report in reports {
        for refused in report.refusals.iter().filter(|refused| refused.app_id.as_deref() == app_id).take(REFUSALS_OF_NODE_MAX) {
            match found.iter_mut().find(|shown| shown.refused.has_reason_of(refused)) {
                Some(shown) => shown.nodes.push(&report.address),
                None => found.push(Shown { refused, nodes: vec![&report.address] }),
            }
        }
    }
    for shown in &mut found {
        shown.nodes.dedup();
    }
    found.sort_by_key(|shown| std::cmp::Reverse(shown.refused.at_ms));
    found
}

fn describe(Shown { refused, nodes }: &Shown<'_>) -> String {
    let Refused { at_ms, code, expected, got, rule, remedy, .. } = refused;
    let mut fields = vec![("rule", *rule), ("expected", expected.as_str()), ("got", got.as_str()), ("to do", *remedy)];
    if refused.claimed {
        fields.push(("caution", "anybody with a TEE can claim this app id: allow only what you have measured yourself"));
    }
    let fields: String = fields.into_iter().map(|(name, value)| format!("{}\n", Field::new(name, [value]))).collect();
    format!("refused {code} at {}, by {}\n{fields}", utc(UnixMillis(*at_ms)), nodes.join(", "))
}
