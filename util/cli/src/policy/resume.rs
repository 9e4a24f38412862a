//! `dstack policy resume`: permission for log time to catch up after an outage.
//!
//! Checking the nodes' clocks is up to the operators.

use clap::Args;
use dstack_protocol::UnixMillis;
use dstack_protocol::governance::{ActionKind, Object};
use dstack_runtime::clock::{Clock as _, SystemClock};

use super::entry::ActionArguments;
use crate::args;
use crate::failure::CommandResult;

pub(crate) const HELP: &str = "Log time advances by at most a day at once, plus three seconds for each second that passes. Otherwise wrong
clocks could move it years ahead, which cannot be undone. After a longer outage, k operators must allow the
jump. First make sure that the nodes' clocks are right.

Example: dstack policy resume --genesis cluster --key alice.key";

/// Default limit ahead of this machine's clock. It leaves the other operators time to approve.
const AHEAD_MS: u64 = 24 * 3_600_000;

#[derive(Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    action: ActionArguments,
    /// Time up to which log time may jump, such as 2026-01-31T12:00:00Z [default: a day from now]
    #[arg(long, value_parser = args::time)]
    until: Option<UnixMillis>,
}

pub(crate) fn run(arguments: &Arguments) -> CommandResult {
    let until = arguments.until.unwrap_or_else(|| SystemClock::new().now().plus_ms(AHEAD_MS));
    arguments.action.propose(ActionKind::Resume, Object::Settings, until.0.to_be_bytes().to_vec())
}
