//! `dstack cluster join`, `leave`, `replace` and `set`: proposals of the next roster.
//!
//! The commands only propose. The nodes admit, reshare and retire by themselves once the roster is active. Source: ADR 0055.

use std::io::Write as _;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::{ArgGroup, Args};
use dstack_ledger::seating::Standing;
use dstack_protocol::governance::{ActionKind, Object};
use dstack_protocol::roster::{Labels, Listing, PATIENCE_S_MIN, Roster, Spread};
use dstack_protocol::{Seat, Wire as _, printable};
use serde::Deserialize;

use super::folder::ROSTER_FILE;
use super::plan::{self, RawSeat};
use super::roster_draft::Draft;
use super::seat_list;
use crate::failure::{CommandResult, Failure};
use crate::nodes::{COMMAND_TIMEOUT, Nodes, PAUSE, block_on};
use crate::policy::entry::{self, ActionArguments};
use crate::policy::roster::{self, Seating};
use crate::waiting::Waiting;
use crate::{args, files};

pub(crate) const JOIN_HELP: &str = r#"Prints seat=N for each machine. Its node needs that number as `node.seat`, an empty data folder, and a copy of
the genesis folder with roster.bin. It then gets the log, a vote and a share without further commands. The
roster needs k approvals (`dstack policy approve`) and waits for the timelock. The command may be repeated.

Example: dstack cluster join --address kms-4:7001 --platform tdx --platform-identity $PPID --region eu --key alice.key

The file of --seats has the tables of `cluster plan`, with optional labels:
  [[seat]]
  address = "kms-4:7001"
  platform = "tdx"
  platform_identity = "<PPID, 16 bytes>"
  # hosts = []  spare = false  region = "eu"  vendor = "intel"  operator = "acme""#;

pub(crate) const LEAVE_HELP: &str =
    "The others reshare without these seats and then retire them. Keep their nodes running until `dstack cluster members`
no longer lists them, and then switch them off. At least three members must remain. A seat number is never used again.

Example: dstack cluster leave 4 5 --key alice.key";

pub(crate) const REPLACE_HELP: &str =
    "Does `leave` and `join` in one action, so the threshold stays. The new machine gets a new seat number, and the labels
and hosts that the roster lists for the old seat unless others are given. It may have the old address if the old node
is off, and it may be a spare of the roster.

Example: dstack cluster replace 3 --address kms-4:7001 --platform tdx --platform-identity $PPID --key alice.key";

pub(crate) const SET_HELP: &str =
    "An empty label removes it. Labels are the operators' statements, and no evidence proves them. A node must
answer at its new address before the change is signed.

Examples: dstack cluster set 1 2 --region eu --key alice.key
          dstack cluster set --spread refuse --patience 30m --key alice.key";

const FILE_BYTES_MAX: usize = 1024 * 1024;
/// Time for one read during a wait, after which the nodes are discovered again.
const READ_TIMEOUT: Duration = Duration::from_secs(2);

/// The arguments of every change of the roster.
#[derive(Args)]
struct Change {
    #[command(flatten)]
    action: ActionArguments,
    /// Whether to `warn` of a region, vendor or operator with t seats, or to `refuse` such a roster [default: as before]
    #[arg(long, value_parser = spread)]
    spread: Option<Spread>,
    /// How long a member may be silent before a spare replaces it, and a new node may take to catch up [default: as before]
    #[arg(long, value_parser = patience_s)]
    patience: Option<u32>,
    /// Wait this long, such as 10m, until the roster is active and the nodes match it [default: do not wait]
    #[arg(long, value_parser = args::duration, conflicts_with_all = ["dry_run", "sign_only"])]
    wait: Option<Duration>,
}

#[derive(Args)]
struct Machine {
    /// Address of the new node, host:port.
    #[arg(long, value_parser = args::address, requires_all = ["platform", "platform_identity"])]
    address: Option<String>,
    /// Its platform.
    #[arg(long, requires = "address")]
    platform: Option<String>,
    /// Its machine, as `dstack evidence verify` prints it; on gcp-tdx also gce:PROJECT_NUMBER/INSTANCE_ID.
    #[arg(long, requires = "address")]
    platform_identity: Option<String>,
    /// Further name for the server certificate that dstack's guests see; may be repeated.
    #[arg(long = "host", requires = "address")]
    hosts: Vec<String>,
    #[command(flatten)]
    labels: LabelArguments,
}

#[derive(Args)]
struct LabelArguments {
    /// Region or site.
    #[arg(long, value_parser = label)]
    region: Option<String>,
    /// Maker of the TEE, or the cloud.
    #[arg(long, value_parser = label)]
    vendor: Option<String>,
    /// The party that runs the machine.
    #[arg(long, value_parser = label)]
    operator: Option<String>,
}

#[derive(Args)]
#[command(group = ArgGroup::new("machines").args(["address", "seats"]).required(true))]
pub(crate) struct Join {
    #[command(flatten)]
    machine: Machine,
    /// Keep the machine in reserve: it follows the log, and replaces a member that stays silent.
    #[arg(long)]
    spare: bool,
    /// TOML file with several machines.
    #[arg(long, conflicts_with_all = ["spare", "region", "vendor", "operator"])]
    seats: Option<PathBuf>,
    #[command(flatten)]
    change: Change,
}

#[derive(Args)]
pub(crate) struct Leave {
    /// Seats that leave.
    #[arg(required = true, value_name = "SEAT")]
    seats: Vec<u16>,
    #[command(flatten)]
    change: Change,
}

#[derive(Args)]
#[command(mut_arg("address", |address| address.required(true)))]
pub(crate) struct Replace {
    /// Seat that leaves.
    seat: u16,
    #[command(flatten)]
    machine: Machine,
    #[command(flatten)]
    change: Change,
}

#[derive(Args)]
#[command(group = ArgGroup::new("of_seats").args(["address", "region", "vendor", "operator"]).multiple(true).requires("seats"))]
#[command(group = ArgGroup::new("any").args(["address", "region", "vendor", "operator", "spread", "patience"]).multiple(true).required(true))]
pub(crate) struct Set {
    /// Seats whose address or labels change.
    #[arg(value_name = "SEAT", requires = "of_seats")]
    seats: Vec<u16>,
    /// New address of the seat's node, host:port.
    #[arg(long, value_parser = args::address)]
    address: Option<String>,
    #[command(flatten)]
    labels: LabelArguments,
    #[command(flatten)]
    change: Change,
}

pub(crate) fn join(arguments: &Join) -> CommandResult {
    let machines = match &arguments.seats {
        Some(path) => parse_seats(&files::read_text(path, FILE_BYTES_MAX)?)?,
        None => vec![Listing { is_spare: arguments.spare, ..arguments.machine.listing()? }],
    };
    arguments.change.run(|draft| Ok(machines.into_iter().map(|machine| draft.join(machine)).collect()))
}

pub(crate) fn leave(arguments: &Leave) -> CommandResult {
    arguments.change.run(|draft| arguments.seats.iter().try_for_each(|seat| draft.leave(Seat(*seat)).map(drop)).map(|()| Vec::new()))
}

pub(crate) fn replace(arguments: &Replace) -> CommandResult {
    let machine = arguments.machine.listing()?;
    arguments.change.run(|draft| Ok(vec![draft.replace(Seat(arguments.seat), machine)?]))
}

pub(crate) fn set(arguments: &Set) -> CommandResult {
    arguments.change.run(|draft| {
        for seat in &arguments.seats {
            let listing = draft.listing(Seat(*seat))?;
            listing.labels = arguments.labels.over(&listing.labels);
            arguments.address.iter().for_each(|address| listing.grant.address.clone_from(address));
        }
        Ok(Vec::new())
    })
}

impl Change {
    /// Proposes the roster that `edit` makes. `edit` returns the seats whose nodes the operator has to start.
    fn run(&self, edit: impl FnOnce(&mut Draft) -> Result<Vec<Seat>, Failure>) -> CommandResult {
        let nodes = Nodes::new(&self.action.nodes)?;
        nodes.require_threshold("the roster in force")?;
        let (present, seating) = block_on(roster::in_force(&nodes, COMMAND_TIMEOUT))?;
        if self.action.base_version.is_some_and(|version| version != seating.version) {
            return Err(Failure::wrong(format!("the roster in force has version {}", seating.version), "leave --base-version out"));
        }
        let mut draft = Draft::new(&present, Seat(seating.highest), seating.standings());
        let seats = edit(&mut draft)?;
        draft.check_addresses()?;
        let (spread, patience_s) = (self.spread.unwrap_or(present.spread), self.patience.unwrap_or(present.patience_s));
        let next = Roster { spread, patience_s, ..draft.roster };
        let mut next = Roster::decode(&next.encode()).map_err(|error| Failure::usage(format!("roster: {error}"), "mend the arguments"))?;

        let (mut out, version) = if next == present {
            ("state=unchanged\n".to_owned(), seating.version)
        } else {
            next.operators = nodes.folder.directory.operator_changes();
            dstack_policy::roster::check(&present, Seat(seating.highest), nodes.folder.genesis.f, &next)
                .map_err(|refusal| Failure::refused("the check of the roster", &refusal))?;
            let proposed = entry::propose_once(&nodes, &self.action, ActionKind::SetRoster, Object::Roster, seating.version, next.encode());
            (proposed?, seating.version.saturating_add(1))
        };
        out.extend(seats.iter().map(|seat| format!("seat={seat}\n")));
        if !seats.is_empty() && !self.action.dry_run {
            let path = nodes.folder.dir.join(ROSTER_FILE);
            let is_active = out.lines().any(|line| matches!(line, "state=applied" | "state=unchanged"));
            let when = if is_active { "" } else { "once the roster is active, run `dstack cluster members`, and " };
            out += &format!("next: {when}copy the genesis folder with {} to each new machine\n", path.display());
            out += "next: start its node with that seat as `node.seat`, and an empty data folder\n";
        }
        let Some(timeout) = self.wait else { return Ok(out) };
        // The operator needs the action's id and the seat numbers to end the wait.
        let _closed_pipe = std::io::stdout().write_all(printable::lines(&out).as_bytes());
        if block_on(settled(nodes, version, timeout))?.folder.directory.roster() != &next {
            return Err(Failure::wrong("another roster became active", "see `dstack cluster members`, and run this command again"));
        }
        Ok("settled=yes\n".to_owned())
    }
}

/// Waits until the nodes match a roster of at least this version, and returns them.
pub(super) async fn settled(mut nodes: Nodes, version: u64, timeout: Duration) -> Result<Nodes, Failure> {
    let (began, mut waiting) = (Instant::now(), Waiting::new());
    loop {
        let seating = Seating::of(&nodes, 0, READ_TIMEOUT).await;
        nodes = nodes.follow().await?;
        let awaited = match seating {
            Ok(seating) if seating.version < version => "the approvals and the timelock of the roster".to_owned(),
            Ok(seating) if seating.settled => return Ok(nodes),
            Ok(seating) => unsettled(&seating),
            Err(failure) => format!("enough nodes to agree; {}", failure.what()),
        };
        if began.elapsed() >= timeout {
            let hint = "see `dstack cluster status`; the change goes on, and `dstack cluster members --wait` waits for it again";
            return Err(Failure::unable(format!("the roster still waits for {awaited}"), hint));
        }
        waiting.on(awaited);
        tokio::time::sleep(PAUSE).await;
    }
}

/// What a roster that is not settled waits for.
pub(super) fn unsettled(seating: &Seating) -> String {
    let standings = seating.standings();
    let steps = [(Standing::Joining, "admission"), (Standing::Leaving, "retirement")].into_iter().filter_map(|(wanted, step)| {
        let seats: Vec<u16> = standings.iter().filter(|(_, standing)| **standing == wanted).map(|(seat, _)| seat.0).collect();
        (!seats.is_empty()).then(|| format!("the {step} of {}", seat_list(&seats)))
    });
    steps.reduce(|first, second| format!("{first} and {second}")).unwrap_or_else(|| "a resharing among the members".to_owned())
}

impl Machine {
    fn listing(&self) -> Result<Listing, Failure> {
        let raw = RawSeat {
            address: self.address.clone().unwrap_or_default(),
            platform: self.platform.clone().unwrap_or_default(),
            platform_identity: self.platform_identity.clone().unwrap_or_default(),
            hosts: self.hosts.iter().cloned().collect(),
        };
        let grant = plan::grant(Seat(0), &raw).map_err(|why| Failure::usage(why, "see `dstack cluster join --help`"))?;
        Ok(Listing { grant, is_spare: false, labels: self.labels.over(&Labels::default()) })
    }
}

impl LabelArguments {
    /// These labels, and those of `others` where none is given.
    fn over(&self, others: &Labels) -> Labels {
        let or = |given: &Option<String>, other: &String| given.as_ref().unwrap_or(other).clone();
        Labels {
            region: or(&self.region, &others.region),
            vendor: or(&self.vendor, &others.vendor),
            operator: or(&self.operator, &others.operator),
        }
    }
}

/// Parses the file of `join --seats`.
fn parse_seats(text: &str) -> Result<Vec<Listing>, Failure> {
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    struct File {
        seat: Vec<Table>,
    }
    #[derive(Deserialize, Default)]
    #[serde(default, deny_unknown_fields)]
    struct Table {
        address: String,
        platform: String,
        platform_identity: String,
        hosts: Vec<String>,
        spare: bool,
        region: String,
        vendor: String,
        operator: String,
    }
    let bad = |why: String| Failure::usage(format!("--seats: {why}"), "`dstack cluster join --help` shows the form of the file");
    let listing = |Table { address, platform, platform_identity, hosts, spare, region, vendor, operator }| {
        let grant = plan::grant(Seat(0), &RawSeat { address, platform, platform_identity, hosts: hosts.into_iter().collect() })?;
        Ok(Listing {
            grant,
            is_spare: spare,
            labels: Labels { region: label(&region)?, vendor: label(&vendor)?, operator: label(&operator)? },
        })
    };
    let file: File = toml::from_str(text).map_err(|error| bad(error.to_string()))?;
    (1..).zip(file.seat).map(|(place, table)| listing(table).map_err(|why: String| bad(format!("table {place}: {why}")))).collect()
}

fn label(text: &str) -> Result<String, String> {
    let wanted = || format!("want a label of at most 63 lower-case letters, digits, dots and dashes, got {text}");
    Labels::is_well_formed(text).then(|| text.to_owned()).ok_or_else(wanted)
}

fn spread(text: &str) -> Result<Spread, String> {
    match text {
        "warn" => Ok(Spread::Warn),
        "refuse" => Ok(Spread::Refuse),
        _ => Err("want warn or refuse".to_owned()),
    }
}

fn patience_s(text: &str) -> Result<u32, String> {
    let seconds = u32::try_from(args::duration(text)?.as_secs()).ok().filter(|seconds| *seconds >= PATIENCE_S_MIN);
    seconds.ok_or_else(|| format!("want at least {PATIENCE_S_MIN}s, and less than a century"))
}
