//! The draft of the next roster, from the one in force.
//!
//! Each edit states a goal and changes nothing if the roster has reached it, so that a command can be repeated. Never: decides whether the
//! result is valid; [`dstack_policy::roster::check`] does.

use std::collections::BTreeMap;

use dstack_ledger::seating::Standing;
use dstack_protocol::Seat;
use dstack_protocol::roster::{Labels, Listing, Roster};

use crate::args;
use crate::failure::Failure;

const SEE_MEMBERS: &str = "see `dstack cluster members`";

pub(super) struct Draft {
    pub(super) roster: Roster,
    /// The highest seat number given so far.
    highest: Seat,
    standings: BTreeMap<Seat, Standing>,
}

impl Draft {
    /// Begins with `present`, in which each admitted spare takes the place of a retired member. A retired member without a successor stays
    /// listed, because dropping it would shrink the cluster and withdraw the place from the spares.
    pub(super) fn new(present: &Roster, highest: Seat, standings: BTreeMap<Seat, Standing>) -> Self {
        let is = |listing: &Listing, standing| standings.get(&listing.grant.seat) == Some(&standing);
        let (mut roster, mut successors) = (present.clone(), 0_usize);
        for listing in roster.seats.iter_mut().filter(|listing| listing.is_spare && is(listing, Standing::Member)) {
            listing.is_spare = false;
            successors += 1;
        }
        let mut successors = 0..successors;
        roster.seats.retain(|listing| !(is(listing, Standing::Retired) && (listing.is_spare || successors.next().is_some())));
        Self { roster, highest, standings }
    }

    /// Lists the machine of `wanted`, whose seat number is ignored, and returns its seat. A machine that is listed keeps its seat, and
    /// whatever `wanted` leaves empty; a spare may thus become a member.
    pub(super) fn join(&mut self, mut wanted: Listing) -> Seat {
        let is_same = |listing: &Listing| listing.grant.platform_identity == wanted.grant.platform_identity;
        let is_retired = |listing: &Listing| self.standings.get(&listing.grant.seat) == Some(&Standing::Retired);
        self.roster.seats.retain(|listing| !(is_same(listing) && is_retired(listing)));
        if let Some(listed) = self.roster.seats.iter_mut().find(|listing| is_same(listing)) {
            inherit(&mut wanted, listed);
            (wanted.grant.seat, wanted.is_spare) = (listed.grant.seat, wanted.is_spare && listed.is_spare);
            *listed = wanted;
            return listed.grant.seat;
        }
        self.highest = Seat(self.highest.0.saturating_add(1));
        wanted.grant.seat = self.highest;
        self.roster.seats.push(wanted);
        self.highest
    }

    /// Removes a seat, and returns its listing unless it had left before.
    pub(super) fn leave(&mut self, seat: Seat) -> Result<Option<Listing>, Failure> {
        if !(Seat(1)..=self.highest).contains(&seat) {
            return Err(Failure::usage(format!("the cluster never had a seat {seat}"), SEE_MEMBERS));
        }
        Ok(self.roster.seats.iter().position(|listing| listing.grant.seat == seat).map(|at| self.roster.seats.remove(at)))
    }

    /// Lists `wanted` in place of `seat`, and returns the new seat.
    pub(super) fn replace(&mut self, seat: Seat, mut wanted: Listing) -> Result<Seat, Failure> {
        let Some(old) = self.leave(seat)? else {
            let listed = self.roster.seats.iter().find(|listing| listing.grant.platform_identity == wanted.grant.platform_identity);
            let gone =
                || Failure::usage(format!("seat {seat} has left, or a spare has replaced it"), "add a machine with `dstack cluster join`");
            return listed.map(|listing| listing.grant.seat).ok_or_else(gone);
        };
        inherit(&mut wanted, &old);
        Ok(self.join(Listing { is_spare: old.is_spare, ..wanted }))
    }

    pub(super) fn listing(&mut self, seat: Seat) -> Result<&mut Listing, Failure> {
        let listing = self.roster.seats.iter_mut().find(|listing| listing.grant.seat == seat);
        listing.ok_or_else(|| Failure::usage(format!("the roster has no seat {seat}"), SEE_MEMBERS))
    }

    /// Fails if two seats have one address. The nodes would accept that, and never reach one of the two.
    pub(super) fn check_addresses(&self) -> Result<(), Failure> {
        let grants = || self.roster.seats.iter().map(|listing| &listing.grant);
        for grant in grants() {
            let twin = grants().find(|other| other.seat < grant.seat && args::is_same_address(&other.address, &grant.address));
            if let Some(other) = twin.map(|twin| twin.seat) {
                let hint = format!("give another address, or use `dstack cluster replace {other}`");
                return Err(Failure::usage(format!("seats {other} and {} have the address {}", grant.seat, grant.address), hint));
            }
        }
        Ok(())
    }
}

/// Fills in the hosts and labels that `new` lacks.
fn inherit(new: &mut Listing, old: &Listing) {
    let Labels { region, vendor, operator } = &mut new.labels;
    for (value, (_, inherited)) in [region, vendor, operator].into_iter().zip(old.labels.named()) {
        if value.is_empty() {
            inherited.clone_into(value);
        }
    }
    if new.grant.hosts.is_empty() {
        new.grant.hosts.clone_from(&old.grant.hosts);
    }
}

#[cfg(test)]
mod tests {
    use dstack_ledger::seating::Standing::{Joining, Member, Retired, Spare};
    use dstack_protocol::genesis::SeatGrant;

    use super::*;

    fn machine(number: u8) -> Listing {
        let grant =
            SeatGrant { seat: Seat(number.into()), address: format!("kms-{number}:1"), platform_identity: vec![number], hosts: vec![] };
        Listing { grant, is_spare: false, labels: Labels::default() }
    }

    /// Members 1 to 3 in the region `west`, and the spares 4 and 5.
    fn draft(standings: [Standing; 5]) -> Draft {
        let labels = Labels { region: "west".to_owned(), ..Labels::default() };
        let seats = (1..=5).map(|number| Listing { is_spare: number > 3, labels: labels.clone(), ..machine(number) }).collect();
        Draft::new(&Roster { seats, ..Roster::founding(0, &[]) }, Seat(5), (1..).map(Seat).zip(standings).collect())
    }

    /// The seat numbers, spares in brackets.
    fn seats(draft: &Draft) -> String {
        let name = |listing: &Listing| if listing.is_spare { format!("({})", listing.grant.seat) } else { listing.grant.seat.to_string() };
        draft.roster.seats.iter().map(name).collect()
    }

    #[test]
    fn a_retired_member_is_dropped_only_for_an_admitted_spare() {
        assert_eq!(seats(&draft([Member, Member, Member, Spare, Spare])), "123(4)(5)");
        assert_eq!(seats(&draft([Member, Retired, Member, Joining, Joining])), "123(4)(5)");
        assert_eq!(seats(&draft([Member, Retired, Member, Spare, Member])), "13(4)5");
        assert_eq!(seats(&draft([Member, Retired, Member, Retired, Member])), "135");
        assert_eq!(seats(&draft([Retired, Retired, Member, Member, Joining])), "234(5)");
    }

    #[test]
    fn every_edit_can_be_repeated() {
        let mut draft = draft([Member, Member, Member, Spare, Spare]);
        for _ in 0..2 {
            assert_eq!(draft.join(machine(9)), Seat(6));
            assert_eq!(draft.replace(Seat(1), machine(8)), Ok(Seat(7)));
            assert_eq!(draft.replace(Seat(2), machine(4)), Ok(Seat(4)), "a spare takes the place");
            draft.leave(Seat(5)).unwrap();
            assert_eq!(seats(&draft), "3467");
        }
        assert_eq!([6, 7].map(|seat| draft.listing(Seat(seat)).unwrap().labels.region.clone()), ["", "west"]);
        assert!(draft.leave(Seat(8)).is_err() && draft.replace(Seat(1), machine(20)).is_err());
    }

    #[test]
    fn the_machine_of_a_retired_seat_gets_a_new_number() {
        let mut draft = draft([Member, Retired, Member, Joining, Joining]);
        assert_eq!((draft.join(machine(2)), seats(&draft)), (Seat(6), "13(4)(5)6".to_owned()));
    }

    #[test]
    fn only_a_successor_may_take_an_address() {
        let at_three = Listing { grant: SeatGrant { platform_identity: vec![9], ..machine(3).grant }, ..machine(3) };
        let mut draft = draft([Member, Member, Member, Spare, Spare]);
        draft.join(at_three);
        assert!(draft.check_addresses().is_err());
        draft.leave(Seat(3)).unwrap();
        assert_eq!(draft.check_addresses(), Ok(()));
    }
}
