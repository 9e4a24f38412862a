//! Genesis folder: the genesis document, collateral and software roots of a cluster, its signed rosters, and the file of its latest recovery.
//!
//! Owns: the layout, the check that the files belong together, and which machines count as nodes.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use dstack_attest::{CollateralBundle, TcbPolicy, TrustRoots, VerifiedIdentity};
use dstack_ledger::ClusterDefinition;
use dstack_policy::directory::Directory;
pub(crate) use dstack_policy::directory::ROSTER_FILE;
use dstack_policy::node_revocation;
use dstack_protocol::genesis::{AllowedNode, Genesis, SeatGrant, collateral_id};
use dstack_protocol::limits::{COLLATERAL_BYTES_MAX, GENESIS_BYTES_MAX};
use dstack_protocol::recovery::RecoveryFile;
use dstack_protocol::roster::RosterProof;
use dstack_protocol::{ClusterId, Seat, Wire};
use dstack_ratls::attest_verifier::TrustMaterial;

use crate::failure::Failure;
use crate::files;

/// Encoded genesis document.
pub(crate) const GENESIS_FILE: &str = "genesis.bin";
/// The collateral bundle that the genesis document commits to.
pub(crate) const COLLATERAL_FILE: &str = "collateral.json";
/// The signed recovery document with its export.
pub(crate) const RECOVERY_FILE: &str = "recovery.bin";
/// The last [`ClusterFolder::threshold`], in decimal. It exists only once that has differed from the genesis document's.
const THRESHOLD_FILE: &str = "threshold.txt";
pub(crate) const ROOT_BYTES_MAX: usize = 8 * 1024;

/// Name of the file of a software root: the SHA-256 of its key.
pub(crate) fn root_file(spki_sha256: &[u8; 32]) -> String {
    format!("software-root-{}.der", hex::encode(spki_sha256))
}

#[derive(Debug, Clone)]
pub(crate) struct ClusterFolder {
    pub(crate) dir: PathBuf,
    pub(crate) genesis: Genesis,
    /// The latest recovery, and the lineage that it defines.
    pub(crate) recovery: Option<Arc<(RecoveryFile, ClusterDefinition)>>,
    pub(crate) directory: Directory,
    /// The seats that have a node, as far as [`crate::discovery`] has found out.
    pub(crate) filled: BTreeSet<Seat>,
    /// Number of nodes that must agree. It follows the `t` of the roots.
    pub(crate) threshold: u16,
    pub(crate) cluster_id: ClusterId,
    pub(crate) collateral: CollateralBundle,
    pub(crate) roots: TrustRoots,
    /// TCB policy for nodes. It is node configuration, not part of the genesis document, so it comes from the arguments.
    pub(crate) node_tcb: TcbPolicy,
}

/// Path of the bundle that `dstack collateral import` saves for verifying nodes from then on.
pub(crate) fn current_collateral(dir: &Path) -> PathBuf {
    dir.join("current-collateral.json")
}

impl ClusterFolder {
    /// The folder of a cluster as it was formed.
    pub(super) fn new(dir: &Path, genesis: Genesis, collateral: CollateralBundle, roots: TrustRoots) -> Self {
        Self {
            dir: dir.to_owned(),
            recovery: None,
            directory: Directory::new(&genesis),
            filled: BTreeSet::new(),
            threshold: genesis.t,
            cluster_id: genesis.cluster_id(),
            genesis,
            collateral,
            roots,
            node_tcb: TcbPolicy::default(),
        }
    }

    /// Loads and checks `dir`.
    pub(crate) fn load(dir: &Path) -> Result<Self, Failure> {
        let made_by = "use the folder that `dstack cluster plan --out` made";
        let wrong = |file: PathBuf, why: String| Failure::wrong(format!("{}: {why}", file.display()), made_by);
        let path = dir.join(GENESIS_FILE);
        let bytes = files::read(&path, GENESIS_BYTES_MAX).map_err(|failure| Failure::unable(failure.what(), made_by))?;
        let genesis = Genesis::decode(&bytes).map_err(|error| wrong(path, error.to_string()))?;
        let path = dir.join(COLLATERAL_FILE);
        let bytes = files::read(&path, COLLATERAL_BYTES_MAX)?;
        if collateral_id(&bytes) != genesis.collateral_id {
            return Err(wrong(path, "not the collateral that the genesis document names".to_owned()));
        }
        let collateral = CollateralBundle::parse(&bytes).map_err(|error| wrong(path, error.to_string()))?;
        let mut roots = TrustRoots::production();
        for spki_sha256 in &genesis.software_roots {
            let path = dir.join(root_file(spki_sha256));
            roots = with_root(roots, &path)?;
            if roots.by_spki(spki_sha256).is_none() {
                return Err(wrong(path, "not the root that the genesis document names".to_owned()));
            }
        }
        let mut folder = Self::new(dir, genesis, collateral, roots);
        if let Some(file) = read_recovery(dir)? {
            let wrong = |why: String| Failure::wrong(format!("{}: {why}", dir.join(RECOVERY_FILE).display()), RECOVERED_BY);
            let definition = folder.first_definition()?.recovered(&file).map_err(wrong)?;
            folder.collateral = CollateralBundle::parse(definition.collateral()).map_err(|error| wrong(error.to_string()))?;
            folder.recovery = Some(Arc::new((file, definition)));
            folder.directory = folder.first_directory();
        }
        folder.load_roster()?;
        // An import may have pinned newer collateral since.
        let later = current_collateral(dir);
        if later.exists() {
            let bytes = files::read(&later, COLLATERAL_BYTES_MAX)?;
            folder.collateral = CollateralBundle::parse(&bytes).map_err(|error| wrong(later, error.to_string()))?;
        }
        Ok(folder)
    }

    fn load_roster(&mut self) -> Result<(), Failure> {
        let damaged = |path: &Path, why: String| {
            Failure::wrong(format!("{}: {why}", path.display()), "replace it with another operator's copy, or remove it")
        };
        let path = self.dir.join(ROSTER_FILE);
        if path.exists() {
            let proof =
                RosterProof::decode(&files::read(&path, RosterProof::BYTES_MAX)?).map_err(|error| damaged(&path, error.to_string()))?;
            self.directory
                .extend(&proof)
                .map_err(|code| damaged(&path, format!("the operators of this cluster did not sign it: {code}")))?;
        }
        let path = self.dir.join(THRESHOLD_FILE);
        if path.exists() {
            let threshold = files::read_text(&path, 16)?.trim().parse().ok().filter(|threshold| *threshold >= 2);
            self.threshold = threshold.ok_or_else(|| damaged(&path, "want a number of at least 2".to_owned()))?;
        }
        Ok(())
    }

    pub(crate) fn save_roster(&self) -> Result<(), Failure> {
        files::replace(&self.dir.join(ROSTER_FILE), &self.directory.proof().encode())
    }

    pub(crate) fn save_threshold(&self) -> Result<(), Failure> {
        files::replace(&self.dir.join(THRESHOLD_FILE), format!("{}\n", self.threshold).as_bytes())
    }

    /// The directory at the beginning of this folder's lineage.
    pub(crate) fn first_directory(&self) -> Directory {
        self.recovery.as_deref().map_or_else(|| Directory::new(&self.genesis), |(_, definition)| definition.directory())
    }

    /// The definition of the cluster before any recovery.
    pub(crate) fn first_definition(&self) -> Result<ClusterDefinition, Failure> {
        ClusterDefinition::new(&self.genesis.encode(), &files::read(&self.dir.join(COLLATERAL_FILE), COLLATERAL_BYTES_MAX)?)
            .and_then(|definition| definition.with_roots(self.roots.clone()))
            .map_err(|why| Failure::wrong(format!("{}: {why}", self.dir.display()), "use the folder that `dstack cluster plan --out` made"))
    }

    /// Copies the files of `cluster plan` into `dir`.
    pub(crate) fn copy_to(&self, dir: &Path) -> Result<(), Failure> {
        let mut names = self.genesis.software_roots.iter().map(root_file).chain([COLLATERAL_FILE, GENESIS_FILE].map(str::to_owned));
        names.try_for_each(|name| files::replace(&dir.join(&name), &files::read(&self.dir.join(&name), COLLATERAL_BYTES_MAX)?))
    }

    /// The seats of the newest roster, and those that are known to be still leaving; ascending.
    pub(crate) fn seats(&self) -> impl DoubleEndedIterator<Item = &SeatGrant> {
        self.directory
            .grants()
            .iter()
            .filter(|grant| self.directory.roster().listing(grant.seat).is_some() || self.filled.contains(&grant.seat))
    }

    /// The one of [`Self::seats`] that belongs to this machine.
    pub(crate) fn seat_of(&self, identity: &VerifiedIdentity) -> Option<Seat> {
        self.seats().rfind(|grant| grant.platform_identity == identity.platform_identity()).map(|grant| grant.seat)
    }

    /// Trust material for verifying the nodes of this cluster.
    pub(crate) fn trust(&self) -> TrustMaterial {
        TrustMaterial { roots: self.roots.clone(), collateral: self.collateral.clone(), tcb: self.node_tcb.clone() }
    }

    /// Whether the genesis document or the operators have allowed this name.
    pub(crate) fn allows(&self, node: &AllowedNode) -> bool {
        self.directory.allowed_nodes().any(|allowed| allowed == node)
    }

    /// Accepts an identity as a node if its measurement is allowed and its machine has a seat.
    pub(crate) fn accepts(&self, identity: &VerifiedIdentity) -> Result<(), String> {
        let base = self.recovery.as_deref().and_then(|(_, definition)| definition.base());
        // No seat is revoked at the beginning of a lineage, so any will do.
        let is_revoked =
            |node: &AllowedNode| base.is_some_and(|base| node_revocation::revoked(&base.governance.revoked, Seat(1), node).is_some());
        if identity.allowed_names(|node| self.allows(node) && !is_revoked(node)).next().is_none() {
            let (got, platform) = (hex::encode(identity.measurement()), identity.platform().name());
            return Err(format!("measurement {got} of platform {platform} is not allowed by the genesis document or the operators"));
        }
        if self.seat_of(identity).is_none() {
            return Err(format!("machine {} has no seat in the roster", hex::encode(identity.platform_identity())));
        }
        Ok(())
    }
}

const RECOVERED_BY: &str = "use the folder that `dstack recover plan --out` made, once k operators have signed";

/// The recovery file in `dir`, if there is one. It is not verified.
pub(crate) fn read_recovery(dir: &Path) -> Result<Option<RecoveryFile>, Failure> {
    let path = dir.join(RECOVERY_FILE);
    if !path.exists() {
        return Ok(None);
    }
    let file = RecoveryFile::decode(&files::read(&path, RecoveryFile::BYTES_MAX)?);
    file.map(Some).map_err(|error| Failure::wrong(format!("{}: {error}", path.display()), RECOVERED_BY))
}

/// Adds a software root from a DER file.
pub(crate) fn with_root(roots: TrustRoots, path: &Path) -> Result<TrustRoots, Failure> {
    roots
        .with_software_root(&files::read(path, ROOT_BYTES_MAX)?)
        .map_err(|error| Failure::wrong(format!("{}: {error}", path.display()), "give a root certificate in DER"))
}
