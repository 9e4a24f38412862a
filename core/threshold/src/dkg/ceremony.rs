//! Public state machine of one run of a ceremony.
//!
//! The same messages in the same order give the same state, so every node can rebuild it from the log.
//!
//! Owns: the order of messages, verdicts, the validity of `Switched`.
//! Never: reads a clock.
//! Source: threshold.md §3 steps 1 to 5, §4.

use std::collections::BTreeMap;

use dstack_protocol::ceremony::{ComplainBody, MessageKind};
use dstack_protocol::limits::CEREMONY_ROUND_MS_MAX;
use dstack_protocol::{DecodeError, NodeIndex, UnixMillis, Wire as _};

use crate::dkg::complaint::{Verdict, resolve_complaint};
use crate::dkg::deal::{CheckedDeal, DealFault, check_deal, check_public};
use crate::dkg::encryption::SubshareFault;
use crate::dkg::instance::Instance;
use crate::dkg::sharing::{ReadyFault, Sharing};
use crate::group::Group;

/// The reason why a message has no effect. None of these proves misbehaviour.
#[non_exhaustive]
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CeremonyError {
    /// The author is not a dealer or holder of this run.
    #[error("node {0} takes no part")]
    NotAMember(NodeIndex),
    /// The run is not at the stage of that message.
    #[error("{kind:?} has no place while {stage:?}")]
    WrongStage { kind: MessageKind, stage: Stage },
    /// The node has sent that message already; the first one counts.
    #[error("node {index} has sent its {kind:?} already")]
    Repeated { index: NodeIndex, kind: MessageKind },
    /// The run is not complete: some holders have not posted Ready.
    #[error("not complete, waiting for {0:?}")]
    Incomplete(Vec<NodeIndex>),
    /// The run has ended without a result.
    #[error("ended: {0:?}")]
    Ended(End),
}

/// The stage of a run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Stage {
    AwaitingCommits,
    AwaitingDeals,
    /// A complaint may come in place of a Ready.
    AwaitingReady,
    /// `Switched` is valid.
    Complete,
    /// The attempt must be aborted.
    Ended(End),
}

/// The reason why a run ended without a result.
#[non_exhaustive]
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum End {
    /// A node signed something that is provably wrong.
    Convicted { culprit: NodeIndex, guilt: Misbehaviour },
    /// A holder lost its share after Ready. This is not misbehaviour.
    ShareLost(NodeIndex),
    /// Two holders report different transcripts of their pairwise setup (threshold.md §5.1). The log does not show which is faulty.
    SetupDiffers(NodeIndex, NodeIndex),
    /// The sum is the identity: probability 2⁻²⁵² in an honest run.
    Degenerate,
}

/// A provable violation of the protocol.
#[non_exhaustive]
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Misbehaviour {
    /// A signed body that does not decode.
    Malformed(DecodeError),
    Deal(DealFault),
    /// A wrong sub-share, opened by its recipient.
    Subshare {
        recipient: NodeIndex,
        fault: SubshareFault,
    },
    /// A complaint with an invalid proof or about a valid sub-share.
    FalseComplaint {
        /// The dealer that was accused.
        dealer: NodeIndex,
    },
    /// A Ready that contradicts the log.
    Ready(ReadyFault),
}

/// The effect of an accepted message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Progress {
    /// The stage is unchanged.
    Accepted,
    /// The run moved to this stage, whose round starts now.
    Moved(Stage),
}

/// Deals with a valid public part, by dealer.
type Deals<G> = BTreeMap<NodeIndex, CheckedDeal<G>>;

/// State of one root's run.
#[derive(Debug, Clone)]
pub struct Ceremony<G: Group> {
    instance: Instance<G>,
    commits: BTreeMap<NodeIndex, [u8; 32]>,
    deals: Deals<G>,
    /// The holders that are Ready, each with its digest of the pairwise setup (zero if the root has none).
    ready: BTreeMap<NodeIndex, [u8; 32]>,
    sharing: Option<Sharing<G>>,
    end: Option<End>,
}

impl<G: Group> Ceremony<G> {
    #[must_use]
    pub fn new(instance: Instance<G>) -> Self {
        Self { instance, commits: BTreeMap::new(), deals: BTreeMap::new(), ready: BTreeMap::new(), sharing: None, end: None }
    }

    #[must_use]
    pub fn instance(&self) -> &Instance<G> {
        &self.instance
    }

    #[must_use]
    pub fn stage(&self) -> Stage {
        let members = self.instance.members_count();
        if let Some(end) = &self.end {
            Stage::Ended(end.clone())
        } else if self.commits.len() < members && self.instance.source().is_none() {
            Stage::AwaitingCommits
        } else if self.deals.len() < self.instance.deals_needed() {
            Stage::AwaitingDeals
        } else if self.ready.len() < members && !self.instance.is_backup() {
            Stage::AwaitingReady
        } else {
            Stage::Complete
        }
    }

    /// Members whose message the stage waits for, ascending.
    #[must_use]
    pub fn missing(&self) -> Vec<NodeIndex> {
        let waits = |i: &NodeIndex| match self.stage() {
            Stage::AwaitingCommits => !self.commits.contains_key(i),
            Stage::AwaitingDeals => !self.deals.contains_key(i),
            Stage::AwaitingReady => !self.ready.contains_key(i),
            Stage::Complete | Stage::Ended(_) => false,
        };
        let parties = if self.stage() == Stage::AwaitingDeals { self.instance.dealers() } else { self.instance.members().collect() };
        parties.into_iter().filter(waits).collect()
    }

    /// Members whose message is still missing 60 s of log time after the round started. A timeout does not prove misbehaviour.
    #[must_use]
    pub fn overdue(&self, round_started: UnixMillis, log_time: UnixMillis) -> Vec<NodeIndex> {
        if log_time.since(round_started) > CEREMONY_ROUND_MS_MAX { self.missing() } else { Vec::new() }
    }

    /// Applies a message of this run whose signature the caller has verified: kinds Commit, Deal, Ready, Complain and Unready.
    ///
    /// # Errors
    /// [`CeremonyError`]: the message has no effect. A message that convicts its author is an effect, not an error.
    pub fn apply(&mut self, kind: MessageKind, from: NodeIndex, body: &[u8]) -> Result<Progress, CeremonyError> {
        let takes_part = if kind == MessageKind::Deal { self.instance.dealers().contains(&from) } else { self.instance.is_member(from) };
        if !takes_part {
            return Err(CeremonyError::NotAMember(from));
        }
        let before = self.stage();
        let repeated = CeremonyError::Repeated { index: from, kind };
        let outcome = match (kind, &before) {
            (MessageKind::Commit, Stage::AwaitingCommits) => {
                if self.commits.contains_key(&from) {
                    return Err(repeated);
                }
                self.commit(from, body)
            }
            (MessageKind::Deal, Stage::AwaitingDeals) => {
                if self.deals.contains_key(&from) {
                    return Err(repeated);
                }
                self.deal(from, body)
            }
            (MessageKind::Ready, Stage::AwaitingReady) => {
                if self.ready.contains_key(&from) {
                    return Err(repeated);
                }
                self.ready(from, body)
            }
            (MessageKind::Complain, Stage::AwaitingReady) => self.complaint(from, body),
            (MessageKind::Complain, Stage::Complete) if self.instance.is_backup() => self.complaint(from, body),
            (MessageKind::Unready, Stage::AwaitingReady | Stage::Complete) if self.ready.contains_key(&from) => Err(End::ShareLost(from)),
            _ => return Err(CeremonyError::WrongStage { kind, stage: before }),
        };
        if let Err(end) = outcome {
            self.end = Some(end);
        }
        let after = self.stage();
        Ok(if after == before { Progress::Accepted } else { Progress::Moved(after) })
    }

    fn commit(&mut self, from: NodeIndex, body: &[u8]) -> Result<(), End> {
        let Ok(hash) = <[u8; 32]>::try_from(body) else {
            let error = DecodeError::Field { field: "h_i", reason: "32 bytes" };
            return Err(End::Convicted { culprit: from, guilt: Misbehaviour::Malformed(error) });
        };
        self.commits.insert(from, hash);
        Ok(())
    }

    fn deal(&mut self, from: NodeIndex, body: &[u8]) -> Result<(), End> {
        let convicted = |fault| End::Convicted { culprit: from, guilt: Misbehaviour::Deal(fault) };
        let deal = match self.commits.get(&from) {
            Some(commit) => check_deal(&self.instance, from, commit, body),
            None if self.instance.source().is_some() => check_public(&self.instance, from, body),
            None => Err(DealFault::NotCommitted),
        };
        self.deals.insert(from, deal.map_err(convicted)?);
        if self.deals.len() == self.instance.deals_needed() {
            self.sharing = Some(Sharing::compute(&self.instance, &self.deals).ok_or(End::Degenerate)?);
        }
        Ok(())
    }

    fn ready(&mut self, from: NodeIndex, body: &[u8]) -> Result<(), End> {
        let sharing = self.sharing.as_ref().ok_or(End::Degenerate)?;
        let setup = sharing.check_ready(from, body).map_err(|fault| End::Convicted { culprit: from, guilt: Misbehaviour::Ready(fault) })?;
        if let Some((other, _)) = self.ready.iter().find(|(_, theirs)| **theirs != setup) {
            return Err(End::SetupDiffers(*other, from));
        }
        self.ready.insert(from, setup);
        Ok(())
    }

    /// A complaint always ends the attempt, because either the dealer or the complainer misbehaved.
    fn complaint(&self, from: NodeIndex, body: &[u8]) -> Result<(), End> {
        let convicted = |culprit, guilt| Err(End::Convicted { culprit, guilt });
        let complaint = match ComplainBody::decode(body) {
            Ok(complaint) => complaint,
            Err(error) => return convicted(from, Misbehaviour::Malformed(error)),
        };
        let false_complaint = Misbehaviour::FalseComplaint { dealer: complaint.dealer };
        // A complaint about a node that is not a dealer is always false.
        let Some(deal) = self.deals.get(&complaint.dealer) else {
            return convicted(from, false_complaint);
        };
        match resolve_complaint(&self.instance, from, &complaint, deal) {
            Some(Verdict::Dealer { dealer, fault }) => convicted(dealer, Misbehaviour::Subshare { recipient: from, fault }),
            Some(Verdict::Complainer { .. }) | None => convicted(from, false_complaint),
        }
    }

    /// The deals, once all are in and none was refused.
    pub(super) fn deals(&self) -> Option<(&Deals<G>, &Sharing<G>)> {
        match (&self.end, &self.sharing) {
            (None, Some(sharing)) => Some((&self.deals, sharing)),
            _ => None,
        }
    }

    /// Returns the sharing if `Switched` is valid for this root: every holder is Ready, with the transcript and `VK_j` computed here.
    ///
    /// # Errors
    /// [`CeremonyError::Incomplete`], [`CeremonyError::Ended`].
    pub fn switched(&self) -> Result<&Sharing<G>, CeremonyError> {
        match (self.stage(), &self.sharing) {
            (Stage::Complete, Some(sharing)) => Ok(sharing),
            (Stage::Ended(end), _) => Err(CeremonyError::Ended(end)),
            _ => Err(CeremonyError::Incomplete(self.missing())),
        }
    }
}
