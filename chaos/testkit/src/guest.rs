//! The `guest` subcommand: a cluster and an agent for an external test suite.
//!
//! The suite gets their addresses in environment variables, which `conformance/README.md` describes.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, bail, ensure};
use dstack_processes::{Agent, Cluster, ClusterSpec, MachineKind, PLAIN_HOST, free_port};
use serde_json::Value;

use dstack_dev::dev;

#[derive(clap::Args)]
pub(crate) struct Suite {
    /// Folder with the example apps.
    #[arg(long)]
    examples: PathBuf,
    /// Run the nodes in emulated Nitro enclaves instead of TDs.
    #[arg(long)]
    nitro: bool,
    /// Give the root CA a P-256 key instead of an Ed25519 key.
    #[arg(long)]
    p256: bool,
    /// The command.
    #[arg(required = true, trailing_var_arg = true)]
    command: Vec<String>,
}

/// Runs the suite's command against a new cluster, and fails if the command does.
pub(crate) fn run(suite: &Suite) -> anyhow::Result<()> {
    let (mut cluster, readonly_urls) = start(suite)?;
    let app = dev::register(&cluster, "web-db", &suite.examples.join("web-db/docker-compose.yml"))?;
    let agent = Agent::start(&cluster, &dev::instance(&app, "web-db"))?;
    // A second instance gets the same env key, which the suite needs to check decryption.
    let keys = cluster.fetch_keys("beside", &app, "beside")?;

    let url = cluster.dstack_urls().into_iter().next().context("the nodes serve no guests of dstack")?;
    let root = cluster.dir().join("root-ca.pem");
    // The native client has checked this certificate against the attested pin.
    std::fs::write(&root, member(&keys.path, "ca_cert")?)?;

    let (program, arguments) = suite.command.split_first().context("no command")?;
    println!("guest ready: app {}, agent {}, KMS {url}", app.app_id, agent.socket().display());
    let status = Command::new(program)
        .args(arguments)
        .envs(dev::variables(&mut cluster, &app, &agent)?)
        .env("CONFORMANCE_KMS_URL", &url)
        .env("CONFORMANCE_KMS_URLS", cluster.dstack_urls().join(","))
        .env("CONFORMANCE_READONLY_URLS", readonly_urls.join(","))
        .env("CONFORMANCE_HOST_WITHOUT_EVIDENCE", PLAIN_HOST)
        .env("CONFORMANCE_ROOT_CA", &root)
        .env("CONFORMANCE_APP_ID", &app.app_id)
        .env("CONFORMANCE_ID_PUB", member(cluster.pin()?, "id_pub")?)
        .env("CONFORMANCE_APP_KEYS", &keys.path)
        .env("CONFORMANCE_APP_COMPOSE", &app.compose)
        .env("CONFORMANCE_TDX_MACHINE", cluster.device.socket("beside"))
        .env("CONFORMANCE_NITRO_MACHINE", cluster.device.socket("signer"))
        .env("CONFORMANCE_DSTACK", cluster.binaries.path("dstack")?)
        .env("CONFORMANCE_GENESIS", cluster.genesis())
        .status()
        .with_context(|| format!("cannot start {program}"))?;
    cluster.check_running()?;
    if !status.success() {
        for name in ["web-db", "node-1", "node-2", "node-3"] {
            let text = std::fs::read_to_string(cluster.dir().join(format!("{name}.log"))).unwrap_or_default();
            let lines: Vec<&str> = text.lines().collect();
            eprintln!("── the end of {name}'s log\n{}", lines.get(lines.len().saturating_sub(15)..).unwrap_or_default().join("\n"));
        }
        bail!("{program} ended with {status}");
    }
    agent.stop()?;
    for (seat, status) in cluster.terminate_all()? {
        ensure!(status.success(), "node {seat} ended with {status}");
    }
    Ok(())
}

/// Forms a cluster at the demo's address and waits for its server certificates. Also returns the URLs of the read-only listeners.
fn start(suite: &Suite) -> anyhow::Result<(Cluster, Vec<String>)> {
    let mut spec = ClusterSpec {
        kind: if suite.nitro { MachineKind::Nitro } else { MachineKind::Tdx },
        ca_algorithm: if suite.p256 { "p256" } else { "ed25519" },
        ..dev::spec()
    };
    spec.guests.push(("beside".to_owned(), MachineKind::Tdx));
    let mut cluster = Cluster::plan(&spec)?;
    let mut readonly_urls = Vec::new();
    for node in cluster.nodes() {
        let address = SocketAddr::from((spec.node_ip, free_port()?));
        node.reconfigure("[dstack]\n", &format!("[dstack]\nreadonly.listen = \"{address}\"\n"))?;
        readonly_urls.push(format!("https://{address}"));
    }
    dev::form(&mut cluster)?;
    Ok((cluster, readonly_urls))
}

/// A text member of a JSON file.
fn member(file: &Path, name: &str) -> anyhow::Result<String> {
    let document: Value = serde_json::from_slice(&std::fs::read(file)?)?;
    Ok(document.get(name).and_then(Value::as_str).with_context(|| format!("{} has no {name}", file.display()))?.to_owned())
}
