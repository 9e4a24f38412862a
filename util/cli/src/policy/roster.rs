//! The roster in force, and the description of a roster for those who sign it.
//!
//! The list of seats must carry the operators' signatures. That it is in force, and the standing of each seat, are quorum reads.

use std::collections::BTreeMap;
use std::time::Duration;

use dstack_ledger::seating::Standing;
use dstack_protocol::governance::Object;
use dstack_protocol::printable::line;
use dstack_protocol::roster::{Listing, Roster, Spread};
use dstack_protocol::rpc::{NodesAnswer, PATH_NODES, PATH_STATUS};
use dstack_protocol::{Seat, Wire as _};
use serde::Deserialize;
use serde_json::Value;

use super::description::Field;
use super::progress::Progress;
use crate::cluster::seat_list;
use crate::failure::Failure;
use crate::nodes::Nodes;

/// Place of a [`Seating`] in a status document.
pub(crate) const SEATING: &str = "/state/roster";

/// The unsigned facts about the roster, as a node reports them.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub(crate) struct Seating {
    pub(crate) version: u64,
    pub(crate) highest: u16,
    pub(crate) settled: bool,
    seats: Vec<SeatRow>,
}

#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
struct SeatRow {
    seat: u16,
    standing: String,
}

impl Seating {
    /// Quorum read of the facts about a roster of at least this version.
    pub(crate) async fn of(nodes: &Nodes, version_min: u64, timeout: Duration) -> Result<Self, Failure> {
        let read = |body: &[u8]| {
            let status: Value = serde_json::from_slice(body).ok()?;
            Self::deserialize(status.pointer(SEATING)?).ok().filter(|seating| seating.version >= version_min)
        };
        nodes.agreed(PATH_STATUS, timeout, read).await.map_err(|error| error.failure())
    }

    pub(crate) fn standings(&self) -> BTreeMap<Seat, Standing> {
        let known = [Standing::Spare, Standing::Joining, Standing::Member, Standing::Leaving, Standing::Retired];
        self.seats.iter().filter_map(|row| Some((Seat(row.seat), known.into_iter().find(|it| it.name() == row.standing)?))).collect()
    }
}

/// The roster in force, as the operators signed it, and the facts about its seats. The folder's directory will not do, because a single
/// node can add a roster to it that operators approved and that never became active.
pub(crate) async fn in_force(nodes: &Nodes, timeout: Duration) -> Result<(Roster, Seating), Failure> {
    // Nodes cache their status, which may thus precede a roster that was applied a moment ago.
    let version = Progress::of(nodes, &Object::Roster, timeout).await.map_err(|error| error.failure())?.version;
    let (seating, first) = (Seating::of(nodes, version, timeout).await?, nodes.folder.first_directory());
    // The version goes on counting after a recovery, whose roster no action made.
    let base = nodes.folder.recovery.as_deref().and_then(|(_, definition)| definition.base());
    if seating.version == base.map_or(0, |base| dstack_policy::governance::version(&base.governance, &Object::Roster)) {
        return Ok((first.roster().clone(), seating));
    }
    let read = |body: &[u8]| {
        let mut directory = first.clone();
        directory.extend(&NodesAnswer::decode(body).ok()?.proof).ok()?;
        (directory.version() == seating.version).then(|| directory.roster().clone())
    };
    let unproved = |error| {
        let what = format!("too few nodes prove version {} of the roster: {error}", seating.version);
        Failure::wrong(what, "run this again; after a recovery, use the folder of `recover plan`")
    };
    Ok((nodes.agreed(PATH_NODES, timeout, read).await.map_err(unproved)?, seating))
}

/// Every field of a roster, with one value for each seat.
pub(super) fn fields(roster: &Roster) -> Vec<Field> {
    let spread = match roster.spread {
        Spread::Warn => "warn if one region, vendor or operator has t seats",
        Spread::Refuse => "refuse a roster in which one region, vendor or operator has t seats",
    };
    vec![
        Field::new("members", [format!("{}, threshold {}", roster.size(), roster.threshold())]),
        Field::new("seats", roster.seats.iter().map(seat)),
        Field::new("spread", [spread]),
        Field::new("patience", [format!("{} s, then a spare replaces a silent member", roster.patience_s)]),
        Field::new("lineage", [roster.lineage.to_string()]),
    ]
}

fn seat(listing: &Listing) -> String {
    let (grant, kind) = (&listing.grant, if listing.is_spare { "spare" } else { "member" });
    let mut parts =
        vec![format!("{}: {kind} at {}", grant.seat, grant.address), format!("machine {}", hex::encode(&grant.platform_identity))];
    parts.extend(grant.hosts.iter().map(|host| format!("host {host}")));
    parts.extend(listing.labels.named().iter().filter(|(_, value)| !value.is_empty()).map(|(name, value)| format!("{name} {value}")));
    line(&parts.join(", "))
}

/// One warning for each failure domain that could hold `t` shares.
pub(crate) fn concentrations(roster: &Roster) -> Vec<String> {
    let warnings = roster.concentrations().into_iter().map(|it| {
        let seats = seat_list(&it.seats.iter().map(|seat| seat.0).collect::<Vec<_>>());
        format!("warning: {} {} has {seats}, and {} shares give the roots", it.label, it.value, roster.threshold())
    });
    warnings.collect()
}

/// The warnings that follow from the roster alone.
pub(super) fn warnings(roster: &Roster) -> Vec<String> {
    let size = roster.size();
    let even = size.is_multiple_of(2).then(|| format!("warning: {size} members survive no more failures than {}", size.saturating_sub(1)));
    concentrations(roster).into_iter().chain(even).collect()
}

/// The warning for a roster that changes the threshold.
pub(super) fn threshold_change(present: &Roster, next: &Roster) -> Option<String> {
    let (from, to) = (present.threshold(), next.threshold());
    (from != to)
        .then(|| format!("warning: the threshold changes from {from} to {to}: that many nodes must run, and their shares give the roots\n"))
}
