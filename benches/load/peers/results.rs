//! Paired measurements, their file, and the gate that compares them with a baseline.

use std::path::Path;

use anyhow::Context as _;
use serde::{Deserialize, Serialize};

use super::plot;

/// A ratio below this part of its baseline is a regression. It leaves a margin for noise before a loss of a fifth.
const WORST: f64 = 0.87;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Group {
    Requests,
    Commits,
    Outages,
}

impl Group {
    pub(super) fn title(self) -> &'static str {
        match self {
            Self::Requests => "GetAppKey a second, by connections",
            Self::Commits => "Commits a second",
            Self::Outages => "Seconds until the next answer",
        }
    }

    pub(super) fn show(self, value: f64) -> String {
        if self == Self::Outages { format!("{value:.2}") } else { format!("{value:.0}") }
    }
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Comparison {
    pub(super) group: Group,
    pub(super) name: String,
    pub(super) peer: String,
    /// One value for each pair, in the order of the runs.
    pub(super) ours: Vec<f64>,
    pub(super) theirs: Vec<f64>,
}

impl Comparison {
    pub(super) fn new(group: Group, name: &str, peer: &str) -> Self {
        Self { group, name: name.to_owned(), peer: peer.to_owned(), ours: Vec::new(), theirs: Vec::new() }
    }

    /// Runs both sides `pairs` times. They take turns at going first.
    pub(super) fn measure(
        mut self,
        pairs: u32,
        mut ours: impl FnMut() -> anyhow::Result<f64>,
        mut theirs: impl FnMut() -> anyhow::Result<f64>,
    ) -> anyhow::Result<Self> {
        eprintln!("{}: {} against {}", self.group.title(), self.name, self.peer);
        for is_ours in [true, false, false, true].into_iter().cycle().take(2 * pairs as usize) {
            let (values, value) = if is_ours { (&mut self.ours, ours()) } else { (&mut self.theirs, theirs()) };
            values.push((value.with_context(|| self.name.clone())? * 1000.0).round() / 1000.0);
        }
        eprintln!("  {:?} against {:?}", self.ours, self.theirs);
        Ok(self)
    }

    /// The quartiles of how many times better we are than the peer.
    fn leads(&self) -> [f64; 3] {
        let lead = |(ours, theirs): (&f64, &f64)| if self.group == Group::Outages { theirs / ours } else { ours / theirs };
        let leads: Vec<f64> = self.ours.iter().zip(&self.theirs).map(lead).collect();
        [0.25, 0.5, 0.75].map(|part| quantile(&leads, part))
    }
}

/// Interpolates between the two nearest values; NaN without any.
pub(super) fn quantile(values: &[f64], part: f64) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    let place = part * sorted.len().saturating_sub(1) as f64;
    let [below, above] = [place.floor(), place.ceil()].map(|at| sorted.get(at as usize).copied().unwrap_or(f64::NAN));
    below + (above - below) * place.fract()
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Results {
    pub(super) conditions: Vec<String>,
    pub(super) comparisons: Vec<Comparison>,
}

impl Results {
    pub(super) fn read(file: &Path) -> anyhow::Result<Self> {
        let read = || anyhow::Ok(serde_json::from_slice(&std::fs::read(file)?)?);
        read().with_context(|| format!("--baseline {}", file.display()))
    }

    pub(super) fn write(&self, dir: &Path) -> anyhow::Result<()> {
        std::fs::create_dir_all(dir)?;
        std::fs::write(dir.join("peers.json"), serde_json::to_string_pretty(self)? + "\n")?;
        for (group, file) in [(Group::Requests, "requests.svg"), (Group::Commits, "commits.svg"), (Group::Outages, "outages.svg")] {
            let rows: Vec<&Comparison> = self.comparisons.iter().filter(|row| row.group == group).collect();
            std::fs::write(dir.join(file), plot::bars(group, &rows))?;
        }
        Ok(())
    }

    pub(super) fn table(&self) -> String {
        let row = |row: &Comparison| {
            let ([ours, theirs], [low, lead, high]) =
                ([&row.ours, &row.theirs].map(|values| row.group.show(quantile(values, 0.5))), row.leads());
            format!("| {} | {} | {ours} | {theirs} ({}) | {lead:.2} | {low:.2} to {high:.2} |\n", row.group.title(), row.name, row.peer)
        };
        let rows: String = self.comparisons.iter().map(row).collect();
        format!("| what | series | ours | peer | times better | quartiles |\n| --- | --- | ---: | ---: | ---: | ---: |\n{rows}")
    }

    /// One sentence for each ratio of `baseline` that is missing here, that is worse, or that may be.
    pub(super) fn against(&self, baseline: &Self) -> Vec<String> {
        let finding = |before: &Comparison| {
            let name = format!("{} against {}", before.name, before.peer);
            let now = self.comparisons.iter().find(|now| (now.group, &now.name, &now.peer) == (before.group, &before.name, &before.peer));
            let Some(now) = now else { return Some(format!("{name}: not measured; pass the baseline's commit to --against")) };
            let ([usual_low, usual, _], [_, lead, high]) = (before.leads(), now.leads());
            match (lead >= WORST * usual, high >= usual_low) {
                (true, _) => None,
                (false, true) => Some(format!("{name}: {lead:.2} instead of {usual:.2}, which may be noise; run more --pairs or --rounds")),
                (false, false) => Some(format!("{name}: regression from {usual:.2} to {lead:.2}")),
            }
        };
        baseline.comparisons.iter().filter_map(finding).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn results(group: Group, ours: [f64; 5], speed: f64) -> Results {
        let (ours, theirs) = (ours.map(|value| value * speed).into(), vec![100.0 * speed; 5]);
        Results { conditions: Vec::new(), comparisons: vec![Comparison { ours, theirs, ..Comparison::new(group, "kept", "peer") }] }
    }

    #[test]
    fn the_gate_sees_a_lost_fifth_and_ignores_a_slow_machine_and_an_outlier() {
        let usual = [145.0, 148.0, 150.0, 152.0, 155.0];
        let findings = |group, ours, speed| results(group, ours, speed).against(&results(group, usual, 1.0)).join("");
        assert_eq!(findings(Group::Requests, usual, 0.3), "");
        assert_eq!(findings(Group::Requests, [20.0, 148.0, 150.0, 152.0, 155.0], 1.0), "");
        assert_eq!(findings(Group::Requests, usual.map(|rate| rate * 0.8), 3.0), "kept against peer: regression from 1.50 to 1.20");
        assert!(findings(Group::Requests, [90.0, 100.0, 120.0, 160.0, 170.0], 1.0).contains("may be noise"));
        assert_eq!(findings(Group::Outages, usual.map(|time| time * 0.5), 1.0), "");
        assert!(findings(Group::Outages, usual.map(|time| time * 1.2), 1.0).contains("regression"));
        assert!(results(Group::Commits, usual, 1.0).against(&results(Group::Requests, usual, 1.0))[0].contains("not measured"));
    }

    #[test]
    fn the_committed_plots_are_those_of_the_committed_results() {
        let (docs, dir) = (Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/performance"), tempfile::tempdir().unwrap());
        Results::read(&docs.join("peers.json")).unwrap().write(dir.path()).unwrap();
        for file in ["requests.svg", "commits.svg", "outages.svg"] {
            assert!(std::fs::read(docs.join(file)).unwrap() == std::fs::read(dir.path().join(file)).unwrap(), "{file}");
        }
    }
}
