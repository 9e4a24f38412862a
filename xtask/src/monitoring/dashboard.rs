//! The Grafana dashboard.
//!
//! Owns: titles and order. A panel's query, unit and description follow from its metric's row in the list.

use anyhow::Context as _;
use serde_json::{Value, json};

use crate::metric::Metric;

/// The figures at the top: title, query, unit, and the least value that is shown green.
const OVERVIEW: [(&str, &str, &str, i32); 6] = [
    ("Nodes ready", "sum(kms_node_ready{job=~\"$cluster\"})", "none", 1),
    ("Holders that may fail", "max(kms_node_threshold_margin{job=~\"$cluster\"})", "none", 1),
    ("Leaders", "sum(kms_raft_leader{job=~\"$cluster\"})", "none", 1),
    ("Collateral expires in", "min(kms_node_collateral_expires_seconds{job=~\"$cluster\"})", "s", 5 * 86_400),
    ("Backup proved", "max(kms_node_backup_counts{job=~\"$cluster\"})", "none", 1),
    ("Least free disk", "min(kms_node_disk_free_bytes{job=~\"$cluster\"})", "bytes", 256 << 20),
];

/// Rows of graphs: the title and the metric of each. The first [`ROWS_OPEN`] are open, and the others folded.
const ROWS: &[(&str, &[(&str, &str)])] = &[
    (
        "Key requests",
        &[
            ("Releases", "kms_actors_releases_total"),
            ("Refusals on all routes", "kms_node_refused_total"),
            ("Time by stage", "kms_actors_stage_seconds"),
        ],
    ),
    (
        "Health",
        &[
            ("Ready", "kms_node_ready"),
            ("Spare", "kms_node_spare"),
            ("Alarms", "kms_node_alarm"),
            ("Threshold margin", "kms_node_threshold_margin"),
            ("Clock skew", "kms_node_clock_skew_seconds"),
            ("Free disk", "kms_node_disk_free_bytes"),
            ("Time until the disk is full", "kms_node_disk_full_seconds"),
        ],
    ),
    (
        "Signs of a dishonest node",
        &[
            ("Deviating tree heads", "kms_node_head_deviations_total"),
            ("Wrong partials", "kms_actors_wrong_partials_total"),
            ("Wrong messages of signers", "kms_actors_signers_misbehaved_total"),
            ("Replaced app keys", "kms_node_app_keys_replaced_total"),
            ("False env keys", "kms_node_false_env_keys_total"),
        ],
    ),
    (
        "Holders and load",
        &[
            ("Partials", "kms_actors_partials_total"),
            ("Releases under way", "kms_actors_releases_running"),
            ("Hedged requests", "kms_actors_hedges_total"),
            ("Intents in a proposal", "kms_actors_batch_intents"),
            ("Keys combined by nodes", "kms_actors_combinations_total"),
            ("Full mailboxes", "kms_actors_overload_total"),
            ("Answers of the authority", "kms_actors_authority_total"),
            ("Answers of chain providers", "kms_authority_provider_total"),
            ("Renewals of the chain view", "kms_actors_chain_views_total"),
            ("Waiting calls to contracts", "kms_authority_waiting_calls"),
            ("Witnesses of approvals", "kms_authority_witnesses_total"),
        ],
    ),
    (
        "Shares and backup",
        &[
            ("Epoch of the share", "kms_node_share_epoch"),
            ("Age of the shares", "kms_node_epoch_age_seconds"),
            ("Unerased old shares", "kms_node_old_shares_max"),
            ("Backup counts", "kms_node_backup_counts"),
            ("Custodians' proofs", "kms_node_backup_proofs"),
            ("Age of the proof", "kms_node_backup_proof_age_seconds"),
        ],
    ),
    (
        "Attestation",
        &[
            ("Collateral expires in", "kms_node_collateral_expires_seconds"),
            ("Age of the collateral", "kms_node_collateral_age_seconds"),
            ("Fetches of collateral", "kms_node_collateral_fetches_total"),
            ("Apps on outdated platforms", "kms_node_tcb_apps"),
            ("Nodes on outdated platforms", "kms_node_tcb_nodes"),
            ("Certificates verified", "kms_ratls_judged_total"),
            ("Evidence verified", "kms_ratls_verdicts_total"),
            ("Cached verdicts", "kms_ratls_verdicts_kept"),
        ],
    ),
    (
        "Log",
        &[
            ("Leader", "kms_raft_leader"),
            ("Term", "kms_raft_term"),
            ("Time to commit", "kms_raft_propose_seconds"),
            ("Applied index", "kms_raft_applied_index"),
            ("Audit records", "kms_node_log_leaves"),
            ("Cosigned audit records", "kms_node_certified_leaves"),
            ("Room for apps used", "kms_node_app_room_used_ratio"),
            ("Unanswered Raft RPCs", "kms_raft_rpc_failed_total"),
            ("Refused Raft RPCs", "kms_raft_rpc_refused_total"),
        ],
    ),
    (
        "Signatures",
        &[
            ("Signatures", "kms_actors_signatures_total"),
            ("Time to sign", "kms_actors_signature_seconds"),
            ("Attempts", "kms_actors_signing_attempts_total"),
            ("ECDSA runs", "kms_actors_signing_runs_total"),
            ("Repeated pairwise setups", "kms_actors_pairs_redone_total"),
            ("Server certificates expire in", "kms_node_server_certificate_expires_seconds"),
        ],
    ),
    (
        "Connections",
        &[
            ("Open connections", "kms_ratls_connections"),
            ("Refused connections", "kms_ratls_refused_total"),
            ("Evicted connections", "kms_ratls_evicted_total"),
            ("Time of a handshake", "kms_ratls_handshake_seconds"),
            ("Requests to other nodes", "kms_ratls_peer_requests_total"),
            ("Failures to accept", "kms_ratls_accept_errors_total"),
            ("Certificate rotations", "kms_ratls_rotations_total"),
            ("Denied admin requests", "kms_node_admin_denied_total"),
        ],
    ),
    (
        "Agents",
        &[
            ("Requests of apps", "kms_agent_requests_total"),
            ("Time to answer an app", "kms_agent_request_seconds"),
            ("Unauthorized requests", "kms_agent_unauthorized_total"),
            ("Releases asked for", "kms_client_releases_total"),
            ("Time of a release", "kms_client_release_seconds"),
            ("Wrong partials at agents", "kms_client_bad_partials_total"),
            ("Faults of nodes", "kms_client_node_faults_total"),
            ("Nodes in use", "kms_client_nodes"),
            ("Rounds of discovery", "kms_client_looks_total"),
            ("New sessions", "kms_client_sessions_total"),
        ],
    ),
    (
        "Processes",
        &[
            ("Panics of certificate parsers", "kms_ratls_parser_panics_total"),
            ("Panics of other parsers", "kms_runtime_guarded_panics_total"),
            ("Dropped log lines", "kms_runtime_log_lines_dropped_total"),
            ("Exports of traces", "kms_traces_exports_total"),
        ],
    ),
];
const ROWS_OPEN: usize = 2;

/// Counters of events that should never happen. They are shown as totals, because a rate would miss the first event.
const RARE: [&str; 8] = ["deviations", "wrong_partials", "bad_partials", "misbehaved", "replaced", "false_env", "panics", "errors"];

pub(super) struct Panel {
    pub(super) title: String,
    pub(super) query: String,
    pub(super) legend: String,
    description: String,
    unit: &'static str,
    /// Set for a single figure, and not for a graph.
    green_from: Option<i32>,
}

pub(super) type Row = (&'static str, Vec<Panel>);

/// The overview, and then [`ROWS`].
pub(super) fn rows(metrics: &[Metric]) -> anyhow::Result<Vec<Row>> {
    let figures = OVERVIEW.map(|(title, query, unit, green_from)| Panel {
        title: title.to_owned(),
        query: query.to_owned(),
        legend: String::new(),
        description: String::new(),
        unit,
        green_from: Some(green_from),
    });
    let mut rows = vec![("Cluster", Vec::from(figures))];
    for (title, graphs) in ROWS {
        let metric =
            |name: &str| metrics.iter().find(|metric| metric.name == name).with_context(|| format!("a panel shows unknown {name}"));
        rows.push((*title, graphs.iter().map(|(title, name)| Ok(graph(title, metric(name)?))).collect::<anyhow::Result<_>>()?));
    }
    Ok(rows)
}

/// Gauges are shown for each process; counters and histograms are summed over the chosen ones.
fn graph(title: &str, Metric { name, kind, labels, meaning }: &Metric) -> Panel {
    let chosen = match name.split('_').nth(1) {
        Some("agent" | "client") => r#"{job=~"$agents"}"#,
        Some("runtime" | "traces") => r#"{job=~"$cluster|$agents"}"#,
        _ => r#"{job=~"$cluster", instance=~"$node"}"#,
    };
    let is_level = kind == "gauge" || RARE.iter().any(|word| name.contains(word));
    let mut labels: Vec<&str> = labels.split_whitespace().collect();
    if is_level || labels.is_empty() {
        labels.insert(0, "instance");
    }
    let by = labels.join(", ");
    let rate = |by: &str, suffix: &str| format!("sum by ({by}) (rate({name}{suffix}{chosen}[$__rate_interval]))");
    let unit = [("_seconds", "s"), ("_bytes", "bytes")].iter().find(|(end, _)| name.ends_with(end)).map_or("none", |(_, unit)| unit);
    let (title, query, unit) = match (kind.as_str(), unit) {
        _ if is_level => (title.to_owned(), format!("{name}{chosen}"), unit),
        ("counter", _) => (title.to_owned(), rate(&by, ""), "ops"),
        (_, "s") => {
            (format!("{title}, 99th percentile"), format!("histogram_quantile(0.99, {})", rate(&format!("le, {by}"), "_bucket")), unit)
        }
        _ => (format!("{title}, mean"), format!("{} / {}", rate(&by, "_sum"), rate(&by, "_count")), unit),
    };
    let legend = labels.iter().map(|label| format!("{{{{{label}}}}}")).collect::<Vec<_>>().join(" ");
    Panel { title, query, legend, description: format!("{meaning} (`{name}`)"), unit, green_from: None }
}

/// The dashboard in Grafana's JSON model, whose grid is 24 wide.
pub(super) fn json(rows: &[Row]) -> Value {
    let (mut panels, mut id, mut y) = (Vec::new(), 0, 0);
    for (number, (title, members)) in rows.iter().enumerate() {
        let (width, height) = if number == 0 { (4, 4) } else { (8, 8) };
        id += 1;
        let (row_id, row_y, is_folded) = (id, y, number > ROWS_OPEN);
        let mut inner = Vec::new();
        for (at, panel) in members.iter().enumerate() {
            id += 1;
            let place = json!({ "x": at * width % 24, "y": row_y + 1 + at * width / 24 * height, "w": width, "h": height });
            inner.push(panel_json(panel, id, &place));
        }
        y += 1 + if is_folded { 0 } else { (members.len() * width).div_ceil(24) * height };
        // A folded row holds its panels, and those of an open row follow it.
        let (held, following) = if is_folded { (inner, Vec::new()) } else { (Vec::new(), inner) };
        let place = json!({ "x": 0, "y": row_y, "w": 24, "h": 1 });
        panels.push(json!({ "id": row_id, "type": "row", "title": title, "collapsed": is_folded, "gridPos": place, "panels": held }));
        panels.extend(following);
    }
    let variable = |name: &str, query: &str, is_many: bool| {
        json!({
            "name": name, "type": "query", "datasource": source(), "query": query, "refresh": 2, "sort": 1,
            "multi": is_many, "includeAll": is_many,
        })
    };
    json!({
        "uid": "dstack-kms",
        "title": "dstack KMS",
        "description": "Made by `cargo xtask docs`; edit the source, not this file.",
        "schemaVersion": 39,
        "graphTooltip": 1,
        "refresh": "30s",
        "time": { "from": "now-3h", "to": "now" },
        "templating": { "list": [
            { "name": "source", "type": "datasource", "query": "prometheus" },
            variable("cluster", "label_values(kms_node_ready, job)", false),
            variable("node", r#"label_values(kms_node_ready{job=~"$cluster"}, instance)"#, true),
            variable("agents", "label_values(kms_client_nodes, job)", true),
        ] },
        "panels": panels,
    })
}

fn panel_json(panel: &Panel, id: usize, place: &Value) -> Value {
    let Panel { title, query, legend, description, unit, green_from } = panel;
    let defaults = match green_from {
        None => json!({ "unit": unit, "noValue": "none so far" }),
        Some(value) => {
            let steps = json!([{ "color": "red", "value": null }, { "color": "green", "value": value }]);
            json!({ "unit": unit, "thresholds": { "mode": "absolute", "steps": steps } })
        }
    };
    json!({
        "id": id,
        "type": if green_from.is_some() { "stat" } else { "timeseries" },
        "title": title,
        "description": description,
        "gridPos": place,
        "datasource": source(),
        "fieldConfig": { "defaults": defaults, "overrides": [] },
        // A figure is the present value, never the last one of a node that is gone.
        "targets": [{ "refId": "A", "expr": query, "legendFormat": legend, "instant": green_from.is_some(), "range": green_from.is_none() }],
    })
}

fn source() -> Value {
    json!({ "type": "prometheus", "uid": "${source}" })
}
