//! The two defences of a unified kernel image (UKI) against its host: a stub that measures into RTMR2, and a kernel that confines AML.
//!
//! Source: `src/boot/stub.c` and `measure.c` of systemd 257; ADR 0078.

use std::io::{self, Read};

use sha2::{Digest as _, Sha384};

use super::authenticode::{Program, number};
use super::registers::replay;

/// The sections that the stub measures, in its order.
const MEASURED: [&str; 10] = [".linux", ".osrel", ".cmdline", ".initrd", ".ucode", ".splash", ".dtb", ".uname", ".sbat", ".pcrpkey"];
/// With these sections, the host chooses which others are used.
const SELECTING: [&str; 3] = [".profile", ".dtbauto", ".hwids"];
/// The message of the patch in dstack's kernel that keeps the ACPI tables' code out of private memory.
const SANDBOX_MARK: &[u8] = b"SANDBOX: DENIED %s virt=";
const KERNEL_BYTES_MAX: u64 = 256 << 20;

/// RTMR2 after a boot without foreign arguments or files, on a machine with a TPM.
///
/// The kernel measures its arguments and its ramdisk too, but into the TPM if there is one.
pub(super) fn rtmr2(uki: &Program<'_>) -> io::Result<[u8; 48]> {
    let magic = String::from_utf8_lossy(uki.section(".sdmagic").unwrap_or_default());
    match magic.split_once("systemd-stub ").and_then(|(_, version)| version.get(..3)?.parse().ok()) {
        // These know only the TPM.
        Some(252..=255_u32) => return Ok([0; 48]),
        Some(257) => {}
        // Earlier and later stubs load the kernel without the firmware, which changes RTMR1. Nobody has checked 256.
        _ => return Err(io::Error::other("its stub is not systemd-stub 252 to 255 or 257, so its registers are unknown")),
    }
    if let Some(name) = SELECTING.into_iter().find(|name| uki.has_section(name)) {
        return Err(io::Error::other(format!("its UKI has a section {name}, so its RTMR2 depends on the host")));
    }

    let mut events = Vec::new();
    for name in MEASURED.into_iter().filter(|name| uki.has_section(name)) {
        let content = uki.section(name).filter(|content| !content.is_empty());
        let content = content.ok_or_else(|| io::Error::other(format!("the section {name} of its UKI is empty or incomplete")))?;
        events.extend([Sha384::digest(format!("{name}\0")).to_vec(), Sha384::digest(content).to_vec()]);
    }
    Ok(replay(&events))
}

/// Whether a bzImage has the AML sandbox. One that is compressed by neither gzip nor zstd counts as having none.
pub(super) fn has_aml_sandbox(kernel: &[u8]) -> bool {
    let Some(payload) = payload(kernel) else { return false };
    let unpacker: Box<dyn Read + '_> = match ruzstd::decoding::StreamingDecoder::new(payload) {
        Ok(zstd) => Box::new(zstd),
        Err(_) => Box::new(flate2::bufread::GzDecoder::new(payload)),
    };
    let mut plain = Vec::new();
    unpacker.take(KERNEL_BYTES_MAX).read_to_end(&mut plain).is_ok() && plain.windows(SANDBOX_MARK.len()).any(|part| part == SANDBOX_MARK)
}

/// The compressed kernel, by the fields `setup_sects`, `payload_offset` and `payload_length` of Linux's boot protocol.
fn payload(kernel: &[u8]) -> Option<&[u8]> {
    let start = (number::<1>(kernel, 0x1f1)? + 1) * 512 + number::<4>(kernel, 0x248)?;
    kernel.get(start..)?.get(..number::<4>(kernel, 0x24c)?)
}
