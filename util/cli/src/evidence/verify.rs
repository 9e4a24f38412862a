//! Verification of one piece of evidence.
//!
//! Owns: trust material from the arguments, the choice of verifier for each form.
//! Never: fetches collateral.

use std::path::{Path, PathBuf};

use clap::Args;
use dstack_attest::azure::VerifiedVm;
use dstack_attest::nitro::{self, VerifiedDocument};
use dstack_attest::snp::{self, VerifiedReport};
use dstack_attest::tdx::VerifiedTd;
use dstack_attest::{
    AttestError, BUNDLE_BYTES_MAX, CollateralBundle, TcbPolicy, Trace, TrustRoots, VerifiedIdentity, VerifyContext, verify_azure_parts,
    verify_bare_quote, verify_certificate, verify_legacy_traced, verify_traced,
};
use dstack_policy::Facts;
use dstack_protocol::codec::sha256;
use dstack_protocol::limits::EVIDENCE_BYTES_MAX;
use dstack_protocol::printable::line;
use dstack_protocol::{Platform, TcbStatus, UnixMillis};
use dstack_runtime::clock::{Clock as _, SystemClock};

use super::report::Verification;
use super::source::{Evidence, Form};
use crate::args;
use crate::cluster::{ClusterFolder, with_root};
use crate::failure::Failure;
use crate::files;

/// The evidence and the trust settings to verify it with.
#[derive(Args)]
pub(crate) struct VerifyArguments {
    /// File, hex, base64, or host:port of a TLS server.
    pub(super) evidence: String,
    /// Verify as of this time: 2026-01-31T12:00:00Z or seconds since 1970 [default: now]
    #[arg(long, value_parser = args::time)]
    at: Option<UnixMillis>,
    /// A bundle, the collateral of one platform, or a folder as for `dstack collateral import`.
    #[arg(long)]
    collateral: Option<PathBuf>,
    /// Use the collateral and software roots of this genesis folder (`dstack cluster plan`).
    #[arg(long)]
    genesis: Option<PathBuf>,
    /// Also trust this software root, DER; may be repeated.
    #[arg(long = "software-root")]
    software_roots: Vec<PathBuf>,
    /// TCB statuses to accept [default: UpToDate only]
    #[arg(long, value_delimiter = ',', value_parser = args::tcb_status)]
    tcb: Vec<TcbStatus>,
    /// Accept SEV-SNP reports signed by a cloud provider's key (VLEK).
    #[arg(long)]
    accept_vlek: bool,
    /// Accept AMD and Google certificate chains without the revocation lists that they name.
    #[arg(long)]
    accept_missing_crl: bool,
}

/// Verified content of evidence, which depends on its form.
#[derive(Debug)]
pub(super) enum Verified {
    Identity(Box<VerifiedIdentity>),
    Td(Box<VerifiedTd>),
    Document(Platform, Box<VerifiedDocument>),
    Report(Box<VerifiedReport>),
    Azure(Box<VerifiedVm>),
}

impl VerifyArguments {
    /// Verifies the evidence. Rejected evidence is an `Ok` result; an error means that verification could not run.
    pub(super) fn run(&self) -> Result<Verification, Failure> {
        let evidence = Evidence::read(&self.evidence)?;
        let folder = self.genesis.as_deref().map(ClusterFolder::load).transpose()?;
        let (mut roots, pinned) = match folder {
            Some(folder) => (folder.roots, folder.collateral),
            None => (TrustRoots::production(), CollateralBundle::empty()),
        };
        let collateral = self.collateral.as_deref().map(collateral).transpose()?.unwrap_or(pinned);
        for path in &self.software_roots {
            roots = with_root(roots, path)?;
        }
        let tcb = if self.tcb.is_empty() { TcbPolicy::default() } else { TcbPolicy::allowing(&self.tcb) };
        let tcb = if self.accept_vlek { tcb.accepting_vlek() } else { tcb };
        let tcb = if self.accept_missing_crl { tcb.accepting_missing_crl() } else { tcb };
        let now = self.at.unwrap_or_else(|| SystemClock::new().now());
        let context = VerifyContext { now, roots: &roots, collateral: &collateral, tcb: &tcb };
        let trace = Trace::new();
        let outcome = proven(&evidence, &context, &trace);
        Ok(Verification { form: evidence.form, at: now, checks: trace.entered(), outcome })
    }
}

/// Verifies evidence with a cluster's roots and collateral, and returns its OS image as policies list it. A bare form
/// suffices, since it contains the boot registers. Only the other forms have [`Facts`].
pub(crate) fn os_image(text: &str, folder: &ClusterFolder, tcb: &TcbPolicy) -> Result<(Platform, [u8; 32], Option<Facts>), Failure> {
    // Addresses are refused: whoever answered there would choose the policy's OS image.
    let hint = "save the evidence of a guest that you started yourself, and give that file";
    let evidence = Evidence::given(text)?.ok_or_else(|| Failure::usage(format!("{text} is neither a file nor hex or base64"), hint))?;
    let context = VerifyContext { now: SystemClock::new().now(), roots: &folder.roots, collateral: &folder.collateral, tcb };
    let refused =
        |error: AttestError| Failure::wrong(format!("{text}: {}: {}", error.class(), line(&error.to_string())), error.explain().fix);
    let (platform, os_image) = match proven(&evidence, &context, &Trace::new()).map_err(refused)? {
        Verified::Identity(identity) => {
            let facts = Facts::from(&*identity);
            return Ok((facts.platform, facts.os_image(), Some(facts)));
        }
        Verified::Td(td) => {
            let [rtmr0, rtmr1, rtmr2, _] = &td.body().rtmr;
            (Platform::Tdx, sha256(&[&td.body().mr_td, rtmr0, rtmr1, rtmr2]))
        }
        Verified::Document(Platform::NitroTpm, document) => {
            (Platform::NitroTpm, sha256(&[document.image(), nitro::tpm::foreign_drivers(&document).map_err(refused)?]))
        }
        Verified::Document(platform, document) => (platform, document.image_hash()),
        Verified::Report(verified) => (Platform::SevSnp, sha256(&[&verified.report().measurement])),
        Verified::Azure(vm) => (Platform::AzureTdx, sha256(&[&vm.measurement()])),
    };
    Ok((platform, os_image, None))
}

fn proven(evidence: &Evidence, context: &VerifyContext<'_>, trace: &Trace) -> Result<Verified, AttestError> {
    let bytes = &evidence.bytes;
    let identity = |identity| Verified::Identity(Box::new(identity));
    match &evidence.form {
        Form::Versioned => verify_traced(bytes, context, trace).map(identity),
        Form::Certificate => verify_certificate(bytes, context, trace).map(identity),
        Form::Legacy => {
            let (quote, event_log) = legacy(bytes)?;
            verify_legacy_traced(quote, event_log, context, trace).map(identity)
        }
        Form::Quote => verify_bare_quote(bytes, context, trace).map(Box::new).map(Verified::Td),
        Form::Document => nitro::verify_traced(bytes, context.roots, context.now, trace)
            .map(|document| Verified::Document(Platform::Nitro, Box::new(document))),
        Form::TpmDocument => nitro::tpm::verify_traced(bytes, context.roots, context.now, trace)
            .map(|document| Verified::Document(Platform::NitroTpm, Box::new(document))),
        Form::Report => snp::verify_bare(bytes, context, trace).map(Box::new).map(Verified::Report),
        Form::Azure(vtpm) => verify_azure_parts(&vtpm.parts(bytes), context, trace).map(Box::new).map(Verified::Azure),
    }
}

/// Quote and log of the legacy form.
pub(super) fn legacy(bytes: &[u8]) -> Result<(&[u8], &[u8]), AttestError> {
    let malformed = |_: dstack_protocol::DecodeError| AttestError::Malformed { part: "legacy pair", why: "not a quote and an event log" };
    let mut reader = dstack_protocol::codec::Reader::new(bytes);
    reader.label("DKMS-V1-LEGACY").map_err(malformed)?;
    let quote = reader.lp4("quote", EVIDENCE_BYTES_MAX).map_err(malformed)?;
    let event_log = reader.lp4("event log", EVIDENCE_BYTES_MAX).map_err(malformed)?;
    reader.finish().map_err(malformed)?;
    Ok((quote, event_log))
}

/// Reads a bundle or a folder, or wraps the collateral of a single platform in one.
fn collateral(path: &Path) -> Result<CollateralBundle, Failure> {
    let wrong = |error| Failure::wrong(format!("{}: {error}", path.display()), "give a collateral bundle, or one platform's collateral");
    if path.is_dir() {
        let (tdx, pool) = crate::collateral::read(path)?;
        return CollateralBundle::compose(&tdx, &pool).map_err(wrong);
    }
    CollateralBundle::parse_any(&files::read(path, BUNDLE_BYTES_MAX)?).map_err(wrong)
}
