//! `dstack dev` and `dstack run`: a throw-away cluster and an enclave, on software TEEs.
//!
//! The process becomes `dstack-emulator`, so signals and the exit status need no forwarding.
//! Never: links the emulator, or looks for it on the search path, where it could be of another version.

use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::Command;

use crate::build::KIT_VARIABLE;
use crate::failure::{CommandResult, Failure};

const EMULATOR: &str = "dstack-emulator";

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

const RUN_HELP: &str = "It protects nothing: QEMU signs the enclave's evidence under a software root, which only a test cluster accepts.

It publishes the ports of the compose file on 127.0.0.1, prints the enclave's console, and runs until Ctrl-C or
SIGTERM. If the enclave ends by itself, the status is 1.

Example: dstack run dist --roots roots";

#[derive(clap::Args)]
#[command(after_help = RUN_HELP)]
pub(crate) struct Run {
    /// Output folder of `dstack build --target nitro`.
    dist: PathBuf,
    /// Folder of the test cluster's software roots, which `dstack-emulator init` made.
    #[arg(long, value_name = "DIR")]
    roots: PathBuf,
    /// Folder with QEMU and its vsock device, which `cargo xtask kit` prints.
    #[arg(long, value_name = "DIR", env = KIT_VARIABLE, hide_env_values = true)]
    kit: PathBuf,
}

/// Returns only if the emulator cannot be started.
pub(crate) fn run(arguments: &Arguments) -> CommandResult {
    become_emulator(|command| {
        command.arg("dev");
        for (flag, path) in [("--compose", &arguments.compose), ("--dir", &arguments.dir)] {
            if let Some(path) = path {
                command.arg(flag).arg(path);
            }
        }
        command.arg("--").args(&arguments.command)
    })
}

/// Returns only if the emulator cannot be started.
pub(crate) fn run_enclave(arguments: &Run) -> CommandResult {
    become_emulator(|command| command.args(["run", "--roots"]).arg(&arguments.roots).arg(&arguments.dist).env(KIT_VARIABLE, &arguments.kit))
}

fn become_emulator(add_arguments: impl FnOnce(&mut Command) -> &mut Command) -> CommandResult {
    let hint = "install the package dstack-emulator; in the source tree, run `cargo build --workspace --bins`";
    let own = std::env::current_exe().map_err(|error| Failure::unable(format!("cannot find this program's folder: {error}"), hint))?;
    let emulator = own.with_file_name(EMULATOR);
    let error = add_arguments(&mut Command::new(&emulator)).exec();
    Err(Failure::unable(format!("cannot start {}: {error}", emulator.display()), hint))
}
