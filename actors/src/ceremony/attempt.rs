//! Messages of this node in the open attempt.
//!
//! A holder posts Join, and for each root Ready or Complain. A dealer posts a Challenge before the Joins, and then a Deal for each root,
//! in a key generation after a Commit.
//!
//! Never: deals or accepts a share without the guard; validates anything else in a peer's message (`apply` does).
//! Source: threshold.md §3, §4.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dstack_guard::{Challenge, VerifiedJoins, doubtful_dealers};
use dstack_ledger::runs::Runs;
use dstack_protocol::ceremony::{CeremonyKind, Message, MessageKind, Open, ReadyBody};
use dstack_protocol::state::{AttemptRow, State};
use dstack_protocol::{Generation, NodeIndex, Refusal, RefusalCode, Wire as _};
use dstack_threshold::dkg::{Checked, RootRun, Stage};
use dstack_threshold::share::ShareId;
use tokio::time::Instant;
use tracing::warn;

use super::joins::{self, OwnJoin, Verdict};
use super::observation::{Observation, OpenAttempt};
use super::outbox::Outbox;
use super::parts::Parts;
use super::shares;
use crate::ports::{random, random_secret, read};

/// Pause after a Join did not verify. The cause may be this node's clock or collateral.
const VERIFY_AGAIN: Duration = Duration::from_secs(3);

/// This node's state in one attempt. It is kept in memory only, and dropping it wipes the secrets.
pub(super) struct Participation {
    pub(super) open: Open,
    /// This dealer's challenge, and when it was drawn.
    challenge: Option<([u8; 32], Instant)>,
    join: Option<OwnJoin>,
    runs: Runs,
    /// The Joins that the following fields rest on. A snapshot of a forked log may bring others.
    joins: BTreeMap<NodeIndex, Message>,
    verdict: Option<Verdict>,
    /// The bodies of this node's messages, by the instance of their run. Each is made once, and posted until the state shows it.
    bodies: BTreeMap<([u8; 32], MessageKind), Vec<u8>>,
    /// The transcripts of the runs in which this node's sub-shares have verified.
    received: BTreeSet<[u8; 32]>,
    /// The dealers whose Deals this node neither accepts nor accuses.
    doubtful: BTreeSet<NodeIndex>,
}

impl Participation {
    pub(super) fn new(open: Open) -> Self {
        Self {
            open,
            challenge: None,
            join: None,
            runs: Runs::default(),
            joins: BTreeMap::new(),
            verdict: None,
            bodies: BTreeMap::new(),
            received: BTreeSet::new(),
            doubtful: BTreeSet::new(),
        }
    }

    pub(super) fn rejected(&self) -> BTreeSet<NodeIndex> {
        self.verdict.iter().flat_map(|verdict| &verdict.rejected).chain(&self.doubtful).copied().collect()
    }

    pub(super) async fn take_part(
        &mut self,
        parts: &Parts,
        seen: &Observation,
        attempt: &OpenAttempt,
        outbox: &mut Outbox,
    ) -> Result<(), Refusal> {
        let Some(index) = seen.index.filter(|_| !attempt.row.ended) else { return Ok(()) };
        let (join_id, logged_join) = (self.open.join_id(&parts.cluster_id), attempt.row.joins.get(&index));
        if attempt.challengers.contains(&index) {
            let (value, _) = match self.challenge {
                Some(challenge) => challenge,
                None => *self.challenge.insert((random()?, Instant::now())),
            };
            outbox.post(parts, MessageKind::Challenge, index, join_id, value.to_vec());
        }
        if !attempt.challengers.is_empty() && attempt.row.joins.is_empty() {
            return Ok(());
        }
        if let Some(beacon) = seen.beacon.filter(|_| logged_join.is_none() && self.open.holders.contains(&index)) {
            let join = match &self.join {
                Some(join) => join,
                None => self.join.insert(joins::make(parts, &self.open, index, beacon).await?),
            };
            outbox.post(parts, MessageKind::Join, index, join_id, join.body.clone());
            return Ok(());
        }
        let runs = attempt.replay.as_ref().and_then(|replay| self.runs.catch_up(replay)).unwrap_or_default().to_vec();
        // The Join or the Challenge in the log is that of an earlier process.
        let has_lost_join = logged_join.is_some_and(|logged| self.join.as_ref().is_none_or(|own| own.body != logged.body));
        let has_lost_challenge = attempt.challenges.get(&index) != self.challenge.as_ref().map(|(value, _)| value);
        if has_lost_join || (has_lost_challenge && logged_join.is_some()) {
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
            (self.joins, self.verdict, self.bodies) = (attempt.row.joins.clone(), None, BTreeMap::new());
        }
        if self.verdict.as_ref().is_none_or(|verdict| !verdict.rejected.is_empty() && verdict.at.elapsed() >= VERIFY_AGAIN) {
            self.verdict = Some(joins::verify_all(parts, &attempt.row).await);
        }
        for (_, run) in runs.iter().filter(|(_, run)| run.has_pairwise_setup() && run.is_member(index)) {
            // The pairwise setup runs in the background during commits and deals.
            let seats = run.members().into_iter().filter_map(|member| Some((member, seen.nodes.get(&member)?.0)));
            parts.setups.begin(run.root(), seen.ca, run.inst(), index, seats.collect());
        }
        let doubtful_in = |state: &State, run: &RootRun| {
            let own_deal = self.bodies.get(&(run.inst(), MessageKind::Deal)).map(Vec::as_slice);
            doubtful_dealers(state, &parts.cluster_id, &attempt.row, run, (index, own_deal))
        };
        self.doubtful = read(&*parts.log, |state| runs.iter().flat_map(|(_, run)| doubtful_in(state, run)).collect())?;
        if !self.doubtful.is_empty() {
            return Ok(());
        }
        for (generation, run) in runs.iter().filter(|(_, run)| run.missing().contains(&index)) {
            let kinds: &[MessageKind] = match run.stage() {
                Stage::AwaitingCommits => &[MessageKind::Commit],
                Stage::AwaitingDeals => &[MessageKind::Deal],
                Stage::AwaitingReady => &[MessageKind::Ready, MessageKind::Complain],
                _ => continue,
            };
            if !kinds.iter().any(|kind| self.bodies.contains_key(&(run.inst(), *kind))) {
                let made =
                    self.make(parts, &attempt.row, &runs, run, ShareId { index, generation: *generation, epoch: self.open.new_epoch })?;
                self.bodies.extend(made.into_iter().map(|(kind, body)| ((run.inst(), kind), body)));
            }
            for (kind, body) in kinds.iter().filter_map(|kind| Some((*kind, self.bodies.get(&(run.inst(), *kind))?))) {
                outbox.post(parts, kind, index, run.inst(), body.clone());
            }
        }
        Ok(())
    }

    /// What this process has established itself about the recipients.
    fn checked(&self) -> (Option<Challenge>, VerifiedJoins) {
        let challenge = self.challenge.map(|(value, drawn)| Challenge { value, age: drawn.elapsed() });
        (challenge, self.verdict.as_ref().map(|verdict| verdict.verified.clone()).unwrap_or_default())
    }

    /// Asks the guard whether this node accepts a share, and stores the trust that follows. That must precede the last Ready, because no
    /// holder could confirm the new sharings after a full stop.
    ///
    /// Only sharings of which this node has received a share are trusted. A forger could otherwise copy the commitments of the real ones,
    /// and so have this node take the real shares from its disk.
    fn accept(&self, parts: &Parts, attempt: &AttemptRow, runs: &[(Generation, RootRun)]) -> Result<(), Refusal> {
        let (challenge, verified) = self.checked();
        let received = |run: &RootRun| Some(run.dealt()?.transcript).filter(|transcript| self.received.contains(transcript));
        let made = runs.iter().map(|(generation, run)| Some(((*generation, run.root()), received(run)?))).collect();
        let record = read(&*parts.log, |state| {
            let mut guard = parts.shares.guard_mut();
            guard.receive(state, &parts.cluster_id, attempt, challenge, &verified, made).map(|()| guard.record())
        })??;
        let saved = record.map_or(Ok(()), |record| (parts.save_trust)(&record));
        saved.map_err(|reason| Refusal::new(RefusalCode::Internal, "a stored record of the trusted sharings", reason))
    }

    /// Makes the messages for the stage of `run`, which leads to the share `id`; none while something that they need is missing.
    fn make(
        &mut self,
        parts: &Parts,
        attempt: &AttemptRow,
        runs: &[(Generation, RootRun)],
        run: &RootRun,
        id: ShareId,
    ) -> Result<Vec<(MessageKind, Vec<u8>)>, Refusal> {
        let index = id.index;
        let (root, seed) = (run.root(), random_secret()?);
        if run.stage() == Stage::AwaitingCommits {
            let package = run.deal(index, seed);
            #[cfg(feature = "insecure-test-export")]
            package.dealer_constant.expose(|constant| (parts.export)(root, constant));
            return Ok(vec![(MessageKind::Commit, package.commit.to_vec()), (MessageKind::Deal, package.body)]);
        }
        if run.stage() == Stage::AwaitingDeals {
            // The Deal of a key generation was made with its Commit.
            if self.open.what == CeremonyKind::Dkg {
                return Ok(Vec::new());
            }
            let (challenge, verified) = self.checked();
            let permit = read(&*parts.log, |state| parts.shares.guard().deal(state, &parts.cluster_id, challenge, &verified))??;
            let deal = parts.shares.deal(&permit, run, ShareId { epoch: self.open.old_epoch, ..id }, seed);
            return Ok(deal.map(|body| (MessageKind::Deal, body)).into_iter().collect());
        }
        let setup = if run.has_pairwise_setup() { parts.setups.digest(&run.inst()) } else { Some([0; 32]) };
        let (Some(setup), Some(key)) = (setup, self.join.as_ref().and_then(|join| join.keys.get(&root))) else { return Ok(Vec::new()) };
        let received = run.receive(index, key, seed);
        if let Ok((Checked::Ready(_), Some(_))) = received {
            self.received.extend(run.dealt().map(|dealt| dealt.transcript));
        }
        self.accept(parts, attempt, runs)?;
        Ok(match received.map_err(|error| Refusal::new(RefusalCode::Internal, "sub-shares for this node", error.to_string()))? {
            (Checked::Ready(ready), Some(share)) => {
                shares::store(parts, root, id, share)?;
                if self.open.what == CeremonyKind::Reshare {
                    shares::erase_after(parts, id)?;
                }
                vec![(MessageKind::Ready, ReadyBody { setup, ..ready }.encode())]
            }
            (Checked::Complaints(complaints), _) => {
                complaints.iter().take(1).map(|complaint| (MessageKind::Complain, complaint.encode())).collect()
            }
            (Checked::Ready(_), None) => Vec::new(),
        })
    }
}
