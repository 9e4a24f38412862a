//! History of signer sets: which nodes could sign heads at each log size, derived from the records of admissions, renewals and
//! retirements.
//!
//! It counts Admit and Vouch messages by the same rules as `apply`. Never: verifies evidence or reads a roster; the nodes that signed a
//! Vouch or a retirement did so.
//! Source: threshold.md §2.6 (`members_version`) and §3 "Admit".

use std::collections::{BTreeMap, BTreeSet};

use dstack_protocol::ceremony::{AdmitBody, Message, MessageKind};
use dstack_protocol::codec::sha256;
use dstack_protocol::genesis::Genesis;
use dstack_protocol::renewal::{GRACE_MS, Renewal};
use dstack_protocol::roster::Retirement;
use dstack_protocol::{ClusterId, NodeIndex, Seat, UnixMillis, Wire};

use crate::error::AuditError;
use crate::signers::SignerSet;

/// An Admit that has too few vouches so far.
#[derive(Debug, Clone)]
struct Pending {
    seat: Seat,
    node_key: [u8; 32],
    host: [u8; 32],
    vouched: BTreeSet<NodeIndex>,
}

/// Identifies the first signers of a lineage by their node keys, ascending by index. All later signer sets follow from them.
#[must_use]
pub fn founders_hash<'a>(keys: impl IntoIterator<Item = &'a [u8; 32]>) -> [u8; 32] {
    sha256(&[b"DKMS-V1-FOUNDERS", &keys.into_iter().flatten().copied().collect::<Vec<u8>>()])
}

/// The signer sets of a log, by `members_version`.
#[derive(Debug, Clone)]
pub struct SignerHistory {
    cluster_id: ClusterId,
    seats: u16,
    faulty: u16,
    /// Keyed by the hash of the Admit, because a seat can have several pending ones.
    pending: BTreeMap<[u8; 32], Pending>,
    admitted: BTreeMap<Seat, (NodeIndex, [u8; 32])>,
    /// The keys that recent renewals have replaced, with the log time of that.
    replaced: Vec<(UnixMillis, NodeIndex, [u8; 32])>,
    /// Host identity of the node that each seat admitted last.
    hosts: BTreeMap<Seat, [u8; 32]>,
    /// Signer sets by `members_version`, each with the log size from which it is in force.
    versions: Vec<(u64, SignerSet)>,
    /// Number of indices that earlier lineages used.
    indices_used: u16,
    next_index: u16,
    founders: Option<[u8; 32]>,
}

impl SignerHistory {
    /// The empty history, before the first admission.
    #[must_use]
    pub fn new(genesis: &Genesis) -> Self {
        Self::of_lineage(genesis, 0)
    }

    /// The empty history of a lineage whose indices begin after `indices_used`.
    #[must_use]
    pub fn of_lineage(genesis: &Genesis, indices_used: u16) -> Self {
        Self {
            cluster_id: genesis.cluster_id(),
            seats: genesis.n,
            faulty: genesis.f,
            pending: BTreeMap::new(),
            admitted: BTreeMap::new(),
            replaced: Vec::new(),
            hosts: BTreeMap::new(),
            versions: Vec::new(),
            indices_used,
            next_index: indices_used.saturating_add(genesis.n).saturating_add(1),
            founders: None,
        }
    }

    /// The signer set in force; `None` until all seats of the genesis document are admitted.
    #[must_use]
    pub fn current(&self) -> Option<&SignerSet> {
        self.versions.last().map(|(_, signers)| signers)
    }

    /// [`founders_hash`] of the first signer set, once it exists.
    #[must_use]
    pub fn founders(&self) -> Option<[u8; 32]> {
        self.founders
    }

    /// The signer set of `members_version`; `None` if that version was not in force at `size`.
    #[must_use]
    pub fn at(&self, members_version: u64, size: u64) -> Option<&SignerSet> {
        let at = usize::try_from(members_version).ok()?;
        let (since, signers) = self.versions.get(at)?;
        let until = self.versions.get(at + 1).map_or(u64::MAX, |(next, _)| *next);
        (*since <= size && size < until).then_some(signers)
    }

    /// Verifies a signature of the node `index` under the signer set in force. Before that set exists, the keys of all Admits for the seat with
    /// this number are tried.
    ///
    /// # Errors
    /// [`AuditError::UnknownSigner`] or [`AuditError::BadSignature`].
    pub fn verify(&self, index: NodeIndex, message: &[u8], signature: &[u8; 64]) -> Result<(), AuditError> {
        if let Some(signers) = self.current() {
            return signers.verify(index, message, signature);
        }
        let mut last = AuditError::UnknownSigner { index, members_version: 0 };
        for key in self.genesis_keys(Seat(index.0.saturating_sub(self.indices_used))) {
            match SignerSet::new(0, 0, [(index, key)])?.verify(index, message, signature) {
                Ok(()) => return Ok(()),
                Err(error) => last = error,
            }
        }
        Err(last)
    }

    /// As [`Self::verify`], for a command that may have been under way during a renewal.
    ///
    /// # Errors
    /// As [`Self::verify`].
    pub fn verify_with_grace(
        &self,
        log_time: UnixMillis,
        index: NodeIndex,
        message: &[u8],
        signature: &[u8; 64],
    ) -> Result<(), AuditError> {
        self.verify(index, message, signature).or_else(|error| {
            let mut keys = self.replaced.iter().filter(|(at, of, _)| *of == index && log_time.since(*at) <= GRACE_MS);
            let has_signed = |key| SignerSet::new(0, 0, [(index, key)]).and_then(|set| set.verify(index, message, signature)).is_ok();
            if keys.any(|(_, _, key)| has_signed(*key)) { Ok(()) } else { Err(error) }
        })
    }

    /// Applies the body of the renewal record at `pos`.
    ///
    /// # Errors
    /// [`AuditError::LogRule`] or [`AuditError::Undecodable`] for this record, or an error of [`SignerSet::renewed`].
    pub fn renewal(&mut self, pos: u64, log_time: UnixMillis, body: &[u8]) -> Result<(), AuditError> {
        let renewal = Renewal::decode(body).map_err(|source| AuditError::Undecodable { pos, source })?;
        let signers = self.current().ok_or(AuditError::LogRule { pos, rule: "a renewal follows the first admissions" })?;
        signers.renewed(&self.cluster_id, self.faulty, &renewal)?;

        self.replaced.retain(|(at, ..)| log_time.since(*at) <= GRACE_MS);
        for (index, key) in self.admitted.values_mut() {
            if let Some(next) = renewal.keys.get(index) {
                self.replaced.push((log_time, *index, std::mem::replace(key, *next)));
            }
        }
        self.pending.values_mut().for_each(|pending| pending.vouched.clear());
        self.begin_version(pos)
    }

    /// Applies the body of the admission record at `pos`.
    ///
    /// # Errors
    /// [`AuditError::LogRule`] or [`AuditError::Undecodable`] for this record; [`AuditError::UnknownSigner`] or [`AuditError::BadSignature`].
    pub fn admission(&mut self, pos: u64, body: &[u8]) -> Result<(), AuditError> {
        let undecodable = |source| AuditError::Undecodable { pos, source };
        let rule = |rule| AuditError::LogRule { pos, rule };
        let message = Message::decode(body).map_err(undecodable)?;
        let signed = message.signed_bytes(&self.cluster_id);
        if message.inst != [0; 32] {
            return Err(rule("an admission belongs to no ceremony"));
        }
        match message.kind {
            MessageKind::Admit => {
                let admit = AdmitBody::decode(&message.body).map_err(undecodable)?;
                if message.index.0 != 0 || admit.seat.0 == 0 || (self.versions.is_empty() && admit.seat.0 > self.seats) {
                    return Err(rule("an Admit has index 0 and one of the cluster's seats"));
                }
                // threshold.md §3: an Admit is signed with the node key that it contains.
                let own = NodeIndex(admit.seat.0);
                SignerSet::new(0, 0, [(own, admit.node_key)])?.verify(own, &signed, &message.sig)?;
                if self.admitted.keys().any(|seat| *seat != admit.seat && self.hosts.get(seat) == Some(&admit.host)) {
                    return Err(rule("one host fills one seat"));
                }
                let pending = Pending { seat: admit.seat, node_key: admit.node_key, host: admit.host, vouched: BTreeSet::new() };
                self.pending.insert(AdmitBody::digest(&message.body), pending);
                Ok(())
            }
            MessageKind::Vouch => {
                self.verify(message.index, &signed, &message.sig)?;
                let need = self.current().map_or(usize::from(self.seats), SignerSet::quorum);
                let in_force: Option<BTreeSet<NodeIndex>> = self.current().map(|signers| signers.indices().collect());
                let admit_hash: [u8; 32] = message.body.as_slice().try_into().map_err(|_| rule("a Vouch names the hash of an Admit"))?;
                let seat =
                    self.pending.get(&admit_hash).map(|pending| pending.seat).ok_or_else(|| rule("a Vouch names an Admit that waits"))?;
                // Of several vouches by one signer for one seat only the last counts.
                for other in self.pending.values_mut().filter(|pending| pending.seat == seat) {
                    other.vouched.remove(&message.index);
                }
                let Some(pending) = self.pending.get_mut(&admit_hash) else { return Ok(()) };
                pending.vouched.insert(message.index);
                // Vouches of nodes that are no longer signers do not count.
                let counted =
                    pending.vouched.iter().filter(|index| in_force.as_ref().is_none_or(|signers| signers.contains(index))).count();
                let (key, host) = (pending.node_key, pending.host);
                if counted < need { Ok(()) } else { self.admit(pos, seat, key, host) }
            }
            _ => Err(rule("an admission record holds an Admit or a Vouch")),
        }
    }

    /// Puts a seat's new key in force. The first indices follow the order of the seats, later ones that of the admissions.
    fn admit(&mut self, pos: u64, seat: Seat, key: [u8; 32], host: [u8; 32]) -> Result<(), AuditError> {
        self.pending.retain(|_, pending| pending.seat != seat && pending.host != host);
        self.hosts.insert(seat, host);
        let formed = !self.versions.is_empty();
        let index = if formed {
            let index = NodeIndex(self.next_index);
            self.next_index = self.next_index.saturating_add(1);
            index
        } else {
            NodeIndex(self.indices_used.saturating_add(seat.0))
        };
        self.admitted.insert(seat, (index, key));
        if formed || self.admitted.len() == usize::from(self.seats) { self.begin_version(pos) } else { Ok(()) }
    }

    /// Applies the body of the retirement record at `pos`.
    ///
    /// # Errors
    /// [`AuditError::LogRule`] or [`AuditError::Undecodable`] for this record, or an error of [`SignerSet::verify_retirement`].
    pub fn retirement(&mut self, pos: u64, body: &[u8]) -> Result<(), AuditError> {
        let retirement = Retirement::decode(body).map_err(|source| AuditError::Undecodable { pos, source })?;
        let signers = self.current().filter(|_| self.admitted.contains_key(&retirement.seat));
        signers
            .ok_or(AuditError::LogRule { pos, rule: "a retirement names a filled seat" })?
            .verify_retirement(&self.cluster_id, &retirement)?;
        self.admitted.remove(&retirement.seat);
        self.pending.retain(|_, pending| pending.seat != retirement.seat);
        self.begin_version(pos)
    }

    /// Makes the admitted nodes the signers after the record at `pos`.
    fn begin_version(&mut self, pos: u64) -> Result<(), AuditError> {
        let signers = SignerSet::new(self.versions.len() as u64, self.faulty, self.admitted.values().copied())?;
        self.versions.push((pos.saturating_add(1), signers));
        self.founders.get_or_insert_with(|| founders_hash(self.admitted.values().map(|(_, key)| key)));
        Ok(())
    }

    /// Number of clock readings that a beacon needs: a majority of the signers.
    #[must_use]
    pub fn clocks_needed(&self) -> usize {
        self.current().map_or(usize::from(self.seats), |signers| signers.indices().count()) / 2 + 1
    }

    /// Keys of all Admits for a seat, used during genesis.
    fn genesis_keys(&self, seat: Seat) -> Vec<[u8; 32]> {
        let waiting = self.pending.values().filter(|pending| pending.seat == seat).map(|pending| pending.node_key);
        self.admitted.get(&seat).map(|(_, key)| *key).into_iter().chain(waiting).collect()
    }
}
