//! A workload without an agent: `dstack-util get-keys` on an emulated machine.

use std::path::{Path, PathBuf};
use std::process::Command;

use super::Cluster;
use super::agent::check_values;
use super::app::App;
use super::error::ClusterError;
use super::process::run;

/// Keys that the utility wrote to a file, which stays in the cluster's directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyFile {
    pub path: PathBuf,
    /// The key check values by class.
    pub check_values: Vec<(String, String)>,
}

/// A `dstack-util get-keys` command that can run repeatedly, and on another thread than the cluster's.
#[derive(Debug)]
pub struct KeyFetcher {
    pub command: Command,
    path: PathBuf,
    kcv: PathBuf,
}

impl KeyFetcher {
    /// Names a folder with the cluster's signed records.
    pub fn use_records(&mut self, folder: &Path) {
        self.command.arg("--cluster-dir").arg(folder);
    }

    /// Fetches the keys as a new guest would, without the files of an earlier run.
    pub fn fetch_anew(&mut self) -> Result<KeyFile, ClusterError> {
        let _may_not_exist = [&self.path, &self.kcv].map(std::fs::remove_file);
        self.fetch()
    }

    fn fetch(&mut self) -> Result<KeyFile, ClusterError> {
        run(&mut self.command)?;
        Ok(KeyFile { path: self.path.clone(), check_values: check_values(&self.kcv)? })
    }
}

impl Cluster {
    /// Fetches the app's keys on `machine` into a new file `<name>.keys.json`.
    pub fn fetch_keys(&self, machine: &str, app: &App, name: &str) -> Result<KeyFile, ClusterError> {
        self.key_fetcher(machine, app, name)?.fetch()
    }

    /// Prepares the command of [`Self::fetch_keys`].
    pub fn key_fetcher(&self, machine: &str, app: &App, name: &str) -> Result<KeyFetcher, ClusterError> {
        let (path, kcv) = (self.dir().join(format!("{name}.keys.json")), self.dir().join(format!("{name}.kcv.json")));
        let mut command = Command::new(self.binaries.path("dstack-util")?);
        command.args(["get-keys", "--kms-url", &self.kms_urls(), "--device", &self.device.text(machine), "--compose"]).arg(&app.compose);
        for root in self.device.roots() {
            command.arg("--software-root").arg(root);
        }
        command.arg("--collateral").arg(self.device.collateral()).arg("--output").arg(&path).arg("--kcv-file").arg(&kcv);
        Ok(KeyFetcher { command, path, kcv })
    }
}
