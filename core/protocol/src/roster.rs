//! The roster: the operators' list of the seats of a cluster, and the records that prove it.
//!
//! A seat number stands for one machine, and is never given to another within a lineage. Operators replace the roster as a whole; the nodes
//! then admit and retire seats until they match it. Never: verifies a signature (crates `policy` and `audit` do). Source: ADR 0055.

use std::collections::{BTreeMap, BTreeSet};

use crate::codec::{DecodeError, Reader, Wire, Writer, ascending, text};
use crate::enums::enum_bytes;
use crate::genesis::{Genesis, SeatGrant};
use crate::ids::{ClusterId, NodeIndex, Seat};
use crate::limits::{COMMAND_BYTES_MAX, NODES_MAX, POLICY_BYTES_MAX};
use crate::state::{Canonical as _, ProofRow};

/// Longest value of a label, bytes.
pub const LABEL_BYTES_MAX: usize = 63;
/// [`Roster::patience_s`] until operators set another.
pub const PATIENCE_S_DEFAULT: u32 = 3600;
/// Shortest [`Roster::patience_s`]. A restart takes less.
pub const PATIENCE_S_MIN: u32 = 10;
/// Fewest members of a roster.
pub const MEMBERS_MIN: u16 = 3;

/// The failure domains of a seat, as operators state them. No evidence proves them. An empty value is unknown.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Labels {
    /// Region or site.
    pub region: String,
    /// Maker of the TEE, or the cloud.
    pub vendor: String,
    /// The party that runs the machine.
    pub operator: String,
}

impl Labels {
    /// Each label's name and value.
    #[must_use]
    pub fn named(&self) -> [(&'static str, &str); 3] {
        [("region", &self.region), ("vendor", &self.vendor), ("operator", &self.operator)]
    }

    /// Whether `value` has at most 63 lower-case letters, digits, dots and dashes. Two spellings of one name would hide a concentration.
    #[must_use]
    pub fn is_well_formed(value: &str) -> bool {
        value.len() <= LABEL_BYTES_MAX && value.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'.' | b'-'))
    }
}

/// One seat of a roster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Listing {
    /// Number, address and machine.
    pub grant: SeatGrant,
    /// A spare receives the log, and is admitted only in place of a member that was retired.
    pub is_spare: bool,
    /// Failure domains.
    pub labels: Labels,
}

/// The treatment of a roster with a [`Concentration`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Spread {
    /// Commands and status warn.
    Warn = 1,
    /// The roster is invalid, and so is one with a seat that lacks a label which another has.
    Refuse = 2,
}

enum_bytes!(Spread as "spread", else "neither warn nor refuse"; Warn, Refuse);

/// A failure domain that could hold `t` shares.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Concentration {
    /// Name of the label.
    pub label: &'static str,
    /// Value of the label.
    pub value: String,
    /// The seats that have it, spares included.
    pub seats: Vec<Seat>,
}

/// Body of [`crate::governance::ActionKind::SetRoster`]:
/// `lineage(4) ‖ operators(4) ‖ spread(1) ‖ patience_s(4) ‖ count(1) ‖ { grant ‖ is_spare(1) ‖ lp(region) ‖ lp(vendor) ‖ lp(operator) }*`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Roster {
    /// Number of recoveries so far. A recovery voids all rosters before it.
    pub lineage: u32,
    /// Number of changes of the operators before it was proposed. It orders rosters for a party that sees only some of them.
    pub operators: u32,
    /// Treatment of concentrations.
    pub spread: Spread,
    /// Time after which a spare replaces a silent member, and a new node that does not catch up is dropped, seconds.
    pub patience_s: u32,
    /// Members and spares, ascending by seat; at most 64.
    pub seats: Vec<Listing>,
}

impl Roster {
    /// The roster with which a lineage begins.
    #[must_use]
    pub fn founding(lineage: u32, grants: &[SeatGrant]) -> Self {
        let seats = grants.iter().map(|grant| Listing { grant: grant.clone(), is_spare: false, labels: Labels::default() }).collect();
        Self { lineage, operators: 0, spread: Spread::Warn, patience_s: PATIENCE_S_DEFAULT, seats }
    }

    /// The entry of `seat`.
    #[must_use]
    pub fn listing(&self, seat: Seat) -> Option<&Listing> {
        self.seats.iter().find(|listing| listing.grant.seat == seat)
    }

    /// The seats that are not spares.
    pub fn members(&self) -> impl Iterator<Item = Seat> {
        self.seats.iter().filter(|listing| !listing.is_spare).map(|listing| listing.grant.seat)
    }

    /// The number of voters that the cluster should have.
    #[must_use]
    pub fn size(&self) -> u16 {
        u16::try_from(self.members().count()).unwrap_or(u16::MAX)
    }

    /// The threshold once the nodes match this roster.
    #[must_use]
    pub fn threshold(&self) -> u16 {
        Genesis::threshold_for(self.size())
    }

    /// The failure domains with at least `t` seats. Spares count, because each may replace a member of another domain.
    #[must_use]
    pub fn concentrations(&self) -> Vec<Concentration> {
        let mut domains: BTreeMap<(&'static str, &str), Vec<Seat>> = BTreeMap::new();
        for listing in &self.seats {
            for domain in listing.labels.named().into_iter().filter(|(_, value)| !value.is_empty()) {
                domains.entry(domain).or_default().push(listing.grant.seat);
            }
        }
        let crowded = domains.into_iter().filter(|(_, seats)| seats.len() >= usize::from(self.threshold()));
        crowded.map(|((label, value), seats)| Concentration { label, value: value.to_owned(), seats }).collect()
    }

    /// Checks the rules that do not depend on earlier rosters, as the decoder does.
    ///
    /// # Errors
    /// [`DecodeError`] names the field.
    pub fn check(&self) -> Result<(), DecodeError> {
        let field = |field, reason| Err(DecodeError::Field { field, reason });
        ascending("seats", self.seats.iter().map(|listing| listing.grant.seat))?;
        if self.seats.len() > NODES_MAX {
            return field("seats", "at most 64, spares included");
        }
        if self.patience_s < PATIENCE_S_MIN {
            return field("patience_s", "at least 10 seconds");
        }
        let grants = || self.seats.iter().map(|listing| &listing.grant);
        if grants().map(|grant| &grant.platform_identity).collect::<BTreeSet<_>>().len() != self.seats.len() {
            return field("seats", "one seat for each platform identity");
        }
        if grants().any(|grant| grant.seat.0 == 0) {
            return field("seats", "seats are numbered from 1");
        }
        if !self.seats.iter().flat_map(|listing| listing.labels.named()).all(|(_, value)| Labels::is_well_formed(value)) {
            return field("labels", "at most 63 lower-case letters, digits, dots and dashes");
        }
        Ok(())
    }
}

impl Wire for Roster {
    const BYTES_MAX: usize = POLICY_BYTES_MAX;

    fn write(&self, w: &mut Writer) {
        w.u32(self.lineage).u32(self.operators).u8(self.spread as u8).u32(self.patience_s).count1(self.seats.len());
        for listing in &self.seats {
            listing.grant.write(w);
            w.u8(listing.is_spare.into());
            for (_, value) in listing.labels.named() {
                w.lp(value.as_bytes());
            }
        }
    }

    fn read(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let (lineage, operators, spread, patience_s) = (r.u32("lineage")?, r.u32("operators")?, Spread::read(r)?, r.u32("patience_s")?);
        let count = r.count1("seats", NODES_MAX)?;
        let seats = r.list("seats", count, 14, |r| {
            let (grant, is_spare) = (SeatGrant::read(r)?, r.flag("is_spare")?);
            let mut label = |name| text(name, r.lp(name, LABEL_BYTES_MAX)?);
            let labels = Labels { region: label("region")?, vendor: label("vendor")?, operator: label("operator")? };
            Ok(Listing { grant, is_spare, labels })
        })?;
        let roster = Self { lineage, operators, spread, patience_s, seats };
        roster.check()?;
        Ok(roster)
    }
}

/// The removal of a seat from the signers, signed by a quorum of them:
/// `seat(2) ‖ members_version(8) ‖ beacon_pos(8) ‖ count(1) ‖ { i(2) ‖ sig(64) }*`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Retirement {
    /// The seat that leaves for good.
    pub seat: Seat,
    /// The last members version with that seat.
    pub members_version: u64,
    /// Position of the latest beacon, so that a signature expires with the next one.
    pub beacon_pos: u64,
    /// Ed25519 over [`Retirement::signed_bytes`], by signer. Empty in a request for signatures.
    pub signatures: BTreeMap<NodeIndex, [u8; 64]>,
}

impl Retirement {
    /// `"DKMS-V1-RETIRE" ‖ cluster_id ‖ seat ‖ members_version ‖ beacon_pos`.
    #[must_use]
    pub fn signed_bytes(&self, cluster_id: &ClusterId) -> Vec<u8> {
        let mut w = Writer::labelled("DKMS-V1-RETIRE");
        w.raw(&cluster_id.0).u16(self.seat.0).u64(self.members_version).u64(self.beacon_pos);
        w.into_bytes()
    }
}

impl Wire for Retirement {
    const BYTES_MAX: usize = 19 + 66 * NODES_MAX;

    fn write(&self, w: &mut Writer) {
        w.u16(self.seat.0).u64(self.members_version).u64(self.beacon_pos).count1(self.signatures.len());
        for (index, sig) in &self.signatures {
            w.u16(index.0).raw(sig);
        }
    }

    fn read(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let (seat, members_version, beacon_pos) = (Seat::read("seat", r)?, r.u64("members_version")?, r.u64("beacon_pos")?);
        let count = r.count1("signatures", NODES_MAX)?;
        let signatures = r.list("signatures", count, 66, |r| Ok((NodeIndex::read("i", r)?, r.array("sig")?)))?;
        ascending("signatures", signatures.iter().map(|(index, _)| index))?;
        Ok(Self { seat, members_version, beacon_pos, signatures: signatures.into_iter().collect() })
    }
}

/// The signed actions that lead from the genesis document to the present nodes. They are public, and need no trusted source:
/// `"DKMS-V1-ROSTERPROOF" ‖ version(1)=1 ‖ operator_changes ‖ actions`, both lists as in the state.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RosterProof {
    /// Every change of the operators, oldest first.
    pub operator_changes: Vec<ProofRow>,
    /// The newest roster, earlier ones whose seats are still leaving, and the allowed node measurements.
    pub actions: Vec<ProofRow>,
}

impl Wire for RosterProof {
    const BYTES_MAX: usize = COMMAND_BYTES_MAX / 2;

    fn write(&self, w: &mut Writer) {
        w.label_v1("DKMS-V1-ROSTERPROOF");
        self.operator_changes.put(w);
        self.actions.put(w);
    }

    fn read(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        r.label_v1("DKMS-V1-ROSTERPROOF")?;
        Ok(Self { operator_changes: Vec::take(r)?, actions: Vec::take(r)? })
    }
}
