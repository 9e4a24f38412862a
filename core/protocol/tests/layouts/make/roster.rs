//! Generators of the messages about members: rosters, retirements, renewals and HELLOs.

use dstack_protocol::genesis::Genesis;
use dstack_protocol::hello::{Hello, HelloProof};
use dstack_protocol::removal::{RemovalProof, RemovalRequest};
use dstack_protocol::renewal::{Occasion, Offer, Renewal, RenewalRequest};
use dstack_protocol::resume::Resume;
use dstack_protocol::roster::{Labels, Listing, PATIENCE_S_MIN, Retirement, Roster, RosterProof, Spread};
use dstack_protocol::state::Seating;
use dstack_protocol::upgrade::{Format, Support};

use super::{Make, Source, plain};

plain! {
    Resume { seat, start_id, operator, sig }
    Support { index, in_force, serial, newest, sig }
}

impl Make for Format {
    fn make(s: &mut Source<'_>) -> Self {
        Self(Make::make(s))
    }
}

impl Make for Roster {
    fn make(s: &mut Source<'_>) -> Self {
        let label = |s: &mut Source<'_>| s.pick(&["", "eu-west-1", "a.b"]).to_owned();
        let seats = Genesis::make(s).seats.into_iter().map(|grant| Listing {
            grant,
            is_spare: Make::make(s),
            labels: Labels { region: label(s), vendor: label(s), operator: label(s) },
        });
        Self {
            seats: seats.collect(),
            lineage: Make::make(s),
            operators: Make::make(s),
            spread: s.pick(&[Spread::Warn, Spread::Refuse]),
            patience_s: u32::make(s).max(PATIENCE_S_MIN),
        }
    }
}

impl Make for Retirement {
    fn make(s: &mut Source<'_>) -> Self {
        Self { seat: Make::make(s), members_version: Make::make(s), beacon_pos: Make::make(s), signatures: s.map(4) }
    }
}

impl Make for RemovalRequest {
    fn make(s: &mut Source<'_>) -> Self {
        Self { action_id: Make::make(s), beacon: Make::make(s) }
    }
}

impl Make for RemovalProof {
    fn make(s: &mut Source<'_>) -> Self {
        Self { beacon_pos: Make::make(s), signatures: s.map(4) }
    }
}

impl Make for RosterProof {
    fn make(s: &mut Source<'_>) -> Self {
        Self { operator_changes: s.list(0, 2), actions: s.list(1, 3) }
    }
}

impl Make for Seating {
    fn make(s: &mut Source<'_>) -> Self {
        Self { roster: Make::make(s), since: Make::make(s), grants: Genesis::make(s).seats, retired: s.list(1, 2).into_iter().collect() }
    }
}

impl Make for Hello {
    fn make(s: &mut Source<'_>) -> Self {
        Self { cluster_id: Make::make(s), seat: Make::make(s), node_key: Make::make(s), challenge: Make::make(s) }
    }
}

impl Make for HelloProof {
    fn make(s: &mut Source<'_>) -> Self {
        Self { key: Make::make(s), sig: Make::make(s), evidence: s.bytes(0, 60) }
    }
}

impl Make for Occasion {
    fn make(s: &mut Source<'_>) -> Self {
        Self { members_version: Make::make(s), epoch: Make::make(s) }
    }
}

impl Make for Offer {
    fn make(s: &mut Source<'_>) -> Self {
        Self { key: Make::make(s), sig: Make::make(s), evidence: s.bytes(0, 60) }
    }
}

impl Make for RenewalRequest {
    fn make(s: &mut Source<'_>) -> Self {
        Self { occasion: Make::make(s), offers: s.map(3) }
    }
}

impl Make for Renewal {
    fn make(s: &mut Source<'_>) -> Self {
        Self { occasion: Make::make(s), keys: s.map(3), signatures: s.map(3) }
    }
}
