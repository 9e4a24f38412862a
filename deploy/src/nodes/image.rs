//! The node image: a disk with one program, which holds the kernel, its arguments and the ramdisk.
//!
//! The host cannot influence what that program runs. Its loader ignores boot options and reads no other file, and on TDX it replaces the
//! ACPI tables. This is why RTMR0 need not be part of a node's name.
//! Source: ADR 0068, ADR 0077; docs/boot.md lists every input and output of its boot.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::Path;

use dstack_attest::gcp::image_id;
use sha2::{Digest as _, Sha256, Sha384};

use super::{Cloud, Deployment, Measured};
use crate::gcp::authenticode::Program;
use crate::gcp::disk::{self, Table};
use crate::gcp::registers;
use crate::tree::Tree;
use crate::{DeployError, OutputFile};

const FIX: &str = "give the folder that `cargo xtask node-parts` prints";
const KERNEL: &str = "vmlinuz";
const LOADER: &str = "loader.efi";
/// The folder whose files are those of the ramdisk.
const ROOT: &str = "ramdisk/";
const PROGRAMS: [&str; 7] = [
    "ramdisk/bin/busybox",
    "ramdisk/sbin/chronyd",
    "ramdisk/sbin/confine",
    "ramdisk/sbin/dstack-kms",
    "ramdisk/sbin/e2fsck",
    "ramdisk/sbin/fuse2fs",
    "ramdisk/sbin/mke2fs",
];
/// The loader has this text. Any other, such as systemd's, takes arguments and files from the host.
const LOADER_MARK: &[u8] = b"dstack-loader-1";
const PARTS_BYTES_MAX: u64 = 1 << 30;
/// The kernel's arguments on every platform.
const ARGUMENTS: [&str; 6] = [
    // A host has many ways to make the kernel report the running program's registers, so the kernel gets nowhere to print. Without any
    // `console`, it would choose one by itself. `init` writes the node's log to the serial port.
    "console=null panic=10 oops=panic",
    // The drivers that take input are built into Debian's kernel.
    "initcall_blacklist=i8042_init,atkbd_init,virtio_console_init sysctl.kernel.sysrq=0",
    // A host provokes these reports by pausing the processor.
    "nowatchdog rcupdate.rcu_cpu_stall_suppress=1 sysctl.kernel.hung_task_timeout_secs=0",
    // On a busy host the test of the timer fails, and the kernel falls back on an 8259, which a TD lacks. Under KVM it skips the test too.
    "no_timer_check",
    // Not even root can load other code into the kernel, or read its memory.
    "lockdown=confidentiality module.sig_enforce=1 efi=noruntime",
    "random.trust_cpu=on random.trust_bootloader=off",
];
/// The host writes kvmclock, and the kernel would also take the frequency of the time stamp counter from it. See `check-clock`.
const CLOCK_OF_A_TD: &str = "no-kvmclock clocksource=tsc";
/// Without ACPI tables, the kernel must be told that Google's TPM is where a PC has one.
const TPM_OF_A_PC: &str = "tpm_tis.force=1 tpm_tis.interrupts=0";

/// The kernel, the loader and the programs, by their paths.
#[derive(Debug, Clone)]
pub struct Parts(BTreeMap<String, Vec<u8>>);

impl Parts {
    /// Reads `vmlinuz`, `loader.efi` and the files below `ramdisk`. Their modes and times do not matter, and a link counts as its file.
    ///
    /// # Errors
    /// [`DeployError::Input`] names the file that is missing or wrong.
    pub fn read(folder: &Path) -> Result<Self, DeployError> {
        let (mut files, mut pending, mut bytes_left) =
            (BTreeMap::new(), vec![KERNEL.to_owned(), LOADER.to_owned(), ROOT.to_owned()], PARTS_BYTES_MAX);
        while let Some(name) = pending.pop() {
            let path = folder.join(&name);
            let mut read = || -> io::Result<()> {
                if name.ends_with('/') {
                    for entry in fs::read_dir(&path)? {
                        let entry = entry?;
                        pending.push(format!(
                            "{name}{}{}",
                            entry.file_name().display(),
                            if entry.file_type()?.is_dir() { "/" } else { "" }
                        ));
                    }
                    return Ok(());
                }
                let size_bytes = Some(path.metadata()?).filter(fs::Metadata::is_file).map(|file| file.len());
                let left = size_bytes.and_then(|size_bytes| bytes_left.checked_sub(size_bytes));
                bytes_left = left.ok_or_else(|| io::Error::other("is no regular file, or the parts exceed 1 GiB"))?;
                files.insert(name.clone(), fs::read(&path)?);
                Ok(())
            };
            read().map_err(|error| DeployError::input(path.display(), error, FIX))?;
        }
        if let Some(name) = PROGRAMS.into_iter().find(|name| !files.contains_key(*name)) {
            return Err(DeployError::input(folder.join(name).display(), "is missing", FIX));
        }
        let parts = Self(files);
        match parts.file(LOADER).windows(LOADER_MARK.len()).any(|window| window == LOADER_MARK) {
            true => Ok(parts),
            false => Err(DeployError::input(folder.join(LOADER).display(), "is another loader, which may obey the host", FIX)),
        }
    }

    fn file(&self, name: &str) -> &[u8] {
        self.0.get(name).map_or(&[], Vec::as_slice)
    }

    pub(super) fn hashes(&self) -> BTreeMap<String, String> {
        self.0.iter().map(|(name, content)| (name.clone(), hex::encode(Sha256::digest(content)))).collect()
    }
}

pub(super) struct Image {
    pub(super) disk: Vec<u8>,
    /// The nodes' configuration in it.
    pub(super) config: String,
    pub(super) id: [u8; 32],
    pub(super) measured: Measured,
}

pub(super) fn build(deployment: &Deployment, cloud: Cloud, parts: &Parts, software_roots: &[OutputFile]) -> Result<Image, DeployError> {
    let config = deployment.node_config(cloud, software_roots.iter().map(|root| format!("/etc/{}", root.path)).collect());
    let mut tree = Tree::default();
    for (path, content) in parts.0.iter().filter_map(|(name, content)| Some((name.strip_prefix(ROOT)?, content))) {
        tree.add(path, 0o755, content.clone());
    }
    software_roots.iter().for_each(|root| tree.add(&format!("etc/{}", root.path), 0o644, root.content.clone()));
    tree.add("etc/node.toml", 0o644, config.clone().into_bytes());
    tree.add("etc/chrony.conf", 0o644, deployment.time_config().into_bytes());
    tree.add("etc/passwd", 0o644, b"nobody:x:65534:65534::/:\n".to_vec());
    tree.add("etc/check-clock", 0o755, include_bytes!("templates/check-clock").to_vec());
    tree.add("etc/lease", 0o755, include_bytes!("templates/lease").to_vec());
    tree.add("init", 0o755, include_bytes!("templates/init").to_vec());
    // A host could grant so little memory that the kernel unpacks only the first files. `init` looks for this one.
    tree.add("~last", 0o644, b"whole\n".to_vec());
    let ramdisk = tree.ramdisk();

    // AWS can read an instance's memory anyway, and only its tables name its TPM.
    let uses_acpi = cloud == Cloud::Aws || deployment.dangerous_use_acpi;
    let clock = (cloud != Cloud::Aws).then_some(CLOCK_OF_A_TD);
    let tpm = (cloud == Cloud::Gcp && !uses_acpi).then_some(TPM_OF_A_PC);
    let arguments = Vec::from_iter(ARGUMENTS.into_iter().chain(clock).chain(tpm)).join(" ");
    let arguments = Vec::from_iter(arguments.encode_utf16().chain([0]).flat_map(u16::to_le_bytes));
    let malformed = |name: &str| DeployError::input(name, "is no UEFI program for x86-64", FIX);
    let digest =
        |program: &[u8], name| Program::parse(program).and_then(|program| program.digest::<Sha384>()).ok_or_else(|| malformed(name));
    let kernel = digest(parts.file(KERNEL), KERNEL)?;
    let sections = [(".cmdline", &arguments[..]), (".initrd", &ramdisk), (".linux", parts.file(KERNEL))];
    let sections = Vec::from_iter(uses_acpi.then_some((".acpi", &b"host"[..])).into_iter().chain(sections));
    let program = Program::parse(parts.file(LOADER)).and_then(|loader| loader.with_sections(&sections)).ok_or_else(|| malformed(LOADER))?;
    let disk = disk::boot_disk(&program).map_err(|error| DeployError::input("the boot disk", error, FIX))?;
    let table = Table::parse(&disk).map(|table| table.event()).unwrap_or_default();

    let sha256 = |program: &[u8]| Program::parse(program).and_then(|program| program.digest::<Sha256>()).ok_or_else(|| malformed(LOADER));
    let vtpm_pcr2 = registers::vtpm_pcr2(&[Sha256::digest(&table).to_vec(), sha256(&program)?, sha256(parts.file(KERNEL))?]);

    let [table, arguments, ramdisk] = [table, arguments, ramdisk].map(|event| Sha384::digest(event).to_vec());
    let loaded = [table, digest(&program, LOADER)?, kernel];
    let [first, second] = match cloud {
        // The kernel reports its arguments and its ramdisk to a TPM if there is one, and else to RTMR2.
        Cloud::Gcp => [registers::rtmr1(&loaded), [0; 48]],
        Cloud::Tdx => [registers::rtmr1(&loaded), registers::replay([&arguments, &ramdisk])],
        Cloud::Aws => [registers::pcr2(), registers::pcr4(&loaded)],
    };
    let [table, program, kernel] = loaded;
    let measured = Measured {
        disk_sha256: hex::encode(Sha256::digest(&disk)),
        digests: [table, program, kernel, arguments, ramdisk].map(hex::encode),
        registers: [first, second].map(hex::encode),
        vtpm_pcr2: (cloud == Cloud::Gcp).then(|| hex::encode(vtpm_pcr2)),
    };
    Ok(Image { disk, config, id: image_id(&first, &second), measured })
}
