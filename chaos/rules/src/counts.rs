//! Totals of one run or of many, which show how much the rules had to judge.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::history::{Answer, Call, Event, History};

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counts {
    /// Calls by kind.
    pub operations: BTreeMap<String, u64>,
    pub releases_tried: u64,
    /// Releases that took more than one attempt.
    pub releases_retried: u64,
    /// Releases that failed or never returned, other than those refused as revoked.
    pub releases_failed: u64,
    pub releases_revoked: u64,
    /// Observed leaderships after the first of each run.
    pub leader_changes: u64,
    /// Epochs after the first of each run.
    pub resharings: u64,
    /// Generations after the first of each run.
    pub new_generations: u64,
    /// Positions of the log that were observed.
    pub leaves: u64,
    /// Positions below the last that were not observed. The replay of a run ends at the first of them.
    pub leaves_missed: u64,
    pub faults_injected: BTreeMap<String, u64>,
    pub faults_hit: BTreeMap<String, u64>,
    /// Failed attempts and operations by code.
    pub refusals: BTreeMap<String, u64>,
}

impl Counts {
    #[must_use]
    pub fn of(history: &History) -> Self {
        let mut counts = Self::default();
        let (mut faults, mut leaders, mut leaves) = (BTreeMap::new(), BTreeSet::new(), BTreeSet::new());
        let (mut releases, mut retried, mut served, mut revoked) = (BTreeSet::new(), BTreeSet::new(), BTreeSet::new(), BTreeSet::new());
        for timed in &history.events {
            match &timed.event {
                Event::Fault { id, name, .. } => {
                    faults.insert(id, name);
                    raise(&mut counts.faults_injected, name, 1);
                }
                Event::Hit { id } => faults.remove(id).into_iter().for_each(|name| raise(&mut counts.faults_hit, name, 1)),
                Event::Status { node, term, is_leader: true, .. } => leaders.extend([(term, node)]),
                Event::Leaf { record, .. } => {
                    leaves.insert(record.pos);
                    counts.resharings = counts.resharings.max(record.epoch.0.saturating_sub(1));
                }
                Event::Root { generation, .. } => counts.new_generations = counts.new_generations.max(generation.0.into()),
                Event::Called { op, call, .. } => {
                    raise(&mut counts.operations, call.kind(), 1);
                    releases.extend(matches!(call, Call::Release { .. }).then_some(op));
                }
                Event::Retried { op, code } => {
                    raise(&mut counts.refusals, code, 1);
                    retried.insert(op);
                }
                Event::Returned { op, answer: answer @ Answer::Failed { code, .. } } => {
                    raise(&mut counts.refusals, code, 1);
                    revoked.extend(answer.is_refusal_as_revoked().then_some(op));
                }
                Event::Returned { op, .. } => served.extend([op]),
                _ => {}
            }
        }
        Self {
            releases_tried: releases.len() as u64,
            releases_retried: releases.intersection(&retried).count() as u64,
            releases_failed: releases.difference(&(&served | &revoked)).count() as u64,
            releases_revoked: releases.intersection(&revoked).count() as u64,
            leader_changes: leaders.len().saturating_sub(1) as u64,
            leaves: leaves.len() as u64,
            leaves_missed: leaves.last().map_or(0, |last| last - (leaves.len() as u64 - 1)),
            ..counts
        }
    }

    pub fn add(&mut self, other: &Self) {
        self.releases_tried += other.releases_tried;
        self.releases_retried += other.releases_retried;
        self.releases_failed += other.releases_failed;
        self.releases_revoked += other.releases_revoked;
        self.leader_changes += other.leader_changes;
        self.resharings += other.resharings;
        self.new_generations += other.new_generations;
        self.leaves += other.leaves;
        self.leaves_missed += other.leaves_missed;
        for (own, other) in [
            (&mut self.operations, &other.operations),
            (&mut self.faults_injected, &other.faults_injected),
            (&mut self.faults_hit, &other.faults_hit),
            (&mut self.refusals, &other.refusals),
        ] {
            other.iter().for_each(|(name, count)| raise(own, name, *count));
        }
    }
}

impl fmt::Display for Counts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { releases_tried: tried, releases_retried: retried, releases_failed: failed, releases_revoked: revoked, .. } = self;
        let plain = |(name, count)| format!("{name} {count}");
        let hit = |(name, count)| format!("{name} {}/{count}", self.faults_hit.get::<String>(name).unwrap_or(&0));
        let total = |counts: &BTreeMap<String, u64>| counts.values().sum::<u64>();
        writeln!(f, "operations: {}{}", total(&self.operations), list(self.operations.iter().map(plain)))?;
        writeln!(f, "releases: {tried} tried, {retried} retried, {failed} failed, {revoked} refused as revoked")?;
        writeln!(f, "leader changes: {}", self.leader_changes)?;
        writeln!(f, "resharings: {}", self.resharings)?;
        writeln!(f, "new generations: {}", self.new_generations)?;
        writeln!(f, "leaves: {} observed, {} missed", self.leaves, self.leaves_missed)?;
        let faults = list(self.faults_injected.iter().map(hit));
        writeln!(f, "faults that hit: {} of {}{faults}", total(&self.faults_hit), total(&self.faults_injected))?;
        write!(f, "refusals: {}{}", total(&self.refusals), list(self.refusals.iter().map(plain)))
    }
}

fn raise(counts: &mut BTreeMap<String, u64>, name: &str, by: u64) {
    *counts.entry(name.to_owned()).or_default() += by;
}

fn list(items: impl Iterator<Item = String>) -> String {
    let items: Vec<_> = items.collect();
    if items.is_empty() { String::new() } else { format!(" ({})", items.join(", ")) }
}
