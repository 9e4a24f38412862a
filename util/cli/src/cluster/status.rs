//! `dstack cluster status`: a verdict line and a table of the nodes.
//!
//! [`Overview`] decides what is shown, and says what is verified.

use std::io::Write as _;
use std::time::Duration;

use clap::Args;
use console::{Style, Term};
use dstack_protocol::printable::{line, lines};
use dstack_runtime::clock::{Clock as _, SystemClock};
use serde_json::Value;

use super::backup_warning;
use super::overview::{NodeRow, Overview};
use super::verdict::Verdict;
use crate::failure::{CommandResult, Failure};
use crate::nodes::{NodeArguments, Nodes, block_on};
use crate::policy::description::utc;
use crate::table::{or_dash, table};
use crate::{landmark, waiting};

pub(crate) const HELP: &str = "A node is READY if it can release keys now, as its /readyz/native tells. The verdict is one of
  FORMING      the cluster has no roots yet
  SERVES       every member is ready
  DEGRADED     at least t members are ready, but not all
  DOWN         fewer than t nodes are known to be ready
  SHARES LOST  fewer than t shares are left, and only a recovery helps
The line `next:` says what to do. The exit code is 0 for SERVES and DEGRADED; alarms do not change it.
Spares and seats that are joining or retired are listed, and not counted.

LOG counts a node's records and BEHIND those that it lacks. CLOCK is its distance from the cluster's time.
Colours appear on a terminal, unless NO_COLOR is set.

Example: dstack cluster status --watch";

const DETAILS_BYTES_MAX: usize = 1 << 20;
const WATCH_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    nodes: NodeArguments,
    /// Print one JSON object, which includes each node's whole status.
    #[arg(long)]
    json: bool,
    /// Also print each node's whole status.
    #[arg(long, short, conflicts_with = "json")]
    verbose: bool,
    /// Ask again every two seconds, until interrupted.
    #[arg(long, short)]
    watch: bool,
}

pub(crate) fn run(arguments: &Arguments) -> CommandResult {
    let nodes = Nodes::new(&arguments.nodes)?;
    if arguments.watch {
        return block_on(watch(arguments, nodes));
    }
    let overview = block_on(async {
        let overview = Overview::of(&nodes).await;
        // A pipe that the reader closed is not an error.
        let _ = print(arguments, &overview, "");
        if overview.ready >= usize::from(overview.threshold) {
            landmark::remember(&nodes).await;
        }
        Ok(overview)
    })?;
    backup_warning::print(overview.nodes.iter().filter_map(|row| row.status.as_ref()));
    let what = match overview.verdict {
        Verdict::Serves | Verdict::Degraded => return Ok(String::new()),
        Verdict::Forming => "the cluster has not formed yet".to_owned(),
        Verdict::SharesLost => format!("fewer than {} shares are left", overview.threshold),
        Verdict::Down if overview.ready == 0 && overview.nodes.iter().any(|row| row.status.is_some()) => "no node releases keys".to_owned(),
        Verdict::Down => format!("{} nodes are known to release keys, {} are needed", overview.ready, nodes.enough()),
    };
    Err(Failure::wrong(what, overview.next.unwrap_or_default()))
}

/// Redraws the screen of a terminal. Any other reader gets one status after the other, until it closes the pipe.
async fn watch(arguments: &Arguments, mut nodes: Nodes) -> CommandResult {
    let terminal = Term::stdout();
    loop {
        let overview = Overview::of(&nodes).await;
        waiting::silence();
        let redrawn = if terminal.is_term() && !arguments.json { terminal.clear_screen() } else { Ok(()) };
        let footer = format!("as of {}\n\n", utc(SystemClock::new().now()));
        if redrawn.and_then(|()| print(arguments, &overview, &footer)).is_err() {
            return Ok(String::new());
        }
        tokio::time::sleep(WATCH_INTERVAL).await;
        nodes = nodes.follow().await?;
    }
}

/// Writes to stdout directly, because the output of commands is escaped and could have no colours.
fn print(arguments: &Arguments, overview: &Overview, footer: &str) -> std::io::Result<()> {
    let text = match (arguments.json, arguments.verbose) {
        (true, _) => lines(&format!("{}\n", serde_json::to_string(overview)?)),
        (false, true) => render(overview) + &overview.nodes.iter().map(details).collect::<String>() + footer,
        (false, false) => render(overview) + footer,
    };
    let mut out = std::io::stdout().lock();
    out.write_all(text.as_bytes()).and_then(|()| out.flush())
}

fn render(overview: &Overview) -> String {
    let (good, doubtful, bad) = (Style::new().green(), Style::new().yellow(), Style::new().red());
    let style = match overview.verdict {
        Verdict::Serves => &good,
        Verdict::Forming | Verdict::Degraded => &doubtful,
        Verdict::Down | Verdict::SharesLost => &bad,
    };
    let verdict = style.clone().bold().apply_to(overview.verdict.name());
    let mut text = format!("cluster {:.8}…  {verdict}  {}\n", overview.cluster_id, overview.summary);
    let unless_ok = |cell: &str| if matches!(cell, "ok" | "-") { cell.to_owned() } else { doubtful.apply_to(cell).to_string() };
    let rows = overview.nodes.iter().map(|row| {
        [
            or_dash(row.seat),
            line(&row.address),
            match (row.ready, row.is_member) {
                (true, _) => good.apply_to("yes").to_string(),
                (false, true) => bad.apply_to("no").to_string(),
                (false, false) => "-".to_owned(),
            },
            row.role.to_owned(),
            unless_ok(if row.is_member { row.share } else { "-" }),
            or_dash(row.log),
            or_dash(row.behind),
            unless_ok(&row.clock),
            or_dash(row.version.as_ref()),
            row.note.clone(),
        ]
    });
    text += &table(["SEAT", "ADDRESS", "READY", "ROLE", "SHARE", "LOG", "BEHIND", "CLOCK", "VERSION", "NOTE"], rows);
    if let Some(((margin, epoch), age_s)) = overview.margin.zip(overview.epoch).zip(overview.epoch_age_s) {
        let (needed, hours, minutes) = (overview.threshold, age_s / 3600, age_s / 60 % 60);
        let holders = margin + i64::from(needed);
        text += &format!("margin {margin}: {holders} holders answer, {needed} are needed; epoch {epoch} is {hours} h {minutes} min old\n");
    }
    for finding in &overview.findings {
        text += &format!("{}\n", if finding.starts_with("ALARM") { &bad } else { &doubtful }.apply_to(finding));
    }
    if overview.nodes.iter().any(|row| row.software_tee) {
        text += &format!("{}\n", doubtful.apply_to("SOFTWARE TEE: no hardware protects this cluster"));
    }
    text.extend(overview.next.iter().map(|step| format!("next: {step}\n")));
    text
}

/// A node's whole status, one member a line.
fn details(row: &NodeRow) -> String {
    let Some(status) = &row.status else { return String::new() };
    let mut out =
        format!("\n{}: seat {}, {}, TCB {}\n", line(&row.address), or_dash(row.seat), or_dash(row.platform), or_dash(row.tcb_status));
    members("", status, &mut out);
    out
}

/// Nested members appear as `outer.inner`.
fn members(prefix: &str, value: &Value, out: &mut String) {
    for (name, value) in value.as_object().into_iter().flatten() {
        // Each line repeats the prefix, which a node chooses.
        if out.len() > DETAILS_BYTES_MAX {
            return;
        }
        match value {
            // serde_json bounds how deep a node's answer can be.
            Value::Object(_) => members(&format!("{prefix}{}.", line(name)), value, out),
            Value::String(text) => *out += &format!("  {prefix}{} = {}\n", line(name), line(text)),
            _ => *out += &format!("  {prefix}{} = {}\n", line(name), line(&value.to_string())),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::overview::tests::three;
    use super::*;

    fn plain(overview: &Overview) -> String {
        console::strip_ansi_codes(&render(overview)).into_owned()
    }

    #[test]
    fn a_healthy_cluster_is_a_verdict_and_a_row_for_each_node() {
        let expected = "\
cluster 6d9fac13…  SERVES  3 of 3 ready, 1 may fail  leader 3  collateral 29 d  backup proved 3 d ago  apps 12  pending 1  disk 1 full in 200 d
SEAT  ADDRESS     READY  ROLE      SHARE  LOG    BEHIND  CLOCK  VERSION  NOTE
1     kms-1:7001  yes    follower  ok     55012  0       ok     0.2.0
2     kms-2:7001  yes    follower  ok     55012  0       ok     0.2.0
3     kms-3:7001  yes    leader    ok     55012  0       ok     0.2.0
margin 1: 3 holders answer, 2 are needed; epoch 4 is 1 h 2 min old
";
        assert_eq!(plain(&three(|_, _| {})), expected);
    }

    #[test]
    fn an_outage_shows_each_nodes_reason() {
        let text = plain(&three(|seat, status| {
            status["ready"] = json!(false);
            match seat {
                1 => (status["not_ready"], status["clock_skew_ms"]) = (json!("CLOCK_SKEW"), json!(-200_000)),
                2 => (status["not_ready"], status["state"]["size"]) = (json!("no leader"), json!(55000)),
                _ => *status = Value::Null,
            }
        }));
        assert!(text.starts_with("cluster 6d9fac13…  DOWN  0 of 3 ready, 2 are needed"), "{text}");
        let rows = "\
1     kms-1:7001  no     follower  ok     55012  0       -3 min  0.2.0    CLOCK_SKEW
2     kms-2:7001  no     follower  ok     55000  12      ok      0.2.0    no leader
3     kms-3:7001  no     -         -      -      -       -       -        unreachable: connection refused
";
        assert!(text.contains(rows), "{text}");
    }

    #[test]
    fn g11_names_of_members_stay_on_their_line() {
        let mut out = String::new();
        members("", &json!({ "a\nready = true": 1, "\u{1b}[2J": { "\u{202e}b": "\u{1b}c", "c": ["\u{202e}"] } }), &mut out);
        assert_eq!(out, "  a\\u000aready = true = 1\n  \\u001b[2J.\\u202eb = \\u001bc\n  \\u001b[2J.c = [\"\\u202e\"]\n");
    }
}
