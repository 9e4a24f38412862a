//! `dstack context`, and the choice of the cluster that a command works on.
//!
//! `--genesis` comes first, then `DSTACK_GENESIS`, then the context file. The context applies as a whole or not at all, so its key and
//! addresses are never used with another cluster.

use std::ops::Deref;
use std::path::{Path, PathBuf};

use clap::builder::Resettable;
use clap::error::{ContextKind, ErrorKind};
use clap::{ArgMatches, Args, FromArgMatches, Subcommand};
use serde::{Deserialize, Serialize};

use crate::cluster::ClusterFolder;
use crate::cluster::folder::GENESIS_FILE;
use crate::failure::{CommandResult, Failure};
use crate::operator::OperatorKey;
use crate::{args, files};

pub(crate) const GENESIS_VARIABLE: &str = "DSTACK_GENESIS";
/// Names the file of an operator's key. Custodians always name theirs with `--key`.
pub(crate) const KEY_VARIABLE: &str = "DSTACK_KEY";
const FILE_BYTES_MAX: usize = 64 * 1024;

pub(crate) const HELP: &str = "Commands take the cluster from --genesis, else from DSTACK_GENESIS, else from the context. The context's key
and nodes apply only together with its cluster. Its file is $DSTACK_CONTEXT, else dstack/context.toml in
$XDG_CONFIG_HOME or ~/.config. It holds paths, and no secret.

Example: dstack context set --genesis cluster --key alice.key";

#[derive(Subcommand)]
pub(crate) enum Command {
    /// Remember a cluster, and optionally your key and the addresses of its nodes.
    Set(Context),
    /// Show the context.
    Show,
    /// Forget the context.
    Clear,
}

/// The content of the context file.
#[derive(Args, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Context {
    /// Genesis folder, or its genesis.bin.
    #[arg(long, value_name = "DIR", value_parser = genesis_folder)]
    pub(crate) genesis: PathBuf,
    /// Operator's key file.
    #[arg(long)]
    key: Option<PathBuf>,
    /// Address of a node, host:port; may be repeated [default: the addresses in the roster]
    #[arg(long = "node", value_parser = args::address)]
    #[serde(default)]
    pub(crate) nodes: Vec<String>,
}

/// The genesis folder of a command.
#[derive(Args, Debug, Clone)]
pub(crate) struct GenesisArgument {
    /// Genesis folder written by `cluster plan` or `recover plan`, or its genesis.bin; optional after `dstack context set`.
    #[arg(long, env = GENESIS_VARIABLE, hide_env_values = true, value_name = "DIR", value_parser = genesis_folder)]
    pub(crate) genesis: PathBuf,
}

impl GenesisArgument {
    pub(crate) fn folder(&self) -> Result<ClusterFolder, Failure> {
        ClusterFolder::load(&self.genesis)
    }
}

impl Deref for GenesisArgument {
    type Target = Path;

    fn deref(&self) -> &Path {
        &self.genesis
    }
}

/// Takes the genesis document for its folder.
pub(crate) fn genesis_folder(text: &str) -> Result<PathBuf, String> {
    let path = Path::new(text);
    if text.is_empty() {
        return Err("want the folder that `dstack cluster plan --out` made".to_owned());
    }
    if !path.is_file() {
        return Ok(path.to_owned());
    }
    if !path.ends_with(GENESIS_FILE) {
        return Err(format!("want the folder that `dstack cluster plan --out` made, or its {GENESIS_FILE}; got another file"));
    }
    Ok(path.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new(".")).to_owned())
}

/// Parses the command line, and turns to the context if it names no cluster. Help and other usage errors end the process.
pub(crate) fn matches(command: clap::Command) -> Result<ArgMatches, Failure> {
    let error = match command.clone().try_get_matches() {
        Ok(matches) => return Ok(matches),
        Err(error) => error,
    };
    let missing = error.get(ContextKind::InvalidArg).map(ToString::to_string).unwrap_or_default();
    let is_set = std::env::args_os().nth(1).is_some_and(|verb| verb == "context");
    if error.kind() != ErrorKind::MissingRequiredArgument || !missing.contains("--genesis") || is_set {
        error.exit();
    }
    let hint = format!("give --genesis DIR, set {GENESIS_VARIABLE}, or run `dstack context set --genesis DIR` once");
    let context = Context::load()?.ok_or_else(|| Failure::usage("no cluster is named", hint))?;
    Ok(context.apply(command).get_matches())
}

/// Arguments from the environment or from the context alone, for a command that usually needs no cluster.
pub(crate) fn remembered<A: Args + FromArgMatches>() -> Result<Option<A>, Failure> {
    let command = A::augment_args(clap::Command::new("dstack"));
    let parse = |command: clap::Command| A::from_arg_matches(&command.try_get_matches_from(["dstack"]).ok()?).ok();
    match parse(command.clone()) {
        None => Ok(Context::load()?.and_then(|context| parse(context.apply(command)))),
        of_environment => Ok(of_environment),
    }
}

pub(crate) fn run(command: Command) -> CommandResult {
    let path = file().ok_or_else(|| Failure::usage("there is no place for the context file", "set HOME or DSTACK_CONTEXT"))?;
    match command {
        Command::Set(context) => set(context, &path),
        Command::Show => {
            let none = || Failure::wrong(format!("there is no context in {}", path.display()), "run `dstack context set --genesis DIR`");
            Context::load()?.ok_or_else(none)?.describe(&path)
        }
        Command::Clear if path.is_file() && !files::read(&path, FILE_BYTES_MAX).is_ok_and(|old| is_context(&old)) => {
            Err(Failure::usage(format!("{} is no context, and its content would be lost", path.display()), "check the path of the context"))
        }
        Command::Clear => match std::fs::remove_file(&path) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                Err(Failure::unable(format!("cannot remove {}: {error}", path.display()), "check its permissions"))
            }
            _ => Ok("state=cleared\n".to_owned()),
        },
    }
}

fn set(context: Context, path: &Path) -> CommandResult {
    let absolute = |path: &Path| {
        std::path::absolute(path).map_err(|error| Failure::unable(format!("{}: {error}", path.display()), "give an absolute path"))
    };
    let context = Context { genesis: absolute(&context.genesis)?, key: context.key.as_deref().map(absolute).transpose()?, ..context };
    let shown = context.describe(path)?;
    context.key.as_deref().map(OperatorKey::load).transpose()?;
    // With fewer addresses, every later command would silently believe fewer than `t` nodes.
    let t = ClusterFolder::load(&context.genesis)?.threshold;
    if (1..usize::from(t)).contains(&context.nodes.len()) {
        return Err(Failure::usage(format!("{} nodes are named, and {t} must agree", context.nodes.len()), "name all nodes, or none"));
    }
    let text = toml::to_string(&context).map_err(|error| Failure::usage(error.to_string(), "give paths in UTF-8"))?;
    path.parent().map(files::make_folder).transpose()?;
    files::overwrite(path, text.as_bytes(), is_context)?;
    Ok(shown)
}

/// Whether a file is a context, even a damaged one.
fn is_context(file: &[u8]) -> bool {
    std::str::from_utf8(file).is_ok_and(|text| text.is_empty() || text.lines().any(|line| line.starts_with("genesis")))
}

impl Context {
    pub(crate) fn load() -> Result<Option<Self>, Failure> {
        let Some(path) = file().filter(|path| path.exists()) else { return Ok(None) };
        let damaged =
            |error: toml::de::Error| Failure::usage(format!("{}: {}", path.display(), error.message()), "run `dstack context set`");
        toml::from_str(&files::read_text(&path, FILE_BYTES_MAX)?).map(Some).map_err(damaged)
    }

    /// Makes the context's values the defaults of all commands.
    fn apply(&self, command: clap::Command) -> clap::Command {
        let command = command.mut_args(|argument| match (argument.get_env().and_then(|name| name.to_str()), &self.key) {
            (Some(GENESIS_VARIABLE), _) => argument.required(false).default_value(self.genesis.clone().into_os_string()),
            (Some(KEY_VARIABLE), Some(key)) => {
                argument.required(false).required_unless_present(Resettable::Reset).default_value(key.clone().into_os_string())
            }
            _ if argument.get_id() == "nodes" => argument.default_values(self.nodes.clone()),
            _ => argument,
        });
        command.mut_subcommands(|subcommand| self.apply(subcommand))
    }

    fn describe(&self, path: &Path) -> CommandResult {
        let cluster_id = ClusterFolder::load(&self.genesis)?.cluster_id;
        let mut text = format!("file={}\ncluster_id={cluster_id}\ngenesis={}\n", path.display(), self.genesis.display());
        text.extend(self.key.iter().map(|key| format!("key={}\n", key.display())));
        text.extend(self.nodes.iter().map(|node| format!("node={node}\n")));
        if variable(GENESIS_VARIABLE).is_some() {
            text += &format!("note: {GENESIS_VARIABLE} is set, so commands ignore this context\n");
        }
        Ok(text)
    }
}

fn file() -> Option<PathBuf> {
    let folder = || variable("XDG_CONFIG_HOME").or_else(|| Some(variable("HOME")?.join(".config")));
    variable("DSTACK_CONTEXT").or_else(|| Some(folder()?.join("dstack/context.toml")))
}

fn variable(name: &str) -> Option<PathBuf> {
    std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from)
}
