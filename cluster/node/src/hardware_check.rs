//! `dstack-kms check-hardware`: a test of this machine's TEE and of its vendor's services, with a report that can be passed on.
//!
//! Our tests have emulated devices, which share our beliefs about real ones. This command runs the node's own code for the device, for
//! collateral and for verification on the real ones, and needs no cluster. A failed step does not end it, unless later steps need its result.
//!
//! Never: prints a key, or the evidence, whose certificates name the machine; measures an event. Source: docs/checked.md.

use std::fmt::Display;
use std::io::Write as _;
use std::path::PathBuf;

use anyhow::{Context as _, anyhow, bail, ensure};
use dstack_attest::{AttestError, CollateralBundle, TcbPolicy, Trace, TrustRoots, VerifiedIdentity, VerifyContext, verify_traced};
use dstack_collateral::Endpoint;
use dstack_protocol::collateral::MissingCollateral;
use dstack_protocol::printable::line;
use dstack_protocol::{Platform, TcbStatus, UnixMillis};
use dstack_runtime::clock::{Clock as _, SystemClock};
use dstack_tee::Device;

use crate::adapters::trust::TCB_EXAMINED;
use crate::config::{CollateralConfig, Config};
use crate::tasks::collateral::{Round, Sources};

/// Verification names one missing part at a time. Google Cloud needs the most: Intel's collateral, issuers, lists and an endorsement.
const FETCHES_MAX: usize = 8;
/// Number of quotes that are requested at once, as by a node whose peers all connect.
const CONCURRENT_QUOTES: usize = 4;
/// Files that describe the machine's kind. None of them identifies it.
const MACHINE_FACTS: [(&str, &str); 4] = [
    ("kernel", "/proc/sys/kernel/osrelease"),
    ("product", "/sys/class/dmi/id/product_name"),
    ("firmware_vendor", "/sys/class/dmi/id/bios_vendor"),
    ("firmware_version", "/sys/class/dmi/id/bios_version"),
];

#[derive(Debug, clap::Args)]
pub(crate) struct Arguments {
    /// The device, as for `node.device`: tdx, gcp, nitro-tpm or nsm.
    device: String,
    /// Base address of a cache of Intel's collateral [default: Intel's service]
    #[arg(long, value_name = "URL")]
    intel: Vec<String>,
    /// Also save the evidence to this new file. It has no secret, but it identifies the machine and its cloud account.
    #[arg(long, value_name = "FILE")]
    save_evidence: Option<PathBuf>,
    /// Also trust this software root, DER; only for tests.
    #[arg(long, value_name = "FILE")]
    software_root: Vec<PathBuf>,
}

/// Prints each line at once, so that a device which hangs still leaves the steps before it.
#[derive(Default)]
struct Report {
    failed: Vec<&'static str>,
}

impl Report {
    fn fact(name: &str, value: impl Display) {
        // A reader that has closed the pipe changes no result.
        let _ = writeln!(std::io::stdout(), "{name}={}", line(&value.to_string()));
    }

    /// Runs a step, and returns its result if it passed.
    fn step<T>(&mut self, name: &'static str, step: impl FnOnce() -> anyhow::Result<T>) -> Option<T> {
        let begun = now();
        let result = step();
        let elapsed_ms = now().since(begun);
        match &result {
            Ok(_) => Self::fact(name, format_args!("passed in {elapsed_ms} ms")),
            Err(error) => {
                Self::fact(name, format_args!("FAILED in {elapsed_ms} ms: {error:#}"));
                self.failed.push(name);
            }
        }
        result.ok()
    }
}

/// What a node verifies evidence with.
struct Verifier {
    roots: TrustRoots,
    sources: Sources,
    collateral: CollateralBundle,
}

pub(crate) fn run(arguments: &Arguments) -> anyhow::Result<()> {
    let mut verifier = Verifier::new(arguments)?;
    Report::fact("version", env!("CARGO_PKG_VERSION"));
    Report::fact("features", crate::features::built().join(","));
    Report::fact("time_ms", now().0);
    for (name, path) in MACHINE_FACTS {
        Report::fact(name, std::fs::read_to_string(path).unwrap_or_default().trim());
    }

    let mut report = Report::default();
    if let Some(device) = report.step("device", || Ok(crate::features::open_device(&arguments.device)?)) {
        Report::fact("platform", device.platform().name());
        check_evidence(&mut report, &*device, &mut verifier, arguments);
        report.step("sealing", || check_sealing(&*device));
    }
    Report::fact("result", if report.failed.is_empty() { "passed" } else { "FAILED" });
    ensure!(report.failed.is_empty(), "failed: {}; please send us the report, as docs/checked.md describes", report.failed.join(", "));
    Ok(())
}

fn check_evidence(report: &mut Report, device: &dyn Device, verifier: &mut Verifier, arguments: &Arguments) {
    let Some((nonce, evidence)) = report.step("evidence", || fresh(|nonce| device.evidence(nonce))) else { return };
    Report::fact("evidence_bytes", evidence.len());
    if let Some(path) = &arguments.save_evidence {
        report.step("saved", || Ok(std::fs::File::create_new(path)?.write_all(&evidence)?));
    }
    report.step("collateral", || verifier.fetch_for(&evidence));
    let Some(identity) = report.step("verification", || verifier.identity(&evidence, &nonce)) else { return };
    Report::fact("software_tee", identity.software_root());
    Report::fact("tcb_status", identity.tcb_status().name());
    Report::fact("advisories", identity.advisory_ids().join(","));
    Report::fact("measurement", hex::encode(identity.measurement()));

    report.step("tcb", || {
        // AWS reports no status.
        let has_status = !matches!(identity.platform(), Platform::Nitro | Platform::NitroTpm);
        ensure!(!has_status || identity.tcb_status() == TcbStatus::UpToDate, "by default, a cluster admits only UpToDate nodes");
        Ok(())
    });
    report.step("registers", || {
        let described = device.describe()?.measurement;
        ensure!(described == identity.measurement(), "expected the verified measurement, got {} from the device", hex::encode(described));
        Ok(())
    });
    report.step("event_log", || {
        let (nonce, whole) = fresh(|nonce| device.whole_evidence(nonce))?;
        verifier.identity(&whole, &nonce).map(drop)
    });
    report.step("concurrent_quotes", || check_concurrency(device, verifier));
}

/// Evidence for new random report data, which no cached or replayed quote has.
fn fresh(attest: impl FnOnce([u8; 64]) -> Result<Vec<u8>, dstack_tee::TeeError>) -> anyhow::Result<([u8; 64], Vec<u8>)> {
    let mut nonce = [0; 64];
    getrandom::fill(&mut nonce).context("randomness")?;
    Ok((nonce, attest(nonce)?))
}

/// The kernel's interface has state between the write of the report data and the read of the quote, so callers could get each other's.
fn check_concurrency(device: &dyn Device, verifier: &Verifier) -> anyhow::Result<()> {
    std::thread::scope(|scope| {
        let threads = [(); CONCURRENT_QUOTES].map(|()| scope.spawn(|| fresh(|nonce| device.evidence(nonce))));
        threads.into_iter().try_for_each(|thread| {
            let (nonce, evidence) = thread.join().map_err(|_| anyhow!("the device's code has panicked"))??;
            verifier.identity(&evidence, &nonce).map(drop)
        })
    })
}

/// The purposes are not those of a node, so this never has the key of a share.
fn check_sealing(device: &dyn Device) -> anyhow::Result<()> {
    let key = |purpose: &str| device.platform_key(purpose.as_bytes());
    let (first, again, other) = (key("hardware check 1")?, key("hardware check 1")?, key("hardware check 2")?);
    Report::fact("seals", first.is_some());
    ensure!(first == again, "expected one key for one purpose, got two");
    ensure!(first.is_none() || first != other, "expected two keys for two purposes, got one");
    Ok(())
}

impl Verifier {
    fn new(arguments: &Arguments) -> anyhow::Result<Self> {
        let mut config = CollateralConfig::default();
        for url in &arguments.intel {
            Endpoint::parse(url).context("--intel")?;
        }
        if !arguments.intel.is_empty() {
            config.intel.clone_from(&arguments.intel);
        }
        let mut roots = TrustRoots::production();
        for path in &arguments.software_root {
            roots = roots.with_software_root(&Config::read(path)?).context("--software-root")?;
        }
        Ok(Self { roots, sources: Sources::of(&config), collateral: CollateralBundle::empty() })
    }

    /// Accepts every TCB status that a policy could, so that an old platform still gets the later steps.
    fn verify(&self, evidence: &[u8], trace: &Trace) -> Result<VerifiedIdentity, AttestError> {
        let tcb = TcbPolicy::allowing(&TCB_EXAMINED);
        verify_traced(evidence, &VerifyContext { now: now(), roots: &self.roots, collateral: &self.collateral, tcb: &tcb }, trace)
    }

    fn identity(&self, evidence: &[u8], nonce: &[u8; 64]) -> anyhow::Result<VerifiedIdentity> {
        let trace = Trace::new();
        let identity = self.verify(evidence, &trace).map_err(|error| {
            let check = trace.entered().last().map_or("decoding", |check| check.id);
            anyhow!("{} at check {check}: {error}", error.class())
        })?;
        identity.require_report_data(nonce)?;
        Ok(identity)
    }

    /// Fetches what the verification of this evidence lacks, as the leader of a cluster does.
    fn fetch_for(&mut self, evidence: &[u8]) -> anyhow::Result<()> {
        for _ in 0..FETCHES_MAX {
            let missing = match self.verify(evidence, &Trace::new()) {
                Ok(identity) => identity.missing_endorsement(),
                Err(error) => error.missing_collateral(),
            };
            let Some(missing) = missing else { return Ok(()) };
            let fetched = self.sources.ask(&self.collateral, &MissingCollateral([missing].into()), Round::Missing, &self.roots, now())?;
            let failures = Vec::from_iter(fetched.failures.iter().map(ToString::to_string));
            self.collateral = fetched.bundle.with_context(|| format!("no source has what is missing: {}", failures.join("; ")))?;
        }
        bail!("something is still missing after {FETCHES_MAX} fetches")
    }
}

fn now() -> UnixMillis {
    SystemClock::new().now()
}
