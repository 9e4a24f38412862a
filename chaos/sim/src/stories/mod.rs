//! Scripted runs. A seed repeats a run only on its own commit, so every bug that a seed found is kept here as a story.
//!
//! A story begins with the start of the nodes, and ends like every run: its faults end, and the rules are checked.

mod consensus;

use crate::faults::Script;
use crate::plan::Plan;

#[derive(Clone)]
pub(crate) struct Story {
    pub(crate) name: &'static str,
    pub(crate) plan: Plan,
    pub(crate) script: Script,
}

/// Makes a story of each function, under the function's name.
macro_rules! stories {
    ($($module:ident :: $script:ident: $plan:expr,)*) => {
        [$(Story { name: stringify!($script), plan: $plan, script: |world| Box::pin($module::$script(world)) }),*]
    };
}

pub(crate) fn all() -> Vec<Story> {
    let bugs = stories![
        consensus::stale_leader_returns: Plan::RAFT,
    ];
    bugs.into()
}
