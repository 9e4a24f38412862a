//! The files of each package, and their staging in a folder.

use std::fs;
use std::path::Path;

use anyhow::Context as _;

use super::{Workshop, manual};

pub(super) struct Package {
    /// As in `packaging/debian/control`.
    pub(super) name: &'static str,
    pub(super) programs: &'static [&'static str],
    /// Each file or folder of the repository with its path in the package. Files below `etc` are conffiles.
    files: &'static [(&'static str, &'static str)],
    /// Each shell with the path of its completions for `dstack`.
    completions: &'static [(&'static str, &'static str)],
}

pub(super) const PACKAGES: &[Package] = &[
    Package {
        name: "dstack-cli",
        programs: &["dstack", "age-plugin-dstack"],
        files: &[],
        completions: &[
            ("bash", "usr/share/bash-completion/completions/dstack"),
            ("zsh", "usr/share/zsh/vendor-completions/_dstack"),
            ("fish", "usr/share/fish/vendor_completions.d/dstack.fish"),
        ],
    },
    Package {
        name: "dstack-kms",
        programs: &["dstack-kms"],
        files: &[
            ("packaging/node/postinst", "DEBIAN/postinst"),
            ("packaging/node/postrm", "DEBIAN/postrm"),
            ("packaging/node/node.toml", "etc/dstack-kms/node.toml"),
            ("packaging/node/env", "etc/dstack-kms/env"),
            ("packaging/node/needrestart.conf", "etc/needrestart/conf.d/dstack-kms.conf"),
            ("packaging/node/dstack-kms.service", "usr/lib/systemd/system/dstack-kms.service"),
            ("packaging/node/dstack-kms.socket", "usr/lib/systemd/system/dstack-kms.socket"),
            ("packaging/node/sysusers.conf", "usr/lib/sysusers.d/dstack-kms.conf"),
            ("monitoring", "usr/share/dstack-kms/monitoring"),
            ("docs/install.md", "usr/share/doc/dstack-kms/install.md"),
        ],
        completions: &[],
    },
    Package {
        name: "dstack-guest",
        programs: &["dstack-agent", "dstack-util"],
        files: &[
            ("packaging/guest/postinst", "DEBIAN/postinst"),
            ("packaging/guest/postrm", "DEBIAN/postrm"),
            ("packaging/guest/agent.toml", "etc/dstack/agent.toml"),
            ("agent/guest/systemd/dstack-guest-agent.service", "usr/lib/systemd/system/dstack-guest-agent.service"),
            ("agent/guest/systemd/dstack-guest-agent.socket", "usr/lib/systemd/system/dstack-guest-agent.socket"),
            ("packaging/guest/package.conf", "usr/lib/systemd/system/dstack-guest-agent.service.d/package.conf"),
        ],
        completions: &[],
    },
    Package { name: "dstack-emulator", programs: &["dstack-emulator"], files: &[], completions: &[] },
];

const MANUALS: &str = "usr/share/man/man1";

impl Package {
    /// Fills `tree`, a folder in the workshop, with the programs of the folder `programs`.
    pub(super) fn stage(&self, workshop: &Workshop<'_>, programs: &Path, tree: &str) -> anyhow::Result<()> {
        let (root, at) = (workshop.shell.root(), workshop.work.join(tree));
        let docs = format!("usr/share/doc/{}", self.name);
        for folder in ["DEBIAN", "usr/bin", MANUALS, &docs] {
            fs::create_dir_all(at.join(folder))?;
        }
        for name in self.programs {
            let program = at.join("usr/bin").join(name);
            let mut strip = workshop.command("strip", &["--remove-section=.comment", "-o"]);
            strip.arg(&program).arg(programs.join(name));
            workshop.shell.read(strip)?;
            manual::write(workshop.shell, &program, &[name], &at.join(MANUALS))?;
        }
        for (shell, to) in self.completions {
            let script = workshop.shell.read(workshop.shell.command(at.join("usr/bin/dstack"), &["completion", shell]))?;
            make_parent(&at.join(to))?;
            fs::write(at.join(to), script)?;
        }
        let copy = |from: &Path, to: &str| {
            make_parent(&at.join(to))?;
            let mut cp = workshop.command("cp", &["--recursive"]);
            cp.arg(from).arg(at.join(to));
            workshop.shell.read(cp).map(drop)
        };
        self.files.iter().try_for_each(|(from, to)| copy(&root.join(from), to))?;
        copy(&root.join("CHANGELOG.md"), &format!("{docs}/NEWS"))?;
        copy(&workshop.work.join("debian/changelog"), &format!("{docs}/changelog"))?;
        workshop.run("gzip", &["--recursive", "--no-name", "-9", &format!("{tree}/{MANUALS}"), &format!("{tree}/{docs}")])?;
        copy(&root.join("packaging/debian/copyright"), &format!("{docs}/copyright"))?;

        let conffiles: String = self.files.iter().filter(|(_, to)| to.starts_with("etc/")).map(|(_, to)| format!("/{to}\n")).collect();
        if !conffiles.is_empty() {
            fs::write(at.join("DEBIAN/conffiles"), conffiles)?;
        }
        workshop.run("sh", &["-c", &format!("cd {tree} && find usr -type f | sort | xargs md5sum > DEBIAN/md5sums")]).map(drop)
    }
}

fn make_parent(file: &Path) -> anyhow::Result<()> {
    let folder = file.parent().context("a staged file has a folder")?;
    fs::create_dir_all(folder).with_context(|| format!("cannot make {}", folder.display()))
}
