//! `dstack policy resume`. Owns: the moment up to which log time may leap. Never: judges whether the nodes' clocks are right; operators do.

use clap::Args;
use dstack_protocol::UnixMillis;
use dstack_protocol::governance::{ActionKind, Object};
use dstack_runtime::clock::{Clock as _, SystemClock};

use super::entry::{self, Signing};
use crate::args;
use crate::failure::CommandResult;
use crate::nodes::{NodeArguments, Nodes};

pub(crate) const HELP: &str =
    "Log time goes ahead by a day at once and by three seconds for each second that passes, not more: wrong clocks could else throw it
years ahead, and nothing takes it back. After a longer stop k operators allow the step. First make sure that the nodes' clocks are right.

Example: dstack policy resume --genesis cluster --key alice.key";

/// How far ahead of this machine's clock log time may leap, where nothing is said: time for the others to approve.
const AHEAD_MS: u64 = 24 * 3_600_000;

#[derive(Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    nodes: NodeArguments,
    #[command(flatten)]
    signing: Signing,
    /// Up to this moment, like 2026-01-31T12:00:00Z; without it a day after this machine's clock.
    #[arg(long, value_parser = args::time)]
    until: Option<UnixMillis>,
}

pub(crate) fn run(arguments: &Arguments) -> CommandResult {
    let nodes = Nodes::new(&arguments.nodes)?;
    let until = arguments.until.unwrap_or_else(|| SystemClock::new().now().plus_ms(AHEAD_MS));
    entry::propose(&nodes, &arguments.signing, ActionKind::Resume, Object::Settings, until.0.to_be_bytes().to_vec())
}
