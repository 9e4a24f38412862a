//! State machine of the coordinator of one key request.
//!
//! The coordinator sends the request to holders while it records the intent, and sends `go` only after the intent is committed.
//!
//! Holders switch to a new epoch at slightly different times, and only partials of one epoch combine. Those that answered under an older
//! epoch than another holder are asked again. Nobody vouches for the epoch that a holder states, so their partials keep counting meanwhile.
//!
//! Owns: the choice of holders, hedging, and the decision to answer or give up.
//! Never: opens a partial (they are sealed to the client), waits.
//! Source: architecture.md §4; ADR 0015; style.md §5.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dstack_protocol::receipt::Receipt;
use dstack_protocol::release::Out;
use dstack_protocol::rpc::ReleaseAnswer;
use dstack_protocol::{Epoch, NodeIndex, Refusal, RefusalCode, UnixMillis};

/// Begins `expected` of a refusal that the coordinator passes on from a holder. The holder's index and a colon follow.
pub const RELAYED: &str = "from holder ";

/// Parameters of one coordination.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Plan {
    /// Number of partials needed for a key.
    pub threshold: usize,
    /// Holders, nearest first, without those the client excluded.
    pub holders: Vec<NodeIndex>,
    /// Delay after which one further holder is asked for each missing partial.
    pub hedge_after: Duration,
    pub deadline: UnixMillis,
}

/// An event that advances a [`Coordination`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Input {
    /// The intent is committed and applied here.
    Recorded(Receipt),
    RecordRefused(Refusal),
    /// A holder accepted the request and waits for `go`.
    AskTaken(NodeIndex),
    /// A holder refused the request.
    AskRefused(NodeIndex, Refusal),
    PartialArrived(Out),
    /// The coordinator keeps this holder's partial unsealed, because it combines the key (legacy and env-key mode).
    PartialKept(NodeIndex, Epoch),
    /// A holder refused, or could not be reached.
    PartialRefused(NodeIndex, Refusal),
    Tick,
}

/// An action that the caller must carry out.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Effect {
    /// Send the request to a holder.
    Ask(NodeIndex),
    /// Commit the intent.
    Record,
    /// Send the intent's position to a holder that accepted the request.
    Go(NodeIndex, u64),
    /// Step with [`Input::Tick`] at that time.
    WakeAt(UnixMillis),
    /// Finish with this answer, whose partials are of one epoch. It omits those that the coordinator keeps for itself.
    Answer(Box<ReleaseAnswer>),
    /// Finish without a key.
    Refuse(Refusal),
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Stage {
    AwaitingRecord,
    AwaitingPartials(Box<AwaitingPartials>),
    Done,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct AwaitingPartials {
    receipt: Receipt,
    outs: BTreeMap<NodeIndex, Out>,
    /// The epoch of each holder's latest partial, including one that the coordinator keeps.
    epochs: BTreeMap<NodeIndex, Epoch>,
    /// Holders that were asked again for a newer epoch, and have not answered yet.
    repeated: BTreeSet<NodeIndex>,
    /// The time to ask the holders of older epochs again.
    repeat_at: Option<UnixMillis>,
    repeat_pause_ms: u64,
    /// The time to ask further holders; `None` once all were asked.
    hedge_at: Option<UnixMillis>,
}

impl AwaitingPartials {
    /// The largest number of partials of one epoch.
    fn count(&self) -> usize {
        self.epochs.values().map(|epoch| self.count_of(*epoch)).max().unwrap_or(0)
    }

    fn count_of(&self, epoch: Epoch) -> usize {
        self.epochs.values().filter(|other| **other == epoch).count()
    }

    /// The holders to ask again.
    fn behind(&self) -> Vec<NodeIndex> {
        let newest = self.epochs.values().max();
        self.epochs
            .iter()
            .filter(|(index, epoch)| Some(*epoch) < newest && !self.repeated.contains(index))
            .map(|(index, _)| *index)
            .collect()
    }
}

/// The state of one request in progress.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Coordination {
    plan: Plan,
    stage: Stage,
    asked: BTreeSet<NodeIndex>,
    taken: BTreeSet<NodeIndex>,
    failed: BTreeMap<NodeIndex, Refusal>,
    again: BTreeMap<NodeIndex, u8>,
}

/// Most retries at a holder that answers `go` with `NotYet`, `NoCert` or `IntentUnknown`.
pub const GO_TRIES_MAX: u8 = 4;
/// The pause before holders of an older epoch are asked again starts at 1 ms and doubles up to this.
const REPEAT_PAUSE_MS_MAX: u64 = 200;

impl Coordination {
    /// Asks as many holders as partials are needed, and records the intent at the same time.
    #[must_use]
    pub fn begin(plan: Plan, out: &mut Vec<Effect>) -> Self {
        let mut this = Self {
            plan,
            stage: Stage::AwaitingRecord,
            asked: BTreeSet::new(),
            taken: BTreeSet::new(),
            failed: BTreeMap::new(),
            again: BTreeMap::new(),
        };
        if this.plan.holders.len() < this.plan.threshold {
            out.push(Effect::Refuse(this.too_few()));
            this.stage = Stage::Done;
            return this;
        }
        out.push(Effect::WakeAt(this.plan.deadline));
        this.ask_next(this.plan.threshold, out);
        out.push(Effect::Record);
        this
    }

    /// Whether an answer or a refusal was given.
    #[must_use]
    pub fn is_done(&self) -> bool {
        self.stage == Stage::Done
    }

    /// Advances by one input. Same state, time and input always give the same effects; nothing follows an answer.
    #[must_use]
    pub fn step(mut self, now: UnixMillis, input: Input, out: &mut Vec<Effect>) -> Self {
        if self.is_done() {
            return self;
        }
        match input {
            Input::Recorded(receipt) => self.recorded(now, receipt, out),
            Input::RecordRefused(refusal) => self.finish(Effect::Refuse(refusal), out),
            Input::AskTaken(from) => self.taken(from, out),
            Input::AskRefused(from, refusal) => self.lost(from, refusal, out),
            Input::PartialRefused(from, refusal) => self.retry_or_lose(from, refusal, out),
            Input::PartialArrived(partial) => self.arrived(now, partial.index, partial.epoch, Some(partial), out),
            Input::PartialKept(index, epoch) => self.arrived(now, index, epoch, None, out),
            Input::Tick => {
                self.repeat(now, out);
                self.hedge(now, out);
            }
        }
        if !self.is_done() && now >= self.plan.deadline {
            let refusal = self.worst().unwrap_or_else(|| {
                Refusal::new(RefusalCode::DeadlineExceeded, format!("{} partials", self.plan.threshold), format!("{}", self.count()))
                    .retry_after(200)
            });
            self.finish(Effect::Refuse(refusal), out);
        }
        self
    }

    /// Asks the next holders that were not asked yet.
    fn ask_next(&mut self, count: usize, out: &mut Vec<Effect>) {
        let next: Vec<NodeIndex> = self.plan.holders.iter().filter(|index| !self.asked.contains(index)).take(count).copied().collect();
        for index in next {
            self.asked.insert(index);
            out.push(Effect::Ask(index));
        }
    }

    fn recorded(&mut self, now: UnixMillis, receipt: Receipt, out: &mut Vec<Effect>) {
        if self.stage != Stage::AwaitingRecord {
            return;
        }
        let pos = receipt.record.pos;
        for index in self.taken.iter().filter(|index| !self.failed.contains_key(index)) {
            out.push(Effect::Go(*index, pos));
        }
        self.stage = Stage::AwaitingPartials(Box::new(AwaitingPartials {
            receipt,
            outs: BTreeMap::new(),
            epochs: BTreeMap::new(),
            repeated: BTreeSet::new(),
            repeat_at: None,
            repeat_pause_ms: 1,
            hedge_at: None,
        }));
        self.wait_for_partials(now, out);
        self.give_up_if_hopeless(out);
    }

    /// Notes that a holder accepted the request. It is sent `go` as soon as the intent is recorded.
    fn taken(&mut self, from: NodeIndex, out: &mut Vec<Effect>) {
        let expected = self.asked.contains(&from) && !self.failed.contains_key(&from);
        if !expected || !self.taken.insert(from) {
            return;
        }
        if let Stage::AwaitingPartials(awaiting) = &self.stage {
            out.push(Effect::Go(from, awaiting.receipt.record.pos));
        }
    }

    /// Asks one further holder for each late partial, so that a silent holder delays the release but does not fail it.
    fn hedge(&mut self, now: UnixMillis, out: &mut Vec<Effect>) {
        let Stage::AwaitingPartials(awaiting) = &self.stage else { return };
        if awaiting.hedge_at.is_none_or(|at| now < at) {
            return;
        }
        let missing = self.plan.threshold.saturating_sub(awaiting.count());
        self.ask_next(missing, out);
        self.wait_for_partials(now, out);
    }

    fn wait_for_partials(&mut self, now: UnixMillis, out: &mut Vec<Effect>) {
        let more = self.asked.len() < self.plan.holders.len();
        let delay_ms = u64::try_from(self.plan.hedge_after.as_millis()).unwrap_or(u64::MAX).max(1);
        if let Stage::AwaitingPartials(awaiting) = &mut self.stage {
            awaiting.hedge_at = more.then(|| now.plus_ms(delay_ms));
            out.extend(awaiting.hedge_at.map(Effect::WakeAt));
        }
    }

    /// Counts a partial. `sealed` is `None` if the coordinator keeps it.
    fn arrived(&mut self, now: UnixMillis, from: NodeIndex, epoch: Epoch, sealed: Option<Out>, out: &mut Vec<Effect>) {
        let Stage::AwaitingPartials(awaiting) = &mut self.stage else { return };
        if !self.asked.contains(&from) {
            return;
        }
        awaiting.outs.remove(&from);
        awaiting.outs.extend(sealed.map(|partial| (from, partial)));
        awaiting.epochs.insert(from, epoch);
        awaiting.repeated.remove(&from);
        if awaiting.count_of(epoch) >= self.plan.threshold {
            let outs = std::mem::take(&mut awaiting.outs).into_values().filter(|partial| partial.epoch == epoch).collect();
            let answer = ReleaseAnswer { receipt: awaiting.receipt.clone(), outs };
            self.finish(Effect::Answer(Box::new(answer)), out);
        } else if awaiting.repeat_at.is_none() && !awaiting.behind().is_empty() {
            out.push(Effect::WakeAt(*awaiting.repeat_at.insert(now.plus_ms(awaiting.repeat_pause_ms))));
            awaiting.repeat_pause_ms = awaiting.repeat_pause_ms.saturating_mul(2).min(REPEAT_PAUSE_MS_MAX);
        }
    }

    fn repeat(&mut self, now: UnixMillis, out: &mut Vec<Effect>) {
        let Stage::AwaitingPartials(awaiting) = &mut self.stage else { return };
        if awaiting.repeat_at.take_if(|at| now >= *at).is_some() {
            for index in awaiting.behind() {
                awaiting.repeated.insert(index);
                out.push(Effect::Go(index, awaiting.receipt.record.pos));
            }
        }
    }

    fn retry_or_lose(&mut self, from: NodeIndex, refusal: Refusal, out: &mut Vec<Effect>) {
        if let Stage::AwaitingPartials(awaiting) = &self.stage
            && matches!(refusal.code, RefusalCode::NotYet | RefusalCode::NoCert | RefusalCode::IntentUnknown)
            && !self.failed.contains_key(&from)
        {
            let tries = self.again.entry(from).or_insert(0);
            if *tries < GO_TRIES_MAX {
                *tries += 1;
                if refusal.code == RefusalCode::IntentUnknown {
                    // The holder no longer has the request that it accepted: it restarted or evicted it.
                    self.taken.remove(&from);
                    out.push(Effect::Ask(from));
                } else {
                    out.push(Effect::Go(from, awaiting.receipt.record.pos));
                }
                return;
            }
        }
        self.lost(from, refusal, out);
    }

    /// Replaces a failed holder with the next one.
    fn lost(&mut self, from: NodeIndex, refusal: Refusal, out: &mut Vec<Effect>) {
        if !self.asked.contains(&from) || self.failed.contains_key(&from) {
            return;
        }
        self.failed.insert(from, refusal);
        self.ask_next(1, out);
        self.give_up_if_hopeless(out);
    }

    fn give_up_if_hopeless(&mut self, out: &mut Vec<Effect>) {
        let hopeful = self.plan.holders.iter().filter(|index| !self.failed.contains_key(index)).count();
        if hopeful < self.plan.threshold {
            let refusal = self.worst().unwrap_or_else(|| self.too_few());
            self.finish(Effect::Refuse(refusal), out);
        }
    }

    /// The most informative refusal, with its author, who may lie. A final code is passed on only if two holders gave it, because the
    /// client takes it for this node's confirmation.
    fn worst(&self) -> Option<Refusal> {
        let is_alone = |refusal: &Refusal| self.failed.values().filter(|other| other.code == refusal.code).count() < 2;
        let (index, refusal) = self.failed.iter().min_by_key(|(_, refusal)| (refusal.code.retryable(), is_alone(refusal)))?;
        let expected = format!("{RELAYED}{index}: {}", refusal.expected);
        if !refusal.code.retryable() && is_alone(refusal) {
            return Some(
                Refusal::new(RefusalCode::NotEnoughPartials, expected, format!("{}: {}", refusal.code, refusal.got)).retry_after(500),
            );
        }
        Some(Refusal::new(refusal.code, expected, refusal.got.clone()).retry_after(refusal.retry_after_ms))
    }

    fn too_few(&self) -> Refusal {
        Refusal::new(RefusalCode::NotEnoughPartials, format!("{} holders", self.plan.threshold), self.plan.holders.len().to_string())
            .retry_after(500)
    }

    fn count(&self) -> usize {
        match &self.stage {
            Stage::AwaitingPartials(awaiting) => awaiting.count(),
            Stage::AwaitingRecord | Stage::Done => 0,
        }
    }

    fn finish(&mut self, effect: Effect, out: &mut Vec<Effect>) {
        self.stage = Stage::Done;
        out.push(effect);
    }
}

#[cfg(test)]
mod tests;
