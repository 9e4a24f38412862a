//! Inputs for `dstack build`, made of Debian's packages by tools that share no code with it.

use std::path::Path;
use std::process::Command;

use dstack_processes::{ClusterError, process};

/// Makes the OCI layout `folder/sample` with the tag `1`: busybox and curl in two layers, with links and a whiteout.
pub fn sample(folder: &Path) -> Result<(), ClusterError> {
    shell(include_str!("images/sample.sh"), &[folder])
}

/// Makes a package in the layout of dstack's guest OS 0.5. Its disk boots `kernel`, prints the firmware's TPM log in hex, and powers off.
pub fn guest_os(kernel: &Path, package: &Path) -> Result<(), ClusterError> {
    shell(include_str!("images/guest-os.sh"), &[kernel, package])
}

/// As [`guest_os`], with the stub and the `ukify` of the Debian packages that are unpacked in `systemd`.
pub fn guest_os_with_stub(kernel: &Path, package: &Path, systemd: &Path) -> Result<(), ClusterError> {
    shell(include_str!("images/guest-os.sh"), &[kernel, package, systemd])
}

/// Runs `script` in a temporary folder, with `paths` as its arguments.
fn shell(script: &str, paths: &[&Path]) -> Result<(), ClusterError> {
    let work = tempfile::tempdir().map_err(|error| ClusterError::file(std::env::temp_dir(), error))?;
    let paths = paths.iter().map(|path| std::path::absolute(path).map_err(|error| ClusterError::file(path, error)));
    let mut command = Command::new("sh");
    command.args(["-euc", script, "sh"]).args(paths.collect::<Result<Vec<_>, _>>()?).current_dir(work.path());
    process::run(&mut command).map(drop)
}
