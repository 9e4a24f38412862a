//! dstack's guest OS for Google Cloud, and the RTMR1 and RTMR2 that booting it gives.
//!
//! The firmware measures the partition table, the unified kernel image (UKI), and the kernel that the UKI's stub loads.
//! Source: dstack/util-and-deploy.md §11; the log of the vector `ccel-gcp`; ADR 0066.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufReader, Read};
use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256, Sha384};

use super::authenticode::Program;
use super::disk::{self, BOOT_PROGRAM as UKI, TABLE_BYTES_MAX, Table};
use super::registers::rtmr1;
use super::uki;
use crate::DeployError;
use crate::image::Hashed;

const DISK: &str = "disk.raw";
/// The UKI's digest in a package of 0.5, and the list and measurement in later ones.
const HASH: &str = "auth_hash.txt";
const LIST: &str = "sha256sum.txt";
const MEASUREMENT: &str = "measurement.gcp.cbor";
const SMALL_BYTES_MAX: u64 = 8 * 1024;
const SYSTEM_PARTITION_END_MAX: usize = 2 << 30;
const UNPACKED_BYTES_MAX: u64 = 64 << 30;

/// A measured package.
#[derive(Debug, Clone)]
pub struct GuestOs {
    /// SHA-384 of the partition table, of the UKI, and of the kernel within.
    pub digests: [Vec<u8>; 3],
    /// Zero if the stub reports only to the TPM.
    pub rtmr2: [u8; 48],
    /// Whether the kernel keeps the code of the host's ACPI tables out of private memory.
    pub has_aml_sandbox: bool,
    /// dstack's own name of the image.
    pub(super) os_image_hash: String,
    /// The member `gcp_measurement` of the guest's VmConfig, if the package has one.
    pub(super) measurement: Option<Value>,
    pub(crate) package_sha256: String,
    /// The path of the disk in the package.
    pub(super) disk_path: String,
}

impl GuestOs {
    /// Measures a package `dstack-cloud-VERSION-uki.tar.gz`, and compares the UKI with the package's own record of it.
    ///
    /// # Errors
    /// [`DeployError::Input`] says what the package lacks.
    pub fn read(package: &Path) -> Result<Self, DeployError> {
        let fix = "give dstack's package for Google Cloud, dstack-cloud-VERSION-uki.tar.gz";
        File::open(package).and_then(Self::of).map_err(|error| DeployError::input(package.display(), error, fix))
    }

    /// RTMR1 after the boot.
    #[must_use]
    pub fn rtmr1(&self) -> [u8; 48] {
        rtmr1(&self.digests)
    }

    /// The name by which a policy allows it.
    #[must_use]
    pub fn image_id(&self) -> [u8; 32] {
        dstack_attest::gcp::image_id(&self.rtmr1(), &self.rtmr2)
    }

    /// Whether RTMR2 would show that the host has replaced the kernel's arguments.
    pub(crate) fn measures_arguments(&self) -> bool {
        self.rtmr2 != [0; 48]
    }

    fn of(package: File) -> io::Result<Self> {
        let mut package = Hashed::new(package);
        let mut archive = tar::Archive::new(flate2::bufread::MultiGzDecoder::new(BufReader::new(&mut package)).take(UNPACKED_BYTES_MAX));
        let (mut disk, mut small) = (None, BTreeMap::new());
        for entry in archive.entries()? {
            let entry = entry?;
            let path = String::from_utf8_lossy(&entry.path_bytes()).into_owned();
            let is_plain = !path.starts_with(['-', '/'])
                && !path.contains("..")
                && path.chars().all(|c| c.is_ascii_alphanumeric() || "._-/".contains(c));
            match path.rsplit('/').next().unwrap_or_default() {
                DISK if disk.is_some() || !is_plain => return Err(io::Error::other("has two disks, or one under a strange path")),
                DISK => disk = Some((boot_files(entry)?, path)),
                name @ (HASH | LIST | MEASUREMENT) => {
                    entry.take(SMALL_BYTES_MAX).read_to_end(small.entry(name.to_owned()).insert_entry(Vec::new()).into_mut())?;
                }
                _ => {}
            }
        }
        io::copy(&mut archive.into_inner(), &mut io::sink())?;
        let ((table, uki), disk_path) =
            disk.ok_or_else(|| io::Error::other(format!("has no {DISK}, so it is not the package with a UKI")))?;
        let malformed = || io::Error::other(format!("{UKI} is no unified kernel image"));
        let uki = Program::parse(&uki).ok_or_else(malformed)?;
        let kernel = uki.section(".linux").ok_or_else(malformed)?;
        let (uki_sha256, digests) = measure(&table, &uki, kernel).ok_or_else(malformed)?;
        let (os_image_hash, measurement) = own_record(&small, &uki_sha256)?;
        Ok(Self {
            digests,
            rtmr2: uki::rtmr2(&uki)?,
            has_aml_sandbox: uki::has_aml_sandbox(kernel),
            os_image_hash,
            measurement,
            package_sha256: hex::encode(package.digest().0),
            disk_path,
        })
    }
}

/// The event of the partition table, and the UKI. The disk is read only up to the end of its system partition.
fn boot_files(mut disk: impl Read) -> io::Result<(Vec<u8>, Vec<u8>)> {
    let mut bytes = Vec::new();
    disk.by_ref().take(TABLE_BYTES_MAX as u64).read_to_end(&mut bytes)?;
    let table = Table::parse(&bytes).ok_or_else(|| io::Error::other("its disk has no valid GUID partition table"))?;
    let partition = table.system_partition().filter(|partition| partition.end <= SYSTEM_PARTITION_END_MAX);
    let (event, partition) =
        (table.event(), partition.ok_or_else(|| io::Error::other("its disk has no EFI system partition in its first 2 GiB"))?);
    disk.take(partition.end.saturating_sub(bytes.len()) as u64).read_to_end(&mut bytes)?;
    let uki = disk::read_fat(bytes.get(partition).ok_or(io::ErrorKind::UnexpectedEof)?, UKI);
    Ok((event, uki.map_err(|error| io::Error::other(format!("its disk has no kernel image {UKI}: {error}")))?))
}

/// The UKI's SHA-256, and [`GuestOs::digests`].
fn measure(table: &[u8], uki: &Program<'_>, kernel: &[u8]) -> Option<(Vec<u8>, [Vec<u8>; 3])> {
    let digests = [Sha384::digest(table).to_vec(), uki.digest::<Sha384>()?, Program::parse(kernel)?.digest::<Sha384>()?];
    Some((uki.digest::<Sha256>()?, digests))
}

/// dstack's hash of the image and its measurement document, if the package's record is of this UKI.
fn own_record(files: &BTreeMap<String, Vec<u8>>, uki_sha256: &[u8]) -> io::Result<(String, Option<Value>)> {
    let has = |whole: &[u8], part: &[u8]| whole.windows(part.len()).any(|window| window == part);
    let uki_hex = hex::encode(uki_sha256);
    match (files.get(LIST).zip(files.get(MEASUREMENT)), files.get(HASH)) {
        (Some((list, measurement)), _)
            if has(measurement, uki_sha256) && has(list, hex::encode(Sha256::digest(measurement)).as_bytes()) =>
        {
            let document = json!({"checksum_file": STANDARD.encode(list), "measurement": STANDARD.encode(measurement)});
            Ok((hex::encode(Sha256::digest(list)), Some(document)))
        }
        (None, Some(hash)) if has(hash, uki_hex.as_bytes()) => Ok((uki_hex, None)),
        _ => Err(io::Error::other(format!("its UKI has the digest {uki_hex}, which neither {HASH} nor {MEASUREMENT} confirms"))),
    }
}

#[cfg(test)]
mod tests {
    use dstack_attest::eventlog::ccel;

    use super::*;

    #[test]
    fn the_log_of_a_real_machine_has_the_events_that_are_predicted() {
        let Some(log) = super::super::vector("ccel/ccel-gcp/ccel.bin") else { return };
        let events: Vec<_> = ccel::events(&log).unwrap().into_iter().filter(|event| event.imr == 1).collect();
        let registers = ccel::replay(&log).unwrap().registers;
        assert_eq!((rtmr1(&[2, 3, 4].map(|at| events[at].digest.clone())), [0; 48]), (registers[1], registers[2]));
        // The event holds enough to rebuild the table, whose checksums then have to be right.
        let (header, entries) = (&events[2].event_payload[..92], &events[2].event_payload[100..]);
        let disk = [&[0; 512][..], header, &[0; 420], entries, &[0; 1 << 14]].concat();
        assert_eq!(Sha384::digest(Table::parse(&disk).unwrap().event()).to_vec(), events[2].digest);
    }

    #[test]
    fn a_record_counts_only_if_it_names_this_uki() {
        let (uki, measurement) = ([7; 32], [&b"\xa2uki_auth"[..], &[7; 32]].concat());
        let list = format!("{}  {MEASUREMENT}\n", hex::encode(Sha256::digest(&measurement))).into_bytes();
        let later = BTreeMap::from([(LIST.to_owned(), list.clone()), (MEASUREMENT.to_owned(), measurement)]);
        let earlier = BTreeMap::from([(HASH.to_owned(), hex::encode(uki).into_bytes())]);
        assert_eq!(own_record(&later, &uki).unwrap().0, hex::encode(Sha256::digest(list)));
        assert_eq!(own_record(&earlier, &uki).unwrap(), (hex::encode(uki), None));
        assert!([later, earlier, BTreeMap::new()].iter().all(|files| own_record(files, &[8; 32]).is_err()));
    }
}
