//! `dstack custodian deal`: a custodian's part in a recovery.
//!
//! Never: opens a connection, or decrypts the key before the request has passed every check.

use std::path::PathBuf;

use clap::Args;
use dstack_protocol::governance::Object;
use dstack_protocol::state::State;
use dstack_protocol::{ClusterId, Wire as _};
use dstack_runtime::clock::{Clock as _, SystemClock};

use super::key_file::{KeyFile, random};
use super::memory::{self, Memory};
use super::request::{self, Deals, Request};
use super::verification::{Pinned, Verified, allowed_names};
use crate::failure::{CommandResult, Failure};
use crate::node_tcb::NodeTcb;
use crate::operator::{Yes, consent};
use crate::policy::description::utc;
use crate::rehearsal::is_rehearsal;
use crate::{args, files};

pub(super) const HELP: &str =
    "Verifies the operators' signatures, the package and the evidence of every new node, shows them, and asks. Before
you agree, confirm with the operators that the cluster is lost, and compare each measurement with a build that
you trust. This machine's clock must be right. Only the new nodes can decrypt the file that results.

Example: dstack custodian deal request.bin --cluster-id HEX --key carol.age --out carol.deal";

#[derive(Args)]
pub(crate) struct Arguments {
    /// File that `recover submit --request-out` wrote.
    request: PathBuf,
    /// Cluster id from your own records. Never take it from the sender of the request.
    #[arg(long, value_parser = args::hash)]
    cluster_id: [u8; 32],
    #[command(flatten)]
    key: KeyFile,
    #[command(flatten)]
    memory: Memory,
    /// Do not compare the request with the last proof. Former operators could then obtain this custodian's shares.
    #[arg(long, conflicts_with = "memory")]
    without_memory: bool,
    /// File for the Deals. Only an earlier file of Deals is overwritten.
    #[arg(long)]
    out: PathBuf,
    #[command(flatten)]
    tcb: NodeTcb,
    #[command(flatten)]
    yes: Yes,
    /// Deal only for a scratch cluster of `recover plan --rehearse`. Always give this when you are told that it is practice.
    #[arg(long)]
    rehearsal: bool,
    /// Verify and show the request, but deal nothing.
    #[arg(long)]
    dry_run: bool,
}

const DO_NOT_DEAL: &str = "nothing was dealt; tell the operators and the other custodians, by a channel that you trust";

pub(super) fn run(arguments: &Arguments) -> CommandResult {
    let cluster_id = ClusterId(arguments.cluster_id);
    let path = arguments.memory.path(&arguments.key.key, &cluster_id);
    let forgotten = || {
        let hint = "check --cluster-id, or name the file that `custodian prove` wrote with --memory; --without-memory is the last resort";
        Failure::usage(format!("{} does not exist", path.display()), hint)
    };
    let seen = if arguments.without_memory { None } else { Some(memory::load(&path)?.ok_or_else(forgotten)?) };
    let pinned = Pinned { cluster_id, seen, tcb: arguments.tcb.policy(), now: SystemClock::new().now() };
    let request: Request = request::load(&arguments.request, "recover submit")?;
    let verified = Verified::new(&pinned, &request).map_err(|what| Failure::wrong(what, DO_NOT_DEAL))?;
    match (arguments.rehearsal, is_rehearsal(verified.definition.genesis())) {
        (true, false) => return Err(Failure::wrong("this is no rehearsal: the request asks for your REAL shares", DO_NOT_DEAL)),
        (false, true) => {
            return Err(Failure::usage("the request is for a scratch cluster", "give --rehearsal, which protects your real shares"));
        }
        (true, true) | (false, false) => {}
    }
    let key = arguments.key.open()?;
    if !verified.may_deal(&key) {
        return Err(Failure::wrong("this key is not among the custodians that may deal in this recovery", "ask another custodian"));
    }
    let shown = describe(&pinned, &request, &verified);
    if arguments.dry_run {
        return Ok(format!("{shown}state=dry-run\n"));
    }
    let deals = verified.deal(&key, &random()?, &consent(&shown, arguments.yes)?);
    let deals = deals.map_err(|code| Failure::wrong(format!("the shares do not fit this recovery: {code}"), DO_NOT_DEAL))?;
    let write = if request::read_deals(&arguments.out).is_ok() { files::replace } else { files::write_new };
    write(&arguments.out, &Deals(deals).encode())?;
    Ok(format!("{shown}state=dealt\n"))
}

fn describe(pinned: &Pinned, request: &Request, verified: &Verified) -> String {
    let mut text = crate::recover::describe(&request.recovery, &verified.state);
    text += &format!("GIVE YOUR SHARES OF THE ROOTS to these nodes, any {} of which can use them\n", verified.definition.genesis().t);
    for (seat, node) in &verified.holders {
        let software = if node.software_root() { ", SOFTWARE ROOT: no hardware" } else { "" };
        text += &format!("  seat {:<8} {} {}{software}\n", seat.0, node.platform().name(), hex::encode(node.platform_identity()));
        for name in allowed_names(&verified.state.governance, node) {
            text += &format!("    measurement {}\n", hex::encode(name.measurement));
        }
        // A revoked measurement stays among the allowed ones.
        let was_allowed = |seen: &State| {
            allowed_names(&seen.governance, node).any(|name| !seen.governance.revoked.contains(&Object::Measurement(name.measurement)))
        };
        if !pinned.seen.as_ref().is_none_or(was_allowed) {
            text += "    WARNING: this measurement was not allowed at your last proof\n";
        }
    }
    text + &match &pinned.seen {
        Some(seen) => format!("nothing contradicts your proof of {}\n", utc(seen.log_time)),
        None => "WARNING: without your memory, nothing shows that the signers are still the operators\n".to_owned(),
    }
}
