//! `dstack collateral`: fetching, checking and importing collateral, also across an air gap.
//!
//! Owns: the current bundle in the genesis folder, with which nodes are verified.
//! Never: decides what may be pinned (the log does); uses a file before the vendor's signatures are verified.
//! Source: ADR 0010.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Subcommand;
use dstack_attest::{CollateralBundle, TdxCollateral, TrustRoots, X509Pool, gcp};
use dstack_collateral::{
    EndorsementKey, Endpoint, FetchError, Http, Intel, Kds, LinkHosts, endorsement, follow, merge, read_folder, refresh,
};
use dstack_protocol::collateral::Pin;
use dstack_protocol::limits::COLLATERAL_BYTES_MAX;
use dstack_protocol::printable::line;
use dstack_protocol::{RefusalCode, UnixMillis, rpc::PATH_COLLATERAL};
use dstack_runtime::clock::{Clock as _, SystemClock};

use crate::args;
use crate::cluster::{ClusterFolder, current_collateral, with_root};
use crate::context::GenesisArgument;
use crate::failure::{CommandResult, Failure};
use crate::files;
use crate::nodes::{NodeArguments, Nodes, block_on};
use crate::operator::{OperatorKey, Yes, consent};
use crate::policy::description::utc;
use crate::waiting::Waiting;

#[derive(Subcommand)]
pub(crate) enum Command {
    /// Read collateral from a folder, verify it, and send it to every node to be pinned.
    ///
    /// Files: *.json (a bundle, or one TDX platform's collateral as Intel's service returns it), *.pem *.der *.crt *.cer *.crl
    /// (certificates and revocation lists of other platforms), *.binarypb (Google's launch endorsements). The pinned bundle is saved as
    /// current-collateral.json in the genesis folder, and is used to verify nodes from then on.
    Import {
        /// Folder with the collateral files.
        dir: PathBuf,
        #[command(flatten)]
        nodes: NodeArguments,
        /// Key file of a current operator.
        #[arg(long, env = crate::context::KEY_VARIABLE, hide_env_values = true)]
        key: PathBuf,
        /// How long to keep retrying.
        #[arg(long, default_value = "60s", value_parser = args::duration)]
        timeout: Duration,
        /// Verify and show the resulting bundle, and neither sign nor send it.
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        yes: Yes,
    },
    /// Show the collateral that the cluster has pinned.
    Show {
        #[command(flatten)]
        nodes: NodeArguments,
    },
    /// Verify the collateral in a folder against a cluster's roots, without sending anything.
    Check {
        /// Folder with the collateral files.
        dir: PathBuf,
        #[command(flatten)]
        genesis: GenesisArgument,
    },
    /// Fetch and verify collateral for the cluster's platforms, and write it for `import`.
    Fetch {
        #[command(flatten)]
        genesis: GenesisArgument,
        #[command(flatten)]
        sources: Sources,
    },
    /// Fetch and verify the first collateral of a cluster that is not planned yet. The plan names the file.
    ///
    /// `dstack evidence show` prints the FMSPC of a TDX machine.
    #[command(group = clap::ArgGroup::new("platforms").args(["more", "products", "follow"]).required(true).multiple(true))]
    First {
        #[command(flatten)]
        sources: Sources,
        /// Also trust this software root, DER; only for tests.
        #[arg(long = "software-root")]
        software_roots: Vec<PathBuf>,
    },
}

/// What to fetch, from where, and where to write it.
#[derive(clap::Args)]
pub(crate) struct Sources {
    /// Folder to write bundle.json to; created if missing.
    #[arg(long)]
    out: PathBuf,
    /// Base address of Intel's service or of a cache; several are tried in order.
    #[arg(long = "intel", default_value = "https://api.trustedservices.intel.com")]
    intel: Vec<String>,
    /// Base address of AMD's key distribution service.
    #[arg(long, default_value = "https://kdsintf.amd.com")]
    amd: String,
    /// AMD product, such as Milan or Genoa, whose chain and revocation list to fetch; may be repeated.
    #[arg(long = "amd-product")]
    products: Vec<String>,
    /// Folder with certificates; the issuers and revocation lists that they point to are fetched.
    #[arg(long)]
    follow: Option<PathBuf>,
    /// FMSPC of a TDX platform to fetch beside those of the cluster, 12 hex digits.
    #[arg(long = "fmspc", value_parser = fmspc)]
    more: Vec<[u8; 6]>,
    /// MRTD of a machine on Google Cloud whose launch endorsement to fetch, 96 hex digits; may be repeated.
    #[arg(long = "mrtd", value_parser = mrtd)]
    mrtds: Vec<[u8; 48]>,
}

fn mrtd(text: &str) -> Result<[u8; 48], String> {
    let mut out = [0; 48];
    hex::decode_to_slice(text, &mut out).map_err(|_| format!("want 96 hex digits, got {text}"))?;
    Ok(out)
}

fn fmspc(text: &str) -> Result<[u8; 6], String> {
    let mut out = [0; 6];
    hex::decode_to_slice(text, &mut out).map_err(|_| format!("want 12 hex digits, got {text}"))?;
    Ok(out)
}

pub(crate) fn run(command: Command) -> CommandResult {
    match command {
        Command::Import { dir, nodes, key, timeout, dry_run, yes } => import(&dir, &nodes, &key, timeout, dry_run, yes),
        Command::Show { nodes } => show(&nodes),
        Command::Check { dir, genesis } => check(&dir, &genesis),
        Command::Fetch { genesis, sources } => genesis.folder().and_then(|folder| fetch(&folder.collateral, &folder.roots, &sources)),
        Command::First { sources, software_roots } => {
            let roots = software_roots.iter().try_fold(TrustRoots::production(), |roots, path| with_root(roots, path))?;
            fetch(&CollateralBundle::empty(), &roots, &sources)
        }
    }
}

const FETCH_AGAIN: &str = "fetch collateral again; `dstack collateral check` names what is wrong";

fn now() -> UnixMillis {
    SystemClock::new().now()
}

pub(crate) fn read(dir: &Path) -> Result<(BTreeMap<[u8; 6], TdxCollateral>, X509Pool), Failure> {
    read_folder(dir).map_err(|error| Failure::wrong(error.to_string(), "`dstack collateral import --help` lists the files"))
}

/// Merges the files of `dir` into `base` and verifies the result.
pub(crate) fn checked(folder: &ClusterFolder, base: &CollateralBundle, dir: &Path) -> Result<CollateralBundle, Failure> {
    let (tdx, pool) = read(dir)?;
    let merged = merge(base, tdx, &pool, now()).map_err(|error| Failure::wrong(error.to_string(), FETCH_AGAIN))?;
    verify_bundle(&merged, folder)?;
    Ok(merged)
}

/// Verifies a bundle and its pool against the cluster's roots at the current time. All faults of the pool are reported together.
fn verify_bundle(bundle: &CollateralBundle, folder: &ClusterFolder) -> Result<(), Failure> {
    bundle.check(now(), &folder.roots).map_err(|error| Failure::wrong(format!("{}: {error}", error.class().as_str()), FETCH_AGAIN))?;
    let findings = bundle.x509().check(now(), &folder.roots);
    if findings.is_empty() {
        return Ok(());
    }
    let text = findings.iter().fold(String::new(), |mut text, finding| {
        let _infallible = writeln!(text, "finding={}", line(&finding.to_string()));
        text
    });
    let what = format!("{} of the certificates and revocation lists may not be pinned", findings.len());
    Err(Failure::wrong(what, "leave those out, or bring the issuers they lack").with_stdout(text))
}

fn check(dir: &Path, genesis: &Path) -> CommandResult {
    let folder = ClusterFolder::load(genesis)?;
    let (tdx, pool) = read(dir)?;
    let own = CollateralBundle::compose(&tdx, &pool).map_err(|error| Failure::wrong(error.to_string(), FETCH_AGAIN))?;
    verify_bundle(&own, &folder)?;
    Ok(described(&own))
}

impl Sources {
    /// Fetches what platforms other than TDX need.
    fn pool(&self, roots: &TrustRoots, failures: &mut Vec<FetchError>) -> Result<X509Pool, Failure> {
        let mut certificates = Vec::new();
        let mut crls = Vec::new();
        let kds = Endpoint::parse(&self.amd).map_err(|error| Failure::usage(error.to_string(), "give https://host[:port]"))?;
        for product in &self.products {
            match Kds::new(Http::default(), kds.clone()).product(product, EndorsementKey::Vcek) {
                Ok(pool) => {
                    certificates.extend(pool.certificates);
                    crls.extend(pool.crls);
                }
                Err(error) => failures.push(error),
            }
        }
        if let Some(dir) = &self.follow {
            let (_, named) = read(dir)?;
            let (pool, failed) = follow(&Http::default(), &LinkHosts::any(), &named.certificates, &[]);
            failures.extend(failed);
            certificates.extend(named.certificates.into_iter().chain(pool.certificates));
            crls.extend(named.crls.into_iter().chain(pool.crls));
        }
        let mut endorsements = Vec::new();
        for mrtd in &self.mrtds {
            match endorsement(&Http::default(), &LinkHosts::any(), &gcp::endorsement_url(mrtd), roots, now()) {
                Ok(bytes) => endorsements.push(bytes),
                Err(error) => failures.push(error),
            }
        }
        let pool = X509Pool::new(certificates, crls).and_then(|pool| pool.with_endorsements(&endorsements));
        pool.map_err(|error| Failure::wrong(error.to_string(), FETCH_AGAIN))
    }
}

fn fetch(current: &CollateralBundle, roots: &TrustRoots, sources: &Sources) -> CommandResult {
    let Sources { out, intel, more, .. } = sources;
    let wrong = |error: FetchError| Failure::usage(error.to_string(), "give https://host[:port]");
    let endpoints = intel.iter().map(|url| Endpoint::parse(url).map(|endpoint| Intel::new(Http::default(), endpoint)));
    let endpoints = endpoints.collect::<Result<Vec<_>, _>>().map_err(wrong)?;
    let mut waiting = Waiting::new();
    waiting.on(format!("collateral from {}", intel.join(", ")));
    let refreshed = refresh(current, &more.iter().copied().collect(), &endpoints, roots, now());
    let mut refreshed = refreshed.map_err(|error| Failure::unable(error.to_string(), "drop platforms that are not used"))?;
    let pool = sources.pool(roots, &mut refreshed.failures)?;
    if !pool.is_empty() {
        let base = refreshed.bundle.as_ref().unwrap_or(current);
        let merged = merge(base, BTreeMap::new(), &pool, now()).map_err(|error| Failure::wrong(error.to_string(), FETCH_AGAIN))?;
        refreshed.bundle = Some(merged);
    }
    let mut text = String::new();
    for failure in &refreshed.failures {
        let _infallible = writeln!(text, "failed={}", line(&failure.to_string()));
    }
    let Some(bundle) = refreshed.bundle else {
        return match refreshed.unanswered.is_empty() {
            true => Ok(format!("{text}state=unchanged\n")),
            false => {
                Err(Failure::unable("no endpoint gave what is newer", "see the reasons above; name a cache with --intel").with_stdout(text))
            }
        };
    };
    std::fs::create_dir_all(out).map_err(|error| Failure::unable(format!("cannot make {}: {error}", out.display()), "check the path"))?;
    files::replace(&out.join("bundle.json"), bundle.bytes())?;
    Ok(format!("{text}{}state=fetched\n", described(&bundle)))
}

fn show(arguments: &NodeArguments) -> CommandResult {
    let nodes = Nodes::new(arguments)?;
    block_on(async { pinned_bundle(&nodes, Duration::from_secs(20)).await }).map(|bundle| described(&bundle))
}

/// Fetches the pinned bundle from any node. The vendors' signatures authenticate its content.
async fn pinned_bundle(nodes: &Nodes, timeout: Duration) -> Result<CollateralBundle, Failure> {
    let answer = nodes.get_any(PATH_COLLATERAL, timeout).await.map_err(|error| error.failure())?;
    CollateralBundle::parse(&answer.body).map_err(|error| Failure::wrong(format!("a node's bundle: {error}"), "ask another node"))
}

fn import(dir: &Path, arguments: &NodeArguments, key: &Path, timeout: Duration, dry_run: bool, yes: Yes) -> CommandResult {
    let key = OperatorKey::load(key)?;
    let mut folder = ClusterFolder::load(&arguments.genesis)?;
    // The nodes are verified with the new collateral too, because the old one may have expired.
    folder.collateral = checked(&folder, &folder.collateral, dir)?;
    let nodes = Nodes::of(folder, arguments)?;
    let (bundle, state) = block_on(async {
        let base = pinned_bundle(&nodes, timeout).await?;
        let bundle = checked(&nodes.folder, &base, dir)?;
        let pin = Pin { dropped: Vec::new(), bundle: bundle.bytes().to_vec() };
        if pin.bundle.len() > COLLATERAL_BYTES_MAX {
            return Err(Failure::wrong(format!("the bundle has {} bytes", pin.bundle.len()), "import fewer platforms"));
        }
        let first_expiry = |bundle: &CollateralBundle| bundle.facts().values().map(|facts| facts.next_update).min();
        if let Some(end) = first_expiry(&bundle).filter(|end| Some(*end) < first_expiry(&base)) {
            eprintln!("warning: this expires before the collateral in force; from {} on, guests are REFUSED", utc(end));
        }
        if dry_run {
            return Ok((bundle, "dry-run"));
        }
        let cluster_id = &nodes.folder.cluster_id;
        let consent = consent(&format!("pin collateral\n  cluster       {cluster_id}\n{}", described(&bundle)), yes)?;
        let request = key.sign_collateral(cluster_id, pin, &consent);
        let state = match nodes.submit_collateral(&request, timeout).await {
            Ok(()) => "pinned",
            Err(error) if error.0 == Some(RefusalCode::CollateralUnchanged) => "unchanged",
            Err(error) => return Err(error.1),
        };
        Ok((bundle, state))
    })?;
    if !dry_run {
        files::replace(&current_collateral(&arguments.genesis), bundle.bytes())?;
    }
    Ok(format!("{}state={state}\n", described(&bundle)))
}

/// One line for each platform.
fn described(bundle: &CollateralBundle) -> String {
    let mut text = format!("collateral_id={}\n", hex::encode(bundle.id()));
    for (fmspc, facts) in bundle.facts() {
        let _infallible = writeln!(
            text,
            "platform={} tcb_evaluation={} qe_evaluation={} issued_ms={} next_update_ms={}",
            hex::encode(fmspc),
            facts.tcb_evaluation,
            facts.qe_evaluation,
            facts.issued().0,
            facts.next_update.0
        );
    }
    let _infallible = writeln!(text, "certificates={} crls={}", bundle.x509().certificates.len(), bundle.x509().crls.len());
    if !bundle.x509().endorsements.is_empty() {
        let _infallible = writeln!(text, "endorsements={}", bundle.x509().endorsements.len());
    }
    text
}
