//! `dstack build`: from a compose file to the artefacts of each cloud, and the check that repeats a build.
//!
//! Source: ADR 0067.

pub(crate) mod secrets;

use std::path::{Path, PathBuf};

use clap::{Args, ValueEnum};
use dstack_deploy::gcp::{Firmware, GuestOs, Placement};
use dstack_deploy::nitro::{Kernel, Programs, Size};
use dstack_deploy::secrets::{Project, Sealing};
use dstack_deploy::{App, Dist, IDENTITY_FILE, Inputs, Settings};
use dstack_env::sealed::SealedEnv;
use dstack_env::secrets::MANIFEST_MEMBER;
use dstack_protocol::codec::sha256;
use dstack_protocol::printable::line;
use dstack_protocol::{AppId, Wire as _};
use serde_json::Value;

use crate::app::document::{self, FILE_BYTES_MAX, Options};
use crate::app::lock::Images;
use crate::cluster::ClusterFolder;
use crate::context::GenesisArgument;
use crate::failure::{CommandResult, Failure};
use crate::operator::OperatorKey;
use crate::output_folder::{OutputFolder, identity_of};
use crate::secret::EncryptionPin;
use crate::waiting::Waiting;
use crate::{args, env_file, files};

pub(crate) const HELP: &str = "Images must be named by digest; `dstack app lock` writes them. No container engine is needed, and the same
inputs give the same bytes. The output folder gets identity.json, policy.toml for `dstack policy propose --file`,
and for each target a folder with up.sh and down.sh. For a later version of an app, give the --app-id of the first.

With --key, the files under `secrets` and `env_file`, and the variables of .env, are sealed for the app (docs/secrets.md).

Before approving a build, repeat its command with your own copies of the inputs, and --check instead of --out. Of the
secrets you need only --signer, and files of variables with the same names and any values.

Example: dstack build docker-compose.yml --pin pin.json --target nitro --kernel /usr/share/nitro_enclaves/blobs \\
             --programs static --out dist";

/// Names the kit of `cargo xtask kit`, which has a kernel and programs for `dstack run`.
pub(crate) const KIT_VARIABLE: &str = "DSTACK_ENCLAVE_KIT";
const OWN: &[&str] = &[IDENTITY_FILE, "app-compose.json", "policy.toml", "main.tf.json", "cluster", "nitro", "gcp"];

#[derive(Args)]
pub(crate) struct Arguments {
    /// docker-compose YAML file.
    #[arg(requires = "pin")]
    file: PathBuf,
    /// Write nothing, and compare the result with this output folder of somebody else's build.
    #[arg(long, value_name = "DIR", conflicts_with = "out")]
    check: Option<PathBuf>,
    /// Clouds to build for; repeat or separate by commas.
    #[arg(long = "target", value_name = "TARGET", value_enum, value_delimiter = ',', required = true)]
    targets: Vec<Target>,
    /// Output folder: new, empty, or that of an earlier build.
    #[arg(long, value_name = "DIR", default_value = "dist")]
    out: PathBuf,
    /// App id, hex [default: from the compose hash, as for a new app]
    #[arg(long, value_parser = args::app_id)]
    app_id: Option<AppId>,
    #[command(flatten)]
    genesis: GenesisArgument,
    /// Address of a node as an enclave's parent reaches it, host:port; may be repeated [default: the addresses in the roster]
    #[arg(long = "node", value_name = "ADDRESS", value_parser = args::address)]
    addresses: Vec<String>,
    /// Address of a node's dstack listener; may be repeated. Google Cloud needs them, and an enclave only for certificates.
    #[arg(long = "dstack-node", value_name = "ADDRESS", value_parser = args::address)]
    dstack_nodes: Vec<String>,
    /// Your key file, from `dstack operator keygen`. It signs the project's secrets, and guests accept them from no other key.
    #[arg(long, value_name = "FILE", help_heading = "Secrets")]
    key: Option<PathBuf>,
    /// Public key of somebody else who will seal and sign them.
    #[arg(long, value_name = "HEX", value_parser = args::hash, conflicts_with = "key", help_heading = "Secrets")]
    signer: Option<[u8; 32]>,
    /// Pin of the generation to seal them for [default: --pin]
    #[arg(long, value_name = "FILE", help_heading = "Secrets")]
    secrets_pin: Option<PathBuf>,
    /// On Google Cloud, let Docker store sealed variables on the data disk. One node and the host together can then read them.
    #[arg(long, help_heading = "Secrets")]
    allow_variables_on_disk: bool,
    #[command(flatten)]
    images: Images,
    /// Folder with the enclave's kernel and its modules.
    #[arg(long, value_name = "DIR", env = KIT_VARIABLE, hide_env_values = true, help_heading = "AWS Nitro")]
    kernel: Option<PathBuf>,
    /// Folder with dstack-init, dstack-agent and dstack-util, linked statically. Secrets need the last on Google Cloud too.
    #[arg(long, value_name = "DIR", env = KIT_VARIABLE, hide_env_values = true, help_heading = "AWS Nitro")]
    programs: Option<PathBuf>,
    /// Processors of the enclave; an even number on instances with hyper-threading.
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u16).range(1..), help_heading = "AWS Nitro")]
    cpus: u16,
    /// Memory for the services, beyond what the image needs.
    #[arg(long, default_value_t = 256, help_heading = "AWS Nitro")]
    memory_mib: u32,
    /// dstack's guest OS, dstack-cloud-VERSION-uki.tar.gz.
    #[arg(long, value_name = "FILE", help_heading = "Google Cloud")]
    os: Option<PathBuf>,
    /// Google's published firmware. The policy then also pins the ACPI tables of the machine type.
    #[arg(long, value_name = "FILE", help_heading = "Google Cloud")]
    firmware: Option<PathBuf>,
    /// Table of the digests that each machine type has in RTMR0 [default: a built-in one for c3-standard-4]
    #[arg(long, value_name = "FILE", requires = "firmware", help_heading = "Google Cloud")]
    machine_digests: Option<PathBuf>,
    /// Id of the project.
    #[arg(long, help_heading = "Google Cloud")]
    project: Option<String>,
    /// Zone of the machine.
    #[arg(long, default_value = "us-central1-a", help_heading = "Google Cloud")]
    zone: String,
    /// Machine type with Intel TDX.
    #[arg(long, default_value = "c3-standard-4", help_heading = "Google Cloud")]
    machine_type: String,
    /// Size of the encrypted data disk.
    #[arg(long, default_value_t = 20, help_heading = "Google Cloud")]
    data_gb: u32,
    /// Allow the OS by its image id even with an old stub or without an AML sandbox. Anybody with a TDX host can then get the app's keys.
    #[arg(long, help_heading = "Google Cloud")]
    dangerous_allow_image_id: bool,
    /// File that `dstack env seal` wrote. It changes no identity.
    #[arg(long, value_name = "FILE", help_heading = "Google Cloud")]
    sealed_env: Option<PathBuf>,
    #[command(flatten, next_help_heading = "app-compose.json")]
    document: Options,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Target {
    /// An enclave image for AWS Nitro.
    Nitro,
    /// A confidential VM on Google Cloud.
    Gcp,
}

pub(crate) fn run(arguments: &Arguments) -> CommandResult {
    let cluster = arguments.genesis.folder()?;
    let folder = OutputFolder { path: arguments.check.as_ref().unwrap_or(&arguments.out), own: OWN, mark: "settings" };
    if arguments.check.is_some() {
        let dist = build(arguments, &cluster)?;
        // The cluster's files change over time, and the agent verifies them.
        let is_ours = |path: &str| dist.files.iter().any(|file| file.path == path);
        let has_secrets = identity_of(&dist.files).pointer("/inputs/dstack-util").is_some();
        let may_vary = |path: &str| (is_ours(path) && path.starts_with("cluster/")) || (has_secrets && secrets::has_ciphertext(path));
        let compared = folder.compare(&dist.files, may_vary, &["name", "compose_hash", "settings", "inputs"]);
        return compared.map(|()| format!("{}state=equal\n", identities(&dist))).map_err(|failure| failure.with_stdout(identities(&dist)));
    }
    folder.require_own()?;
    let dist = build(arguments, &cluster)?;
    let [earlier, new] = [folder.identity(), identity_of(&dist.files)].map(|mut identity| identity.get_mut("app_id").map(Value::take));
    if let Some(earlier) = earlier.filter(|earlier| arguments.app_id.is_none() && Some(earlier) != new.as_ref()) {
        let what = format!("{} has the app {earlier}, and this build would be a new app with other keys", arguments.out.display());
        return Err(Failure::usage(what, "give that id as --app-id for a later version, or another --out for a new app"));
    }
    secrets::require_none_lost(&arguments.out, |path| dist.files.iter().any(|file| file.path == path))?;
    folder.write(&dist.files)?;
    Ok(format!("{}policy={}\nstate=built\n", identities(&dist), arguments.out.join("policy.toml").display()))
}

fn build(arguments: &Arguments, cluster: &ClusterFolder) -> Result<Dist, Failure> {
    let app_compose = document::compose(&arguments.document, &arguments.file, &files::read(&arguments.file, FILE_BYTES_MAX)?)?;
    let document: Value = serde_json::from_slice(&app_compose).unwrap_or_default();
    let text = |pointer: &str| document.pointer(pointer).and_then(Value::as_str).unwrap_or_default();
    // dstack's guest OS reads only `key_provider_id`. With the provider `none` it makes its own keys at each boot, and no node sees them.
    let is_for_gcp = arguments.targets.contains(&Target::Gcp);
    let is_pinned = text("/key_provider") == "kms" && (!is_for_gcp || !text("/key_provider_id").is_empty());
    if !(is_pinned || text("/key_provider") == "none") || text("/dstack_kms/cluster_id") != cluster.cluster_id.to_string() {
        let what = format!("the app is not pinned to cluster {}", cluster.cluster_id);
        return Err(Failure::wrong(
            what,
            "give the pin that `dstack cluster init` writes for this cluster, and no --key-provider but none",
        ));
    }
    let allowed = env_file::allowed_envs(&document)?;
    let allows_variable = &|name: &str| allowed.contains(name);

    let (key, folder) = (arguments.key.as_deref().map(OperatorKey::load).transpose()?, arguments.file.with_file_name(""));
    let project = Project {
        docker_compose: text("/docker_compose_file"),
        allows_variable,
        signer: arguments.signer.or(key.as_ref().map(OperatorKey::public_key)),
        names_in: &|path| secrets::names_in(&folder.join(path)),
    };
    let (mut app_compose, mut sealing) = (app_compose, None);
    if let Some(manifest) = project.manifest()? {
        let missing = || Failure::usage("an app with secrets needs dstack-util", "give --programs, a folder with a static build of it");
        let program = Programs::read_one(arguments.programs.as_deref().ok_or_else(missing)?, "dstack-util")?;
        let may_store = !is_pinned || arguments.allow_variables_on_disk;
        let script = is_for_gcp.then(|| dstack_deploy::gcp::pre_launch_script(&project, &manifest, &program, may_store)).transpose()?;
        let members = script.map(|script| ("pre_launch_script", script.into())).into_iter();
        app_compose = document::with_members(document.clone(), members.chain([(MANIFEST_MEMBER, serde_json::json!(manifest))]));
        sealing = Some(Sealing { manifest, program, ..Sealing::default() });
    }
    let app_id = arguments.app_id.unwrap_or_else(|| AppId(*sha256(&[&app_compose]).first_chunk().expect("a hash has 32 bytes")));
    let settings = settings(arguments, cluster, app_id)?;
    // The files are sealed for the app id, which depends on their list but not on them.
    if let Some(sealing) = sealing.as_mut().filter(|sealing| arguments.check.is_none() && !sealing.manifest.is_empty()) {
        let pin = EncryptionPin::load(arguments.secrets_pin.as_ref().or(arguments.document.pin.as_ref()).expect("clap requires --pin"))?;
        if pin.cluster_id != cluster.cluster_id {
            return Err(Failure::wrong(format!("--secrets-pin is of cluster {}", pin.cluster_id), "give a pin of the app's cluster"));
        }
        sealing.files =
            secrets::Sealer { project: &folder, out: &arguments.out, pin, key: key.as_ref(), app_id }.files(&sealing.manifest)?;
    }

    let mut waiting = Waiting::new();
    let enclave = match (&arguments.kernel, &arguments.programs) {
        (Some(kernel), Some(programs)) if settings.nitro.is_some() => Some((Kernel::read(kernel)?, Programs::read(programs)?)),
        _ => None,
    };
    let package = arguments.os.as_deref().filter(|_| settings.gcp.is_some());
    let inputs = Inputs {
        images: &arguments.images.source()?,
        enclave,
        sealing,
        sealed_env: arguments.sealed_env.as_deref().map(sealed_env).transpose()?,
        os: package.inspect(|path| waiting.on(format!("the measurement of {}", path.display()))).map(GuestOs::read).transpose()?,
        firmware: arguments.firmware.as_deref().map(|file| Firmware::read(file, arguments.machine_digests.as_deref())).transpose()?,
        software_roots: cluster.roots.iter().filter(|root| root.is_software()).map(|root| root.der().to_vec()).collect(),
        cluster_files: [cluster.collateral.bytes().to_vec(), cluster.genesis.encode(), cluster.directory.proof().encode()],
    };
    let app = App { app_compose: &app_compose, name: text("/name"), docker_compose: text("/docker_compose_file"), allows_variable };
    let dist = dstack_deploy::build(&app, &settings, &inputs, &mut |what| waiting.on(what))?;
    drop(waiting);
    dist.warnings.iter().for_each(|warning| eprintln!("warning: {}", line(warning)));
    if dist.gcp.is_some() && !allowed.is_empty() && inputs.sealed_env.is_none() {
        eprintln!("warning: the app has variables: once its policy is applied, run `dstack env seal` and build again with --sealed-env");
    }
    Ok(dist)
}

fn settings(arguments: &Arguments, cluster: &ClusterFolder, app_id: AppId) -> Result<Settings, Failure> {
    let placement = || -> Result<Placement, Failure> {
        let project = arguments.project.clone().ok_or_else(|| Failure::usage("target gcp: no project is named", "give --project"))?;
        Ok(Placement { project, zone: arguments.zone.clone(), machine_type: arguments.machine_type.clone(), data_gb: arguments.data_gb })
    };
    let of_roster = || cluster.directory.grants().iter().map(|grant| grant.address.to_ascii_lowercase()).collect();
    Ok(Settings {
        app_id: app_id.to_string(),
        nodes: if arguments.addresses.is_empty() { of_roster() } else { arguments.addresses.clone() },
        dstack_nodes: arguments.dstack_nodes.clone(),
        nitro: arguments.targets.contains(&Target::Nitro).then_some(Size { cpus: arguments.cpus, memory_mib: arguments.memory_mib }),
        gcp: arguments.targets.contains(&Target::Gcp).then(placement).transpose()?,
        dangerous_allow_image_id: arguments.dangerous_allow_image_id,
    })
}

/// Reads a sealed environment. Any other file may have secrets in clear, so the error does not quote it.
fn sealed_env(path: &Path) -> Result<Vec<u8>, Failure> {
    let file = files::read(path, FILE_BYTES_MAX)?;
    let wrong = |_| Failure::wrong(format!("{} is no sealed environment", path.display()), "give the file that `dstack env seal` wrote");
    SealedEnv::parse(&file).map_err(wrong).map(|_| file)
}

fn identities(dist: &Dist) -> String {
    let identity = identity_of(&dist.files);
    let field = |pointer: &str| Some(format!("{}={}\n", pointer.replace('/', "_"), identity.pointer(&format!("/{pointer}"))?.as_str()?));
    ["app_id", "compose_hash", "nitro/image_hash", "gcp/image_id"].into_iter().filter_map(field).collect()
}
