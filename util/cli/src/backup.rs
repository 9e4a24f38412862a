//! `dstack backup`: copies of the state export, and their verification.
//!
//! An export holds the policies, the revocations and the custodians' package, and no secret. Source: threshold.md §7; ADR 0044.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use dstack_ledger::commands::backup;
use dstack_ledger::{recovery, view};
use dstack_protocol::Wire as _;
use dstack_protocol::log::CosignedTreeHead;
use dstack_protocol::recovery::{EXPORT_FILE, EXPORT_PART_BYTES, Export, Landmark};
use dstack_protocol::rpc::PATH_EXPORT;
use dstack_protocol::state::{STATE_BYTES_MAX, State};

use crate::cluster::ClusterFolder;
use crate::context::GenesisArgument;
use crate::failure::{CommandResult, Failure};
use crate::nodes::{CallError, NodeArguments, Nodes, PAUSE, block_on};
use crate::policy::description::{headline, utc};
use crate::waiting::Waiting;
use crate::{args, files, landmark, revocations_seen};

#[derive(Subcommand)]
pub(crate) enum Command {
    /// Copy the newest state export from the nodes. With the custodians, it is all that a recovery needs.
    #[command(
        after_help = "Nodes export their state once custodians are named. The copy replaces only an older one of the same cluster.\n\nExample: dstack backup pull --genesis cluster --out backup"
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
    #[command(flatten)]
    genesis: GenesisArgument,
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
        Command::Pull(arguments) => block_on(pull(&arguments, Nodes::new(&arguments.nodes)?)),
        Command::Verify(arguments) => verify(&arguments),
    }
}

fn verify(arguments: &Verify) -> CommandResult {
    let folder = ClusterFolder::load(&arguments.genesis)?;
    let (_, state) = load(&folder, &arguments.data)?;
    let text = summary(&state) + &compare_with_memory(&folder, &state, arguments.waivers)?;
    if backup::newest_counting(&state).is_none_or(|package| package.attempt.custodians != view::custodians(&state)) {
        let what = "too few custodians have proved that they can open a package for the present set";
        return Err(Failure::wrong(what, "have them run `dstack custodian prove`, then pull again").with_stdout(text));
    }
    Ok(text + "state=verified\n")
}

async fn pull(arguments: &Pull, nodes: Nodes) -> CommandResult {
    let mut waiting = Waiting::new();
    let (folder, path, until) = (&nodes.folder, arguments.out.join(EXPORT_FILE), Instant::now() + arguments.timeout);
    // A file that does not verify may be the only copy of another cluster.
    let foreign = |_| Failure::wrong(format!("{} is damaged, or of another cluster", path.display()), KEEP);
    let copied = if path.exists() { recovery::landmark(&load(folder, &arguments.out).map_err(foreign)?.1) } else { None };
    let seen = loop {
        match landmark::observe(&nodes, None).await {
            Some(seen) => break seen,
            None if Instant::now() < until => waiting.on(format!("{} nodes that agree on the cluster's head", folder.threshold)),
            None => return Err(Failure::unable("too few nodes agree on the cluster's head", "see `dstack cluster status`")),
        }
        tokio::time::sleep(PAUSE).await;
    };
    if has_no_custodians(&nodes).await {
        return Err(Failure::wrong("no custodians are named, so there is no backup", "name them with `dstack policy custodians`"));
    }
    // A cluster that its hosts have rolled back, or formed anew, must not replace a good copy.
    landmark::is_news(folder, &seen)?;
    let offer = async |address: &str| {
        // One slow node must not use up the time of the others.
        let turn = tokio::time::timeout(arguments.timeout / u32::from(folder.directory.roster().size().max(1)), download(&nodes, address));
        let slow = |_| Failure::unable(format!("{address} is too slow"), "give a longer --timeout");
        let (host, export) = turn.await.map_err(slow)?.map_err(|error| error.failure())?;
        let (export, state) = verified(folder, export, address)?;
        compare(Some(&seen), &state, Waivers::default())?;
        copied.zip(recovery::landmark(&state)).map_or(Ok(()), |(copied, found)| may_replace(&copied, &found))?;
        Ok(Offer { host, size: state.size, content: (export, summary(&state)) })
    };
    let ((export, text), warning) = newest(&nodes.addresses, folder.threshold, until, &mut waiting, offer).await?;
    if arguments.dry_run {
        return Ok(text + warning + "state=dry-run\n");
    }
    files::make_folder(&arguments.out)?;
    // A recovery may have begun from an older backup, so a copy of an earlier lineage can be the last one of some roots.
    let mut kept = String::new();
    if let Some(copied) = copied.filter(|copied| copied.lineage < seen.lineage) {
        let aside = arguments.out.join(format!("lineage-{}-size-{}", copied.lineage, copied.size));
        files::make_folder(&aside)?;
        files::replace(&aside.join(EXPORT_FILE), &files::read(&path, Export::BYTES_MAX)?)?;
        kept = format!("the copy from before the recovery is kept in {}\n", aside.display());
    }
    files::replace(&path, &export.encode())?;
    landmark::keep(folder, &seen)?;
    Ok(text + &kept + warning + "state=pulled\n")
}

async fn has_no_custodians(nodes: &Nodes) -> bool {
    let read = |body: &[u8]| Some(serde_json::from_slice::<serde_json::Value>(body).ok()?.pointer("/state/backup/needed")?.is_null());
    nodes.agreed(dstack_protocol::rpc::PATH_STATUS, Duration::ZERO, read).await == Ok(true)
}

fn may_replace(copied: &Landmark, found: &Landmark) -> Result<(), Failure> {
    let longer = (copied.lineage == found.lineage && copied.size > found.size).then_some("a longer log");
    let refuse = |difference| Err(Failure::wrong(format!("the existing copy has {difference} than the export of the nodes"), KEEP));
    landmark::contradiction(copied, found).or(longer).map_or(Ok(()), refuse)
}

/// A verified export, and the host that offered it.
struct Offer<T> {
    host: [u8; 32],
    size: u64,
    content: T,
}

/// The newest among the offers of `t` hosts. A single node could offer a genuine export from before the latest package, whose custodians
/// then destroy their keys. After `until` fewer offers suffice, and a warning is returned too.
async fn newest<T>(
    addresses: &[String],
    t: u16,
    until: Instant,
    waiting: &mut Waiting,
    offer: impl AsyncFn(&str) -> Result<Offer<T>, Failure>,
) -> Result<(T, &'static str), Failure> {
    let (mut open, mut hosts, mut best) = (Vec::from_iter(addresses), BTreeSet::new(), None::<Offer<T>>);
    let mut last = Failure::usage("no node is named", "name nodes with --node");
    loop {
        for address in std::mem::take(&mut open) {
            match offer(address).await {
                Ok(offered) => {
                    hosts.insert(offered.host);
                    best = best.filter(|best| best.size >= offered.size).or(Some(offered));
                }
                Err(failure) => {
                    open.push(address);
                    last = failure;
                }
            }
            if let Some(best) = best.take_if(|_| hosts.len() >= usize::from(t)) {
                return Ok((best.content, ""));
            }
        }
        if Instant::now() >= until {
            return best.map(|best| (best.content, "WARNING: too few nodes offered an export, so this one may be outdated\n")).ok_or(last);
        }
        waiting.on(format!("{t} nodes to export the latest changes and a package for custodians"));
        tokio::time::sleep(PAUSE).await;
    }
}

/// Returns the export with the host that named its head.
async fn download(nodes: &Nodes, address: &str) -> Result<([u8; 32], Export), CallError> {
    let wrong = |what: String| CallError::Answer { address: address.to_owned(), what };
    let head = nodes.get(address, PATH_EXPORT).await?;
    let cosigned = CosignedTreeHead::decode(&head.body).map_err(|error| wrong(error.to_string()))?;
    let mut state = Vec::new();
    for number in 0..=STATE_BYTES_MAX / EXPORT_PART_BYTES {
        let part = nodes.get(address, &format!("{PATH_EXPORT}/{}/{number}", cosigned.head.size)).await?.body;
        state.extend_from_slice(&part);
        if part.len() != EXPORT_PART_BYTES {
            return Ok((head.identity.device_id(), Export { cosigned, state }));
        }
    }
    Err(wrong(format!("a state of more than {STATE_BYTES_MAX} bytes")))
}

/// Reads and verifies the export in `data`. [`compare_with_memory`] must follow.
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
pub(crate) fn compare_with_memory(folder: &ClusterFolder, state: &State, waivers: Waivers) -> CommandResult {
    let mut text = compare(landmark::recall(folder)?.as_ref(), state, waivers)?;
    for action in revocations_seen::missing_in(folder, state)? {
        let what = format!("the export lacks an action that this genesis folder saw applied: {}", headline(&action));
        if !waivers.accept_older {
            return Err(Failure::wrong(what, format!("{ANOTHER}; only if none has it, give --accept-older and repeat that revocation")));
        }
        text += &format!("WARNING: {what}\n");
    }
    Ok(text)
}

fn compare(known: Option<&Landmark>, state: &State, waivers: Waivers) -> CommandResult {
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
            "the export is older than a head that this genesis folder has seen\n  export  {}\n  seen    {}\n\
             a recovery from it undoes the later actions, and LOSES FOR EVER the roots of any later generation, with all data under their keys",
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

const KEEP: &str = "keep that file, and name another folder with --out";
const ANOTHER: &str = "use another node's disk or another copy";

#[cfg(test)]
mod tests {
    use dstack_protocol::UnixMillis;

    use super::*;

    #[test]
    fn a_copy_is_replaced_only_by_its_continuation() {
        let copy = Landmark { lineage: 1, founders: [1; 32], actions: 5, size: 90, log_root: [2; 32], log_time: UnixMillis(0) };
        let replaces = |(lineage, founders, actions, size): (u32, u8, u64, u64)| {
            may_replace(&copy, &Landmark { lineage, founders: [founders; 32], actions, size, ..copy }).is_ok()
        };
        assert_eq!([(1, 1, 5, 90), (1, 1, 6, 99), (2, 3, 4, 80)].map(replaces), [true; 3]);
        assert_eq!([(1, 1, 5, 89), (1, 1, 4, 99), (1, 3, 6, 99), (0, 3, 6, 99)].map(replaces), [false; 4]);
    }

    #[test]
    fn one_node_cannot_pass_off_an_old_export_as_the_newest() {
        let pulled = |offers: [Option<(u8, u64)>; 3]| {
            let offer = async |address: &str| {
                let (host, size) = offers[address.parse::<usize>().unwrap()].ok_or(Failure::unable("down", ""))?;
                Ok(Offer { host: [host; 32], size, content: size })
            };
            let chosen = block_on(newest(&["0", "1", "2"].map(String::from), 2, Instant::now(), &mut Waiting::new(), offer));
            chosen.ok().map(|(size, warning)| (size, warning.is_empty()))
        };
        let (liar, honest) = (Some((1, 80)), Some((2, 90)));
        assert_eq!([[liar, None, honest], [honest, liar, None], [liar, liar, honest]].map(pulled), [Some((90, true)); 3]);
        assert_eq!([[liar, None, None], [None; 3]].map(pulled), [Some((80, false)), None]);
    }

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
