//! Total loss and recovery of a cluster, through the `dstack` command.

use std::path::{Path, PathBuf};
use std::process::Command;

use super::custodians::Custodian;
use super::device::value;
use super::error::ClusterError;
use super::process::run;
use super::wait::until;
use super::{Cluster, FORMING};

/// The variable that sets `cluster.recovery`.
const RECOVERY_VARIABLE: &str = "DSTACK_KMS__CLUSTER__RECOVERY";

impl Cluster {
    /// Runs `dstack backup pull` into a new folder, and returns it.
    pub fn pull_backup(&self) -> Result<PathBuf, ClusterError> {
        let out = self.unused("backup");
        run(self.with_genesis(["backup", "pull"])?.arg("--out").arg(&out))?;
        Ok(out)
    }

    /// Waits until the export of seat `surviving` is current, kills all nodes and wipes all other disks. Returns the surviving disk.
    pub fn destroy(&mut self, surviving: u16) -> Result<PathBuf, ClusterError> {
        let (data, disk) = (self.node(surviving).data_dir(), self.unused("disk"));
        until("a current export", FORMING, || run(self.with_genesis(["backup", "verify"])?.arg("--data").arg(&data)))?;
        self.nodes.iter_mut().for_each(|node| node.kill());
        std::fs::rename(&data, &disk).map_err(|error| ClusterError::file(&disk, error))?;
        self.wipe()?;
        Ok(disk)
    }

    /// Kills all nodes and removes their data folders.
    pub fn wipe(&mut self) -> Result<(), ClusterError> {
        self.nodes.iter_mut().for_each(|node| node.kill());
        let mut folders = self.nodes.iter().map(|node| node.data_dir()).filter(|data| data.exists());
        folders.try_for_each(|data| std::fs::remove_dir_all(&data).map_err(|error| ClusterError::file(&data, error)))
    }

    /// Recovers the cluster from `disk` on the same machines, and waits until all nodes are ready.
    pub fn recover(&mut self, disk: &Path, custodians: &[Custodian]) -> Result<(), ClusterError> {
        let recovered = self.plan_recovery(disk, &[])?;
        self.use_recovery(&recovered);
        self.start_all()?;
        self.complete_recovery(custodians)
    }

    /// Runs `dstack recover plan` with `more` arguments, and `approve` until enough operators have signed. Returns the new genesis folder.
    pub fn plan_recovery(&self, disk: &Path, more: &[&str]) -> Result<PathBuf, ClusterError> {
        let out = self.unused("recovered");
        for (place, operator) in self.operators.iter().enumerate() {
            let mut command = self.with_genesis(["recover", if place == 0 { "plan" } else { "approve" }])?;
            match place {
                0 => command.arg("--data").arg(disk).args(more).arg("--out"),
                _ => command.args(more.iter().filter(|argument| argument.starts_with("--accept-"))).arg("--recovered"),
            };
            if value(&run(command.arg(&out).args(["--yes", "--key"]).arg(&operator.key))?, "state")? == "approved" {
                break;
            }
        }
        Ok(out)
    }

    /// Makes `recovered` the genesis folder of all commands, and of each node from its next start.
    pub fn use_recovery(&mut self, recovered: &Path) {
        recovered.clone_into(&mut self.genesis);
        for node in &mut self.nodes {
            node.environment.retain(|(name, _)| name != RECOVERY_VARIABLE);
            node.environment.push((RECOVERY_VARIABLE.to_owned(), recovered.join("recovery.bin").display().to_string()));
        }
    }

    /// Makes the stopped nodes and all commands those of the scratch cluster that `recover plan --rehearse` wrote to `scratch`.
    pub fn use_rehearsal(&mut self, scratch: &Path, cluster_id: &str) -> Result<(), ClusterError> {
        let [old, new] = [self.genesis.as_path(), scratch].map(|folder| format!("{}/", folder.display()));
        (self.genesis, self.cluster_id) = (scratch.to_owned(), cluster_id.to_owned());
        self.pin.take().map_or(Ok(()), |pin| std::fs::remove_file(&pin).map_err(|error| ClusterError::file(&pin, error)))?;
        self.nodes.iter().try_for_each(|node| node.reconfigure(&old, &new))
    }

    /// Fetches the request from the new nodes, and returns the files that `custodians` deal for it.
    pub fn recovery_deals(&self, custodians: &[Custodian]) -> Result<Vec<PathBuf>, ClusterError> {
        let request = self.unused("request");
        run(self.recover_submit()?.arg("--request-out").arg(&request))?;
        custodians.iter().map(|custodian| self.custodian_deal(custodian, &request)).collect()
    }

    /// Has `custodians` deal to the running nodes, and waits until these are ready.
    pub fn complete_recovery(&mut self, custodians: &[Custodian]) -> Result<(), ClusterError> {
        run(self.recover_submit()?.args(self.recovery_deals(custodians)?))?;
        self.wait_ready(FORMING)
    }

    /// `dstack recover submit`, without its files.
    pub fn recover_submit(&self) -> Result<Command, ClusterError> {
        let mut command = self.with_genesis(["recover", "submit"])?;
        command.args(["--timeout", &format!("{}s", FORMING.as_secs())]);
        Ok(command)
    }

    /// A `dstack` command with `--genesis`.
    pub fn with_genesis(&self, words: [&str; 2]) -> Result<Command, ClusterError> {
        let mut command = self.dstack()?;
        command.args(words).arg("--genesis").arg(&self.genesis);
        Ok(command)
    }

    fn unused(&self, stem: &str) -> PathBuf {
        (1..u32::MAX).map(|number| self.dir.join(format!("{stem}-{number}"))).find(|path| !path.exists()).unwrap_or_default()
    }
}
