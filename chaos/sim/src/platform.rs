//! Genesis document and software TEEs of a simulated cluster. Evidence is real and is verified by `dstack-attest`.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use dstack_attest::{CollateralBundle, TcbPolicy, TrustRoots, VerifiedIdentity, VerifyContext, verify};
use dstack_emulator::{Machine, SoftwareRoots};
use dstack_ledger::ClusterDefinition;
use dstack_member::ports::NodeVerifier;
use dstack_protocol::ceremony::AdmitBody;
use dstack_protocol::codec::sha256;
use dstack_protocol::genesis::{AllowedNode, Genesis, SeatGrant, collateral_id};
use dstack_protocol::{Refusal, RefusalCode, Seat, UnixMillis, Wire as _};
use dstack_test_keys::genesis;

use crate::cell::SyncCell;
use crate::plan::Plan;
use crate::system;

type Verdict = Result<Arc<VerifiedIdentity>, Refusal>;

pub(crate) struct Platform {
    pub(crate) definition: Arc<ClusterDefinition>,
    /// The definition with which nodes start after a recovery.
    pub(crate) recovered: OnceLock<Arc<ClusterDefinition>>,
    pub(crate) roots: SoftwareRoots,
    pub(crate) machines: BTreeMap<Seat, Arc<Machine>>,
    collateral: CollateralBundle,
    /// Verification is a pure function, so all nodes whose clocks show the same hour share a result.
    verdicts: SyncCell<BTreeMap<([u8; 32], u64), Verdict>>,
}

impl Platform {
    pub(crate) fn new(plan: &Plan) -> Self {
        let roots = SoftwareRoots::generate(system::BEGAN).unwrap();
        let machine = |seat: Seat| (seat, Arc::new(Machine::tdx(&format!("node-{seat}"), &roots).unwrap()));
        let machines: BTreeMap<_, _> = plan.machines().map(machine).collect();
        let trusted = TrustRoots::none().with_software_root(roots.tdx_root_der()).unwrap();
        let genesis = Genesis {
            seats: (1..=plan.nodes).map(|seat| grant(&machines, Seat(seat))).collect(),
            timelock_s: plan.timelock_s,
            allowed_nodes: vec![AllowedNode { measurement: machines[&Seat(1)].measurement(), ..genesis::node_kind() }],
            software_roots: trusted.iter().map(|root| *root.spki_sha256()).collect(),
            collateral_id: collateral_id(roots.bundle()),
            ..genesis::document(plan.nodes)
        };
        let definition = Arc::new(ClusterDefinition::new(&genesis.encode(), roots.bundle()).unwrap().with_roots(trusted).unwrap());
        Self {
            definition,
            recovered: OnceLock::new(),
            collateral: CollateralBundle::parse(roots.bundle()).unwrap(),
            roots,
            machines,
            verdicts: SyncCell::default(),
        }
    }

    pub(crate) fn verify(&self, evidence: &[u8], now: UnixMillis) -> Verdict {
        let verdict = || {
            let context = VerifyContext { now, roots: self.definition.roots(), collateral: &self.collateral, tcb: &TcbPolicy::default() };
            verify(evidence, &context).map(Arc::new).map_err(|error| invalid(&error.to_string()))
        };
        self.verdicts.borrow().entry((sha256(&[evidence]), now.0 / 3_600_000)).or_insert_with(verdict).clone()
    }

    pub(crate) fn grant(&self, seat: Seat) -> SeatGrant {
        grant(&self.machines, seat)
    }

    /// Every roster gives a seat the same machine, and the log takes Admits only for listed seats.
    pub(crate) fn verify_node(&self, seat: Seat, evidence: &[u8], report_data: &[u8; 64], now: UnixMillis) -> Result<(), Refusal> {
        let (identity, genesis) = (self.verify(evidence, now)?, self.definition.genesis());
        let is_of_seat = self.machines.get(&seat).is_some_and(|machine| machine.host().identity() == identity.platform_identity());
        let is_allowed = genesis.allowed_nodes.contains(&self.measurement(evidence, now)?);
        if is_of_seat && is_allowed && identity.report_data() == report_data { Ok(()) } else { Err(invalid("that of another node or key")) }
    }
}

impl NodeVerifier for Platform {
    fn measurement(&self, evidence: &[u8], now: UnixMillis) -> Result<AllowedNode, Refusal> {
        self.verify(evidence, now)
            .map(|identity| AllowedNode { platform: identity.platform(), measurement: identity.measurement().to_vec() })
    }

    fn host(&self, evidence: &[u8], now: UnixMillis) -> Result<[u8; 32], Refusal> {
        Ok(self.verify(evidence, now)?.device_id())
    }

    fn verify_admit(&self, body: &AdmitBody, report_data: &[u8; 64], now: UnixMillis) -> Result<(), Refusal> {
        self.verify_node(body.seat, &body.evidence, report_data, now)?;
        if self.host(&body.evidence, now)? == body.host { Ok(()) } else { Err(invalid("that of another host")) }
    }
}

fn grant(machines: &BTreeMap<Seat, Arc<Machine>>, seat: Seat) -> SeatGrant {
    let (platform_identity, hosts) = (machines[&seat].host().identity(), vec![format!("kms-{seat}.test")]);
    SeatGrant { seat, address: format!("127.0.0.1:{seat}"), platform_identity, hosts }
}

fn invalid(got: &str) -> Refusal {
    Refusal::new(RefusalCode::EvidenceInvalid, "evidence that verifies", got)
}
