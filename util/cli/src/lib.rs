//! Commands of `dstack`, the tool of operators and app owners.
//!
//! They form and govern a cluster, measure apps, and verify evidence and logs. Each is a function from its arguments to a
//! `failure::CommandResult`: the text for stdout, or a failure with an exit code and a hint.
//!
//! Never: holds a node's share; accepts a pin from a single node; decides a rule that nodes enforce.
//! Source: architecture.md §9; threshold.md §1.6. `docs/operations.md` shows the commands in order of use.
#![forbid(unsafe_code)]

mod app;
mod args;
mod audit;
mod backup;
mod build;
#[cfg(feature = "chain")]
mod chain;
mod cluster;
mod collateral;
mod console;
mod context;
mod custodian;
mod deploy;
mod dev;
mod discovery;
mod env;
mod env_file;
mod evidence;
mod explain;
mod failure;
mod files;
mod generation;
mod gpu_policy;
mod landmark;
mod node_tcb;
mod nodes;
#[cfg(not(feature = "chain"))]
mod not_built;
mod operator;
mod output_folder;
mod policy;
mod recover;
mod rehearsal;
mod revocations_seen;
mod sealed_file;
mod secret;
mod table;
mod version;
mod waiting;

use std::io::Write as _;
use std::process::ExitCode;

use clap::{CommandFactory as _, FromArgMatches as _, Parser, Subcommand};
use dstack_protocol::printable;

use crate::failure::CommandResult;

#[derive(Parser)]
#[command(name = "dstack", version, about = "Operates a dstack KMS cluster and prepares apps for it", after_help = EXIT_CODES)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

const EXIT_CODES: &str = "Exit codes: 0 success; 1 verification failed or request refused; 2 invalid arguments; 3 file or network error.";

#[derive(Subcommand)]
enum Command {
    /// Run a throw-away cluster with an app and its agent on software TEEs, for development and CI.
    Dev(dev::Arguments),
    /// Short for `cluster status`.
    #[command(after_help = cluster::status::HELP)]
    Status(cluster::status::Arguments),
    /// Plan, form, change and monitor a cluster.
    #[command(subcommand, after_help = cluster::HELP)]
    Cluster(cluster::Command),
    /// Build the images and scripts of a cluster's machines, for Google Cloud, AWS or your own TDX hosts.
    #[command(after_help = deploy::HELP)]
    Deploy(deploy::Arguments),
    /// Show the cluster, its apps, pending changes and the audit log in a browser.
    #[command(after_help = console::HELP)]
    Console(console::Arguments),
    /// Manage operator keys.
    #[command(subcommand)]
    Operator(operator::Command),
    /// Hold a share of the backup of the roots.
    #[command(subcommand)]
    Custodian(custodian::Command),
    /// Manage app policies and revocations.
    #[command(subcommand)]
    Policy(policy::Command),
    /// Let contracts on a chain decide about apps, and govern those contracts.
    #[cfg(feature = "chain")]
    #[command(subcommand, after_help = chain::HELP)]
    Chain(chain::Command),
    /// Not in this build.
    #[cfg(not(feature = "chain"))]
    Chain(not_built::Arguments),
    /// Replace the roots by new ones, and move the apps to them.
    #[command(subcommand, after_help = generation::HELP)]
    Generation(generation::Command),
    /// Seal secrets and model weights, so that only the code that you name can open them.
    #[command(subcommand, after_help = secret::HELP)]
    Secret(secret::Command),
    /// Seal an app's environment in dstack's own format, and manage the public key that it is encrypted to.
    #[command(subcommand)]
    Env(env::Command),
    /// Measure, lock, list and inspect apps.
    #[command(subcommand)]
    App(app::Command),
    /// Build a compose file for AWS Nitro and Google Cloud, with its identities and its policy.
    #[command(after_help = build::HELP)]
    Build(Box<build::Arguments>),
    /// Run the enclave image of a build in QEMU, against a cluster on software TEEs.
    Run(dev::Run),
    /// Verify and inspect attestation evidence.
    #[command(subcommand)]
    Evidence(evidence::Command),
    /// Show, check, fetch and import the collateral that evidence is verified with.
    #[command(subcommand)]
    Collateral(collateral::Command),
    /// Copy and verify the state export that a recovery starts from.
    #[command(subcommand)]
    Backup(backup::Command),
    /// Bring back a cluster that has lost too many nodes.
    #[command(subcommand)]
    Recover(recover::Command),
    /// Archive, verify and prune the audit log.
    #[command(subcommand)]
    Audit(audit::Command),
    /// Explain a refusal code and its remedy.
    Explain(explain::Arguments),
    /// Remember a cluster and your key, so that commands need no --genesis and --key.
    #[command(subcommand, after_help = context::HELP)]
    Context(context::Command),
    /// Print the version of this tool and of every node.
    Version(version::Arguments),
    /// Print a shell's completion script.
    #[command(after_help = "Example: source <(dstack completion bash)")]
    Completion { shell: clap_complete::Shell },
}

/// Runs the command line, prints the result and returns the exit code.
#[must_use]
pub fn run() -> ExitCode {
    let arguments = context::matches(Arguments::command());
    let arguments = arguments.map(|matches| Arguments::from_arg_matches(&matches).unwrap_or_else(|error| error.exit()));
    let (text, code) = match arguments.and_then(dispatch) {
        Ok(text) => (text, ExitCode::SUCCESS),
        Err(failure) => {
            let _ = failure.report(&mut std::io::stderr().lock());
            (failure.stdout().to_owned(), failure.exit())
        }
    };
    // The output may quote nodes, files and certificates. Escaping does not change the meaning of JSON.
    let text = printable::lines(&text);
    // A pipe that the reader closed is not an error.
    let mut out = std::io::stdout().lock();
    let _ = out.write_all(text.as_bytes()).and_then(|()| out.flush());
    code
}

fn dispatch(arguments: Arguments) -> CommandResult {
    match arguments.command {
        Command::Status(arguments) => cluster::status::run(&arguments),
        Command::Cluster(command) => cluster::run(command),
        Command::Deploy(arguments) => deploy::run(&arguments),
        Command::Dev(arguments) => dev::run(&arguments),
        Command::Console(arguments) => console::run(&arguments),
        Command::Operator(command) => operator::run(command),
        Command::Custodian(command) => custodian::run(command),
        Command::Policy(command) => policy::run(command),
        #[cfg(feature = "chain")]
        Command::Chain(command) => chain::run(command),
        #[cfg(not(feature = "chain"))]
        Command::Chain(_) => Err(not_built::failure("chain")),
        Command::Generation(command) => generation::run(command),
        Command::Secret(command) => secret::run(command),
        Command::Env(command) => env::run(command),
        Command::App(command) => app::run(command),
        Command::Build(arguments) => build::run(&arguments),
        Command::Run(arguments) => dev::run_enclave(&arguments),
        Command::Evidence(command) => evidence::run(command),
        Command::Collateral(command) => collateral::run(command),
        Command::Backup(command) => backup::run(command),
        Command::Recover(command) => recover::run(command),
        Command::Audit(command) => audit::run(command),
        Command::Explain(arguments) => explain::run(&arguments),
        Command::Context(command) => context::run(command),
        Command::Version(arguments) => version::run(arguments),
        Command::Completion { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut Arguments::command(), "dstack", &mut script);
            // Output is escaped, and the script may be indented with tabs.
            Ok(String::from_utf8_lossy(&script).replace('\t', "    "))
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    #[test]
    fn the_command_line_is_consistent() {
        super::Arguments::command().debug_assert();
    }
}
