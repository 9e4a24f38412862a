//! Rules for a new roster, and the seats that the rosters so far have granted.
//!
//! Never: knows which seats are filled; the ledger does. Source: ADR 0055.

use std::collections::BTreeMap;

use dstack_protocol::genesis::SeatGrant;
use dstack_protocol::roster::{Listing, MEMBERS_MIN, Roster, Spread};
use dstack_protocol::state::ProofRow;
use dstack_protocol::{Refusal, RefusalCode, Seat, Wire as _};

/// The rosters of `lineage` among the applied actions, in their order.
pub fn of_lineage(proofs: &[ProofRow], lineage: u32) -> impl Iterator<Item = Roster> {
    proofs.iter().filter_map(|proof| Roster::decode(&proof.action.body).ok()).filter(move |roster| roster.lineage == lineage)
}

/// The last grant of every seat that one of `rosters` lists, ascending.
#[must_use]
pub fn grants<'a>(rosters: impl IntoIterator<Item = &'a Roster>) -> Vec<SeatGrant> {
    let listed = rosters.into_iter().flat_map(|roster| &roster.seats);
    listed.map(|listing| (listing.grant.seat, listing.grant.clone())).collect::<BTreeMap<_, _>>().into_values().collect()
}

/// Checks that `next` may follow `present`. `highest` is the highest seat number given so far, and `f` that of the genesis document.
///
/// # Errors
/// [`RefusalCode::BadRoster`] or [`RefusalCode::Concentrated`], with the reason.
pub fn check(present: &Roster, highest: Seat, f: u16, next: &Roster) -> Result<(), Refusal> {
    let bad = |expected: String, got: String| Err(Refusal::new(RefusalCode::BadRoster, expected, got));
    if present.size() < MEMBERS_MIN {
        return bad("a cluster with roots".to_owned(), "a single node".to_owned());
    }
    if next.lineage != present.lineage {
        return bad(format!("a roster of lineage {}", present.lineage), next.lineage.to_string());
    }
    let least = MEMBERS_MIN.max(f.saturating_mul(3).saturating_add(1));
    if next.size() < least {
        return bad(format!("at least {least} members"), next.size().to_string());
    }
    for Listing { grant, .. } in &next.seats {
        match present.listing(grant.seat) {
            // Raft and the shares know a node by its seat, so a number never passes to another machine.
            Some(before) if before.grant.platform_identity != grant.platform_identity => {
                return bad(format!("the same machine on seat {}", grant.seat), "another one, which needs a new seat".to_owned());
            }
            None if grant.seat <= highest => return bad(format!("a new seat above {highest}"), format!("seat {}", grant.seat)),
            _ => {}
        }
    }
    if next.spread == Spread::Refuse { check_spread(next) } else { Ok(()) }
}

/// Checks that no failure domain could hold `t` shares, and that no missing label could hide one.
///
/// # Errors
/// [`RefusalCode::Concentrated`] names the domain or the seat.
pub fn check_spread(roster: &Roster) -> Result<(), Refusal> {
    if let Some(crowded) = roster.concentrations().first() {
        let expected = format!("fewer than {} seats in one {}", roster.threshold(), crowded.label);
        return Err(Refusal::new(RefusalCode::Concentrated, expected, format!("{} in {}", crowded.seats.len(), crowded.value)));
    }
    let labels = || roster.seats.iter().flat_map(|listing| listing.labels.named().map(|label| (listing.grant.seat, label)));
    let is_used = |name: &str| labels().any(|(_, (other, value))| other == name && !value.is_empty());
    match labels().find(|(_, (name, value))| value.is_empty() && is_used(name)) {
        Some((seat, (name, _))) => {
            Err(Refusal::new(RefusalCode::Concentrated, format!("the {name} of every seat"), format!("none for seat {seat}")))
        }
        None => Ok(()),
    }
}
