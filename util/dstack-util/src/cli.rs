//! Command-line arguments.
//!
//! Names and defaults are dstack's wherever dstack has them.
//! Source: dstack/util-and-deploy.md §1.

mod connection;
mod sealed;

use std::path::PathBuf;

use clap::{Args, Parser, Subcommand};

use crate::forward::{Listen, Publish, Share, Target};

pub(crate) use self::connection::given;
pub use self::connection::{Connection, GetKeys};
pub use self::sealed::{Decrypt, Encrypt, Open, OpenSecrets, public_key};

/// The command line.
#[derive(Debug, Parser)]
#[command(name = "dstack-util", version, about = "Boot, key and attestation tool for confidential VMs and enclaves")]
pub struct Arguments {
    /// The subcommand.
    #[command(subcommand)]
    pub command: Command,
}

/// Selection of the TEE device.
#[derive(Debug, Args)]
pub struct Tee {
    /// TEE device: tdx, gcp, nsm or software:/path/to/socket [default: detected]
    #[arg(long = "tee", alias = "tee-device", env = "DSTACK_TEE")]
    pub tee: Option<String>,
    /// Event log that setup wrote for an emulated guest; not needed on hardware
    #[arg(long, env = "DSTACK_TEE_EVENTS")]
    pub events: Option<PathBuf>,
}

/// The subcommand.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Read report data (at most 64 bytes) from standard input and write a raw quote to standard output
    Quote(Tee),
    /// Show this machine's event log as JSON
    Eventlog(Tee),
    /// Measure an event into the runtime register
    Extend {
        /// Selection of the TEE device.
        #[command(flatten)]
        tee: Tee,
        /// Name of the event
        #[arg(short, long)]
        event: String,
        /// Payload of the event, hex
        #[arg(short, long)]
        payload: String,
    },
    /// Show this machine's device, measurement and dstack AppInfo, as needed for a policy
    #[command(after_help = "Prints one line of JSON. It is unverified: verify evidence before you list a value in a policy. device_id is \
                            the hash of the empty string, because only a verifier learns which machine this is.\n\n\
                            Example: dstack-util show --device nsm")]
    Show {
        /// TEE device [default: detected]
        #[arg(long, alias = "tee", env = "DSTACK_TEE")]
        device: Option<String>,
        /// Event log of an emulated guest
        #[arg(long, env = "DSTACK_TEE_EVENTS")]
        events: Option<PathBuf>,
    },
    /// Replay the event log and show the resulting value of each register
    ReplayImr(Tee),
    /// Print a file, or standard input, as hex
    Hex {
        /// Input file [default: standard input]
        filename: Option<PathBuf>,
    },
    /// Generate a client certificate with this machine's evidence, signed by a CA
    GenRaCert {
        /// Selection of the TEE device.
        #[command(flatten)]
        tee: Tee,
        /// Certificate of the CA, PEM
        #[arg(long)]
        ca_cert: PathBuf,
        /// Private key of the CA, PKCS#8 PEM
        #[arg(long)]
        ca_key: PathBuf,
        /// Output file for the certificate
        #[arg(short, long)]
        cert_path: PathBuf,
        /// Output file for the private key, mode 0600
        #[arg(short, long)]
        key_path: PathBuf,
    },
    /// Generate a self-signed CA certificate with this machine's evidence
    GenCaCert {
        /// Selection of the TEE device.
        #[command(flatten)]
        tee: Tee,
        /// Output file for the certificate
        #[arg(long)]
        cert: PathBuf,
        /// Output file for the private key, mode 0600
        #[arg(long)]
        key: PathBuf,
        /// Maximum number of CA levels below this CA
        #[arg(long, default_value_t = 1)]
        ca_level: u8,
    },
    /// Generate random app keys, without a key provider
    GenAppKeys {
        /// Selection of the TEE device.
        #[command(flatten)]
        tee: Tee,
        /// Maximum number of CA levels below this CA
        #[arg(long, default_value_t = 1)]
        ca_level: u8,
        /// Output file for the keys, mode 0600
        #[arg(short, long)]
        output: PathBuf,
    },
    /// Generate random bytes
    Rand {
        /// Number of bytes
        #[arg(short = 'n', long, default_value_t = 20)]
        bytes: usize,
        /// Output file, mode 0600 [default: standard output]
        #[arg(short = 'o', long)]
        output: Option<PathBuf>,
        /// Write hex instead of raw bytes
        #[arg(short = 'x', long)]
        hex: bool,
    },
    /// Boot a dstack guest: copy the host's files, measure the app, fetch its keys, open its disk and decrypt its environment
    #[command(after_help = "Exit status: 0 success; 1 a step failed (the message names it and a remedy); 2 usage.\n\
                            A second run in one boot measures nothing twice and reuses the keys of the first.\n\
                            Reference: docs/agent.md\n\n\
                            Example: dstack-util setup --work-dir /dstack --device /dev/vdb --mount-point /dstack/persistent")]
    Setup(Box<Setup>),
    /// Mount or unmount the host's share
    HostShared {
        /// The subcommand.
        #[command(subcommand)]
        command: HostShared,
    },
    /// Register with a gateway and write the WireGuard configuration; does not bring the interface up
    #[command(after_help = "Prints `written FILE`, `same` or `disabled`. After `written`: systemctl restart wg-quick@dstack-wg0\n\n\
                            Example: dstack-util gateway-refresh --work-dir /dstack")]
    GatewayRefresh(Box<GatewayRefresh>),
    /// Send an event to the host
    NotifyHost {
        /// Address of the host's API [default: that of .sys-config.json, else vsock://2:12000/api]
        #[arg(short, long)]
        url: Option<String>,
        /// Name of the event
        #[arg(short, long)]
        event: String,
        /// Payload of the event
        #[arg(short = 'd', long)]
        payload: String,
        /// The host's configuration
        #[arg(long, default_value = "/dstack/.host-shared/.sys-config.json")]
        sys_config: PathBuf,
    },
    /// Remove containers whose service is no longer in the compose file
    RemoveOrphans {
        /// The compose file
        #[arg(short = 'f', long)]
        compose: PathBuf,
        /// List the containers without removing them
        #[arg(short = 'n', long)]
        dry_run: bool,
        /// Work on Docker's data folder directly, before the daemon starts
        #[arg(long)]
        no_dockerd: bool,
        /// Docker's data folder, for --no-dockerd
        #[arg(short = 'd', long, default_value = "/var/lib/docker")]
        docker_root: PathBuf,
    },
    /// Generate a TPM quote and verify it
    VtpmAttest {
        /// CA certificates, PEM; the root last
        #[arg(long)]
        root_ca: PathBuf,
        /// Nonce to bind the quote to, as text
        #[arg(long)]
        nonce: String,
        /// Output format: text or json
        #[arg(long, default_value = "text")]
        format: String,
        /// TCTI of the TPM
        #[arg(long, default_value = dstack_tee::options::TPM)]
        tpm: String,
    },
    /// Generate a TPM quote, as JSON
    TpmQuote {
        /// Qualifying data, hex [default: 32 zero bytes]
        #[arg(short, long)]
        data: Option<String>,
        /// Output file [default: standard output]
        #[arg(short, long)]
        output: Option<PathBuf>,
        /// Hash that reduces the data to 32 bytes: none or sha256
        #[arg(short = 'H', long, default_value = "none")]
        hash_algo: String,
        /// TCTI of the TPM
        #[arg(long, default_value = dstack_tee::options::TPM)]
        tpm: String,
    },
    /// Verify a quote from tpm-quote
    TpmVerify {
        /// CA certificates, PEM; the root last
        #[arg(long)]
        root_ca: PathBuf,
        /// Quote file
        #[arg(short, long)]
        quote: PathBuf,
    },
    /// Generate a request for dstack's verifier
    QuoteReport {
        /// Selection of the TEE device.
        #[command(flatten)]
        tee: Tee,
        /// Report data, hex, at most 64 bytes
        #[arg(long)]
        report_data: Option<String>,
        /// The host's configuration; its VmConfig is included if the device has none
        #[arg(long, default_value = "/dstack/.host-shared/.sys-config.json")]
        sys_config: PathBuf,
        /// Output file [default: standard output]
        #[arg(short, long)]
        output: Option<PathBuf>,
        /// Ignored; accepted for compatibility with dstack's scripts
        #[arg(long, hide = true)]
        debug: bool,
    },
    /// Generate versioned evidence with the full event log and VmConfig
    Attest {
        /// Selection of the TEE device.
        #[command(flatten)]
        tee: Tee,
        /// Report data, hex, at most 64 bytes
        #[arg(long)]
        report_data: Option<String>,
        /// App id that an enclave claims, 40 hex digits
        #[arg(long)]
        app_id: Option<String>,
        /// The host's configuration; its VmConfig is included if the device has none
        #[arg(long, default_value = "/dstack/.host-shared/.sys-config.json")]
        sys_config: PathBuf,
        /// Output file [default: attestation.bin, or standard output with --hex]
        #[arg(short, long)]
        output: Option<PathBuf>,
        /// Write hex instead of raw bytes
        #[arg(long)]
        hex: bool,
    },
    /// Show the parts of an evidence file and their sizes
    AttestInfo {
        /// Evidence file [default: attestation.bin]
        #[arg(short, long)]
        input: Option<PathBuf>,
    },
    /// Show an evidence file as JSON
    AttestJson {
        /// Evidence file [default: attestation.bin]
        #[arg(short, long)]
        input: Option<PathBuf>,
        /// Output file [default: standard output]
        #[arg(short, long)]
        output: Option<PathBuf>,
    },
    /// Strip an evidence file for use in a certificate
    AttestStrip {
        /// Evidence file [default: attestation.bin]
        #[arg(short, long)]
        input: Option<PathBuf>,
        /// Output file [default: attestation.strip.bin]
        #[arg(short, long)]
        output: Option<PathBuf>,
    },
    /// Fetch this machine's keys from a dstack KMS cluster and write them as dstack's AppKeys JSON
    #[command(
        after_help = "Exit status: 0 keys written; 1 bad settings, files or device; 2 usage; 3 refused by the cluster; 4 no node served \
                            the request, try later; 5 a key differs from the one used before.\n\
                            Each setting can also be given in the file of --config, or in the environment as DSTACK_UTIL__NAME.\n\
                            Mode native leaves these empty: gateway_app_id and the temp CA; ca_cert too if the pin has no ca_pub; \
                            mode dstack fills them, and the node that answers learns the keys. Reference: docs/agent.md\n\n\
                            Example: dstack-util get-keys -k https://kms-1:12001 -k https://kms-2:12001 --device software:/run/tee.sock \
                            --compose app-compose.json -o .appkeys.json"
    )]
    GetKeys(Box<GetKeys>),
    /// Decrypt a file that its owner has sealed for this app; no node sees its key
    #[command(after_help = sealed::OPEN_HELP)]
    Open(Box<Open>),
    /// Open the secrets that the measured compose file lists; the output of `dstack build` runs this before the services
    OpenSecrets(Box<OpenSecrets>),
    /// Encrypt a file to an app's env key, in dstack's format; `dstack secret seal` protects more
    Encrypt(Encrypt),
    /// Decrypt the output of `encrypt`, in a guest of that app
    Decrypt(Decrypt),
    /// Forward an enclave's connections, and publish its ports; runs on the enclave's parent
    #[command(after_help = "A CONNECT proxy. Inside the enclave: get-keys --proxy vsock:3:3128. Exits on SIGINT or SIGTERM.\n\n\
                            Example: dstack-util forward --listen vsock:3128 --allow kms-1:12001 --allow kms-2:12001")]
    Forward {
        /// Listen address: vsock:PORT, unix:/path/to/socket or tcp:ADDRESS:PORT
        #[arg(long)]
        listen: Listen,
        /// Node or other host that the enclave may connect to, host:port or https://host:port
        #[arg(long, required = true, value_delimiter = ',')]
        allow: Vec<Target>,
        /// Publish a port of the enclave: tcp:ADDRESS:PORT=vsock:CID:PORT
        #[arg(long, value_name = "LISTEN=ENCLAVE")]
        publish: Vec<Publish>,
        /// Serve collateral.json, genesis.bin and roster.bin to an enclave of `dstack build`: vsock:3129=FOLDER
        #[arg(long, value_name = "LISTEN=FOLDER")]
        share: Option<Share>,
        /// Log filter on standard error
        #[arg(long, default_value = "info")]
        log: String,
    },
}

/// Subcommands of `host-shared`.
#[derive(Debug, Subcommand)]
pub enum HostShared {
    /// Mount the share read-only
    Mount {
        /// Mount point of the share
        #[arg(long)]
        mount_point: PathBuf,
    },
    /// Unmount the share
    Unmount {
        /// Mount point of the share
        #[arg(long)]
        mount_point: PathBuf,
    },
}

/// Arguments of `gateway-refresh`.
#[derive(Debug, Args)]
pub struct GatewayRefresh {
    /// Work directory of setup
    #[arg(long, default_value = "/dstack")]
    pub work_dir: PathBuf,
    /// Write the configuration even if it is unchanged
    #[arg(long)]
    pub force: bool,
    /// TEE device [default: detected]
    #[arg(long, env = "DSTACK_TEE")]
    pub tee: Option<String>,
    /// dstack listener of the KMS, https://host:port [default: the one in .appkeys.json]
    #[arg(long = "dstack-url", value_delimiter = ',')]
    pub dstack_urls: Vec<String>,
    /// Route to the KMS and the gateways: direct, vsock:CID:PORT or http://host:port
    #[arg(long, default_value = "direct")]
    pub proxy: String,
    /// WireGuard configuration file, mode 0600
    #[arg(long, default_value = crate::gateway::CONFIG)]
    pub wireguard_config: PathBuf,
    /// WireGuard key file, mode 0600; generated once per boot
    #[arg(long, default_value = crate::gateway::KEY)]
    pub wireguard_key: PathBuf,
    /// Log filter on standard error
    #[arg(long, default_value = "info")]
    pub log: String,
}

/// Arguments of `setup`.
#[derive(Debug, Args)]
pub struct Setup {
    /// Directory for the guest's files
    #[arg(long, default_value = "/dstack")]
    pub work_dir: PathBuf,
    /// The app's data disk [default: none]
    #[arg(long)]
    pub device: Option<PathBuf>,
    /// Mount point of the data disk
    #[arg(long, default_value = "/dstack/persistent")]
    pub mount_point: PathBuf,
    /// Folder with the host's files [default: the disk labelled DSTACKSHR or 9p host-shared, mounted]
    #[arg(long)]
    pub host_shared: Option<PathBuf>,
    /// TEE device: tdx, gcp or software:/path/to/socket [default: detected]
    #[arg(long, env = "DSTACK_TEE")]
    pub tee: Option<String>,
    /// TPM of key provider tpm [default: device:/dev/tpmrm0]
    #[arg(long)]
    pub tpm: Option<String>,
    /// Address of a local key provider, host:port [default: the host's API]
    #[arg(long)]
    pub local_key_provider: Option<String>,
    /// SGX collateral for verifying a local key provider's quote: TCB info `SGX`, QE identity `QE`, revocation lists and chains
    #[arg(long)]
    pub provider_collateral: Option<PathBuf>,
    /// Accept keys from any KMS if app-compose.json pins none, which trusts the host with the keys. Meant for images that run compose files
    /// from dstack's own tools; a file can also allow this itself ("allow_unpinned_kms": true)
    #[arg(long)]
    pub insecure_unpinned_kms: bool,
    /// Accept keys from an unpinned local key provider without verifying its quote, which trusts the host with the keys
    #[arg(long)]
    pub insecure_unverified_provider: bool,
    /// Route to the KMS nodes: direct, vsock:CID:PORT or http://host:port
    #[arg(long, default_value = "direct")]
    pub proxy: String,
    /// DER file of a software root to trust for the nodes' evidence; never use in production
    #[arg(long = "software-root")]
    pub software_roots: Vec<PathBuf>,
    /// Collateral bundle for verifying TDX nodes
    #[arg(long)]
    pub collateral: Option<PathBuf>,
    /// Allowed node measurement, hex; if none is given, only the pin authenticates the cluster
    #[arg(long = "node-measurement")]
    pub node_measurements: Vec<String>,
    /// How long to retry transient failures, in seconds
    #[arg(long, default_value_t = 60)]
    pub patience_s: u64,
    /// Use only the given nodes, and do not discover the other nodes of the pinned cluster
    #[arg(long)]
    pub no_discovery: bool,
    /// os-release of the image
    #[arg(long, default_value = "/etc/os-release")]
    pub os_release: PathBuf,
    /// The kernel's command line
    #[arg(long, default_value = "/proc/cmdline")]
    pub kernel_command_line: PathBuf,
    /// File that names the kernel's clock source, which must be tsc if app-compose.json demands secure_time
    #[arg(long, default_value = crate::setup::time::CLOCK_SOURCE)]
    pub clock_source: PathBuf,
    /// Configuration file of the container engine, to which the host's registry mirror is added
    #[arg(long, default_value = "/etc/docker/daemon.json")]
    pub engine_config: PathBuf,
    /// dstack listener that issues the certificate for the gateway, https://host:port [default: the one that released the keys]
    #[arg(long = "dstack-url", value_delimiter = ',')]
    pub dstack_urls: Vec<String>,
    /// WireGuard configuration file, mode 0600; written if app-compose.json enables a gateway
    #[arg(long, default_value = crate::gateway::CONFIG)]
    pub wireguard_config: PathBuf,
    /// WireGuard key file, mode 0600; generated once per boot
    #[arg(long, default_value = crate::gateway::KEY)]
    pub wireguard_key: PathBuf,
    /// Log filter on standard error
    #[arg(long, default_value = "info")]
    pub log: String,
}
