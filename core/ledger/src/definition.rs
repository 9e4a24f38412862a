//! Definition of a cluster: genesis document, first collateral bundle and trust roots, equal on all its nodes.
//!
//! Owns: the check that the three belong together. Never: changes after genesis; what may change is replicated state.

use std::collections::BTreeSet;

use dstack_attest::TrustRoots;
use dstack_protocol::command::Command;
use dstack_protocol::genesis::{Genesis, collateral_id};
use dstack_protocol::{ClusterId, Wire as _};

/// What every node of a cluster is given at its start: the genesis document and the bundle it names.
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
    /// Says which of them is wrong.
    pub fn new(document: &[u8], collateral: &[u8]) -> Result<Self, String> {
        let genesis = Genesis::decode(document).map_err(|error| format!("genesis document: {error}"))?;
        if genesis.collateral_id != collateral_id(collateral) {
            return Err("the collateral bundle is not the one that the genesis document names".to_owned());
        }
        let cluster_id = genesis.cluster_id();
        Ok(Self { genesis, document: document.to_vec(), collateral: collateral.to_vec(), cluster_id, roots: TrustRoots::production() })
    }

    /// With the software roots that the genesis document names: pinned collateral is judged under these roots, by all nodes alike.
    ///
    /// # Errors
    /// Says which root is named and not given, or given and not named.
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

    /// The roots that collateral is judged under.
    #[must_use]
    pub fn roots(&self) -> &TrustRoots {
        &self.roots
    }

    /// The genesis document.
    #[must_use]
    pub fn genesis(&self) -> &Genesis {
        &self.genesis
    }

    /// The genesis document as bytes.
    pub(crate) fn document(&self) -> &[u8] {
        &self.document
    }

    /// Its name.
    #[must_use]
    pub fn cluster_id(&self) -> &ClusterId {
        &self.cluster_id
    }

    /// The collateral bundle.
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
