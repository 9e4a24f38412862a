//! Metrics of the chain's providers and contracts, which `dstack-chain` records.

/// Name, kind, labels and meaning of each metric.
pub const METRICS: &[(&str, &str, &str, &str)] = &[
    (
        "kms_authority_provider_total",
        "counter",
        "host outcome",
        "Answers of this node's chain providers: ok, error if no valid answer came, deviates if it contradicted a quorum or a state root. Alarm on deviates.",
    ),
    (
        "kms_authority_witnesses_total",
        "counter",
        "outcome",
        "Witnesses of the chain's approvals: ok, error if one could not be written and the guest was served without it, evicted for a file that was deleted to make room.",
    ),
    (
        "kms_authority_waiting_calls",
        "gauge",
        "function",
        "Calls that wait in the AccessManager which owns the KMS contract. Check that each is intended. The function unread stands for logs that could not be read.",
    ),
];
