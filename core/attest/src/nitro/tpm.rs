//! Verifier for the NitroTPM documents of EC2 instances.
//!
//! Unlike an enclave's document, these also prove runtime events and an OS image.
//!
//! Source: dstack/attestation.md §5.4, §6 and §7.

use dstack_protocol::UnixMillis;
use sha2::{Digest, Sha256, Sha384};

use super::{VerifiedDocument, document::DocumentKind, verify_document};
use crate::{
    AttestError, Trace, TrustRoots,
    eventlog::{self, ProvenEvents},
    os_image::{self, ImageClaim},
    wire::RuntimeEvent,
};

/// PCRs of what was started: boot loader and kernel image, Secure Boot, command line.
pub(super) const BOOT_PCRS: [u8; 3] = [4, 7, 12];
/// The PCR of the UEFI drivers and option ROMs that the firmware has loaded.
const DRIVERS_PCR: u8 = 2;
/// The PCR that runtime events extend.
const RUNTIME_PCR: u8 = 14;

/// Verifies a NitroTPM's document at `now` under `roots`. The caller compares `user_data` or `nonce`.
///
/// # Errors
/// As [`super::verify`].
pub fn verify(document: &[u8], roots: &TrustRoots, now: UnixMillis) -> Result<VerifiedDocument, AttestError> {
    verify_traced(document, roots, now, &Trace::new())
}

/// As [`verify`], and records in `trace` every check that it enters.
///
/// # Errors
/// As [`verify`].
pub fn verify_traced(document: &[u8], roots: &TrustRoots, now: UnixMillis, trace: &Trace) -> Result<VerifiedDocument, AttestError> {
    verify_document(document, DocumentKind::NitroTpm, roots, now, trace)
}

/// The bytes that the instance's names have in addition to the boot PCRs: none if PCR2 holds only its separator, and otherwise PCR2.
///
/// Whoever launches an instance sets its UEFI variables, and a driver that they name can replace the kernel's arguments without changing
/// a boot PCR. Such a boot therefore has other names, which match only where operators have listed them (ADR 0078).
///
/// # Errors
/// [`AttestError::Field`] if the document lacks PCR2.
pub fn foreign_drivers(document: &VerifiedDocument) -> Result<&[u8], AttestError> {
    let drivers = document.pcrs().required(DRIVERS_PCR)?;
    let lone_separator = Sha384::new().chain_update([0; 48]).chain_update(Sha384::digest([0; 4])).finalize();
    Ok(if drivers[..] == lone_separator[..] { &[] } else { drivers })
}

/// Proves that `events` replay to the document's PCR14.
///
/// # Errors
/// [`AttestError::ReplayMismatch`], [`AttestError::EventDigest`] for an ambiguous event name.
pub fn prove_events(document: &VerifiedDocument, events: &[RuntimeEvent]) -> Result<ProvenEvents, AttestError> {
    eventlog::prove_into(events, document.pcrs().required(RUNTIME_PCR)?, RUNTIME_PCR.into())
}

/// The OS image of VmConfig, where one is claimed: its measurement document must name the boot PCRs.
///
/// # Errors
/// [`AttestError::Measurement`], parse classes.
pub fn os_image(document: &VerifiedDocument, config: &str) -> Result<Option<[u8; 32]>, AttestError> {
    let claim = ImageClaim::parse(config)?;
    let Some(hash) = claim.os_image_hash else { return Ok(None) };
    let unproven = AttestError::Measurement { register: "os image: claimed without its measurement document" };
    let boot = os_image::aws_boot(claim.aws.ok_or(unproven)?.prove(&hash, "measurement.aws.cbor")?)?;
    match boot == <[u8; 32]>::from(Sha256::digest(document.image())) {
        true => Ok(Some(hash)),
        false => Err(AttestError::Measurement { register: "os image: not the one pcr 4, 7 and 12 measure" }),
    }
}
