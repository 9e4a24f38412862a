//! The nodes' reports about their shares, by seat.
//!
//! Seat and host come from the evidence on the connection, so a machine that answers at several addresses counts once.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dstack_protocol::printable::line;
use dstack_protocol::rpc::PATH_STATUS;
use serde::Deserialize;

use crate::failure::Failure;
use crate::nodes::{Answer, CallError, Nodes};
use crate::policy::roster::Seating;

/// Time after which a node counts as silent. It also bounds the age of the other answers.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

/// Bounds on the findings of one node, so that it cannot scroll the verdict off the screen.
const FINDINGS_MAX: usize = 10;
const FINDING_CHARS_MAX: usize = 200;

pub(crate) type Reports = BTreeMap<u16, Report>;

/// The members of a status document that concern shares.
#[derive(Debug, Clone, Deserialize)]
pub(crate) struct Report {
    #[serde(default)]
    pub(super) cluster_id: String,
    pub(super) ready: bool,
    pub(super) role: Role,
    pub(super) alarms: Vec<Alarm>,
    /// `None` before the node has a state.
    pub(super) resharing: Option<Resharing>,
    pub(super) state: Quorums,
    /// When the node's process began, by its own clock. The last release does not tell.
    pub(super) started_ms: Option<u64>,
    pub(super) version: Option<String>,
    /// The measurement and the image name that its evidence proves.
    #[serde(skip)]
    pub(super) measurements: Vec<Vec<u8>>,
}

/// The number of voters, the threshold and the seats; zero before the node has a state.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct Quorums {
    pub(super) n: u16,
    pub(super) t: u16,
    pub(super) roster: Option<Seating>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Role {
    Holder,
    Joining,
    Stopping,
    Excluded,
}

#[derive(Debug, Clone, Deserialize)]
pub(super) struct Alarm {
    pub(super) name: String,
    pub(super) text: String,
}

#[derive(Debug, Clone, Default, Deserialize)]
pub(super) struct Resharing {
    pub(super) epoch: u64,
    pub(super) epoch_age_s: Option<u64>,
    pub(super) epochs_kept: u64,
    pub(super) refresh_requested: bool,
    pub(super) dealers: BTreeSet<u16>,
    pub(super) ceremony: Option<Ceremony>,
    pub(super) not_live: Vec<String>,
    pub(super) convicted: Vec<String>,
    pub(super) failing: BTreeMap<String, u32>,
    pub(super) unerased: BTreeMap<String, u64>,
}

#[derive(Debug, Clone, Deserialize)]
pub(super) struct Ceremony {
    pub(super) what: String,
    pub(super) awaits: Vec<String>,
}

impl Ceremony {
    pub(super) fn describe(&self) -> String {
        let awaited = if self.awaits.is_empty() { "the leader".to_owned() } else { self.awaits.join(", ") };
        line(&format!("a {} that awaits {awaited}", self.what))
    }
}

/// Asks all nodes at once, and fails only if none answers.
pub(crate) async fn ask(nodes: &Nodes) -> Result<Reports, Failure> {
    let answers = futures::future::join_all(nodes.addresses.iter().map(|address| ask_one(nodes, address))).await;
    let by_host: BTreeMap<[u8; 32], (u16, Report)> = answers.iter().flatten().cloned().collect();
    let reports: Reports = by_host.into_values().collect();
    answers.into_iter().find_map(Result::err).filter(|_| reports.is_empty()).map_or(Ok(reports), Err)
}

/// The status document of one node.
pub(crate) async fn status(nodes: &Nodes, address: &str) -> Result<Answer, CallError> {
    let silent = |_| CallError::Answer { address: address.to_owned(), what: format!("nothing within {} s", ANSWER_TIMEOUT.as_secs()) };
    tokio::time::timeout(ANSWER_TIMEOUT, nodes.get(address, PATH_STATUS)).await.map_err(silent)?
}

/// Returns the host, the seat and the report.
async fn ask_one(nodes: &Nodes, address: &str) -> Result<([u8; 32], (u16, Report)), Failure> {
    let unable = |what: &str| Failure::unable(format!("{address}: {}", line(what)), "see `dstack cluster status`");
    let answer = status(nodes, address).await.map_err(|error| error.failure())?;
    let seat = nodes.folder.seat_of(&answer.identity).ok_or_else(|| unable("its machine has no seat"))?;
    let report: Report = serde_json::from_slice(&answer.body).map_err(|error| unable(&format!("unknown form of status: {error}")))?;
    if report.cluster_id != nodes.folder.cluster_id.to_string() {
        return Err(unable(&format!("it is a node of another cluster, {:.64}", report.cluster_id)));
    }
    let measurements = answer.identity.allowed_names(|_| true).map(|name| name.measurement).collect();
    Ok((answer.identity.device_id(), (seat.0, Report { measurements, ..report })))
}

/// `seat 1`, `seats 1, 2`, or `no seat`.
pub(crate) fn seat_list(seats: &[u16]) -> String {
    match seats {
        [] => "no seat".to_owned(),
        [seat] => format!("seat {seat}"),
        _ => format!("seats {}", seats.iter().map(u16::to_string).collect::<Vec<_>>().join(", ")),
    }
}

/// The epoch that most holders use.
#[derive(Debug, Clone, Copy)]
pub(super) struct Shares {
    pub(super) epoch: u64,
    pub(super) holders: usize,
    pub(super) age_s: u64,
}

pub(super) fn shares(reports: &Reports) -> Option<Shares> {
    let mut ages = BTreeMap::<u64, Vec<u64>>::new();
    for state in reports.values().filter(|report| report.role == Role::Holder).filter_map(|report| report.resharing.as_ref()) {
        ages.entry(state.epoch).or_default().push(state.epoch_age_s.unwrap_or(0));
    }
    let (epoch, ages) = ages.into_iter().max_by_key(|(_, ages)| ages.len())?;
    Some(Shares { epoch, holders: ages.len(), age_s: ages.into_iter().max()? })
}

/// Each finding, escaped, with the seats that report it.
pub(super) fn findings(reports: &Reports) -> Vec<String> {
    let mut findings = BTreeMap::<String, Vec<u16>>::new();
    for (seat, report) in reports {
        let Some(state) = &report.resharing else { continue };
        let mut found: BTreeSet<String> = report.alarms.iter().map(|alarm| format!("ALARM {}: {}", alarm.name, alarm.text)).collect();
        found.extend(state.ceremony.iter().map(|open| format!("under way: {}", open.describe())));
        found.extend(state.convicted.iter().map(|name| format!("convicted: {name} lied in a ceremony")));
        found.extend(state.failing.iter().map(|(name, count)| format!("failing: {name}, spoiled attempts: {count}")));
        found.extend(state.unerased.iter().map(|(name, epoch)| {
            let comfort = if name.starts_with("former") { "; usual after a lost share, ends with the next refresh" } else { "" };
            format!("unerased: {name} has not reported erasing epoch {epoch}{comfort}")
        }));
        found.into_iter().take(FINDINGS_MAX).for_each(|finding| findings.entry(finding).or_default().push(*seat));
    }
    findings.iter().map(|(finding, seats)| format!("{:.FINDING_CHARS_MAX$} (reported by {})", line(finding), seat_list(seats))).collect()
}
