//! `dstack policy propose`. Owns: the flags of a policy.

use std::path::PathBuf;

use clap::Args;
use dstack_protocol::Wire as _;
use dstack_protocol::governance::{ActionKind, Object};
use dstack_protocol::policy::AppPolicy;

use super::draft::{Draft, unlisted};
use super::entry::{self, Signing};
use crate::cluster::ClusterFolder;
use crate::evidence::os_image;
use crate::failure::{CommandResult, Failure};
use crate::files;
use crate::nodes::{NodeArguments, Nodes};

pub(crate) const HELP: &str = r#"Prints the policy in words, then action=ID and state=applied, pending (approvals or timelock missing) or signed.

Example:
  dstack policy propose --genesis cluster --app-id $APP --name web --platform tdx --compose-hash $HASH \
    --os-evidence guest.evidence --class disk,env,k256,custom --path prefix:/ --key alice.key

--os-evidence takes the OS image from a guest that you trust: boot one on a machine of your own, with the image and the size of machine
that the app will have (processors and memory change the registers: give one piece of evidence for each size). In it run
`dstack-util attest --output guest.evidence`, or ask its agent:
  curl --unix-socket /run/dstack/dstack.sock -H 'Content-Type: application/json' -d '{"report_data":"00"}' http://agent/Attest |
    jq -r .attestation > guest.evidence
It is verified under the cluster's roots and collateral, by the policy's own rules on the TCB. Which app that guest runs does not matter.

--boot-only: guests of `dstack-util setup` get disk and env keys while they boot, which leaves a keys file; the same request of a
running guest comes from somebody else. Where agents ask the cluster themselves (`kms_urls`), say --boot-only none.

The same as a file (--file policy.toml):
  app_id = "<20 bytes>"
  name = "web"
  platforms = ["tdx"]
  compose_hashes = ["<32 bytes>"]
  os_images = ["<32 bytes>"]         # or --os-evidence beside --file; `any_os_image = true` with ask_authority
  classes = ["disk", "env", "k256", "custom"]
  paths = ["prefix:/"]              # of class custom
  # tcb = ["UpToDate"]  tcb_grace = "30d"  min_evaluation = 17  refuse_advisories = ["INTEL-SA-00828"]  accept_vlek = false
  # rate = 100  burst = 3000  session_s = 3600  allow_legacy = false
  # boot_only = ["disk", "env"]     # [] where agents ask the cluster themselves
  # ask_authority = true            # beside all this each node asks its own webhook authority; compose_hashes may be empty then

Leave apps to the authority (`auth-simple`, `auth-eth`) instead of registering each: one policy for every app that is not registered.
  dstack policy propose --genesis cluster --delegation --ask-authority --name by-authority --platform tdx \
    --any-os-image --class disk,env,k256,p256 --allow-legacy --key alice.key
In a file: delegation = true in place of app_id. Undone at once by `dstack policy revoke --delegation`."#;

#[derive(Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    nodes: NodeArguments,
    #[command(flatten)]
    signing: Signing,
    /// The whole policy as TOML.
    #[arg(long, conflicts_with_all = ["app_id", "delegation", "ask_authority", "name", "platforms", "compose_hashes", "any_os_image", "os_images", "tcb", "tcb_grace", "min_evaluation", "refuse_advisories", "accept_vlek", "classes", "paths", "rate", "burst", "session_s", "allow_legacy", "boot_only"])]
    file: Option<PathBuf>,
    /// App id, hex.
    #[arg(long, required_unless_present_any = ["file", "delegation"])]
    app_id: Option<String>,
    /// Instead of an app: the policy of every app that is not registered and that the authority allows.
    #[arg(long, conflicts_with = "app_id", requires = "ask_authority")]
    delegation: bool,
    /// Beside the policy's own rules each node asks its webhook authority.
    #[arg(long)]
    ask_authority: bool,
    /// Name for people.
    #[arg(long, required_unless_present = "file")]
    name: Option<String>,
    /// Platforms that may run the app.
    #[arg(long = "platform", value_delimiter = ',', required_unless_present = "file")]
    platforms: Vec<String>,
    /// Compose hashes that may run; on Nitro the image hash. With --ask-authority without it any that the authority allows.
    #[arg(long = "compose-hash", num_args = 1.., value_delimiter = ',', required_unless_present_any = ["file", "ask_authority"])]
    compose_hashes: Vec<String>,
    /// Any OS image that the authority allows may run it. For Nitro Enclaves neither this nor an image is needed: the compose hash is of it.
    #[arg(long, conflicts_with_all = ["os_images", "os_evidence"])]
    any_os_image: bool,
    /// OS images that may run it: SHA-256 of the boot registers.
    #[arg(long = "os-image", num_args = 1.., value_delimiter = ',')]
    os_images: Vec<String>,
    /// The OS image of a guest that you trust may run it: its evidence as a file, hex or base64; repeat it.
    #[arg(long)]
    os_evidence: Vec<String>,
    /// TCB statuses allowed; without it UpToDate only.
    #[arg(long, value_delimiter = ',')]
    tcb: Vec<String>,
    /// How long a platform may be out of date after a TCB recovery, like 30d; without it not at all.
    #[arg(long)]
    tcb_grace: Option<String>,
    /// Least TCB evaluation number of the collateral.
    #[arg(long, default_value_t = 0)]
    min_evaluation: u32,
    /// Advisories that may not apply to the platform, like INTEL-SA-00828.
    #[arg(long = "refuse-advisory", num_args = 1.., value_delimiter = ',')]
    refuse_advisories: Vec<String>,
    /// Accept SEV-SNP reports signed by a VLEK.
    #[arg(long)]
    accept_vlek: bool,
    /// Key classes: disk, env, k256, custom, p256.
    #[arg(long = "class", value_delimiter = ',', required_unless_present = "file")]
    classes: Vec<String>,
    /// Paths of class custom: exact:PATH or prefix:PATH; repeat it.
    #[arg(long = "path")]
    paths: Vec<String>,
    /// Releases a second, at each node.
    #[arg(long)]
    rate: Option<u32>,
    /// Releases at once; without it 30 s of the rate.
    #[arg(long)]
    burst: Option<u32>,
    /// Longest session, seconds, at most 3600.
    #[arg(long)]
    session_s: Option<u64>,
    /// Allow mode L.
    #[arg(long)]
    allow_legacy: bool,
    /// Key classes that only booting guests get, or `none`; without it disk and env, where the policy allows them.
    #[arg(long, value_delimiter = ',')]
    boot_only: Option<Vec<String>>,
}

/// Largest policy file read.
const FILE_BYTES_MAX: usize = 256 * 1024;

pub(crate) fn run(arguments: &Arguments) -> CommandResult {
    let draft = match &arguments.file {
        Some(path) => Draft::parse(&files::read_text(path, FILE_BYTES_MAX)?)?,
        None => arguments.draft(),
    };
    let nodes = Nodes::new(&arguments.nodes)?;
    let (object, policy) = match arguments.os_evidence.as_slice() {
        [] => draft.policy()?,
        evidence => with_images_of(&draft, evidence, &nodes.folder)?,
    };
    if !policy.vouches_for_os() {
        return Err(unlisted(&policy.platforms));
    }
    let kind = if object == Object::Delegation { ActionKind::SetDelegation } else { ActionKind::SetAppPolicy };
    entry::propose(&nodes, &arguments.signing, kind, object, policy.encode())
}

/// The policy with the OS images of guests that the operator trusts, beside those that the draft lists.
fn with_images_of(draft: &Draft, evidence: &[String], folder: &ClusterFolder) -> Result<(Object, AppPolicy), Failure> {
    // Without a list at first, for what the evidence is judged by: the policy's own rules on the TCB.
    let (object, mut policy) = Draft { any_os_image: draft.os_images.is_empty(), ..draft.clone() }.policy()?;
    let tcb = dstack_policy::tcb_policy(&policy);
    for text in evidence {
        let (platform, os_image) = os_image(text, folder, &tcb)?;
        if !policy.platforms.contains(&platform) {
            let allowed: Vec<&str> = policy.platforms.iter().map(|platform| platform.name()).collect();
            let what = format!("{text} is evidence of {}, the policy allows {}", platform.name(), allowed.join(", "));
            return Err(Failure::usage(what, "give evidence of a guest on a platform of the policy, or add its platform"));
        }
        policy.os_images.push(os_image);
    }
    policy.os_images.sort_unstable();
    policy.os_images.dedup();
    policy.any_os_image = false;
    let checked = AppPolicy::decode(&policy.encode());
    checked.map(|policy| (object, policy)).map_err(|error| Failure::usage(format!("policy: {error}"), "list fewer images"))
}

impl Arguments {
    fn draft(&self) -> Draft {
        Draft {
            app_id: self.app_id.clone().unwrap_or_default(),
            delegation: self.delegation,
            ask_authority: self.ask_authority,
            name: self.name.clone().unwrap_or_default(),
            platforms: self.platforms.clone(),
            compose_hashes: self.compose_hashes.clone(),
            any_os_image: self.any_os_image,
            os_images: self.os_images.clone(),
            tcb: self.tcb.clone(),
            tcb_grace: self.tcb_grace.clone(),
            min_evaluation: self.min_evaluation,
            refuse_advisories: self.refuse_advisories.clone(),
            accept_vlek: self.accept_vlek,
            classes: self.classes.clone(),
            paths: self.paths.clone(),
            rate: self.rate,
            burst: self.burst,
            session_s: self.session_s,
            allow_legacy: self.allow_legacy,
            boot_only: self.boot_only.clone(),
        }
    }
}
