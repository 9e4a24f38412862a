//! Generator of `monitoring/`: Prometheus' alerting rules and a Grafana dashboard.
//!
//! Owns: the checks that tie both to the list of metrics. The syntax and meaning of the queries are checked by `promtool`, in the test
//! `monitoring` of the node. Source: ADR 0053.

mod alerts;
mod dashboard;
mod query;

use std::collections::BTreeSet;
use std::path::PathBuf;

use anyhow::{Context as _, bail};

use crate::metric::Metric;

/// Path and text of each file.
///
/// # Errors
/// A query names what the list lacks, a metric is on no panel, or one whose text asks for an alarm has no rule.
pub(crate) fn generated(metrics: &[Metric]) -> anyhow::Result<[(PathBuf, String); 2]> {
    let mut watched = BTreeSet::new();
    for alert in alerts::ALERTS {
        watched
            .extend(query::metrics_of(&alert.when.expression(), alert.summary, metrics).with_context(|| format!("alert {}", alert.name))?);
    }
    let (rows, mut shown) = (dashboard::rows(metrics)?, BTreeSet::new());
    for panel in rows.iter().flat_map(|(_, panels)| panels) {
        shown.extend(query::metrics_of(&panel.query, &panel.legend, metrics).with_context(|| format!("panel \"{}\"", panel.title))?);
    }
    for Metric { name, meaning, .. } in metrics {
        if !shown.contains(name.as_str()) {
            bail!("no panel shows {name}: give it a title in xtask/src/monitoring/dashboard.rs");
        }
        let meaning = meaning.to_lowercase();
        if (meaning.contains("alarm") || meaning.contains("alert")) && !watched.contains(name.as_str()) {
            bail!("the text of {name} asks for an alarm: add a rule to xtask/src/monitoring/alerts.rs");
        }
    }
    Ok([("monitoring/alerts.yml".into(), alerts::yaml()), ("monitoring/dashboard.json".into(), format!("{:#}\n", dashboard::json(&rows)))])
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn a_list_of_metrics_that_differs_from_rules_and_panels_is_refused() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
        let changed = |name: &str, change: fn(&mut Metric)| {
            let mut metrics = crate::docs::metrics(&root).unwrap();
            metrics.iter_mut().filter(|metric| metric.name == name).for_each(change);
            generated(&metrics).map(drop).map_err(|error| format!("{error:#}"))
        };
        assert_eq!(changed("", |_| {}), Ok(()));
        assert!(changed("kms_node_ready", |metric| metric.name.push('x')).unwrap_err().contains("kms_node_ready"));
        assert!(changed("kms_node_alarm", |metric| metric.labels.clear()).unwrap_err().contains("label `alarm`"));
        assert!(changed("kms_raft_term", |metric| metric.meaning.push_str(" Alarm on 0.")).is_ok(), "a rule has it");
        assert!(changed("kms_node_log_leaves", |metric| metric.meaning.push_str(" Alarm on 0.")).unwrap_err().contains("add a rule"));
        let mut metrics = crate::docs::metrics(&root).unwrap();
        metrics.push(Metric { name: "kms_x_new".into(), kind: "gauge".into(), labels: String::new(), meaning: String::new() });
        assert!(generated(&metrics).unwrap_err().to_string().contains("no panel shows kms_x_new"));
    }
}
