//! `dstack custodian prove`: a custodian's check of its shares, and the record of it.
//!
//! Never: reports success before `t` nodes show the proof in their state.

use std::path::Path;
use std::time::Duration;

use clap::Args;
use dstack_ledger::commands::backup;
use dstack_ledger::health::participant_name;
use dstack_ledger::{custodian, view};
use dstack_protocol::ceremony::{ComplainBody, Message, MessageKind};
use dstack_protocol::state::{PackageRow, RootRow, State};
use dstack_protocol::{Generation, RefusalCode, RootTag, Wire as _};
use dstack_threshold::custodian_key::CustodianKey;
use tokio::time::Instant;

use super::key_file::{KeyFile, random};
use super::memory::{self, Memory};
use super::online;
use crate::args;
use crate::failure::{CommandResult, Failure};
use crate::nodes::{NodeArguments, Nodes, PAUSE, block_on};
use crate::waiting::Waiting;

pub(super) const HELP: &str =
    "Decrypts this custodian's shares of the newest package, checks them against the public keys of the roots, and
signs that they are right. A wrong share is proved to the cluster instead, which then makes a new package.
The first time, compare the cluster id and the keys in the output with the published pin.

Run it every month, and after each change of operators or custodians and each revocation of nodes. It writes
a memory file, with which `custodian deal` refuses an outdated recovery. Keep that file with the key.

Example: dstack custodian prove --genesis cluster --key carol.age";

#[derive(Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    nodes: NodeArguments,
    #[command(flatten)]
    key: KeyFile,
    #[command(flatten)]
    memory: Memory,
    /// How long to wait for the package.
    #[arg(long, default_value = "2m", value_parser = args::duration)]
    timeout: Duration,
    /// Check the shares, but send and write nothing.
    #[arg(long)]
    dry_run: bool,
}

pub(super) fn run(arguments: &Arguments) -> CommandResult {
    let nodes = Nodes::new(&arguments.nodes)?;
    nodes.require_threshold("the package")?;
    let (key, path) = (arguments.key.open()?, arguments.memory.path(&arguments.key.key, &nodes.folder.cluster_id));
    block_on(prove(arguments, &nodes, &key, &path))
}

async fn prove(arguments: &Arguments, nodes: &Nodes, key: &CustodianKey, path: &Path) -> CommandResult {
    let (cluster_id, seen, until) = (&nodes.folder.cluster_id, memory::load(path)?, Instant::now() + arguments.timeout);
    let (mut waiting, mut out) = (Waiting::new(), crate::rehearsal::banner(&nodes.folder.genesis).to_owned());
    while Instant::now() < until {
        let state = online::extract(nodes, until - Instant::now()).await.map_err(|error| error.failure())?;
        if let Some(Err(what)) = seen.as_ref().map(|seen| memory::continues(seen, &state)) {
            let hint = format!(
                "check --genesis and --memory, and ask the operators; only if they went back on purpose, move {} away",
                path.display()
            );
            return Err(Failure::wrong(what, hint));
        }
        if view::custodians(&state).and_then(|custodians| custodians.index_of(&key.public())).is_none() {
            let hint = "operators name custodians with `dstack policy custodians`; `dstack policy list --pending` shows whether that waits";
            return Err(Failure::wrong("this key is not that of a custodian in force", hint));
        }
        let Some(package) = backup::current(&state) else {
            waiting.on("the nodes to make a package");
            tokio::time::sleep(PAUSE).await;
            continue;
        };
        let forged =
            |code| Failure::wrong(format!("the package does not verify: {code}"), "tell the operators that this cluster has no backup");
        let message = custodian::prove(&state, cluster_id, package, key, &random()?).map_err(forged)?;
        if let Some(finding) = accusation(&state, &message) {
            if arguments.dry_run {
                return Err(Failure::wrong(finding, "run the command without --dry-run, which proves that to the cluster"));
            }
            out += &format!("complaint={finding}\n");
        } else if arguments.dry_run {
            return Ok(format!("{}state=dry-run\n", report(&state, package)));
        } else if backup::check(&state, cluster_id, &message) == Err(RefusalCode::Duplicate) {
            memory::save(path, &state)?;
            return Ok(format!("{out}index={}\n{}memory={}\nstate=proved\n", message.index, report(&state, package), path.display()));
        }
        waiting.on("the nodes to record the result");
        online::submit(nodes, &message).await?;
    }
    Err(Failure::unable("no proof was recorded in time", "see `dstack cluster status`, and run this again").with_stdout(out))
}

fn accusation(state: &State, message: &Message) -> Option<String> {
    let complaint = ComplainBody::decode(&message.body).ok().filter(|_| message.kind == MessageKind::Complain)?;
    Some(format!("{} dealt a wrong share", participant_name(state, complaint.dealer)))
}

fn report(state: &State, package: &PackageRow) -> String {
    let line = |((generation, root), row): (&(Generation, RootTag), &RootRow)| {
        let suffix = if generation.0 == 0 { String::new() } else { format!("_{generation}") };
        format!("root_{}{suffix}={}\n", root.name(), hex::encode(&row.public_key.0))
    };
    let roots: String = package.attempt.sources.0.iter().map(line).collect();
    let (cluster_id, hash) = (state.genesis.cluster_id(), hex::encode(package.hash()));
    let (proved, needed, counts) = (package.proofs.len(), package.attempt.open.t, backup::counts(package));
    format!("cluster_id={cluster_id}\n{roots}package={hash}\nproved={proved}\nneeded={needed}\ncounts={counts}\n")
}
