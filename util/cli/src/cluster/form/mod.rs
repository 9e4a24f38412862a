//! `dstack cluster form`: from the machines of `dstack deploy` to a running cluster.
//!
//! It verifies each machine, writes the genesis document unless there is one, and hands the genesis folder to every machine that waits for
//! it. So it also seats a machine that joins, and those of a recovery.
//!
//! Never: writes a document before every machine has proved the expected image.
//! Source: ADR 0068.

mod machine;
pub(super) mod may_remove;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::Args;
use dstack_attest::{CollateralBundle, TrustRoots, VerifiedIdentity};
use dstack_collateral::Endpoint;
use dstack_deploy::IDENTITY_FILE;
use dstack_deploy::nodes::{Expected, Identity};
use dstack_protocol::forming::Handover;
use dstack_protocol::genesis::{Genesis, SeatGrant};
use dstack_protocol::limits::COLLATERAL_BYTES_MAX;
use dstack_protocol::printable::line;
use dstack_protocol::rpc::PATH_STATUS;
use dstack_protocol::{Seat, Wire as _};
use serde_json::json;

use self::machine::{Answer, Machine, Verifier};
use super::folder::{COLLATERAL_FILE, GENESIS_FILE};
use super::{ClusterFolder, current_collateral, init, plan, with_root};
use crate::app::document::FILE_BYTES_MAX;
use crate::context::{GenesisArgument, KEY_VARIABLE, genesis_folder};
use crate::failure::{CommandResult, Failure};
use crate::node_tcb::NodeTcb;
use crate::nodes::{CallError, NodeArguments, Nodes, PAUSE, block_on};
use crate::operator::{OperatorKey, Yes, consent};
use crate::waiting::Waiting;
use crate::{args, files};

pub(crate) const HELP: &str =
    "Each machine must prove that it is the one which up.sh made, and that it runs the image of this folder. The command
then writes the genesis folder DIR/cluster, hands it to the machines, waits for the key generation, and writes
DIR/pin.json. It may be repeated.

If the genesis folder exists, it is handed to the machines that wait and have a seat in it. Those without one are
listed in DIR/seats.toml, for the --seats of `dstack cluster join` and `dstack recover plan`.

Example: dstack cluster form up --key alice.key";

const PIN_FILE: &str = "pin.json";
const SEATS_FILE: &str = "seats.toml";
const PLAN_FILE: &str = "plan.toml";
/// The collateral that verified the machines, in a folder as `dstack recover plan` takes it.
const BUNDLE_FILE: &str = "collateral/bundle.json";
/// What this command and `up.sh` add to the folder of `dstack deploy`.
pub(crate) const STATE: [&str; 7] = ["machines", "cluster", "backup", "collateral", PIN_FILE, SEATS_FILE, PLAN_FILE];

#[derive(Args)]
pub(crate) struct Arguments {
    /// Output folder of `dstack deploy`.
    #[arg(value_name = "DIR")]
    folder: PathBuf,
    /// Key file of an operator whom nodes.toml names.
    #[arg(long, env = KEY_VARIABLE, hide_env_values = true, required_unless_present_any = ["dry_run", "check"])]
    key: Option<PathBuf>,
    /// An existing genesis folder, such as that of a recovery [default: DIR/cluster]
    #[arg(long, value_name = "DIR", value_parser = genesis_folder)]
    genesis: Option<PathBuf>,
    /// Verify the machines with this bundle, and fetch no collateral.
    #[arg(long, value_name = "FILE")]
    collateral: Option<PathBuf>,
    /// Base address of Intel's service or of a cache; several are tried in order.
    #[arg(long, default_value = "https://api.trustedservices.intel.com", value_parser = Endpoint::parse, conflicts_with = "collateral")]
    intel: Vec<Endpoint>,
    /// How long to wait for the machines, and then for the key generation.
    #[arg(long, default_value = "10m", value_parser = args::duration)]
    timeout: Duration,
    /// Verify the machines and show their seats, but make no cluster and hand nothing over.
    #[arg(long)]
    dry_run: bool,
    /// As --dry-run, and fail unless somebody else has formed the cluster of exactly this build and these machines, and not changed it.
    #[arg(long)]
    check: bool,
    #[command(flatten)]
    yes: Yes,
    #[command(flatten)]
    tcb: NodeTcb,
}

/// A machine that waits for its seat, and has proved its image.
struct Verified<'a> {
    machine: &'a Machine<'a>,
    answer: Answer,
    identity: VerifiedIdentity,
}

pub(crate) fn run(arguments: &Arguments) -> CommandResult {
    let up = arguments.folder.as_path();
    let identity = read_identity(up)?;
    let key =
        arguments.key.as_deref().filter(|_| !arguments.dry_run && !arguments.check).map(|path| operator(path, &identity)).transpose()?;
    let machines = identity.nodes.iter().map(|expected| Machine::of(up, expected)).collect::<Result<Vec<_>, _>>()?;
    let genesis = GenesisArgument { genesis: arguments.genesis.clone().unwrap_or_else(|| up.join("cluster")) };
    let cluster = NodeArguments { genesis, nodes: Vec::new(), tcb: arguments.tcb.clone() };

    let exists = arguments.genesis.is_some() || arguments.check || cluster.genesis.join(GENESIS_FILE).exists();
    let existing = exists.then(|| cluster.genesis.folder()).transpose()?;
    let mut verifier = verifier(arguments, &identity, existing.as_ref())?;
    let with_collateral = |folder| Nodes::of(ClusterFolder { collateral: verifier.collateral.clone(), ..folder }, &cluster);
    let nodes = existing.map(with_collateral).transpose()?;
    if let Some(Nodes { folder, .. }) = &nodes {
        if arguments.check {
            require_as_planned(folder, &identity, &machines, &verifier.roots)?;
        }
        require_allowed(folder, &machines)?;
        verifier.collateral = folder.collateral.clone();
    }
    let (waiting, mut out) = survey(&machines, nodes.as_ref(), &mut verifier, arguments.timeout)?;
    if key.is_some() {
        files::make_folder(&up.join("collateral"))?;
        files::replace(&up.join(BUNDLE_FILE), verifier.collateral.bytes())?;
    }

    let folder = match (nodes, &key) {
        (Some(nodes), _) => ClusterFolder::clone(&nodes.folder),
        (None, None) => {
            return Ok(format!("{}state=verified\n", String::from_iter(waiting.iter().map(|one| row(one.machine, None, "waits")))));
        }
        (None, Some(_)) => {
            let seats = String::from_iter(waiting.iter().map(Verified::seat));
            files::replace(&up.join(PLAN_FILE), format!("collateral = \"{BUNDLE_FILE}\"\n{}", plan_of(&identity, &seats)).as_bytes())?;
            out += &plan::run(&plan::Arguments { plan: up.join(PLAN_FILE), out: cluster.genesis.to_path_buf(), random: None })?;
            cluster.genesis.folder()?
        }
    };
    let seat_of = |machine: &Machine<'_>| folder.seats().rfind(|grant| machine.is(&grant.platform_identity)).map(|grant| grant.seat);
    files::make_folder(&up.join("machines"))?;
    for (machine, seat) in machines.iter().filter_map(|machine| Some((machine, seat_of(machine)?))) {
        files::replace(&machine.seat_file(), format!("{}\n", seat.0).as_bytes())?;
    }
    let seated = Vec::from_iter(waiting.iter().filter_map(|one| Some((one, seat_of(one.machine)?))));
    let unseated = String::from_iter(waiting.iter().filter(|one| seat_of(one.machine).is_none()).map(Verified::seat));
    out += &String::from_iter(waiting.iter().map(|one| row(one.machine, seat_of(one.machine), "waits")));
    if arguments.check && out.lines().any(|row| !row.ends_with(" state=runs")) {
        return Err(Failure::wrong("not every machine runs a node of this cluster", "find out why before you trust it").with_stdout(out));
    }
    let Some(key) = key else { return Ok(format!("{out}state=verified\n")) };
    if !seated.is_empty() {
        hand_over(&folder, &verifier.collateral, &seated, &key, (&out, arguments.yes))?;
        out = out.replace(" state=waits\n", " state=verified\n");
    }
    if !unseated.is_empty() {
        files::replace(&up.join(SEATS_FILE), unseated.as_bytes())?;
        eprintln!(
            "next: `dstack cluster join --seats {}`; once the roster is active, run this command again",
            up.join(SEATS_FILE).display()
        );
        return Ok(format!("{out}state=unseated\n"));
    }
    // The pin proves the origin of the roots only in the first lineage, and before any resharing.
    if arguments.genesis.is_some() || up.join(PIN_FILE).exists() {
        return Ok(format!("{out}state=seated\n"));
    }
    seated.iter().for_each(|(one, _)| await_start(one.machine));
    init::run(&init::Arguments::first(cluster, arguments.timeout, up.join(PIN_FILE)))
        .map_err(|failure| failure.with_stdout(out.clone()))?;
    Ok(format!("{out}pin={}\nstate=formed\n", up.join(PIN_FILE).display()))
}

fn read_identity(up: &Path) -> Result<Identity, Failure> {
    let unreadable = |why: &str| Failure::unable(format!("{} is no folder of `dstack deploy`: {why}", up.display()), "give its --out");
    let text = files::read(&up.join(IDENTITY_FILE), FILE_BYTES_MAX).map_err(|failure| unreadable(failure.what()))?;
    serde_json::from_slice(&text).map_err(|error| unreadable(&error.to_string()))
}

fn operator(path: &Path, identity: &Identity) -> Result<OperatorKey, Failure> {
    let key = OperatorKey::load(path)?;
    let public_key = hex::encode(key.public_key());
    match identity.operators.keys.iter().any(|named| named.eq_ignore_ascii_case(&public_key)) {
        true => Ok(key),
        false => Err(Failure::wrong(format!("the image does not name the operator {public_key}"), "use a key that nodes.toml lists")),
    }
}

fn verifier(arguments: &Arguments, identity: &Identity, existing: Option<&ClusterFolder>) -> Result<Verifier, Failure> {
    let roots =
        identity.software_roots.iter().try_fold(TrustRoots::production(), |roots, path| with_root(roots, &arguments.folder.join(path)))?;
    let collateral = existing.map_or_else(CollateralBundle::empty, |folder| folder.collateral.clone());
    let mut verifier = Verifier { roots, tcb: arguments.tcb.policy(), collateral, intel: Vec::new() };
    if let Some(path) = &arguments.collateral {
        let wrong = |error| Failure::wrong(format!("{}: {error}", path.display()), "give the bundle.json of `dstack collateral first`");
        verifier.collateral = CollateralBundle::parse(&files::read(path, COLLATERAL_BYTES_MAX)?).map_err(wrong)?;
    } else if identity.software_roots.is_empty() || existing.is_none() {
        verifier.intel.clone_from(&arguments.intel);
        existing.map(|_| verifier.fetch(None)).transpose()?;
    }
    Ok(verifier)
}

fn require_allowed(folder: &ClusterFolder, machines: &[Machine<'_>]) -> Result<(), Failure> {
    for machine in machines {
        if !folder.allows(&machine.name()?) {
            let Expected { name, cloud, measurement, .. } = machine.expected;
            let fix = format!("dstack policy allow-node --platform {} --measurement {measurement}", cloud.platform());
            return Err(Failure::wrong(format!("the operators have not allowed the image of {name}, or its timelock has not ended"), fix));
        }
    }
    Ok(())
}

/// Waits until each machine asks for a seat or runs a node. Returns the former, and a line for each of the others. In an existing cluster a
/// silent machine does not hold the others up beyond `timeout`.
fn survey<'a>(
    machines: &'a [Machine<'a>],
    nodes: Option<&Nodes>,
    verifier: &mut Verifier,
    timeout: Duration,
) -> Result<(Vec<Verified<'a>>, String), Failure> {
    let (begun, mut waiting, mut verified, mut running) = (Instant::now(), Waiting::new(), BTreeMap::new(), BTreeMap::new());
    loop {
        let mut silent = Vec::new();
        for (at, machine) in machines.iter().enumerate() {
            if verified.contains_key(&at) || running.contains_key(&at) {
                continue;
            }
            if let Some(nodes) = nodes
                && let Ok(_) | Err(CallError::Refused(_)) = block_on(async { Ok(nodes.get(&machine.address, PATH_STATUS).await) })?
            {
                let seat = nodes.folder.seats().rfind(|grant| machine.is(&grant.platform_identity)).map(|grant| grant.seat);
                running.insert(at, row(machine, seat, "runs"));
                continue;
            }
            match machine.ask(plan::random()?) {
                Ok(answer) => drop(verified.insert(at, Verified { machine, identity: verifier.verify(machine, &answer)?, answer })),
                Err(failure) => silent.push((machine, failure)),
            }
        }
        match silent.first() {
            Some((_, failure)) if begun.elapsed() < timeout => {
                let names = Vec::from_iter(silent.iter().map(|(machine, _)| machine.expected.name.as_str())).join(", ");
                waiting.on(format!("{names}, for at most {} s; {}", timeout.as_secs(), failure.what()));
            }
            Some((_, failure)) if nodes.is_none() => return Err(failure.clone()),
            _ => {
                let verified = Vec::from_iter(verified.into_values());
                let silent = silent.iter().map(|(machine, _)| row(machine, None, "silent"));
                return require_apart(&verified).map(|()| (verified, running.into_values().chain(silent).collect()));
            }
        }
        std::thread::sleep(PAUSE);
    }
}

fn require_apart(machines: &[Verified<'_>]) -> Result<(), Failure> {
    let mut hosts = BTreeMap::new();
    for one in machines {
        let name = &one.machine.expected.name;
        if let Some(other) = hosts.insert(one.identity.device_id(), name) {
            let what = format!("{other} and {name} run on one host, which would hold two shares");
            return Err(Failure::wrong(what, "stop one of them and start it again, or give it another zone"));
        }
    }
    Ok(())
}

fn hand_over(
    folder: &ClusterFolder,
    collateral: &CollateralBundle,
    seated: &[(&Verified<'_>, Seat)],
    key: &OperatorKey,
    (shown, yes): (&str, Yes),
) -> Result<(), Failure> {
    let consent = consent(&format!("hand cluster {} to the machines that wait\n{shown}", folder.cluster_id), yes)?;
    let mut handover = Handover {
        challenge: [0; 32],
        seat: Seat(0),
        genesis: folder.genesis.encode(),
        collateral: files::read(&folder.dir.join(COLLATERAL_FILE), COLLATERAL_BYTES_MAX)?,
        current_collateral: collateral.bytes().to_vec(),
        roster: folder.directory.proof().encode(),
        recovery: folder.recovery.as_deref().map(|(file, _)| file.encode()).unwrap_or_default(),
        operator: key.public_key(),
        sig: [0; 64],
    };
    if *collateral.id() != folder.genesis.collateral_id {
        files::replace(&current_collateral(&folder.dir), collateral.bytes())?;
    }
    for (one, seat) in seated {
        (handover.challenge, handover.seat) = (one.answer.challenge, *seat);
        handover.sig = key.sign(&handover.signed_bytes(), &consent).sig;
        one.machine.hand_over(&handover)?;
    }
    Ok(())
}

/// Waits until a machine has closed its plain listener, to which a TLS client would fail for good.
fn await_start(machine: &Machine<'_>) {
    for _ in (0..20).take_while(|_| machine.ask([0; 32]).is_ok()) {
        std::thread::sleep(PAUSE);
    }
}

fn row(machine: &Machine<'_>, seat: Option<Seat>, state: &str) -> String {
    let seat = seat.map_or("-".to_owned(), |seat| seat.0.to_string());
    format!("machine={} address={} seat={seat} state={state}\n", line(&machine.expected.name), machine.address)
}

impl Verified<'_> {
    fn seat(&self) -> String {
        seat(self.machine.expected, &self.machine.address, self.identity.platform_identity())
    }
}

/// A `[[seat]]` of a plan. JSON strings and lists of them are valid TOML.
fn seat(node: &Expected, address: &str, platform_identity: &[u8]) -> String {
    let [address, hosts, identity] = [json!(address), json!(node.hosts), json!(hex::encode(platform_identity))];
    format!("\n[[seat]]\naddress = {address}\nplatform = \"{}\"\nplatform_identity = {identity}\nhosts = {hosts}\n", node.cloud.platform())
}

/// A plan without its collateral.
fn plan_of(identity: &Identity, seats: &str) -> String {
    let Identity { timelock_s, operators, .. } = identity;
    let [algorithm, roots, keys] = [json!(identity.ca_algorithm), json!(identity.software_roots), json!(operators.keys)];
    let allowed = |node: &Expected| {
        format!("\n[[allowed_node]]\nplatform = \"{}\"\nmeasurement = {}\n", node.cloud.platform(), json!(node.measurement))
    };
    format!(
        "ca_algorithm = {algorithm}\ntimelock_s = {timelock_s}\nsoftware_roots = {roots}\n\n[operators]\nk = {}\nr = {}\nkeys = {keys}\n{seats}{}",
        operators.k,
        operators.r,
        String::from_iter(BTreeSet::from_iter(identity.nodes.iter().map(allowed)))
    )
}

/// The genesis document of a build without its collateral and roots, and with invented machines.
fn draft(identity: &Identity) -> Result<Genesis, Failure> {
    let invented = |(node, number): (&Expected, u8)| {
        let identity_bytes = args::platform(node.cloud.platform()).map_or(0, |platform| platform.identity_bytes());
        seat(node, &format!("node-{number}:1"), &vec![number; identity_bytes])
    };
    let seats = String::from_iter(identity.nodes.iter().zip(1..=u8::MAX).map(invented));
    plan::genesis_of(&plan_of(&Identity { software_roots: Vec::new(), ..identity.clone() }, &seats), Path::new("."), [1; 32])
}

/// Finds the mistakes of a plan before any machine is paid for.
pub(crate) fn check_plan(identity: &Identity) -> Result<(), Failure> {
    draft(identity).map(drop)
}

/// Requires that `folder` has the rules, roots and machines of this build, and nothing that operators have added since.
fn require_as_planned(folder: &ClusterFolder, identity: &Identity, machines: &[Machine<'_>], roots: &TrustRoots) -> Result<(), Failure> {
    let (genesis, later) = (&folder.genesis, folder.directory.proof());
    let Genesis { random, seats, collateral_id, software_roots, .. } = genesis.clone();
    let is_granted = |(grant, machine): (&SeatGrant, &Machine<'_>)| {
        let hosts = BTreeSet::from_iter(&machine.expected.hosts);
        machine.is(&grant.platform_identity) && grant.address == machine.address && grant.hosts.iter().eq(hosts)
    };
    let rules = [
        ("trusts other roots", software_roots.iter().all(|root| roots.by_spki(root).is_some())),
        ("has other machines, addresses or hosts", seats.iter().zip(machines).all(is_granted)),
        ("has other operators, rules or images", Genesis { random, seats, collateral_id, software_roots, ..draft(identity)? } == *genesis),
        ("was changed after it formed", later.actions.is_empty() && later.operator_changes.is_empty() && folder.recovery.is_none()),
    ];
    match rules.into_iter().find(|(_, holds)| !holds) {
        Some((what, _)) => Err(Failure::wrong(format!("the cluster is not that of this build: it {what}"), "do not use its pin")),
        None => Ok(()),
    }
}
