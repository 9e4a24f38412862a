//! Isolation of a run from its machine, and the machine's programs.
//!
//! The harness is the first process of new PID, mount and network namespaces. However it ends, the kernel kills the other processes and
//! frees the mounts, loop devices and interfaces, so there is no cleanup code that could fail.

use std::env;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use anyhow::{Context as _, ensure};
use dstack_processes::{Process, process};

/// The folder with all files of the run. It is a private tmpfs, so the load on the machine's disk does not affect the nodes.
pub(crate) const DIR: &str = "/dev/shm";

/// Runs this program again in new namespaces, which end at the latest with this process.
pub(crate) fn isolate() -> anyhow::Result<ExitCode> {
    let unshare = "setpriv --pdeathsig KILL unshare --net --mount --pid --mount-proc --kill-child";
    run(&format!("{unshare} true")).context("the harness needs root, and a kernel that lets it create namespaces")?;
    let status = command(unshare).arg(env::current_exe()?).args(env::args_os().skip(1)).arg("--isolated").status()?;
    let code = status.code().and_then(|code| u8::try_from(code).ok());
    code.map(ExitCode::from).with_context(|| format!("the run ended with {status}"))
}

/// Mounts private file systems for the run's files and for the names of its network namespaces.
pub(crate) fn mount_private() -> anyhow::Result<()> {
    ensure!(std::process::id() == 1, "--isolated is set, but the harness has no namespaces of its own");
    for dir in [DIR, "/run/netns"] {
        std::fs::create_dir_all(dir)?;
        run(&format!("mount -t tmpfs chaos {dir}"))?;
    }
    Ok(())
}

/// Runs a command line, which is split at white space, and returns its output.
pub(crate) fn run(line: &str) -> anyhow::Result<String> {
    Ok(process::run(&mut command(line))?)
}

/// Starts a command line in the background, with an empty log.
pub(crate) fn spawn(name: &str, line: &str) -> anyhow::Result<Process> {
    let log = Path::new(DIR).join(format!("{name}.log"));
    std::fs::write(&log, "")?;
    Ok(Process::spawn(name, &command(line), &log)?)
}

fn command(line: &str) -> Command {
    let mut words = line.split_whitespace();
    let mut command = Command::new(words.next().unwrap_or_default());
    command.args(words);
    command
}

/// Finds a program on the search path, or a library in the usual places.
pub(crate) fn find(name: &str) -> Option<PathBuf> {
    let libraries = [format!("/usr/lib/{}-linux-gnu", env::consts::ARCH).into(), "/usr/lib64".into(), "/usr/lib".into()];
    let path = env::var_os("PATH").unwrap_or_default();
    env::split_paths(&path).chain(libraries).map(|dir| dir.join(name)).find(|file| file.exists())
}
