//! The stub and the `ukify` of the Debian release on which dstack builds its guest OS, for the sample OS of the tests.
//!
//! Never: installs them. Their packages are only unpacked. Source: ADR 0078.

use std::path::PathBuf;
use std::process::Command;

use super::apt::View;
use crate::cache::{Cache, key};
use crate::step::Step;

/// Names the folder to tests.
pub(crate) const VARIABLE: &str = "DSTACK_SYSTEMD";
const SUITE: &str = "trixie";
const PACKAGES: [&str; 3] = ["systemd-boot-efi", "systemd-ukify", "python3-pefile"];
const UNPACK: &str = r#"for package in *.deb; do dpkg-deb --extract "$package" product; done"#;

/// Returns the folder with the files of the packages.
pub(crate) fn have() -> anyhow::Result<PathBuf> {
    let (cache, key) = (Cache::open()?, key(&[SUITE, &PACKAGES.join(" "), UNPACK]));
    if let Some(there) = cache.find("systemd", &key) {
        return Ok(there);
    }
    let workshop = cache.workshop("systemd")?;
    let step = Step::begin("a current boot stub", "10 MB from Debian and some seconds", workshop.join("log"));
    let view = View::of(&step, &workshop, "deb", SUITE)?;
    step.run(view.command("apt-get", &["--quiet", "download"]).args(PACKAGES).current_dir(&workshop))?;
    step.run(Command::new("sh").args(["-ec", UNPACK]).current_dir(&workshop))?;
    step.end();
    cache.keep(&workshop, &workshop.join("product"), "systemd", SUITE, &key)
}
