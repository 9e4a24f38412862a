//! `dstack cluster plan`: the genesis document, built from a TOML plan.
//!
//! Owns: the plan's format and the order of lists. The document's decoder checks consistency.
//! Source: threshold.md §1.6.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use dstack_attest::gcp::Instance;
use dstack_attest::{CollateralBundle, TrustRoots};
use dstack_protocol::genesis::{AllowedNode, Authority, CaAlgorithm, Genesis, SeatGrant, collateral_id};
use dstack_protocol::limits::{ADDRESS_BYTES_MAX, COLLATERAL_BYTES_MAX, MEASUREMENT_BYTES_MAX, MEASUREMENTS_MAX, NODES_MAX, OPERATORS_MAX};
use dstack_protocol::sign::host_is_well_formed;
use dstack_protocol::{Platform, Seat, UnixMillis, Wire};
use dstack_runtime::clock::{Clock as _, SystemClock};
use serde::Deserialize;

use super::folder::{COLLATERAL_FILE, GENESIS_FILE, ROOT_BYTES_MAX, root_file, with_root};
use crate::args;
use crate::failure::{CommandResult, Failure};
use crate::files;

pub(crate) const HELP: &str = r#"Plan format (paths are relative to the plan; hex in lower or upper case):

  ca_algorithm = "p256"              # or "ed25519" or "none"; permanent, see below
  timelock_s = 86400                 # 0: changes apply with their last needed approval
  collateral = "collateral.json"     # bundle for TDX; leave it out without TDX
  software_roots = []                # DER files; only for tests and demos
  # faulty = 0                       # malicious signers that a cosigned tree head tolerates

  [operators]
  k = 2                              # approvals needed for a change
  r = 1                              # approvals needed for a revocation
  keys = ["<32 bytes>", "<32 bytes>", "<32 bytes>"]

  [[seat]]                           # one for each node: 1, or 3 to 64
  address = "node-1.example:7000"
  platform = "tdx"
  platform_identity = "<PPID, 16 bytes>"   # as `dstack evidence verify` prints it; on gcp-tdx also "gce:PROJECT_NUMBER/INSTANCE_ID"
  hosts = ["kms-1.example"]          # further names for the server certificate that dstack's guests see

  [[allowed_node]]
  platform = "tdx"
  measurement = "<224 bytes>"

Example: dstack cluster plan --plan plan.toml --out cluster
Writes genesis.bin, collateral.json and software-root-*.der; give all of them to every node."#;

pub(crate) const CA_CHOICE: &str = r#"ca_algorithm is the key type of the root CA. Apps pin that key, so the choice is permanent.
  "p256"     Contracts of dstack 0.6.4 and later register only such a root. `authorizeApp` needs that, and so do launch tickets.
             It rests on threshold ECDSA (DKLs23), by a library without a known audit. The identity key always uses it.
  "ed25519"  Serves operators' policies and `bootAuth/app`, but no launch tickets. Browsers refuse such a root.
             It rests on FROST (RFC 9591), by a library of which an earlier version was audited. It needs no pairwise setup.
  "none"     The cluster derives keys and signs nothing. It has no root CA and no identity key, and uses neither library.
             It serves operators' policies in client mode. It cannot serve dstack's protocol or an authority, seal environments,
             or replace its roots."#;

#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// Plan file, TOML.
    #[arg(long)]
    pub(super) plan: PathBuf,
    /// Genesis folder to create.
    #[arg(long)]
    pub(super) out: PathBuf,
    /// The document's 32 random bytes, to reproduce an existing document [default: random]
    #[arg(long, value_parser = args::hash)]
    pub(super) random: Option<[u8; 32]>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RawPlan {
    n: Option<u16>,
    timelock_s: u64,
    #[serde(default)]
    faulty: u16,
    collateral: Option<PathBuf>,
    #[serde(default)]
    software_roots: Vec<PathBuf>,
    ca_algorithm: Option<String>,
    operators: RawOperators,
    seat: Vec<RawSeat>,
    allowed_node: Vec<RawAllowedNode>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RawOperators {
    k: u8,
    #[serde(default = "one")]
    r: u8,
    keys: Vec<String>,
}

const fn one() -> u8 {
    1
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RawSeat {
    pub(super) address: String,
    pub(super) platform: String,
    pub(super) platform_identity: String,
    #[serde(default)]
    pub(super) hosts: BTreeSet<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RawAllowedNode {
    platform: String,
    measurement: String,
}

/// Contents of the genesis folder.
#[derive(Debug, PartialEq, Eq)]
struct Planned {
    genesis: Genesis,
    collateral: Vec<u8>,
    /// File name and certificate of each software root.
    roots: Vec<(String, Vec<u8>)>,
}

const PLAN_BYTES_MAX: usize = 1024 * 1024;

pub(crate) fn run(arguments: &Arguments) -> CommandResult {
    let text = files::read_text(&arguments.plan, PLAN_BYTES_MAX)?;
    let random = arguments.random.map_or_else(random, Ok)?;
    let folder = arguments.plan.parent().unwrap_or(Path::new("."));
    let planned = plan(&text, folder, random, SystemClock::new().now())?;
    if crate::rehearsal::is_rehearsal(&planned.genesis) {
        return Err(Failure::usage(
            "--random begins with the mark of a rehearsal",
            "leave it out, or use `dstack recover plan --rehearse`",
        ));
    }
    if arguments.out.join(GENESIS_FILE).exists() {
        let what = format!("{} holds a genesis document already", arguments.out.display());
        return Err(Failure::unable(what, "name a new folder; another document is another cluster"));
    }
    std::fs::create_dir_all(&arguments.out)
        .map_err(|error| Failure::unable(format!("cannot make {}: {error}", arguments.out.display()), "check the path"))?;
    // The document comes last, so an interrupted command can be run again.
    files::replace(&arguments.out.join(COLLATERAL_FILE), &planned.collateral)?;
    for (name, der) in &planned.roots {
        files::replace(&arguments.out.join(name), der)?;
    }
    files::write_new(&arguments.out.join(GENESIS_FILE), &planned.genesis.encode())?;
    let Genesis { n, t, f, k, r, timelock_s, .. } = planned.genesis;
    let operators = planned.genesis.operators.len();
    let mut out = format!("cluster_id={}\n", planned.genesis.cluster_id());
    out += &format!("nodes={n} threshold={t} faulty={f} operators={operators} k={k} r={r} timelock_s={timelock_s}\n");
    if !planned.roots.is_empty() {
        out += "warning: this cluster trusts software roots; no hardware stands behind its evidence\n";
    }
    Ok(out)
}

fn plan(text: &str, folder: &Path, random: [u8; 32], now: UnixMillis) -> Result<Planned, Failure> {
    let raw: RawPlan = toml::from_str(text).map_err(|error| bad(error.to_string()))?;
    let n = u16::try_from(raw.seat.len()).ok().filter(|n| usize::from(*n) <= NODES_MAX);
    let n = n.ok_or_else(|| bad(format!("at most {NODES_MAX} seats")))?;
    if raw.n.is_some_and(|wanted| wanted != n) {
        return Err(bad(format!("n is {}, but {n} seats are listed", raw.n.unwrap_or_default())));
    }
    let collateral = match &raw.collateral {
        Some(path) => files::read(&folder.join(path), COLLATERAL_BYTES_MAX)?,
        None => CollateralBundle::empty().bytes().to_vec(),
    };
    let (trusted, roots) = software_roots(&raw.software_roots, folder)?;
    CollateralBundle::parse(&collateral)
        .and_then(|bundle| bundle.check(now, &trusted).map(|_| bundle))
        .map_err(|error| error.to_string())
        .and_then(|bundle| bundle.x509().check(now, &trusted).first().map_or(Ok(()), |finding| Err(finding.to_string())))
        .map_err(|error| {
            Failure::wrong(
                format!("collateral: {error}"),
                "fetch fresh collateral of these platforms; for software TEEs, name their root in `software_roots`",
            )
        })?;
    let genesis = Genesis {
        random,
        n,
        t: Genesis::threshold_for(n),
        f: raw.faulty,
        ca_algorithm: match raw.ca_algorithm.as_deref() {
            Some("ed25519") => CaAlgorithm::Ed25519,
            Some("p256") => CaAlgorithm::P256,
            Some("none") => CaAlgorithm::None,
            Some(other) => return Err(bad(format!("ca_algorithm {other}: want ed25519, p256 or none"))),
            None => return Err(bad(format!("ca_algorithm is missing, and has no default\n{CA_CHOICE}"))),
        },
        authority: Authority::OperatorQuorum,
        chain_settings: Vec::new(),
        k: raw.operators.k,
        r: raw.operators.r,
        timelock_s: raw.timelock_s,
        operators: operators(&raw.operators.keys)?,
        allowed_nodes: allowed_nodes(&raw.allowed_node)?,
        software_roots: roots.iter().map(|(spki_sha256, _)| *spki_sha256).collect(),
        seats: seats(&raw.seat)?,
        collateral_id: collateral_id(&collateral),
    };
    // Decoding validates the document.
    let genesis = Genesis::decode(&genesis.encode()).map_err(|error| bad(error.to_string()))?;
    let roots = roots.into_iter().map(|(spki_sha256, der)| (root_file(&spki_sha256), der)).collect();
    Ok(Planned { genesis, collateral, roots })
}

pub(super) fn random() -> Result<[u8; 32], Failure> {
    let mut random = [0; 32];
    getrandom::fill(&mut random).map_err(|error| Failure::unable(format!("no randomness: {error}"), "see the operating system's log"))?;
    Ok(random)
}

/// The genesis document of a plan whose paths are relative to `folder`.
pub(super) fn genesis_of(text: &str, folder: &Path, random: [u8; 32]) -> Result<Genesis, Failure> {
    plan(text, folder, random, SystemClock::new().now()).map(|planned| planned.genesis)
}

/// Reads a file that has only the seats of a plan.
pub(crate) fn read_seats(path: &Path) -> Result<Vec<SeatGrant>, Failure> {
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    struct RawSeats {
        seat: Vec<RawSeat>,
    }
    let raw: RawSeats = toml::from_str(&files::read_text(path, PLAN_BYTES_MAX)?).map_err(|error| bad(error.to_string()))?;
    seats(&raw.seat)
}

fn bad(why: impl Into<String>) -> Failure {
    Failure::wrong(format!("plan: {}", why.into()), "mend the plan; `dstack cluster plan --help` shows its form")
}

/// The SHA-256 of a root's key, and its certificate.
type NamedRoot = ([u8; 32], Vec<u8>);

/// Returns all trusted roots, and the software roots sorted by key hash.
fn software_roots(paths: &[PathBuf], folder: &Path) -> Result<(TrustRoots, Vec<NamedRoot>), Failure> {
    if paths.len() > usize::from(u8::MAX) {
        return Err(bad("at most 255 software roots"));
    }
    let mut trusted = TrustRoots::production();
    for path in paths {
        trusted = with_root(trusted, &folder.join(path))?;
    }
    let mut named: Vec<_> =
        trusted.iter().filter(|root| root.is_software()).map(|root| (*root.spki_sha256(), root.der().to_vec())).collect();
    debug_assert!(named.iter().all(|(_, der)| der.len() <= ROOT_BYTES_MAX));
    named.sort();
    named.dedup_by_key(|(spki_sha256, _)| *spki_sha256);
    Ok((trusted, named))
}

fn operators(keys: &[String]) -> Result<Vec<[u8; 32]>, Failure> {
    if keys.len() > OPERATORS_MAX {
        return Err(bad(format!("at most {OPERATORS_MAX} operators")));
    }
    let mut parsed = keys.iter().map(|key| crate::operator::public_key(key).map_err(bad)).collect::<Result<Vec<_>, _>>()?;
    parsed.sort_unstable();
    if parsed.windows(2).any(|pair| pair.first() == pair.last()) {
        return Err(bad("an operator key stands twice"));
    }
    Ok(parsed)
}

fn allowed_nodes(raw: &[RawAllowedNode]) -> Result<Vec<AllowedNode>, Failure> {
    if raw.is_empty() || raw.len() > MEASUREMENTS_MAX {
        return Err(bad(format!("1 to {MEASUREMENTS_MAX} allowed_node entries")));
    }
    let mut nodes = Vec::new();
    for node in raw {
        let platform = args::platform(&node.platform).map_err(|why| bad(format!("platform {}: {why}", node.platform)))?;
        let measurement = args::hex_bytes(&node.measurement).map_err(|why| bad(format!("measurement: {why}")))?;
        // A whole measurement, or on TDX an image name.
        let (is_right, want) = match platform {
            Platform::Tdx => (matches!(measurement.len(), 224 | 112), "224".to_owned()),
            Platform::Nitro => (measurement.len() == 144, "144".to_owned()),
            _ => (measurement.len() <= MEASUREMENT_BYTES_MAX, format!("at most {MEASUREMENT_BYTES_MAX}")),
        };
        if !is_right {
            return Err(bad(format!("measurement of {}: {} bytes, want {want}", platform.name(), measurement.len())));
        }
        nodes.push(AllowedNode { platform, measurement });
    }
    nodes.sort();
    nodes.dedup();
    Ok(nodes)
}

/// Numbers the seats from 1. Of two with one address only one would be reached, and the key generation would wait for the other for ever.
fn seats(raw: &[RawSeat]) -> Result<Vec<SeatGrant>, Failure> {
    let mut grants: Vec<SeatGrant> = Vec::new();
    for (seat, raw) in (1..=u16::MAX).map(Seat).zip(raw) {
        let grant = grant(seat, raw).map_err(|why| bad(format!("seat {seat}: {why}")))?;
        if let Some(other) = grants.iter().find(|other| args::is_same_address(&other.address, &grant.address)) {
            return Err(bad(format!("seats {} and {seat} have the address {}", other.seat, grant.address)));
        }
        grants.push(grant);
    }
    Ok(grants)
}

/// Checks the description of a machine.
pub(super) fn grant(seat: Seat, raw: &RawSeat) -> Result<SeatGrant, String> {
    let platform = args::platform(&raw.platform).map_err(|why| format!("platform {}: {why}", raw.platform))?;
    let platform_identity = identity(&raw.platform_identity).map_err(|why| format!("platform_identity: {why}"))?;
    if platform_identity.len() != platform.identity_bytes() {
        let (got, want) = (platform_identity.len(), platform.identity_bytes());
        return Err(format!("platform_identity of {} has {got} bytes, want {want}", platform.name()));
    }
    let address = args::address(&raw.address).map_err(|why| format!("address {}: {why}", raw.address))?;
    if address.len() > ADDRESS_BYTES_MAX {
        return Err(format!("address {address}: want at most {ADDRESS_BYTES_MAX} bytes"));
    }
    if let Some(host) = raw.hosts.iter().find(|host| !host_is_well_formed(host)) {
        return Err(format!("host {host}: want a name in lower case or an IP address, without port and wildcard"));
    }
    Ok(SeatGrant { seat, address, platform_identity, hosts: raw.hosts.iter().cloned().collect() })
}

/// Reads a platform identity in hex, or a Google Cloud instance by the numbers that `gcloud` prints.
pub(super) fn identity(text: &str) -> Result<Vec<u8>, String> {
    let Some(numbers) = text.strip_prefix("gce:") else { return args::hex_bytes(text) };
    match numbers.split_once('/').map(|(project, instance)| (project.parse(), instance.parse())) {
        Some((Ok(project_number), Ok(instance_id))) => Ok(Instance { project_number, instance_id }.platform_identity()),
        _ => Err(format!("want gce:PROJECT_NUMBER/INSTANCE_ID in decimal, got {text}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_instance_is_named_by_its_numbers_or_in_hex() {
        assert_eq!(identity("gce:258/7").unwrap(), identity("6763653a00000000000001020000000000000007").unwrap());
        for text in ["gce:", "gce:258", "gce:my-project/7", "gce:258/kms-1"] {
            assert!(identity(text).unwrap_err().contains("PROJECT_NUMBER"), "{text}");
        }
    }
}
