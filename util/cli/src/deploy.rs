//! `dstack deploy`: from `nodes.toml` to the images and scripts of a cluster's machines.
//!
//! Never: calls a cloud, or touches what `up.sh` and `dstack cluster form` have added to the folder.
//! Source: ADR 0068.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use clap::Args;
use dstack_deploy::IDENTITY_FILE;
use dstack_deploy::nodes::{self, Cloud, Deployment, Parts};
use dstack_protocol::printable::line;

use crate::app::document::FILE_BYTES_MAX;
use crate::cluster::folder::ROOT_BYTES_MAX;
use crate::cluster::form;
use crate::failure::{CommandResult, Failure};
use crate::files;
use crate::output_folder::OutputFolder;

pub(crate) const HELP: &str = r#"Writes a disk image for each cloud, the measurements that its nodes will prove, and up.sh, down.sh, upgrade.sh and
main.tf.json. The same inputs give the same bytes, so other operators repeat the command with --check.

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
    parts: PathBuf,
    /// Output folder: new, empty, or that of an earlier run, whose machines and cluster stay.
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
    let deployment = Deployment::parse(&files::read_text(&arguments.file, FILE_BYTES_MAX)?, arguments.to)?;
    let beside = arguments.file.parent().unwrap_or(Path::new("."));
    let roots = deployment.software_roots.iter().map(|path| files::read(&beside.join(path), ROOT_BYTES_MAX));
    let built = nodes::build(&deployment, &Parts::read(&arguments.parts)?, &roots.collect::<Result<Vec<_>, _>>()?)?;
    form::check_plan(&built.identity).map_err(|failure| {
        Failure::wrong(failure.what().replacen("plan", "nodes.toml", 1), "`dstack deploy --help` shows the form of the file")
    })?;
    built.warnings.iter().for_each(|warning| eprintln!("warning: {}", line(warning)));
    let names = built.identity.nodes.iter().map(|node| format!("platform={} measurement={}\n", node.cloud.platform(), node.measurement));
    let names = String::from_iter(BTreeSet::from_iter(names));
    if arguments.check.is_some() {
        let compared = folder.compare(&built.files, |path| form::STATE.contains(&path), &["operators", "nodes", "inputs"]);
        return compared.map(|()| format!("{names}state=equal\n")).map_err(|failure| failure.with_stdout(names));
    }
    folder.require_own()?;
    folder.write(&built.files)?;
    eprintln!("next: sh {}", folder.path.join("up.sh").display());
    Ok(format!("{names}state=built\n"))
}
