//! The files in `monitoring/` and a node's `/metrics`, judged by Prometheus' own tool.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

use dstack_fixtures::pages::follow_page;
use serde_json::{Value, json};

/// Series and their values, one for each minute. Their job and instance are added.
type Series = &'static [(&'static str, &'static str)];

/// Each alert, series on which it fires at minute 90, and series on which it does not.
const CASES: &[(&str, Series, Series)] = &[
    (
        "KmsNotServing",
        &[("kms_node_ready", "1x90"), ("kms_node_threshold_margin", "-1x90")],
        &[("kms_node_ready", "1x90"), ("kms_node_threshold_margin", "0x90"), ("kms_node_ready{instance='b'}", "0x90")],
    ),
    ("KmsNotServing", &[("kms_node_ready", "0x90")], &[]),
    ("KmsClusterDown", &[("up", "0x90")], &[("up", "0x90"), ("up{instance='b'}", "1x90")]),
    ("KmsNodeDown", &[("up", "1x80 0x9")], &[("up", "1x87 0x2"), ("up{job='other'}", "0x90")]),
    ("KmsNodeNotReady", &[("kms_node_ready", "1x80 0x9")], &[("kms_node_ready", "1x87 0x2")]),
    (
        "KmsNodeNotReady",
        &[("kms_node_ready", "0x90"), ("kms_node_spare", "0x90")],
        &[("kms_node_ready", "0x90"), ("kms_node_spare", "1x90")],
    ),
    ("KmsNoLeader", &[("kms_raft_leader", "0x90")], &[("kms_raft_leader", "0x90"), ("kms_raft_leader{instance='b'}", "1x90")]),
    ("KmsFrequentElections", &[("kms_raft_term", "1+1x90")], &[("kms_raft_term", "40x80 42x9")]),
    ("KmsNoMargin", &[("kms_node_alarm{alarm='NO_MARGIN'}", "1x90")], &[("kms_node_alarm{alarm='NO_MARGIN'}", "0x85 1x4")]),
    ("KmsOldSharesKept", &[("kms_node_alarm{alarm='OLD_SHARES_KEPT'}", "1x90")], &[("kms_node_alarm{alarm='NO_MARGIN'}", "1x90")]),
    ("KmsOldSharesSuffice", &[("kms_node_alarm{alarm='OLD_SHARES_SUFFICE'}", "1x90")], &[("kms_node_alarm{alarm='NO_MARGIN'}", "1x90")]),
    ("KmsRefreshOverdue", &[("kms_node_alarm{alarm='REFRESH_OVERDUE'}", "1x90")], &[("kms_node_alarm{alarm='REFRESH_OVERDUE'}", "0x90")]),
    ("KmsBackupUnproved", &[("kms_node_alarm{alarm='BACKUP_UNPROVED'}", "1x90")], &[("kms_node_alarm{alarm='BACKUP_UNPROVED'}", "0x90")]),
    ("KmsJoinStalled", &[("kms_node_alarm{alarm='JOIN_STALLED'}", "1x90")], &[("kms_node_alarm{alarm='JOIN_STALLED'}", "0x90")]),
    ("KmsBuildsMixed", &[("kms_node_alarm{alarm='BUILDS_MIXED'}", "1x90")], &[("kms_node_alarm{alarm='BUILDS_MIXED'}", "0x90")]),
    ("KmsNoBackup", &[("kms_node_backup_counts", "0x90")], &[("kms_node_backup_counts", "1x60 0x29")]),
    ("KmsClockSkew", &[("kms_node_clock_skew_seconds", "-31x90")], &[("kms_node_clock_skew_seconds", "29x90")]),
    (
        "KmsCollateralExpiresSoon",
        &[("kms_node_collateral_expires_seconds", "400000x90")],
        &[("kms_node_collateral_expires_seconds", "500000x90")],
    ),
    ("KmsCollateralExpires", &[("kms_node_collateral_expires_seconds", "-5x90")], &[("kms_node_collateral_expires_seconds", "90000x90")]),
    (
        "KmsChainCallWaits",
        &[("kms_authority_waiting_calls{function='addDevice'}", "1x90")],
        &[("kms_authority_waiting_calls{function='addDevice'}", "0x90")],
    ),
    ("KmsStateFillsUp", &[("kms_node_app_room_used_ratio", "0.81x90")], &[("kms_node_app_room_used_ratio", "0.79x90")]),
    ("KmsAppTcbInGrace", &[("kms_node_tcb_apps{standing='grace'}", "1x90")], &[("kms_node_tcb_apps{standing='warn'}", "1x90")]),
    ("KmsNodeTcbInGrace", &[("kms_node_tcb_nodes{standing='grace'}", "1x90")], &[("kms_node_tcb_nodes{standing='grace'}", "0x90")]),
    (
        "KmsServerCertificateExpires",
        &[("kms_node_server_certificate_expires_seconds{form='plain'}", "0x90")],
        &[("kms_node_server_certificate_expires_seconds{form='plain'}", "3000x90")],
    ),
    ("KmsDiskFillsUp", &[("kms_node_disk_full_seconds", "86400x90")], &[("kms_node_disk_full_seconds", "Inf+0x80 86400x9")]),
    ("KmsDiskAlmostFull", &[("kms_node_disk_free_bytes", "1000000x90")], &[("kms_node_disk_free_bytes", "1000000000x90")]),
    (
        "KmsSlowReleases",
        &[("kms_actors_stage_seconds_bucket{stage='total',le='2.5'}", "0+90x90"), (SLOWEST, "0+100x90")],
        &[("kms_actors_stage_seconds_bucket{stage='total',le='1'}", "0+100x90"), (SLOWEST, "0+100x90")],
    ),
    (
        "KmsAuthorityFails",
        &[("kms_actors_authority_total{outcome='error'}", "0+1x90")],
        &[("kms_actors_authority_total{outcome='no'}", "0+1x90")],
    ),
];
const SLOWEST: &str = "kms_actors_stage_seconds_bucket{stage='total',le='+Inf'}";

/// Alerts on any event, and their counters.
const COUNTED: &[(&str, &str)] = &[
    ("KmsHeadDeviates", "kms_node_head_deviations_total"),
    ("KmsSignerMisbehaved", "kms_actors_signers_misbehaved_total{root='id'}"),
    ("KmsChainProviderDeviates", "kms_authority_provider_total{outcome='deviates'}"),
    ("KmsChainStale", "kms_actors_chain_views_total{outcome='CHAIN_STALE'}"),
    ("KmsChainRewritten", "kms_actors_chain_views_total{outcome='CHAIN_REWRITTEN'}"),
    ("KmsWrongPartials", "kms_actors_wrong_partials_total"),
    ("KmsAgentGotWrongPartials", "kms_client_bad_partials_total"),
    ("KmsAppKeyReplaced", "kms_node_app_keys_replaced_total"),
    ("KmsFalseEnvKey", "kms_node_false_env_keys_total"),
    ("KmsCertificateParserPanicked", "kms_ratls_parser_panics_total"),
    ("KmsGuardedParserPanicked", "kms_runtime_guarded_panics_total"),
    ("KmsLogLinesDropped", "kms_runtime_log_lines_dropped_total"),
    ("KmsCannotAccept", "kms_ratls_accept_errors_total"),
];

#[test]
fn each_alert_fires_when_it_must_and_only_then() {
    let Some(promtool) = promtool() else { return };
    let rules = folder().join("alerts.yml");
    let mut tests = Vec::new();
    for (alert, firing, quiet) in CASES {
        tests.extend([case(alert, firing, true), case(alert, quiet, false)]);
    }
    for (alert, counter) in COUNTED {
        // A counter appears with its first event. Then come a later event, and one that is over an hour old.
        tests.extend(
            [("_x80 1x10", true), ("1x80 2x9", true), ("_x10 1x80", false)].map(|(values, fires)| case(alert, &[(counter, values)], fires)),
        );
    }
    let text = fs::read_to_string(&rules).unwrap();
    let alerts: BTreeSet<&str> = text.lines().filter_map(|line| line.trim().strip_prefix("- alert: ")).collect();
    assert_eq!(alerts, CASES.iter().map(|case| case.0).chain(COUNTED.iter().map(|case| case.0)).collect(), "each alert has a case");
    passes(&promtool, &["test", "rules"], &json!({ "rule_files": [rules], "evaluation_interval": "1m", "tests": tests }));
}

fn case(alert: &str, series: &[(&str, &str)], fires: bool) -> Value {
    let series = series.iter().map(|(series, values)| {
        let (name, own) = series.trim_end_matches('}').split_once('{').unwrap_or((series, ""));
        let added = [("job=", "job='dstack-kms',"), ("instance=", "instance='a',")];
        let added: String = added.iter().filter(|(label, _)| !own.contains(label)).map(|(_, pair)| *pair).collect();
        json!({ "series": format!("{name}{{{added}{own}}}"), "values": values })
    });
    let expr = format!("count(ALERTS{{alertname='{alert}',alertstate='firing'}}) or vector(0)");
    let expected = json!([{ "expr": expr, "eval_time": "90m", "exp_samples": [{ "labels": "{}", "value": u8::from(fires) }] }]);
    json!({ "interval": "1m", "input_series": series.collect::<Vec<_>>(), "promql_expr_test": expected })
}

#[test]
fn the_queries_of_the_dashboard_parse() {
    let Some(promtool) = promtool() else { return };
    let dashboard: Value = serde_json::from_slice(&fs::read(folder().join("dashboard.json")).unwrap()).unwrap();
    let panels = dashboard["panels"].as_array().unwrap().iter();
    let panels = panels.flat_map(|panel| panel["panels"].as_array().into_iter().flatten().chain([panel]));
    let queries = panels.filter_map(|panel| panel["targets"][0]["expr"].as_str()).map(|query| query.replace("$__rate_interval", "1m"));
    let rules: Vec<Value> =
        queries.enumerate().map(|(number, expr)| json!({ "record": format!("panel:{number}"), "expr": expr })).collect();
    assert!(rules.len() > 60, "{}", rules.len());
    passes(&promtool, &["check", "rules"], &json!({ "groups": [{ "name": "dashboard", "rules": rules }] }));
}

#[test]
fn promtool_accepts_live_metrics_and_the_page_holds() {
    let Some(promtool) = promtool() else { return };
    // A metric appears with its first event.
    let mut world = super::after_all_requests();
    let dir = world.cluster.dir().to_owned();
    let node = world.cluster.node(1);
    let (text, file) = (node.metrics().unwrap(), dir.join("metrics.txt"));
    fs::write(&file, &text).unwrap();
    succeeds(Command::new(&promtool).args(["check", "metrics"]).stdin(File::open(&file).unwrap()));

    std::os::unix::fs::symlink(folder(), dir.join("monitoring")).unwrap();
    let path = format!("{}:{}", promtool.parent().unwrap().display(), std::env::var_os("PATH").unwrap().display());
    follow_page("monitoring.md", &dir, &[("ADMIN", node.admin.to_string()), ("NODE", node.address.to_string()), ("PATH", path)]);
}

/// Runs promtool on a file with this content. JSON is YAML too.
fn passes(promtool: &Path, words: &[&str], content: &Value) {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, format!("{content:#}")).unwrap();
    succeeds(Command::new(promtool).args(words).arg(file.path()));
}

fn succeeds(command: &mut Command) {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
}

fn folder() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../monitoring")
}

/// The tool on the path, or where `cargo xtask setup` unpacks it.
fn promtool() -> Option<PathBuf> {
    let (path, ours) = (std::env::var_os("PATH").unwrap_or_default(), Path::new(env!("CARGO_TARGET_TMPDIR")).join("../tools/bin"));
    let found = std::env::split_paths(&path).chain([ours]).map(|folder| folder.join("promtool")).find(|file| file.is_file());
    if found.is_none() {
        assert!(std::env::var_os("CI").is_none(), "promtool is not installed; CI has to have it");
        eprintln!("skipped: promtool is not installed (`cargo xtask setup`)");
    }
    found
}
