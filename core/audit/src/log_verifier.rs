//! Offline verification of a whole audit log.
//!
//! It checks every record, every available body and every cosigned tree head in one pass, and keeps only the frontier, recent beacons and
//! recent intents. Never: repeats a decision on policy or evidence. Source: threshold.md §2.6.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use dstack_protocol::genesis::Genesis;
use dstack_protocol::intent_batch::BatchSignature;
use dstack_protocol::limits::{BEACON_FRESH_MS_MAX, INTENT_ROW_MS_MAX};
use dstack_protocol::log::{BeaconBody, CosignedTreeHead, Head, Record, RecordKind, body_hash};
use dstack_protocol::release::{Intent, Mode};
use dstack_protocol::state::State;
use dstack_protocol::{ClusterId, Epoch, NodeIndex, UnixMillis, Wire};

use crate::error::AuditError;
use crate::fork::Fork;
use crate::frontier::Frontier;
use crate::signer_history::SignerHistory;
use crate::signers::{CertifiedHead, SignerSet};
use crate::tree::{Hash, leaf_hash};

/// Summary of a verified log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogReport {
    /// Number of leaves.
    pub size: u64,
    pub log_root: Hash,
    /// Log time after the last record.
    pub log_time: UnixMillis,
    /// Epoch after the last record.
    pub epoch: Epoch,
    /// Version of the signer list in force; `None` before genesis is complete.
    pub members_version: Option<u64>,
    /// Numbers of applied and of refused records, by the name of their kind.
    pub kinds: BTreeMap<&'static str, (u64, u64)>,
    /// Numbers of applied and of refused intents, by the name of their mode. Intents without a body are not counted.
    pub intents: BTreeMap<&'static str, (u64, u64)>,
    /// Number of applied intents in legacy and env-key mode, by the node that signed as their combiner.
    pub combined: BTreeMap<NodeIndex, u64>,
    /// Number of records whose body was unavailable and therefore not verified.
    pub bodies_missing: u64,
    /// Number of verified cosigned tree heads.
    pub certificates: u64,
    /// Size of the largest verified cosigned tree head. No minority can have altered the records below it; later ones are unauthenticated.
    pub certified_size: u64,
}

/// Checks a log record by record.
#[derive(Debug, Clone)]
pub struct LogVerifier {
    cluster_id: ClusterId,
    heads: BTreeMap<u64, Vec<CosignedTreeHead>>,
    frontier: Frontier,
    /// Position of the record that begins a recovered lineage.
    recovered_at: Option<u64>,
    log_time: UnixMillis,
    epoch: Epoch,
    history: Option<SignerHistory>,
    beacons: VecDeque<Beacon>,
    intents: BTreeMap<[u8; 32], UnixMillis>,
    intents_by_time: VecDeque<(UnixMillis, [u8; 32])>,
    kinds: BTreeMap<&'static str, (u64, u64)>,
    modes: BTreeMap<&'static str, (u64, u64)>,
    batch: Batch,
    combined: BTreeMap<NodeIndex, u64>,
    bodies_missing: u64,
    admissions_missing: bool,
    heads_verified: u64,
    /// The largest head that was verified.
    certified: Option<CertifiedHead>,
}

/// The batch signature that covers the following intents in legacy and env-key mode.
#[derive(Debug, Clone)]
enum Batch {
    Unsigned,
    /// There is a signature record, but its body was compacted.
    Compacted,
    SignedBy(NodeIndex, BTreeSet<[u8; 32]>),
}

#[derive(Debug, Clone, Copy)]
struct Beacon {
    pos: u64,
    value: Hash,
    log_time: UnixMillis,
}

/// Verifies the log of one node: `(record, body)` in order, with its cosigned tree heads. Compacted bodies may be missing, except for the
/// genesis document.
///
/// # Errors
/// The first rule that the log breaks; [`AuditError::Fork`] carries both sides.
pub fn verify_log<R: AsRef<[u8]>, B: AsRef<[u8]>>(
    cluster_id: ClusterId,
    heads: impl IntoIterator<Item = CosignedTreeHead>,
    records: impl IntoIterator<Item = (R, Option<B>)>,
) -> Result<LogReport, AuditError> {
    let mut verifier = LogVerifier::new(cluster_id, heads);
    for (record, body) in records {
        verifier.push(record.as_ref(), body.as_ref().map(AsRef::as_ref))?;
    }
    verifier.finish()
}

impl LogVerifier {
    #[must_use]
    pub fn new(cluster_id: ClusterId, heads: impl IntoIterator<Item = CosignedTreeHead>) -> Self {
        let mut by_size: BTreeMap<u64, Vec<CosignedTreeHead>> = BTreeMap::new();
        for cosigned in heads {
            by_size.entry(cosigned.head.size).or_default().push(cosigned);
        }
        Self {
            cluster_id,
            heads: by_size,
            frontier: Frontier::new(),
            recovered_at: None,
            log_time: UnixMillis(0),
            epoch: Epoch(0),
            history: None,
            beacons: VecDeque::new(),
            intents: BTreeMap::new(),
            intents_by_time: VecDeque::new(),
            kinds: BTreeMap::new(),
            modes: BTreeMap::new(),
            batch: Batch::Unsigned,
            combined: BTreeMap::new(),
            bodies_missing: 0,
            admissions_missing: false,
            heads_verified: 0,
            certified: None,
        }
    }

    /// A verifier for the log of a recovered lineage. It begins at the size of `base`, the state that the operators signed for.
    ///
    /// # Errors
    /// As [`Frontier::from_parts`].
    pub fn after_recovery(base: &State, heads: impl IntoIterator<Item = CosignedTreeHead>) -> Result<Self, AuditError> {
        Ok(Self {
            frontier: Frontier::from_parts(base.size, base.peaks.clone())?,
            recovered_at: Some(base.size),
            log_time: base.log_time,
            epoch: base.epoch,
            history: Some(SignerHistory::of_lineage(&base.genesis, base.indices_used())),
            ..Self::new(base.genesis.cluster_id(), heads)
        })
    }

    /// Adds a cosigned tree head, which is verified when the log reaches its size. It must be added before that record is pushed.
    pub fn add_head(&mut self, cosigned: CosignedTreeHead) {
        self.heads.entry(cosigned.head.size).or_default().push(cosigned);
    }

    /// Position of the next record.
    #[must_use]
    pub fn size(&self) -> u64 {
        self.frontier.size()
    }

    /// The largest cosigned tree head that was verified so far.
    #[must_use]
    pub fn certified(&self) -> Option<&CertifiedHead> {
        self.certified.as_ref()
    }

    /// Log time after the last record.
    #[must_use]
    pub fn log_time(&self) -> UnixMillis {
        self.log_time
    }

    /// [`crate::founders_hash`] of the first signers. Anybody can write a log that is valid under signers of their own, so the caller must
    /// compare it with a value from another source.
    #[must_use]
    pub fn founders(&self) -> Option<[u8; 32]> {
        self.history.as_ref().and_then(SignerHistory::founders)
    }

    /// Whether the node with this index, among the signers after the last record, has signed `message`.
    #[must_use]
    pub fn has_signed(&self, index: NodeIndex, message: &[u8], signature: &[u8; 64]) -> bool {
        self.history.as_ref().is_some_and(|history| history.verify_with_grace(self.log_time, index, message, signature).is_ok())
    }

    /// Verifies the next record, and its body if available.
    ///
    /// # Errors
    /// The rule that the record breaks. The verifier must not be used afterwards.
    pub fn push(&mut self, record_bytes: &[u8], body: Option<&[u8]>) -> Result<(), AuditError> {
        let pos = self.frontier.size();
        let rule = |rule| AuditError::LogRule { pos, rule };
        let record = Record::decode(record_bytes).map_err(|source| AuditError::Undecodable { pos, source })?;
        if record.pos != pos {
            return Err(rule("positions count up from 0 without a gap"));
        }
        let applied = record.outcome == 0;
        // A node that gets no answer proposes the genesis again, and the log records the refusal.
        let is_genesis = record.kind == RecordKind::Genesis && (applied || pos == 0);
        if is_genesis != (pos == 0) {
            return Err(rule("the genesis document is record 0 and no other"));
        }
        if body.is_some_and(|body| body_hash(record.kind, body) != record.body_hash) {
            return Err(rule("the body is not the one that was recorded"));
        }
        if (record.kind == RecordKind::Recover && applied) != (self.recovered_at == Some(pos)) {
            return Err(rule("a recovery is the first record of its lineage and no other"));
        }
        let log_time = match (record.kind, body) {
            (RecordKind::Beacon, Some(body)) if applied => self.beacon_time(pos, body)?,
            (RecordKind::Beacon, None) if applied => self.log_time.max(record.log_time),
            _ => self.log_time,
        };
        if record.log_time != log_time {
            return Err(rule("log time moves by beacons only, to the least of their readings, and never back"));
        }
        if record.epoch != self.epoch && !(applied && matches!(record.kind, RecordKind::Ceremony | RecordKind::Governance)) {
            return Err(rule("the epoch changes by ceremonies and new generations only"));
        }
        self.log_time = log_time;
        self.epoch = record.epoch;
        if record.kind != RecordKind::Intent {
            self.batch = Batch::Unsigned;
        }
        match (record.kind, body) {
            (RecordKind::Genesis, body) if is_genesis => self.genesis(pos, applied, body)?,
            (RecordKind::Admission, Some(body)) if applied => self.history(pos)?.admission(pos, body)?,
            (RecordKind::Retirement, Some(body)) if applied => self.history(pos)?.retirement(pos, body)?,
            (RecordKind::Renewal, Some(body)) if applied => self.history(pos)?.renewal(pos, log_time, body)?,
            (RecordKind::Admission | RecordKind::Retirement | RecordKind::Renewal, None) => self.admissions_missing |= applied,
            (RecordKind::Intent, Some(body)) if applied => self.intent(pos, body)?,
            (RecordKind::Intent, Some(body)) => self.refused_intent(body),
            (RecordKind::Coordinator, body) => self.coordinator(pos, body)?,
            _ => {}
        }
        self.bodies_missing += u64::from(body.is_none());
        count(&mut self.kinds, record.kind.name(), applied);

        self.frontier.append(leaf_hash(record_bytes))?;
        if record.kind == RecordKind::Beacon && applied {
            self.beacons.push_back(Beacon { pos, value: self.frontier.root(), log_time });
        }
        self.prune();
        self.verify_heads()
    }

    /// Completes the verification.
    ///
    /// # Errors
    /// [`AuditError::LogTooShort`] if a cosigned tree head covers more leaves; [`AuditError::LogRule`] for an empty log.
    pub fn finish(self) -> Result<LogReport, AuditError> {
        let have = self.frontier.size();
        if let Some(need) = self.heads.last_key_value().map(|(size, _)| *size) {
            // The only unchecked head that can remain within the log has size 0, for which no signer set exists.
            let no_signers = AuditError::UnknownMembers { members_version: 0, size: need };
            return Err(if need > have { AuditError::LogTooShort { need, have } } else { no_signers });
        }
        let Some(history) = self.history else {
            return Err(AuditError::LogRule { pos: 0, rule: "a log begins with its genesis document" });
        };
        Ok(LogReport {
            size: have,
            log_root: self.frontier.root(),
            log_time: self.log_time,
            epoch: self.epoch,
            members_version: history.current().map(SignerSet::members_version),
            kinds: self.kinds,
            intents: self.modes,
            combined: self.combined,
            bodies_missing: self.bodies_missing,
            certificates: self.heads_verified,
            certified_size: self.certified.map_or(0, |certified| certified.head().size),
        })
    }

    fn history(&mut self, pos: u64) -> Result<&mut SignerHistory, AuditError> {
        let missing = AuditError::LogRule { pos, rule: "a log begins with its genesis document" };
        self.history.as_mut().ok_or(missing)
    }

    fn genesis(&mut self, pos: u64, applied: bool, body: Option<&[u8]>) -> Result<(), AuditError> {
        let rule = |rule| AuditError::LogRule { pos, rule };
        if !applied {
            return Err(rule("the genesis document is applied"));
        }
        let body = body.ok_or_else(|| rule("the genesis document is at hand"))?;
        let genesis = Genesis::decode(body).map_err(|source| AuditError::Undecodable { pos, source })?;
        if genesis.cluster_id() != self.cluster_id {
            return Err(rule("the genesis document is that of this cluster"));
        }
        self.history = Some(SignerHistory::new(&genesis));
        Ok(())
    }

    /// threshold.md §2.6: at least `t` readings, all naming the latest beacon; log time is the least of them, and never goes back.
    fn beacon_time(&mut self, pos: u64, body: &[u8]) -> Result<UnixMillis, AuditError> {
        let rule = |rule| AuditError::LogRule { pos, rule };
        let beacon = BeaconBody::decode(body).map_err(|source| AuditError::Undecodable { pos, source })?;
        if beacon.cluster_id != self.cluster_id {
            return Err(rule("clock readings are of this cluster"));
        }
        let latest = self.beacons.back().map_or((0, self.cluster_id.0), |latest| (latest.pos, latest.value));
        let Some(history) = &self.history else {
            return Err(rule("a log begins with its genesis document"));
        };
        if beacon.readings.len() < history.clocks_needed() && !self.admissions_missing {
            return Err(rule("a beacon has readings of at least t voters"));
        }
        for reading in &beacon.readings {
            if (reading.prev_beacon_pos, reading.prev_beacon) != latest {
                return Err(rule("clock readings name the latest beacon"));
            }
            if !self.admissions_missing {
                history.verify(reading.index, &reading.signed_bytes(&self.cluster_id), &reading.sig)?;
            }
        }
        let least = beacon.readings.iter().map(|reading| reading.unix_ms).min();
        Ok(self.log_time.max(least.unwrap_or_default()))
    }

    /// threshold.md §2.2: an applied intent names a beacon of at most 120 s, and none is recorded twice.
    fn intent(&mut self, pos: u64, body: &[u8]) -> Result<(), AuditError> {
        let rule = |rule| AuditError::LogRule { pos, rule };
        let intent = Intent::decode(body).map_err(|source| AuditError::Undecodable { pos, source })?;
        count(&mut self.modes, intent.mode.name(), true);
        let beacon = self.beacons.iter().rev().find(|beacon| beacon.pos == intent.beacon_pos);
        let beacon = beacon.ok_or_else(|| rule("an applied intent names a recent beacon"))?;
        if self.log_time.since(beacon.log_time) > BEACON_FRESH_MS_MAX {
            return Err(rule("an applied intent names a beacon of at most 120 s of log time"));
        }
        let id = intent.id();
        self.check_batch_covers(pos, &intent, &id)?;
        if self.intents.insert(id, self.log_time).is_some() {
            return Err(rule("an intent is recorded once"));
        }
        self.intents_by_time.push_back((self.log_time, id));
        Ok(())
    }

    /// ADR 0032: the coordinator signs the intents in legacy and env-key mode that follow in the same entry.
    fn coordinator(&mut self, pos: u64, body: Option<&[u8]>) -> Result<(), AuditError> {
        let Some(body) = body else {
            self.batch = Batch::Compacted;
            return Ok(());
        };
        let batch = BatchSignature::decode(body).map_err(|source| AuditError::Undecodable { pos, source })?;
        if !self.admissions_missing {
            let (signed, log_time) = (batch.signed_bytes(&self.cluster_id), self.log_time);
            self.history(pos)?.verify_with_grace(log_time, batch.coordinator, &signed, &batch.sig)?;
        }
        self.batch = Batch::SignedBy(batch.coordinator, batch.named.into_iter().map(|named| named.intent_id).collect());
        Ok(())
    }

    fn check_batch_covers(&mut self, pos: u64, intent: &Intent, id: &[u8; 32]) -> Result<(), AuditError> {
        let is_covered = match &self.batch {
            _ if intent.mode == Mode::Client => return Ok(()),
            Batch::Unsigned => false,
            Batch::Compacted => true,
            Batch::SignedBy(index, ids) => *index == intent.coordinator && ids.contains(id),
        };
        if !is_covered {
            return Err(AuditError::LogRule {
                pos,
                rule: "an applied intent of legacy and env-key mode stands behind its coordinator's signature",
            });
        }
        *self.combined.entry(intent.coordinator).or_default() += 1;
        Ok(())
    }

    /// Counts a refused intent if it decodes. No rule applies to its body.
    fn refused_intent(&mut self, body: &[u8]) {
        if let Ok(intent) = Intent::decode(body) {
            count(&mut self.modes, intent.mode.name(), false);
        }
    }

    /// Drops beacons that no intent may name any more, except the latest, and intents whose copy would be refused for its beacon.
    fn prune(&mut self) {
        while self.beacons.len() > 1 && self.beacons.front().is_some_and(|old| self.log_time.since(old.log_time) > BEACON_FRESH_MS_MAX) {
            self.beacons.pop_front();
        }
        while let Some((_, id)) = self.intents_by_time.pop_front_if(|(at, _)| self.log_time.since(*at) > INTENT_ROW_MS_MAX) {
            self.intents.remove(&id);
        }
    }

    /// Verifies the cosigned tree heads of the size just reached.
    fn verify_heads(&mut self) -> Result<(), AuditError> {
        let size = self.frontier.size();
        let Some(heads) = self.heads.remove(&size) else {
            return Ok(());
        };
        let log_root = self.frontier.root();
        let mut first: Option<CertifiedHead> = None;
        for cosigned in heads {
            let version = cosigned.head.members_version;
            let signers = self.history.as_ref().and_then(|history| history.at(version, size));
            // The signers are unknown if the body of an admission is missing. Such a head is skipped and not counted.
            let Some(signers) = signers else {
                if self.admissions_missing {
                    continue;
                }
                return Err(AuditError::UnknownMembers { members_version: version, size });
            };
            let certified = signers.certify(&self.cluster_id, &cosigned)?;
            let own = Head { log_root, ..cosigned.head };
            let fork = first.as_ref().and_then(|first| Fork::between(first, &certified));
            if let Some(fork) = fork.or_else(|| Fork::with_own_log(&own, &[], &certified)) {
                return Err(AuditError::Fork(Box::new(fork)));
            }
            first = Some(certified.clone());
            self.heads_verified += 1;
            self.certified = Some(certified);
        }
        Ok(())
    }
}

fn count(table: &mut BTreeMap<&'static str, (u64, u64)>, name: &'static str, applied: bool) {
    let (yes, no) = table.entry(name).or_default();
    *(if applied { yes } else { no }) += 1;
}
