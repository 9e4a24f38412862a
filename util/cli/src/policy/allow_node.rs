//! `dstack policy allow-node`: approval of a node measurement.
//!
//! Reviewing the measured code is up to the operators.

use clap::Args;
use dstack_protocol::Platform;
use dstack_protocol::governance::{ActionKind, Object};
use dstack_protocol::limits::MEASUREMENT_BYTES_MAX;

use super::entry::ActionArguments;
use crate::args;
use crate::failure::{CommandResult, Failure};

pub(crate) const HELP: &str = "Needs k approvals and waits for the timelock. To find the measurement of a refused node, call Onboard on it,
or run `dstack evidence show` on its evidence.

Example: dstack policy allow-node --genesis cluster --platform tdx --measurement $MEASUREMENT --key alice.key";

#[derive(Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    action: ActionArguments,
    /// Platform of the nodes.
    #[arg(long, value_parser = args::platform)]
    platform: Platform,
    /// Measurement of the nodes, hex.
    #[arg(long)]
    measurement: String,
}

pub(crate) fn run(arguments: &Arguments) -> CommandResult {
    let bytes =
        args::hex_bytes(&arguments.measurement).map_err(|why| Failure::usage(format!("--measurement: {why}"), "give its bytes in hex"))?;
    if bytes.is_empty() || bytes.len() > MEASUREMENT_BYTES_MAX {
        let what = format!("--measurement has {} bytes, expected 1 to {MEASUREMENT_BYTES_MAX}", bytes.len());
        return Err(Failure::usage(what, "give the measurement as the refused node tells it"));
    }
    let (object, body) = (Object::Measurement(bytes), vec![arguments.platform.byte()]);
    arguments.action.propose(ActionKind::AllowNodeMeasurement, object, body)
}
