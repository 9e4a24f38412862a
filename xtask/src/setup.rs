//! Installation of missing Debian packages and cargo tools.
//!
//! Owns: the tables of both, with reasons. Never: touches what is already there; a program found on the path counts, wherever it came
//! from.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context, bail};

use crate::shell::{Shell, find_program};
use crate::tools;

struct Debian {
    package: &'static str,
    /// Program, or file by its whole path, whose presence shows that the package is not needed.
    probe: &'static str,
    reason: &'static str,
    /// Whether the build itself needs it; the others serve single tests or checks.
    required: bool,
}

const DEBIAN: &[Debian] = &[
    Debian {
        package: "build-essential",
        probe: "cc",
        reason: "C compiler and linker: aws-lc, ring and every build script",
        required: true,
    },
    Debian { package: "pkg-config", probe: "pkg-config", reason: "finds the TPM library for dstack-kms and dstack-agent", required: true },
    Debian {
        package: "libtss2-dev",
        probe: "/usr/include/tss2/tss2_esys.h",
        reason: "TPM library of dstack-kms and dstack-agent (device gcp)",
        required: true,
    },
    Debian { package: "swtpm", probe: "swtpm", reason: "a real TPM 2.0 in software, for tests of the TPM devices", required: false },
    Debian { package: "python3-pip", probe: "pip3", reason: "fetches the published Python SDK", required: false },
    Debian {
        package: "e2fsprogs",
        probe: "mkfs.ext4",
        reason: "file systems that lose power or run full, in tests of storage",
        required: false,
    },
    Debian { package: "cryptsetup-bin", probe: "cryptsetup", reason: "real LUKS2 disks, in tests of the guest's boot", required: false },
    Debian {
        package: "curl",
        probe: "curl",
        reason: "an independent HTTP client, in tests and in the commands of docs/dstack-compat.md",
        required: false,
    },
    Debian {
        package: "jq",
        probe: "jq",
        reason: "reads JSON in the commands of docs/dstack-compat.md, which a test runs",
        required: false,
    },
    Debian { package: "openssl", probe: "openssl", reason: "an independent judge of certificates, in tests", required: false },
    Debian { package: "npm", probe: "npm", reason: "fetches the published JavaScript SDK, which Node.js runs", required: false },
    Debian { package: "chromium", probe: "chromium", reason: "a real browser, in the test of `dstack console`", required: false },
    Debian { package: "chromium-driver", probe: "chromedriver", reason: "drives that browser", required: false },
    Debian { package: "faketime", probe: "faketime", reason: "a node with a wrong clock, in a test", required: false },
    Debian { package: "skopeo", probe: "skopeo", reason: "pushes images to a registry, in a test", required: false },
    Debian { package: "cpio", probe: "cpio", reason: "an independent reader of ramdisks, in a test", required: false },
    Debian { package: "qemu-system-x86", probe: "qemu-system-x86_64", reason: "boots a disk image, in a test", required: false },
    Debian { package: "socat", probe: "socat", reason: "connects a node image to an emulated TEE, in a test", required: false },
    Debian { package: "ovmf", probe: "/usr/share/OVMF/OVMF_CODE_4M.fd", reason: "the firmware that measures it", required: false },
];

/// The packages of which the sample inputs of `dstack build` are made.
const SAMPLES: &[Debian] = &[
    Debian { package: "curl", probe: "curl", reason: "a program of the sample image", required: false },
    Debian { package: "busybox-static", probe: "/usr/share/doc/busybox-static/copyright", reason: "its other programs", required: false },
    Debian { package: "umoci", probe: "umoci", reason: "makes the sample image", required: false },
    Debian {
        package: "systemd-boot-efi",
        probe: "/usr/lib/systemd/boot/efi/linuxx64.efi.stub",
        reason: "the sample OS's stub",
        required: false,
    },
    Debian { package: "pesign", probe: "pesign", reason: "an independent Authenticode digest", required: false },
    Debian { package: "gdisk", probe: "sgdisk", reason: "the sample OS's partition table", required: false },
    Debian { package: "dosfstools", probe: "mkfs.vfat", reason: "its file system", required: false },
    Debian { package: "mtools", probe: "mcopy", reason: "fills that file system", required: false },
];

/// The packages that only `cargo xtask chaos` needs.
const CHAOS: &[Debian] = &[
    Debian { package: "iproute2", probe: "ip", reason: "network namespaces and their bridge", required: false },
    Debian { package: "nftables", probe: "nft", reason: "partitions and packet loss", required: false },
    Debian { package: "vde-wirefilter", probe: "wirefilter", reason: "delays packets", required: false },
    Debian { package: "vdeplug", probe: "vde_plug", reason: "connects wirefilter to the bridge", required: false },
    Debian { package: "strace", probe: "strace", reason: "makes fsync fail", required: false },
    Debian { package: "xfsprogs", probe: "xfs_io", reason: "cuts the power of a file system", required: false },
];

/// Installs all missing packages and tools, and reports them.
pub(crate) fn run(shell: &Shell) -> anyhow::Result<()> {
    debian(shell, DEBIAN.iter().chain(SAMPLES).chain(CHAOS))?;
    tools::nextest(shell)?;
    tools::deny(shell)?;
    promtool(shell);
    tools::mdbook(shell)?;
    crate::chain_kit::for_tests(shell)?;
    // Everything that is built later is fetched once, so that checks can run offline.
    shell.run(shell.cargo(&["fetch", "--locked"]))?;
    eprintln!("setup: complete");
    Ok(())
}

/// Installs only the build's prerequisites.
pub(crate) fn for_demo(shell: &Shell) -> anyhow::Result<()> {
    debian(shell, DEBIAN.iter().filter(|row| row.required))
}

/// Installs what the sample inputs of `dstack build` are made of, or fails.
pub(crate) fn for_samples(shell: &Shell) -> anyhow::Result<()> {
    debian(shell, SAMPLES.iter())?;
    SAMPLES.iter().find(|row| find_program(row.probe).is_none()).map_or(Ok(()), |row| bail!("{} is missing", row.package))
}

/// Installs only the prerequisites of the build and the tests.
pub(crate) fn for_tests(shell: &Shell) -> anyhow::Result<()> {
    debian(shell, DEBIAN.iter().chain(SAMPLES))?;
    promtool(shell);
    if let Err(cause) = unpacked(shell, "docker-registry", &["docker-registry"], "a real registry, in a test") {
        eprintln!("setup: docker-registry could not be had ({cause:#}); going on without");
    }
    tools::nextest(shell)
}

/// Installs only the prerequisites of the build and of its packages.
pub(crate) fn for_packages(shell: &Shell) -> anyhow::Result<()> {
    const DPKG: &[Debian] = &[Debian { package: "dpkg-dev", probe: "dpkg-shlibdeps", reason: "builds Debian packages", required: true }];
    debian(shell, DEBIAN.iter().filter(|row| row.required).chain(DPKG))
}

/// Installs only the prerequisites of the build and the harness.
pub(crate) fn for_chaos(shell: &Shell) -> anyhow::Result<()> {
    debian(shell, DEBIAN.iter().filter(|row| row.required || ["e2fsprogs", "faketime"].contains(&row.package)).chain(CHAOS))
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
        Apt::at_hand(shell)?.run(shell, &["update", "--quiet"])?;
        unpack()?;
    }
    fs::create_dir_all(target.parent().context("a file has a folder")?)?;
    fs::rename(folder.join("usr/bin").join(program), &target).with_context(|| format!("the package holds no {program}"))?;
    fs::remove_dir_all(&folder)?;
    Ok(target)
}

fn debian(shell: &Shell, wanted: impl Iterator<Item = &'static Debian>) -> anyhow::Result<()> {
    let missing: Vec<&Debian> = wanted.filter(|row| find_program(row.probe).is_none()).collect();
    if missing.is_empty() {
        eprintln!("setup: all Debian packages are there");
        return Ok(());
    }
    for row in &missing {
        eprintln!("setup: {} is missing ({})", row.package, row.reason);
    }
    let apt = match Apt::at_hand(shell) {
        Ok(apt) => apt,
        Err(cause) if missing.iter().any(|row| row.required) => return Err(cause),
        Err(cause) => {
            eprintln!("setup: {cause:#}; going on without them");
            return Ok(());
        }
    };
    if let Err(cause) = apt.run(shell, &["update", "--quiet"]) {
        eprintln!("setup: {cause:#}; trying with the lists that are there");
    }
    // One by one: a package that this release lacks must not keep out the others.
    for row in missing {
        let install = ["install", "--quiet", "--yes", "--no-install-recommends", row.package];
        let outcome = apt.run(shell, &install);
        match (outcome, find_program(row.probe), row.required) {
            (_, Some(_), _) => eprintln!("setup: {} installed", row.package),
            (_, None, false) => eprintln!("setup: {} could not be installed; going on without ({})", row.package, row.reason),
            (Err(cause), None, true) => return Err(cause.context(format!("{} is needed: {}", row.package, row.reason))),
            (Ok(()), None, true) => bail!("{} was installed, but `{}` is not there", row.package, row.probe),
        }
    }
    Ok(())
}

/// Runner of apt-get, as root or through sudo.
pub(crate) struct Apt {
    prefix: &'static [&'static str],
}

impl Apt {
    /// Installs what of `packages` is missing, reading the lists anew only then.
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
        self.run(shell, &["update", "--quiet"])?;
        let mut words = vec!["-o", "DPkg::Lock::Timeout=600", "install", "--quiet", "--yes", "--no-install-recommends"];
        words.extend(missing);
        self.run(shell, &words)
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
