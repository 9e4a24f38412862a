//! The leader's part in ceremonies: it gathers the view, and proposes the planner's act.

use std::collections::{BTreeMap, BTreeSet};

use dstack_ledger::health::participant_name;
use dstack_ledger::planner::{self, View};
use dstack_protocol::NodeIndex;
use dstack_protocol::ceremony::StepKind;
use dstack_protocol::command::Command;
use dstack_protocol::state::State;
use tokio::time::Instant;
use tracing::{error, info};

use super::observation::Progress;
use super::outbox::Outbox;
use super::parts::Parts;
use crate::ports::read;

#[derive(Default)]
pub(super) struct Leader {
    /// The last progress that this node saw while it led, and when.
    seen: Option<(Progress, Instant)>,
    /// When this node first saw each node's present number of failures.
    failed: BTreeMap<(NodeIndex, u32), Instant>,
}

impl Leader {
    /// `rejected` was found at `progress`, so nothing is done if the state has moved since.
    pub(super) fn act(&mut self, parts: &Parts, progress: Progress, rejected: &BTreeSet<NodeIndex>, outbox: &mut Outbox) {
        let leads = parts.log.leads();
        self.seen.take_if(|(seen, _)| !leads || *seen != progress);
        if !leads {
            return;
        }
        let (waited, silent) = (self.seen.get_or_insert_with(|| (progress, Instant::now())).1.elapsed(), (parts.silent)());
        let next = |state: &State| {
            let first_seen = |failure| (failure, self.failed.get(&failure).copied().unwrap_or_else(Instant::now));
            self.failed = state.resharing.failures.clone().into_iter().map(first_seen).collect();
            let since_failure = &self.failed.iter().map(|((index, _), at)| (*index, at.elapsed())).collect();
            let view = View { since_failure, state, cluster_id: &parts.cluster_id, silent: &silent, rejected, waited, roots: parts.roots };
            planner::next(&view).filter(|_| Progress::of(state) == progress).map(|act| (describe(state, &act), act))
        };
        if let Ok(Some((description, act))) = read(&*parts.log, next) {
            let is_abort = matches!(&act, Command::Step(step) if step.kind == StepKind::Aborted);
            match outbox.propose(parts, act) {
                true if is_abort => error!("{description}"),
                true => info!("{description}"),
                false => {}
            }
        }
    }
}

fn describe(state: &State, act: &Command) -> String {
    let name = |index: &NodeIndex| participant_name(state, *index);
    let names = |indices: &[NodeIndex]| {
        if indices.is_empty() { "nobody".to_owned() } else { indices.iter().map(name).collect::<Vec<_>>().join(", ") }
    };
    match (act, &state.attempt) {
        (Command::Open(open), _) => {
            format!("opening {}, attempt {}: from {} to {}", open.what.name(), open.attempt, names(&open.dealers), names(&open.holders))
        }
        (Command::Step(step), Some(attempt)) if step.kind == StepKind::Aborted => {
            let (what, convicted) = (attempt.open.what.name(), names(&attempt.convicted.iter().copied().collect::<Vec<_>>()));
            format!(
                "{what} aborted, attempt {}; proven to lie: {convicted}; silent or rejected: {}",
                attempt.open.attempt,
                names(&step.blamed)
            )
        }
        (Command::Step(step), Some(attempt)) if step.kind == StepKind::Switched => {
            format!("{} complete, epoch {}", attempt.open.what.name(), attempt.open.new_epoch)
        }
        _ => format!("enough nodes use epoch {}, so older shares are erased", state.epoch),
    }
}
