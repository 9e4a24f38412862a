//! Rows of the state about shares: ceremonies, sharings, their renewal and their backup.

use std::collections::{BTreeMap, BTreeSet};

use super::canonical::{Blob, Canonical, state_struct};
use crate::ceremony::{Message, Open};
use crate::codec::{DecodeError, Reader, Writer, ascending, sha256};
use crate::custodians::Custodians;
use crate::ids::{Epoch, Generation, NodeIndex, RootTag, UnixMillis};

state_struct!(
    /// An attempt of a ceremony, with every accepted message.
    AttemptRow {
        /// The entry that opened it.
        open: Open,
        /// The sharings that the dealers pass on; empty in a key generation. Vouched for by the public keys, which they must interpolate to.
        sources: Sources,
        /// The recipients of a backup, or the dealers of a recovery. Vouched for by the operators in an open backup, else by the cosigners.
        custodians: Option<Custodians>,
        /// Log time at which the present round began.
        round_since: UnixMillis,
        /// Joins by author. Vouched for by their authors in `ceremonies`, else by the cosigners alone.
        joins: BTreeMap<NodeIndex, Message>,
        /// Messages after the joins, in log order; replayed, they give the ceremony's state. Vouched for by their authors in
        /// `ceremonies`, else by the cosigners alone.
        messages: Vec<Message>,
        /// The participants whose next message is missing; empty once the attempt is complete. Vouched for by the cosigners alone.
        awaited: BTreeSet<NodeIndex>,
        /// The attempt ended without a result: it can only be aborted.
        ended: bool,
        /// Nodes proven to have misbehaved. Vouched for by the cosigners alone.
        convicted: BTreeSet<NodeIndex>,
    }
);
state_struct!(
    /// A sharing of a root.
    RootRow {
        /// Epoch of the sharing.
        epoch: Epoch,
        /// Number of shares needed to use the root.
        t: u16,
        /// Public key, in the encoding of the root's group.
        public_key: Blob,
        /// Verification key of each holder. Vouched for by the participants of the ceremony.
        vks: BTreeMap<NodeIndex, Blob>,
        /// Transcript hash of the ceremony.
        transcript: [u8; 32],
        /// Ceremony instance ([`crate::ceremony::inst`]).
        inst: [u8; 32],
        /// The attempt it came from.
        attempt: u32,
    }
);
state_struct!(
    /// Progress of the renewal and erasure of shares.
    #[derive(Default)]
    Resharing {
        /// Log time at which the active epoch began.
        switched_at: UnixMillis,
        /// The holders that have reported the active epoch in use. Vouched for by their authors.
        live: BTreeMap<NodeIndex, Message>,
        /// The Live messages behind the last `Finalized`. Shares of epochs before theirs are erased. Vouched for by their authors, who must
        /// have had more than `t` different seats.
        finalized: BTreeMap<NodeIndex, Message>,
        /// Nodes that have not reported the erasure of an old share, with its epoch. Vouched for by the cosigners alone.
        unerased: BTreeMap<NodeIndex, Epoch>,
        /// The epoch and the log time of each node's last report that its share is lost. Vouched for by the cosigners alone.
        lost: BTreeMap<NodeIndex, (Epoch, UnixMillis)>,
        /// Nodes and custodians that provably lied, with the epoch in which they last did. Vouched for by the cosigners alone.
        convicted: BTreeMap<NodeIndex, Epoch>,
        /// Attempts that each node has spoiled since it last got a share. Vouched for by the cosigners alone.
        failures: BTreeMap<NodeIndex, u32>,
        /// Whether the last attempt was aborted.
        aborted: bool,
        /// The package from which the custodians are to restore the roots, while a recovery lasts. Vouched for by the cosigners alone.
        recovering: Option<u32>,
    }
);
state_struct!(
    /// The shares of a past epoch that may still exist.
    OldSharesRow {
        /// The threshold of that epoch.
        t: u16,
        /// The newest generation that it had shares of.
        generation: Generation,
        /// Log time at which the next epoch began.
        ended: UnixMillis,
        /// The holders that have not reported an erasure, with or without a seat.
        holders: BTreeSet<NodeIndex>,
    }
);
state_struct!(
    /// A backup package: the roots, dealt to the custodians.
    PackageRow {
        /// The backup ceremony with its Deals.
        attempt: AttemptRow,
        /// Log time at which it was complete.
        made: UnixMillis,
        /// The latest Prove of each custodian, with the log time of its beacon. Vouched for by those custodians.
        proofs: BTreeMap<NodeIndex, (UnixMillis, Message)>,
        /// A custodian has proven that one of its sub-shares is wrong, so another package is due.
        spoiled: bool,
    }
);

/// Sharings by generation and root: `count(4) ‖ { name ‖ RootRow }*`. The name of a root of generation 0 is its tag, as in format 1, and
/// that of a later one is `0x00 ‖ generation(4) ‖ tag(1)`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Sources(pub BTreeMap<(Generation, RootTag), RootRow>);

impl Canonical for Sources {
    fn put(&self, w: &mut Writer) {
        w.u32(u32::try_from(self.0.len()).expect("two generations have eight roots"));
        for ((generation, root), row) in &self.0 {
            if generation.0 > 0 {
                w.u8(0).u32(generation.0);
            }
            root.put(w);
            row.put(w);
        }
    }
    fn take(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let row = |r: &mut Reader<'_>| {
            let name = match r.u8("root")? {
                0 => match Canonical::take(r)? {
                    (Generation(0), _) => return Err(DecodeError::Field { field: "generation", reason: "0 is left out" }),
                    name => name,
                },
                tag => (Generation(0), RootTag::take(&mut Reader::new(&[tag]))?),
            };
            Ok((name, RootRow::take(r)?))
        };
        let count = usize::try_from(r.u32("count")?).unwrap_or(usize::MAX);
        let rows = r.list("sources", count, 1, row)?;
        ascending("sources", rows.iter().map(|(name, _)| name))?;
        Ok(Self(rows.into_iter().collect()))
    }
}

impl PackageRow {
    /// `package_hash = SHA-256("DKMS-V1-PACKAGE" ‖ attempt)`. Proofs and complaints do not change it.
    #[must_use]
    pub fn hash(&self) -> [u8; 32] {
        let mut w = Writer::labelled("DKMS-V1-PACKAGE");
        self.attempt.put(&mut w);
        sha256(&[&w.into_bytes()])
    }
}
