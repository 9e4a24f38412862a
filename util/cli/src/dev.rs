//! `dstack dev`: a throw-away cluster on software TEEs.
//!
//! The process becomes `dstack-testkit dev`, so signals and the exit status need no forwarding.
//! Never: links the testkit, or looks for it on the search path, where it could be of another version.

use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::Command;

use crate::failure::{CommandResult, Failure};

const TESTKIT: &str = "dstack-testkit";

const HELP: &str = "It protects nothing: the TEEs are emulated, and every key can be computed from its files.

When it is ready it prints `export NAME=VALUE` lines, by which `dstack` and dstack's SDKs find it, and runs until
Ctrl-C or SIGTERM. With a command it runs that with the variables instead, and ends with the command's status.
It starts no container. Every start makes a new cluster with new keys.

Examples: dstack dev
          dstack dev --compose docker-compose.yml --dir dev    # then, in another shell: . dev/env
          dstack dev -- pytest";

#[derive(clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct Arguments {
    /// docker-compose file of the app that is registered [default: an example]
    #[arg(long, value_name = "FILE")]
    compose: Option<PathBuf>,
    /// New or empty folder for logs and state, which is kept. Its file `env` has the exports while the cluster is ready
    /// [default: a temporary folder]
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Command to run against the cluster.
    #[arg(last = true)]
    command: Vec<OsString>,
}

/// Returns only if the testkit cannot be started.
pub(crate) fn run(arguments: &Arguments) -> CommandResult {
    let hint = "install the package dstack-testkit; in the source tree, run `cargo build --workspace --bins`";
    let own = std::env::current_exe().map_err(|error| Failure::unable(format!("cannot find this program's folder: {error}"), hint))?;
    let testkit = own.with_file_name(TESTKIT);
    let mut command = Command::new(&testkit);
    command.arg("dev");
    for (flag, path) in [("--compose", &arguments.compose), ("--dir", &arguments.dir)] {
        if let Some(path) = path {
            command.arg(flag).arg(path);
        }
    }
    let error = command.arg("--").args(&arguments.command).exec();
    Err(Failure::unable(format!("cannot start {}: {error}", testkit.display()), hint))
}
