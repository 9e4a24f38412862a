//! `dstack cluster members`: the seats with their machines, and the operators.
//!
//! Machines and addresses come from the genesis folder. The state of each seat and the operators are shown only if `t` nodes agree.

use clap::Args;
use dstack_protocol::printable::line;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::Overview;
use crate::failure::CommandResult;
use crate::nodes::{NodeArguments, Nodes, block_on};
use crate::table::{or_dash, table};

pub(crate) const HELP: &str = "STATE is `admitted`, `revoked`, `vacant` before a node has joined, or `unknown` if fewer than t nodes agree.
MACHINE is the platform identity that the seat belongs to. Seats cannot be added or removed yet.";

#[derive(Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    nodes: NodeArguments,
    /// Print JSON, with whole platform identities.
    #[arg(long)]
    json: bool,
}

/// A filled seat in a status document.
#[derive(Deserialize)]
struct Filled {
    seat: u16,
    in_force: bool,
}

#[derive(Serialize, Deserialize)]
struct Operators {
    keys: Vec<String>,
    k: u16,
    r: u16,
    timelock_s: i64,
}

#[derive(Serialize)]
struct Member<'a> {
    seat: u16,
    address: &'a str,
    region: Option<&'a str>,
    state: &'static str,
    answers: bool,
    platform: Option<&'static str>,
    platform_identity: String,
}

pub(crate) fn run(arguments: &Arguments) -> CommandResult {
    let nodes = Nodes::new(&arguments.nodes)?;
    let overview = block_on(async { Ok(Overview::of(&nodes).await) })?;
    let filled = overview.agreed("/state/seats", nodes.enough()).and_then(|seats| Vec::<Filled>::deserialize(seats).ok());
    let operators = overview.agreed("/state/operators", nodes.enough()).and_then(|operators| Operators::deserialize(operators).ok());
    let members = nodes.folder.seats().iter().map(|grant| {
        let row = overview.nodes.iter().find(|row| row.seat == Some(grant.seat.0) && row.status.is_some());
        let seat = filled.iter().flatten().find(|filled| filled.seat == grant.seat.0);
        Member {
            seat: grant.seat.0,
            address: &grant.address,
            region: row.and_then(|row| row.region.as_deref()),
            state: match seat {
                Some(seat) if seat.in_force => "admitted",
                Some(_) => "revoked",
                None if filled.is_some() => "vacant",
                None => "unknown",
            },
            answers: row.is_some(),
            platform: row.and_then(|row| row.platform),
            platform_identity: hex::encode(&grant.platform_identity),
        }
    });
    if arguments.json {
        return Ok(format!("{}\n", json!({ "members": members.collect::<Vec<_>>(), "operators": operators })));
    }
    let rows = members.map(|member| {
        [
            member.seat.to_string(),
            line(member.address),
            or_dash(member.region),
            member.state.to_owned(),
            if member.answers { "yes" } else { "no" }.to_owned(),
            or_dash(member.platform),
            format!("{:.16}…", member.platform_identity),
        ]
    });
    let mut text = table(["SEAT", "ADDRESS", "REGION", "STATE", "ANSWERS", "PLATFORM", "MACHINE"], rows);
    if let Some(Operators { keys, k, r, timelock_s }) = operators {
        text += &format!(
            "{} operators; a change needs {k} and waits {}, a revocation needs {r}\n",
            keys.len(),
            super::overview::span(timelock_s)
        );
        text.extend(keys.iter().map(|key| format!("  {}\n", line(key))));
    }
    Ok(text)
}
