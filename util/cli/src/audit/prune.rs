//! `dstack audit prune`, and the check of an archive that precedes every signature under such an action.
//!
//! Never: deletes anything itself. Each node does, once `k` operators have approved and the timelock is over. Source: ADR 0051.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use dstack_protocol::governance::{Action, ActionKind, Object};
use dstack_protocol::log::CosignedTreeHead;
use dstack_protocol::printable::line;
use dstack_protocol::{UnixMillis, Wire as _};
use dstack_runtime::clock::{Clock as _, SystemClock};

use super::replay::Replay;
use crate::args;
use crate::cluster::ClusterFolder;
use crate::failure::{CommandResult, Failure};
use crate::policy::description::utc;
use crate::policy::entry::{self, ActionArguments};

pub(super) const HELP: &str =
    "Verifies the archive, and proposes that the nodes delete the records up to its newest cosigned tree head that is
older than --keep. The action needs k approvals and waits for the timelock. Every other operator approves with
an archive of their own: dstack policy approve ACTION --archive DIR. Nodes delete whole files only.

Example: dstack audit prune --genesis cluster --archive archive --keep 90d --key alice.key";

#[derive(Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    action: ActionArguments,
    /// Archive that holds the records.
    #[arg(long)]
    archive: PathBuf,
    /// Age up to which records stay on the nodes.
    #[arg(long, default_value = "30d", value_parser = args::duration)]
    keep: Duration,
}

pub(super) fn run(arguments: &Arguments) -> CommandResult {
    let nodes = arguments.action.connect()?;
    require_apart(&arguments.archive)?;
    let keep_ms = u64::try_from(arguments.keep.as_millis()).unwrap_or(u64::MAX);
    let cutoff = UnixMillis(SystemClock::new().now().0.saturating_sub(keep_ms));
    let mut chosen = None;
    Replay::new(&nodes.folder, Some(&arguments.archive), None)?.certified_part(|verifier| {
        // Before the first beacon the log has no time, so a head there has no known age.
        let is_old = verifier.log_time() > UnixMillis(0) && verifier.log_time() <= cutoff;
        if let Some(certified) = verifier.certified().filter(|it| it.head().size == verifier.size() && is_old) {
            chosen = Some((certified.cosigned().encode(), verifier.log_time()));
        }
    })?;
    let Some((cosigned, time)) = chosen else {
        let what = format!("the archive has no cosigned tree head from before {}", utc(cutoff));
        return Err(Failure::wrong(what, "nothing is old enough to prune; give a shorter --keep, or run `dstack audit archive` first"));
    };
    tell(&arguments.archive, time);
    entry::propose(&nodes, &arguments.action, ActionKind::PruneAuditLog, Object::AuditLog, cosigned)
}

/// If `action` prunes the log, verifies that `archive` holds every record that it would delete.
pub(crate) fn check_archive(folder: &ClusterFolder, action: &Action, archive: Option<&Path>) -> Result<(), Failure> {
    if action.kind != ActionKind::PruneAuditLog {
        return Ok(());
    }
    let unchecked = "this action deletes audit records, so it is signed only after an archive of them was verified";
    let archive =
        archive.ok_or_else(|| Failure::usage(unchecked, "run `dstack audit archive --archive DIR`, and add --archive DIR here"))?;
    require_apart(archive)?;
    let cosigned = CosignedTreeHead::decode(&action.body).map_err(|error| Failure::wrong(error.to_string(), "do not sign it"))?;
    let (size, mut time) = (cosigned.head.size, None);
    let mut replay = Replay::new(folder, Some(archive), None)?;
    replay.verifier.add_head(cosigned);
    let verifier = replay.certified_part(|verifier| time = time.or((verifier.size() == size).then(|| verifier.log_time())))?;
    let Some(time) = time else {
        let what =
            format!("the action deletes the records before {size}, and the archive does not reach that; it ends at {}", verifier.size());
        return Err(Failure::wrong(what, "extend it with `dstack audit archive`"));
    };
    tell(archive, time);
    Ok(())
}

/// A node deletes its own records after this action, and its folder is the first thing to go when it is replaced.
fn require_apart(archive: &Path) -> Result<(), Failure> {
    let archive = archive.canonicalize().unwrap_or_else(|_| archive.to_owned());
    let Some(folder) = archive.ancestors().find(|folder| folder.join("standing").is_file() && folder.join("raft").is_dir()) else {
        return Ok(());
    };
    let what = format!("the archive lies in {}, the data folder of a node, and would be LOST with it", folder.display());
    Err(Failure::wrong(what, "make one elsewhere with `dstack audit archive --archive DIR`"))
}

/// On stderr, where the question before a signature appears.
fn tell(archive: &Path, time: UnixMillis) {
    let archive = line(&archive.display().to_string());
    let _closed_pipe = writeln!(std::io::stderr(), "{archive} holds every record that this action deletes: those up to {}", utc(time));
}
