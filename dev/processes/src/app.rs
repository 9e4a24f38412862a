//! Measurement and registration of apps through the `dstack` command.

use std::path::{Path, PathBuf};
use std::process::Command;

use super::Cluster;
use super::device::value;
use super::error::ClusterError;
use super::process::run;
use super::spec::MachineKind;
use dstack_emulator::guest_image;

/// A measured app.
#[derive(Debug, Clone)]
pub struct App {
    /// The path of `app-compose.json`.
    pub compose: PathBuf,
    /// The hash that a policy lists, in hex: of the document on TDX, of the image on Nitro.
    pub compose_hash: String,
    /// In hex.
    pub app_id: String,
    pub kind: MachineKind,
    pub name: String,
}

/// Arguments of `dstack policy propose` for guests of software TEEs. They allow the emulated OS image, and all key classes after the boot,
/// because emulated agents request their keys only then.
pub fn emulated_guests(kind: MachineKind) -> Vec<String> {
    let image = match kind {
        MachineKind::Tdx | MachineKind::GcpTdx => vec!["--os-image".to_owned(), hex::encode(guest_image())],
        // An enclave's image is its compose hash.
        MachineKind::Nitro => Vec::new(),
    };
    [vec!["--boot-only".to_owned(), "none".to_owned()], image].concat()
}

const ACCEPTED: [&str; 2] = ["--accept", "separate-app"];

impl Cluster {
    /// Measures a docker-compose file with this cluster's pin in it. Fails before [`Cluster::init`].
    pub fn measure(&self, name: &str, docker_compose: &Path, kind: MachineKind) -> Result<App, ClusterError> {
        let compose = self.dir().join(format!("{name}-app-compose.json"));
        let mut command = self.dstack()?;
        command.args(["app", "measure"]).arg(docker_compose).args(["--name", name, "--pin"]).arg(self.pin()?);
        if kind == MachineKind::Nitro {
            // threshold.md §2.2: Nitro has no instance id.
            command.arg("--no-instance-id");
        }
        let mut out = run(command.arg("--force").arg("--out").arg(&compose))?;
        let app_id = value(&out, "app_id")?;
        if kind == MachineKind::Nitro {
            // Nitro attests only the image, and the emulated machine measures the document as its image.
            let mut measure = Command::new(self.binaries.path("dstack-emulator")?);
            out = run(measure.args(["measure", "--platform", "nitro", "--compose"]).arg(&compose))?;
        }
        Ok(App { compose, compose_hash: value(&out, "compose_hash")?, app_id, kind, name: name.to_owned() })
    }

    /// Registers or updates an app with `compose_hashes`, all key classes and any path. Returns the state of the action.
    pub fn register(&self, app: &App, compose_hashes: &[&str]) -> Result<String, ClusterError> {
        let mut command = self.policy("propose")?;
        command.args(["--app-id", &app.app_id, "--name", &app.name, "--platform", app.kind.name()]);
        // The caller names the id, and may give several apps one name.
        command.args(emulated_guests(app.kind)).args(ACCEPTED);
        command.args(["--path", "prefix:", "--compose-hash", &compose_hashes.join(",")]);
        if self.dstack_urls().is_empty() {
            command.args(["--class", "disk,env,k256,custom"]);
        } else {
            // The app CA's key is derived where `SignCert` is served.
            command.args(["--class", "disk,env,k256,custom,p256", "--allow-legacy"]);
        }
        self.approved(&mut command)
    }

    /// Runs a proposal, and has further operators approve it while it is pending. Returns the state of the action.
    pub(super) fn approved(&self, proposal: &mut Command) -> Result<String, ClusterError> {
        let mut out = run(proposal)?;
        for operator in self.operators.iter().skip(1) {
            if value(&out, "state")? == "pending" {
                let approve = ["policy", "approve", &value(&out, "action")?, "--yes", "--genesis"];
                out = run(self.dstack()?.args(approve).arg(self.genesis()).arg("--key").arg(&operator.key).args(ACCEPTED))?;
            }
        }
        value(&out, "state")
    }

    /// Runs a proposal, and has further operators approve it. Fails unless it is applied.
    pub fn apply(&self, proposal: &mut Command) -> Result<(), ClusterError> {
        match self.approved(proposal)? {
            state if state == "applied" => Ok(()),
            state => Err(ClusterError::unexpected("the proposal", state)),
        }
    }

    /// Revokes an app. Returns the state of the action.
    pub fn revoke(&self, app_id: &str) -> Result<String, ClusterError> {
        value(&run(self.policy("revoke")?.args(["--app-id", app_id]))?, "state")
    }

    /// `dstack policy` with the first operator's key.
    pub fn policy(&self, what: &str) -> Result<Command, ClusterError> {
        self.proposal(&["policy", what])
    }

    /// `dstack generation` with the first operator's key.
    pub fn generation(&self, what: &str, generation: u32) -> Result<Command, ClusterError> {
        self.proposal(&["generation", what, &generation.to_string()])
    }

    /// A command of the first operator that proposes an action.
    pub fn proposal(&self, words: &[&str]) -> Result<Command, ClusterError> {
        let key = self.operators.first().ok_or_else(|| ClusterError::unexpected("cluster", "no operator"))?;
        let mut command = self.dstack()?;
        command.args(words).arg("--genesis").arg(self.genesis()).arg("--key").arg(&key.key).arg("--yes");
        Ok(command)
    }
}
