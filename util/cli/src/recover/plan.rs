//! `dstack recover plan` and `approve`: the recovery document and its signatures.
//!
//! Never: contacts a node; signs an export before comparing it with this operator's own memory of the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use clap::Args;
use dstack_attest::CollateralBundle;
use dstack_ledger::commands::collateral::PinContext;
use dstack_ledger::recovery;
use dstack_protocol::governance::Object;
use dstack_protocol::log::CosignedTreeHead;
use dstack_protocol::recovery::{Recover, RecoveryFile};
use dstack_protocol::state::State;
use dstack_protocol::{AppId, Platform, UnixMillis, Wire as _};
use dstack_runtime::clock::{Clock as _, SystemClock};

use super::description::{describe, unretired};
use crate::backup::{self, Waivers};
use crate::cluster::{ClusterFolder, RECOVERY_FILE, read_recovery, read_seats};
use crate::context::GenesisArgument;
use crate::failure::{CommandResult, Failure};
use crate::operator::{OperatorKey, Yes, consent};
use crate::rehearsal::Rehearsal;
use crate::{args, collateral, files};

pub(crate) const HELP: &str =
    "Stop the remaining nodes first, and keep their disks. --out becomes the genesis folder of the recovered cluster. Once k
operators have signed, start a node on every seat with an empty data folder and `recovery = \"recovered/recovery.bin\"`
in its section [cluster], and run `dstack recover submit`. The document is valid for a week.

A recovered cluster has exactly as many seats as the genesis document, numbered from 1, whatever the last roster had.
It can grow or shrink again afterwards.

Example: dstack recover plan --genesis cluster --data /mnt/surviving-disk --out recovered --key alice.key

With --rehearse, leave the real nodes running. Nothing is signed: --out becomes the genesis folder of a scratch
cluster, and the output lists the steps that give it to the same custodians, destroy it and recover it.

Example: dstack recover plan --rehearse --genesis cluster --data backup --seats scratch.toml --out scratch";

pub(crate) const APPROVE_HELP: &str =
    "Give your own genesis folder: it remembers the newest head that you saw, and the export is compared with that.

Example: dstack recover approve --genesis cluster --recovered recovered --key bob.key";

/// How far the planner's clock may be ahead of a signer's.
const AHEAD_MS_MAX: u64 = 600_000;

#[derive(Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    signer: Signer,
    /// A node's data folder, or the folder of `backup pull`.
    #[arg(long)]
    data: PathBuf,
    /// Genesis folder to create for the recovered cluster.
    #[arg(long)]
    out: PathBuf,
    /// TOML file with one `seat` table for each seat, as in `cluster plan` [default: the machines of the last roster, members first]
    #[arg(long)]
    seats: Option<PathBuf>,
    /// Folder of `collateral fetch`, if the exported collateral has expired or does not cover the new machines.
    #[arg(long)]
    collateral: Option<PathBuf>,
    /// Number of the backup package [default: the newest that has all generations, and a proved one before others]
    #[arg(long)]
    package: Option<u32>,
    /// Revoke this app before anything is released; may be repeated.
    #[arg(long, value_parser = args::app_id)]
    revoke_app: Vec<AppId>,
    /// The same for a measurement of nodes, a compose hash or an image hash.
    #[arg(long, value_parser = measurement)]
    revoke_measurement: Vec<Object>,
    /// The same for a platform.
    #[arg(long, value_parser = args::platform)]
    revoke_platform: Vec<Platform>,
    /// The same for the delegation.
    #[arg(long)]
    revoke_delegation: bool,
    /// Plan a scratch cluster on the machines of --seats instead, to practise with roots that protect nothing.
    #[arg(long, requires = "seats", conflicts_with = "key")]
    rehearse: bool,
}

#[derive(Args)]
pub(crate) struct Approve {
    #[command(flatten)]
    signer: Signer,
    /// The folder that `recover plan` made.
    #[arg(long)]
    recovered: PathBuf,
}

#[derive(Args)]
struct Signer {
    #[command(flatten)]
    genesis: GenesisArgument,
    /// Operator's key file.
    #[arg(long, env = crate::context::KEY_VARIABLE, hide_env_values = true, required_unless_present = "dry_run")]
    key: Option<PathBuf>,
    /// Verify and show the document, and neither sign nor write it.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    waivers: Waivers,
    #[command(flatten)]
    yes: Yes,
}

fn measurement(text: &str) -> Result<Object, String> {
    let bytes = args::hex_bytes(text)?;
    let max = dstack_protocol::limits::MEASUREMENT_BYTES_MAX;
    if bytes.len() <= max { Ok(Object::Measurement(bytes)) } else { Err(format!("want at most {max} bytes, got {}", bytes.len())) }
}

pub(crate) fn run(arguments: &Arguments) -> CommandResult {
    let folder = ClusterFolder::load(&arguments.signer.genesis)?;
    let mut file = draft(arguments, &folder, SystemClock::new().now())?;
    if arguments.rehearse {
        return rehearse(arguments, &folder, &file);
    }
    let occupied = || Failure::usage(format!("{} holds another document", arguments.out.display()), "name a new folder with --out");
    // A second run continues with the document of the first, and keeps its signatures.
    match read_recovery(&arguments.out)? {
        Some(earlier)
            if earlier.recover == Recover { made: earlier.recover.made, not_after: earlier.recover.not_after, ..file.recover.clone() } =>
        {
            file = earlier
        }
        None if ClusterFolder::load(&arguments.out).is_err() => {}
        _ => return Err(occupied()),
    }
    sign(&arguments.signer, &folder, file, &arguments.out)
}

pub(crate) fn approve(arguments: &Approve) -> CommandResult {
    let missing =
        || Failure::unable(format!("{} has no {RECOVERY_FILE}", arguments.recovered.display()), "give the folder of `recover plan`");
    let file = read_recovery(&arguments.recovered)?.ok_or_else(missing)?;
    sign(&arguments.signer, &ClusterFolder::load(&arguments.signer.genesis)?, file, &arguments.recovered)
}

fn rehearse(arguments: &Arguments, real: &ClusterFolder, file: &RecoveryFile) -> CommandResult {
    let (_, state) = backup::load(real, &arguments.data)?;
    let warnings = backup::compare_with_memory(real, &state, arguments.signer.waivers)?;
    let collateral = state.collaterals.get(&file.recover.collateral_id).map_or(&file.collateral, |exported| &exported.0);
    let rehearsal = Rehearsal { real, state: &state, draft: &file.recover, collateral };
    Ok(warnings + &rehearsal.plan(&arguments.out, arguments.signer.dry_run)?)
}

fn draft(arguments: &Arguments, folder: &ClusterFolder, now: UnixMillis) -> Result<RecoveryFile, Failure> {
    let (export, state) = backup::load(folder, &arguments.data)?;
    let mut recover = recovery::draft(&state, &export, now);
    let last_cosigned = last_head(&arguments.data, &state).unwrap_or_else(|| export.cosigned.clone());
    recover.last_head = last_cosigned.head;
    recover.package = arguments.package.unwrap_or(recover.package);
    if let Some(path) = &arguments.seats {
        recover.seats = read_seats(path)?;
    }
    let (needed, listed) = (usize::from(state.genesis.n), unretired(&state).count());
    let (source, got) = if arguments.seats.is_some() { ("--seats", recover.seats.len()) } else { ("the last roster", listed.min(needed)) };
    if got != needed && !arguments.rehearse {
        let what = format!("a recovery needs exactly {needed} machines, as many as the genesis document has, and {source} has {got}");
        return Err(Failure::wrong(
            what,
            format!("list {needed} machines in the file of --seats; the roster can be changed again afterwards"),
        ));
    }
    let mut objects: BTreeSet<Object> = arguments.revoke_measurement.iter().cloned().collect();
    objects.extend(arguments.revoke_app.iter().copied().map(Object::App));
    objects.extend(arguments.revoke_platform.iter().copied().map(Object::Platform));
    objects.extend(arguments.revoke_delegation.then_some(Object::Delegation));
    recover.revocations =
        objects.difference(&state.governance.revoked).map(|object| recovery::revocation(&state, object.clone())).collect();

    let exported = PinContext::of(&state).in_force();
    let mut collateral = Vec::new();
    if let Some(dir) = &arguments.collateral {
        // A platform that has been retired since the export must not block the recovery.
        let (facts, mut unexpired) = (exported.facts(), exported.tdx_platforms().clone());
        unexpired.retain(|fmspc, _| facts.get(fmspc).is_some_and(|facts| facts.next_update >= now));
        let base = CollateralBundle::compose(&unexpired, exported.x509());
        let bundle = collateral::checked(folder, base.as_ref().unwrap_or(&exported), dir)?;
        if (bundle.facts(), bundle.x509()) != (exported.facts(), exported.x509()) {
            (recover.collateral_id, collateral) = (*bundle.id(), bundle.bytes().to_vec());
        }
    } else if let Some(error) = defect(&exported, folder, now) {
        return Err(Failure::wrong(
            format!("the exported collateral: {error}"),
            "run `dstack collateral fetch`, and give its folder with --collateral",
        ));
    }
    // Never sign a document that nodes cannot decode.
    let recover = Recover::decode(&recover.encode()).map_err(|error| Failure::usage(error.to_string(), "mend the arguments"))?;
    Ok(RecoveryFile { recover, signatures: BTreeMap::new(), export, last_cosigned, collateral })
}

fn defect(bundle: &CollateralBundle, folder: &ClusterFolder, now: UnixMillis) -> Option<String> {
    let of_tdx = bundle.check(now, &folder.roots).err().map(|error| error.to_string());
    of_tdx.or_else(|| bundle.x509().check(now, &folder.roots).first().map(ToString::to_string))
}

/// The newest head on a node's disk that the signers of the export have cosigned.
fn last_head(data: &Path, state: &State) -> Option<CosignedTreeHead> {
    let dir = data.join("certificates");
    let size_of = |file: std::fs::DirEntry| file.file_name().to_str()?.strip_suffix(".cert")?.parse().ok();
    let sizes: BTreeSet<u64> = std::fs::read_dir(&dir).ok()?.flatten().filter_map(size_of).collect();
    sizes.range(state.size..).rev().find_map(|size| {
        let cosigned = CosignedTreeHead::decode(&files::read(&dir.join(format!("{size}.cert")), CosignedTreeHead::BYTES_MAX).ok()?).ok()?;
        (cosigned.head.size == *size && recovery::verify_head(state, &cosigned).is_ok()).then_some(cosigned)
    })
}

fn sign(signer: &Signer, folder: &ClusterFolder, mut file: RecoveryFile, out: &Path) -> CommandResult {
    let state = recovery::verify_proposal(&folder.first_definition()?, &file)
        .map_err(|why| Failure::wrong(format!("recovery document: {why}"), "see `dstack recover plan --help`"))?;
    let now = SystemClock::new().now();
    // The date decides which collateral may be dropped as expired, and when grace periods begin. The planner alone chose it.
    if file.recover.made > now.plus_ms(AHEAD_MS_MAX) {
        return Err(Failure::wrong("the recovery document is dated in the future", "check this clock and the planner's, and plan again"));
    }
    if file.recover.not_after < now {
        return Err(Failure::wrong("the recovery document has expired", "plan again, into a new folder"));
    }
    let warnings = backup::compare_with_memory(folder, &state, signer.waivers)?;
    let shown = format!("{}{}{warnings}", backup::summary(&state), describe(&file, &state));
    let Some(path) = signer.key.as_ref().filter(|_| !signer.dry_run) else { return Ok(shown + "state=dry-run\n") };
    let (key, operators) = (OperatorKey::load(path)?, &state.governance.operators);
    if !operators.keys.contains(&key.public_key()) {
        return Err(Failure::wrong(format!("{} is not the key of an operator in the export", path.display()), "give the key of one"));
    }
    // A further signature would change the lineage id under nodes that run already.
    let needed = usize::from(operators.k);
    if file.signatures.len() < needed && !file.signatures.contains_key(&key.public_key()) {
        let consent = consent(&shown, signer.yes)?;
        file.sign(key.public_key(), |message| key.sign(message, &consent).sig);
    }
    files::make_folder(out)?;
    files::replace(&out.join(RECOVERY_FILE), &file.encode())?;
    folder.copy_to(out)?;
    let (id, signed) = (hex::encode(file.recover.id()), file.signatures.len());
    let (progress, next) = match signed < needed {
        true => ("pending", "another operator runs `dstack recover approve`".to_owned()),
        false => ("approved", format!("start all nodes with {}, then run `dstack recover submit`", out.join(RECOVERY_FILE).display())),
    };
    Ok(format!("{shown}document={id}\napprovals={signed} of {needed}\nstate={progress}\nnext: {next}\n"))
}
