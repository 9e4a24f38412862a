//! Verifier for the vTPM half of Google Cloud evidence.
//!
//! The TPM quote signs the hash of the TD quote, which `tdx` verifies. One list of runtime events must replay to both RTMR3 and PCR14.
//! Evidence with an invalid TPM half is refused, and never downgraded to plain TDX.
//!
//! Source: dstack/attestation.md §5.2 and §6; the vectors' README ("The `gcp-bound/*` vectors").

mod chain;
mod checks;
pub(crate) mod endorsement;
mod instance;

use dstack_protocol::UnixMillis;
use sha2::{Digest, Sha256};

pub use chain::{chain_of_pem, verify_ak, walk_ak};
pub use checks::CHECKS;
pub use endorsement::{ENDORSEMENT_BYTES_MAX, ENDORSEMENT_EXTENSION, ENDORSEMENTS_MAX, boot_id, endorsement_url, image_id};
pub use instance::Instance;

use crate::{
    AttestError, Trace, VerifyContext,
    eventlog::tpm::{replay_list, replay_runtime},
    os_image::{self, ImageClaim},
    tpm::{self, Bank, PcrSet, PcrValues, Quote, Signature},
    wire::{RuntimeEvent, TpmPlatform, TpmQuote},
    x509::{Revocation, Untrusted},
};

/// PCRs that are quoted: firmware, the loaded kernel image, runtime events.
pub const QUOTED: PcrSet = PcrSet::new(Bank::Sha256, &[FIRMWARE, KERNEL, RUNTIME]);
const FIRMWARE: u32 = 0;
const KERNEL: u32 = 2;
const RUNTIME: u32 = 14;
/// Index of the PCR2 event that measures the unified kernel image.
const KERNEL_EVENT: usize = 2;

/// Verified vTPM measurements. Only [`verify`] constructs them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VerifiedVtpm {
    instance: Option<Instance>,
    firmware: [u8; 32],
    kernel: [u8; 32],
    runtime: [u8; 32],
    os_image_hash: Option<[u8; 32]>,
    earliest_expiry: UnixMillis,
    software_root: bool,
}

impl VerifiedVtpm {
    /// The instance that Google certified the attestation key for.
    #[must_use]
    pub const fn instance(&self) -> Option<Instance> {
        self.instance
    }

    /// PCR0: the firmware.
    #[must_use]
    pub const fn firmware(&self) -> &[u8; 32] {
        &self.firmware
    }

    /// PCR2: what the firmware loaded.
    #[must_use]
    pub const fn kernel(&self) -> &[u8; 32] {
        &self.kernel
    }

    /// PCR14: the runtime events.
    #[must_use]
    pub const fn runtime(&self) -> &[u8; 32] {
        &self.runtime
    }

    /// Hash of the OS image that the TPM names, tied to the third event of PCR2; `None` where the evidence carries no events of PCR2.
    /// Google's host runs the TPM and nothing ties PCR2 to the TD, so it does not prove what the TD has booted.
    #[must_use]
    pub const fn os_image_hash(&self) -> Option<[u8; 32]> {
        self.os_image_hash
    }

    /// Earliest expiry among the certificates and CRLs of the attestation key's path.
    #[must_use]
    pub const fn earliest_expiry(&self) -> UnixMillis {
        self.earliest_expiry
    }

    /// Whether the path ended at a software root.
    #[must_use]
    pub const fn software_root(&self) -> bool {
        self.software_root
    }
}

/// Verifies the vTPM half that came with `td_quote` (the bytes as given, padding included), `events` and the VmConfig `config`.
///
/// # Errors
/// One [`AttestError`] per reason, in the order of [`CHECKS`].
pub fn verify(
    td_quote: &[u8],
    evidence: &TpmQuote,
    events: &[RuntimeEvent],
    config: &str,
    context: &VerifyContext<'_>,
    trace: &Trace,
) -> Result<VerifiedVtpm, AttestError> {
    trace.enter(&checks::FORM);
    if evidence.platform != TpmPlatform::Gcp {
        return Err(AttestError::Field { field: "tpm platform", why: "not gcp" });
    }
    Quote::parse(&evidence.message)?;
    let signature = Signature::parse(&evidence.signature)?;

    trace.enter(&checks::AK_CHAIN);
    let pool = context.collateral.x509();
    let untrusted = Untrusted { presented: &[], pinned: &pool.certificates, crls: &pool.crls };
    let revocation = match context.tcb.accepts_missing_crl() {
        true => Revocation::WhereGiven,
        false => Revocation::WhereNamed,
    };
    let path = verify_ak(&evidence.ak_cert, &untrusted, context.roots, context.now, revocation)?;

    trace.enter(&checks::SIGNATURE);
    let quote = tpm::verify_quote(&evidence.message, &signature, path.key()?)?;

    trace.enter(&checks::BINDING);
    require_bound(&quote, td_quote)?;

    trace.enter(&checks::SELECTION);
    quote.require_selection(QUOTED)?;
    let mut values = PcrValues::default();
    for pcr in &evidence.pcr_values {
        let bank = Bank::from_name(&pcr.algorithm).ok_or(AttestError::PcrSelection { why: "a bank of an unknown hash" })?;
        values.add(bank, pcr.index, pcr.value.clone())?;
    }
    trace.enter(&checks::PCR_DIGEST);
    quote.require_values(&values)?;
    let value = |index| values.get(Bank::Sha256, index).and_then(|value| <[u8; 32]>::try_from(value).ok()).ok_or(AttestError::PcrDigest);
    let (firmware, kernel, runtime) = (value(FIRMWARE)?, value(KERNEL)?, value(RUNTIME)?);

    trace.enter(&checks::BOOT_LOG);
    for (index, signed) in [(FIRMWARE, &firmware), (KERNEL, &kernel), (RUNTIME, &runtime)] {
        if replay_list(&evidence.event_log, index, Bank::Sha256)?.is_some_and(|replayed| replayed != signed) {
            return Err(AttestError::ReplayMismatch { register: index });
        }
    }
    trace.enter(&checks::RUNTIME_LOG);
    if replay_runtime(events, Bank::Sha256) != runtime {
        return Err(AttestError::ReplayMismatch { register: RUNTIME });
    }

    trace.enter(&checks::FIRMWARE);
    if !context.tcb.google_firmware().contains(&firmware) {
        return Err(AttestError::Measurement { register: "pcr 0: a firmware that is not listed" });
    }
    trace.enter(&checks::IMAGE);
    Ok(VerifiedVtpm {
        instance: Instance::of(&path),
        firmware,
        kernel,
        runtime,
        os_image_hash: os_image(evidence, config)?,
        earliest_expiry: path.earliest_expiry(),
        software_root: path.root().is_software(),
    })
}

/// Requires that the TPM quote binds exactly the bytes of `td_quote`.
///
/// # Errors
/// [`AttestError::TpmQuote`].
pub fn require_bound(quote: &Quote<'_>, td_quote: &[u8]) -> Result<(), AttestError> {
    match Sha256::digest(td_quote).as_slice() == quote.extra_data {
        true => Ok(()),
        false => Err(AttestError::TpmQuote),
    }
}

/// Derives the OS image hash. With a measurement document, it is the claimed hash, and the document names the kernel. Without one (dstack
/// 0.5.x), it is the hash of the kernel itself.
fn os_image(evidence: &TpmQuote, config: &str) -> Result<Option<[u8; 32]>, AttestError> {
    let claim = ImageClaim::parse(config)?;
    let other = AttestError::Measurement { register: "os image: not the one the third event of pcr 2 measures" };
    let measured = evidence.event_log.iter().filter(|event| event.pcr_index == KERNEL).nth(KERNEL_EVENT);
    let Some(measured) = measured.and_then(|event| <[u8; 32]>::try_from(&event.digest[..]).ok()) else {
        return match claim.os_image_hash {
            Some(_) => Err(other),
            None => Ok(None),
        };
    };
    let hash = claim.os_image_hash.unwrap_or(measured);
    let kernel = match &claim.gcp {
        Some(document) => os_image::gcp_uki(document.prove(&hash, "measurement.gcp.cbor")?)?,
        None => hash,
    };
    match kernel == measured {
        true => Ok(Some(hash)),
        false => Err(other),
    }
}
