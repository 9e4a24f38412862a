//! Custodians of a cluster, through the `dstack` command.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::Cluster;
use super::device::value;
use super::error::ClusterError;
use super::process::run;

/// An age key pair for tests, which protects nothing. A passphrase would cost a second for each use.
const AGE_IDENTITY: &str = "AGE-SECRET-KEY-10YXUQGTCU37AES2ZS926PCGRXCJAJY56DY04ET6JHTSL66ZD57KQG4TH65";
pub const AGE_RECIPIENT: &str = "age138fhzhmsh3ryend0ts4dnvdv8r5j6ymwzsrslnw4k6ehu79uas6qheq9eu";

#[derive(Debug, Clone)]
pub struct Custodian {
    pub name: String,
    pub key: PathBuf,
    /// The age identity that opens `key`.
    pub identity: PathBuf,
    /// In hex.
    pub public: String,
}

impl Cluster {
    /// Makes the key file of a custodian.
    pub fn custodian_keygen(&self, name: &str) -> Result<Custodian, ClusterError> {
        let [key, identity] = ["age", "identity"].map(|extension| self.dir().join(format!("{name}.{extension}")));
        let written =
            std::fs::write(&identity, AGE_IDENTITY).and_then(|()| std::fs::set_permissions(&identity, Permissions::from_mode(0o600)));
        written.map_err(|error| ClusterError::file(&identity, error))?;
        let out = run(self.dstack()?.args(["custodian", "keygen", "--recipient", AGE_RECIPIENT, "--out"]).arg(&key))?;
        Ok(Custodian { name: name.to_owned(), key, identity, public: value(&out, "custodian")? })
    }

    /// Names the custodians, with as many approvals as that takes. Returns the state of the action.
    pub fn name_custodians(&self, threshold: u8, custodians: &[Custodian]) -> Result<String, ClusterError> {
        let keys = custodians.iter().flat_map(|custodian| ["--custodian", &custodian.public]);
        self.approved(self.policy("custodians")?.args(["--threshold", &threshold.to_string()]).args(keys))
    }

    /// `dstack custodian VERB` with the key of `custodian`.
    pub fn custodian_command(&self, custodian: &Custodian, verb: &str) -> Result<Command, ClusterError> {
        let mut command = self.dstack()?;
        command.args(["custodian", verb, "--key"]).arg(&custodian.key).arg("--identity").arg(&custodian.identity);
        Ok(command)
    }

    /// Runs `dstack custodian prove`, and returns its output.
    pub fn custodian_prove(&self, custodian: &Custodian) -> Result<String, ClusterError> {
        run(self.custodian_command(custodian, "prove")?.arg("--genesis").arg(self.genesis()))
    }

    /// Gives a cluster without a timelock `count` new custodians, all of whom have proved.
    pub fn proven_custodians(&self, threshold: u8, count: u8) -> Result<Vec<Custodian>, ClusterError> {
        let custodians = (1..=count).map(|number| self.custodian_keygen(&format!("custodian-{number}"))).collect::<Result<Vec<_>, _>>()?;
        self.name_custodians(threshold, &custodians)?;
        custodians.iter().try_for_each(|custodian| self.custodian_prove(custodian).map(drop))?;
        Ok(custodians)
    }

    /// Runs `dstack custodian deal`, and returns the file with the Deals.
    pub fn custodian_deal(&self, custodian: &Custodian, request: &Path) -> Result<PathBuf, ClusterError> {
        let deals = custodian.key.with_extension("deal");
        run(self
            .custodian_command(custodian, "deal")?
            .arg(request)
            .args(["--cluster-id", &self.cluster_id, "--yes", "--out"])
            .arg(&deals))?;
        Ok(deals)
    }
}
