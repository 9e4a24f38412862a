//! [`Overview`]: the state of a cluster at a glance, from the status documents of all nodes.
//!
//! Seat, platform, measurement and TCB status come from verified evidence. Everything else is self-reported, so the verdict takes `t`
//! ready nodes on as many hosts, and each figure of the cluster is the median of the reports. One node can raise a false alarm, but it
//! cannot make an outage look like service.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use dstack_ledger::seating::Standing;
use dstack_protocol::Seat;
use dstack_protocol::printable::line;
use serde::{Deserialize as _, Serialize};
use serde_json::Value;

use super::seat_list;
use super::survey::{self, Reports};
use super::verdict::{Quorum, Verdict, unasked_holders};
use crate::nodes::{Answer, Nodes};
use crate::policy::roster::{self, SEATING, Seating};

/// A clock that is closer than this to log time is shown as right, ms.
const CLOCK_OK_MS: u64 = 5000;
/// Longest text that one node may put into a cell, and into a note, characters.
const CELL_CHARS_MAX: usize = 32;
const NOTE_CHARS_MAX: usize = 400;

/// The output of `cluster status --json`. A member is `None` if no node reports it.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct Overview {
    pub(crate) cluster_id: String,
    pub(crate) serves: bool,
    pub(crate) verdict: Verdict,
    /// The verdict line after the verdict.
    pub(crate) summary: String,
    /// What the operator should do; `None` if the verdict is `SERVES`.
    pub(crate) next: Option<String>,
    pub(crate) threshold: u16,
    pub(crate) ready: usize,
    /// Number of nodes that should be ready: all but the spares and the seats that are joining or retired.
    pub(crate) members: usize,
    /// Holders that answer, minus the threshold.
    pub(crate) margin: Option<i64>,
    pub(crate) leader: Option<u64>,
    pub(crate) epoch: Option<u64>,
    pub(crate) epoch_age_s: Option<u64>,
    pub(crate) collateral_expires_s: Option<i64>,
    pub(crate) backup_proved_age_s: Option<i64>,
    pub(crate) apps: Option<i64>,
    pub(crate) pending: Option<i64>,
    /// The earliest time that any node reports.
    pub(crate) disk_full_in_s: Option<i64>,
    /// Alarms and warnings, each with the seats that report it.
    pub(crate) findings: Vec<String>,
    pub(crate) nodes: Vec<NodeRow>,
}

/// One address. All text is escaped, except within `status`.
#[derive(Debug, Clone, Default, Serialize)]
pub(crate) struct NodeRow {
    pub(crate) seat: Option<u16>,
    pub(crate) address: String,
    /// The seat's standing, if enough nodes agree on it.
    pub(crate) standing: Option<&'static str>,
    /// Whether the node should be ready.
    pub(crate) is_member: bool,
    pub(crate) region: Option<String>,
    pub(crate) platform: Option<&'static str>,
    pub(crate) measurement: Option<String>,
    pub(crate) tcb_status: Option<&'static str>,
    pub(crate) software_tee: bool,
    pub(crate) ready: bool,
    pub(crate) role: &'static str,
    pub(crate) share: &'static str,
    /// Number of records that the node has applied.
    pub(crate) log: Option<i64>,
    /// Records that it lacks, compared with the median.
    pub(crate) behind: Option<i64>,
    pub(crate) clock_skew_ms: Option<i64>,
    pub(crate) clock: String,
    pub(crate) version: Option<String>,
    pub(crate) note: String,
    /// Why the node has no `status`.
    pub(crate) error: Option<String>,
    pub(crate) status: Option<Value>,
}

impl Overview {
    /// Asks all nodes at once. A node that is silent for five seconds gets a row with an error.
    pub(crate) async fn of(nodes: &Nodes) -> Self {
        let answers = futures::future::join_all(nodes.addresses.iter().map(|address| survey::status(nodes, address))).await;
        let mut counted = (BTreeSet::new(), BTreeSet::new());
        let rows = nodes.addresses.iter().zip(answers).map(|(address, answer)| {
            let answer = answer.map_err(|error| error.to_string());
            answer.and_then(|answer| NodeRow::verified(nodes, address, &answer, &mut counted)).unwrap_or_else(|error| {
                let seat = nodes.folder.seats().rfind(|grant| grant.address == *address).map(|grant| grant.seat.0);
                NodeRow::silent(seat, address, &error)
            })
        });
        let listed = nodes.folder.directory.roster();
        let rows = rows.map(|mut row| {
            let listing = row.seat.and_then(|seat| listed.listing(Seat(seat)));
            row.is_member = listing.is_none_or(|listing| !listing.is_spare);
            row.region = listing.map(|listing| listing.labels.region.clone()).filter(|region| !region.is_empty()).or(row.region);
            row
        });
        let mut overview =
            Self::of_rows(nodes.folder.cluster_id.to_string(), listed.size(), nodes.folder.threshold, nodes.enough(), rows.collect());
        overview.findings.extend(roster::concentrations(listed));
        let known = nodes.folder.recovery.as_deref().map_or(0, |(file, _)| file.recover.lineage.into());
        // One node must not talk an operator into another genesis folder.
        let lineages = overview.nodes.iter().filter_map(|row| number(row.status.as_ref()?, "/state/lineage"));
        if lineages.filter(|lineage| *lineage > known).count() >= nodes.enough() {
            let advice = "use the folder of `recover plan`, also in `dstack context set`";
            overview.findings.push(format!("warning: nodes report a recovery that this genesis folder does not know; {advice}"));
        }
        overview
    }

    fn of_rows(cluster_id: String, size: u16, threshold: u16, enough: usize, mut nodes: Vec<NodeRow>) -> Self {
        let reported = |pointer| agreed(nodes.iter().filter_map(|row| row.status.as_ref()?.pointer(pointer)), enough);
        let threshold = reported("/state/t").and_then(|t| u16::deserialize(t).ok()).map_or(threshold, |t| t.max(threshold));
        let seating = reported(SEATING).and_then(|seating| Seating::deserialize(seating).ok());
        let standings = seating.as_ref().map(Seating::standings).unwrap_or_default();
        for row in &mut nodes {
            row.seat.and_then(|seat| standings.get(&Seat(seat))).into_iter().for_each(|standing| row.stand(*standing));
        }
        let ready = nodes.iter().filter(|row| row.ready).count();
        let unasked = unasked_holders(&nodes);
        let verdict = Verdict::of(&nodes, Quorum { size: size.into(), unasked: unasked.len(), threshold: threshold.into(), enough });
        // A ready node has just heard from a majority, whereas the state of another may be old.
        let current: Vec<&Value> = nodes.iter().filter(|row| row.ready || ready < enough).filter_map(|row| row.status.as_ref()).collect();
        let figure = |pointer: &str| median(current.iter().filter_map(|status| number(status, pointer)));
        let backup_age_ms = current.iter().map(|status| {
            let proved = number(status, "/state/backup/proved_ms").zip(number(status, "/state/log_time_ms"));
            proved.map_or(i64::MAX, |(proved, now)| now.saturating_sub(proved))
        });
        let reports: Reports = nodes.iter().filter(|row| row.is_member).filter_map(NodeRow::report).collect();
        let (shares, size) = (survey::shares(&reports), figure("/state/size"));
        let mut overview = Self {
            cluster_id,
            serves: verdict.serves(),
            next: verdict.next_step(&nodes),
            verdict,
            summary: String::new(),
            threshold,
            ready,
            members: nodes.iter().filter(|row| row.is_member || row.ready).count(),
            margin: shares.and_then(|shares| i64::try_from(shares.holders).ok()).map(|holders| holders - i64::from(threshold)),
            leader: agreed(current.iter().filter_map(|status| status.pointer("/raft/leader")), enough).and_then(Value::as_u64),
            epoch: shares.map(|shares| shares.epoch),
            epoch_age_s: shares.map(|shares| shares.age_s),
            collateral_expires_s: median(current.iter().filter_map(|status| number(status, "/collateral/expires_s")).map(Reverse))
                .map(|left| left.0),
            backup_proved_age_s: median(backup_age_ms).filter(|age| *age != i64::MAX).map(|age| age / 1000),
            apps: figure("/state/apps"),
            pending: figure("/state/pending_actions"),
            disk_full_in_s: fullest(&nodes).map(|(left, _)| left),
            findings: survey::findings(&reports).into_iter().chain(tcb_mismatch(&nodes)).collect(),
            nodes: Vec::new(),
        };
        let seats = agreed(current.iter().filter_map(|status| status.pointer("/state/seats")), enough).and_then(Value::as_array);
        let revoked = seats.into_iter().flatten().filter(|seat| seat.get("in_force") == Some(&Value::Bool(false)));
        let revoked: Vec<i64> = revoked.filter_map(|seat| number(seat, "/seat")).collect();
        for row in &mut nodes {
            if row.seat.is_some_and(|seat| revoked.contains(&seat.into())) {
                row.note = "REVOKED by the operators".to_owned();
            }
            row.behind = size.zip(row.log).map(|(size, log)| size.saturating_sub(log).max(0));
        }
        // A cluster that forms, and one that repairs a share, have findings of their own.
        let is_changing = standings.values().any(|standing| matches!(standing, Standing::Joining | Standing::Leaving));
        if let Some(seating) = seating.filter(|_| is_changing && ready >= enough) {
            overview.findings.push(format!("under way: the roster waits for {}", super::membership::unsettled(&seating)));
        }
        if nodes.len() < usize::from(threshold) {
            overview.findings.push(format!("warning: fewer than {threshold} nodes are named, so the verdict rests on their own claims"));
        }
        if verdict == Verdict::Down && !unasked.is_empty() {
            let advice = "keep it running, and if it is revoked, see `dstack policy unrevoke --help`";
            overview.findings.push(format!("warning: {} is leaving, and may hold a share that is needed; {advice}", seat_list(&unasked)));
        }
        if verdict == Verdict::SharesLost {
            // Its remedy, to start the nodes that are down, no longer helps.
            overview.findings.retain(|finding| !finding.starts_with("ALARM NO_MARGIN"));
        }
        overview.nodes = nodes;
        overview.summary = overview.summarize();
        overview
    }

    fn summarize(&self) -> String {
        let answered = self.nodes.iter().filter(|row| row.status.is_some()).count();
        if answered == 0 || self.verdict == Verdict::Forming {
            return format!("{answered} of {} nodes answer", self.nodes.len());
        }
        let outlook = match self.ready.checked_sub(self.threshold.into()) {
            Some(0) => "none may fail".to_owned(),
            Some(spare) => format!("{spare} may fail"),
            None => format!("{} are needed", self.threshold),
        };
        let parts = [
            Some(format!("{} of {} ready, {outlook}", self.ready, self.members)),
            Some(self.leader.map_or_else(|| "no leader".to_owned(), |leader| format!("leader {leader}"))),
            self.collateral_expires_s
                .map(|left| if left > 0 { format!("collateral {}", span(left)) } else { "collateral EXPIRED".to_owned() }),
            self.apps
                .map(|_| self.backup_proved_age_s.map_or_else(|| "no backup".to_owned(), |age| format!("backup proved {} ago", span(age)))),
            self.apps.map(|apps| format!("apps {apps}")),
            self.pending.map(|pending| format!("pending {pending}")),
            fullest(&self.nodes).map(|(left, seat)| format!("disk {seat} full in {}", span(left))),
        ];
        parts.into_iter().flatten().collect::<Vec<_>>().join("  ")
    }

    /// The member of the status document at `pointer`, if `enough` nodes report the same.
    pub(crate) fn agreed(&self, pointer: &str, enough: usize) -> Option<&Value> {
        agreed(self.nodes.iter().filter_map(|row| row.status.as_ref()?.pointer(pointer)), enough)
    }
}

impl NodeRow {
    /// `counted` has the seats and hosts that answered before, so that several names of one node count once.
    fn verified(nodes: &Nodes, address: &str, answer: &Answer, counted: &mut (BTreeSet<u16>, BTreeSet<[u8; 32]>)) -> Result<Self, String> {
        let identity = &answer.identity;
        let status: Value = serde_json::from_slice(&answer.body).map_err(|error| format!("its status is no JSON: {error}"))?;
        let seat = nodes.folder.seat_of(identity).ok_or("its machine has no seat")?.0;
        let cluster_id = text(&status, "/cluster_id", 64).unwrap_or_default();
        if cluster_id != nodes.folder.cluster_id.to_string() {
            return Err(format!("it is a node of another cluster, {cluster_id}"));
        }
        if !(counted.0.insert(seat) && counted.1.insert(identity.device_id())) {
            return Err(format!("seat {seat} answers here, and it or its host answers at another address too"));
        }
        Ok(Self {
            platform: Some(identity.platform().name()),
            measurement: Some(hex::encode(identity.measurement())),
            tcb_status: Some(identity.tcb_status().name()),
            software_tee: identity.software_root(),
            ..Self::reported(seat, address, status)
        })
    }

    fn reported(seat: u16, address: &str, status: Value) -> Self {
        let is = |pointer: &str| status.pointer(pointer) == Some(&Value::Bool(true));
        let is_voter = status.pointer("/raft/voters").and_then(Value::as_array).is_some_and(|voters| voters.contains(&seat.into()));
        let clock_skew_ms = number(&status, "/clock_skew_ms");
        let awaited = text(&status, "/dstack/waits_for", NOTE_CHARS_MAX).map(|what| format!("the dstack listener waits for {what}"));
        Self {
            seat: Some(seat),
            address: address.to_owned(),
            is_member: true,
            region: text(&status, "/region", CELL_CHARS_MAX),
            ready: is("/ready") && !is("/refuses_apps/all"),
            role: match (is("/raft/is_leader"), is("/raft/votes") && is_voter) {
                (true, _) => "leader",
                (false, true) => "follower",
                (false, false) => "learner",
            },
            share: match status.get("role").and_then(Value::as_str) {
                Some("holder") => "ok",
                Some("joining") => "awaited",
                Some("stopping") => "stopping",
                _ => "none",
            },
            log: number(&status, "/state/size"),
            clock_skew_ms,
            clock: match clock_skew_ms {
                None => "-".to_owned(),
                Some(skew) if skew.unsigned_abs() < CLOCK_OK_MS => "ok".to_owned(),
                Some(skew) => format!("{}{}", if skew < 0 { '-' } else { '+' }, span((skew / 1000).abs())),
            },
            version: text(&status, "/version", CELL_CHARS_MAX),
            note: ["/not_ready", "/unreached", "/refuses_apps/reason"]
                .iter()
                .find_map(|at| text(&status, at, NOTE_CHARS_MAX))
                .or(awaited)
                .unwrap_or_default(),
            status: Some(status),
            ..Self::default()
        }
    }

    fn silent(seat: Option<u16>, address: &str, error: &str) -> Self {
        let error = line(error);
        let note = error.strip_prefix(address).unwrap_or(&error).trim_start().chars().take(NOTE_CHARS_MAX).collect();
        Self {
            seat,
            address: address.to_owned(),
            is_member: true,
            role: "-",
            share: "-",
            clock: "-".to_owned(),
            note,
            error: Some(error),
            ..Self::default()
        }
    }

    /// Records the standing. The reason why a spare or a retired node is not ready is of no interest.
    fn stand(&mut self, standing: Standing) {
        self.standing = Some(standing.name());
        self.is_member = matches!(standing, Standing::Member | Standing::Leaving);
        self.note = match standing {
            Standing::Member => return,
            Standing::Retired | Standing::Unlisted => "retired; its node can be switched off".to_owned(),
            Standing::Spare if self.error.is_none() => standing.name().to_owned(),
            Standing::Spare | Standing::Joining | Standing::Leaving => {
                [standing.name(), &self.note].join("; ").trim_end_matches("; ").to_owned()
            }
        };
    }

    fn report(&self) -> Option<(u16, survey::Report)> {
        Some((self.seat?, serde_json::from_value(self.status.clone()?).ok()?))
    }
}

/// A duration in its largest unit that has at least two, rounded down: `90 s`, `29 d`.
pub(super) fn span(seconds: i64) -> String {
    let units = [(365 * 86_400, "y"), (86_400, "d"), (3600, "h"), (60, "min")];
    let (size, unit) = units.into_iter().find(|(size, _)| seconds >= 2 * size).unwrap_or((1, "s"));
    format!("{} {unit}", seconds / size)
}

/// The shortest time until a disk is full, with the seat that reports it.
fn fullest(nodes: &[NodeRow]) -> Option<(i64, u16)> {
    nodes.iter().filter_map(|row| number(row.status.as_ref()?, "/disk/full_in_s").zip(row.seat)).min()
}

fn number(status: &Value, pointer: &str) -> Option<i64> {
    status.pointer(pointer)?.as_i64()
}

fn text(status: &Value, pointer: &str, chars_max: usize) -> Option<String> {
    Some(line(status.pointer(pointer)?.as_str()?).chars().take(chars_max).collect())
}

/// Of two middle values this is the larger, so callers order their values towards the alarming end.
fn median<T: Ord + Copy>(values: impl Iterator<Item = T>) -> Option<T> {
    let mut values: Vec<T> = values.collect();
    values.sort_unstable();
    values.get(values.len() / 2).copied()
}

fn agreed<'a>(values: impl Iterator<Item = &'a Value>, enough: usize) -> Option<&'a Value> {
    let values: Vec<&Value> = values.collect();
    values.iter().copied().find(|value| values.iter().filter(|other| *other == value).count() >= enough)
}

/// Warns if the nodes are configured with different TCB policies, since some would then accept a peer that others refuse.
fn tcb_mismatch(nodes: &[NodeRow]) -> Option<String> {
    let mut seats = BTreeMap::<String, Vec<u16>>::new();
    for row in nodes {
        if let Some(policy) = row.status.as_ref().and_then(|status| text(status, "/node_policy", 8)) {
            seats.entry(policy).or_default().extend(row.seat);
        }
    }
    let groups: Vec<String> = seats.iter().map(|(policy, seats)| format!("{policy}… at {}", survey::seat_list(seats))).collect();
    let advice = "make `node_tcb_*` of their configurations equal";
    (groups.len() > 1).then(|| format!("warning: nodes verify each other under different TCB rules ({}); {advice}", groups.join("; ")))
}

#[cfg(test)]
pub(super) mod tests;
