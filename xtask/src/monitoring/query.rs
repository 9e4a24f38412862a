//! Names in a PromQL query, checked against the list of metrics.
//!
//! `promtool` parses queries, but cannot know which series exist, and a query for a misspelt one is silently empty.

use anyhow::{Context as _, bail};

use crate::metric::Metric;

/// Labels that Prometheus or the histogram format adds.
const ADDED_LABELS: [&str; 3] = ["job", "instance", "le"];
/// Words before a list of labels.
const GROUPINGS: [&str; 4] = ["by", "without", "on", "ignoring"];
/// Words that are neither functions nor metrics of ours.
const OTHER_WORDS: [&str; 9] = ["and", "or", "unless", "offset", "bool", "sum", "min", "max", "up"];

/// The metrics that `query` reads. `template` is a legend or a summary, with `{{label}}` or `{{ $labels.label }}` in it.
pub(super) fn metrics_of<'a>(query: &str, template: &str, metrics: &'a [Metric]) -> anyhow::Result<Vec<&'a str>> {
    let (mut found, mut labels) = (Vec::<&Metric>::new(), Vec::new());
    let mut rest = query;
    while let Some(start) = rest.find(|c: char| is_word(c) || c == '[') {
        let (_, from) = rest.split_at(start);
        if from.starts_with('[') {
            (_, rest) = from.split_once(']').context("a range is not closed")?;
            continue;
        }
        let word;
        (word, rest) = from.split_at(from.find(|c| !is_word(c)).unwrap_or(from.len()));
        if GROUPINGS.contains(&word) {
            let list;
            (list, rest) = rest.split_once(')').context("a list of labels is not closed")?;
            labels.extend(list.split(|c| !is_word(c)).filter(|label| !label.is_empty()));
            continue;
        }
        let is_ours = !(rest.starts_with('(') || OTHER_WORDS.contains(&word) || word.starts_with(|c: char| c.is_ascii_digit()));
        let metric = is_ours.then(|| metric_of(word, metrics)).transpose()?;
        found.extend(metric);
        if rest.starts_with('{') {
            let matchers;
            (matchers, rest) = rest.split_once('}').context("a selector is not closed")?;
            matchers.trim_start_matches('{').split(',').try_for_each(|matcher| check_matcher(matcher, metric))?;
        }
    }
    let placeholders = template.split("{{").skip(1).filter_map(|rest| Some(rest.split_once("}}")?.0.trim()));
    labels.extend(placeholders.filter(|text| !text.starts_with("$value")).map(|text| text.trim_start_matches("$labels.")));
    labels.into_iter().try_for_each(|label| check_label(label, found.iter().copied()))?;
    Ok(found.into_iter().map(|metric| metric.name.as_str()).collect())
}

/// The metric that has a series of this name. Only histograms of seconds have buckets; the others are rendered as summaries.
fn metric_of<'a>(series: &str, metrics: &'a [Metric]) -> anyhow::Result<&'a Metric> {
    let has_it = |metric: &&Metric| match (series.strip_prefix(metric.name.as_str()), metric.kind.as_str()) {
        (Some("_bucket"), "histogram") => metric.name.ends_with("_seconds"),
        (Some("_sum" | "_count"), "histogram") | (Some(""), "counter" | "gauge") => true,
        _ => false,
    };
    metrics.iter().find(has_it).with_context(|| format!("no metric has a series {series}"))
}

/// Checks `label="value"`. The value must be one that the metric's text names.
fn check_matcher(matcher: &str, metric: Option<&Metric>) -> anyhow::Result<()> {
    let (label, value) = matcher.split_once('=').with_context(|| format!("`{matcher}` is no matcher"))?;
    let (label, value) = (label.trim().trim_end_matches('!'), value.trim_matches(['~', '"']));
    check_label(label, metric.into_iter())?;
    let is_named = metric.is_some_and(|metric| metric.meaning.split(|c| !is_word(c)).any(|word| word == value));
    if !ADDED_LABELS.contains(&label) && !is_named {
        bail!("the metric's text names no value `{value}` of `{label}`");
    }
    Ok(())
}

fn check_label<'a>(label: &str, mut metrics: impl Iterator<Item = &'a Metric>) -> anyhow::Result<()> {
    if !ADDED_LABELS.contains(&label) && !metrics.any(|metric| metric.labels.split_whitespace().any(|own| own == label)) {
        bail!("the metric has no label `{label}`");
    }
    Ok(())
}

fn is_word(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '_'
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_series_labels_and_values_are_refused() {
        let metric = |name: &str, kind: &str| Metric { name: name.into(), kind: kind.into(), labels: "how".into(), meaning: "ok".into() };
        let metrics = [metric("kms_a_total", "counter"), metric("kms_b_seconds", "histogram"), metric("kms_c", "histogram")];
        let read = |query, template| metrics_of(query, template, &metrics).ok();
        let right = r#"sum by (how) (rate(kms_a_total{job=~"$job", how!="ok"}[$__rate_interval])) / kms_b_seconds_bucket offset 1h"#;
        assert_eq!(read(right, "{{how}} {{ $labels.job }} {{ $value }}"), Some(vec!["kms_a_total", "kms_b_seconds"]));
        assert_eq!(read("kms_a_total", "{{who}}"), None);
        for wrong in [
            "kms_a",
            "node_a_total",
            "kms_b_seconds",
            "kms_c_bucket",
            "sum by (who) (kms_a_total)",
            r#"kms_a_total{who="ok"}"#,
            r#"kms_a_total{how="o"}"#,
        ] {
            assert_eq!(read(wrong, ""), None, "{wrong}");
        }
    }
}
