//! `cargo xtask package`: Debian packages and an archive of the same files.
//!
//! Owns: building the programs, the order of the steps, the checksums. The same programs and commit give the same bytes.
//! Never: packages a node that was built with an `insecure-…` feature.
//! Source: ADR 0054; `packaging/` has the units, scripts and sample configurations.

mod contents;
pub(crate) mod kit;
mod manual;

use std::env;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, bail, ensure};

use self::contents::{PACKAGES, Package};
use crate::setup;
use crate::shell::Shell;
use crate::variants::{self, Variant};

/// The variables that only a node with feature `insecure-test-export` or `insecure-rogue` reads.
const INSECURE_MARKS: [&str; 2] = ["DSTACK_INSECURE_EXPORT_FILE", "DSTACK_ROGUE_SOCKET"];
/// The folder, beside the other packages, of the node's package without the chain.
const WITHOUT_CHAIN: &str = "without-chain";

/// Writes the packages to `target/package`, and returns that folder. Without `from` it builds the programs in the release profile.
pub(crate) fn run(shell: &Shell, from: Option<&Path>) -> anyhow::Result<PathBuf> {
    setup::for_packages(shell)?;
    if let Some(folder) = from {
        return write(shell, &std::path::absolute(folder)?, None, false);
    }
    eprintln!("package: building in the release profile; the first time takes about 40 minutes on two cores");
    let without_chain = variants::PACKAGE_WITHOUT_CHAIN.release(shell)?;
    write(shell, &build(shell)?, Some(&without_chain), true)
}

/// Packages the programs of the folder `programs`, and the node of the folder `without_chain`.
fn write(shell: &Shell, programs: &Path, without_chain: Option<&Path>, is_release: bool) -> anyhow::Result<PathBuf> {
    for folder in [programs].into_iter().chain(without_chain) {
        refuse_insecure(shell, &folder.join("dstack-kms"))?;
    }

    let (work, out) = (shell.target().join("package-work"), shell.target().join("package"));
    for folder in [&work, &out] {
        if folder.exists() {
            fs::remove_dir_all(folder).with_context(|| format!("cannot empty {}", folder.display()))?;
        }
        fs::create_dir_all(folder)?;
    }
    // `~local` sorts before the release, which therefore replaces it.
    let version = format!("{}{}", env!("CARGO_PKG_VERSION"), if is_release { "" } else { "~local" });
    let workshop = Workshop { shell, epoch_s: epoch_s(shell)?, work, out, version, is_release };
    workshop.describe_source()?;
    let mut files = Vec::new();
    for package in PACKAGES {
        eprintln!("package: {}", package.name);
        files.push(workshop.deb(package, programs, false)?);
        if let Some(folder) = without_chain.filter(|_| package.name == "dstack-kms") {
            files.push(workshop.deb(package, folder, true)?);
        }
    }
    files.push(workshop.archive()?);
    let mut sha256sum = shell.command("sha256sum", &[]);
    sha256sum.args(&files).current_dir(&workshop.out);
    let sums = shell.read(sha256sum)?;
    fs::write(workshop.out.join("SHA256SUMS"), &sums)?;
    fs::remove_dir_all(&workshop.work)?;
    eprintln!("{sums}package: written to {}", workshop.out.display());
    Ok(workshop.out)
}

/// The node for an image: that of the folder `from`, or else a release build of `variant`.
pub(crate) fn image_node(shell: &Shell, from: Option<&Path>, variant: Variant) -> anyhow::Result<PathBuf> {
    setup::for_packages(shell)?;
    let folder = from.map_or_else(|| variant.release(shell), |folder| Ok(std::path::absolute(folder)?))?;
    let node = folder.join("dstack-kms");
    refuse_insecure(shell, &node)?;
    Ok(node)
}

fn build(shell: &Shell) -> anyhow::Result<PathBuf> {
    // Not the whole workspace, whose tools would add their features to the dependencies of the node.
    let mut cargo = shell.cargo(&["build", "--locked", "--release", "--bins"]);
    for name in ["dstack-node", "dstack-cli", "dstack-guest", "dstack-util", "dstack-dev", "dstack-age-plugin"] {
        cargo.args(["--package", name]);
    }
    shell.run(cargo)?;
    Ok(shell.target().join("release"))
}

fn refuse_insecure(shell: &Shell, node: &Path) -> anyhow::Result<()> {
    let mut grep = shell.command("grep", &["--quiet", "--text", "--fixed-strings", &INSECURE_MARKS.join("\n")]);
    match grep.arg(node).status().context("cannot start grep")?.code() {
        Some(1) => Ok(()),
        Some(0) => bail!("{} was built with an insecure feature, which gives away the root; build it without features", node.display()),
        _ => bail!("cannot read {}", node.display()),
    }
}

/// The time of every file: `SOURCE_DATE_EPOCH`, or else that of the last commit.
fn epoch_s(shell: &Shell) -> anyhow::Result<u64> {
    let text = match env::var_os("SOURCE_DATE_EPOCH") {
        Some(value) => value.to_string_lossy().into_owned(),
        None => shell.read(shell.command("git", &["log", "-1", "--format=%ct"])).context("outside a repository, set SOURCE_DATE_EPOCH")?,
    };
    text.trim().parse().with_context(|| format!("SOURCE_DATE_EPOCH: expected seconds since 1970; got {text:?}"))
}

/// A folder in the layout that dpkg's tools expect: `debian/control`, and each package's files in `debian/NAME`.
struct Workshop<'a> {
    shell: &'a Shell,
    work: PathBuf,
    out: PathBuf,
    version: String,
    epoch_s: u64,
    /// Other builds are compressed for speed.
    is_release: bool,
}

impl Workshop<'_> {
    fn describe_source(&self) -> anyhow::Result<()> {
        let control = fs::read_to_string(self.shell.root().join("packaging/debian/control"))?;
        let maintainer = control.lines().find_map(|line| line.strip_prefix("Maintainer: ")).context("control names no maintainer")?;
        let date = self.run("date", &["--utc", "--rfc-email", &format!("--date=@{}", self.epoch_s)])?;
        let version = &self.version;
        let changelog =
            format!("dstack-kms ({version}) unstable; urgency=medium\n\n  * NEWS.gz lists the changes.\n\n -- {maintainer}  {date}\n");
        fs::create_dir(self.work.join("debian"))?;
        fs::write(self.work.join("debian/changelog"), changelog)?;
        Ok(fs::write(self.work.join("debian/control"), control)?)
    }

    /// Builds one package, and returns the path of its file below the output folder.
    fn deb(&self, package: &Package, programs: &Path, is_without_chain: bool) -> anyhow::Result<String> {
        // Both nodes have one package name, so that dpkg treats a change between them as an upgrade, which keeps the configuration and
        // the enabled units. The second lies in a folder of its own, so that `./dstack-*.deb` names only one.
        let (version, folder) = match is_without_chain {
            true => (format!("{}+nochain", self.version), format!("{WITHOUT_CHAIN}/")),
            false => (self.version.clone(), String::new()),
        };
        fs::create_dir_all(self.out.join(&folder))?;
        let tree = format!("debian/{folder}{}", package.name);
        package.stage(self, programs, &tree)?;
        let variables = format!("-T{tree}.substvars");
        let programs = package.programs.iter().map(|program| format!("{tree}/usr/bin/{program}"));
        self.shell.read(with(self.command("dpkg-shlibdeps", &[&variables]), programs))?;
        self.run("dpkg-gencontrol", &[&format!("-p{}", package.name), &format!("-P{tree}"), &format!("-v{version}"), &variables])?;
        self.normalize(&tree)?;
        let file = format!("{folder}{}_{version}_{}.deb", package.name, self.run("dpkg", &["--print-architecture"])?);
        let compression = if self.is_release { ["-Zxz", "-z6"] } else { ["-Zgzip", "-z1"] };
        let mut build = with(self.command("dpkg-deb", &["--root-owner-group"]), compression);
        build.args(["--build", &tree]).arg(self.out.join(&file));
        self.shell.read(build)?;
        Ok(file)
    }

    /// Builds the archive from the staged packages, and returns the name of its file.
    fn archive(&self) -> anyhow::Result<String> {
        let top = format!("dstack-{}-{}-linux", self.version, env::consts::ARCH);
        fs::create_dir(self.work.join(&top))?;
        for package in PACKAGES {
            let parts = ["usr/.", "etc"].map(|part| format!("debian/{}/{part}", package.name));
            for part in parts.iter().filter(|part| self.work.join(part).exists()) {
                self.run("cp", &["--recursive", "--link", part, &top])?;
            }
        }
        fs::copy(self.shell.root().join("LICENSE"), self.work.join(&top).join("LICENSE"))?;
        self.normalize(&top)?;
        let file = format!("{top}.tar.gz");
        let gzip = format!("--use-compress-program=gzip --no-name -{}", if self.is_release { 9 } else { 1 });
        let mut tar = self.command("tar", &["--create", "--format=gnu", "--sort=name", "--owner=0", "--group=0", "--numeric-owner", &gzip]);
        tar.arg("--file").arg(self.out.join(&file)).arg(&top);
        self.shell.read(tar)?;
        Ok(file)
    }

    /// Removes the traces of the umask and the clock.
    fn normalize(&self, tree: &str) -> anyhow::Result<()> {
        self.run("chmod", &["--recursive", "u=rwX,go=rX,a-s", tree])?;
        self.run("find", &[tree, "-exec", "touch", &format!("--date=@{}", self.epoch_s), "{}", "+"]).map(drop)
    }

    fn run(&self, program: &str, arguments: &[&str]) -> anyhow::Result<String> {
        Ok(self.shell.read(self.command(program, arguments))?.trim_end().to_owned())
    }

    fn command(&self, program: &str, arguments: &[&str]) -> Command {
        let mut command = self.shell.command(program, arguments);
        command.current_dir(&self.work).env("SOURCE_DATE_EPOCH", self.epoch_s.to_string()).env("LC_ALL", "C");
        command
    }
}

fn with(mut command: Command, arguments: impl IntoIterator<Item = impl AsRef<std::ffi::OsStr>>) -> Command {
    command.args(arguments);
    command
}

/// Fails unless the check of the node recognizes the build that the tests use for attacks.
fn check_refusal(shell: &Shell, rogue: &Path) -> anyhow::Result<()> {
    let refusal = refuse_insecure(shell, rogue).err().map(|cause| cause.to_string()).unwrap_or_default();
    ensure!(refusal.contains("insecure feature"), "{} would be packaged: {refusal}", rogue.display());
    Ok(())
}
