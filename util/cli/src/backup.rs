//! `dstack backup`: copies of the state export, and their verification.
//!
//! An export holds the policies, the revocations and the custodians' package, and no secret. Source: threshold.md §7; ADR 0044.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Subcommand};
use dstack_ledger::commands::backup;
use dstack_ledger::{recovery, view};
use dstack_protocol::Wire as _;
use dstack_protocol::log::CosignedTreeHead;
use dstack_protocol::recovery::{EXPORT_FILE, EXPORT_PART_BYTES, Export, Landmark};
use dstack_protocol::rpc::PATH_EXPORT;
use dstack_protocol::state::{STATE_BYTES_MAX, State};

use crate::cluster::ClusterFolder;
use crate::failure::{CommandResult, Failure};
use crate::nodes::{CallError, NodeArguments, Nodes, PAUSE, block_on};
use crate::policy::description::utc;
use crate::waiting::Waiting;
use crate::{args, files, landmark};

#[derive(Subcommand)]
pub(crate) enum Command {
    /// Copy the newest state export from the nodes. With the custodians, it is all that a recovery needs.
    #[command(
        after_help = "Nodes export their state once custodians are named. The copy replaces an older one in that folder.\n\nExample: dstack backup pull --genesis cluster --out backup"
    )]
    Pull(Pull),
    /// Verify that a copy, or a node's data folder, is genuine, current and enough for a recovery.
    #[command(
        after_help = "Needs no node and no key, and changes no file.\n\nExample: dstack backup verify --genesis cluster --data backup"
    )]
    Verify(Verify),
}

#[derive(Args)]
pub(crate) struct Pull {
    #[command(flatten)]
    nodes: NodeArguments,
    /// Folder of the copy.
    #[arg(long)]
    out: PathBuf,
    /// How long to wait for a current export.
    #[arg(long, default_value = "60s", value_parser = args::duration)]
    timeout: Duration,
    /// Fetch and verify, but write nothing.
    #[arg(long)]
    dry_run: bool,
}

#[derive(Args)]
pub(crate) struct Verify {
    /// Your genesis folder.
    #[arg(long)]
    genesis: PathBuf,
    /// A node's data folder, or the folder of `backup pull`.
    #[arg(long)]
    data: PathBuf,
    #[command(flatten)]
    waivers: Waivers,
}

/// Consent to an export that this operator's memory contradicts or cannot confirm.
#[derive(Args, Debug, Clone, Copy, Default)]
pub(crate) struct Waivers {
    /// Accept an export that lacks governance actions which this genesis folder has seen. A recovery from it undoes them.
    #[arg(long)]
    accept_older: bool,
    /// Accept an export whose nodes this genesis folder has never seen. Whoever had the disk may have forged it.
    #[arg(long)]
    accept_unknown_signers: bool,
}

pub(crate) fn run(command: Command) -> CommandResult {
    match command {
        Command::Pull(arguments) => block_on(pull(&arguments)),
        Command::Verify(arguments) => verify(&arguments),
    }
}

fn verify(arguments: &Verify) -> CommandResult {
    let folder = ClusterFolder::load(&arguments.genesis)?;
    let (_, state) = load(&folder, &arguments.data)?;
    let text = summary(&state) + &compare(landmark::recall(&folder)?.as_ref(), &state, arguments.waivers)?;
    if backup::newest_counting(&state).is_none_or(|package| package.attempt.custodians != view::custodians(&state)) {
        let what = "too few custodians have proved that they can open a package for the present set";
        return Err(Failure::wrong(what, "have them run `dstack custodian prove`, then pull again").with_stdout(text));
    }
    Ok(text + "state=verified\n")
}

async fn pull(arguments: &Pull) -> CommandResult {
    let (nodes, mut waiting) = (Nodes::new(&arguments.nodes)?, Waiting::new());
    let mut last = Failure::unable("too few nodes agree on the cluster's head", "see `dstack cluster status`");
    // A node could offer a genuine export from before the latest package, whose custodians have destroyed their keys since.
    let copied = load(&nodes.folder, &arguments.out).ok().and_then(|(_, state)| recovery::landmark(&state));
    let fetching = async {
        let seen = loop {
            match landmark::observe(&nodes).await {
                Some(seen) => break seen,
                None => waiting.on(format!("{} nodes that agree on the cluster's head", nodes.folder.genesis.t)),
            }
            tokio::time::sleep(PAUSE).await;
        };
        loop {
            for address in &nodes.addresses {
                // One slow node must not use up the time of the others.
                let turn = tokio::time::timeout(arguments.timeout / u32::from(nodes.folder.genesis.n), download(&nodes, address));
                let slow = |_| Failure::unable(format!("{address} is too slow"), "give a longer --timeout");
                let export = turn.await.map_err(slow).and_then(|export| export.map_err(|error| error.failure()));
                let verified = export.and_then(|export| verified(&nodes.folder, export, address));
                match verified.and_then(|found| compare(Some(&seen), &found.1, Waivers::default()).map(|_| found)) {
                    Ok((_, state)) if copied.is_some_and(|copied| copied.founders == seen.founders && copied.size > state.size) => {
                        last = Failure::wrong(format!("{address} offers an export that is older than the copy"), "keep the copy");
                    }
                    Ok((export, state)) => return (seen, export, state),
                    Err(failure) => last = failure,
                }
            }
            waiting.on("an export with the latest changes and a package for custodians");
            tokio::time::sleep(PAUSE).await;
        }
    };
    let Ok((seen, export, state)) = tokio::time::timeout(arguments.timeout, fetching).await else { return Err(last) };
    // A cluster whose disks were all rolled back must not replace a good copy.
    compare(landmark::recall(&nodes.folder)?.as_ref(), &state, Waivers { accept_unknown_signers: true, ..Waivers::default() })?;
    if arguments.dry_run {
        return Ok(summary(&state) + "state=dry-run\n");
    }
    files::make_folder(&arguments.out)?;
    files::replace_atomically(&arguments.out.join(EXPORT_FILE), &export.encode())?;
    landmark::keep(&nodes.folder, &seen)?;
    Ok(summary(&state) + "state=pulled\n")
}

async fn download(nodes: &Nodes, address: &str) -> Result<Export, CallError> {
    let wrong = |what: String| CallError::Answer { address: address.to_owned(), what };
    let cosigned = CosignedTreeHead::decode(&nodes.get(address, PATH_EXPORT).await?.body).map_err(|error| wrong(error.to_string()))?;
    let mut state = Vec::new();
    for number in 0..=STATE_BYTES_MAX / EXPORT_PART_BYTES {
        let part = nodes.get(address, &format!("{PATH_EXPORT}/{}/{number}", cosigned.head.size)).await?.body;
        state.extend_from_slice(&part);
        if part.len() != EXPORT_PART_BYTES {
            return Ok(Export { cosigned, state });
        }
    }
    Err(wrong(format!("a state of more than {STATE_BYTES_MAX} bytes")))
}

/// Reads and verifies the export in `data`. [`compare`] must follow.
pub(crate) fn load(folder: &ClusterFolder, data: &Path) -> Result<(Export, State), Failure> {
    let path = data.join(EXPORT_FILE);
    if !path.exists() {
        let hint = "give a node's data folder or that of `dstack backup pull`; nodes export their state once custodians are named";
        return Err(Failure::unable(format!("{} does not exist", path.display()), hint));
    }
    let source = path.display().to_string();
    let export = Export::decode(&files::read(&path, Export::BYTES_MAX)?);
    verified(folder, export.map_err(|error| Failure::wrong(format!("{source}: {error}"), ANOTHER))?, &source)
}

fn verified(folder: &ClusterFolder, export: Export, source: &str) -> Result<(Export, State), Failure> {
    let state = recovery::verify_export(&folder.first_definition()?, &export);
    Ok((export, state.map_err(|why| Failure::wrong(format!("{source}: {why}"), ANOTHER))?))
}

/// Compares an exported state with what the operator has seen of the running cluster. Returns notes and warnings.
pub(crate) fn compare(known: Option<&Landmark>, state: &State, waivers: Waivers) -> CommandResult {
    let found = recovery::landmark(state).ok_or_else(|| Failure::wrong("the export is of a cluster without roots", ANOTHER))?;
    compare_landmarks(known, &found, waivers)
}

fn compare_landmarks(known: Option<&Landmark>, found: &Landmark, waivers: Waivers) -> CommandResult {
    let waive = |is_waived: bool, what: String, hint: &str| match is_waived {
        true => Ok(format!("WARNING: {what}\n")),
        false => Err(Failure::wrong(what, format!("{ANOTHER}; {hint}"))),
    };
    let mut text = String::new();
    if let Some(known) = known.filter(|known| (known.lineage, known.actions) > (found.lineage, found.actions)) {
        let what = format!(
            "the export is older than a head that this genesis folder has seen\n  export  {}\n  seen    {}",
            line(found),
            line(known)
        );
        text += &waive(waivers.accept_older, what, "only if none is newer, give --accept-older and repeat the missing revocations")?;
    } else if let Some(known) = known.filter(|known| known.lineage == found.lineage && known.size > found.size) {
        text += &format!("note: a later head was seen, without further governance actions: {}\n", line(known));
    }
    if known.is_none_or(|known| known.founders != found.founders) {
        let what = "this genesis folder has never seen the nodes that signed the export, so it may be forged".to_owned();
        let hint = "or take head.bin from an operator who used this lineage while it ran; the last resort is --accept-unknown-signers";
        text += &waive(waivers.accept_unknown_signers, what, hint)?;
    }
    Ok(text)
}

fn line(Landmark { lineage, actions, size, log_root, log_time, .. }: &Landmark) -> String {
    format!("lineage {lineage}, size {size}, {actions} actions, {}, root {}", utc(*log_time), hex::encode(log_root))
}

/// Date, contents and packages of an exported state.
pub(crate) fn summary(state: &State) -> String {
    let mut text = format!("export of cluster {}\n", state.genesis.cluster_id());
    text.extend(recovery::landmark(state).map(|landmark| format!("  head          {}\n", line(&landmark))));
    text += &format!("  contains      {} apps, {} revocations\n", state.apps.len(), state.governance.revoked.len());
    for (number, package) in &state.packages {
        let (open, proved) = (&package.attempt.open, package.proofs.len());
        let remark = if backup::current(state) == Some(package) { "" } else { "; DUE FOR REPLACEMENT" };
        text += &format!(
            "  package {number:<5} {} of {} custodians, {proved} proved, made {}{remark}\n",
            open.t,
            open.holders.len(),
            utc(package.made)
        );
    }
    text
}

const ANOTHER: &str = "use another node's disk or another copy";

#[cfg(test)]
mod tests {
    use dstack_protocol::UnixMillis;

    use super::*;

    #[test]
    fn each_doubt_about_an_export_needs_its_own_waiver() {
        let known = Landmark { lineage: 1, founders: [1; 32], actions: 5, size: 90, log_root: [2; 32], log_time: UnixMillis(0) };
        let accepted = |known: Option<&Landmark>, found: Landmark| {
            let waivers = [(false, false), (true, false), (false, true), (true, true)];
            waivers.map(|(accept_older, accept_unknown_signers)| {
                compare_landmarks(known, &found, Waivers { accept_older, accept_unknown_signers }).is_ok()
            })
        };
        assert_eq!(accepted(Some(&known), Landmark { size: 80, ..known }), [true; 4]);
        assert_eq!(accepted(Some(&known), Landmark { actions: 4, size: 99, ..known }), [false, true, false, true]);
        assert_eq!(accepted(Some(&known), Landmark { founders: [3; 32], lineage: 2, actions: 9, ..known }), [false, false, true, true]);
        assert_eq!(accepted(None, known), [false, false, true, true]);
        assert_eq!(accepted(Some(&known), Landmark { founders: [3; 32], lineage: 0, actions: 9, ..known }), [false, false, false, true]);
    }
}
