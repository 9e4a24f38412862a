//! Sealed files through the programs: `dstack secret` for their owner, who is the first operator, and `dstack-util open` beside an agent.

use std::path::Path;
use std::process::Command;

use super::Cluster;
use super::agent::Agent;
use super::error::ClusterError;
use super::plan::Operator;

impl Cluster {
    /// `dstack secret seal` or `dstack secret recipient`, in the cluster's directory. `app_ids` are separated by commas.
    pub fn secret(&self, verb: &str, name: &str, app_ids: &str) -> Result<Command, ClusterError> {
        let mut command = self.dstack()?;
        command.args(["secret", verb, name, "--app", app_ids, "--pin"]).arg(self.pin()?).arg("--key").arg(&self.owner()?.key);
        command.current_dir(self.dir());
        Ok(command)
    }

    /// Opens `<name>.age` of the cluster's directory into `output`, as a container of the agent's guest would.
    pub fn open(&self, agent: &Agent, name: &str, output: &Path) -> Result<Command, ClusterError> {
        let mut command = Command::new(self.binaries.path("dstack-util")?);
        command.args(["open", &format!("{name}.age"), "--name", name, "--signer", &self.owner()?.public_key]);
        command.arg("--config").arg(agent.util_config()).arg("--output").arg(output).current_dir(self.dir());
        Ok(command)
    }

    fn owner(&self) -> Result<&Operator, ClusterError> {
        self.operators.first().ok_or_else(|| ClusterError::unexpected("cluster", "no operator"))
    }
}
