//! The runs of an attempt, replayed from the messages that the state keeps.
//!
//! An attempt has one run for each root of each generation, which a message names by `inst`. `dstack_threshold::dkg` computes results and verdicts.

use std::collections::BTreeMap;

use dstack_protocol::ceremony::{Admitted, CeremonyKind, InstHolder, JoinBody, Message, Open, inst, key_hash};
use dstack_protocol::genesis::CaAlgorithm;
use dstack_protocol::state::{AttemptRow, Blob, RootRow, State};
use dstack_protocol::{ClusterId, Generation, NodeIndex, RefusalCode, RootTag, Wire as _};
use dstack_threshold::dkg::{CeremonyError, Progress, PublicSharing, RootRun};

use crate::view::{self, verifies};

/// Sharings by their generation and root.
pub type Roots = BTreeMap<(Generation, RootTag), RootRow>;

/// The key that names a node, or a custodian of this attempt.
fn party_key(state: &State, attempt: &AttemptRow, index: NodeIndex) -> Option<[u8; 32]> {
    if index.is_custodian() {
        return Some(attempt.custodians.as_ref()?.members.get(&index)?.sign_key);
    }
    Admitted::of(&state.admissions.get(&index)?.admit.body).ok().map(|body| body.node_key)
}

/// Verifies the signature of a stored message of `attempt`, or of any message of a custodian.
///
/// # Errors
/// [`RefusalCode::NotAdmitted`], [`RefusalCode::BadMessageSignature`].
pub fn check_signature(state: &State, cluster_id: &ClusterId, attempt: &AttemptRow, message: &Message) -> Result<(), RefusalCode> {
    check_with(view::has_ever_signed, state, cluster_id, attempt, message)
}

/// Verifies the signature of a message that is to join `attempt`. A key that its node has replaced does not count.
pub(crate) fn check_new_signature(
    state: &State,
    cluster_id: &ClusterId,
    attempt: &AttemptRow,
    message: &Message,
) -> Result<(), RefusalCode> {
    check_with(view::has_just_signed, state, cluster_id, attempt, message)
}

fn check_with(
    node_has_signed: fn(&State, NodeIndex, &[u8], &[u8; 64]) -> bool,
    state: &State,
    cluster_id: &ClusterId,
    attempt: &AttemptRow,
    message: &Message,
) -> Result<(), RefusalCode> {
    let (Message { index, sig, .. }, bytes) = (message, message.signed_bytes(cluster_id));
    let key = party_key(state, attempt, *index).ok_or(RefusalCode::NotAdmitted)?;
    let is_signed = if index.is_custodian() { verifies(&key, &bytes, sig) } else { node_has_signed(state, *index, &bytes, sig) };
    if is_signed { Ok(()) } else { Err(RefusalCode::BadMessageSignature) }
}

/// Holders of `root` as its instance names them, once all have joined. Ascending. Custodians do not join; their keys are long-lived.
#[must_use]
pub fn joined_holders(state: &State, attempt: &AttemptRow, root: RootTag) -> Option<Vec<InstHolder>> {
    let holder = |index: &NodeIndex| {
        let ek = if attempt.open.what == CeremonyKind::Backup {
            attempt.custodians.as_ref()?.members.get(index)?.ek
        } else {
            JoinBody::decode(&attempt.joins.get(index)?.body).ok()?.keys.iter().find(|(tag, _)| *tag == root)?.1
        };
        Some(InstHolder { index: *index, key_hash: key_hash(&party_key(state, attempt, *index)?), ek })
    };
    attempt.open.holders.iter().map(holder).collect()
}

/// The roots that `attempt` makes or passes on, ascending.
#[must_use]
pub fn names(attempt: &AttemptRow) -> Vec<(Generation, RootTag)> {
    match attempt.open.what {
        CeremonyKind::Dkg => attempt.open.roots.iter().map(|root| (attempt.open.generation, *root)).collect(),
        CeremonyKind::Reshare | CeremonyKind::Backup | CeremonyKind::Recovery => attempt.sources.0.keys().copied().collect(),
    }
}

/// A copy of the inputs of an attempt's runs, so that the slow replay need not block the state.
#[derive(Debug, Clone)]
pub struct Replay {
    cluster_id: ClusterId,
    ca: CaAlgorithm,
    /// Each run has the attempt's `Open` with its own generation.
    roots: Vec<(Open, RootTag, Vec<InstHolder>, Option<PublicSharing>)>,
    messages: Vec<Message>,
}

impl Replay {
    /// `None` while Joins are missing.
    #[must_use]
    pub fn of(state: &State, cluster_id: &ClusterId, attempt: &AttemptRow) -> Option<Self> {
        let inputs = |(generation, root)| {
            let source = attempt.sources.0.get(&(generation, root)).map(Into::into);
            Some((Open { generation, ..attempt.open.clone() }, root, joined_holders(state, attempt, root)?, source))
        };
        let roots = names(attempt).into_iter().map(inputs).collect::<Option<_>>()?;
        Some(Self { cluster_id: *cluster_id, ca: state.genesis.ca_algorithm, roots, messages: attempt.messages.clone() })
    }

    /// The instance ids of the runs.
    pub fn insts(&self) -> impl Iterator<Item = [u8; 32]> {
        self.roots.iter().map(|(open, root, holders, _)| inst(&self.cluster_id, open, *root, holders))
    }
}

/// The runs of one attempt. Kept between calls, it replays only the messages that are new.
#[derive(Debug, Clone, Default)]
pub struct Runs {
    runs: Vec<(Generation, RootRun)>,
    /// The sharings that the runs pass on. An instance id does not cover them, and a snapshot may bring others.
    sources: Vec<Option<PublicSharing>>,
    applied: Vec<Message>,
}

impl Runs {
    /// Replays `attempt` from its start; `None` while Joins are missing, or if `apply` did not make it. Signatures are not verified.
    #[must_use]
    pub fn of(state: &State, cluster_id: &ClusterId, attempt: &AttemptRow) -> Option<Self> {
        let mut runs = Self::default();
        runs.catch_up(&Replay::of(state, cluster_id, attempt)?)?;
        Some(runs)
    }

    /// Brings the runs to the end of `replay` and returns them. They start over if it does not continue what they have seen.
    pub fn catch_up(&mut self, replay: &Replay) -> Option<&[(Generation, RootRun)]> {
        let Replay { cluster_id, ca, roots, messages } = replay;
        let sources = || roots.iter().map(|(.., source)| source);
        let is_same = replay.insts().eq(self.runs.iter().map(|(_, run)| run.inst())) && sources().eq(&self.sources);
        if !is_same || !messages.starts_with(&self.applied) {
            let runs = roots.iter().map(|(open, root, holders, source)| {
                Some((open.generation, RootRun::new(cluster_id, open, *root, *ca, holders, source.as_ref()).ok()?))
            });
            *self = Self { runs: runs.collect::<Option<_>>()?, sources: sources().cloned().collect(), applied: Vec::new() };
        }
        for message in messages.iter().skip(self.applied.len()) {
            self.apply(message)?.ok()?;
        }
        Some(&self.runs)
    }

    /// The runs, in the order of their generations and roots.
    #[must_use]
    pub fn all(&self) -> &[(Generation, RootRun)] {
        &self.runs
    }

    /// Applies a message whose signature is verified; `None` if its `inst` names no run.
    pub fn apply(&mut self, message: &Message) -> Option<Result<Progress, CeremonyError>> {
        let (_, run) = self.runs.iter_mut().find(|(_, run)| run.inst() == message.inst)?;
        Some(run.apply(message.kind, message.index, &message.body).inspect(|_| self.applied.push(message.clone())))
    }

    /// The resulting sharings; `None` unless every run is complete.
    #[must_use]
    pub fn rows(&self, open: &Open) -> Option<Roots> {
        let row = |(generation, run): &(Generation, RootRun)| {
            let sharing = run.switched().ok()?;
            let row = RootRow {
                epoch: open.new_epoch,
                t: sharing.threshold,
                public_key: Blob(sharing.public_key),
                vks: sharing.verification_keys.into_iter().map(|(index, vk)| (index, Blob(vk))).collect(),
                transcript: sharing.transcript,
                inst: run.inst(),
                attempt: open.attempt,
            };
            Some(((*generation, run.root()), row))
        };
        self.runs.iter().map(row).collect()
    }
}

/// The first run of `root` as far as the log has it; `None` while Joins are missing.
#[must_use]
pub fn run_of(state: &State, cluster_id: &ClusterId, attempt: &AttemptRow, root: RootTag) -> Option<RootRun> {
    Runs::of(state, cluster_id, attempt)?.runs.into_iter().map(|(_, run)| run).find(|run| run.root() == root)
}

/// Verifies every signature of a finished attempt from an untrusted source, replays it, and returns the sharings that it made.
///
/// # Errors
/// As [`check_signature`]; [`RefusalCode::BadTranscript`] if a run is not complete.
pub fn verified_rows(state: &State, cluster_id: &ClusterId, attempt: &AttemptRow) -> Result<Roots, RefusalCode> {
    attempt.joins.values().chain(&attempt.messages).try_for_each(|message| check_signature(state, cluster_id, attempt, message))?;
    let runs = Runs::of(state, cluster_id, attempt).filter(|_| !attempt.ended);
    runs.and_then(|runs| runs.rows(&attempt.open)).ok_or(RefusalCode::BadTranscript)
}
