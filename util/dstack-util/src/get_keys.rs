//! `get-keys`: one key release for this machine, in client mode or legacy mode.
//!
//! Never: requests keys of an app that the evidence does not name.
//! Source: dstack/util-and-deploy.md §2; architecture.md §4.

use std::fs;
use std::sync::Arc;

use anyhow::{Context as _, bail};
use dstack_attest::wire::{Attestation, PlatformEvidence};
use dstack_client::sealed::SealedError;
use dstack_client::{ClientError, EvidenceOf, KcvStore, KmsClient, Pin, PinError, Records};
use dstack_env::Epochs;
use dstack_protocol::authorization::LaunchTicket;
use dstack_protocol::codec::sha256;
use dstack_protocol::release::{KeyClass, KeyRequest};
use dstack_protocol::{AppId, Generation, Platform};
use dstack_ratls::Now;
use dstack_tee::software::protocol::{HexArray, HexBytes};
use dstack_tee::{Boot, SharedDevice, TeeError};

use crate::app_keys::AppKeys;
use crate::config::{Config, Mode};
use crate::dstack_kms::{self, AppKeyQuery, DstackKmsError, FetchedKeys};
use crate::host_api::HostUrl;
use crate::machine::Machine;
use crate::pinned::Pinned;
use crate::published::Published;

/// Where dstack's SDKs look for the guest agent.
const AGENT_SOCKETS: [&str; 4] = ["/var/run/dstack/dstack.sock", "/var/run/dstack.sock", "/run/dstack/dstack.sock", "/run/dstack.sock"];

/// Exit statuses, as `--help` lists them.
pub mod exit {
    /// Settings, files or the device are at fault.
    pub const FAILED: u8 = 1;
    /// The cluster refuses; trying again changes nothing.
    pub const REFUSED: u8 = 3;
    /// No node served the request; try again later.
    pub const UNAVAILABLE: u8 = 4;
    /// A key differs from the one used before, another KMS than the pinned one answered, or holders lied.
    pub const WRONG_KEY: u8 = 5;
}

/// The exit status of an error.
#[must_use]
pub fn status(error: &anyhow::Error) -> u8 {
    if let Some(error) = error.downcast_ref::<DstackKmsError>() {
        return match error {
            error if error.retryable() => exit::UNAVAILABLE,
            error if error.is_refusal() => exit::REFUSED,
            DstackKmsError::Pinned { .. } => exit::WRONG_KEY,
            _ => exit::FAILED,
        };
    }
    match error.downcast_ref::<ClientError>() {
        Some(ClientError::Kcv(_) | ClientError::Partials { .. } | ClientError::Key(_)) => exit::WRONG_KEY,
        Some(error) if error.retryable() => exit::UNAVAILABLE,
        Some(ClientError::Sealed(SealedError::Io { .. })) => exit::FAILED,
        Some(ClientError::Refused { .. } | ClientError::Sealed(_)) => exit::REFUSED,
        _ => exit::FAILED,
    }
}

/// Fetches the keys. [`status`] maps an error to its exit status.
pub async fn run(config: &Config, now: Now) -> anyhow::Result<AppKeys> {
    let read = |file: &std::path::PathBuf| fs::read(file).with_context(|| format!("cannot read {}", file.display()));
    let compose = config.compose.as_ref().map(read).transpose()?;
    match mode_of(config, compose.as_deref())? {
        (Mode::Native, Some(pin)) => native(config, now, compose.unwrap_or_default(), pin).await,
        _ => dstack(config, now, compose).await,
    }
}

/// The configured mode; by default client mode if the compose file pins a cluster.
fn mode_of(config: &Config, compose: Option<&[u8]>) -> anyhow::Result<(Mode, Option<Pin>)> {
    let shown = || config.compose.as_ref().map(|file| file.display().to_string()).unwrap_or_default();
    match (config.mode, compose) {
        (Some(Mode::Dstack), _) | (None, None) => Ok((Mode::Dstack, None)),
        (Some(Mode::Native), None) => bail!("mode native needs --compose: the measured file whose member dstack_kms pins the cluster"),
        (requested, Some(compose)) => match Pin::of_compose(compose) {
            Ok(pin) => Ok((Mode::Native, Some(pin))),
            Err(PinError::Missing) if requested.is_none() => Ok((Mode::Dstack, None)),
            Err(error) => Err(error).with_context(|| format!("no pin in {}", shown())),
        },
    }
}

/// This machine as a client of the pinned cluster.
pub(crate) struct Guest {
    pub(crate) client: KmsClient,
    /// The measured document.
    pub(crate) compose: Vec<u8>,
    pub(crate) app_id: AppId,
    /// Empty in an enclave: all enclaves of an app share its disk key.
    instance_id: Vec<u8>,
}

impl Guest {
    /// Reads this machine's identity from its own evidence, and prepares a client.
    pub(crate) async fn connect(config: &Config, now: Now, compose: Vec<u8>, pin: Pin) -> anyhow::Result<Self> {
        let evidence_of = evidence_source(config, Some(compose.clone())).await?;
        let own = Arc::clone(&evidence_of);
        let evidence = tokio::task::spawn_blocking(move || own([0; 64])).await.context("the device's thread failed")?;
        let (app_id, instance_id) = identity_in(&evidence.map_err(anyhow::Error::msg)?, &compose)?;
        tracing::info!(%app_id, "machine measured");
        if let Some(wanted) = config.app_id.filter(|wanted| *wanted != app_id) {
            bail!("the evidence names app {app_id}, --app-id is {wanted}");
        }

        let records = Records::open(pin.cluster_id, config.cluster_dir.as_deref(), None);
        let mut material = config.trust.material().context("cannot judge the evidence of nodes")?;
        dstack_client::collateral::renew(&mut material, &config.kms_urls, &config.route, &now).await;
        let verifier = config.trust.verifier_from(material, Some(&records)).context("cannot judge the evidence of nodes")?;
        let kcvs = config.kcv_file.as_ref().map(KcvStore::new);
        let client =
            KmsClient::new(pin, config.kms_urls.clone(), config.settings, verifier, now, evidence_of, kcvs)?.by(config.route.clone());
        Ok(Self { client: client.with_records(records).with_launch_ticket(launch_ticket(config)?), compose, app_id, instance_id })
    }
}

async fn native(config: &Config, now: Now, compose: Vec<u8>, pin: Pin) -> anyhow::Result<AppKeys> {
    let own = Guest::connect(config, now, compose, pin).await?;
    let client = own.client.following_generations();
    let key_request =
        |class: &KeyClass| KeyRequest::new(*class, if *class == KeyClass::Disk { own.instance_id.clone() } else { Vec::new() });
    let key_requests: Vec<KeyRequest> = config.key_classes.iter().map(key_request).collect::<Result<_, _>>()?;
    let released = match config.root_epoch {
        None => client.release(&own.app_id, &key_requests).await?,
        Some(epoch) => client.release_of(Generation(epoch), &own.app_id, &key_requests).await?,
    };
    let url = config.kms_urls.first().map(ToString::to_string).unwrap_or_default();
    let published = Published::of(&client, &own.app_id, &released).await;
    Ok(AppKeys::released(&own.app_id, released.generation, &released.keys, &url, published))
}

/// Fetches keys in legacy mode. As in dstack, only an enclave uses `--app-id`; other platforms use the measured id.
async fn dstack(config: &Config, now: Now, compose: Option<Vec<u8>>) -> anyhow::Result<AppKeys> {
    // Without a compose file only the arguments are measured, so `--root-ca` serves as the pin.
    let accepts_any = config.accept_unpinned_kms || config.root_ca.is_some();
    let pinned = compose.as_ref().map_or(Ok(Pinned::Any), |document| Pinned::kms_of(document, accepts_any))?;
    let evidence_of = evidence_source(config, compose).await?;
    let root_ca = match &config.root_ca {
        None => None,
        Some(file) => Some(fs::read_to_string(file).with_context(|| format!("cannot read {}", file.display()))?),
    };
    let ticket = launch_ticket(config)?;
    let question = AppKeyQuery {
        urls: &config.kms_urls,
        route: &config.route,
        settings: config.settings,
        now: &now,
        pinned: &pinned,
        root_ca: root_ca.as_deref(),
        trust: &config.trust,
        vm_config: "",
        launch_ticket: ticket.as_ref(),
        epochs: config.root_epoch.map(|root| Epochs { root, app: 0 }),
        evidence_of: &evidence_of,
    };
    let FetchedKeys { keys, root_spki, .. } = dstack_kms::fetch(&question).await?;
    tracing::info!(key_provider_id = hex::encode(root_spki), "this KMS's id, for key_provider_id in app-compose.json");
    Ok(keys)
}

/// Reads the ticket from its file, which may end with a line break.
fn launch_ticket(config: &Config) -> anyhow::Result<Option<LaunchTicket>> {
    let Some(file) = &config.launch_ticket_file else { return Ok(None) };
    let text = fs::read_to_string(file).with_context(|| format!("cannot read {}", file.display()))?;
    LaunchTicket::parse(text.trim_end_matches('\n')).with_context(|| file.display().to_string())
}

/// Opens the configured device, or turns to the guest agent.
async fn evidence_source(config: &Config, compose: Option<Vec<u8>>) -> anyhow::Result<EvidenceOf> {
    let socket = match config.device.as_deref() {
        Some("agent") => {
            let socket = AGENT_SOCKETS.into_iter().find(|socket| std::path::Path::new(socket).exists());
            Some(socket.context("no guest agent is here; mount /var/run/dstack.sock, or give --device agent:SOCKET")?)
        }
        device => device.and_then(|device| device.strip_prefix("agent:")),
    };
    if let Some(socket) = socket {
        let (socket, runtime) = (socket.to_owned(), tokio::runtime::Handle::current());
        let attest = move |report_data| runtime.block_on(HostUrl::attest(&socket, report_data));
        return Ok(Arc::new(move |report_data| attest(report_data).map_err(|error| format!("the guest agent gave no evidence: {error}"))));
    }

    let (text, events, app_id) = (config.device.clone(), config.events.clone(), config.app_id);
    // The device blocks.
    let opened = tokio::task::spawn_blocking(move || open(text.as_deref(), events, compose, app_id)).await;
    let device = opened.context("the device's thread failed")??;
    Ok(Arc::new(move |report_data| device.evidence(report_data).map_err(|error| error.to_string())))
}

/// Opens the device. An emulated guest is booted from its compose file, and an enclave's device is given the app id to claim.
fn open(
    device: Option<&str>,
    events: Option<std::path::PathBuf>,
    compose: Option<Vec<u8>>,
    app_id: Option<AppId>,
) -> anyhow::Result<SharedDevice> {
    let machine = Machine::open(device, events.as_deref())?;
    let device = Arc::clone(machine.device());
    let is_booted = events.is_some() && device.is_software();
    let claims = device.platform() == Platform::Nitro && app_id.is_some();
    if !is_booted && (compose.is_some() || claims) {
        let app_id = app_id.map(|id| HexArray(id.0));
        let boot = Boot { compose: HexBytes(compose.unwrap_or_default()), app_id, instance_seed: None, key_provider: None };
        match device.boot_app(boot) {
            // Hardware: this program is part of what was measured.
            Ok(_) | Err(TeeError::NoGuests) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(device)
}

/// The app id and the instance id in this machine's own evidence.
fn identity_in(evidence: &[u8], compose: &[u8]) -> anyhow::Result<(AppId, Vec<u8>)> {
    let attestation = Attestation::decode(evidence).context("own evidence does not decode")?;
    let payload = |name: &str| attestation.runtime_events.iter().find(|event| event.event == name).map(|event| event.payload.as_slice());
    let is_td = matches!(attestation.platform, PlatformEvidence::Tdx(_) | PlatformEvidence::GcpTdx(..));
    // threshold.md §1.6: a pin counts because it is measured. In an enclave the file is part of the image.
    if is_td && payload("compose-hash") != Some(&sha256(&[compose])) {
        bail!("the compose file is not the measured one");
    }
    let app_id =
        payload("app-id").and_then(|bytes| <[u8; 20]>::try_from(bytes).ok()).context("own evidence names no app: give --app-id")?;
    Ok((AppId(app_id), payload("instance-id").unwrap_or_default().to_vec()))
}
