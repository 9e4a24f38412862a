//! `dstack policy propose`: proposal of an app policy.

use std::path::{Path, PathBuf};

use clap::Args;
use dstack_deploy::IDENTITY_FILE;
use dstack_policy::Facts;
use dstack_protocol::Wire as _;
use dstack_protocol::governance::{ActionKind, Object};
use dstack_protocol::policy::AppPolicy;
use dstack_protocol::printable::line;
use serde_json::Value;

use super::draft::{Draft, unlisted};
use super::entry::{self, ActionArguments};
use super::registry::Standing;
use crate::cluster::ClusterFolder;
use crate::evidence::os_image;
use crate::failure::{CommandResult, Failure};
use crate::files;
use crate::nodes::{COMMAND_TIMEOUT, block_on};

pub(crate) const HELP: &str = r#"Prints the policy, then action=ID and state=applied, pending (approvals or timelock missing) or signed.

Example:
  dstack policy propose --genesis cluster --app-id $APP --name web --platform tdx --compose-hash $HASH \
    --os-evidence guest.evidence --class disk,env,k256,custom --path prefix:/ --key alice.key

--os-evidence takes the OS image from a guest that you trust: boot one on a machine of your own, with the image and the size of machine
that the app will have (processors and memory change the registers: give one piece of evidence for each size). In it run
`dstack-util attest --output guest.evidence`, or ask its agent:
  curl --unix-socket /run/dstack/dstack.sock -H 'Content-Type: application/json' -d '{"report_data":"00"}' http://agent/Attest |
    jq -r .attestation > guest.evidence
The evidence is verified with the cluster's roots and collateral and the policy's TCB rules. The guest may run any app.
On Google Cloud, its RTMR1 and RTMR2 must be those in the identity.json that `dstack build` wrote beside --file.

--boot-only: a guest that runs `dstack-util setup` gets its disk and env keys during boot and stores them in a
file, so a later request for them is not legitimate. If agents request keys from the cluster themselves
(`kms_urls`), pass --boot-only none.

--gpus N belongs with `dstack app measure --gpus N`. A guest measures the result of its GPU attestation only
after it has its boot keys (disk, env, k256), so those are protected by the GPU policy alone.

A proposal replaces the whole policy. To change one, edit what `dstack policy show APP --toml` prints.
The same as a file (--file policy.toml):
  app_id = "<20 bytes>"
  name = "web"
  platforms = ["tdx"]
  compose_hashes = ["<32 bytes>"]
  os_images = ["<32 bytes>"]         # or --os-evidence beside --file; `any_os_image = true` with ask_authority
  classes = ["disk", "env", "k256", "custom"]
  paths = ["prefix:/"]              # of class custom
  # tcb = ["UpToDate"]  tcb_grace = "30d"  min_evaluation = 17  refuse_advisories = ["INTEL-SA-00828"]  accept_vlek = false
  # min_firmware_svn = 0  accept_unmeasured_arguments = false     # on Google Cloud
  # rate = 100  burst = 3000  session_s = 3600  allow_legacy = false
  # boot_only = ["disk", "env"]     # [] where agents ask the cluster themselves
  # gpus = 1  gpu_policy_hashes = ["<32 bytes>"]
  # ask_authority = true            # each node also consults its webhook authority; compose_hashes may then be empty

To delegate all unregistered apps to the authority (`auth-simple`, `auth-eth`) under one policy:
  dstack policy propose --genesis cluster --delegation --ask-authority --name by-authority --platform tdx \
    --any-os-image --class disk,env,k256,p256 --allow-legacy --key alice.key
In a file: delegation = true in place of app_id. Undone at once by `dstack policy revoke --delegation`."#;

#[derive(Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    action: ActionArguments,
    /// TOML file with the whole policy.
    #[arg(long, conflicts_with_all = ["app_id", "delegation", "ask_authority", "name", "platforms", "compose_hashes", "any_os_image", "os_images", "tcb", "tcb_grace", "min_evaluation", "refuse_advisories", "accept_vlek", "min_firmware_svn", "accept_unmeasured_arguments", "classes", "paths", "rate", "burst", "session_s", "allow_legacy", "boot_only", "gpus", "gpu_policy_hashes"])]
    file: Option<PathBuf>,
    /// App id, hex.
    #[arg(long, required_unless_present_any = ["file", "delegation"])]
    app_id: Option<String>,
    /// Set the policy of all unregistered apps that the authority allows, instead of one app's.
    #[arg(long, conflicts_with = "app_id", requires = "ask_authority")]
    delegation: bool,
    /// Have each node consult its webhook authority in addition to the policy's rules.
    #[arg(long)]
    ask_authority: bool,
    /// Display name.
    #[arg(long, required_unless_present = "file")]
    name: Option<String>,
    /// Platforms that may run the app.
    #[arg(long = "platform", value_delimiter = ',', required_unless_present = "file")]
    platforms: Vec<String>,
    /// Allowed compose hashes; on Nitro, image hashes. May be omitted with --ask-authority, which then decides.
    #[arg(long = "compose-hash", num_args = 1.., value_delimiter = ',', required_unless_present_any = ["file", "ask_authority"])]
    compose_hashes: Vec<String>,
    /// Allow any OS image that the authority allows. Nitro Enclaves need no OS image option, since the compose hash covers the image.
    #[arg(long, conflicts_with_all = ["os_images", "os_evidence"])]
    any_os_image: bool,
    /// Allowed OS images, each the SHA-256 of the boot registers.
    #[arg(long = "os-image", num_args = 1.., value_delimiter = ',')]
    os_images: Vec<String>,
    /// Allow the OS image of a guest that you trust, given its evidence as a file, hex or base64; may be repeated.
    #[arg(long)]
    os_evidence: Vec<String>,
    /// Allowed TCB statuses [default: UpToDate only]
    #[arg(long, value_delimiter = ',')]
    tcb: Vec<String>,
    /// How long a platform may be out of date after a TCB recovery, such as 30d [default: no grace period]
    #[arg(long)]
    tcb_grace: Option<String>,
    /// Minimum TCB evaluation number of the collateral.
    #[arg(long, default_value_t = 0)]
    min_evaluation: u32,
    /// Refuse platforms affected by these advisories, such as INTEL-SA-00828.
    #[arg(long = "refuse-advisory", num_args = 1.., value_delimiter = ',')]
    refuse_advisories: Vec<String>,
    /// Accept SEV-SNP reports signed by a VLEK.
    #[arg(long)]
    accept_vlek: bool,
    /// On Google Cloud, the minimum security version that Google has signed for the firmware.
    #[arg(long, default_value_t = 0)]
    min_firmware_svn: u32,
    /// On Google Cloud, accept an OS whose stub leaves RTMR2 at zero. A guest's host can then get the app's keys.
    #[arg(long)]
    accept_unmeasured_arguments: bool,
    /// Key classes: disk, env, k256, custom, p256.
    #[arg(long = "class", value_delimiter = ',', required_unless_present = "file")]
    classes: Vec<String>,
    /// Allowed paths of class custom, exact:PATH or prefix:PATH; may be repeated.
    #[arg(long = "path")]
    paths: Vec<String>,
    /// Rate limit at each node, releases per second.
    #[arg(long)]
    rate: Option<u32>,
    /// Largest burst of releases [default: 30 seconds of the rate]
    #[arg(long)]
    burst: Option<u32>,
    /// Maximum session length in seconds, at most 3600.
    #[arg(long)]
    session_s: Option<u64>,
    /// Allow legacy mode, in which the answering node learns the app's keys.
    #[arg(long)]
    allow_legacy: bool,
    /// Key classes released only during boot, or `none` [default: disk and env, if the policy allows them]
    #[arg(long, value_delimiter = ',')]
    boot_only: Option<Vec<String>>,
    /// Least number of confidential GPUs that the guest's boot must have attested.
    #[arg(long, default_value_t = 0)]
    gpus: u8,
    /// Allowed GPU policies, as `dstack app measure` prints them [default with --gpus: that of `app measure --gpus`]
    #[arg(long = "gpu-policy-hash", num_args = 1.., value_delimiter = ',')]
    gpu_policy_hashes: Vec<String>,
}

const FILE_BYTES_MAX: usize = 256 * 1024;

pub(crate) fn run(arguments: &Arguments) -> CommandResult {
    let draft = match &arguments.file {
        Some(path) => Draft::parse(&files::read_text(path, FILE_BYTES_MAX)?)?,
        None => arguments.draft(),
    };
    let nodes = arguments.action.connect()?;
    let (object, mut policy) = match arguments.os_evidence.as_slice() {
        [] => draft.policy()?,
        evidence => with_images_of(&draft, evidence, &nodes.folder, arguments.file.as_deref())?,
    };
    if !policy.vouches_for_os() {
        return Err(unlisted(&policy.platforms));
    }
    // The policy.toml of a new build knows nothing of past rotations, and must not undo them. Only a minimum of 0 drops a name.
    if !nodes.is_offline {
        let in_force = block_on(Standing::of(&nodes, &object, COMMAND_TIMEOUT))?.policy.map(|policy| policy.min_file_versions);
        in_force.into_iter().flatten().for_each(|(name, min)| _ = policy.min_file_versions.entry(name).or_insert(min));
    }
    policy.min_file_versions.retain(|_, min| *min > 0);
    let kind = if object == Object::Delegation { ActionKind::SetDelegation } else { ActionKind::SetAppPolicy };
    entry::propose(&nodes, &arguments.action, kind, object, policy.encode())
}

/// Builds the policy and adds the OS images proven by `evidence` to those of the draft, which was read from `file`.
fn with_images_of(draft: &Draft, evidence: &[String], folder: &ClusterFolder, file: Option<&Path>) -> Result<(Object, AppPolicy), Failure> {
    // The policy is built first, because its TCB rules are needed to verify the evidence.
    let (object, mut policy) = Draft { any_os_image: draft.os_images.is_empty(), ..draft.clone() }.policy()?;
    let tcb = dstack_policy::tcb_policy(&policy);
    for text in evidence {
        let (platform, os_image, facts) = os_image(text, folder, &tcb)?;
        if !policy.platforms.contains(&platform) {
            let allowed: Vec<&str> = policy.platforms.iter().map(|platform| platform.name()).collect();
            let what = format!("{text} is evidence of {}, the policy allows {}", platform.name(), allowed.join(", "));
            return Err(Failure::usage(what, "give evidence of a guest on a platform of the policy, or add its platform"));
        }
        if let Some(facts) = facts {
            require_built_os(text, &facts, file)?;
            facts.check_gcp_boot(policy.tcb.gcp).map_err(|refusal| {
                let what = format!("{text}: expected {}, got {}", refusal.expected, refusal.got);
                Failure::wrong(what, "this policy would refuse that guest; docs/boot-guests.md says what a safe one needs")
            })?;
        }
        policy.os_images.push(os_image);
    }
    policy.os_images.sort_unstable();
    policy.os_images.dedup();
    policy.any_os_image = false;
    let checked = AppPolicy::decode(&policy.encode());
    checked.map(|policy| (object, policy)).map_err(|error| Failure::usage(format!("policy: {error}"), "list fewer images"))
}

/// Requires that a guest on Google Cloud has booted the OS which the build beside `policy_file` measured. Otherwise the host of that one
/// boot would choose the policy's OS.
fn require_built_os(evidence: &str, facts: &Facts, policy_file: Option<&Path>) -> Result<(), Failure> {
    let Some([_, rtmr1, rtmr2]) = facts.gcp_rtmrs() else { return Ok(()) };
    let Some(path) = policy_file.map(|file| file.with_file_name(IDENTITY_FILE)).filter(|path| path.exists()) else {
        eprintln!("warning: there is no {IDENTITY_FILE} beside --file, so nothing confirms which OS the host of this evidence has booted");
        return Ok(());
    };
    let identity: Value = serde_json::from_str(&files::read_text(&path, FILE_BYTES_MAX)?).unwrap_or_default();
    for (name, got) in [("rtmr1", hex::encode(rtmr1)), ("rtmr2", hex::encode(rtmr2))] {
        let expected = identity.pointer(&format!("/gcp/{name}")).and_then(Value::as_str).unwrap_or("none");
        if expected != got {
            let what = format!("{evidence} is of another boot than {}: expected {name} {}, got {got}", path.display(), line(expected));
            return Err(Failure::wrong(what, "give the evidence of a machine that this build's up.sh has made"));
        }
    }
    Ok(())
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
            min_firmware_svn: self.min_firmware_svn,
            accept_unmeasured_arguments: self.accept_unmeasured_arguments,
            classes: self.classes.clone(),
            paths: self.paths.clone(),
            rate: self.rate,
            burst: self.burst,
            session_s: self.session_s,
            allow_legacy: self.allow_legacy,
            boot_only: self.boot_only.clone(),
            gpus: self.gpus,
            gpu_policy_hashes: self.gpu_policy_hashes.clone(),
            min_file_versions: Default::default(),
        }
    }
}
