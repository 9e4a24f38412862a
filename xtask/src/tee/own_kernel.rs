//! A kernel for the node image in our own configuration, which has none of the code that the image's arguments only switch off.
//!
//! CI does not build it. Source: ADR 0077.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use super::apt::View;
use super::kernel;
use crate::cache::{Cache, key};
use crate::setup::Apt;
use crate::shell::Shell;
use crate::step::Step;

/// The series for which the configuration is written.
const SOURCE: &str = "linux-source-6.12";
const CONFIGURATION: &str = include_str!("assets/node-kernel.config");
const PACKAGES: &[&str] = &["build-essential", "bc", "bison", "flex", "libelf-dev", "xz-utils"];
/// Runs in a folder with the package and the configuration `wanted`. Kconfig drops an option without a word if it is unknown or lacks a
/// dependency, so the result is compared. The variables keep the time and the builder's name out of the measurement.
const BUILD: &str = r#"dpkg-deb --extract linux-source-*.deb all
mkdir source product
tar -xf all/usr/src/linux-source-*.tar.xz --strip-components=1 -C source
export KBUILD_BUILD_TIMESTAMP=@0 KBUILD_BUILD_USER=dstack KBUILD_BUILD_HOST=dstack KBUILD_BUILD_VERSION=1
make -C source KCONFIG_ALLCONFIG="$PWD/wanted" allnoconfig
if grep ^CONFIG wanted | grep -vxFf source/.config || sed -n 's/^# \(CONFIG.*\) is not set/^\1=/p' wanted | grep -f - source/.config; then
    echo "the kernel's configuration differs from ours in the options above"; exit 1
fi
make -C source -j"$(nproc)" bzImage
cp source/arch/x86/boot/bzImage product/vmlinuz
"#;

/// The folder with the kernel. It has no modules.
pub(super) fn have(shell: &Shell, cache: &Cache) -> anyhow::Result<PathBuf> {
    let (key, suite) = (key(&[SOURCE, CONFIGURATION, BUILD]), kernel::suite(shell)?);
    if let Some(there) = cache.find("node-kernel", &key) {
        return Ok(there);
    }
    let workshop = cache.workshop("node-kernel")?;
    let step = Step::begin("kernel of the node image", "150 MB from Debian and about ten minutes of processor time", workshop.join("log"));
    Apt::at_hand(shell)?.install(shell, PACKAGES)?;
    let view = View::of(&step, &workshop, "deb", &suite)?;
    step.run(view.command("apt-get", &["--quiet", "download", SOURCE]).current_dir(&workshop))?;
    fs::write(workshop.join("wanted"), CONFIGURATION)?;
    step.run(Command::new("sh").args(["-ec", BUILD]).current_dir(&workshop))?;
    step.end();
    cache.keep(&workshop, &workshop.join("product"), "node-kernel", &suite, &key)
}
