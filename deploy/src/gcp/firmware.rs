//! Google's published firmware, and the RTMR0 that it gives on each type of machine.
//!
//! The firmware measures the description of the memory, its own variable store, the Secure Boot variables, the ACPI tables, and the boot
//! options that it has made for the disks. Google publishes only the firmware, so the other digests come from a table.
//!
//! Source: Intel, "TDX Virtual Firmware Design Guide"; the vectors `ccel-gcp`, `gcp-tdx-cos113-ccel` and `tpm-log-dstack-gcp`; ADR 0078.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;

use serde::Deserialize;
use sha2::{Digest as _, Sha256, Sha384};

use super::authenticode::number;
use super::registers::replay;
use crate::DeployError;

const MACHINES: &str = include_str!("machines.toml");
const FILE_BYTES_MAX: u64 = 16 << 20;
/// The event of the variable `SecureBoot` with the value 0.
const SECURE_BOOT_OFF: &[u8] = b"\x61\xdf\xe4\x8b\xca\x93\xd2\x11\xaa\x0d\x00\xe0\x98\x03\x2b\x8c\
    \x0a\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0S\0e\0c\0u\0r\0e\0B\0o\0o\0t\0\0";
/// The boot options of the first three NVMe disks. An app's machine has that many: the OS, the data, and the shared disk.
const DISK_OPTIONS: [&str; 3] = [
    "a25333c7aec2e0993034938c7f11893b3c2bcaf67e88c342a3d586f6f7fae2c6a1247a9ed86988080a6d4be497d4fbb6",
    "9068065754ff3ae3dd58a5897535eeaf62a19a6757d82dd91349c41bae2e3f208e268abba2a4378bc5c8d1acf2fd260f",
    "bf0c79530728b35b23e144594aec2af3e73aa5aeb76abb4e825de701e6f39cdf3b6724c07c1685dc9c3406c262033ac2",
];
/// The boot option of the firmware's menu, which is the last.
const MENU_OPTION: &str = "23ada07f5261f12f34a0bd8e46760962d6b4d576a416f1fea1c64bc656b1d28eacf7047ae6e967c58fd2a98bfa74c298";

/// A firmware file, with the table of machines.
#[derive(Debug, Clone)]
pub struct Firmware {
    /// SHA-384 of the variable store in the file.
    pub variables: Vec<u8>,
    machines: Vec<Machine>,
    /// SHA-256 of the file and of the table, in hex.
    pub(crate) inputs_sha256: [String; 2],
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Table {
    machine: Vec<Machine>,
}

/// A row of `machines.toml`.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
struct Machine {
    r#type: String,
    memory: EventDigest,
    keys: [EventDigest; 4],
    acpi: [EventDigest; 3],
}

#[derive(Debug, Clone, Deserialize)]
#[serde(try_from = "String")]
struct EventDigest(Vec<u8>);

impl TryFrom<String> for EventDigest {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        hex::decode(text).ok().filter(|bytes| bytes.len() == 48).map(Self).ok_or("a digest has 96 hex digits")
    }
}

impl Firmware {
    /// Reads a firmware file, and `table` in place of the built-in table of machines.
    ///
    /// # Errors
    /// [`DeployError::Input`] names the file that is at fault.
    pub fn read(file: &Path, table: Option<&Path>) -> Result<Self, DeployError> {
        let wrong_file = |why: String| DeployError::input(file.display(), why, "give a file of gs://gce_tcb_integrity/ovmf_x64_csm");
        let bytes = read(file).map_err(|error| wrong_file(error.to_string()))?;
        let variables = variable_store(&bytes).ok_or_else(|| wrong_file("is no firmware for TDX".to_owned()))?;

        let name = table.unwrap_or(Path::new("machines.toml")).display();
        let wrong_table = |why: String| DeployError::input(&name, why, "docs/boot-guests.md shows the form of the table");
        let text = table.map_or(Ok(MACHINES.into()), read).map_err(|error| wrong_table(error.to_string()))?;
        let table: Table = toml::from_str(&String::from_utf8_lossy(&text)).map_err(|error| wrong_table(error.message().to_owned()))?;

        let inputs_sha256 = [&bytes, &text].map(|input| hex::encode(Sha256::digest(input)));
        Ok(Self { variables: Sha384::digest(variables).to_vec(), machines: table.machine, inputs_sha256 })
    }

    /// Each RTMR0 that an app's machine of this type may have.
    pub(super) fn rtmr0s(&self, machine_type: &str) -> Result<Vec<[u8; 48]>, DeployError> {
        let rows = self.machines.iter().filter(|machine| machine.r#type == machine_type);
        let registers = Vec::from_iter(rows.map(|machine| replay(&machine.events(&self.variables, &DISK_OPTIONS))));
        if registers.is_empty() {
            let why = format!("the table of machines has no row for {machine_type}, so its RTMR0 is unknown");
            return Err(DeployError::input("machine type", why, "give --machine-digests with such a row (docs/boot-guests.md)"));
        }
        Ok(registers)
    }
}

impl Machine {
    /// The digests of RTMR0's events.
    fn events(&self, variables: &[u8], disk_options: &[&str]) -> Vec<Vec<u8>> {
        let mut events = vec![self.memory.0.clone(), variables.to_vec(), Sha384::digest(SECURE_BOOT_OFF).to_vec()];
        events.extend(self.keys.iter().map(|key| key.0.clone()));
        events.push(Sha384::digest([0; 4]).to_vec());
        events.extend(self.acpi.iter().map(|table| table.0.clone()));

        // The disks' options have the numbers from 1 on, and the menu's has 0.
        let boot_order = Vec::from_iter((1_u16..).take(disk_options.len()).chain([0]).flat_map(u16::to_le_bytes));
        events.push(Sha384::digest(boot_order).to_vec());
        events.extend(disk_options.iter().chain([&MENU_OPTION]).flat_map(hex::decode));
        events
    }
}

fn read(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    File::open(path)?.take(FILE_BYTES_MAX).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// The configuration firmware volume, which the TDX metadata locates.
fn variable_store(firmware: &[u8]) -> Option<&[u8]> {
    const METADATA_GUID: &[u8] = b"\x35\x65\x7a\xe4\x4a\x98\x98\x47\x86\x5e\x46\x85\xa7\xbf\x8e\xc2";
    const CONFIGURATION_VOLUME: usize = 1;

    // A table at the file's end has entries of data, size and GUID. This entry's data is the metadata's distance from the end.
    let guid_at = firmware.windows(METADATA_GUID.len()).rposition(|window| window == METADATA_GUID)?;
    let distance = number::<4>(firmware, guid_at.checked_sub(6)?)?;
    let metadata = firmware.get(firmware.len().checked_sub(distance)?..)?.strip_prefix(b"TDVF")?;

    let (sections, _) = metadata.get(12..)?.as_chunks::<32>();
    let mut sections = sections.iter().take(number::<4>(metadata, 8)?);
    let section = sections.find(|section| number::<4>(*section, 24) == Some(CONFIGURATION_VOLUME))?;
    firmware.get(number::<4>(section, 0)?..)?.get(..number::<4>(section, 4)?)
}

#[cfg(test)]
mod tests {
    use dstack_attest::eventlog::{ccel, tpm};
    use dstack_attest::tpm::Bank;

    use super::super::vector;
    use super::*;

    fn machines() -> Vec<Machine> {
        toml::from_str::<Table>(MACHINES).unwrap().machine
    }

    #[test]
    fn rtmr0_equals_that_of_two_real_machines_with_one_disk() {
        // The second image has its own keys, and its shim logs two variables after the firmware has finished.
        for (path, has_shim) in [("ccel/ccel-gcp/ccel.bin", false), ("gcp-tdx/gcp-tdx-cos113-ccel/ccel.bin", true)] {
            let Some(log) = vector(path) else { return };
            let (events, mut machine) = (ccel::events(&log).unwrap(), machines().remove(0));
            if has_shim {
                machine.keys = [3, 4, 5, 6].map(|at| EventDigest(events[at].digest.clone()));
            }
            // The vectors lack the firmware files, so the digest of the variable store is the log's.
            let mut computed = machine.events(&events[1].digest, &DISK_OPTIONS[..1]);
            if has_shim {
                computed.extend([20, 21].map(|at| events[at].digest.clone()));
            }
            assert_eq!(replay(&computed), ccel::replay(&log).unwrap().registers[0], "{path}");
        }
    }

    #[test]
    fn the_events_of_three_disks_equal_those_of_a_real_guest_of_dstack() {
        let Some(log) = vector("tpm-log/tpm-log-dstack-gcp/event_log.bin") else { return };
        // A TPM gets RTMR0's events in PCRs 1 and 7, but not the first two, and with a second separator at the end.
        let logged = tpm::events(&log, Bank::Sha384).unwrap().into_iter().filter(|event| [1, 7].contains(&event.pcr_index));
        let logged = Vec::from_iter(logged.map(|event| event.digest));
        assert_eq!(machines()[1].events(&[], &DISK_OPTIONS)[2..], logged[..logged.len() - 1]);
    }
}
