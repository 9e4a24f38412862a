//! The nodes' reports about their shares, by seat.
//!
//! Seat and host come from the evidence on the connection, so a machine that answers at several addresses counts once.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dstack_protocol::printable::line;
use dstack_protocol::rpc::PATH_STATUS;
use serde::Deserialize;

use crate::failure::Failure;
use crate::nodes::Nodes;

/// Time after which a node counts as silent. It also bounds the age of the other answers.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) type Reports = BTreeMap<u16, Report>;

/// The members of a status document that concern shares.
#[derive(Debug, Clone, Deserialize)]
pub(super) struct Report {
    pub(super) ready: bool,
    pub(super) role: Role,
    pub(super) alarms: Vec<Alarm>,
    /// `None` before the node has a state.
    pub(super) resharing: Option<Resharing>,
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
pub(super) async fn ask(nodes: &Nodes) -> Result<Reports, Failure> {
    let answers = futures::future::join_all(nodes.addresses.iter().map(|address| ask_one(nodes, address))).await;
    let by_host: BTreeMap<[u8; 32], (u16, Report)> = answers.iter().flatten().cloned().collect();
    let reports: Reports = by_host.into_values().collect();
    answers.into_iter().find_map(Result::err).filter(|_| reports.is_empty()).map_or(Ok(reports), Err)
}

/// Returns the host, the seat and the report.
async fn ask_one(nodes: &Nodes, address: &str) -> Result<([u8; 32], (u16, Report)), Failure> {
    let unable = |what: &str| Failure::unable(format!("{address}: {}", line(what)), "see `dstack cluster status`");
    let answer = tokio::time::timeout(ANSWER_TIMEOUT, nodes.get(address, PATH_STATUS)).await;
    let answer = answer.map_err(|elapsed| unable(&elapsed.to_string()))?.map_err(|error| error.failure())?;
    let grant = nodes.folder.seats().iter().find(|seat| seat.platform_identity == answer.identity.platform_identity());
    let report = serde_json::from_slice(&answer.body).map_err(|error| unable(&format!("unknown form of status: {error}")))?;
    Ok((answer.identity.device_id(), (grant.ok_or_else(|| unable("its machine has no seat"))?.seat.0, report)))
}

/// `seat 1`, `seats 1, 2`, or `no seat`.
pub(super) fn seat_list(seats: &[u16]) -> String {
    match seats {
        [] => "no seat".to_owned(),
        [seat] => format!("seat {seat}"),
        _ => format!("seats {}", seats.iter().map(u16::to_string).collect::<Vec<_>>().join(", ")),
    }
}

/// The margin, and each finding with the seats that report it.
pub(super) fn summary(reports: &Reports, t: u16) -> String {
    let (mut by_epoch, mut findings) = (BTreeMap::<u64, Vec<u64>>::new(), BTreeMap::<String, Vec<u16>>::new());
    for (seat, report) in reports {
        let Some(state) = &report.resharing else { continue };
        if report.role == Role::Holder {
            by_epoch.entry(state.epoch).or_default().push(state.epoch_age_s.unwrap_or(0));
        }
        let mut found: BTreeSet<String> = report.alarms.iter().map(|alarm| format!("ALARM {}: {}", alarm.name, alarm.text)).collect();
        found.extend(state.ceremony.iter().map(|open| format!("under way: {}", open.describe())));
        found.extend(state.convicted.iter().map(|name| format!("convicted: {name} lied in a ceremony")));
        found.extend(state.failing.iter().map(|(name, count)| format!("failing: {name}, spoiled attempts: {count}")));
        found.extend(state.unerased.iter().map(|(name, epoch)| format!("unerased: {name} has not reported erasing epoch {epoch}")));
        found.into_iter().for_each(|finding| findings.entry(finding).or_default().push(*seat));
    }
    let head = by_epoch.into_iter().max_by_key(|(_, ages)| ages.len()).map(|(epoch, ages)| {
        let (holders, minutes) = (ages.len(), ages.iter().max().map_or(0, |age| age / 60));
        let margin = holders.cast_signed() - usize::from(t).cast_signed();
        format!("margin {margin}: {holders} holders answer, {t} are needed; epoch {epoch} is {} h {} min old\n", minutes / 60, minutes % 60)
    });
    head.into_iter().chain(findings.iter().map(|(finding, seats)| format!("{} (from {})\n", line(finding), seat_list(seats)))).collect()
}
