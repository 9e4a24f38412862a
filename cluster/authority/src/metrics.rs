//! Metrics of the chain's providers and contracts.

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
        "Witnesses of the chain's approvals: ok, or error if one could not be written. The guest is served in both cases.",
    ),
    (
        "kms_authority_waiting_calls",
        "gauge",
        "function",
        "Calls that wait in the AccessManager which owns the KMS contract. Check that each is intended. The function unread stands for logs that could not be read.",
    ),
];
