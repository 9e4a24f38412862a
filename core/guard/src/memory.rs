//! The memory of a process, apart from its log: the sharings that it trusts, and the decisions that it has seen.
//!
//! The host controls the disk, and can make a node begin another log without ending its process. The shares in memory outlive that, so
//! this knowledge does too.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use dstack_ledger::history;
use dstack_protocol::codec::{Writer, sha256};
use dstack_protocol::governance::Object;
use dstack_protocol::state::{ProofRow, State};
use dstack_protocol::{AppId, Generation, Refusal, RefusalCode, RootTag};

/// Trusted sets of sharings that are kept: those of the epochs that are not erased yet, and of some attempts that were aborted.
const TRUSTED_MAX: usize = 16;

/// The name of a set of sharings. It covers every root of every generation, so that no forged sharing can stand beside a real one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Sharings(pub(crate) [u8; 32]);

impl Sharings {
    /// The sharings in force; `None` before the first key generation.
    pub fn of(state: &State) -> Option<Self> {
        Self::of_transcripts(state.roots.iter().map(|(name, row)| (*name, row.transcript)))
    }

    /// `transcripts` must ascend by generation and root.
    pub(crate) fn of_transcripts(transcripts: impl IntoIterator<Item = ((Generation, RootTag), [u8; 32])>) -> Option<Self> {
        let mut transcripts = transcripts.into_iter().peekable();
        transcripts.peek()?;
        let mut w = Writer::labelled("DKMS-V1-SHARINGS");
        for ((generation, root), transcript) in transcripts {
            w.u32(generation.0).u8(root.byte()).raw(&transcript);
        }
        Some(Self(sha256(&[&w.into_bytes()])))
    }

    /// The record that [`Guard::restore`] takes.
    pub fn to_bytes(self) -> [u8; 32] {
        self.0
    }
}

/// The guard of one process. It begins without trust, and then permits nothing.
#[derive(Debug, Default)]
pub struct Guard {
    trusted: VecDeque<Sharings>,
    /// The last states of earlier logs, for as long as the present one lacks something of theirs.
    seen: Vec<State>,
    /// The result of the last comparison with `seen`; `None` before the first in the present log.
    missing: Option<Missing>,
}

/// The decisions of earlier logs that the present one lacks.
#[derive(Debug, Default)]
struct Missing {
    /// Objects whose last action is lost.
    objects: BTreeSet<Object>,
    /// Apps whose published or pinned keys are lost.
    keys: BTreeSet<AppId>,
}

impl Missing {
    fn between(seen: &State, state: &State) -> Self {
        let mut objects: BTreeSet<Object> = history::lost_actions(seen, state).iter().map(|proof| proof.action.object.clone()).collect();
        objects.extend(history::changed_by_former_operators(seen, state).cloned());

        // Former operators could sign a second line of successors, and make it longer than the true one.
        let [ours, theirs] = [seen, state].map(|state| state.governance.operator_changes.iter().map(|change| &change.action));
        if !ours.clone().eq(theirs.take(ours.len())) {
            objects.insert(Object::Operators);
        }

        // A seat that the operators removed may get shares until its successor is admitted, so neither step may be undone.
        let is_retired = |seat| state.seating.retired.contains_key(seat);
        let keeps_successors = seen.seats.keys().all(|seat| state.seats.contains_key(seat) || is_retired(seat));
        // One node and the hosts can found another log with a blank process, and so own its signers.
        let [our_founders, their_founders] = [seen, state].map(|state| state.members.get(&0));
        let has_other_founders = !seen.roots.is_empty() && our_founders.is_some() && our_founders != their_founders;
        let keeps_seats = keeps_successors && seen.seating.retired.keys().all(is_retired) && !history::fills_a_withdrawn_seat(seen, state);
        if has_other_founders || !keeps_seats || history::loses_a_root(seen, state) {
            objects.insert(Object::Roster);
        }
        Self { objects, keys: history::lost_keys(seen, state) }
    }

    fn is_empty(&self) -> bool {
        self.objects.is_empty() && self.keys.is_empty()
    }
}

/// The part of the decisions on which a use of a share depends, beside those about the cluster as a whole.
#[derive(Clone, Copy)]
pub(crate) enum Scope {
    Cluster,
    /// Also the policy and the revocation of this app.
    App(AppId),
    /// Also the keys that are published or pinned for it.
    KeysOf(AppId),
    /// All of them.
    Everything,
}

impl Guard {
    /// Whether the sharings of `state` are trusted.
    pub fn trusts(&self, state: &State) -> bool {
        Sharings::of(state).is_some_and(|sharings| self.trusted.contains(&sharings))
    }

    /// The two checks that every permit begins with.
    pub(crate) fn check(&self, state: &State, scope: Scope) -> Result<(), Refusal> {
        if !self.trusts(state) {
            return Err(Refusal::new(RefusalCode::NotReady, "a state that t holders have confirmed", "not yet").retry_after(500));
        }
        if self.seen.is_empty() {
            return Ok(());
        }
        let behind = |what: String| {
            Err(Refusal::new(RefusalCode::NotReady, "a log with all that this process has applied", format!("one without {what}"))
                .retry_after(1000))
        };
        let Some(missing) = &self.missing else { return behind("a comparison yet".to_owned()) };

        let concerns = |object: &&Object| match (object, scope) {
            (Object::App(lost), Scope::App(app_id) | Scope::KeysOf(app_id)) => *lost == app_id,
            (Object::App(_), Scope::Cluster) => false,
            _ => true,
        };
        if let Some(object) = missing.objects.iter().find(concerns) {
            return behind(format!("the last action on {}", object.path_name()));
        }
        let lost_key = match scope {
            Scope::KeysOf(app_id) => missing.keys.get(&app_id),
            Scope::Everything => missing.keys.first(),
            Scope::Cluster | Scope::App(_) => None,
        };
        lost_key.map_or(Ok(()), |app_id| behind(format!("a key of app {app_id}")))
    }

    /// Whether `state` lacks a root that an earlier log of this process had in force.
    pub(crate) fn misses_a_root(&self, state: &State) -> bool {
        self.seen.iter().any(|seen| history::loses_a_root(seen, state))
    }

    /// Adds to the trusted sharings. Those in force in `state` are never the ones that make room.
    pub(crate) fn trust(&mut self, sharings: Sharings, state: &State) {
        for newest in Sharings::of(state).filter(|_| self.trusts(state)).into_iter().chain([sharings]) {
            self.trusted.retain(|other| *other != newest);
            self.trusted.push_back(newest);
        }
        self.trusted.drain(..self.trusted.len().saturating_sub(TRUSTED_MAX));
    }

    /// The trusted sharings, for the sealed store that also has the log. `None` while that log lacks something, because a new process
    /// would not know what.
    pub fn record(&self) -> Option<Vec<u8>> {
        self.seen.is_empty().then(|| self.trusted.iter().flat_map(|sharings| sharings.0).collect())
    }

    /// Trusts what [`Self::record`] gave. It must come from the same sealed store as the log, so that the host can roll back only both.
    pub fn restore(&mut self, record: &[u8]) {
        for sharings in record.as_chunks().0.iter().copied().map(Sharings) {
            self.trusted.retain(|other| *other != sharings);
            self.trusted.push_back(sharings);
        }
    }

    /// Notes that another log begins. `last` is the last state of the one that ends, if the node had confirmed that state.
    pub fn begin_log(&mut self, last: Option<State>) {
        self.seen.extend(last);
        self.missing = None;
    }

    /// Whether [`Self::compare`] has anything to do.
    pub fn is_behind(&self) -> bool {
        !self.seen.is_empty()
    }

    /// Compares the present state with those of earlier logs, and returns the actions to propose again.
    ///
    /// A log only gains decisions, so a result that is out of date refuses too much and never too little.
    pub fn compare(&mut self, state: &State) -> Vec<ProofRow> {
        let (mut all, mut actions) = (Missing::default(), BTreeMap::new());
        self.seen.retain(|seen| {
            let missing = Missing::between(seen, state);
            let is_needed = !missing.is_empty();
            all.objects.extend(missing.objects);
            all.keys.extend(missing.keys);
            actions.extend(history::lost_actions(seen, state).into_iter().map(|proof| (proof.action.id(), proof.clone())));
            is_needed
        });
        self.missing = Some(all);
        actions.into_values().collect()
    }

    /// The objects and the apps for which this process refuses to use its shares, by their names in the API.
    pub fn missing(&self) -> BTreeSet<String> {
        let Some(missing) = &self.missing else { return BTreeSet::new() };
        missing.objects.iter().map(Object::path_name).chain(missing.keys.iter().map(ToString::to_string)).collect()
    }
}
