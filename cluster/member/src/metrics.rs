//! Metrics of this crate: two alarms that reveal a dishonest node.

/// `(name, kind, labels, meaning)` of every metric here.
pub const METRICS: &[(&str, &str, &str, &str)] = &[
    (
        "kms_node_head_deviations_total",
        "counter",
        "",
        "Heads that deviate from this node's log, or that one signer signed twice. Alarm on any.",
    ),
    (
        "kms_node_app_keys_replaced_total",
        "counter",
        "",
        "Pinned app keys that the app's own claim replaced: a node lied at the app's first legacy release. Alarm on any.",
    ),
];

/// Counts a deviating head.
pub(crate) fn deviation() {
    metrics::counter!("kms_node_head_deviations_total").increment(1);
}

/// Counts the replacement of an app's pinned key, and logs the node that requested the old one.
pub(crate) fn app_key_replaced(replaced: &dstack_ledger::commands::signature::Replaced) {
    metrics::counter!("kms_node_app_keys_replaced_total").increment(1);
    let hex = |key: &[u8]| key.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    let (from, to) = (hex(&replaced.from), hex(&replaced.to));
    tracing::error!(app_id = %replaced.app_id, peer_id = replaced.author.0, from, to, "an app's signed key was replaced by another: a node lied about one of them");
}
