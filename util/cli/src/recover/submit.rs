//! `dstack recover submit`: the courier between the new nodes and the custodians.
//!
//! Never: sees a share, or is trusted by either side. It keeps no state, so it may be interrupted and run again.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use dstack_ledger::runs::{Runs, check_signature};
use dstack_protocol::ceremony::{Message, MessageKind};
use dstack_protocol::state::{AttemptRow, State};
use dstack_protocol::{ClusterId, NodeIndex, Wire as _};
use dstack_runtime::clock::{Clock as _, SystemClock};
use dstack_threshold::dkg::{Progress, Stage};
use tokio::time::Instant;

use crate::custodian::{online, request};
use crate::failure::{CommandResult, Failure};
use crate::nodes::{NodeArguments, Nodes, PAUSE, block_on};
use crate::waiting::Waiting;
use crate::{args, files, landmark};

pub(crate) const HELP: &str =
    "First fetch the request and give it to the custodians, who run `dstack custodian deal`. Then hand in their files.
If a node restarts in between, or a wrong share is found, the custodians deal again for a new request.

Examples: dstack recover submit --genesis recovered --request-out request.bin
          dstack recover submit --genesis recovered carol.deal dave.deal erin.deal";

const AGAIN: &str = "fetch a new request with --request-out, and have the custodians deal again";

#[derive(Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    nodes: NodeArguments,
    /// Write the request for the custodians to this file. Only an earlier request is overwritten.
    #[arg(long, conflicts_with = "deals")]
    request_out: Option<PathBuf>,
    /// Files of `dstack custodian deal`.
    #[arg(required_unless_present = "request_out")]
    deals: Vec<PathBuf>,
    /// How long to wait for the nodes.
    #[arg(long, default_value = "10m", value_parser = args::duration)]
    timeout: Duration,
    /// Check everything, and neither write nor send anything.
    #[arg(long)]
    dry_run: bool,
}

pub(crate) fn run(arguments: &Arguments) -> CommandResult {
    let nodes = Nodes::new(&arguments.nodes)?;
    let base = nodes.folder.recovery.as_deref().and_then(|(_, definition)| definition.base());
    let base =
        base.ok_or_else(|| Failure::usage("--genesis has no recovery document", "give the folder that `dstack recover plan` made"))?;
    // Each file is checked alone, because it may claim to be from another custodian.
    let mut offered: BTreeMap<(&PathBuf, NodeIndex), BTreeMap<[u8; 32], Message>> = BTreeMap::new();
    for path in &arguments.deals {
        for deal in request::read_deals(path)? {
            offered.entry((path, deal.index)).or_default().insert(deal.inst, deal);
        }
    }
    block_on(async {
        let mut courier = Courier { nodes: &nodes, base, began: Instant::now(), timeout: arguments.timeout, waiting: Waiting::new() };
        let mut text = String::new();
        let state = courier.wait(|state| if is_hopeless(base, state) { None } else { before_deals(state) }).await?;
        if state.resharing.recovering.is_some() {
            require_unspent(&nodes, base)?;
            if is_hopeless(base, &state) {
                return Err(Failure::wrong(format!("too few custodians remain; {}", liars(base, &state)), "plan a new recovery"));
            }
            if base.lineage.as_ref().is_some_and(|lineage| lineage.not_after < SystemClock::new().now()) {
                return Err(Failure::wrong("the recovery document has expired", "plan a new recovery"));
            }
            let unopened = || Failure::unable("the nodes have no open recovery", "run this command again");
            let attempt = state.attempt.as_ref().ok_or_else(unopened)?;
            if let Some(path) = &arguments.request_out {
                let bytes = request::build(&arguments.nodes.genesis, &state)?.ok_or_else(unopened)?;
                if !arguments.dry_run {
                    files::overwrite(path, &bytes, request::is_request)?;
                }
                let progress = if arguments.dry_run { "dry-run" } else { "awaiting-deals" };
                return Ok(format!("attempt={}\ndeals_needed={}\nstate={progress}\n", attempt.open.attempt, threshold(base)));
            }
            offered.retain(|(path, index), own| {
                let defect = defect(&state, &nodes.folder.cluster_id, attempt, own);
                defect.map(|defect| text += &format!("left out: {} {defect} ({})\n", name(base, *index), path.display())).is_none()
            });
            let deals: BTreeMap<_, _> = offered.into_iter().map(|((_, index), own)| (index, own)).collect();
            if deals.len() < threshold(base) {
                let what = format!("{text}{} valid deals, and {} are needed; nothing was sent", deals.len(), threshold(base));
                return Err(Failure::wrong(what, "have more custodians deal for the current request, and give all files at once"));
            }
            if arguments.dry_run {
                return Ok(text + "state=dry-run\n");
            }
            courier.deliver(attempt, deals.values().take(threshold(base)).flat_map(BTreeMap::values)).await?;
        }
        let is_refreshed = |state: &State| state.epoch.0 > base.epoch.0.saturating_add(1);
        let state = courier.wait(|state| (!is_refreshed(state)).then(|| "the refresh after the recovery".to_owned())).await?;
        if !arguments.dry_run {
            landmark::remember(&nodes).await;
            eprintln!("note: from now on {} is the genesis folder; name it in `dstack context set`", nodes.folder.dir.display());
        }
        Ok(format!("{text}epoch={}\nstate=recovered\n", state.epoch))
    })
}

/// Nodes keep the recovery document in their configuration, so after a total loss they wait for the same recovery again. Nobody signs
/// anything for that, and it would undo all that the operators have decided since.
fn require_unspent(nodes: &Nodes, base: &State) -> Result<(), Failure> {
    let start = (base.lineage_number(), base.governance.versions.values().fold(0, |sum: u64, version| sum.saturating_add(*version)));
    if landmark::recall(&nodes.folder)?.is_none_or(|known| (known.lineage, known.actions) <= start) {
        return Ok(());
    }
    let what = "this recovery was completed before; repeating it would UNDO all later revocations, operators and generations";
    Err(Failure::wrong(what, "run `dstack recover plan` with the newest backup, into a new folder"))
}

struct Courier<'a> {
    nodes: &'a Nodes,
    /// The first state of the lineage.
    base: &'a State,
    began: Instant,
    timeout: Duration,
    waiting: Waiting,
}

impl Courier<'_> {
    /// Polls the nodes until `awaited` names nothing.
    async fn wait(&mut self, awaited: impl Fn(&State) -> Option<String>) -> Result<State, Failure> {
        loop {
            let what = match online::extract(self.nodes, Duration::ZERO).await {
                Ok(state) if state.lineage != self.base.lineage => {
                    return Err(Failure::wrong(
                        "the nodes run another lineage",
                        "start them with this folder's recovery.bin and empty data folders",
                    ));
                }
                Ok(state) => match awaited(&state) {
                    Some(what) => what,
                    None => return Ok(state),
                },
                Err(error) if error.is_forming() => "the new nodes to form their cluster".to_owned(),
                Err(error) => format!("the new nodes: {error}"),
            };
            if self.began.elapsed() >= self.timeout {
                return Err(Failure::unable(
                    format!("gave up waiting for {what}"),
                    "see `dstack cluster status`, then run this command again",
                ));
            }
            self.waiting.on(what);
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Sends the deals, and waits for the end of `attempt`.
    async fn deliver(&mut self, attempt: &AttemptRow, deals: impl Iterator<Item = &Message>) -> Result<(), Failure> {
        let is_open = |state: &State| state.attempt.as_ref().is_some_and(|now| now.open == attempt.open && !now.ended);
        self.waiting.on("the log to record the deals");
        for deal in deals {
            if let Err(failure) = online::submit(self.nodes, deal).await {
                // A complaint or the switch may have ended the attempt in the meantime.
                if is_open(&self.wait(|_| None).await?) {
                    return Err(failure);
                }
                break;
            }
        }
        let state = self.wait(|state| is_open(state).then(|| "the nodes to check their shares".to_owned())).await?;
        match state.resharing.recovering {
            None => Ok(()),
            Some(_) => Err(Failure::wrong(format!("the attempt failed; {}", liars(self.base, &state)), AGAIN)),
        }
    }
}

/// What must happen before custodians can deal.
fn before_deals(state: &State) -> Option<String> {
    state.resharing.recovering?;
    match &state.attempt {
        Some(attempt) if !attempt.ended && attempt.joins.len() == attempt.open.holders.len() => None,
        _ if state.seats.len() < usize::from(state.genesis.n) => {
            Some(format!("all {} nodes; {} are admitted", state.genesis.n, state.seats.len()))
        }
        _ if state.latest_beacon.is_none() => Some("the first beacon, which must precede the document's expiry".to_owned()),
        _ => Some("the nodes to attest their keys".to_owned()),
    }
}

/// Why the deals of one custodian would not count. Sending a wrong one would end the attempt, and void the deals of the others.
fn defect(state: &State, cluster_id: &ClusterId, attempt: &AttemptRow, deals: &BTreeMap<[u8; 32], Message>) -> Option<&'static str> {
    let mut runs = Runs::of(state, cluster_id, &AttemptRow { messages: Vec::new(), ..attempt.clone() }).unwrap_or_default();
    if !runs.all().iter().map(|(_, run)| run.inst()).collect::<BTreeSet<_>>().iter().eq(deals.keys()) {
        return Some("dealt for another request");
    }
    deals.values().find_map(|deal| {
        if deal.kind != MessageKind::Deal || check_signature(state, cluster_id, attempt, deal).is_err() {
            return Some("did not sign this file; it is damaged or forged");
        }
        match runs.apply(deal) {
            Some(Ok(Progress::Moved(Stage::Ended(_)))) => Some("is proven to lie: its deal is not of its share"),
            Some(Ok(_)) => None,
            Some(Err(_)) | None => Some("may not deal in this attempt"),
        }
    })
}

fn package(base: &State) -> Option<&AttemptRow> {
    Some(&base.packages.get(&base.resharing.recovering?)?.attempt)
}

fn threshold(base: &State) -> usize {
    package(base).map_or(0, |package| package.open.t.into())
}

/// Whether so many custodians have lied that the nodes open no further attempt.
fn is_hopeless(base: &State, state: &State) -> bool {
    let custodians = package(base).into_iter().flat_map(|package| &package.open.holders);
    custodians.filter(|index| !state.resharing.convicted.contains_key(index)).count() < threshold(base)
}

fn liars(base: &State, state: &State) -> String {
    let names: Vec<String> = state.resharing.convicted.keys().map(|index| name(base, *index)).collect();
    format!("proven to lie: {}", if names.is_empty() { "nobody".to_owned() } else { names.join(", ") })
}

/// Names a custodian by the public key that `custodian keygen` printed.
fn name(base: &State, index: NodeIndex) -> String {
    match package(base).and_then(|package| package.custodians.as_ref()?.members.get(&index)) {
        Some(custodian) => format!("custodian {}", hex::encode(custodian.encode())),
        None => format!("the party with index {index}"),
    }
}
