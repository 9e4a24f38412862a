//! Construction of a [`KmsClient`] inside a booted guest, shared by the programs in `bin/`.

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Context as _;
use dstack_client::{EvidenceOf, KcvStore, KmsClient, NodeUrl, Pin, Settings, Trust};
use dstack_protocol::AppId;
use dstack_runtime::clock::{Clock as _, SystemClock};
use dstack_tee::Boot;
use dstack_tee::software::protocol::{HexArray, HexBytes};

#[derive(clap::Args)]
pub struct Guest {
    /// Nodes of the cluster, `https://HOST:PORT`, separated by commas
    #[arg(long, env = "KMS_URLS", value_delimiter = ',', required = true)]
    kms: Vec<NodeUrl>,
    /// The app id that this guest measured at boot, 40 hex digits
    #[arg(long, env = "APP_ID", value_parser = app_id)]
    pub app_id: AppId,
    /// The app-compose.json that this guest measured at boot; it pins the cluster
    #[arg(long)]
    compose: PathBuf,
    /// The device that makes evidence, for example tdx
    #[arg(long)]
    device: String,
    /// Collateral bundle for the evidence of nodes
    #[arg(long)]
    collateral: Option<PathBuf>,
    /// Root certificate of emulated TEEs, never in production (repeatable)
    #[arg(long)]
    software_root: Vec<PathBuf>,
}

impl Guest {
    /// Makes the client. It connects at its first request.
    ///
    /// # Errors
    /// A file cannot be read, the document pins no cluster, or the device cannot be opened.
    pub fn client(&self, check_values: Option<KcvStore>) -> anyhow::Result<KmsClient> {
        // The pin must come from the measured document. The host chooses the addresses, and could otherwise substitute its own KMS.
        let compose = std::fs::read(&self.compose).with_context(|| format!("cannot read {}", self.compose.display()))?;
        let pin = Pin::of_compose(&compose)?;

        let device = dstack_tee::open(&self.device)?;
        if device.is_software() {
            // An emulated guest boots here. On hardware, the boot has measured the document before this program runs.
            device.boot_app(Boot {
                compose: HexBytes(compose),
                app_id: Some(HexArray(self.app_id.0)),
                instance_seed: None,
                key_provider: None,
            })?;
        }
        let evidence: EvidenceOf = Arc::new(move |report_data| device.evidence(report_data).map_err(|error| error.to_string()));
        let trust = Trust { software_roots: self.software_root.clone(), collateral: self.collateral.clone(), ..Trust::default() };
        let clock = SystemClock::new();
        Ok(KmsClient::new(
            pin,
            self.kms.clone(),
            Settings::default(),
            trust.verifier()?,
            Arc::new(move || clock.now()),
            evidence,
            check_values,
        )?)
    }
}

fn app_id(text: &str) -> Result<AppId, hex::FromHexError> {
    hex::FromHex::from_hex(text).map(AppId)
}
