//! A guest's boot under OVMF and swtpm, on a host that sets the UEFI variables.
//!
//! Each attack runs a foreign command as the first process. The tests show which registers stay the same, and which one tells. QEMU has no
//! TDX, so `driver.c` stands in for the firmware's measurement protocol. The stubs and the kernel that call it are real.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use dstack_attest::eventlog::tpm;
use dstack_attest::tpm::Bank;
use dstack_attest::wire::TpmEvent;
use dstack_deploy::gcp::GuestOs;
use dstack_processes::{ClusterError, Process, until};
use dstack_testkit::images;
use sha2::{Digest as _, Sha384};

use super::{has, sh, skip};

const FOREIGN_ARGUMENTS: &str = r#"console=ttyS0 quiet panic=-1 rdinit=/busybox -- sh -c "echo taken over; . /init""#;
/// The PCRs into which `driver.c` logs.
const RTMR1: u32 = 23;
const RTMR2: u32 = 16;
/// Debian 12's QEMU corrupts the flags when it emulates CMPXCHG16B.
const QEMU: &str = "qemu-system-x86_64 -M q35 -accel tcg -cpu qemu64,-cx16 -m 512 -nodefaults -display none -serial stdio -no-reboot \
    -drive if=pflash,format=raw,readonly=on,file=/usr/share/OVMF/OVMF_CODE_4M.fd -drive if=pflash,format=raw,file=vars \
    -drive if=virtio,format=raw,file=disk.raw -chardev socket,id=c,path=tpm -tpmdev emulator,id=t,chardev=c -device tpm-tis,tpmdev=t";
const COMPILE: &str = "cc -c driver.c -Os -Wall -Werror -fpie -ffreestanding -fshort-wchar -fno-stack-protector -fno-ident \
    -fno-asynchronous-unwind-tables -mno-red-zone -mgeneral-regs-only
    ld -m i386pep --subsystem 11 --entry start --strip-all driver.o -o driver.efi";

#[derive(Clone, Copy, PartialEq, Eq)]
enum Driver {
    None,
    /// Makes the firmware offer the measurement protocol of a TD.
    Tdx,
    /// Replaces the kernel's arguments.
    Hostile,
}

/// What a boot has done.
struct Boot {
    is_taken_over: bool,
    events: Vec<TpmEvent>,
}

impl Boot {
    /// Boots the disk of `package`. With `has_boot_next`, the variable `BootNext` names a boot option with foreign arguments.
    fn of(package: &Path, driver: Driver, has_boot_next: bool) -> Self {
        let scratch = tempfile::tempdir().unwrap();
        let (dir, mut variables) = (scratch.path(), Vec::new());
        sh(dir, &format!("tar -xzf {} --strip-components=1", package.display()));
        if driver != Driver::None {
            let hostile = if driver == Driver::Hostile { format!("#define HOSTILE {FOREIGN_ARGUMENTS:?}\n") } else { String::new() };
            fs::write(dir.join("driver.c"), hostile + include_str!("driver.c")).unwrap();
            sh(dir, &format!("{COMPILE}; mcopy -i disk.raw@@1M driver.efi ::"));
            variables.extend([("Driver0000", load_option(r"\driver.efi", &[])), ("DriverOrder", vec![0, 0])]);
        }
        if has_boot_next {
            variables.extend([("Boot0777", load_option(r"\EFI\BOOT\BOOTX64.EFI", &wide(FOREIGN_ARGUMENTS))), ("BootNext", vec![0x77, 7])]);
        }
        fs::write(dir.join("vars"), variable_store(&variables)).unwrap();

        let spawn = |name: &str, line: &str| {
            Process::spawn(name, Command::new("env").args(line.split_whitespace()).current_dir(dir), &dir.join(format!("{name}.log")))
                .unwrap()
        };
        let waiting = |got: String| ClusterError::Unexpected { from: "machine".to_owned(), got };
        let _tpm = spawn("swtpm", "swtpm socket --tpm2 --tpmstate dir=. --ctrl type=unixio,path=tpm");
        until("the TPM", Duration::from_secs(30), || dir.join("tpm").metadata().map_err(|error| waiting(error.to_string()))).unwrap();
        let mut machine = spawn("machine", QEMU);
        until("the boot", Duration::from_secs(400), || machine.ended().ok_or_else(|| waiting(machine.tail()))).unwrap();

        let console = machine.log_text();
        let log = console.split_once("log=").and_then(|(_, rest)| rest.split_whitespace().next()).unwrap_or_else(|| panic!("{console}"));
        Self { is_taken_over: console.contains("taken over"), events: tpm::events(&hex::decode(log).unwrap(), Bank::Sha384).unwrap() }
    }

    fn digests(&self, pcr: u32) -> Vec<Vec<u8>> {
        self.events.iter().filter(|event| event.pcr_index == pcr).map(|event| event.digest.clone()).collect()
    }

    fn register(&self, pcr: u32) -> Vec<u8> {
        tpm::replay_list(&self.events, pcr, Bank::Sha384).unwrap().unwrap_or(vec![0; 48])
    }
}

fn wide(text: &str) -> Vec<u8> {
    text.encode_utf16().chain([0]).flat_map(u16::to_le_bytes).collect()
}

/// An active option that loads `file` from any disk (UEFI specification, §3.1.3).
fn load_option(file: &str, data: &[u8]) -> Vec<u8> {
    let size = |bytes: usize| u16::try_from(bytes).unwrap().to_le_bytes();
    let path = [&[4, 4][..], &size(4 + wide(file).len()), &wide(file), &[0x7f, 0xff, 4, 0]].concat();
    [&[1, 0, 0, 0][..], &size(path.len()), &wide("host"), &path, data].concat()
}

/// OVMF's variables, with these global ones.
fn variable_store(variables: &[(&str, Vec<u8>)]) -> Vec<u8> {
    const GLOBAL: &[u8] = b"\x61\xdf\xe4\x8b\xca\x93\xd2\x11\xaa\x0d\x00\xe0\x98\x03\x2b\x8c";
    let (mut store, mut at) = (fs::read("/usr/share/OVMF/OVMF_VARS_4M.fd").unwrap(), 100);
    for (name, content) in variables {
        let sizes = [&wide(name), content].map(|bytes| u32::try_from(bytes.len()).unwrap().to_le_bytes()).concat();
        let variable = [&[0xaa, 0x55, 0x3f, 0, 7, 0, 0, 0][..], &[0; 28], &sizes, GLOBAL, &wide(name), content].concat();
        store[at..at + variable.len()].copy_from_slice(&variable);
        at += variable.len().next_multiple_of(4);
    }
    store
}

/// The folder with systemd 257.
pub(super) fn current_systemd() -> Option<PathBuf> {
    let folder = std::env::var_os("DSTACK_SYSTEMD").map(PathBuf::from);
    if folder.is_none() {
        skip("the current boot stub");
    }
    folder
}

fn kernel() -> Option<PathBuf> {
    super::kit().filter(|_| has(&["qemu-system-x86_64", "swtpm", "cc"])).map(|kit| kit.path("vmlinuz").unwrap())
}

#[test]
fn the_firmware_measures_what_was_computed_and_a_driver_shows_in_pcr2() {
    let Some(kernel) = kernel() else { return };
    let scratch = tempfile::tempdir().unwrap();
    let package = scratch.path().join("os.tar.gz");
    images::guest_os(&kernel, &package).unwrap();
    let os = GuestOs::read(&package).unwrap();

    let plain = Boot::of(&package, Driver::None, false);
    let places = os.digests.each_ref().map(|digest| plain.events.iter().position(|event| event.digest == *digest));
    assert!(!plain.is_taken_over && places[0].is_some() && places.is_sorted(), "{places:?}");
    assert_eq!(plain.digests(2), [Sha384::digest([0; 4]).to_vec()]);

    // PCRs 4, 7 and 12 used to be the whole name of a guest on a NitroTPM.
    let attacked = Boot::of(&package, Driver::Hostile, false);
    assert!(attacked.is_taken_over);
    assert_eq!([4, 7, 12].map(|pcr| attacked.register(pcr)), [4, 7, 12].map(|pcr| plain.register(pcr)));
    assert_ne!(attacked.register(2), plain.register(2));

    // With this stub, `BootNext` changes nothing that a TD has: PCRs 1 and 7 are its RTMR0, and RTMR2 stays zero.
    let attacked = Boot::of(&package, Driver::Tdx, true);
    assert!(attacked.is_taken_over);
    assert_eq!([1, 7].map(|pcr| attacked.register(pcr)), [1, 7].map(|pcr| plain.register(pcr)));
    assert_eq!(attacked.digests(RTMR1), os.digests[1..]);
    assert_eq!((attacked.register(RTMR2), os.rtmr2), (vec![0; 48], [0; 48]));
}

#[test]
fn a_current_stub_gives_the_computed_rtmr2_and_another_one_after_boot_next() {
    let Some((kernel, systemd)) = kernel().zip(current_systemd()) else { return };
    let scratch = tempfile::tempdir().unwrap();
    let package = scratch.path().join("os.tar.gz");
    images::guest_os_with_stub(&kernel, &package, &systemd).unwrap();
    let os = GuestOs::read(&package).unwrap();

    let plain = Boot::of(&package, Driver::Tdx, false);
    assert!(!plain.is_taken_over && os.rtmr2 != [0; 48]);
    assert_eq!((plain.register(RTMR2), &plain.digests(RTMR1)[..]), (os.rtmr2.to_vec(), &os.digests[1..]));

    let attacked = Boot::of(&package, Driver::Tdx, true);
    assert!(attacked.is_taken_over);
    assert_eq!(attacked.digests(RTMR2), [plain.digests(RTMR2), vec![Sha384::digest(wide(FOREIGN_ARGUMENTS)).to_vec()]].concat());
}
