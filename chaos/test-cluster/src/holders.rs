//! Nodes with the actors that release keys.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use dstack_actors::adoption::Adoption;
use dstack_actors::authority::{OsImages, OwnAuthority};
use dstack_actors::combine::Combine;
use dstack_actors::holder::Holder;
use dstack_actors::mailbox::Gate;
use dstack_actors::policy::Policy;
use dstack_actors::ports::{CertifiedHeads, Log, Peers, VerifyEvidence};
use dstack_actors::recorder::{Author, Recorder};
use dstack_actors::release::Coordinator;
use dstack_actors::share_holder::ShareHolderPool;
use dstack_actors::tcb_warnings::TcbWarnings;
use dstack_actors::verifier::VerifierPool;
use dstack_authority::Authority;
use dstack_protocol::Seat;
use dstack_threshold::prf::PrfShare;

use super::TestNow;
use super::cluster::Cluster;
use super::log::{NodeLog, SharedLog};

/// Stub of the cosigned tree heads: every beacon has one, unless the test withholds it.
#[derive(Default)]
pub struct StubHeads {
    missing: Mutex<BTreeSet<u64>>,
}

impl StubHeads {
    pub fn withhold(&self, pos: u64) {
        self.missing.lock().unwrap().insert(pos);
    }
    pub fn restore(&self, pos: u64) {
        self.missing.lock().unwrap().remove(&pos);
    }
}

impl CertifiedHeads for StubHeads {
    fn certifies_beacon(&self, pos: u64) -> bool {
        !self.missing.lock().unwrap().contains(&pos)
    }
}

pub struct Node {
    pub seat: Seat,
    pub adoption: Arc<Adoption>,
    pub log: Arc<NodeLog>,
    pub holder: Arc<Holder>,
    pub policy: Arc<Policy>,
    pub recorder: Recorder,
    pub verifier: VerifierPool,
    pub shares: ShareHolderPool,
    pub heads: Arc<StubHeads>,
    pub now: TestNow,
    pub tcb_warnings: Arc<TcbWarnings>,
}

impl Node {
    /// A node with one share and a clock set to log time.
    pub fn start(cluster: &Cluster, seat: u16, share: PrfShare) -> Self {
        let shares = ShareHolderPool::start(1, 64, cluster.id);
        shares.install(share);
        Self::with(cluster, seat, shares, cluster.verifier(), 64)
    }

    /// A node with the given shares and verifier.
    pub fn with(cluster: &Cluster, seat: u16, shares: ShareHolderPool, verify: VerifyEvidence, verifiers: usize) -> Self {
        Self::asking(cluster, seat, shares, verify, verifiers, None)
    }

    /// Like [`Self::with`], optionally with an authority and the OS images that the operator configured.
    pub fn asking(
        cluster: &Cluster,
        seat: u16,
        shares: ShareHolderPool,
        verify: VerifyEvidence,
        verifiers: usize,
        authority: Option<(Authority, OsImages)>,
    ) -> Self {
        cluster.log.confirm_for(&shares);
        let log = cluster.log.node(seat == 1);
        let port: Arc<dyn Log> = log.clone();
        let now = TestNow::at(cluster.log_time());
        let heads = Arc::new(StubHeads::default());
        let verifier = VerifierPool::start(1, verifiers, verify, now.port());
        let certified_heads: Arc<dyn CertifiedHeads> = heads.clone();
        let tcb_warnings = Arc::<TcbWarnings>::default();
        let noted = Arc::clone(&tcb_warnings);
        // These nodes have no roots `ca` and `id`, so their chain hash is invented.
        let authority =
            authority.map(|(authority, images)| OwnAuthority::new(authority, images, Box::new(|| vec![[7; 32]]), None, None, now.port()));
        let policy = Policy { cluster_id: cluster.id, log: Arc::clone(&port), certified_heads, now: now.port(), tcb_warnings: noted };
        let policy = Arc::new(policy);
        let holder =
            Holder::new(Arc::clone(&port), now.port(), verifier.clone(), Arc::clone(&policy), shares.clone()).with_authority(authority);
        let holder = Arc::new(holder);
        let recorder = recorder(&cluster.log, port, cluster.author(seat));
        let adoption = Adoption {
            cluster_id: cluster.id,
            seat: Seat(seat),
            node_key: Arc::clone(&cluster.keys[usize::from(seat) - 1]),
            log: log.clone(),
        };
        let adoption = Arc::new(adoption);
        Self { seat: Seat(seat), adoption, log, holder, policy, recorder, verifier, shares, heads, now, tcb_warnings }
    }

    /// The combiner of this node, for legacy mode and env-key mode.
    pub fn combine(&self, cluster: &Cluster, peers: Arc<dyn Peers>) -> Combine {
        let certified_heads: Arc<dyn CertifiedHeads> = self.heads.clone();
        Combine::new(cluster.id, self.coordinator(peers, 8), certified_heads)
    }

    /// A coordinator that admits `releases` concurrent releases.
    pub fn coordinator(&self, peers: Arc<dyn Peers>, releases: usize) -> Coordinator {
        Coordinator {
            seat: self.seat,
            log: self.log.clone(),
            peers,
            holder: Arc::clone(&self.holder),
            recorder: self.recorder.clone(),
            now: self.now.port(),
            gate: Gate::new("release", releases),
            hedging_delay: Arc::default(),
            adoption: Arc::clone(&self.adoption),
        }
    }
}

/// A recorder that waits on the log's receipt cache, and rebuilds missing receipts from the leaves.
pub fn recorder(shared: &Arc<SharedLog>, port: Arc<dyn Log>, author: Author) -> Recorder {
    let leaves = Arc::clone(shared);
    Recorder::new(author, port, Arc::clone(&shared.receipt_cache), Arc::new(move |intent| leaves.rebuild(intent)))
}
