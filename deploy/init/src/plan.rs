//! The contract between `dstack build`, the enclave's first process and the parent: paths, ports, and what to run.
//!
//! The plan is part of the measured image. The builder has validated it, and has resolved users and symbolic links.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The [`Plan`], as JSON.
pub const PLAN: &str = "/dstack/plan.json";
/// The last file of the ramdisk, whose content is its path. A kernel with too little memory boots with a part of its ramdisk.
pub const LAST_FILE: &str = "/~end";
pub const AGENT: &str = "/dstack/dstack-agent";
pub const AGENT_CONFIG: &str = "/dstack/agent.toml";
pub const SOCKET_FOLDER: &str = "/run/dstack";
pub const SOCKET: &str = "/run/dstack/dstack.sock";
/// Folder of the [`CLUSTER_FILES`] in the enclave.
pub const CLUSTER_FOLDER: &str = "/run/cluster";
/// Files that the parent supplies at boot. They change during the life of an image, and the agent verifies their signatures.
pub const CLUSTER_FILES: [&str; 3] = ["collateral.json", "genesis.bin", "roster.bin"];

/// Folder of `dstack-util` and of all that it needs to open sealed files. dstack's OS has it under the same name.
pub const UTIL_FOLDER: &str = "/dstack/util";
/// The file in that folder that names the parent's proxy.
pub const PROXY_FILE: &str = "proxy.txt";
/// Folder of the opened secrets: a file for each, or for a file of variables a folder with a file for each variable.
pub const SECRETS_FOLDER: &str = "/run/sealed";

/// Port of the CONNECT proxy: on the parent's vsock, and on the enclave's loopback.
pub const PROXY_PORT: u16 = 3128;
/// The parent's vsock port for the [`CLUSTER_FILES`].
pub const FILES_PORT: u16 = 3129;
/// The parent's vsock port at which `nitro-cli` waits for the heartbeat.
pub const HEARTBEAT_PORT: u16 = 9000;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Plan {
    pub services: BTreeMap<String, Service>,
    /// TCP ports that the parent may reach by the vsock port of the same number.
    pub ports: Vec<u16>,
    /// Each `host:port`, in lower case, that the services may reach through the proxy.
    pub egress: Vec<String>,
    /// The sealed files and signatures that the parent supplies. `None` in an image without [`UTIL_FOLDER`].
    pub sealed_files: Option<Vec<String>>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Service {
    /// Folder of its files. The other paths are relative to it.
    pub root: String,
    /// The program and its arguments.
    pub command: Vec<String>,
    pub environment: BTreeMap<String, String>,
    /// The variables whose values have secrets in them, each as the parts of its value.
    pub sealed_environment: BTreeMap<String, Vec<ValuePart>>,
    pub working_dir: String,
    pub user: User,
    /// Whether it runs without any capability, instead of those that Docker grants.
    pub drops_capabilities: bool,
    pub is_read_only: bool,
    pub binds: Vec<Bind>,
    /// Mount point and options of each tmpfs.
    pub tmpfs: Vec<(String, String)>,
    pub depends_on: BTreeMap<String, Condition>,
    pub restart: Restart,
    pub health_check: Option<HealthCheck>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ValuePart {
    Text(String),
    /// The content of a file below [`SECRETS_FOLDER`], or `if_empty`.
    Secret {
        path: String,
        if_empty: String,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct User {
    pub uid: u32,
    pub gid: u32,
    pub groups: Vec<u32>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Bind {
    /// Path outside the service's root.
    pub source: String,
    pub target: String,
    pub is_read_only: bool,
}

/// What a service waits for. The names are those of the compose specification.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Condition {
    #[serde(rename = "service_started")]
    Started,
    #[serde(rename = "service_healthy")]
    Healthy,
    #[serde(rename = "service_completed_successfully")]
    Completed,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Restart {
    Never,
    Always,
    OnFailure { attempts_max: Option<u32> },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HealthCheck {
    pub command: Vec<String>,
    /// Limit of one run.
    pub timeout_ms: u64,
    /// Time within which one run must succeed.
    pub deadline_ms: u64,
}
