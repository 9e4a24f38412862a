//! The registers after EDK II has booted a disk whose one program has the firmware load its kernel.
//!
//! `loaded` is SHA-384 of the partition table, of that program, and of the kernel.
//! Source: TCG PC Client Platform Firmware Profile, "PCR Usage"; the vectors `ccel-gcp` and `nitro-tpm-ec2`.

use sha2::{Digest as _, Sha384};

const BOOT: &str = "Calling EFI Application from Boot Option";
const SEPARATOR: &str = "\0\0\0\0";

pub(crate) fn rtmr1(loaded: &[Vec<u8>; 3]) -> [u8; 48] {
    let after = ["Exit Boot Services Invocation", "Exit Boot Services Returned with Success"].map(digest);
    replay([BOOT, SEPARATOR].map(digest).iter().chain(loaded).chain(&after))
}

/// PCR2 if the firmware has loaded no driver from outside itself.
pub(crate) fn pcr2() -> [u8; 48] {
    replay([&digest(SEPARATOR)])
}

pub(crate) fn pcr4([_, program, kernel]: &[Vec<u8>; 3]) -> [u8; 48] {
    replay([&digest(BOOT), &digest(SEPARATOR), program, kernel])
}

pub(crate) fn replay<'a>(digests: impl IntoIterator<Item = &'a Vec<u8>>) -> [u8; 48] {
    digests.into_iter().fold([0; 48], |register, digest| Sha384::new().chain_update(register).chain_update(digest).finalize().into())
}

fn digest(event: &str) -> Vec<u8> {
    Sha384::digest(event).to_vec()
}
