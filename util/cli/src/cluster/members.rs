//! `dstack cluster members`: the seats with their machines, and the operators.
//!
//! Machines, addresses and labels come from the signed roster. The standing of each seat and the operators are shown only if `t` nodes agree.

use std::time::Duration;

use clap::Args;
use dstack_protocol::printable::line;
use dstack_protocol::roster::Spread;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::overview::span;
use super::{Overview, membership};
use crate::args;
use crate::failure::CommandResult;
use crate::nodes::{NodeArguments, Nodes, block_on};
use crate::policy::roster::{self, SEATING, Seating};
use crate::table::{or_dash, table};

pub(crate) const HELP: &str =
    "STANDING is `member`, `spare`, `joining` until the node is admitted, `leaving` until the seat is retired, `retired`,
or `unknown` if fewer than t nodes agree. MACHINE is the platform identity that the seat belongs to.

Like every command that asks the nodes, this one brings roster.bin in the genesis folder up to date.";

#[derive(Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    nodes: NodeArguments,
    /// Print JSON, with whole platform identities.
    #[arg(long)]
    json: bool,
    /// First wait this long, such as 10m, until the nodes match the roster.
    #[arg(long, value_parser = args::duration)]
    wait: Option<Duration>,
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
    vendor: Option<&'a str>,
    operator: Option<&'a str>,
    standing: &'static str,
    /// `admitted`, `revoked`, `vacant` or `unknown`.
    state: &'static str,
    answers: bool,
    platform: Option<&'static str>,
    platform_identity: String,
}

pub(crate) fn run(arguments: &Arguments) -> CommandResult {
    let mut nodes = Nodes::new(&arguments.nodes)?;
    if let Some(timeout) = arguments.wait {
        let version = nodes.folder.directory.version();
        nodes = block_on(membership::settled(nodes, version, timeout))?;
    }
    let overview = block_on(async { Ok(Overview::of(&nodes).await) })?;
    let filled = overview.agreed("/state/seats", nodes.enough()).and_then(|seats| Vec::<Filled>::deserialize(seats).ok());
    let operators = overview.agreed("/state/operators", nodes.enough()).and_then(|operators| Operators::deserialize(operators).ok());
    let seating = overview.agreed(SEATING, nodes.enough()).and_then(|seating| Seating::deserialize(seating).ok());
    let (listed, standings) = (nodes.folder.directory.roster(), seating.as_ref().map(Seating::standings).unwrap_or_default());
    let members = nodes.folder.seats().map(|grant| {
        let labels =
            listed.listing(grant.seat).map(|listing| listing.labels.named().map(|(_, value)| Some(value).filter(|it| !it.is_empty())));
        let [region, vendor, operator] = labels.unwrap_or_default();
        let row = overview.nodes.iter().find(|row| row.seat == Some(grant.seat.0) && row.status.is_some());
        let seat = filled.iter().flatten().find(|filled| filled.seat == grant.seat.0);
        Member {
            seat: grant.seat.0,
            address: &grant.address,
            region: region.or(row.and_then(|row| row.region.as_deref())),
            vendor,
            operator,
            standing: standings.get(&grant.seat).map_or("unknown", |standing| standing.name()),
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
    let (version, spread) = (nodes.folder.directory.version(), if listed.spread == Spread::Refuse { "refuse" } else { "warn" });
    let (size, threshold, patience_s) = (listed.size(), listed.threshold(), listed.patience_s);
    if arguments.json {
        let settled = seating.map(|seating| seating.settled);
        let roster = json!({ "version": version, "size": size, "threshold": threshold, "patience_s": patience_s, "spread": spread, "settled": settled });
        return Ok(format!("{}\n", json!({ "members": members.collect::<Vec<_>>(), "roster": roster, "operators": operators })));
    }
    let rows = members.map(|member| {
        [
            member.seat.to_string(),
            line(member.address),
            or_dash(member.region),
            or_dash(member.vendor),
            or_dash(member.operator),
            format!("{}{}", member.standing, if member.state == "revoked" { ", REVOKED" } else { "" }),
            if member.answers { "yes" } else { "no" }.to_owned(),
            or_dash(member.platform),
            format!("{:.16}…", member.platform_identity),
        ]
    });
    let mut text = table(["SEAT", "ADDRESS", "REGION", "VENDOR", "OPERATOR", "STANDING", "ANSWERS", "PLATFORM", "MACHINE"], rows);
    text += &format!("roster {version}: {size} members, threshold {threshold}, spread {spread}, patience {}", span(patience_s.into()));
    text += &match seating {
        Some(seating) if seating.settled => "; settled\n".to_owned(),
        Some(seating) => format!("; waits for {}\n", membership::unsettled(&seating)),
        None => "\n".to_owned(),
    };
    text.extend(roster::concentrations(listed).iter().map(|warning| format!("{warning}\n")));
    if let Some(Operators { keys, k, r, timelock_s }) = operators {
        text += &format!("{} operators; a change needs {k} and waits {}, a revocation needs {r}\n", keys.len(), span(timelock_s));
        text.extend(keys.iter().map(|key| format!("  {}\n", line(key))));
    }
    Ok(text)
}
