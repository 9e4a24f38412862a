//! The registers after EDK II has booted a disk whose one program has the firmware load its kernel.
//!
//! `loaded` is SHA-384 of the partition table, of that program, and of the kernel.
//! Source: TCG PC Client Platform Firmware Profile, "PCR Usage"; the vectors `ccel-gcp` and `nitro-tpm-ec2`.

use sha2::{Digest as _, Sha256, Sha384};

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

/// PCR2 of Google's vTPM, into which its firmware logs what it loads. Here `loaded` is SHA-256, the bank that evidence quotes.
pub(crate) fn vtpm_pcr2(loaded: &[Vec<u8>; 3]) -> [u8; 32] {
    let separator = Sha256::digest(SEPARATOR).to_vec();
    let extend = |register: [u8; 32], digest| Sha256::new().chain_update(register).chain_update(digest).finalize().into();
    [&separator].into_iter().chain(loaded).fold([0; 32], extend)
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

#[cfg(test)]
mod tests {
    use dstack_attest::eventlog::tpm;
    use dstack_attest::tpm::Bank;

    use super::*;

    #[test]
    fn pcr2_equals_that_of_a_real_vtpm() {
        let Some(log) = super::super::vector("tpm-log/tpm-log-dstack-gcp/event_log.bin") else { return };
        let events = Vec::from_iter(tpm::events(&log, Bank::Sha256).unwrap().into_iter().filter(|event| event.pcr_index == 2));
        let computed = vtpm_pcr2(&[1, 2, 3].map(|at| events[at].digest.clone()));
        assert_eq!(Some(computed.to_vec()), tpm::replay_list(&events, 2, Bank::Sha256).unwrap());
    }
}
