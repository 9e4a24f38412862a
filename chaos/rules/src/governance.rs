//! Model of governance: a replay of the log that yields the version of each object, whether it is revoked, and the life of generations.
//!
//! Source: architecture.md §9.

use std::collections::{BTreeMap, BTreeSet};

use dstack_protocol::generation::Move;
use dstack_protocol::governance::{Action, ActionKind, Approval, Entry, Mono, Object, OperatorsBody};
use dstack_protocol::log::RecordKind;
use dstack_protocol::{AppId, Generation, RefusalCode, UnixMillis, Wire};

use crate::log::{Leaf, Log};
use crate::quorums::Quorums;
use crate::violation::{Verdict, require};

/// The state of an object in every log of at least `since_size` leaves, until its next version.
#[derive(Clone, Copy)]
pub(crate) struct Version {
    pub(crate) since_size: u64,
    pub(crate) number: u64,
    pub(crate) revoked: bool,
}

pub(crate) struct Governance {
    /// Fails at the first entry whose outcome contradicts the model. The replay ends there.
    pub(crate) verdict: Verdict,
    /// The number of leaves that were replayed.
    pub(crate) size: u64,
    versions: BTreeMap<Object, Vec<Version>>,
    proposals: BTreeMap<[u8; 16], Proposal>,
    /// Objects of unknown version. A revocation of nodes takes `k` approvals if it would stop the cluster, which the model cannot tell.
    undecided: BTreeSet<Object>,
    /// The moves of the apps and the destroyed generations, each with the least size of a log that has it.
    moves: Vec<(u64, Move)>,
    destroyed: BTreeMap<Generation, u64>,
    operators: OperatorsBody,
    timelock_ms: u64,
}

struct Proposal {
    action: Action,
    approvers: BTreeSet<[u8; 32]>,
    approved_at: Option<UnixMillis>,
}

impl Governance {
    /// Replays the agreed log; `None` if its genesis was not observed.
    pub(crate) fn replay(log: &Log<'_>, quorums: &Quorums) -> Option<Self> {
        let genesis = log.genesis.as_ref()?;
        let mut model = Self {
            verdict: Ok(()),
            size: 0,
            versions: BTreeMap::new(),
            proposals: BTreeMap::new(),
            undecided: BTreeSet::new(),
            moves: Vec::new(),
            destroyed: BTreeMap::new(),
            operators: OperatorsBody { k: genesis.k, r: genesis.r, operators: genesis.operators.clone() },
            timelock_ms: genesis.timelock_s.saturating_mul(1000),
        };
        model.verdict = log.agreed.iter().try_for_each(|leaf| model.apply(leaf, quorums.clocks(leaf.record.pos)).map(|()| model.size += 1));
        Some(model)
    }

    /// The versions that the app has in the logs of `from` to `to` leaves. There is at least one.
    pub(crate) fn between(&self, app: AppId, from: u64, to: u64) -> &[Version] {
        let versions = self.versions.get(&Object::App(app)).map_or([INITIAL].as_slice(), Vec::as_slice);
        let reached = |size| versions.partition_point(|version| version.since_size <= size);
        versions.get(reached(from) - 1..reached(to.max(from))).unwrap_or_default()
    }

    /// Whether the app has reached `generation` in the log of `size` leaves. A pinned app stays one generation behind the move.
    pub(crate) fn has_moved(&self, app: AppId, generation: Generation, size: u64) -> bool {
        let reaches = |moved: &Move| moved.generation > generation || (moved.generation == generation && !moved.pinned.contains(&app));
        generation == Generation(0) || self.moves.iter().any(|(since_size, moved)| *since_size <= size && reaches(moved))
    }

    pub(crate) fn is_destroyed(&self, generation: Generation, size: u64) -> bool {
        self.destroyed.get(&generation).is_some_and(|since_size| *since_size <= size)
    }

    fn latest(&self, object: &Object) -> Version {
        self.versions.get(object).and_then(|versions| versions.last().copied()).unwrap_or(INITIAL)
    }

    fn apply(&mut self, leaf: &Leaf<'_>, clocks_needed: usize) -> Verdict {
        if let Some(Entry::Propose { action, .. }) = leaf.decode(RecordKind::Governance, RefusalCode::StaleVersion.number()) {
            let is_stale = action.base_version != self.latest(&action.object).number || self.undecided.contains(&action.object);
            // A refresh also names an epoch.
            let is_stale = is_stale || (action.kind == ActionKind::Refresh && action.body != leaf.record.epoch.0.to_be_bytes());
            require!(is_stale, leaf.event, "leaf {} refuses an action on the current version as stale", leaf.record.pos);
        }
        match leaf.accepted(RecordKind::Governance) {
            Some(Entry::Propose { action, approvals }) => {
                let id = action.id();
                self.proposals.entry(id).or_insert(Proposal { action, approvers: BTreeSet::new(), approved_at: None });
                self.advance(leaf, id, &approvals, None)
            }
            Some(Entry::Approve { action_id, approvals }) => self.advance(leaf, action_id, &approvals, None),
            Some(Entry::Activate { action_id, monos }) => self.advance(leaf, action_id, &[], Some((&monos, clocks_needed))),
            None => Ok(()),
        }
    }

    /// Follows an accepted entry. Only an activation has `monos`, with the number that it needs.
    fn advance(&mut self, leaf: &Leaf<'_>, id: [u8; 16], approvals: &[Approval], monos: Option<(&[Mono], usize)>) -> Verdict {
        let (event, pos, now) = (leaf.event, leaf.record.pos, leaf.record.log_time);
        let mut proposal =
            self.proposals.remove(&id).ok_or_else(|| (event, format!("leaf {pos} advances an action that is not pending")))?;
        let Action { kind, ref object, base_version, .. } = proposal.action;
        let current = self.latest(object).number;
        let is_current = base_version == current || self.undecided.contains(object);
        require!(is_current, event, "leaf {pos} accepts {kind:?} on version {base_version} of {object:?}, which has version {current}");

        proposal.approvers.extend(approvals.iter().map(|approval| approval.operator));
        let given = self.operators.operators.iter().filter(|key| proposal.approvers.contains(*key)).count();
        let mut is_approved = given >= usize::from(if kind == ActionKind::Refresh { self.operators.r } else { self.operators.k });
        if !is_approved && kind == ActionKind::Revoke && given >= self.operators.r.into() {
            is_approved = matches!(object, Object::App(_));
            self.undecided.extend((!is_approved).then(|| object.clone()));
        }
        let waited_ms = if is_approved { now.since(*proposal.approved_at.get_or_insert(now)) } else { 0 };
        if let Some((monos, needed)) = monos {
            require!(is_approved, event, "leaf {pos} activates {kind:?} with the approvals of {given} operators");
            require!(waited_ms >= self.timelock_ms, event, "leaf {pos} ends a timelock after {waited_ms} ms of log time");
            let nodes: BTreeSet<_> = monos.iter().filter(|mono| mono.elapsed_ms >= self.timelock_ms).map(|mono| mono.index).collect();
            require!(nodes.len() >= needed, event, "leaf {pos} ends a timelock that {} nodes have measured", nodes.len());
        }
        if is_approved && (monos.is_some() || !kind.has_timelock() || self.timelock_ms == 0) {
            self.carry_out(proposal.action, pos);
        } else {
            self.proposals.insert(id, proposal);
        }
        Ok(())
    }

    fn carry_out(&mut self, action: Action, pos: u64) {
        if action.kind == ActionKind::SetOperators
            && let Ok(operators) = OperatorsBody::decode(&action.body)
        {
            self.operators = operators;
        }
        match (action.kind, &action.object) {
            (ActionKind::MoveApps, _) => self.moves.extend(Move::decode(&action.body).map(|moved| (pos + 1, moved))),
            (ActionKind::DestroyGeneration, Object::Generation(generation)) => self.destroyed.extend([(*generation, pos + 1)]),
            _ => {}
        }
        let before = self.latest(&action.object);
        let revoked = action.kind == ActionKind::Revoke || (before.revoked && action.kind != ActionKind::Unrevoke);
        let next = Version { since_size: pos + 1, number: before.number + 1, revoked };
        self.versions.entry(action.object).or_insert_with(|| vec![INITIAL]).push(next);
    }
}

const INITIAL: Version = Version { since_size: 0, number: 0, revoked: false };
