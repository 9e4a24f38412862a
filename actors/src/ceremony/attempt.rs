//! Messages of this node in the open attempt.
//!
//! A holder posts Join, and for each root Ready or Complain. A dealer posts a Deal for each root, in a key generation after a Commit.
//!
//! Never: deals a share to holders that it has not verified itself; validates anything else in a peer's message (`apply` does).
//! Source: threshold.md §3, §4.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dstack_ledger::runs::Runs;
use dstack_protocol::ceremony::{CeremonyKind, Message, MessageKind, Open, ReadyBody};
use dstack_protocol::{Generation, NodeIndex, Refusal, RefusalCode, RootTag, Wire as _};
use dstack_threshold::dkg::{Checked, RootRun, Stage};
use dstack_threshold::share::ShareId;
use tokio::time::Instant;
use tracing::warn;

use super::joins::{self, OwnJoin};
use super::observation::{Observation, OpenAttempt, prf_transcripts};
use super::outbox::Outbox;
use super::parts::{Parts, Sharing};
use super::shares;
use crate::ports::random_secret;

/// Pause after a Join did not verify. The cause may be this node's clock or collateral.
const VERIFY_AGAIN: Duration = Duration::from_secs(3);

/// This node's state in one attempt. It is kept in memory only, and dropping it wipes the secrets.
pub(super) struct Participation {
    pub(super) open: Open,
    join: Option<OwnJoin>,
    runs: Runs,
    /// The Joins that the following fields rest on. A snapshot of a forked log may bring others.
    joins: BTreeMap<NodeIndex, Message>,
    /// The holders whose Joins did not verify, and when that was found.
    rejected: Option<(BTreeSet<NodeIndex>, Instant)>,
    /// The bodies of this node's messages, by the instance of their run. Each is made once, and posted until the state shows it.
    bodies: BTreeMap<([u8; 32], MessageKind), Vec<u8>>,
}

impl Participation {
    pub(super) fn new(open: Open) -> Self {
        Self { open, join: None, runs: Runs::default(), joins: BTreeMap::new(), rejected: None, bodies: BTreeMap::new() }
    }

    pub(super) fn rejected(&self) -> BTreeSet<NodeIndex> {
        self.rejected.as_ref().map(|(rejected, _)| rejected.clone()).unwrap_or_default()
    }

    pub(super) async fn take_part(
        &mut self,
        parts: &Parts,
        seen: &Observation,
        attempt: &OpenAttempt,
        outbox: &mut Outbox,
    ) -> Result<(), Refusal> {
        let Some(index) = seen.index.filter(|_| !attempt.row.ended) else { return Ok(()) };
        // The dealers are present now, and may be gone after the switch. So the state is confirmed before Ready, and asked about at once.
        let takes_part = self.open.holders.contains(&index) || self.open.dealers.contains(&index);
        let trusts_source = match self.open.what {
            CeremonyKind::Reshare | CeremonyKind::Backup => takes_part && attempt.has_true_sources && seen.is_trusted(parts),
            CeremonyKind::Dkg => self.open.generation == Generation(0) || seen.is_trusted(parts),
            CeremonyKind::Recovery => true,
        };
        let (join_id, logged_join) = (self.open.join_id(&parts.cluster_id), attempt.row.joins.get(&index));
        if let Some(beacon) = seen.beacon.filter(|_| logged_join.is_none() && self.open.holders.contains(&index)) {
            let join = match &self.join {
                Some(join) => join,
                None => self.join.insert(joins::make(parts, seen, &self.open, index, beacon).await?),
            };
            outbox.post(parts, MessageKind::Join, index, join_id, join.body.clone());
            return Ok(());
        }
        let runs = attempt.replay.as_ref().and_then(|replay| self.runs.catch_up(replay)).unwrap_or_default().to_vec();
        // The Join in the log is that of an earlier process.
        if logged_join.is_some_and(|logged| self.join.as_ref().is_none_or(|own| own.body != logged.body)) {
            let is_done = |(generation, run): &(Generation, RootRun)| {
                let sharing = run.dealt().filter(|_| !run.missing().contains(&index));
                sharing.is_some_and(|sharing| {
                    shares::load(
                        parts,
                        seen.ca,
                        run.root(),
                        ShareId { index, generation: *generation, epoch: self.open.new_epoch },
                        &sharing,
                    )
                    .is_some()
                })
            };
            if (runs.is_empty() || !runs.iter().all(is_done)) && outbox.post(parts, MessageKind::Unready, index, join_id, Vec::new()) {
                warn!(attempt = self.open.attempt, "a restart cost this node its secrets of the open attempt");
            }
            return Ok(());
        }
        if runs.is_empty() {
            return Ok(());
        }
        if self.joins != attempt.row.joins {
            (self.joins, self.rejected, self.bodies) = (attempt.row.joins.clone(), None, BTreeMap::new());
        }
        if self.rejected.as_ref().is_none_or(|(rejected, at)| !rejected.is_empty() && at.elapsed() >= VERIFY_AGAIN) {
            self.rejected = Some((joins::rejected(parts, seen, &attempt.row).await, Instant::now()));
        }
        let trusts_holders = trusts_source && attempt.may_receive && self.rejected().is_empty();
        for (_, run) in runs.iter().filter(|(_, run)| run.has_pairwise_setup() && run.is_member(index)) {
            // The pairwise setup runs in the background during commits and deals.
            let seats = run.members().into_iter().filter_map(|member| Some((member, seen.nodes.get(&member)?.0)));
            parts.setups.begin(run.root(), seen.ca, run.inst(), index, seats.collect());
        }
        for (generation, run) in runs.iter().filter(|(_, run)| run.missing().contains(&index)) {
            let kinds: &[MessageKind] = match run.stage() {
                Stage::AwaitingCommits => &[MessageKind::Commit],
                Stage::AwaitingDeals if trusts_holders || self.open.what == CeremonyKind::Dkg => &[MessageKind::Deal],
                Stage::AwaitingReady if trusts_holders => &[MessageKind::Ready, MessageKind::Complain],
                _ => continue,
            };
            if !kinds.iter().any(|kind| self.bodies.contains_key(&(run.inst(), *kind))) {
                let made = self.make(parts, run, ShareId { index, generation: *generation, epoch: self.open.new_epoch })?;
                if run.root() == RootTag::Prf && made.iter().any(|(kind, _)| *kind == MessageKind::Ready) {
                    self.note_made(parts, seen, &runs);
                }
                self.bodies.extend(made.into_iter().map(|(kind, body)| ((run.inst(), kind), body)));
            }
            for (kind, body) in kinds.iter().filter_map(|kind| Some((*kind, self.bodies.get(&(run.inst(), *kind))?))) {
                outbox.post(parts, kind, index, run.inst(), body.clone());
            }
        }
        Ok(())
    }

    /// Records the trust in the sharings that will be in force after this attempt, once the Deals of all of them are known.
    fn note_made(&self, parts: &Parts, seen: &Observation, runs: &[(Generation, RootRun)]) {
        let is_added = self.open.what == CeremonyKind::Dkg && self.open.generation > Generation(0);
        let of_prf = runs.iter().filter(|(_, run)| run.root() == RootTag::Prf);
        let Some(made) = of_prf.map(|(_, run)| run.dealt().map(|sharing| sharing.transcript)).collect::<Option<Vec<_>>>() else { return };
        let transcript = Sharing::transcript_of(prf_transcripts(&seen.roots).filter(|_| is_added).chain(made));
        if is_added || self.open.what == CeremonyKind::Reshare {
            seen.sharing.iter().for_each(|from| parts.trust.note_made(Some(from), transcript));
        } else {
            parts.trust.note_made(None, transcript);
        }
    }

    /// Makes the messages for the stage of `run`, which leads to the share `id`; none while something that they need is missing.
    fn make(&self, parts: &Parts, run: &RootRun, id: ShareId) -> Result<Vec<(MessageKind, Vec<u8>)>, Refusal> {
        let index = id.index;
        let (root, seed) = (run.root(), random_secret()?);
        if run.stage() == Stage::AwaitingCommits {
            let package = run.deal(index, seed);
            #[cfg(feature = "insecure-test-export")]
            package.dealer_constant.expose(|constant| (parts.export)(root, constant));
            return Ok(vec![(MessageKind::Commit, package.commit.to_vec()), (MessageKind::Deal, package.body)]);
        }
        if run.stage() == Stage::AwaitingDeals {
            // Only the share in use is known to belong to the sharing in force.
            let old = parts.shares.of(id.generation).in_use_of(root).filter(|old| *old == ShareId { epoch: self.open.old_epoch, ..id });
            let deal = old.and_then(|id| parts.shares.kept(root, id)).and_then(|share| run.reshare(index, &share, seed));
            return Ok(deal.map(|body| (MessageKind::Deal, body)).into_iter().collect());
        }
        let setup = if run.has_pairwise_setup() { parts.setups.digest(&run.inst()) } else { Some([0; 32]) };
        let (Some(setup), Some(key)) = (setup, self.join.as_ref().and_then(|join| join.keys.get(&root))) else { return Ok(Vec::new()) };
        let received = run.receive(index, key, seed);
        Ok(match received.map_err(|error| Refusal::new(RefusalCode::Internal, "sub-shares for this node", error.to_string()))? {
            (Checked::Ready(ready), Some(share)) => {
                shares::store(parts, root, id, share)?;
                vec![(MessageKind::Ready, ReadyBody { setup, ..ready }.encode())]
            }
            (Checked::Complaints(complaints), _) => {
                complaints.iter().take(1).map(|complaint| (MessageKind::Complain, complaint.encode())).collect()
            }
            (Checked::Ready(_), None) => Vec::new(),
        })
    }
}
