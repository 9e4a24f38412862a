//! Cluster definition: genesis document, first collateral bundle and trust roots.
//!
//! Owns: the check that the three belong together. Never: changes after genesis; what may change is replicated state.

use std::collections::BTreeSet;

use dstack_attest::TrustRoots;
use dstack_protocol::command::Command;
use dstack_protocol::genesis::{Genesis, collateral_id};
use dstack_protocol::{ClusterId, Wire as _};

/// The inputs that every node of a cluster starts with. They must be equal on all nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterDefinition {
    genesis: Genesis,
    document: Vec<u8>,
    collateral: Vec<u8>,
    cluster_id: ClusterId,
    roots: TrustRoots,
}

impl ClusterDefinition {
    /// Checks that document and bundle belong together.
    ///
    /// # Errors
    /// A message that names the invalid one.
    pub fn new(document: &[u8], collateral: &[u8]) -> Result<Self, String> {
        let genesis = Genesis::decode(document).map_err(|error| format!("genesis document: {error}"))?;
        if genesis.collateral_id != collateral_id(collateral) {
            return Err("the collateral bundle is not the one that the genesis document names".to_owned());
        }
        let cluster_id = genesis.cluster_id();
        Ok(Self { genesis, document: document.to_vec(), collateral: collateral.to_vec(), cluster_id, roots: TrustRoots::production() })
    }

    /// Adds the software roots that the genesis document names. All nodes verify pinned collateral under these roots.
    ///
    /// # Errors
    /// A message that names a missing or unexpected root.
    pub fn with_roots(mut self, roots: TrustRoots) -> Result<Self, String> {
        let given: BTreeSet<[u8; 32]> = roots.iter().filter(|root| root.is_software()).map(|root| *root.spki_sha256()).collect();
        let named: BTreeSet<[u8; 32]> = self.genesis.software_roots.iter().copied().collect();
        if let Some(root) = given.symmetric_difference(&named).next() {
            let hex: String = root.iter().map(|byte| format!("{byte:02x}")).collect();
            return Err(format!("software root with SPKI {hex} is not both given and named by the genesis document"));
        }
        self.roots = roots;
        Ok(self)
    }

    /// The trust roots for collateral.
    #[must_use]
    pub fn roots(&self) -> &TrustRoots {
        &self.roots
    }

    #[must_use]
    pub fn genesis(&self) -> &Genesis {
        &self.genesis
    }

    /// The genesis document as bytes.
    pub(crate) fn document(&self) -> &[u8] {
        &self.document
    }

    #[must_use]
    pub fn cluster_id(&self) -> &ClusterId {
        &self.cluster_id
    }

    /// The collateral bundle that the genesis document names.
    #[must_use]
    pub fn collateral(&self) -> &[u8] {
        &self.collateral
    }

    /// The command that opens the log.
    #[must_use]
    pub fn command(&self) -> Command {
        Command::Genesis { genesis: self.document.clone(), collateral: self.collateral.clone() }
    }
}
