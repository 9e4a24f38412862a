//! `setup`: the boot sequence, from the host's files to a guest with keys, disk and environment.
//!
//! Never: measures an event twice; requests keys twice in one boot; continues after a failed step.
//! Source: dstack/util-and-deploy.md §3; dstack/attestation.md §4 and dstack/0.6.7.md §11 for the events.
//!
//! | step | module | purpose |
//! | --- | --- | --- |
//! | 1 | [`host_shared`] | copy the host's files |
//! | 2 | [`compose`], [`requirements`], [`images`] | validate the compose file, the machine and the registry mirror |
//! | 3 | [`time`] | check and synchronize the clock |
//! | 4 | [`identity`], [`measure`] | derive and measure the identity |
//! | 5 | [`provider`] | fetch the keys |
//! | 7 | [`verify_app`] | check the ConfigId and the pinned provider |
//! | 9 | [`disk`] | unlock and mount the data disk |
//! | 11 | [`environment`], [`agent`], [`crate::gateway`] | write the environment and configuration, register with a gateway |
//!
//! A second run in one boot reuses the measurements, keys and disk of the first. It fails if the host's files changed in between, because
//! the registers cannot be reset.

pub mod agent;
pub mod compose;
pub mod disk;
pub mod environment;
pub mod error;
pub mod host_shared;
pub mod identity;
pub mod images;
pub mod measure;
pub mod provider;
pub mod requirements;
pub mod time;
pub mod verify_app;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use dstack_attest::tdx;
use dstack_attest::wire::{Attestation, TdxEvent};
use dstack_attest::{COLLATERAL_BYTES_MAX, TdxCollateral};
use dstack_client::{EvidenceOf, NodeUrl, Pin, PinError, Route, Settings, Trust};
use dstack_env::Epochs;
use dstack_protocol::codec::sha256;
use dstack_protocol::{Generation, Platform};
use dstack_ratls::Now;
use dstack_secret::{Secret, SecretBytes};

use crate::app_keys::{AppKeys, DOCUMENT_BYTES_MAX};
use crate::files;
use crate::gateway::{self, GatewayError, Refresh, Refreshed};
use crate::host_api::{self, HostUrl};
use crate::machine::{Machine, events_below};
use crate::pinned::Pinned;
use compose::{Compose, ProviderKind, Requirements};
use disk::KernelOptions;
use environment::Supplied;
use error::{Fault, InStep as _, SetupError, Step};
use host_shared::SysConfig;
use identity::{Identity, IdentityInputs, InstanceInfo, SEED_BYTES};
use images::Mirror;
use measure::Recorder;
use provider::kms::KmsRequest;
use provider::{Provided, ProviderError, local, seed};

/// Event that records whether this boot created the disk: `new` or `known`.
pub const DATA_DISK: &str = "data-disk";
/// Check values, below the work directory.
pub const KCV_FILE: &str = "kcv.json";
/// Record of whether this boot has called `UpdateSealedEnv`, below the work directory.
const WINDOW_FILE: &str = ".env-window.boot";
/// Pause after the first attempt to report the instance seed.
const SEED_PAUSE: Duration = Duration::from_millis(250);

#[derive(Debug)]
pub struct Options {
    pub work_dir: PathBuf,
    /// Folder with the host's files; without it the host's share is mounted.
    pub host_shared: Option<PathBuf>,
    /// The TEE device; detected if absent.
    pub tee: Option<String>,
    /// The app's data disk, if it has one.
    pub data_disk: Option<PathBuf>,
    pub mount_point: PathBuf,
    /// Address of a local key provider; else the host's API is asked.
    pub local_provider: Option<String>,
    /// SGX collateral that a local provider's quote is verified with.
    pub provider_collateral: Option<PathBuf>,
    /// Whether any KMS is accepted if the compose file pins none. As an argument, this is measured with the image.
    pub accept_unpinned_kms: bool,
    /// Whether any local provider is accepted, without verifying its quote.
    pub accept_unverified_provider: bool,
    /// TCTI of the TPM that key provider `tpm` uses.
    pub tpm: Option<String>,
    /// Trust settings for the evidence of KMS nodes.
    pub trust: Trust,
    pub route: Route,
    /// Timeouts of the KMS client.
    pub settings: Settings,
    /// `os-release` of the image.
    pub os_release: PathBuf,
    /// The kernel's command line.
    pub kernel_command_line: PathBuf,
    /// The file that names the kernel's clock source.
    pub clock_source: PathBuf,
    /// The container engine's configuration.
    pub engine_config: PathBuf,
    /// dstack listeners that certify this guest for a gateway, instead of the one that the keys came from.
    pub dstack_urls: Vec<NodeUrl>,
    /// Configuration of the interface to the gateway.
    pub wireguard_config: PathBuf,
    /// Key of that interface.
    pub wireguard_key: PathBuf,
}

/// Result of a successful boot.
#[derive(Debug)]
pub struct Booted {
    pub identity: Identity,
    pub provider: ProviderKind,
    /// Whether the keys are those that an earlier run of this boot wrote.
    pub resumed: bool,
    pub gateway: Refreshed,
}

/// The host's files, read once.
struct HostFiles {
    folder: PathBuf,
    compose_bytes: Vec<u8>,
    config: SysConfig,
    host: Option<HostUrl>,
}

/// Runs all steps in order.
pub fn run(options: &Options, now: &Now, runtime: &tokio::runtime::Runtime) -> Result<Booted, SetupError> {
    let shared = read_shared(options)?;
    let progress = |step: Step| notify(&shared, runtime, "boot.progress", step.name());
    // From here on failures can be reported to the host, including an invalid compose file.
    let compose = Compose::parse(&shared.compose_bytes).step(Step::Requirements);
    let outcome = compose.and_then(|compose| boot(options, now, runtime, &shared, &compose, &progress));
    if let Err(error) = &outcome {
        notify(&shared, runtime, "boot.error", &error.to_string());
    }
    outcome
}

fn notify(shared: &HostFiles, runtime: &tokio::runtime::Runtime, event: &str, payload: &str) {
    let Some(host) = &shared.host else { return };
    if let Err(error) = runtime.block_on(host.notify(event, payload)) {
        tracing::warn!(reason = %error, event, "the host was not told");
    }
}

/// Step 1.
fn read_shared(options: &Options) -> Result<HostFiles, SetupError> {
    let mounted = options.work_dir.join(".host-shared-mount");
    let source = match &options.host_shared {
        Some(folder) => folder.clone(),
        None => {
            host_shared::mount(&mounted).step(Step::HostShared)?;
            mounted.clone()
        }
    };
    let copied = host_shared::copy(&source, &options.work_dir).step(Step::HostShared);
    if options.host_shared.is_none() {
        host_shared::unmount(&mounted).step(Step::HostShared)?;
    }
    let folder = copied?;
    let read = |file: host_shared::SharedFile| files::read(&folder.join(file.name), file.limit_bytes).step(Step::HostShared);
    let compose_bytes = read(host_shared::APP_COMPOSE)?;
    let config = SysConfig::parse(&read(host_shared::SYS_CONFIG)?).step(Step::HostShared)?;
    let host = match config.host_api_url.as_str() {
        "" => None,
        url => url.parse::<HostUrl>().inspect_err(|error| tracing::warn!(reason = %error, "the host names no usable API")).ok(),
    };
    Ok(HostFiles { folder, compose_bytes, config, host })
}

fn boot(
    options: &Options,
    now: &Now,
    runtime: &tokio::runtime::Runtime,
    shared: &HostFiles,
    compose: &Compose,
    progress: &dyn Fn(Step),
) -> Result<Booted, SetupError> {
    let HostFiles { folder, compose_bytes, config, .. } = shared;
    progress(Step::Requirements);
    let environment = Supplied::read(folder, compose).step(Step::Requirements)?;
    let mirror = Mirror::of_host(&config.docker_registry, compose).step(Step::Requirements)?;
    let machine = open_machine(options, compose)?;
    require(options, &machine, shared, &compose.requirements)?;

    if compose.secure_time {
        progress(Step::Time);
        time::secure(&options.clock_source).step(Step::Time)?;
    }

    progress(Step::Measure);
    let compose_hash = sha256(&[compose_bytes]);
    let mut recorder = Recorder::new(&machine, compose.event_log_version).step(Step::Measure)?;
    let resumes = recorder.resumes();
    if !resumes {
        files::write(&options.work_dir.join(WINDOW_FILE), b"open", 0o600).step(Step::Measure)?;
    }
    let (identity, replaces_seed) = identify(options, &machine, shared, compose, &compose_hash, resumes)?;
    let info_file = folder.join(host_shared::INSTANCE_INFO.name);
    let info = serde_json::to_vec(&identity.info()).map_err(|error| Fault::Other(error.to_string())).step(Step::Measure)?;
    files::write(&info_file, &info, 0o600).step(Step::Measure)?;
    let script_hashes: Vec<[u8; 32]> = compose.init_scripts.iter().map(|script| sha256(&[script.as_bytes()])).collect();
    let gpu_policy_hash = sha256(&[&compose.gpu_policy]);
    let mut measure = || {
        recorder.event("system-preparing", &[])?;
        recorder.event("app-id", &identity.app_id)?;
        recorder.event("compose-hash", &compose_hash)?;
        script_hashes.iter().try_for_each(|hash| recorder.event("init-script-hash", hash))?;
        recorder.event("gpu-policy-hash", &gpu_policy_hash)?;
        recorder.event("instance-id", &identity.instance_id)?;
        recorder.event("boot-mr-done", &[])
    };
    measure().step(Step::Measure)?;

    progress(Step::Keys);
    let keys_file = folder.join(host_shared::APP_KEYS);
    let (provided, resumed) = match kept_keys(&recorder, compose, &keys_file).step(Step::Keys)? {
        Some(kept) => (kept, true),
        None => {
            let provided = provide(options, now, runtime, &machine, shared, compose, &identity);
            let step_of = |fault: &Fault| if fault.is_foreign_provider() { Step::VerifyApp } else { Step::Keys };
            (provided.map_err(|fault| SetupError { step: step_of(&fault), fault: Box::new(fault) })?, false)
        }
    };

    if let Some(hash) = &provided.os_image_hash {
        recorder.event("os-image-hash", hash).step(Step::MeasureImage)?;
    }

    progress(Step::VerifyApp);
    let app = verify_app::App {
        compose_hash: &compose_hash,
        app_id: &identity.app_id,
        instance_id: &identity.instance_id,
        provider: provided.kind,
        // The creator of the machine knew only the pinned id.
        provider_id: if compose.key_provider_id.is_empty() { &provided.id } else { &compose.key_provider_id },
        gpu_policy_hash: &gpu_policy_hash,
        init_script_hashes: &script_hashes,
    };
    let config_id = config_id_of(&machine).step(Step::VerifyApp)?;
    verify_app::require_config_id(&config_id, app, &config.mr_config).step(Step::VerifyApp)?;
    progress(Step::WriteKeys);
    // Write the keys before measuring their provider. A run that stops in between then fetches them again, and a measured provider always
    // has its keys file.
    if !resumed {
        provided.keys.write(&keys_file).step(Step::WriteKeys)?;
    }
    recorder.event("key-provider", provided.event_payload().as_bytes()).step(Step::VerifyApp)?;
    // dstack's encoding of this payload is not known, so the guess is confined to apps that have rotated their keys (ADR 0049).
    if let app_epoch @ 1.. = provided.keys.epochs().app {
        tracing::warn!(app_epoch, "event app-epoch has four big-endian bytes, which may differ from dstack's encoding");
        recorder.event("app-epoch", &app_epoch.to_be_bytes()).step(Step::VerifyApp)?;
    }
    let command_line = std::fs::read_to_string(&options.kernel_command_line).unwrap_or_default();
    let kernel_options = KernelOptions::parse(&command_line);
    let file_system = kernel_options.file_system(compose.storage_fs);
    recorder.event("storage-fs", file_system.name().as_bytes()).step(Step::WriteKeys)?;
    recorder.event("storage-encrypted", if kernel_options.encrypted { b"1" } else { b"0" }).step(Step::WriteKeys)?;

    // Older keys must come from the KMS that this boot measured, even if the compose file pins none.
    let (request, measured) = (kms_request(options, now, &machine, shared, &identity), Pinned::Id(provided.id.clone()));
    let older_keys = |epochs: Epochs| {
        let older = match Pin::of_compose(compose_bytes) {
            Ok(pin) => runtime.block_on(provider::kms::native(&request, pin, Some(Generation(epochs.root)))),
            Err(_) => runtime.block_on(provider::kms::dstack(&request, &measured, Some(epochs))),
        };
        older.map(|older| older.keys)
    };

    if let Some(data_disk) = &options.data_disk {
        progress(Step::Disk);
        kernel_options.require_measured(machine.device().platform()).step(Step::Disk)?;
        let wanted = disk::DiskOptions {
            disk: data_disk,
            mount_point: &options.mount_point,
            key: disk::luks::DiskKey {
                secret: &provided.keys.disk_crypt_key,
                epochs: provided.keys.epochs(),
                lasts: provided.kind != ProviderKind::None,
            },
            ephemeral: compose.requirements.ephemeral_data_disk,
            discard: compose.storage_discard,
            file_system,
            encrypted: kernel_options.encrypted,
            swap_bytes: compose.swap_bytes,
        };
        // Until the disk is accepted, the host's seed may be the only way to its data.
        if !replaces_seed && wanted.needs_stored_seed().step(Step::Disk)? {
            runtime.block_on(store_seed(&machine, shared, &String::from_utf8_lossy(&info))).step(Step::Disk)?;
        }
        if let Some(epochs) = wanted.older_epochs().step(Step::Disk)?.filter(|_| compose.requirements.unsafe_allow_disk_migration) {
            let older = older_keys(epochs).map_err(ProviderError::from).step(Step::Disk)?;
            disk::luks::rewrap(data_disk, &older.disk_crypt_key, wanted.key).map_err(disk::DiskError::from).step(Step::Disk)?;
        }
        let disk = disk::open(&wanted).step(Step::Disk)?;
        if compose.pins_cluster {
            // dstack's tools compare whole event logs and do not know this event, so it is measured only for compose files that they did
            // not make. A second run in one boot repeats the first run's value.
            let measured = recorder.payload(DATA_DISK).map(<[u8]>::to_vec);
            recorder.event(DATA_DISK, &measured.unwrap_or_else(|| disk.name().into())).step(Step::Disk)?;
        }
    }

    // After the event `system-ready`, the KMS may refuse env keys and older generations.
    let environment = environment.open(&provided.keys, older_keys);
    notify(shared, runtime, "instance.info", &String::from_utf8_lossy(&info));
    recorder.event("system-ready", &[]).step(Step::Notify)?;

    progress(Step::Environment);
    let environment = environment.step(Step::Environment)?;
    environment.write(folder, &compose.allowed_envs).step(Step::Environment)?;
    runtime.block_on(close_window(options, &machine, shared, &environment.resealed)).step(Step::Environment)?;
    let mount_point = options.data_disk.as_ref().map(|_| options.mount_point.as_path());
    agent::write(&options.work_dir, config, mount_point).step(Step::Environment)?;
    agent::registry_mirror(&options.engine_config, mirror.as_ref()).step(Step::Environment)?;
    let gateway = runtime.block_on(register(options, now, &machine)).step(Step::Environment)?;
    notify(shared, runtime, "boot.progress", "done");
    Ok(Booted { identity, provider: provided.kind, resumed, gateway })
}

/// Registers with a gateway if the compose file enables one. A failure fails the boot, since the app would be unreachable.
async fn register(options: &Options, now: &Now, machine: &Machine) -> Result<Refreshed, GatewayError> {
    let device = Arc::clone(machine.device());
    let refresh = Refresh {
        work_dir: &options.work_dir,
        config: &options.wireguard_config,
        key: &options.wireguard_key,
        force: false,
        dstack_urls: &options.dstack_urls,
        route: &options.route,
        now,
        evidence_of: &(Arc::new(move |report_data| device.evidence(report_data).map_err(|error| error.to_string())) as EvidenceOf),
    };
    gateway::refresh(&refresh).await
}

fn open_machine(options: &Options, compose: &Compose) -> Result<Machine, SetupError> {
    let events = events_below(&options.work_dir);
    let machine = Machine::open(options.tee.as_deref(), Some(&events)).step(Step::Requirements)?;
    if machine.device().platform() == Platform::Nitro {
        let message = "an enclave is measured whole before it starts: there is nothing to set up in it; use get-keys";
        return Err(Fault::Other(message.to_owned())).step(Step::Requirements);
    }
    verify_app::require_platform(machine.device().platform()).step(Step::Requirements)?;
    #[cfg(feature = "tpm")]
    let machine = match (&options.tpm, compose.key_provider, machine.device().is_software()) {
        (Some(tcti), ProviderKind::Tpm, true) => machine.with_tpm(open_tpm(tcti).step(Step::Requirements)?),
        _ => machine,
    };
    #[cfg(not(feature = "tpm"))]
    let _ = compose;
    Ok(machine)
}

#[cfg(feature = "tpm")]
fn open_tpm(tcti: &str) -> Result<dstack_tee::tpm::Tpm, ProviderError> {
    dstack_tee::tpm::Tpm::open(tcti).map_err(|error| provider::tpm::TpmSeedError::from(error).into())
}

/// Step 2: checks the compose file's requirements on the machine.
fn require(options: &Options, machine: &Machine, shared: &HostFiles, requirements: &Requirements) -> Result<(), SetupError> {
    let os_release = std::fs::read_to_string(&options.os_release).unwrap_or_default();
    let version = os_release.lines().find_map(|line| line.strip_prefix("VERSION_ID=")).unwrap_or_default().trim_matches('"').to_owned();
    let log = match requirements.tdx_measure_acpi_tables {
        None => Vec::new(),
        Some(_) => {
            let quote = machine.device().quote([0; 64]).map_err(crate::machine::MachineError::from).step(Step::Requirements)?;
            let log = TdxEvent::parse_log(quote.event_log.as_bytes()).map_err(|error| Fault::Other(error.to_string()));
            log.step(Step::Requirements)?
        }
    };
    let file = shared.folder.join(host_shared::USER_CONFIG.name);
    let user_config = files::read_if_there(&file, host_shared::USER_CONFIG.limit_bytes).step(Step::Requirements)?;
    let facts = requirements::Facts {
        os_version: &version,
        platform: platform_name(machine.device().platform()),
        event_log: &log,
        user_config: user_config.as_deref(),
    };
    let pci_devices = (!machine.device().is_software()).then_some(Path::new("/sys/bus/pci/devices"));
    requirements::check_gpu(requirements.gpu_policy.as_ref(), pci_devices).step(Step::Requirements)?;
    requirements::check(requirements, facts).step(Step::Requirements)
}

/// As dstack names platforms.
const fn platform_name(platform: Platform) -> &'static str {
    match platform {
        Platform::Tdx => "dstack-tdx",
        Platform::GcpTdx => "dstack-gcp-tdx",
        Platform::Nitro => "dstack-nitro-enclave",
        Platform::NitroTpm => "dstack-aws-nitro-tpm",
        Platform::SevSnp => "dstack-amd-sev-snp",
        _ => "unknown",
    }
}

/// Returns the identity of this boot, and whether the host has another seed.
fn identify(
    options: &Options,
    machine: &Machine,
    shared: &HostFiles,
    compose: &Compose,
    compose_hash: &[u8; 32],
    resumes: bool,
) -> Result<(Identity, bool), SetupError> {
    let file = shared.folder.join(host_shared::INSTANCE_INFO.name);
    // Within one boot, the first run's record takes precedence over the host's current file.
    let noted = options.work_dir.join(".instance_info.boot");
    let of_boot = if resumes { files::read_if_there(&noted, host_shared::INSTANCE_INFO.limit_bytes).step(Step::Measure)? } else { None };
    let of_host = files::read_if_there(&file, host_shared::INSTANCE_INFO.limit_bytes).step(Step::Measure)?;
    let is_noted = of_boot.is_some();
    let parse = |file: Option<Vec<u8>>| file.as_deref().map(InstanceInfo::parse).transpose().step(Step::Measure);
    let of_host = parse(of_host)?.unwrap_or_default();
    let known = parse(of_boot)?.unwrap_or_else(|| of_host.clone());
    let mut fresh_seed = [0; SEED_BYTES];
    getrandom::fill(&mut fresh_seed).map_err(|_| ProviderError::Randomness).step(Step::Measure)?;
    let binding = machine.device().instance_binding().map_err(crate::machine::MachineError::from).step(Step::Measure)?;
    let identity = Identity::of(IdentityInputs {
        compose_hash,
        known: &known,
        fresh_seed,
        always_fresh: compose.key_provider == ProviderKind::None && !is_noted,
        without_instance_id: compose.no_instance_id,
        binding: binding.as_ref(),
    });
    let info = serde_json::to_vec(&identity.info()).map_err(|error| Fault::Other(error.to_string())).step(Step::Measure)?;
    files::write(&noted, &info, 0o600).step(Step::Measure)?;
    let replaces_seed = !of_host.instance_id_seed.is_empty() && of_host.instance_id_seed != identity.seed;
    Ok((identity, replaces_seed))
}

/// Has the host store the instance seed before a disk depends on it. On a cloud, the deployer supplies the seed instead.
async fn store_seed(machine: &Machine, shared: &HostFiles, info: &str) -> Result<(), Fault> {
    let (Platform::Tdx, Some(host)) = (machine.device().platform(), &shared.host) else { return Ok(()) };
    host_api::retry(SEED_PAUSE, || host.notify("instance.info", info)).await.map_err(Fault::SeedNotStored)
}

/// The keys that an earlier run of this boot wrote, if it also measured their provider.
fn kept_keys(recorder: &Recorder<'_>, compose: &Compose, file: &Path) -> Result<Option<Provided>, Fault> {
    let Some(payload) = recorder.payload("key-provider") else { return Ok(None) };
    let os_image_hash = recorder.payload("os-image-hash").map(<[u8]>::to_vec);
    let id = provider::id_of_event(payload).ok_or_else(|| Fault::Other("event key-provider is not ours".to_owned()))?;
    let document = files::read(file, DOCUMENT_BYTES_MAX)?;
    let keys = AppKeys::parse(&SecretBytes::take(document)).map_err(|reason| Fault::Other(format!("{}: {reason}", file.display())))?;
    tracing::info!("this boot has its keys already");
    Ok(Some(Provided { keys, kind: compose.key_provider, id, os_image_hash }))
}

fn provide(
    options: &Options,
    now: &Now,
    runtime: &tokio::runtime::Runtime,
    machine: &Machine,
    shared: &HostFiles,
    compose: &Compose,
    identity: &Identity,
) -> Result<Provided, Fault> {
    let (kind, pinned) = (compose.key_provider, Some(compose.key_provider_id.clone()).filter(|id| !id.is_empty()).map(Pinned::Id));
    let evidence_of = |report_data: [u8; 64]| machine.device().evidence(report_data).map_err(|error| error.to_string());
    let seeded = |secret: &Secret<32>, seeded: seed::Seeded, id: Vec<u8>| {
        let keys = seed::app_keys(secret, seeded, 1, evidence_of).map_err(ProviderError::from)?;
        Ok::<_, Fault>(Provided { keys, kind, id, os_image_hash: None })
    };
    // These providers have no id that could match a pin.
    if let (ProviderKind::None | ProviderKind::Tpm, Some(pinned)) = (kind, &pinned) {
        pinned.require(&[])?;
    }
    match kind {
        ProviderKind::None => {
            let secret = Secret::try_from_fn(|out: &mut [u8; 32]| getrandom::fill(out)).map_err(|_| ProviderError::Randomness)?;
            seeded(&secret, seed::Seeded::None, Vec::new())
        }
        ProviderKind::Local => {
            let place = match (&options.local_provider, &shared.host) {
                (Some(address), _) => local::Endpoint::Tcp(address.clone()),
                (None, Some(host)) => local::Endpoint::Host(host.clone()),
                (None, None) => return Err(Fault::Other("key provider local: the host names no API (host_api_url)".to_owned())),
            };
            let device = machine.device().as_ref();
            let verification = quote_verification(options, now)?;
            let pinned = pinned.or_else(|| options.accept_unverified_provider.then_some(Pinned::Any));
            let got = local::seed(device, &place, &verification, pinned.as_ref(), runtime).map_err(ProviderError::from)?;
            seeded(&got.seed, seed::Seeded::Local(got.mr_enclave.clone()), got.mr_enclave.clone())
        }
        #[cfg(feature = "tpm")]
        ProviderKind::Tpm => {
            let opened;
            let tpm = match machine.tpm() {
                Some(tpm) => tpm,
                None => {
                    opened = open_tpm(options.tpm.as_deref().unwrap_or(dstack_tee::options::TPM))?;
                    &opened
                }
            };
            let secret = provider::tpm::seed(tpm).map_err(ProviderError::from)?;
            seeded(&secret, seed::Seeded::Tpm, Vec::new())
        }
        #[cfg(not(feature = "tpm"))]
        ProviderKind::Tpm => Err(ProviderError::NoTpm.into()),
        ProviderKind::Kms => {
            let request = kms_request(options, now, machine, shared, identity);
            match Pin::of_compose(&shared.compose_bytes) {
                Ok(pin) => Ok(runtime.block_on(provider::kms::native(&request, pin, None)).map_err(ProviderError::from)?),
                Err(PinError::Missing) => {
                    let pinned = Pinned::kms_of(&shared.compose_bytes, options.accept_unpinned_kms)?;
                    if pinned == Pinned::Any {
                        tracing::warn!("no KMS is pinned: the host chooses who knows this app's keys");
                    }
                    Ok(runtime.block_on(provider::kms::dstack(&request, &pinned, None)).map_err(ProviderError::from)?)
                }
                Err(error) => Err(error.into()),
            }
        }
    }
}

fn kms_request<'a>(options: &'a Options, now: &Now, machine: &'a Machine, shared: &'a HostFiles, identity: &'a Identity) -> KmsRequest<'a> {
    KmsRequest {
        device: machine.device(),
        config: &shared.config,
        route: &options.route,
        trust: &options.trust,
        settings: options.settings,
        kcv_file: options.work_dir.join(KCV_FILE),
        shared_folder: &shared.folder,
        now: Arc::clone(now),
        app_id: identity.app_id,
        instance_id: &identity.instance_id,
    }
}

/// Chooses how a local provider's quote is verified.
fn quote_verification(options: &Options, now: &Now) -> Result<local::QuoteVerification, Fault> {
    let Some(file) = &options.provider_collateral else {
        return Ok(if options.accept_unverified_provider {
            local::QuoteVerification::Unverified
        } else {
            local::QuoteVerification::Refuse
        });
    };
    let bytes = files::read(file, COLLATERAL_BYTES_MAX as u64)?;
    let wrong = |message: String| Fault::Other(format!("{}: {message}", file.display()));
    let collateral = TdxCollateral::parse(&bytes).map_err(|error| wrong(error.to_string()))?;
    let material = options.trust.material().map_err(|error| Fault::Other(error.to_string()))?;
    Ok(local::QuoteVerification::By { collateral: Box::new(collateral), material: Box::new(material), now: now() })
}

/// `mr_config_id` of the TD report.
fn config_id_of(machine: &Machine) -> Result<[u8; verify_app::CONFIG_ID_BYTES], Fault> {
    let evidence = machine.device().evidence([0; 64]).map_err(crate::machine::MachineError::from)?;
    let wrong = |error: dstack_attest::AttestError| Fault::Other(format!("own evidence does not decode: {error}"));
    let attestation = Attestation::decode(&evidence).map_err(wrong)?;
    match &attestation.platform {
        dstack_attest::wire::PlatformEvidence::Tdx(td) | dstack_attest::wire::PlatformEvidence::GcpTdx(td, _) => {
            Ok(tdx::Quote::parse(&td.quote).map_err(wrong)?.body.mr_config_id)
        }
        _ => Ok([0; verify_app::CONFIG_ID_BYTES]),
    }
}

/// Closes the host's window for updates of the environment, once in a boot. Clouds have no such window.
async fn close_window(options: &Options, machine: &Machine, shared: &HostFiles, resealed: &[u8]) -> Result<(), Fault> {
    let (Platform::Tdx, Some(host)) = (machine.device().platform(), &shared.host) else { return Ok(()) };
    let record = options.work_dir.join(WINDOW_FILE);
    if files::read_if_there(&record, 16)?.is_none_or(|state| state != b"closed") {
        environment::close_window(host, resealed, environment::WINDOW_PAUSE).await?;
        files::write(&record, b"closed", 0o600)?;
    }
    Ok(())
}
