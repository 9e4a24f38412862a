//! `dstack cluster may-stop`: the check before a node is stopped.
//!
//! A node counts if it reports a share itself, and the state of every other ready node lists it as a possible dealer. One node can thus
//! turn a yes into a no, but cannot vouch for another node. The report of the node to be stopped is ignored.
//!
//! `t` remaining holders suffice for all that follows. They are a Raft majority, they can admit and confirm the node when it returns, and
//! with it they are the `t + 1` recipients of the repair.
//!
//! Never: reserves anything. Two callers that ask at the same time can both get a yes.

use std::time::{Duration, Instant};

use clap::Args;
use dstack_ledger::seating::Standing;
use dstack_protocol::Seat;
use dstack_protocol::genesis::{Genesis, SeatGrant};

use super::ClusterFolder;
use super::survey::{self, Report, Reports, Role, seat_list};
use crate::args;
use crate::failure::{CommandResult, Failure};
use crate::nodes::{NodeArguments, Nodes, PAUSE, block_on};
use crate::policy::roster::Seating;
use crate::waiting::Waiting;

const SEE_MEMBERS: &str = "see `dstack cluster members`";

pub(crate) const HELP: &str =
    "Asks every node. The answer is yes if t other nodes vote, serve and hold a share of the active epoch, no other
node waits for a share, and no ceremony is open. The command is no lock: stop nodes from one place, in turn.

Name the node by its address where you can, because a machine that replaces another has a new seat number. To restart
all nodes, use `dstack cluster restart`.

Exit codes: 0 yes; 1 no; 2 invalid arguments; 3 no node could be asked. Stop the node only after 0.

Example: dstack cluster may-stop kms-2 --genesis cluster --wait 5m && systemctl restart dstack-kms";

#[derive(Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    nodes: NodeArguments,
    /// The node to be stopped: its host or host:port in the roster, or its seat.
    node: String,
    /// Wait this long for a yes, such as 5m [default: ask once]
    #[arg(long, value_parser = args::duration)]
    wait: Option<Duration>,
}

pub(crate) fn run(arguments: &Arguments) -> CommandResult {
    let nodes = Nodes::new(&arguments.nodes)?;
    let (folder, grant) = (&nodes.folder, named(&nodes.folder, &arguments.node)?);
    let seat = grant.seat.0;
    let (began, mut waiting) = (Instant::now(), Waiting::new());
    block_on(async {
        loop {
            let is_last = arguments.wait.is_none_or(|wait| began.elapsed() >= wait);
            let reports = survey::ask(&nodes).await;
            let answers = reports.as_ref().is_ok_and(|reports| reports.contains_key(&seat));
            if reports.as_ref().is_ok_and(|reports| is_retired(reports, seat)) {
                return Err(no_longer_seated(seat));
            }
            match reports.map(|reports| margin_without(reports, seat, folder.threshold, folder.genesis.f)) {
                Ok(Ok(margin)) => return Ok(yes(grant, margin, answers)),
                Ok(Err(awaited)) if is_last => {
                    let hint = "leave it running, start the nodes that `dstack status` shows as down, and ask again with --wait";
                    return Err(
                        Failure::wrong(format!("seat {seat} must wait for {awaited}"), hint).with_stdout("may_stop=no\n".to_owned())
                    );
                }
                Err(failure) if is_last => return Err(failure),
                Ok(Err(awaited)) => waiting.on(awaited),
                Err(failure) => waiting.on(format!("any node to answer; {}", failure.what())),
            }
            tokio::time::sleep(PAUSE).await;
        }
    })
}

/// The present seat that `text` names. The yes for a former seat would be true, and be taken for that of its successor's machine.
fn named<'a>(folder: &'a ClusterFolder, text: &str) -> Result<&'a SeatGrant, Failure> {
    if let Ok(seat) = text.parse::<u16>() {
        let missing = || match folder.directory.grant(Seat(seat)) {
            Some(_) => no_longer_seated(seat),
            None => Failure::usage(format!("the cluster has no seat {seat}"), SEE_MEMBERS),
        };
        return folder.seats().find(|grant| grant.seat.0 == seat).ok_or_else(missing);
    }
    let is_named = |grant: &&SeatGrant| args::is_same_address(&grant.address, text) || grant.host().eq_ignore_ascii_case(text);
    match Vec::from_iter(folder.seats().filter(is_named)).as_slice() {
        [grant] => Ok(grant),
        found => Err(Failure::usage(format!("expected one seat at {text}, got {}", found.len()), SEE_MEMBERS)),
    }
}

fn no_longer_seated(seat: u16) -> Failure {
    let what = format!("seat {seat} is retired; a node that runs at its address now has another seat");
    Failure::usage(what, "name the node by its address, or see `dstack cluster members`")
}

/// Whether another node lists the seat as retired. The roster still has a seat that a spare has replaced.
pub(super) fn is_retired(reports: &Reports, seat: u16) -> bool {
    let seatings = reports.iter().filter(|(reporter, _)| **reporter != seat).filter_map(|(_, report)| report.state.roster.as_ref());
    seatings.map(Seating::standings).any(|standings| standings.get(&Seat(seat)) == Some(&Standing::Retired))
}

fn yes(SeatGrant { seat, address, .. }: &SeatGrant, margin: usize, answers: bool) -> String {
    let mut text = format!("may_stop=yes\nmargin_after={margin}\nseat={seat}\naddress={address}\n");
    if !answers {
        text += &format!("note: seat {seat} DOES NOT ANSWER; a node that runs is not the one you asked about\n");
    }
    if margin == 0 {
        text += &format!("note: no other node may fail until seat {seat} is back\n");
    }
    text
}

/// The margin after `stopped` has stopped, or what it has to wait for.
pub(super) fn margin_without(mut reports: Reports, stopped: u16, threshold: u16, f: u16) -> Result<usize, String> {
    reports.remove(&stopped);
    if let Some((seat, _)) = reports.iter().find(|(_, report)| report.role == Role::Joining) {
        return Err(format!("the repair of seat {seat}"));
    }
    // A ready node has just heard from a majority, whereas the state of another may be old.
    reports.retain(|_, report| report.ready);
    // While the roster changes, the voters and the shares may need more nodes than its threshold.
    let quorums = reports.values().map(|report| Genesis::cosignature_quorum(report.state.n.into(), f).max(report.state.t.into()));
    let needed = quorums.fold(threshold.into(), usize::max);
    let states = || reports.iter().filter_map(|(seat, report)| Some((seat, report.resharing.as_ref()?)));
    if let Some((seat, open)) = states().find_map(|(seat, state)| Some((seat, state.ceremony.as_ref()?))) {
        return Err(format!("{}, as seat {seat} reports", open.describe()));
    }
    let counts = |(seat, report): &(&u16, &Report)| {
        let own = report.resharing.as_ref().filter(|_| report.role == Role::Holder);
        own.is_some_and(|own| states().all(|(_, state)| state.epoch <= own.epoch && state.dealers.contains(seat)))
    };
    let holders: Vec<u16> = reports.iter().filter(counts).map(|(seat, _)| *seat).collect();
    holders.len().checked_sub(needed).ok_or_else(|| format!("{needed} other holders; {} would remain", seat_list(&holders)))
}

#[cfg(test)]
mod tests {
    use super::super::survey::{Ceremony, Quorums, Resharing};
    use super::*;

    /// The answer for seat 1 of `n` healthy nodes, after a change to the report of one.
    fn check(n: u16, changed: u16, change: fn(&mut Report)) -> Result<usize, String> {
        let resharing = Some(Resharing { epoch: 7, dealers: (1..=n).collect(), ..Resharing::default() });
        let healthy = Report {
            cluster_id: String::new(),
            ready: true,
            role: Role::Holder,
            alarms: Vec::new(),
            resharing,
            state: Quorums { n, t: n / 2 + 1, roster: None },
            started_ms: None,
            version: None,
            measurements: Vec::new(),
        };
        let mut reports: Reports = (1..=n).map(|seat| (seat, healthy.clone())).collect();
        change(reports.get_mut(&changed).unwrap());
        margin_without(reports, 1, 2, 0)
    }

    fn state(report: &mut Report) -> &mut Resharing {
        report.resharing.as_mut().unwrap()
    }

    #[test]
    fn only_ready_holders_of_the_newest_epoch_that_the_others_list_count() {
        assert_eq!((check(3, 1, |_| {}), check(5, 1, |_| {})), (Ok(0), Ok(1)));
        for (seat, change) in [
            (3, (|report| report.ready = false) as fn(&mut Report)),
            (3, |report| report.role = Role::Stopping),
            (3, |report| report.role = Role::Excluded),
            (3, |report| state(report).epoch = 6),
            (2, |report| state(report).dealers.retain(|seat| *seat != 3)),
        ] {
            assert_eq!(check(3, seat, change).unwrap_err(), "2 other holders; seat 2 would remain");
            assert_eq!(check(5, seat, change), Ok(0));
        }
    }

    #[test]
    fn a_repair_forbids_a_stop_whatever_the_margin_but_no_node_forbids_its_own() {
        assert_eq!(check(7, 3, |report| report.role = Role::Joining).unwrap_err(), "the repair of seat 3");
        let open =
            |report: &mut Report| state(report).ceremony = Some(Ceremony { what: "resharing".into(), awaits: vec!["seat 4".into()] });
        assert_eq!(check(7, 3, open).unwrap_err(), "a resharing that awaits seat 4, as seat 3 reports");
        assert_eq!(check(7, 1, open), Ok(2));
    }
}
