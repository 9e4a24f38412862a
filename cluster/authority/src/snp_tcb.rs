//! TCB status of an SEV-SNP guest by the minimum versions that an authority publishes.
//!
//! AMD publishes no status. An authority that demands `UpToDate` relies on the KMS to apply its list. Source: dstack/0.6.7.md §9.

use dstack_attest::snp::{ChipTcb, Tcb};
use dstack_protocol::TcbStatus;
use serde::Deserialize;

use crate::answer::parse;
use crate::error::AuthorityError;

#[derive(Deserialize)]
struct Answer {
    /// A JSON list of [`Minimum`], or empty.
    requirements: String,
}

/// An unknown member is refused, because it may be a further requirement.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Minimum {
    cpuid: String,
    fmc: Option<u8>,
    bootloader: u8,
    tee: u8,
    snp: u8,
    microcode: u8,
}

/// Judges `chip` by an answer of `sevSnpTcbRequirements`. A chip that the list does not cover is denied.
pub(crate) fn status(body: &[u8], chip: Option<ChipTcb>) -> Result<TcbStatus, AuthorityError> {
    let expected = "JSON with requirements: the text of a list of {cpuid, bootloader, tee, snp, microcode, optional fmc}";
    let Answer { requirements } = parse(body, expected)?;
    let mut list: Vec<Minimum> = if requirements.is_empty() { Vec::new() } else { parse(requirements.as_bytes(), expected)? };
    let denied = |reason| AuthorityError::Denied { reason };
    let chip = chip.ok_or_else(|| denied("an SEV-SNP report of version 2 names no CPUID; update the host's firmware".to_owned()))?;
    let cpuid = format!("{:08x}", chip.cpuid);
    list.retain(|minimum| minimum.cpuid.eq_ignore_ascii_case(&cpuid));
    if list.is_empty() {
        return Err(denied(format!("no minimum TCB is listed for CPUID {cpuid}; add one to the authority's sevSnpTcbRequirements")));
    }
    let is_met = |&Minimum { fmc, bootloader, tee, snp, microcode, .. }: &Minimum| {
        chip.versions.iter().all(|version| Tcb { fmc, boot_loader: bootloader, tee, snp, microcode }.at_most(version))
    };
    Ok(if list.iter().all(is_met) { TcbStatus::UpToDate } else { TcbStatus::OutOfDate })
}
