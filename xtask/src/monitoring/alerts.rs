//! Prometheus' alerting rules.
//!
//! One scrape job is one cluster. Each rule has a case that fires and one that does not in the node's test `monitoring`.

use std::fmt::Write as _;

use serde_json::Value;

use When::{Counted, Holds};

pub(super) struct Alert {
    pub(super) name: &'static str,
    severity: &'static str,
    pub(super) when: When,
    pub(super) summary: &'static str,
    remedy: &'static str,
}

pub(super) enum When {
    /// An expression has a result for this long.
    Holds(&'static str, &'static str),
    /// A counter rose within the last hour.
    Counted(&'static str),
}

impl When {
    pub(super) fn expression(&self) -> String {
        match self {
            Holds(expression, _) => (*expression).to_owned(),
            // A counter is absent until its first event, which `increase` therefore does not see.
            Counted(counter) => format!("increase({counter}[1h]) > 0 or ({counter} > 0 unless {counter} offset 1h)"),
        }
    }
}

/// The text of the rule file. A JSON string is a YAML string too.
pub(super) fn yaml() -> String {
    let mut text = "# Made by `cargo xtask docs`; edit the source, not this file.\ngroups:\n  - name: dstack\n    rules:\n".to_owned();
    for Alert { name, severity, when, summary, remedy } in ALERTS {
        let [expression, summary, remedy] = [when.expression().as_str(), summary, remedy].map(Value::from);
        let _ = writeln!(text, "      - alert: {name}\n        expr: {expression}");
        if let Holds(_, duration) = when {
            let _ = writeln!(text, "        for: {duration}");
        }
        let _ = writeln!(text, "        labels:\n          severity: {severity}");
        let _ = writeln!(text, "        annotations:\n          summary: {summary}\n          remedy: {remedy}");
    }
    text
}

/// Keys are refused or about to be, or a node is dishonest.
const CRITICAL: &str = "critical";
const WARNING: &str = "warning";

pub(super) const ALERTS: &[Alert] = &[
    Alert {
        name: "KmsNotServing",
        severity: CRITICAL,
        when: Holds("max by (job) (kms_node_ready) unless max by (job) (kms_node_ready == 1 and kms_node_threshold_margin >= 0)", "1m"),
        summary: "No node of {{ $labels.job }} can release keys.",
        remedy: "Run `dstack cluster status`, and start the nodes that are down. Restart no node that runs: without sealing it loses its share.",
    },
    Alert {
        name: "KmsClusterDown",
        severity: CRITICAL,
        when: Holds(r#"max by (job) (up{job=~"dstack-kms.*"}) == 0"#, "1m"),
        summary: "Prometheus reaches no node of {{ $labels.job }}.",
        remedy: "Run `dstack cluster status` to tell an outage from a broken scrape. If the shares are lost, the custodians restore them.",
    },
    Alert {
        name: "KmsNodeDown",
        severity: WARNING,
        when: Holds(r#"up{job=~"dstack-kms.*"} == 0"#, "5m"),
        summary: "Prometheus does not reach {{ $labels.instance }}.",
        remedy: "Start the node, or check `node.admin_listen`. Stop no other node meanwhile.",
    },
    Alert {
        name: "KmsNodeNotReady",
        severity: WARNING,
        when: Holds("kms_node_ready == 0 unless kms_node_spare == 1", "5m"),
        summary: "{{ $labels.instance }} runs but releases no keys.",
        remedy: "The node's `/readyz` gives the reason; `dstack explain CODE` gives the remedy.",
    },
    Alert {
        name: "KmsNoLeader",
        severity: CRITICAL,
        when: Holds("max by (job) (kms_raft_leader) == 0", "1m"),
        summary: "{{ $labels.job }} has no leader, so nothing is recorded or released.",
        remedy: "Bring nodes back until a majority runs and its nodes reach each other.",
    },
    Alert {
        name: "KmsFrequentElections",
        severity: WARNING,
        when: Holds("max by (job) (delta(kms_raft_term[15m])) > 5", "5m"),
        summary: "{{ $labels.job }} keeps electing new leaders.",
        remedy: "Look for a slow disk or lost packets. Between distant regions raise `node.election_min_ms` and `node.election_max_ms`.",
    },
    Alert {
        name: "KmsNoMargin",
        severity: CRITICAL,
        when: Holds(r#"max by (job) (kms_node_alarm{alarm="NO_MARGIN"}) == 1"#, "10m"),
        summary: "{{ $labels.job }} stops serving if one more holder fails.",
        remedy: "Stop no node, and start those that are down.",
    },
    Alert {
        name: "KmsOldSharesKept",
        severity: WARNING,
        when: Holds(r#"max by (job) (kms_node_alarm{alarm="OLD_SHARES_KEPT"}) == 1"#, "10m"),
        summary: "Too few holders of {{ $labels.job }} confirmed a new epoch, so refreshes pause.",
        remedy: "Read the logs of the nodes that `/status` lists in `resharing.not_live`.",
    },
    Alert {
        name: "KmsOldSharesSuffice",
        severity: WARNING,
        when: Holds(r#"max by (job) (kms_node_alarm{alarm="OLD_SHARES_SUFFICE"}) == 1"#, "10m"),
        summary: "Enough holders of one past epoch of {{ $labels.job }} to give the roots have not reported an erasure.",
        remedy: "Make sure that their VMs have ended, or replace the roots.",
    },
    Alert {
        name: "KmsRefreshOverdue",
        severity: WARNING,
        when: Holds(r#"max by (job) (kms_node_alarm{alarm="REFRESH_OVERDUE"}) == 1"#, "10m"),
        summary: "The shares of {{ $labels.job }} are more than 25 hours old.",
        remedy: "Make t + 1 nodes run, and read the logs of those that `/status` lists in `resharing.failing`.",
    },
    Alert {
        name: "KmsBackupUnproved",
        severity: WARNING,
        when: Holds(r#"max by (job) (kms_node_alarm{alarm="BACKUP_UNPROVED"}) == 1"#, "10m"),
        summary: "Too few custodians of {{ $labels.job }} have proved the current package within 90 days.",
        remedy: "Have them run `dstack custodian prove`.",
    },
    Alert {
        name: "KmsJoinStalled",
        severity: WARNING,
        when: Holds(r#"max by (job) (kms_node_alarm{alarm="JOIN_STALLED"}) == 1"#, "10m"),
        summary: "A new seat of {{ $labels.job }} is still empty.",
        remedy: "Read the log of its node, or withdraw the seat with `dstack cluster leave`.",
    },
    Alert {
        name: "KmsBuildsMixed",
        severity: WARNING,
        when: Holds(r#"max by (job) (kms_node_alarm{alarm="BUILDS_MIXED"}) == 1"#, "1h"),
        summary: "The nodes of {{ $labels.job }} run different releases, so no collateral can be imported.",
        remedy: "Finish the upgrade, or go back on the updated nodes.",
    },
    Alert {
        name: "KmsNoBackup",
        severity: WARNING,
        when: Holds("max by (job) (kms_node_backup_counts) == 0", "1h"),
        summary: "{{ $labels.job }} could not be recovered after a total loss.",
        remedy: "Name custodians if there are none, and have them run `dstack custodian prove`.",
    },
    Alert {
        name: "KmsClockSkew",
        severity: WARNING,
        when: Holds("abs(kms_node_clock_skew_seconds) > 30", "2m"),
        summary: "The clock of {{ $labels.instance }} is more than 30 s off. A little more, and the node stops serving.",
        remedy: "Correct the machine's clock. If all nodes report this, log time stands still: run `dstack cluster status`.",
    },
    Alert {
        name: "KmsCollateralExpiresSoon",
        severity: WARNING,
        when: Holds("min by (job) (kms_node_collateral_expires_seconds) < 5 * 86400", "15m"),
        summary: "The collateral of {{ $labels.job }} expires within five days.",
        remedy: "Let the nodes reach its publishers, or run `dstack collateral import`.",
    },
    Alert {
        name: "KmsCollateralExpires",
        severity: CRITICAL,
        when: Holds("min by (job) (kms_node_collateral_expires_seconds) < 86400", "1m"),
        summary: "The collateral of {{ $labels.job }} expires within a day, or has expired. After that no evidence verifies.",
        remedy: "Run `dstack collateral import` now.",
    },
    Alert {
        name: "KmsStateFillsUp",
        severity: WARNING,
        when: Holds("max by (job) (kms_node_app_room_used_ratio) > 0.8", "10m"),
        summary: "The apps of {{ $labels.job }} use four fifths of their room in the state. When it is full, new apps are refused.",
        remedy: "Plan another cluster for further apps. Destroying an old generation frees the room of its keys.",
    },
    Alert {
        name: "KmsAppTcbInGrace",
        severity: WARNING,
        when: Holds(r#"max by (job) (kms_node_tcb_apps{standing="grace"}) > 0"#, "10m"),
        summary: "Apps of {{ $labels.job }} run on outdated platforms, and get keys only until their grace period ends.",
        remedy: "Update firmware and microcode. `tcb` in `/status` names the apps and the end of the period.",
    },
    Alert {
        name: "KmsNodeTcbInGrace",
        severity: WARNING,
        when: Holds(r#"max by (job) (kms_node_tcb_nodes{standing="grace"}) > 0"#, "10m"),
        summary: "Nodes of {{ $labels.job }} run on outdated platforms, and take part only until their grace period ends.",
        remedy: "Update firmware and microcode, one node at a time. `tcb` in `/status` names the nodes and the end of the period.",
    },
    Alert {
        name: "KmsServerCertificateExpires",
        severity: CRITICAL,
        when: Holds("kms_node_server_certificate_expires_seconds < 600", "3m"),
        summary: "The {{ $labels.form }} certificate of {{ $labels.instance }} for dstack's guests is missing or about to expire.",
        remedy: "`dstack` in `/status` says what the node waits for. A renewal needs t holders.",
    },
    Alert {
        name: "KmsDiskFillsUp",
        severity: WARNING,
        when: Holds("kms_node_disk_full_seconds < 14 * 86400", "1h"),
        summary: "At the present rate the disk of {{ $labels.instance }} is full within two weeks.",
        remedy: "Run `dstack audit archive` and `dstack audit prune`, or enlarge the disk.",
    },
    Alert {
        name: "KmsDiskAlmostFull",
        severity: CRITICAL,
        when: Holds("kms_node_disk_free_bytes < 256 * 1024 * 1024", "5m"),
        summary: "{{ $labels.instance }} has less than 256 MiB of free disk. A node ends when its disk is full.",
        remedy: "Free space now: `dstack audit archive` and `dstack audit prune`.",
    },
    Alert {
        name: "KmsSlowReleases",
        severity: WARNING,
        when: Holds(r#"histogram_quantile(0.99, sum by (job, le) (rate(kms_actors_stage_seconds_bucket{stage="total"}[10m]))) > 2"#, "15m"),
        summary: "More than 1 % of the key requests at {{ $labels.job }} take over 2 s.",
        remedy: "The dashboard's stages show where the time goes; `record` is the disks and the network of a majority.",
    },
    Alert {
        name: "KmsAuthorityFails",
        severity: WARNING,
        when: Counted(r#"kms_actors_authority_total{outcome="error"}"#),
        summary: "{{ $labels.instance }} got no valid answer from its authority.",
        remedy: "Bring the authority back before the leases of earlier approvals end. `dstack cluster status` shows its state.",
    },
    Alert {
        name: "KmsChainProviderDeviates",
        severity: WARNING,
        when: Counted(r#"kms_authority_provider_total{outcome="deviates"}"#),
        summary: "The provider {{ $labels.host }} of {{ $labels.instance }} contradicted the others, or gave a false proof.",
        remedy: "A reorganisation can cause this once. If it repeats, replace the provider.",
    },
    Alert {
        name: "KmsChainStale",
        severity: WARNING,
        when: Counted(r#"kms_actors_chain_views_total{outcome="CHAIN_STALE"}"#),
        summary: "{{ $labels.instance }} found no recent block of the chain, and refused the apps of the contract meanwhile.",
        remedy: "`dstack chain show` has the state of each node's providers. Check the node's clock too.",
    },
    Alert {
        name: "KmsChainRewritten",
        severity: CRITICAL,
        when: Counted(r#"kms_actors_chain_views_total{outcome="CHAIN_REWRITTEN"}"#),
        summary: "The providers of {{ $labels.instance }} have replaced a block that was settled.",
        remedy: "Find out whether the chain or the providers did. Operators accept a new history with `dstack chain set`.",
    },
    Alert {
        name: "KmsChainCallWaits",
        severity: WARNING,
        when: Holds("max by (job, function) (kms_authority_waiting_calls) > 0", "1m"),
        summary: "A call of {{ $labels.function }} waits for its delay in the contracts of {{ $labels.job }}.",
        remedy: "Read it with `dstack chain show`. If nobody intended it, the guardian runs `dstack chain propose cancel`.",
    },
    Alert {
        name: "KmsHeadDeviates",
        severity: CRITICAL,
        when: Counted("kms_node_head_deviations_total"),
        summary: "{{ $labels.instance }} saw a signed tree head that contradicts its log. A node may have forked it.",
        remedy: "Keep the data folders and logs of all nodes; the node's log names the signer. Revoke that node.",
    },
    Alert {
        name: "KmsSignerMisbehaved",
        severity: CRITICAL,
        when: Counted("kms_actors_signers_misbehaved_total"),
        summary: "{{ $labels.instance }} got a wrong message while signing with root {{ $labels.root }}.",
        remedy: "The node's log names the sender. Revoke and replace that node, and do not restart this one before.",
    },
    Alert {
        name: "KmsWrongPartials",
        severity: CRITICAL,
        when: Counted("kms_actors_wrong_partials_total"),
        summary: "A holder sent {{ $labels.instance }} a wrong partial.",
        remedy: "The node's log names the holder. Revoke and replace that node.",
    },
    Alert {
        name: "KmsAgentGotWrongPartials",
        severity: CRITICAL,
        when: Counted("kms_client_bad_partials_total"),
        summary: "The agent {{ $labels.instance }} got a wrong partial from a holder or from the node that relayed it.",
        remedy: "The agent's log names the holder. Revoke it if the fault recurs through other nodes, and otherwise the relay.",
    },
    Alert {
        name: "KmsAppKeyReplaced",
        severity: CRITICAL,
        when: Counted("kms_node_app_keys_replaced_total"),
        summary: "{{ $labels.instance }} saw an app replace its signed key. A node lied at the app's first release in legacy mode.",
        remedy: "The node's log names the app and the liar. Revoke that node, and tell those who trusted the old key.",
    },
    Alert {
        name: "KmsFalseEnvKey",
        severity: CRITICAL,
        when: Counted("kms_node_false_env_keys_total"),
        summary: "{{ $labels.instance }} found an app's published env key to be false.",
        remedy: "Revoke the node that the log names, and run `dstack policy forget-keys`. Deploy new secrets under a new app id.",
    },
    Alert {
        name: "KmsCertificateParserPanicked",
        severity: WARNING,
        when: Counted("kms_ratls_parser_panics_total"),
        summary: "A certificate made a parser of {{ $labels.instance }} panic. Only that connection was refused.",
        remedy: "Report it with the log, as SECURITY.md describes.",
    },
    Alert {
        name: "KmsGuardedParserPanicked",
        severity: WARNING,
        when: Counted("kms_runtime_guarded_panics_total"),
        summary: "Foreign bytes made a parser of {{ $labels.instance }} panic. Only that request was refused.",
        remedy: "Report it with the log, as SECURITY.md describes.",
    },
    Alert {
        name: "KmsLogLinesDropped",
        severity: WARNING,
        when: Counted("kms_runtime_log_lines_dropped_total"),
        summary: "{{ $labels.instance }} dropped log lines, because their reader is too slow.",
        remedy: "Mend whatever reads its standard error, or lower the log level.",
    },
    Alert {
        name: "KmsCannotAccept",
        severity: WARNING,
        when: Counted("kms_ratls_accept_errors_total"),
        summary: "{{ $labels.instance }} failed to accept connections.",
        remedy: "Raise the process's limit of open files.",
    },
];
