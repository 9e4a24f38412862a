//! Test of the Debian packages in a clean root that systemd boots: the commands of `docs/install.md`, and `packaging/test/steps.sh`.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use dstack_fixtures::pages::follow;
use dstack_processes::{ClusterError, ENDING, Process, process, until};

/// The time that `docs/install.md` allows for the installation.
const INSTALLED_WITHIN: Duration = Duration::from_secs(60);

#[test]
fn the_installed_packages_run_a_cluster_under_systemd() {
    let (Some(root), Some(packages)) = (std::env::var_os("DSTACK_DEBIAN_ROOT"), std::env::var_os("DSTACK_PACKAGES")) else {
        assert!(std::env::var_os("CI").is_none(), "CI installs the packages: `cargo xtask test --system` prepares them");
        eprintln!("SKIPPED: no packages and no Debian root; `cargo xtask test --system` makes them when it runs as root");
        return;
    };
    let dir = tempfile::tempdir().unwrap();
    let (dir, debian) = (dir.path(), Container::boot(root.as_ref(), packages.as_ref(), dir.path()));
    debian.step("root", "booted");

    let begun = Instant::now();
    follow("install.md", "Install", dir, &debian.shell("root", "/mnt/packages", ""));
    let installed = begun.elapsed();
    follow("install.md", "Try it", dir, &debian.shell("nobody", "/", ""));
    eprintln!("installed after {installed:.1?}, first key after {:.1?}", begun.elapsed());
    // The key takes longer beside other tests, so only the installation is held to the minute.
    assert!(installed < INSTALLED_WITHIN);
    debian.step("root", "installed");
    debian.step("nobody", "dev");

    debian.step("root", "plan");
    follow("install.md", "Run a node", dir, &debian.shell("root", "/srv", "software:/run/tee/1.sock"));
    debian.step("root", "form");
    follow("install.md", "Run the agent", dir, &debian.shell("root", "/srv", "software:/run/tee/guest.sock"));
    debian.step("root", "confinement");
    follow("install.md", "Socket activation", dir, &debian.shell("root", "/srv", ""));
    debian.step("root", "activation");
    follow("install.md", "Upgrading and removing", dir, &debian.shell("root", "/srv", ""));
    debian.step("root", "upgrade");
}

struct Container {
    boot: Process,
    init_pid: String,
}

impl Container {
    fn boot(root: &Path, packages: &Path, dir: &Path) -> Self {
        let mut command = Command::new("unshare");
        command.arg("--mount").arg(scripts().join("boot.sh")).args([root, packages, dir]);
        let mut boot = Process::spawn("container", &command, &dir.join("boot.log")).unwrap();
        let init_pid = until("the container's first process", Duration::from_secs(60), || {
            boot.check_running()?;
            std::fs::read_to_string(dir.join("init.pid"))
                .map_err(|error| ClusterError::Unexpected { from: "init.pid".to_owned(), got: error.to_string() })
        });
        Self { boot, init_pid: init_pid.unwrap().trim().to_owned() }
    }

    /// The variables with which a page's shell runs in the container.
    fn shell(&self, user: &str, folder: &str, device: &str) -> [(&'static str, String); 5] {
        [
            ("PATH", format!("{}:/usr/sbin:/usr/bin", scripts().join("bin").display())),
            ("INIT_PID", self.init_pid.clone()),
            ("AS_USER", user.to_owned()),
            ("IN_FOLDER", folder.to_owned()),
            ("DEVICE", device.to_owned()),
        ]
    }

    fn step(&self, user: &str, name: &str) {
        let begun = Instant::now();
        let mut command = self.enter();
        command.args(["runuser", "--user", user, "--", "/mnt/test/steps.sh", name]);
        process::run(&mut command).unwrap_or_else(|error| panic!("{error}"));
        eprintln!("{name}: {:.1?}", begun.elapsed());
    }

    fn enter(&self) -> Command {
        let mut command = Command::new("nsenter");
        command.args(["--all", "--target", &self.init_pid]).env_clear().env("PATH", "/usr/sbin:/usr/bin");
        command
    }
}

impl Drop for Container {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let journal = process::run(self.enter().args(["journalctl", "--lines", "60", "--output", "cat"]));
            eprintln!("── the end of the container's journal\n{}", journal.unwrap_or_else(|error| error.to_string()));
        }
        // An orderly shutdown would wait for the repair of nodes.
        let _may_have_ended = process::run(Command::new("sh").args(["-c", "kill -KILL $0", &self.init_pid]));
        let _ = self.boot.wait(ENDING);
    }
}

fn scripts() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../packaging/test")
}
