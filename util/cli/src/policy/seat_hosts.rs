//! `dstack policy seat-hosts`: the host names of a seat.
//!
//! Checking that a name leads to the seat's node is up to the operators.

use std::collections::BTreeSet;

use clap::Args;
use dstack_protocol::governance::{ActionKind, HostsBody, Object};
use dstack_protocol::limits::SEAT_HOSTS_MAX;
use dstack_protocol::sign::host_is_well_formed;
use dstack_protocol::{Seat, Wire};

use super::entry::ActionArguments;
use crate::failure::{CommandResult, Failure};

pub(crate) const HELP: &str = "The server certificate that a node presents to dstack's guests may name only the hosts of its seat. This
action replaces the whole list, which first comes from the plan. No app gets these or their subdomains. Needs k
approvals and waits for the timelock.

Example: dstack policy seat-hosts --genesis cluster --seat 3 --host kms-3.example --host kms.example --key alice.key";

#[derive(Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    action: ActionArguments,
    /// Seat number.
    #[arg(long)]
    seat: u16,
    /// Lower-case host name or IP address; up to 8.
    #[arg(long = "host", required = true)]
    hosts: Vec<String>,
}

pub(crate) fn run(arguments: &Arguments) -> CommandResult {
    let hosts: BTreeSet<String> = arguments.hosts.iter().cloned().collect();
    if let Some(host) = hosts.iter().find(|host| !host_is_well_formed(host)) {
        return Err(Failure::usage(format!("--host {host:?} is no host"), "give a name in lower case or an IP address, without port"));
    }
    if hosts.len() > SEAT_HOSTS_MAX {
        return Err(Failure::usage(format!("{} hosts, at most {SEAT_HOSTS_MAX}", hosts.len()), "name fewer hosts"));
    }
    let body = HostsBody(hosts.into_iter().collect()).encode();
    arguments.action.propose(ActionKind::SetSeatHosts, Object::Seat(Seat(arguments.seat)), body)
}
