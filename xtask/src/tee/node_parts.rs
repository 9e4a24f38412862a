//! The parts of a node image: Debian's kernel and programs, our loader and launcher, and the node with its libraries.
//!
//! Never: installs a daemon or a kernel. Their packages are only unpacked. Source: ADR 0068, ADR 0077.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context as _;

use super::apt::{View, codename};
use super::{kernel, own_kernel};
use crate::cache::{Cache, key};
use crate::setup::Apt;
use crate::shell::Shell;
use crate::step::Step;

/// Names the folder to `dstack deploy`.
pub(crate) const VARIABLE: &str = "DSTACK_NODE_PARTS";
const UNPACKED: [&str; 4] = ["busybox-static", "chrony", "ca-certificates", "gnu-efi"];
/// These come from the kernel's suite. Debian 12's own fuse2fs needs the right to mount, and cannot take a mounted descriptor instead.
const NEWER: [&str; 2] = ["e2fsprogs", "fuse2fs"];
/// The compiler, and the libraries of those packages.
const INSTALLED: &[&str] = &["build-essential", "e2fsprogs", "libseccomp2", "libcap2", "fuse3"];
const LOADER: &str = include_str!("assets/loader.c");
const CONFINE: &str = include_str!("assets/confine.c");
/// Runs in a folder with the packages and the two sources.
const UNPACK: &str = r#"for package in *.deb; do dpkg-deb --extract "$package" all; done
mkdir -p product/ramdisk/bin product/ramdisk/sbin product/ramdisk/etc/ssl/certs
cp "$(find all -type f -path '*bin/busybox')" product/ramdisk/bin/
for program in chronyd e2fsck fuse2fs mke2fs; do cp "$(find all -type f -path "*bin/$program")" product/ramdisk/sbin/; done
for library in libext2fs.so.2 libe2p.so.2; do install -D "$(find all -name $library)" product/ramdisk/lib/x86_64-linux-gnu/$library; done
cc confine.c -Os -Wall -Wextra -Werror -s -o product/ramdisk/sbin/confine
cp all/etc/mke2fs.conf product/ramdisk/etc/
LC_ALL=C awk 1 all/usr/share/ca-certificates/mozilla/*.crt > product/ramdisk/etc/ssl/certs/ca-certificates.crt
cc -c loader.c -Os -Wall -Werror -Iall/usr/include/efi -Iall/usr/include/efi/x86_64 -DGNU_EFI_USE_MS_ABI -fpie -ffreestanding -fshort-wchar \
    -fno-stack-protector -fno-asynchronous-unwind-tables -fno-ident -mno-red-zone -mgeneral-regs-only
ld -m i386pep --subsystem 10 --entry start --no-insert-timestamp --strip-all loader.o -o product/loader.efi
"#;
/// Arguments: the folder to make, that of [`UNPACK`], the kernel's, and the node. The TPM library loads its driver by name.
const ASSEMBLE: &str = r#"rm -rf "$1"
cp -r "$2" "$1"
cp "$3/vmlinuz" "$1/"
[ ! -d "$3/modules-node" ] || cp -r "$3/modules-node" "$1/ramdisk/modules"
strip -o "$1/ramdisk/sbin/dstack-kms" "$4"
driver=/lib/x86_64-linux-gnu/libtss2-tcti-device.so.0
libraries=$(LD_LIBRARY_PATH="$1/ramdisk/lib/x86_64-linux-gnu" ldd "$1"/ramdisk/sbin/* $driver)
! echo "$libraries" | grep 'not found' >&2 || exit 1
for library in $driver $(echo "$libraries" | grep -vF "$1/" | grep -o '/[^ ]* (' | cut -d' ' -f1); do
    install -D "$library" "$1/ramdisk$library"
done
"#;

/// The kernel of a node image.
#[derive(Clone, Copy, clap::ValueEnum)]
pub(crate) enum Kernel {
    /// Debian's kernel for clouds
    Debian,
    /// Debian's source in our configuration, without input, console or modules; about ten minutes of processor time
    Own,
}

/// Makes the folder for `dstack deploy --parts`, with the program `node`.
pub(crate) fn make(shell: &Shell, node: &Path, kernel: Kernel) -> anyhow::Result<PathBuf> {
    let cache = Cache::open()?;
    let folder = shell.root().join(shell.target()).join("node-parts");
    Apt::at_hand(shell)?.install(shell, INSTALLED)?;
    let kernel = match kernel {
        Kernel::Debian => kernel::have(shell, &cache)?,
        Kernel::Own => own_kernel::have(shell, &cache)?,
    };
    let mut assemble = shell.command("sh", &["-ec", ASSEMBLE, "sh"]);
    assemble.args([&folder, &of_debian(shell, &cache)?, &kernel, node]);
    shell.read(assemble).context("cannot assemble the parts of the node image")?;
    Ok(folder)
}

fn of_debian(shell: &Shell, cache: &Cache) -> anyhow::Result<PathBuf> {
    let (key, codename) = (key(&[&UNPACKED.join(" "), &NEWER.join(" "), LOADER, CONFINE, UNPACK]), codename(shell)?);
    if let Some(there) = cache.find("node-parts", &key) {
        return Ok(there);
    }
    let workshop = cache.workshop("node-parts")?;
    let step = Step::begin("programs of the node image", "3 MB from Debian and some seconds", workshop.join("log"));
    let view = View::of(&step, &workshop, "deb", &codename)?;
    step.run(view.command("apt-get", &["--quiet", "download"]).args(UNPACKED).current_dir(&workshop))?;
    let suite = kernel::suite(shell)?;
    let newer = View::of(&step, &workshop.join("newer"), "deb", &suite)?;
    // The library's package has another name since Debian 13, and a pattern finds either.
    let names = NEWER.iter().chain(&["^libext2fs2(t64)?$"]);
    step.run(newer.command("apt-get", &["--quiet", "--target-release", &suite, "download"]).args(names).current_dir(&workshop))?;
    fs::write(workshop.join("loader.c"), LOADER)?;
    fs::write(workshop.join("confine.c"), CONFINE)?;
    step.run(Command::new("sh").args(["-ec", UNPACK]).current_dir(&workshop))?;
    step.end();
    cache.keep(&workshop, &workshop.join("product"), "node-parts", &codename, &key)
}
