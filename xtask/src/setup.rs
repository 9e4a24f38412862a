//! Installation of missing Debian packages and cargo tools.
//!
//! Each command names the packages that it lacks, with their reasons, and then installs them by one call of apt-get.
//!
//! Never: touches what is already there; a program found on the path counts, wherever it came from.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Once;

use anyhow::{Context, bail};

use crate::shell::{Shell, find_program};
use crate::tools;

struct Debian {
    package: &'static str,
    /// Program, or file by its whole path, whose presence shows that the package is not needed.
    probe: &'static str,
    reason: &'static str,
}

const fn row(package: &'static str, probe: &'static str, reason: &'static str) -> Debian {
    Debian { package, probe, reason }
}

const COMPILER: &[Debian] = &[row("build-essential", "cc", "C compiler and linker, for aws-lc and every build script")];

/// With [`COMPILER`], the prerequisites of a build with all features.
const TPM: &[Debian] = &[
    row("pkg-config", "pkg-config", "finds the TPM library"),
    row("libtss2-dev", "/usr/include/tss2/tss2_esys.h", "TPM library of dstack-kms and dstack-agent (device gcp)"),
];

const PYTHON: &[Debian] = &[row("python3-venv", "/usr/share/doc/python3-venv", "an environment for the published Python SDK")];
const NPM: &[Debian] = &[row("npm", "npm", "fetches the published JavaScript SDK, which Node.js runs, and anvil")];

/// What both the tests and the chaos harness inject faults with.
const FAULTS: &[Debian] =
    &[row("e2fsprogs", "mkfs.ext4", "file systems that lose power or run full"), row("faketime", "faketime", "a node with a wrong clock")];

const DEFAULT_TIER: &[Debian] = &[
    row("swtpm", "swtpm", "a real TPM 2.0 in software, for the tests of the TPM devices"),
    row("cryptsetup-bin", "cryptsetup", "real LUKS2 disks, in tests of the guest's boot"),
    row("curl", "curl", "an independent HTTP client, in tests and in documented commands"),
    row("jq", "jq", "reads JSON in documented commands, which tests run"),
    row("procps", "pgrep", "finds and signals processes in documented commands"),
    row("openssl", "openssl", "an independent judge of certificates"),
    row("age", "age", "encrypts sealed files as their owners do"),
];

const SYSTEM_TIER: &[Debian] = &[
    row("chromium", "chromium", "a real browser, in the test of `dstack console`"),
    row("chromium-driver", "chromedriver", "drives that browser"),
    row("skopeo", "skopeo", "pushes images to a registry"),
    row("cpio", "cpio", "an independent reader of ramdisks"),
    row("qemu-system-x86", "qemu-system-x86_64", "boots a disk image"),
    row("socat", "socat", "connects a node image to an emulated TEE"),
    row("ovmf", "/usr/share/OVMF/OVMF_CODE_4M.fd", "the firmware that measures it"),
];

/// The packages of which the sample inputs of `dstack build` are made.
const SAMPLES: &[Debian] = &[
    row("curl", "curl", "a program of the sample image"),
    row("busybox-static", "/usr/share/doc/busybox-static/copyright", "its other programs"),
    row("umoci", "umoci", "makes the sample image"),
    row("systemd-boot-efi", "/usr/lib/systemd/boot/efi/linuxx64.efi.stub", "the sample OS's stub"),
    row("pesign", "pesign", "an independent Authenticode digest"),
    row("gdisk", "sgdisk", "the sample OS's partition table"),
    row("dosfstools", "mkfs.vfat", "its file system"),
    row("mtools", "mcopy", "fills that file system"),
];

const CHAOS: &[Debian] = &[
    row("iproute2", "ip", "network namespaces and their bridge"),
    row("nftables", "nft", "partitions and packet loss"),
    row("vde-wirefilter", "wirefilter", "delays packets"),
    row("vdeplug", "vde_plug", "connects wirefilter to the bridge"),
    row("strace", "strace", "makes fsync fail"),
    row("xfsprogs", "xfs_io", "cuts the power of a file system"),
];

const DPKG: &[Debian] = &[row("dpkg-dev", "dpkg-shlibdeps", "builds Debian packages")];

/// Installs all missing packages and tools, and reports them.
pub(crate) fn run(shell: &Shell) -> anyhow::Result<()> {
    debian(shell, &[COMPILER, TPM], &[PYTHON, FAULTS, DEFAULT_TIER, NPM, SYSTEM_TIER, SAMPLES, DPKG, CHAOS])?;
    for_tests(shell, true)?;
    tools::deny(shell)?;
    tools::mdbook(shell)?;
    crate::chain_kit::for_tests(shell)?;
    // Everything that is built later is fetched once, so that checks can run offline.
    shell.run(shell.cargo(&["fetch", "--locked"]))?;
    eprintln!("setup: complete");
    Ok(())
}

/// Installs the prerequisites of the main demo, whose programs link no library of the system.
pub(crate) fn for_demo(shell: &Shell) -> anyhow::Result<()> {
    debian(shell, &[COMPILER], &[])
}

/// Installs the prerequisites of a build with all features.
pub(crate) fn for_build(shell: &Shell) -> anyhow::Result<()> {
    debian(shell, &[COMPILER, TPM], &[])
}

/// Installs the prerequisites of the build and of the sample inputs of `dstack build`.
pub(crate) fn for_samples(shell: &Shell) -> anyhow::Result<()> {
    debian(shell, &[COMPILER, TPM, SAMPLES], &[])
}

/// Installs the prerequisites of the build and of the default tier of tests, and with `with_system` those of the system tier.
pub(crate) fn for_tests(shell: &Shell, with_system: bool) -> anyhow::Result<()> {
    if with_system {
        debian(shell, &[COMPILER, TPM], &[PYTHON, FAULTS, DEFAULT_TIER, NPM, SYSTEM_TIER, SAMPLES, DPKG])?;
        promtool(shell);
        if let Err(cause) = unpacked(shell, "docker-registry", &["docker-registry"], "a real registry, in a test") {
            eprintln!("setup: docker-registry could not be had ({cause:#}); going on without");
        }
    } else {
        debian(shell, &[COMPILER, TPM], &[PYTHON, FAULTS, DEFAULT_TIER])?;
    }
    tools::nextest(shell)
}

/// Installs the prerequisites of the build and of dstack's SDKs.
pub(crate) fn for_conformance(shell: &Shell) -> anyhow::Result<()> {
    debian(shell, &[COMPILER, TPM], &[PYTHON, NPM])
}

/// Installs the prerequisites of the build and of its packages.
pub(crate) fn for_packages(shell: &Shell) -> anyhow::Result<()> {
    debian(shell, &[COMPILER, TPM, DPKG], &[])
}

/// Installs the prerequisites of the build and of the chaos harness.
pub(crate) fn for_chaos(shell: &Shell) -> anyhow::Result<()> {
    debian(shell, &[COMPILER, TPM], &[FAULTS, CHAOS])
}

/// Makes sure that promtool is on the path or among our tools. Without it one test is skipped, or fails in CI.
fn promtool(shell: &Shell) {
    // Before Debian 13 it is a part of the package `prometheus`.
    if let Err(cause) = unpacked(shell, "promtool", &["promtool", "prometheus"], "checks the files in monitoring/") {
        eprintln!("setup: promtool could not be had ({cause:#}); going on without");
    }
}

/// The path of etcd.
pub(crate) fn etcd(shell: &Shell) -> anyhow::Result<PathBuf> {
    unpacked(shell, "etcd", &["etcd-server"], "a peer of the benchmarks")
}

/// Finds `program`, or takes it from the first of `packages` that Debian has. An installation would start a server.
fn unpacked(shell: &Shell, program: &str, packages: &[&str], reason: &str) -> anyhow::Result<PathBuf> {
    let (target, folder) = (shell.tools().join("bin").join(program), shell.tools().join(program));
    if let Some(found) = find_program(program).or_else(|| target.is_file().then(|| target.clone())) {
        return Ok(found);
    }
    eprintln!("setup: {program} is missing ({reason})");
    fs::create_dir_all(&folder)?;
    let downloads: Vec<String> = packages.iter().map(|package| format!("apt-get download {package}")).collect();
    let unpack = || {
        let mut command =
            shell.command("sh", &["-ec", &format!("rm -f ./*.deb; {}; dpkg-deb --extract ./*.deb .", downloads.join(" || "))]);
        command.current_dir(&folder);
        shell.run(command)
    };
    if unpack().is_err() {
        Apt::at_hand(shell)?.update(shell);
        unpack()?;
    }
    fs::create_dir_all(target.parent().context("a file has a folder")?)?;
    fs::rename(folder.join("usr/bin").join(program), &target).with_context(|| format!("the package holds no {program}"))?;
    fs::remove_dir_all(&folder)?;
    Ok(target)
}

/// Installs what is missing of the tables. Without a package of `required` it fails; without another, single tests are skipped.
fn debian(shell: &Shell, required: &[&'static [Debian]], optional: &[&'static [Debian]]) -> anyhow::Result<()> {
    let wanted = missing(&[required, optional].concat());
    if wanted.is_empty() {
        return Ok(());
    }
    eprintln!("setup: these Debian packages are missing, and will be installed:");
    for row in &wanted {
        eprintln!("  {:<18} {}", row.package, row.reason);
    }

    let outcome = Apt::at_hand(shell).and_then(|apt| {
        apt.update(shell);
        // apt-get installs nothing if it does not know one of the names, and releases differ in what they have.
        let is_known = |package: &&str| shell.works(shell.command("apt-cache", &["show", package]));
        let known: Vec<&str> = wanted.iter().map(|row| row.package).filter(is_known).collect();
        apt.add(shell, &known)
    });
    if let Err(cause) = outcome {
        eprintln!("setup: {cause:#}");
    }

    if let Some(row) = missing(required).first() {
        bail!("{} could not be installed, and is needed: {}", row.package, row.reason);
    }
    for row in missing(optional) {
        eprintln!("setup: {} could not be installed; going on without ({})", row.package, row.reason);
    }
    Ok(())
}

/// The rows whose probe fails, each package once.
fn missing(tables: &[&'static [Debian]]) -> Vec<&'static Debian> {
    let mut rows: Vec<&Debian> = tables.iter().copied().flatten().collect();
    rows.retain(|row| find_program(row.probe).is_none() && !(row.probe.starts_with('/') && Path::new(row.probe).exists()));
    rows.sort_by_key(|row| row.package);
    rows.dedup_by_key(|row| row.package);
    rows
}

/// Runner of apt-get, as root or through sudo.
pub(crate) struct Apt {
    prefix: &'static [&'static str],
}

impl Apt {
    /// Installs what of `packages` is missing.
    pub(crate) fn install(&self, shell: &Shell, packages: &[&str]) -> anyhow::Result<()> {
        let is_there = |package: &str| {
            let status = shell.read(shell.command("dpkg-query", &["-W", "-f=${db:Status-Abbrev}", package]));
            status.is_ok_and(|status| status.starts_with("ii"))
        };
        let missing: Vec<&str> = packages.iter().copied().filter(|package| !is_there(package)).collect();
        if missing.is_empty() {
            return Ok(());
        }
        eprintln!("setup: installing {}", missing.join(" "));
        self.update(shell);
        self.add(shell, &missing)
    }

    /// Reads the lists of packages anew, once in a run.
    fn update(&self, shell: &Shell) {
        static UPDATE: Once = Once::new();
        UPDATE.call_once(|| {
            if let Err(cause) = self.run(shell, &["update", "--quiet"]) {
                eprintln!("setup: {cause:#}; trying with the lists that are there");
            }
        });
    }

    fn add(&self, shell: &Shell, packages: &[&str]) -> anyhow::Result<()> {
        let install = ["-o", "DPkg::Lock::Timeout=600", "install", "--quiet", "--yes", "--no-install-recommends"];
        self.run(shell, &[&install, packages].concat())
    }

    pub(crate) fn at_hand(shell: &Shell) -> anyhow::Result<Self> {
        if find_program("apt-get").is_none() {
            bail!("there is no apt-get here; install the packages above by your system's means");
        }
        match (shell.is_root(), find_program("sudo")) {
            (true, _) => Ok(Self { prefix: &["env"] }),
            (false, Some(_)) => Ok(Self { prefix: &["sudo", "--non-interactive", "env"] }),
            (false, None) => bail!("not root, and no sudo: install the packages above as root"),
        }
    }

    fn run(&self, shell: &Shell, arguments: &[&str]) -> anyhow::Result<()> {
        let words = self.prefix.iter().chain(&["DEBIAN_FRONTEND=noninteractive", "apt-get"]).chain(arguments);
        let words: Vec<&str> = words.copied().collect();
        let (program, rest) = words.split_first().context("a prefix has a program")?;
        shell.run(shell.command(program, rest)).map(drop)
    }
}
