//! Metrics of the node, and the catalogue of all metrics of this binary.

use dstack_protocol::{Refusal, RefusalCode};
use dstack_runtime::telemetry::Catalogue;

/// `(name, kind, labels, meaning)` of every metric here.
pub(crate) const METRICS: &[(&str, &str, &str, &str)] = &[
    ("kms_node_refused_total", "counter", "code", "Requests refused, by code."),
    ("kms_node_threshold_margin", "gauge", "", "Holders reachable now beyond the threshold; below 0 nothing is released."),
    (
        "kms_node_alarm",
        "gauge",
        "alarm",
        "1 while the alarm is raised: NO_MARGIN, OLD_SHARES_KEPT, OLD_SHARES_SUFFICE, REFRESH_OVERDUE, BACKUP_UNPROVED, \
         JOIN_STALLED or BUILDS_MIXED.",
    ),
    ("kms_node_epoch_age_seconds", "gauge", "", "Log time since the shares were last replaced."),
    ("kms_node_old_shares_max", "gauge", "", "Most holders of one past epoch that have not reported an erasure a minute after its end."),
    ("kms_node_share_epoch", "gauge", "", "Epoch of the share in use; 0 without one."),
    (
        "kms_node_clock_skew_seconds",
        "gauge",
        "",
        "Own clock minus the cluster's time, about 0 on right clocks. Alarm beyond 30 s; from 60 to 90 s on this node stops serving.",
    ),
    ("kms_node_collateral_age_seconds", "gauge", "", "Age of the collateral in force: since its oldest issue date."),
    (
        "kms_node_collateral_expires_seconds",
        "gauge",
        "",
        "Time until the collateral in force ends or reaches its hard maximum age; negative after. Alarm well before 0.",
    ),
    (
        "kms_node_collateral_fetches_total",
        "counter",
        "outcome",
        "Rounds of asking for collateral: renewed, unchanged, staged (good, not pinned yet) or failed.",
    ),
    ("kms_node_backup_counts", "gauge", "", "1 when enough custodians have proved a backup package; at 0 no recovery is possible."),
    ("kms_node_backup_proofs", "gauge", "", "Custodians in force that have proved their package."),
    ("kms_node_backup_proof_age_seconds", "gauge", "", "Time since enough custodians proved the package that counts; absent without one."),
    ("kms_node_disk_free_bytes", "gauge", "", "Space that the data folder can still use, above the node's reserve."),
    (
        "kms_node_disk_full_seconds",
        "gauge",
        "",
        "Time until the disk is full if the audit log grows as in the last hour; infinite without growth. Archive and prune before.",
    ),
    ("kms_node_log_leaves", "gauge", "", "Leaves of the log applied here."),
    ("kms_node_app_room_used_ratio", "gauge", "", "Share of the state's room for apps that is used. At 1, new apps get STATE_FULL."),
    ("kms_node_certified_leaves", "gauge", "", "Highest certified size."),
    (
        "kms_node_tcb_apps",
        "gauge",
        "standing",
        "Apps released to here within two hours whose TCB is accepted and not up to date: warn or grace.",
    ),
    ("kms_node_tcb_nodes", "gauge", "standing", "Nodes whose TCB is accepted and not up to date: warn or grace."),
    (
        "kms_node_admin_denied_total",
        "counter",
        "reason",
        "Requests to dstack's admin service that did not pass: unauthorized, or too_many where a password was not even looked at.",
    ),
    ("kms_node_false_env_keys_total", "counter", "", "Releases that showed an app's published env key to be false. Alert on any."),
    (
        "kms_node_server_certificate_expires_seconds",
        "gauge",
        "form",
        "Time until the dstack listener's certificate (attested or plain) or its evidence ends; 0 without one. Alarm below 600.",
    ),
    ("kms_node_spare", "gauge", "", "1 while this node is a spare, which serves nothing."),
    ("kms_node_ready", "gauge", "", "1 when this node serves releases."),
];

/// Counts a refusal.
pub(crate) fn refused(code: RefusalCode) {
    metrics::counter!("kms_node_refused_total", "code" => code.text()).increment(1);
}

/// Ends a span of a trace with `ok` or the refusal's code.
pub(crate) fn conclude<T>(span: tracing::Span, answer: &Result<T, Refusal>) {
    match answer {
        Ok(_) => span.record("outcome", "ok"),
        Err(refusal) => span.record("outcome", refusal.code.text()).record("otel.status_code", "error"),
    };
}

/// Counts a request to dstack's admin service that did not pass.
pub(crate) fn admin_denied(reason: &'static str) {
    metrics::counter!("kms_node_admin_denied_total", "reason" => reason).increment(1);
}

/// Counts a release whose env key contradicts the published one.
pub(crate) fn false_env_key() {
    metrics::counter!("kms_node_false_env_keys_total").increment(1);
}

/// Every metric of this binary.
pub(crate) fn catalogue() -> anyhow::Result<Catalogue> {
    let catalogue = Catalogue::new();
    #[cfg(feature = "traces")]
    let catalogue = catalogue.with("traces", dstack_traces::METRICS)?;
    Ok(catalogue
        .with("ratls", dstack_ratls::metrics::METRICS)?
        .with("raft", dstack_raft::metrics::METRICS)?
        .with("actors", dstack_actors::metrics::METRICS)?
        .with("authority", dstack_authority::metrics::METRICS)?
        .with("member", dstack_member::metrics::METRICS)?
        .with("node", METRICS)?)
}

#[cfg(test)]
mod tests {
    #[test]
    fn every_metric_is_listed_once() {
        super::catalogue().unwrap();
    }
}
