//! Index of a history that all rules share: the log, the operations, and the sizes that the log can have had at each event.
//!
//! Leaves may be observed long after they were committed, so only calls and answers relate the log to real time.

use std::collections::{BTreeMap, HashMap};

use dstack_protocol::codec::sha256;
use dstack_protocol::log::RecordKind;
use dstack_protocol::{AppId, Epoch, RootTag};

use crate::governance::{Governance, Version};
use crate::history::{Answer, Call, Digest, Event, History};
use crate::log::{Leaf, Log};
use crate::quorums::Quorums;

/// An operation that returned. `called` and `returned` are indices of events.
pub(crate) struct Operation<'a> {
    pub(crate) op: u64,
    pub(crate) called: usize,
    pub(crate) call: &'a Call,
    pub(crate) returned: usize,
    pub(crate) answer: &'a Answer,
}

/// The operations in the order of their answers.
pub(crate) fn operations(history: &History) -> Vec<Operation<'_>> {
    let (mut open, mut operations) = (BTreeMap::new(), Vec::new());
    for (at, timed) in history.events.iter().enumerate() {
        if let Event::Called { op, call, .. } = &timed.event {
            open.insert(*op, (at, call));
        } else if let Event::Returned { op, answer } = &timed.event {
            operations.extend(open.remove(op).map(|(called, call)| Operation { op: *op, called, call, returned: at, answer }));
        }
    }
    operations
}

pub(crate) struct Index<'a> {
    pub(crate) history: &'a History,
    /// The number of events before the first equivocation. Only these are bound by Raft's guarantees.
    pub(crate) trusted: usize,
    pub(crate) log: Log<'a>,
    pub(crate) quorums: Quorums,
    pub(crate) governance: Option<Governance>,
    pub(crate) operations: Vec<Operation<'a>>,
    /// The calls that name a body hash or an intent id, ascending.
    calls: HashMap<Digest, Vec<usize>>,
    /// For each of `operations`, the largest size of the log that it or an earlier answer has shown.
    shown: Vec<u64>,
    /// For each agreed leaf, an event before which it cannot have existed.
    not_before: Vec<usize>,
}

impl<'a> Index<'a> {
    pub(crate) fn of(history: &'a History) -> Self {
        let trusted = history.events.iter().take_while(|timed| !matches!(timed.event, Event::Equivocation)).count();
        let log = Log::of(&history.events, trusted);
        let mut calls = HashMap::<_, Vec<_>>::new();
        for (at, timed) in history.events.iter().enumerate() {
            if let Event::Called { call: Call::Write { body_hash: id, .. } | Call::Release { intent_id: Some(id), .. }, .. } = timed.event {
                calls.entry(id).or_default().push(at);
            }
        }
        let quorums = Quorums::of(history, &log);
        let (governance, operations) = (Governance::replay(&log, &quorums), operations(history));
        let mut index = Self { history, trusted, log, quorums, governance, operations, calls, shown: Vec::new(), not_before: Vec::new() };
        index.shown = running_max(index.operations.iter().map(|operation| index.size_shown(operation.answer).unwrap_or(0)));
        index.not_before = running_max(index.log.agreed.iter().map(|leaf| index.first_call(leaf).unwrap_or(0)));
        index
    }

    pub(crate) fn events(&self) -> impl Iterator<Item = (usize, &'a Event)> {
        self.history.events.iter().map(|timed| &timed.event).enumerate()
    }

    pub(crate) fn trusted_events(&self) -> impl Iterator<Item = (usize, &'a Event)> {
        self.events().take(self.trusted)
    }

    pub(crate) fn trusted_operations(&self) -> impl Iterator<Item = &Operation<'a>> {
        self.operations.iter().take_while(|operation| operation.returned < self.trusted)
    }

    pub(crate) fn trusted_leaf(&self, pos: u64) -> Option<&Leaf<'a>> {
        self.log.at(pos).first().filter(|leaf| leaf.event < self.trusted)
    }

    pub(crate) fn has_equivocation(&self) -> bool {
        self.trusted < self.history.events.len()
    }

    /// Whether the agreed log is the whole log.
    pub(crate) fn is_whole(&self) -> bool {
        !self.log.has_gap && !self.has_equivocation()
    }

    /// The threshold of root `prf` in each epoch in which it was observed.
    pub(crate) fn thresholds(&self) -> impl Fn(Epoch) -> usize {
        let sharings = self.events().filter_map(|(_, event)| match *event {
            Event::Root { root: RootTag::Prf, epoch, threshold, .. } => Some((epoch, threshold)),
            _ => None,
        });
        let (observed, lowest) = (sharings.collect::<BTreeMap<_, _>>(), *self.quorums.thresholds.start());
        move |epoch| observed.get(&epoch).map_or(lowest, |threshold| lowest.max(*threshold)).into()
    }

    pub(crate) fn calls(&self, id: &Digest) -> &[usize] {
        self.calls.get(id).map_or(&[], Vec::as_slice)
    }

    /// The least size of the committed log at an event.
    pub(crate) fn size_min(&self, event: usize) -> u64 {
        let returned = self.operations.partition_point(|operation| operation.returned < event);
        returned.checked_sub(1).and_then(|last| self.shown.get(last).copied()).unwrap_or(0)
    }

    /// The greatest size of the log at an event; `None` if every agreed leaf may have existed by then.
    pub(crate) fn size_max(&self, event: usize) -> Option<u64> {
        let size = self.not_before.partition_point(|call| *call <= event);
        (size < self.not_before.len()).then_some(size as u64)
    }

    /// The versions that the app can have had between two events; `None` if the model does not reach that far.
    pub(crate) fn versions(&self, app: AppId, from: usize, to: usize) -> Option<&[Version]> {
        let (model, size_max) = self.model_at(to)?;
        Some(model.between(app, self.size_min(from), size_max))
    }

    /// The model of governance and the greatest size of the log at an event; `None` if the model does not reach that far.
    pub(crate) fn model_at(&self, event: usize) -> Option<(&Governance, u64)> {
        let size_max = self.size_max(event).or(self.is_whole().then_some(self.log.agreed.len() as u64))?;
        Some((self.governance.as_ref().filter(|model| size_max <= model.size)?, size_max))
    }

    /// Whether the app was revoked when the leaf was applied; `None` if the model does not reach that far.
    pub(crate) fn was_revoked(&self, app: AppId, pos: u64) -> Option<bool> {
        Some(self.governance.as_ref().filter(|model| pos <= model.size)?.between(app, pos, pos).first()?.revoked)
    }

    fn size_shown(&self, answer: &Answer) -> Option<u64> {
        match answer {
            // A command that is refused without a leaf has position 0.
            Answer::Written { pos: 0, .. } | Answer::Failed { .. } => None,
            Answer::Written { pos, .. } => pos.checked_add(1),
            Answer::Size(size) => Some(*size),
            Answer::Policy { app, version, .. } => {
                Some(self.governance.as_ref()?.between(*app, 0, u64::MAX).get(usize::try_from(*version).ok()?)?.since_size)
            }
            Answer::Keys { receipt, .. } => Some(receipt.as_ref()?.size),
        }
    }

    fn first_call(&self, leaf: &Leaf<'_>) -> Option<usize> {
        let id = if leaf.record.kind == RecordKind::Intent { sha256(&[leaf.body]) } else { leaf.record.body_hash };
        // All checkpoints have the same body, and nodes propose them too.
        self.calls(&id).first().copied().filter(|_| leaf.record.kind != RecordKind::Checkpoint)
    }
}

fn running_max<T: Copy + Ord + Default>(values: impl Iterator<Item = T>) -> Vec<T> {
    let raise = |max: &mut T, value: T| {
        *max = value.max(*max);
        Some(*max)
    };
    values.scan(T::default(), raise).collect()
}
