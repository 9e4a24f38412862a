//! The kit for the test of the installed packages: packages of the dev profile, and a clean Debian root.
//!
//! The root is bootstrapped once from the machine's own archive and kept in the cache. The test boots a copy without a network.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context as _, ensure};

use crate::cache::{Cache, key};
use crate::setup::{self, Apt};
use crate::shell::{Shell, is_ci};
use crate::step::Step;
use crate::tee::apt::{codename, own_archive};
use crate::variants::PACKAGE_WITHOUT_CHAIN;

const ROOT: &str = "debian-root";
/// The TPM libraries are downloaded but not installed, so that apt has to follow the dependencies of our packages. Their names differ
/// between releases, and `libtss2-dev` depends on all of them.
const OPTIONS: &[&str] = &[
    "--mode=root",
    "--variant=apt",
    "--include=systemd,dbus,curl,man-db",
    "--skip=cleanup/apt",
    "--customize-hook=APT_CONFIG=$MMDEBSTRAP_APT_CONFIG apt-get --yes --download-only install libtss2-dev",
];
/// The settings by which this machine reaches its archive.
const APT_SETTINGS: [&str; 4] = ["Acquire::http", "Acquire::https", "Acquire::Check-Date", "Acquire::Check-Valid-Until"];

/// Returns the variables that name the kit to the test. Without them it is skipped, which CI does not accept. The programs
/// and the variants of the node must be built.
pub(crate) fn variables(shell: &Shell, with_rogue: bool) -> anyhow::Result<Vec<(&'static str, PathBuf)>> {
    if with_rogue {
        super::check_refusal(shell, &shell.target().join("insecure-test/dstack-kms"))?;
    }
    match root(shell) {
        Ok(root) => {
            setup::for_packages(shell)?;
            let without_chain = PACKAGE_WITHOUT_CHAIN.test_folder(shell);
            let packages = super::write(shell, &shell.target().join("debug"), Some(&without_chain), false)?;
            Ok(vec![("DSTACK_DEBIAN_ROOT", root), ("DSTACK_PACKAGES", packages)])
        }
        Err(cause) if is_ci() => Err(cause.context("no Debian root for the test of the packages")),
        Err(cause) => {
            eprintln!("package: no Debian root ({cause:#}); the test of the packages will be SKIPPED");
            Ok(Vec::new())
        }
    }
}

fn root(shell: &Shell) -> anyhow::Result<PathBuf> {
    ensure!(shell.is_root(), "only root can boot one");
    let suite = codename(shell)?;
    Apt::at_hand(shell)?.install(shell, &["mmdebstrap", "systemd-container", "procps"])?;
    let (cache, key) = (Cache::open()?, key(&[&[suite.as_str()], OPTIONS].concat()));
    if let Some(root) = cache.find(ROOT, &key) {
        return Ok(root);
    }
    let workshop = cache.workshop(ROOT)?;
    let step = Step::begin("a clean Debian root", "about a minute", workshop.join("log"));
    let (sources, settings, root) = (workshop.join("own.sources"), workshop.join("apt.conf"), workshop.join("root"));
    fs::write(&sources, own_archive("deb", &suite)?)?;
    let mut dump = shell.command("apt-config", &["dump", "--no-empty"]);
    dump.args(APT_SETTINGS);
    fs::write(&settings, shell.read(dump).context("apt's settings")?)?;
    // With its own mounts: an interrupted run must not leave the machine's /dev in a workshop, which the next run removes.
    let mut bootstrap = shell.command("unshare", &["--mount", "mmdebstrap"]);
    step.run(bootstrap.args(OPTIONS).arg("--aptopt").arg(&settings).arg(&suite).arg(&root).arg(&sources))?;
    step.end();
    cache.keep(&workshop, &root, ROOT, &suite, &key)
}
