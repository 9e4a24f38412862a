//! Cluster definition: genesis document, first collateral bundle, trust roots and, after a recovery, the first state.
//!
//! Owns: the check that they belong together. Never: changes within a lineage; what may change is replicated state.

use std::collections::BTreeSet;

use dstack_attest::TrustRoots;
use dstack_policy::directory::{Directory, proof_of};
use dstack_policy::node_revocation;
use dstack_protocol::command::Command;
use dstack_protocol::genesis::{AllowedNode, Genesis, SeatGrant, collateral_id};
use dstack_protocol::state::State;
use dstack_protocol::{ClusterId, Seat, Wire as _};

/// The inputs that every node of a cluster starts with. They must be equal on all nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterDefinition {
    genesis: Genesis,
    document: Vec<u8>,
    collateral: Vec<u8>,
    cluster_id: ClusterId,
    roots: TrustRoots,
    recovered: Option<Recovered>,
}

/// The verified beginning of a lineage after a recovery.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Recovered {
    /// The encoded `Recover` document.
    pub(crate) document: Vec<u8>,
    pub(crate) base: State,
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
        Ok(Self {
            genesis,
            document: document.to_vec(),
            collateral: collateral.to_vec(),
            cluster_id,
            roots: TrustRoots::production(),
            recovered: None,
        })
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

    /// The body of the lineage's first record: the genesis document or the `Recover` document.
    pub(crate) fn document(&self) -> &[u8] {
        self.recovered.as_ref().map_or(&self.document, |recovered| &recovered.document)
    }

    pub(crate) fn with_lineage(self, recovered: Recovered) -> Self {
        Self { recovered: Some(recovered), ..self }
    }

    /// The state of a recovered lineage before its first record; `None` in the lineage of the genesis.
    #[must_use]
    pub fn base(&self) -> Option<&State> {
        self.recovered.as_ref().map(|recovered| &recovered.base)
    }

    /// Takes the place of the cluster id wherever nodes of different lineages must not be confused: in HELLOs, in Joins and on disks.
    #[must_use]
    pub fn lineage_id(&self) -> ClusterId {
        self.base().map_or(self.cluster_id, |base| base.lineage_id(&self.cluster_id))
    }

    /// Machine and address of the seats with which this lineage begins.
    #[must_use]
    pub fn seats(&self) -> &[SeatGrant] {
        self.base().map_or(&self.genesis.seats, State::founders)
    }

    /// The directory at the beginning of this lineage.
    #[must_use]
    pub fn directory(&self) -> Directory {
        let mut directory = Directory::of_lineage(&self.genesis, self.base().map_or(0, State::lineage_number), self.seats());
        // The base was verified like a snapshot, so its own proof holds.
        let _verified = self.base().map(|base| directory.extend(&proof_of(base)));
        directory
    }

    /// Whether a measurement is allowed, and not revoked, at the beginning of this lineage.
    #[must_use]
    pub fn allows(&self, node: &AllowedNode) -> bool {
        let Some(governance) = self.base().map(|base| &base.governance) else { return self.genesis.allowed_nodes.contains(node) };
        // No seat is revoked at the beginning, so any will do.
        let is_revoked = node_revocation::revoked(&governance.revoked, Seat(1), node).is_some();
        !is_revoked && governance.allowed_nodes.contains(&(node.platform.byte(), node.measurement.clone()))
    }

    #[must_use]
    pub fn cluster_id(&self) -> &ClusterId {
        &self.cluster_id
    }

    /// The collateral bundle in force at the beginning of this lineage.
    #[must_use]
    pub fn collateral(&self) -> &[u8] {
        self.base().and_then(|base| base.collaterals.get(&base.collateral_id)).map_or(&self.collateral, |bundle| &bundle.0)
    }

    /// The command that opens the log.
    #[must_use]
    pub fn command(&self) -> Command {
        match self.recovered {
            None => Command::Genesis { genesis: self.document.clone(), collateral: self.collateral.clone() },
            Some(_) => Command::Recover(self.lineage_id().0),
        }
    }
}
