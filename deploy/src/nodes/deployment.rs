//! The file `nodes.toml`, and the configuration that it gives to every node.
//!
//! Every value that reaches a script is checked here. The genesis document's decoder checks the operators and their quorums.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use toml::{Table, Value, toml};

use crate::DeployError;
use crate::gcp::{Placement, is_app_name, is_name};
use crate::nitro::is_address;

const FORM: &str = "`dstack deploy --help` shows the form of the file";
/// Keys of the nodes' configuration that the image, its firewall or the handover decide.
const FIXED: [&str; 7] = ["cluster", "forming", "node.seat", "node.data_dir", "node.listen", "node.software_roots", "dstack.listen"];
/// An image is public.
const SECRET: &str = "dstack.admin.auth_token";

/// The place where a node runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Cloud {
    /// A confidential VM with Intel TDX on Google Cloud.
    Gcp,
    /// An EC2 instance with a NitroTPM.
    Aws,
    /// QEMU on a TDX host of one's own.
    Tdx,
}

impl Cloud {
    /// The platform, as evidence and plans name it.
    #[must_use]
    pub const fn platform(self) -> &'static str {
        match self {
            Self::Gcp => "gcp-tdx",
            Self::Aws => "nitro-tpm",
            Self::Tdx => "tdx",
        }
    }
}

impl fmt::Display for Cloud {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Gcp => "gcp",
            Self::Aws => "aws",
            Self::Tdx => "tdx",
        })
    }
}

/// A checked `nodes.toml`.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Deployment {
    /// Begins the names of the resources that the machines share.
    pub(super) name: String,
    pub(super) ca_algorithm: String,
    pub(super) timelock_s: u64,
    pub(super) operators: Operators,
    /// DER files, relative to `nodes.toml`; only for tests.
    #[serde(default)]
    pub software_roots: Vec<PathBuf>,
    /// `HOST` or `HOST:PORT` of servers with Network Time Security.
    #[serde(default = "time_servers")]
    time_servers: Vec<String>,
    #[serde(default = "data_gb")]
    pub(super) data_gb: u32,
    /// Whether a TD reads its host's ACPI tables, by which the host can run code in it.
    #[serde(default)]
    pub(super) dangerous_use_acpi: bool,
    #[serde(default)]
    pub(super) gcp: Gcp,
    #[serde(default)]
    pub(super) aws: Aws,
    #[serde(rename = "node")]
    pub(super) nodes: Vec<Node>,
    #[serde(default)]
    config: Table,
    #[serde(skip)]
    to: Option<Cloud>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Operators {
    pub k: u8,
    pub r: u8,
    /// Ed25519 public keys, in hex.
    pub keys: Vec<String>,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(super) struct Gcp {
    pub(super) project: String,
    pub(super) machine_type: String,
}

impl Default for Gcp {
    fn default() -> Self {
        Self { project: String::new(), machine_type: "c3-standard-4".to_owned() }
    }
}

#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(super) struct Aws {
    pub(super) instance_type: String,
}

impl Default for Aws {
    fn default() -> Self {
        Self { instance_type: "m6i.large".to_owned() }
    }
}

/// One machine. On a cloud it has a zone, and on a host of one's own the last three values.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Node {
    pub(super) name: String,
    cloud: Option<Cloud>,
    #[serde(default)]
    pub(super) hosts: Vec<String>,
    #[serde(default)]
    pub(super) zone: String,
    /// On Google Cloud, its own project in place of `gcp.project`.
    project: Option<String>,
    /// On AWS, the profile by which `aws` reaches its account.
    pub(super) profile: Option<String>,
    pub(super) address: Option<String>,
    pub(super) platform_identity: Option<String>,
    pub(super) mrtd: Option<String>,
}

/// Three operators of time servers in three countries.
fn time_servers() -> Vec<String> {
    ["time.cloudflare.com", "nts.netnod.se", "ptbtime1.ptb.de"].map(str::to_owned).into()
}

const fn data_gb() -> u32 {
    20
}

impl Deployment {
    /// Reads the text of `nodes.toml`. A node that names no cloud runs on `to`.
    ///
    /// # Errors
    /// [`DeployError::Input`] names the key.
    pub fn parse(text: &str, to: Option<Cloud>) -> Result<Self, DeployError> {
        let line = |error: &toml::de::Error| error.span().and_then(|span| text.get(..span.start)).map(|before| before.split('\n').count());
        let place = |error: &toml::de::Error| line(error).map_or("nodes.toml".to_owned(), |line| format!("nodes.toml, line {line}"));
        let parsed = toml::from_str(text).map_err(|error| DeployError::input(place(&error), error.message(), FORM))?;
        let deployment = Self { to, ..parsed };
        deployment.check().map(|()| deployment)
    }

    pub(super) fn cloud_of(&self, node: &Node) -> Cloud {
        node.cloud.or(self.to).unwrap_or(Cloud::Gcp)
    }

    pub(super) fn project_of<'a>(&'a self, node: &'a Node) -> &'a str {
        node.project.as_deref().unwrap_or(&self.gcp.project)
    }

    pub(super) fn nodes_on(&self, cloud: Cloud) -> impl DoubleEndedIterator<Item = &Node> {
        self.nodes.iter().filter(move |node| self.cloud_of(node) == cloud)
    }

    fn check(&self) -> Result<(), DeployError> {
        const NAME: &str = "give a lower-case letter, and then up to 35 of them, digits and hyphens";
        let refuse = |input: &str, why: String, fix| Err(DeployError::input(input, why, fix));
        let mut names = BTreeSet::new();
        for name in self.nodes.iter().map(|node| &node.name) {
            if !names.insert(name) {
                return refuse("node", format!("two are named {name:?}"), "give each its own name");
            }
        }
        if let Some(name) = names.into_iter().chain([&self.name]).find(|name| !is_app_name(name)) {
            return refuse("name", format!("{name:?} cannot name a cloud's resources"), NAME);
        }
        if !(3..=64).contains(&self.nodes.len()) {
            return refuse("node", format!("a cluster has 3 to 64, got {}", self.nodes.len()), "list each machine as [[node]]");
        }
        let is_server = |server: &String| !server.starts_with('[') && (is_address(server) || is_address(&format!("{server}:1")));
        if !(1..=16).contains(&self.time_servers.len()) || !self.time_servers.iter().all(is_server) {
            return refuse("time_servers", format!("got {:?}", self.time_servers), "give 1 to 16 of HOST or HOST:PORT, in lower case");
        }
        if !(10..=16_384).contains(&self.data_gb) {
            return refuse("data_gb", format!("got {}", self.data_gb), "give 10 to 16384");
        }
        let is_set = |path: &&str| path.split('.').try_fold(&Value::Table(self.config.clone()), |value, key| value.get(key)).is_some();
        if let Some(path) = FIXED.into_iter().find(is_set) {
            return refuse(&format!("config.{path}"), "the image decides this".to_owned(), "leave it out");
        }
        if is_set(&SECRET) {
            return refuse(&format!("config.{SECRET}"), "an image is public, so it can hold no secret".to_owned(), "leave it out");
        }
        self.nodes.iter().try_for_each(|node| self.check_node(node))
    }

    fn check_node(&self, node: &Node) -> Result<(), DeployError> {
        let require = |holds: bool, why: &str, fix| match holds {
            true => Ok(()),
            false => Err(DeployError::input(format!("node {}", node.name), why, fix)),
        };
        require(node.cloud.or(self.to).is_some(), "has no cloud", "give --to, or cloud = \"gcp\", \"aws\" or \"tdx\"")?;
        let (own, cloud) = ([&node.address, &node.platform_identity, &node.mrtd], self.cloud_of(node));
        let why = "has an address, platform_identity or mrtd, which the cloud decides";
        require(cloud == Cloud::Tdx || own == [&None; 3], why, "give it only a zone; further names go into hosts")?;
        require(cloud == Cloud::Gcp || node.project.is_none(), "has a project, but does not run on Google Cloud", "leave it out")?;
        let is_profile = |profile: &str| cloud == Cloud::Aws && is_name(profile, 64);
        let fix = "give one only on AWS, of lower-case letters, digits and hyphens";
        require(node.profile.as_deref().is_none_or(is_profile), "has an unusable profile", fix)?;
        match cloud {
            Cloud::Gcp => {
                let (project, machine_type) = (self.project_of(node).to_owned(), self.gcp.machine_type.clone());
                require(!project.is_empty(), "runs on Google Cloud, but there is no gcp.project", "give its id, such as my-project-123")?;
                Placement { project, zone: node.zone.clone(), machine_type, data_gb: self.data_gb }.check()
            }
            Cloud::Aws => {
                let last = node.zone.rsplit_once('-').map(|(_, last)| last.as_bytes());
                let is_zone = is_name(&node.zone, 32) && matches!(last, Some([b'0'..=b'9', b'a'..=b'z']));
                require(is_zone, &format!("AWS has no zone {:?}", node.zone), "give a zone such as us-east-1a")?;
                // A `g` after the generation stands for ARM. Before the fifth generation, only T3 has a NitroTPM.
                let fits = |family: &str| match family.trim_start_matches(char::is_alphabetic).as_bytes() {
                    [_, b'g', ..] => false,
                    [b'1'..=b'4', ..] => family.starts_with("t3"),
                    _ => true,
                };
                let is_type = |(family, size): (&str, &str)| is_name(&format!("{family}{size}"), 32) && fits(family);
                let why = format!("AWS has no type {:?} with x86-64 and a NitroTPM", self.aws.instance_type);
                require(self.aws.instance_type.split_once('.').is_some_and(is_type), &why, "give one such as m6i.large")
            }
            Cloud::Tdx => {
                let is_hex = |text: &Option<String>, count| {
                    text.as_ref().and_then(|text| hex::decode(text).ok()).is_some_and(|all| all.len() == count)
                };
                require(node.zone.is_empty(), "has a zone, but runs on a host of your own", "leave it out")?;
                require(node.address.as_deref().is_some_and(is_address), "has no address", "give the host's HOST:PORT in lower case")?;
                require(is_hex(&node.platform_identity, 16), "has no platform_identity", "give the host's PPID, 32 hex digits")?;
                require(is_hex(&node.mrtd, 48), "has no mrtd", "give the MRTD of the firmware that you trust, 96 hex digits")
            }
        }
    }

    pub(super) fn warnings(&self) -> Vec<String> {
        let mut zones = BTreeMap::<_, usize>::new();
        self.nodes.iter().filter(|node| !node.zone.is_empty()).for_each(|node| *zones.entry(&node.zone).or_default() += 1);
        let shared = zones.into_iter().filter(|(_, count)| *count > 1);
        let shared =
            shared.map(|(zone, count)| format!("{count} nodes share the zone {zone}: they may stop together, or meet on one host"));
        let threshold = self.nodes.len() / 2 + 1;
        let rules = [
            (self.nodes.len() < 5, "with fewer than five nodes, two restarts at once lose the roots until the custodians restore them"),
            (
                self.nodes_on(Cloud::Aws).count() >= threshold,
                "enough nodes run on AWS to give it the roots: a NitroTPM hides no memory from AWS",
            ),
            (self.time_servers.len() < 3, "with fewer than three time servers, one of them decides the nodes' time"),
            (self.dangerous_use_acpi, "dangerous_use_acpi lets the host of a TD read its share"),
            (!self.software_roots.is_empty(), "the nodes trust software roots, so no hardware stands behind their evidence"),
        ];
        shared
            .chain(self.shared_account(threshold))
            .chain(rules.into_iter().filter(|(applies, _)| *applies).map(|(_, text)| text.to_owned()))
            .collect()
    }

    /// A warning if the administrator of one project or account can stop, delete or rebuild `threshold` nodes.
    fn shared_account(&self, threshold: usize) -> Option<String> {
        let projects = self.nodes_on(Cloud::Gcp).map(|node| ("project", self.project_of(node)));
        let profiles = self.nodes_on(Cloud::Aws).map(|node| ("profile", node.profile.as_deref().unwrap_or("default")));
        let mut counts = BTreeMap::<_, usize>::new();
        for account in projects.chain(profiles) {
            *counts.entry(account).or_default() += 1;
        }
        let ((key, name), count) = counts.into_iter().find(|(_, count)| *count >= threshold)?;
        Some(format!(
            "{count} nodes share the {key} {name}, and {threshold} hold the roots: its administrator can destroy them, and supplies their \
             disks and network; give each node its own `{key}`"
        ))
    }

    /// The `node.toml` of an image. `software_roots` are paths in it.
    pub(super) fn node_config(&self, cloud: Cloud, software_roots: Vec<String>) -> String {
        let device = match cloud {
            // The firmware's log is in an ACPI table. No verifier needs it, or the TPM's.
            Cloud::Gcp => "gcp;ccel=none;tpm-log=none",
            Cloud::Tdx => "tdx;ccel=none",
            Cloud::Aws => "nitro-tpm",
        };
        let operators = self.operators.keys.clone();
        let mut config = toml! {
            [cluster]
            genesis = "/run/cluster/genesis.bin"
            [forming]
            operators = operators
            [node]
            device = device
            data_dir = "/data/node"
            listen = "0.0.0.0:7001"
            admin_listen = "0.0.0.0:7101"
            software_roots = software_roots
            [dstack]
            listen = "0.0.0.0:8000"
        };
        // A node of a cluster without a root CA refuses to start with a listener for dstack's guests.
        if self.ca_algorithm == "none" {
            config.remove("dstack");
        }
        merge(&mut config, self.config.clone());
        config.to_string()
    }

    /// The `chrony.conf` of an image. A majority of the servers must agree. The first time is the host's, so the first certificates are
    /// checked without their dates.
    pub(super) fn time_config(&self) -> String {
        let servers = self.time_servers.iter().map(|server| server.split_once(':').unwrap_or((server, "4460")));
        let servers = String::from_iter(servers.map(|(host, port)| format!("server {host} iburst nts ntsport {port}\n")));
        let majority = self.time_servers.len() / 2 + 1;
        format!(
            "{servers}minsources {majority}\nmakestep 1 -1\nnocerttimecheck 1\ncmdport 0\nbindcmdaddress /\npidfile /run/chrony/pid\nuser nobody\n"
        )
    }
}

fn merge(into: &mut Table, from: Table) {
    for (key, value) in from {
        match (into.get_mut(&key), value) {
            (Some(Value::Table(into)), Value::Table(from)) => merge(into, from),
            (_, value) => drop(into.insert(key, value)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOOD: &str = r#"name = "kms"
ca_algorithm = "p256"
timelock_s = 0
operators = { k = 1, r = 1, keys = ["01"] }
gcp.project = "my-project"
node = [
    { name = "a", zone = "us-central1-a" },
    { name = "b", cloud = "aws", zone = "us-east-1a" },
    { name = "c", cloud = "tdx", address = "c.example:7001", platform_identity = "PPID", mrtd = "MRTD" },
]
"#;

    fn parse(text: &str) -> Result<Deployment, DeployError> {
        Deployment::parse(&text.replace("PPID", &"0a".repeat(16)).replace("MRTD", &"0b".repeat(48)), Some(Cloud::Gcp))
    }

    #[test]
    fn each_mistake_has_its_sentence() {
        for (good, bad, sentence) in [
            ("timelock_s", "timelock", "nodes.toml, line 3: unknown field `timelock`"),
            ("\"aws\"", "\"azure\"", "nodes.toml, line 8: unknown variant `azure`"),
            ("\"kms\"", "\"kms; reboot\"", "name: \"kms; reboot\" cannot name"),
            ("\"b\"", "\"a\"", "node: two are named \"a\""),
            ("    { name = \"a\"", "#", "node: a cluster has 3 to 64, got 2"),
            ("gcp.project = \"my-project\"", "", "node a: runs on Google Cloud, but there is no gcp.project"),
            ("gcp.", "aws.instance_type = \"m7g.large\"\ngcp.", "node b: AWS has no type"),
            ("gcp.", "aws.instance_type = \"t2.micro\"\ngcp.", "node b: AWS has no type"),
            ("us-central1-a", "us-central1", "zone: Google Cloud does not accept"),
            ("us-east-1a", "us-east-1", "node b: AWS has no zone"),
            ("gcp.", "aws.instance_type = \"m6i.$x\"\ngcp.", "node b: AWS has no type"),
            ("\"a\",", "\"a\", address = \"a:1\",", "node a: has an address"),
            ("\"a\",", "\"a\", project = \"p; reboot\",", "project: Google Cloud does not accept"),
            ("\"b\",", "\"b\", project = \"my-other\",", "node b: has a project"),
            ("\"b\",", "\"b\", profile = \"$x\",", "node b: has an unusable profile"),
            ("c.example:7001", "c.example", "node c: has no address"),
            ("MRTD", "00", "node c: has no mrtd"),
            ("gcp.", "time_servers = [\"a\\nserver b\"]\ngcp.", "time_servers: got"),
            ("gcp.", "config.node.data_dir = \"/\"\ngcp.", "config.node.data_dir: the image decides this"),
            ("gcp.", "config.dstack.admin.auth_token = \"x\"\ngcp.", "config.dstack.admin.auth_token: an image is public"),
        ] {
            let error = parse(&GOOD.replacen(good, bad, 1)).unwrap_err().to_string();
            assert!(error.starts_with(sentence), "{error}");
        }
        assert_eq!(Deployment::parse(GOOD, None).unwrap_err().to_string(), "node a: has no cloud");
    }

    #[test]
    fn a_threshold_of_nodes_in_one_project_is_warned_of() {
        let warns = |second: &str| {
            let text = GOOD.replace(r#"cloud = "aws", zone = "us-east-1a""#, &format!(r#"zone = "us-east5-b"{second}"#));
            parse(&text).unwrap().warnings().iter().any(|warning| warning.starts_with("2 nodes share the project my-project"))
        };
        assert_eq!(["", r#", project = "my-project""#, r#", project = "my-other""#].map(warns), [true, true, false]);
    }

    #[test]
    fn only_a_cluster_with_a_root_ca_listens_for_guests_of_dstack() {
        let listens = |text: &str| parse(text).unwrap().node_config(Cloud::Gcp, Vec::new()).contains("[dstack]");
        assert_eq!([GOOD, &GOOD.replace("\"p256\"", "\"none\"")].map(listens), [true, false]);
    }

    #[test]
    fn own_settings_are_added_to_those_of_the_image() {
        let deployment = parse(&format!("{GOOD}config.node.log_level = \"debug\"")).unwrap();
        let config: Table = deployment.node_config(Cloud::Aws, Vec::new()).parse().unwrap();
        assert_eq!(["log_level", "device"].map(|key| config["node"][key].as_str()), [Some("debug"), Some("nitro-tpm")]);
    }
}
