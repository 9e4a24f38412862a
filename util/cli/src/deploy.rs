//! `dstack deploy`: from `nodes.toml` to the images and scripts of a cluster's machines.
//!
//! Never: calls a cloud, or touches what `up.sh` and `dstack cluster form` have added to the folder.
//! Source: ADR 0068.

use std::collections::BTreeSet;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use clap::Args;
use dstack_deploy::IDENTITY_FILE;
use dstack_deploy::nodes::{self, Built, Cloud, Deployment, Identity, Parts};
use dstack_protocol::printable::line;

use crate::app::document::FILE_BYTES_MAX;
use crate::cluster::folder::ROOT_BYTES_MAX;
use crate::cluster::form;
use crate::failure::{CommandResult, Failure};
use crate::files;
use crate::output_folder::OutputFolder;

pub(crate) const HELP: &str = r#"Writes a disk image for each cloud, the measurements that its nodes will prove, and up.sh, down.sh, upgrade.sh and, for
Google Cloud, main.tf.json. The same inputs give the same bytes, so other operators repeat the command with --check.

  name = "kms"                        # begins the names of shared resources
  ca_algorithm = "p256"               # permanent; see `dstack cluster plan --help`
  timelock_s = 86400
  operators = { k = 2, r = 1, keys = ["<32 bytes>", "<32 bytes>", "<32 bytes>"] }
  gcp.project = "my-project"
  # gcp.machine_type = "c3-standard-4"   aws.instance_type = "m6i.large"   data_gb = 20
  # time_servers = ["time.cloudflare.com", "nts.netnod.se", "ptbtime1.ptb.de"]   # with Network Time Security
  # config.node.log_level = "debug"   # any key of the nodes' configuration; it is measured, and public
  # dangerous_use_acpi = true         # only to find out why a TD does not boot: its host can then read its share

  [[node]]                            # 3 to 64 of them
  name = "kms-1"
  zone = "us-central1-a"
  # project = "kms-1-project"         # its own, in place of gcp.project; on AWS, profile = "kms-1" names its account
  # hosts = ["kms-1.example"]         # further names for the certificate that dstack's guests see

  [[node]]
  name = "kms-2"
  cloud = "aws"
  zone = "us-east-1a"

  [[node]]
  name = "kms-3"
  cloud = "tdx"                       # a host of your own
  address = "kms-3.example:7001"
  platform_identity = "<PPID, 16 bytes>"
  mrtd = "<48 bytes>"                 # of its firmware, which must have no UEFI shell

Example: dstack deploy nodes.toml --to gcp --out up"#;

const OWN: &[&str] = &[IDENTITY_FILE, "up.sh", "down.sh", "upgrade.sh", "main.tf.json", "gcp", "aws", "tdx", "roots"];

#[derive(Args)]
pub(crate) struct Arguments {
    /// The cluster's description, TOML.
    file: PathBuf,
    /// Where nodes run that name no cloud: gcp, aws, or tdx for a host of your own.
    #[arg(long, value_name = "CLOUD", value_parser = cloud)]
    to: Option<Cloud>,
    /// Folder with the kernel, the loader and the programs; `cargo xtask node-parts` makes it.
    #[arg(long, value_name = "DIR", env = "DSTACK_NODE_PARTS", hide_env_values = true)]
    parts: Option<PathBuf>,
    /// Output folder. The machines and the cluster of an earlier run stay in it.
    #[arg(long, value_name = "DIR", default_value = "up")]
    out: PathBuf,
    /// Write nothing, and compare the result with this output folder of somebody else.
    #[arg(long, value_name = "DIR", conflicts_with = "out")]
    check: Option<PathBuf>,
}

fn cloud(text: &str) -> Result<Cloud, String> {
    serde_json::from_value(text.into()).map_err(|_| "want gcp, aws or tdx".to_owned())
}

pub(crate) fn run(arguments: &Arguments) -> CommandResult {
    let folder = OutputFolder { path: arguments.check.as_ref().unwrap_or(&arguments.out), own: OWN, mark: "images" };
    let hint = "give --parts DIR, or export the variable DSTACK_NODE_PARTS that `cargo xtask node-parts` prints";
    let parts = arguments.parts.as_deref().ok_or_else(|| Failure::usage("the parts of the image are not named", hint))?;
    let named = |what: &str| what.replacen("nodes.toml", &arguments.file.display().to_string(), 1);
    let deployment = Deployment::parse(&files::read_text(&arguments.file, FILE_BYTES_MAX)?, arguments.to).map_err(Failure::from);
    let deployment = deployment.map_err(|failure| Failure::wrong(named(failure.what()), failure.hint()))?;
    let beside = arguments.file.parent().unwrap_or(Path::new("."));
    let roots = deployment.software_roots.iter().map(|path| files::read(&beside.join(path), ROOT_BYTES_MAX));
    let built = nodes::build(&deployment, &Parts::read(parts)?, &roots.collect::<Result<Vec<_>, _>>()?)?;
    form::check_plan(&built.identity).map_err(|failure| {
        Failure::wrong(named(&failure.what().replacen("plan", "nodes.toml", 1)), "`dstack deploy --help` shows the form of the file")
    })?;
    check_config(parts, &built)?;
    built.warnings.iter().for_each(|warning| eprintln!("warning: {}", line(warning)));
    let names = built.identity.nodes.iter().map(|node| format!("platform={} measurement={}\n", node.cloud.platform(), node.measurement));
    let names = String::from_iter(BTreeSet::from_iter(names));
    if arguments.check.is_some() {
        let is_state = |path: &str| form::STATE.contains(&path) || path.starts_with(".terraform") || path.starts_with("terraform.tfstate");
        let compared = folder.compare(&built.files, is_state, &["inputs", "operators", "nodes"]);
        return compared.map(|()| format!("{names}state=equal\n")).map_err(|failure| failure.with_stdout(names));
    }
    folder.require_own()?;
    require_machines_kept(&folder, &built.identity)?;
    folder.write(&built.files)?;
    eprintln!("next: sh {}", folder.path.join("up.sh").display());
    Ok(format!("{names}state=built\n"))
}

/// Has the image's own node read its configuration. Otherwise a typing error would show only after the timelock, in a restarted machine.
fn check_config(parts: &Path, built: &Built) -> Result<(), Failure> {
    let Some(config) = built.files.iter().find(|file| file.path.ends_with("/node.toml")) else { return Ok(()) };
    let files = parts.join("ramdisk");
    let mut node = Command::new(files.join("lib64/ld-linux-x86-64.so.2"));
    node.arg("--library-path").arg(files.join("lib/x86_64-linux-gnu")).arg(files.join("sbin/dstack-kms"));
    node.args(["--config", "/dev/stdin", "--check-config"]).env_clear().stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
    let output = node.spawn().and_then(|mut child| {
        child.stdin.take().map(|mut input| input.write_all(&config.content)).transpose()?;
        child.wait_with_output()
    });
    let said = |stderr: &[u8]| line(String::from_utf8_lossy(stderr).trim()).replace(" (file /dev/stdin)", "");
    match output.map(|output| (output.status.code(), said(&output.stderr))) {
        Ok((Some(0), _)) => Ok(()),
        // A file that the configuration names is in the image, and not on this computer.
        Ok((Some(1), why)) if !why.contains("cannot read") => Err(Failure::wrong(why, "mend `config`; see docs/configuration.md")),
        _ => {
            eprintln!("warning: the image's node could not check its configuration on this computer");
            Ok(())
        }
    }
}

/// The scripts find a machine by its name and place. One that they no longer find would keep running with its share.
fn require_machines_kept(folder: &OutputFolder<'_>, next: &Identity) -> Result<(), Failure> {
    let before = serde_json::from_value::<Identity>(folder.identity()).map(|identity| identity.nodes).unwrap_or_default();
    let mut made = before.iter().filter(|node| folder.path.join("machines").join(&node.name).exists());
    match made.find(|node| !next.nodes.iter().any(|same| (&same.name, &same.place) == (&node.name, &node.place))) {
        Some(node) => Err(Failure::wrong(
            format!("the machine {} exists as {}, and the new scripts would not find it", node.name, line(&node.place)),
            format!("keep its lines, or let its seat leave and run `sh {} {}`", folder.path.join("down.sh").display(), node.name),
        )),
        None => Ok(()),
    }
}
