//! A formed cluster: the real ledger, with nodes admitted on evidence from software TEEs.

use std::sync::Arc;

use dstack_actors::ports::{Evidence, VerifyEvidence};
use dstack_actors::recorder::Author;
use dstack_attest::{CollateralBundle, TcbPolicy, TrustRoots, VerifyContext, verify, verify_legacy};
use dstack_emulator::{Machine, SoftwareRoots};
use dstack_ledger::ClusterDefinition;
use dstack_protocol::binding;
use dstack_protocol::ceremony::AdmitBody;
use dstack_protocol::codec::{Reader, sha256};
use dstack_protocol::command::Command;
use dstack_protocol::genesis::{AllowedNode, CaAlgorithm, Genesis, collateral_id};
use dstack_protocol::governance::{ActionKind, Object};
use dstack_protocol::policy::AppPolicy;
use dstack_protocol::release::{Intent, KeyClass, ReleaseRequest};
use dstack_protocol::{AppId, ClusterId, Epoch, Generation, NodeIndex, Platform, Refusal, RefusalCode, RootTag, UnixMillis, Wire};
use dstack_secret::Secret;
use dstack_tee::Device as _;
use dstack_test_keys::genesis;
pub use dstack_test_keys::genesis::APP;
use dstack_test_ledger::driver::Driver;
use dstack_threshold::group::{Group as _, Ristretto255};
use dstack_threshold::node_key::NodeKey;
use dstack_threshold::prf::{Batch, PrfShare, evaluate};
use dstack_threshold::shamir::lagrange_at_zero;

use super::log::SharedLog;
use super::system_now;

/// The compose document of [`APP`].
pub const COMPOSE: &[u8] = b"{\"name\":\"web\"}";

pub struct Cluster {
    pub roots: SoftwareRoots,
    pub definition: Arc<ClusterDefinition>,
    pub id: ClusterId,
    pub log: Arc<SharedLog>,
    pub machines: Vec<Arc<Machine>>,
    pub keys: Vec<Arc<NodeKey>>,
    /// Log time of the first beacon, which is the system time at creation.
    pub born: UnixMillis,
    pub operators: Vec<NodeKey>,
    /// The roots that [members](crate::members) generate.
    pub root_tags: &'static [RootTag],
}

impl Cluster {
    /// A cluster with `n` admitted nodes and one beacon, before key generation.
    pub fn new(n: u16, timelock_s: u64) -> Self {
        Self::with_ca(n, timelock_s, CaAlgorithm::Ed25519)
    }

    /// Like [`Cluster::new`], with another algorithm for root `ca`.
    pub fn with_ca(n: u16, timelock_s: u64, ca_algorithm: CaAlgorithm) -> Self {
        let born = system_now();
        let roots = SoftwareRoots::generate(born).unwrap();
        let machines: Vec<Arc<Machine>> = (1..=n).map(|i| Arc::new(Machine::tdx(&format!("node-{i}"), &roots).unwrap())).collect();
        let software_roots = TrustRoots::none().with_software_root(roots.tdx_root_der()).unwrap();
        let mut genesis = Genesis {
            ca_algorithm,
            timelock_s,
            allowed_nodes: vec![AllowedNode { platform: Platform::Tdx, measurement: machines[0].measurement() }],
            software_roots: software_roots.iter().map(|root| *root.spki_sha256()).collect(),
            collateral_id: collateral_id(roots.bundle()),
            ..genesis::document(n)
        };
        for (grant, machine) in genesis.seats.iter_mut().zip(&machines) {
            grant.platform_identity = machine.host().identity();
            grant.hosts = vec![format!("kms-{}.test", grant.seat.0)];
        }
        let locked = |key: ed25519_dalek::SigningKey| NodeKey::new(Secret::take(&mut key.to_bytes()));
        let definition = Arc::new(ClusterDefinition::new(&genesis.encode(), roots.bundle()).unwrap().with_roots(software_roots).unwrap());
        let cluster = Self {
            id: *definition.cluster_id(),
            log: SharedLog::new(Arc::clone(&definition)),
            definition,
            machines,
            keys: (1..=n).map(|seat| Arc::new(locked(genesis::node_key(seat)))).collect(),
            operators: genesis::operators().map(locked).into(),
            root_tags: &RootTag::ALL,
            born,
            roots,
        };
        assert_eq!(cluster.log.code(&cluster.definition.command()), None);
        cluster.driver().admit_all(|body| {
            let machine = &cluster.machines[usize::from(body.seat.0) - 1];
            let report_data = binding::admit(&cluster.id, body.seat, &body.node_key, body.incarnation, body.beacon_pos, &body.beacon);
            let node = AllowedNode { platform: Platform::Tdx, measurement: machine.measurement() };
            AdmitBody { node, host: machine.host().device_id(), evidence: machine.evidence(report_data).unwrap(), ..body }
        });
        assert_eq!(cluster.beacon(born), None);
        cluster
    }

    /// Makes the members leave out root `id`, whose pairwise setups cost seconds of processor time.
    #[must_use]
    pub fn without_identity(self) -> Self {
        Self { root_tags: &[RootTag::Prf, RootTag::Ca], ..self }
    }

    /// A cluster with root `prf` and a registered [`APP`], and its shares in node order.
    pub fn with_root(n: u16) -> (Self, Vec<PrfShare>) {
        let cluster = Self::new(n, 0);
        let shares = cluster.dkg();
        assert_eq!(cluster.set_policy(APP), None);
        (cluster, shares)
    }

    fn driver(&self) -> impl Driver {
        &*self.log
    }

    pub fn n(&self) -> u16 {
        u16::try_from(self.keys.len()).unwrap()
    }

    /// Applies a beacon in which `t` clocks read `at`.
    pub fn beacon(&self, at: UnixMillis) -> Option<RefusalCode> {
        self.driver().beacon(&vec![at.0; usize::from(self.definition.genesis().t)])
    }

    /// See [`Driver::latest_beacon`].
    pub fn latest_beacon(&self) -> (u64, [u8; 32]) {
        self.driver().latest_beacon()
    }

    pub fn log_time(&self) -> UnixMillis {
        self.log.read(|state| state.log_time)
    }

    /// See [`Driver::dkg`].
    pub fn dkg(&self) -> Vec<PrfShare> {
        self.driver().dkg()
    }

    /// The signer of a node's intent batches.
    pub fn author(&self, seat: u16) -> Author {
        Author { cluster_id: self.id, node_key: Arc::clone(&self.keys[usize::from(seat) - 1]) }
    }

    /// The command by which the intent's coordinator records it. Node 1 records client-mode intents, which name no coordinator.
    pub fn recorded(&self, intent: &Intent, statement_id: Option<[u8; 32]>) -> Command {
        let node = intent.coordinator.0.max(1);
        self.author(node).command(NodeIndex(node), vec![(intent.clone(), statement_id)])
    }

    /// Proposes an action with the approvals of an operator quorum.
    pub fn govern(&self, kind: ActionKind, object: Object, body: Vec<u8>) -> Option<RefusalCode> {
        self.driver().propose(self.driver().action(kind, object, body), 2)
    }

    pub fn set_policy(&self, app: AppId) -> Option<RefusalCode> {
        self.govern(ActionKind::SetAppPolicy, Object::App(app), Self::policy().encode())
    }

    /// The default policy of an app with legacy-mode guests.
    pub fn legacy_policy() -> AppPolicy {
        let classes = vec![KeyClass::Disk, KeyClass::Env, KeyClass::K256, KeyClass::P256];
        AppPolicy { classes, paths: vec![], allow_legacy: true, ..Self::policy() }
    }

    /// The default policy of [`APP`].
    pub fn policy() -> AppPolicy {
        genesis::policy(sha256(&[COMPOSE]), dstack_emulator::guest_image())
    }

    /// The production verifier, with the cluster's roots and collateral.
    pub fn verifier(&self) -> VerifyEvidence {
        let trusted = TrustRoots::none().with_software_root(self.roots.tdx_root_der()).unwrap();
        let collateral = CollateralBundle::parse(self.roots.bundle()).unwrap();
        Arc::new(move |evidence, collateral_id, now| {
            assert_eq!(collateral_id, collateral.id(), "asked for the bundle in force");
            let context = VerifyContext { now, roots: &trusted, collateral: &collateral, tcb: &TcbPolicy::default() };
            legacy_pair(evidence)
                .map_or_else(|| verify(evidence, &context), |(quote, log)| verify_legacy(quote, log, &context))
                .map(Arc::new)
                .map_err(|error| Refusal::new(RefusalCode::EvidenceInvalid, "evidence that verifies", error.to_string()))
        })
    }

    pub fn public_key(&self) -> [u8; 32] {
        self.log.read(|state| state.roots[&(Generation(0), RootTag::Prf)].public_key.0.clone().try_into().unwrap())
    }
}

/// Splits evidence from dstack's legacy X.509 extensions into quote and event log.
fn legacy_pair(evidence: &[u8]) -> Option<(&[u8], &[u8])> {
    let mut reader = Reader::new(evidence);
    reader.label("DKMS-V1-LEGACY").ok()?;
    Some((reader.lp4("quote", evidence.len()).ok()?, reader.lp4("event log", evidence.len()).ok()?))
}

/// Copies a share, so that a test can evaluate it independently of the share holder.
pub fn copy(share: &PrfShare) -> PrfShare {
    with_index(share, share.index())
}

/// A share under a false index. Its partials have valid proofs, but for the wrong verification key.
pub fn with_index(share: &PrfShare, index: NodeIndex) -> PrfShare {
    let scalar = share.scalar().expose(|bytes| Secret::from_fn(|out| out.copy_from_slice(bytes)));
    PrfShare::new(index, share.generation(), share.epoch(), scalar, &share.vk()).unwrap()
}

/// The expected PRF outputs of `request`. They are computed from the reconstructed secret, so they do not depend on the combiner under
/// test.
pub fn expected_outputs(cluster: &Cluster, shares: &[PrfShare], request: &ReleaseRequest) -> Vec<[u8; 64]> {
    let t = usize::from(Genesis::threshold_for(cluster.n()));
    let set: Vec<NodeIndex> = shares.iter().take(t).map(PrfShare::index).collect();
    let weights = lagrange_at_zero::<Ristretto255>(&set).unwrap();
    let secret = shares.iter().zip(weights).fold(Ristretto255::scalar_from_u64(0), |sum, (share, weight)| {
        sum + share.scalar().expose(|bytes| Ristretto255::decode_scalar(bytes).unwrap()) * weight
    });
    let whole = Secret::take(&mut Ristretto255::encode_scalar(&secret));
    let whole = PrfShare::new(NodeIndex(1), Generation(0), Epoch(1), whole, &cluster.public_key()).unwrap();
    let elements = evaluate(&whole, &Batch::of_request(request).unwrap(), &[7; 64]).into_plain(0, 0, [0; 32]).elements;
    let lp = |bytes: &[u8]| [&u16::try_from(bytes.len()).unwrap().to_be_bytes(), bytes].concat();
    let inputs = request.key_requests.iter().map(|key_request| key_request.prf_input(&request.cluster_id, &request.app_id));
    inputs.zip(elements.iter()).map(|(x, y)| dstack_protocol::codec::sha512(&[&lp(&x), &lp(y), b"Finalize"])).collect()
}

/// A software TEE as the evidence port of a node.
pub struct DeviceEvidence(pub Arc<Machine>);

impl Evidence for DeviceEvidence {
    fn evidence(&self, report_data: [u8; 64]) -> Result<Vec<u8>, String> {
        self.0.evidence(report_data).map_err(|error| error.to_string())
    }
}
