//! Arguments of the subcommands that encrypt and decrypt files.

use std::path::PathBuf;

use clap::Args;

use super::Connection;

pub(super) const OPEN_HELP: &str = "The output must be new. It gets mode 0600, and appears only after the whole file has verified. \
    In a service that mounts /dstack/util and the agent's socket, the copy in that folder needs no options for the cluster.\n\n\
    Exit status: 0 opened; 1 bad settings or I/O; 3 refused, by the cluster or because the file is not the expected one; 4 no node served.\n\n\
    Example: /dstack/util/dstack-util open weights.age -o /dev/shm/model.safetensors --name weights --signer HEX";

/// Arguments of `open`.
#[derive(Debug, Args)]
pub struct Open {
    /// The sealed file, or - for standard input
    pub input: PathBuf,
    /// Output file, best in a tmpfs
    #[arg(short, long)]
    pub output: PathBuf,
    /// Name under which its owner sealed it
    #[arg(long)]
    pub name: String,
    /// Public key of its owner, 64 hex digits; it protects only if it is in the measured compose file or image
    #[arg(long, value_name = "HEX", value_parser = public_key, required_unless_present = "unsigned")]
    pub signer: Option<[u8; 32]>,
    /// Accept a file without a signer, which anybody can have made
    #[arg(long, conflicts_with = "signer")]
    pub unsigned: bool,
    /// The owner's signature [default: the input's name with .sig]
    #[arg(long, value_name = "FILE")]
    pub signature: Option<PathBuf>,
    /// Refuse older versions
    #[arg(long, default_value_t = 0)]
    pub min_version: u64,
    #[command(flatten, next_help_heading = "Cluster")]
    pub connection: Connection,
}

/// Arguments of `open-secrets`.
#[derive(Debug, Args)]
pub struct OpenSecrets {
    /// Folder for the plaintexts, in a tmpfs
    #[arg(long, value_name = "DIR")]
    pub into: PathBuf,
    /// dstack's .user-config with the sealed files; the plaintexts then get the paths that the compose file names
    #[arg(long, value_name = "FILE", requires = "compose")]
    pub user_config: Option<PathBuf>,
    #[command(flatten, next_help_heading = "Cluster")]
    pub connection: Connection,
}

/// Arguments of `encrypt`.
#[derive(Debug, Args)]
pub struct Encrypt {
    /// A dstack listener of the KMS, https://host:port
    #[arg(long)]
    pub kms_url: String,
    /// App id, 40 hex digits
    #[arg(long)]
    pub app_id: String,
    /// The KMS's secp256k1 public key, hex: id_pub in the cluster's pin
    #[arg(long)]
    pub kms_pubkey: String,
    /// Root CA certificate of the KMS, PEM, to authenticate the connection too
    #[arg(long)]
    pub root_ca: Option<PathBuf>,
    /// Input file [default: standard input]
    #[arg(short, long)]
    pub input: Option<PathBuf>,
    /// Output file [default: standard output]
    #[arg(short, long)]
    pub output: Option<PathBuf>,
}

/// Arguments of `decrypt`.
#[derive(Debug, Args)]
pub struct Decrypt {
    /// Input file, from `encrypt` or in the format of .encrypted-env [default: standard input]
    #[arg(short, long)]
    pub input: Option<PathBuf>,
    /// Output file, mode 0600 [default: standard output, which is complete only with exit status 0]
    #[arg(short, long)]
    pub output: Option<PathBuf>,
    /// The input is in hex
    #[arg(long)]
    pub hex: bool,
    /// Keys file that setup or get-keys wrote
    #[arg(long, value_name = "FILE", default_value = "/dstack/.host-shared/.appkeys.json")]
    pub app_keys: PathBuf,
}

/// Parses an owner's Ed25519 key.
pub fn public_key(text: &str) -> Result<[u8; 32], String> {
    hex::FromHex::from_hex(text).map_err(|_| "expected the signer's public key in 64 hex digits".to_owned())
}
