//! `dstack policy revoke` and `unrevoke`: revocations and their reversal.

use clap::Args;
use dstack_protocol::governance::{ActionKind, Object};
use dstack_protocol::limits::MEASUREMENT_BYTES_MAX;
use dstack_protocol::{AppId, Generation, Platform, Seat};

use super::entry::ActionArguments;
use crate::args;
use crate::failure::{CommandResult, Failure};

pub(crate) const HELP: &str = "A revocation needs r signatures, has no timelock, and voids the pending actions on its object. Revoking a
node's seat, measurement or platform excludes the node at once. That needs k signatures, unless enough of the other
nodes sign that they serve now; the remaining numbers are shown before you confirm.

Examples: dstack policy revoke --genesis cluster --app-id $APP --key alice.key
          dstack policy revoke --genesis cluster --measurement $COMPOSE_HASH --key alice.key";

pub(crate) const UNDO_HELP: &str = "If the cluster has stopped for lack of the revoked node, keep that node running, sign offline, and send
k signatures together. A node that refuses the base version names the right one.

Example: dstack policy unrevoke --genesis cluster --seat 2 --base-version 1 --key alice.key --sign-only undo.bin
         dstack policy approve --genesis cluster --entry undo.bin --key bob.key --sign-only approval.bin
         dstack policy submit --genesis cluster undo.bin approval.bin";

#[derive(Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    action: ActionArguments,
    #[command(flatten)]
    target: Target,
}

#[derive(Args)]
#[group(required = true, multiple = false)]
struct Target {
    /// App id, hex.
    #[arg(long, value_parser = args::app_id)]
    app_id: Option<AppId>,
    /// A measurement of nodes, a compose hash or an image hash, hex. An image id or MRTD of Google Cloud revokes guests, and no node.
    #[arg(long)]
    measurement: Option<String>,
    /// Platform name.
    #[arg(long, value_parser = args::platform)]
    platform: Option<Platform>,
    /// Seat number.
    #[arg(long)]
    seat: Option<u16>,
    /// Generation number.
    #[arg(long)]
    generation: Option<u32>,
    /// The delegation, including all apps adopted under it.
    #[arg(long)]
    delegation: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Direction {
    Revoke,
    Undo,
}

pub(crate) fn run(arguments: &Arguments, way: Direction) -> CommandResult {
    let object = arguments.target.object()?;
    let kind = match way {
        Direction::Revoke => ActionKind::Revoke,
        Direction::Undo => ActionKind::Unrevoke,
    };
    let is_of_guests = kind == ActionKind::Revoke && !matches!(object, Object::Seat(_));
    let out = arguments.action.propose(kind, object, Vec::new())?;
    if is_of_guests && out.contains("\nstate=applied\n") {
        eprintln!("note: running guests keep the keys that they hold; stop them");
    }
    Ok(out)
}

impl Target {
    fn object(&self) -> Result<Object, Failure> {
        if let Some(app_id) = self.app_id {
            return Ok(Object::App(app_id));
        }
        if let Some(text) = &self.measurement {
            let bytes = args::hex_bytes(text).map_err(|why| Failure::usage(format!("--measurement: {why}"), "give its bytes in hex"))?;
            if bytes.len() > MEASUREMENT_BYTES_MAX {
                let what = format!("--measurement has {} bytes, at most {MEASUREMENT_BYTES_MAX}", bytes.len());
                return Err(Failure::usage(what, "give a compose hash (32), or a node's measurement"));
            }
            return Ok(Object::Measurement(bytes));
        }
        if let Some(platform) = self.platform {
            return Ok(Object::Platform(platform));
        }
        if let Some(seat) = self.seat {
            return Ok(Object::Seat(Seat(seat)));
        }
        if self.delegation {
            return Ok(Object::Delegation);
        }
        match self.generation {
            Some(generation) => Ok(Object::Generation(Generation(generation))),
            None => Err(Failure::usage(
                "nothing to revoke is named",
                "give --app-id, --measurement, --platform, --seat, --generation or --delegation",
            )),
        }
    }
}
