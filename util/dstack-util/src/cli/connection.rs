//! Arguments of the subcommands that ask the cluster, and their translation into settings.

use std::path::PathBuf;

use clap::Args;

/// How to reach the cluster, and to attest to it.
#[derive(Debug, Args)]
pub struct Connection {
    /// A node, https://host:port; several are tried in order
    #[arg(short, long = "kms-url", value_delimiter = ',')]
    pub kms_url: Vec<String>,
    /// App id, 40 hex digits [default: from the compose file]
    #[arg(long)]
    pub app_id: Option<String>,
    /// TEE device, or agent or agent:SOCKET for evidence from the guest agent [default: detected]
    #[arg(long)]
    pub device: Option<String>,
    /// Event log of an emulated guest
    #[arg(long)]
    pub events: Option<PathBuf>,
    /// File with the launch ticket, for apps that require one
    #[arg(long)]
    pub launch_ticket_file: Option<PathBuf>,
    /// The measured app-compose.json: its member dstack_kms pins the cluster, key_provider_id the root CA of mode dstack
    #[arg(long)]
    pub compose: Option<PathBuf>,
    /// Folder with the cluster's genesis.bin and roster.bin, by which its present nodes are found; it needs no trust
    #[arg(long)]
    pub cluster_dir: Option<PathBuf>,
    /// Route to the nodes: direct, vsock:3:3128 from an enclave, or http://host:port [default: HTTPS_PROXY and NO_PROXY, else direct]
    #[arg(long)]
    pub proxy: Option<String>,
    /// DER file of a software root to trust for the nodes' evidence; never use in production
    #[arg(long = "software-root")]
    pub software_roots: Vec<PathBuf>,
    /// Collateral bundle for verifying TDX nodes [default, and once it has expired: the nodes' own]
    #[arg(long)]
    pub collateral: Option<PathBuf>,
    /// Allowed node measurement, hex; if none is given, only the pin authenticates the cluster
    #[arg(long = "node-measurement")]
    pub node_measurements: Vec<String>,
    /// How long to retry transient failures, in seconds [default: 60]
    #[arg(long)]
    pub patience_s: Option<u64>,
    /// Use only the given nodes, and do not discover the other nodes of the pinned cluster
    #[arg(long)]
    pub no_discovery: bool,
    /// TOML file with the same settings
    #[arg(long)]
    pub config: Option<PathBuf>,
    /// Log filter on standard error
    #[arg(long, default_value = "warn")]
    pub log: String,
}

/// Arguments of `get-keys`.
#[derive(Debug, Args)]
pub struct GetKeys {
    #[command(flatten)]
    pub connection: Connection,
    /// Protocol: native (client mode) or dstack (legacy mode) [default: native if the compose file pins the cluster]
    #[arg(long)]
    pub mode: Option<String>,
    /// Root CA certificate of the KMS, PEM; authenticates the first connection in mode dstack
    #[arg(long)]
    pub root_ca: Option<PathBuf>,
    /// Accept keys from any KMS if --compose pins none, which trusts the network with the keys
    #[arg(long)]
    pub insecure_unpinned_kms: bool,
    /// Fetch the keys of this earlier generation of the roots and of app epoch 0, to open data from before a move
    #[arg(long)]
    pub root_epoch: Option<u32>,
    /// Output file, mode 0600 [default: standard output]
    #[arg(short, long)]
    pub output: Option<PathBuf>,
    /// File of key check values [default: the output's name with .kcv.json]
    #[arg(long)]
    pub kcv_file: Option<PathBuf>,
    /// Keys to fetch [default: disk,env,k256]
    #[arg(long = "key-class", value_delimiter = ',')]
    pub key_classes: Vec<String>,
    /// Check the settings, print the effective values, and exit
    #[arg(long)]
    pub check_config: bool,
}

impl Connection {
    /// Flags as dotted keys with TOML values.
    pub fn flags(&self) -> Vec<(&'static str, String)> {
        given([
            ("kms_urls", list(&self.kms_url)),
            ("app_id", self.app_id.clone().map(Into::into)),
            ("device", self.device.clone().map(Into::into)),
            ("launch_ticket_file", self.launch_ticket_file.as_ref().map(path)),
            ("events", self.events.as_ref().map(path)),
            ("compose", self.compose.as_ref().map(path)),
            ("cluster_dir", self.cluster_dir.as_ref().map(path)),
            ("trust.software_roots", list(&Vec::from_iter(self.software_roots.iter().map(path)))),
            ("trust.collateral", self.collateral.as_ref().map(path)),
            ("trust.node_measurements", list(&self.node_measurements)),
            ("proxy", self.proxy.clone().map(Into::into)),
            ("patience_s", self.patience_s.map(|seconds| i64::try_from(seconds).unwrap_or(i64::MAX).into())),
            ("discover", self.no_discovery.then(|| false.into())),
        ])
    }
}

impl GetKeys {
    /// Flags as dotted keys with TOML values.
    pub fn flags(&self) -> Vec<(&'static str, String)> {
        let own = given([
            ("mode", self.mode.clone().map(Into::into)),
            ("root_ca", self.root_ca.as_ref().map(path)),
            ("root_epoch", self.root_epoch.map(Into::into)),
            ("output", self.output.as_ref().map(path)),
            ("kcv_file", self.kcv_file.as_ref().map(path)),
            ("key_classes", list(&self.key_classes)),
            ("insecure_unpinned_kms", self.insecure_unpinned_kms.then(|| true.into())),
        ]);
        [self.connection.flags(), own].concat()
    }
}

/// The settings that have a value.
pub(crate) fn given<const N: usize>(settings: [(&'static str, Option<toml::Value>); N]) -> Vec<(&'static str, String)> {
    settings.into_iter().filter_map(|(key, value)| Some((key, value?.to_string()))).collect()
}

fn path(path: &impl AsRef<std::path::Path>) -> toml::Value {
    path.as_ref().to_string_lossy().into_owned().into()
}

fn list<T: Clone + Into<toml::Value>>(items: &[T]) -> Option<toml::Value> {
    (!items.is_empty()).then(|| items.to_vec().into())
}
