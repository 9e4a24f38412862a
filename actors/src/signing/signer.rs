//! The signer's side of FROST and ECDSA runs.
//!
//! Owns: the bounded table of runs, with at most one run for each `sign_id`; their end on success, abort and timeout.
//! Never: signs without a pending request in its own applied state, signs a guest's key without verifying the guest, signs a digest from a
//! peer, trusts the sender field of a message.
//! Source: threshold.md §5.1, §5.2.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use dstack_certificates::PublicKey;
use dstack_guard::{SignaturePermit, Verified};
use dstack_ledger::commands::signature::check_server;
use dstack_ledger::view;
use dstack_protocol::bounded::FifoMap;
use dstack_protocol::codec::sha256;
use dstack_protocol::limits::{HOLDER_WAIT_MS_MAX, SIGN_RUN_MS_MAX, SIGN_RUNS_MAX, SIGN_RUNS_OF_ONE_MAX, SIGN_RUNS_REMEMBERED};
use dstack_protocol::release::Ask;
use dstack_protocol::rpc::PATH_PEER_SIGN_ROUND;
use dstack_protocol::sign::{AppPkClaim, Basis, ServerRequest, SignObject};
use dstack_protocol::state::AskRow;
use dstack_protocol::{ClusterId, NodeIndex, Refusal, RefusalCode, RootTag, Seat, Wire, binding};
use dstack_release::clearance::check_clock;
use dstack_release::requester::expected_intent_id;
use dstack_runtime::blocking;
use dstack_secret::SecretBytes;
use dstack_threshold::node_key::NodeKey;
use dstack_threshold::sign::Run;
use dstack_threshold::sign::ecdsa::{EcdsaError, Outgoing};
use dstack_threshold::sign::frost::Nonces;
use tokio::runtime::Handle;
use tokio::sync::{Mutex as AsyncMutex, watch};
use tracing::{error, info, warn};

use super::delivery::{PeerMessage, deliver};
use super::subject::{Algorithm, Subject};
use super::wire::{RoundMessage, RunAsk, ShareAsk};
use crate::guarded::guarded;
use crate::holder::Holder;
use crate::metrics;
use crate::ports::{Later, Log, Now, Peers, VerifyNodeEvidence, read};
use crate::share_holder::{EcdsaRun, ShareHolderPool};

/// Verifies the claim behind a signature request: signature by the app's key, evidence and beacon (threshold.md §5.1). The index is that
/// of the sending node, or 0 for a client.
pub type VerifyClaim = Arc<dyn Fn(Vec<u8>, NodeIndex) -> Later<Result<(), Refusal>> + Send + Sync>;

/// Dependencies of a signer.
#[derive(Clone)]
pub struct Parts {
    pub cluster_id: ClusterId,
    pub seat: Seat,
    pub node_key: Arc<NodeKey>,
    pub log: Arc<dyn Log>,
    pub peers: Arc<dyn Peers>,
    pub shares: ShareHolderPool,
    pub claims: VerifyClaim,
    /// Verifies the evidence in a request for a server certificate.
    pub verify_node: VerifyNodeEvidence,
    /// Checks the release behind a signature request, as it would before a partial.
    pub holder: Arc<Holder>,
    pub now: Now,
    /// Runs background tasks.
    pub runtime: Handle,
}

/// The signature `r ‖ s ‖ recid` of an ECDSA run, or its failure.
type RunResult = Result<[u8; 65], Refusal>;

pub(super) struct Signer {
    parts: Parts,
    table: Mutex<Table>,
}

#[derive(Default)]
struct Table {
    runs: HashMap<[u8; 32], Entry>,
    /// Ids of the runs that were started here, so that none starts twice.
    seen: FifoMap<[u8; 32], (), SIGN_RUNS_REMEMBERED>,
}

struct Entry {
    coordinator: NodeIndex,
    /// The node whose quota this run uses: the sender of its first message, until the coordinator itself calls. A sender can name any node
    /// as coordinator.
    charged: NodeIndex,
    root: RootTag,
    signers: Vec<NodeIndex>,
    kind: Kind,
}

impl Entry {
    /// Whether the run is in progress. A successful run is small and is kept a while for late callers.
    fn runs(&self) -> bool {
        match &self.kind {
            Kind::Frost(_) => true,
            Kind::Ecdsa(run) => run.result.borrow().is_none(),
        }
    }
}

impl Table {
    /// Whether another run may be charged to `node`.
    fn has_capacity(&self, node: NodeIndex, more: usize) -> bool {
        let running = self.runs.values().filter(|other| other.runs());
        let (all, of_one) = running.fold((0, 0), |(all, of_one), other| (all + 1, of_one + usize::from(other.charged == node)));
        all + more <= SIGN_RUNS_MAX && of_one < SIGN_RUNS_OF_ONE_MAX
    }
}

enum Kind {
    Frost(Option<Box<Committed>>),
    Ecdsa(Arc<Ecdsa>),
}

/// A FROST run between commitment and share.
struct Committed {
    nonces: Nonces,
    run: Run,
    ask: RunAsk,
}

struct Ecdsa {
    sign_id: [u8; 32],
    ask: RunAsk,
    seats: std::collections::BTreeMap<NodeIndex, Seat>,
    machine: AsyncMutex<Machine>,
    result: watch::Sender<Option<RunResult>>,
}

enum Machine {
    NotBegun,
    Live(EcdsaRun),
    Ended,
}

impl Signer {
    pub(super) fn new(parts: Parts) -> Arc<Self> {
        Arc::new(Self { parts, table: Mutex::default() })
    }

    pub(super) fn parts(&self) -> &Parts {
        &self.parts
    }

    /// Number of runs in progress.
    pub(super) fn running(&self) -> usize {
        lock(&self.table).runs.values().filter(|entry| entry.runs()).count()
    }

    /// This node's index, once admitted with its key.
    pub(super) fn index(&self) -> Result<NodeIndex, Refusal> {
        let (seat, key) = (self.parts.seat, self.parts.node_key.public());
        let own = read(&*self.parts.log, |state| state.seats.get(&seat).filter(|row| row.node_key == key).map(|row| row.index))?;
        own.ok_or_else(|| Refusal::new(RefusalCode::NotAdmitted, "a node admitted with its key", "not yet").retry_after(500))
    }

    /// Step 1 of FROST, for the coordinator `from`.
    pub(super) async fn commit(self: &Arc<Self>, from: NodeIndex, ask: RunAsk) -> Result<Vec<u8>, Refusal> {
        let (subject, run, permit) = self.prepare(from, &ask).await?;
        coordinates(from, &ask)?;
        if permit.is_none() {
            return Err(missing_basis());
        }
        if subject.algorithm() != Algorithm::Frost {
            return Err(Refusal::new(RefusalCode::SignRun, "a run of the root's own algorithm", "FROST"));
        }
        let sign_id = run.id();
        let entry =
            Entry { coordinator: from, charged: from, root: subject.sharing.root, signers: ask.signers.clone(), kind: Kind::Frost(None) };
        self.enter(sign_id, entry)?;
        let outcome = self.parts.shares.frost_commit(subject.sharing, run.clone()).await;
        let mut table = lock(&self.table);
        match outcome {
            Ok((nonces, commitments)) => {
                if let Some(Entry { kind: Kind::Frost(committed), .. }) = table.runs.get_mut(&sign_id) {
                    *committed = Some(Box::new(Committed { nonces, run, ask }));
                }
                Ok(commitments)
            }
            Err(refusal) => {
                table.runs.remove(&sign_id);
                Err(refusal)
            }
        }
    }

    /// Step 3 of FROST. The nonces are consumed whatever the outcome.
    pub(super) async fn share(self: &Arc<Self>, from: NodeIndex, ask: ShareAsk) -> Result<Vec<u8>, Refusal> {
        let committed = {
            let mut table = lock(&self.table);
            let entry = table.runs.get(&ask.sign_id).filter(|entry| entry.coordinator == from);
            let unknown = || Refusal::new(RefusalCode::SignRun, "a run that this node committed to for that coordinator", "none");
            if !matches!(entry, Some(Entry { kind: Kind::Frost(Some(_)), .. })) {
                return Err(unknown());
            }
            let Some(Entry { kind: Kind::Frost(Some(committed)), .. }) = table.runs.remove(&ask.sign_id) else { return Err(unknown()) };
            *committed
        };
        // Check against the current state again: a revocation since the commitment stops the share.
        let (_, run, permit) = self.prepare(from, &committed.ask).await?;
        if run.id() != committed.run.id() {
            return Err(Refusal::new(RefusalCode::SignRun, "the run that was committed to", "another"));
        }
        self.parts.shares.frost_share(permit.ok_or_else(missing_basis)?, committed.nonces, run, ask.package).await
    }

    /// Takes part in an ECDSA run for the coordinator `from`, to its end.
    pub(super) async fn run(self: &Arc<Self>, from: NodeIndex, ask: RunAsk) -> Result<Vec<u8>, Refusal> {
        coordinates(from, &ask)?;
        let ecdsa = self.ecdsa(from, ask).await?;
        self.charge(&ecdsa.sign_id, from)?;
        let mut result = ecdsa.result.subscribe();
        let ended = result.wait_for(Option::is_some).await;
        let outcome = ended.ok().and_then(|result| result.clone());
        outcome.unwrap_or_else(|| Err(timed_out())).map(|signature| signature.to_vec())
    }

    /// Processes another signer's ECDSA message, and starts the run if it is new to this node.
    pub(super) async fn round(self: &Arc<Self>, from: NodeIndex, message: RoundMessage) -> Result<Vec<u8>, Refusal> {
        if !message.run.signers.contains(&from) {
            return Err(Refusal::new(RefusalCode::SignRun, "a message of a signer of the run", from.to_string()));
        }
        let ecdsa = self.ecdsa(from, message.run).await?;
        self.feed(&ecdsa, from, message.message).await?;
        Ok(Vec::new())
    }

    /// Moves a run to its coordinator's quota once the coordinator itself has called.
    fn charge(&self, sign_id: &[u8; 32], coordinator: NodeIndex) -> Result<(), Refusal> {
        let mut table = lock(&self.table);
        if table.runs.get(sign_id).is_none_or(|entry| entry.charged == coordinator || !entry.runs()) {
            return Ok(());
        }
        if !table.has_capacity(coordinator, 0) {
            return Err(crate::mailbox::full("signer"));
        }
        if let Some(entry) = table.runs.get_mut(sign_id) {
            entry.charged = coordinator;
        }
        Ok(())
    }

    /// Finds or starts the run of `ask`, which node `from` sent.
    async fn ecdsa(self: &Arc<Self>, from: NodeIndex, ask: RunAsk) -> Result<Arc<Ecdsa>, Refusal> {
        if let Some(known) = self.known(&ask) {
            return Ok(known);
        }
        let (subject, run, permit) = self.prepare(from, &ask).await?;
        if subject.algorithm() != Algorithm::Ecdsa {
            return Err(Refusal::new(RefusalCode::SignRun, "a run of the root's own algorithm", "ECDSA"));
        }
        let Some(permit) = permit else {
            // Another signer's message overtook the coordinator's, which carries the basis.
            return Err(Refusal::new(RefusalCode::NotYet, "the claim or the release that the ask rests on", "not here yet").retry_after(50));
        };
        let fresh = Arc::new(Ecdsa {
            sign_id: run.id(),
            ask: RunAsk { claim: Vec::new(), ..ask.clone() },
            seats: subject.seats.clone(),
            machine: AsyncMutex::new(Machine::NotBegun),
            result: watch::channel(None).0,
        });
        let entry = Entry {
            coordinator: ask.coordinator(),
            charged: from,
            root: subject.sharing.root,
            signers: ask.signers.clone(),
            kind: Kind::Ecdsa(Arc::clone(&fresh)),
        };
        // Lock before the run enters the table, so that an early message waits until it has started.
        let mut machine = fresh.machine.lock().await;
        match self.enter(run.id(), entry) {
            Ok(()) => {}
            Err(refusal) => return self.known(&ask).ok_or(refusal),
        }
        match self.parts.shares.ecdsa_begin(permit, run).await {
            Ok((live, send)) => {
                *machine = Machine::Live(live);
                drop(machine);
                self.post(&fresh, send);
                Ok(fresh)
            }
            Err(refusal) => {
                *machine = Machine::Ended;
                drop(machine);
                self.end(&fresh, Err(refusal.clone()));
                Err(refusal)
            }
        }
    }

    fn known(&self, ask: &RunAsk) -> Option<Arc<Ecdsa>> {
        let same = |known: &RunAsk| {
            (known.key, known.ask_pos, known.epoch, known.attempt) == (ask.key, ask.ask_pos, ask.epoch, ask.attempt)
                && known.signers == ask.signers
        };
        lock(&self.table).runs.values().find_map(|entry| match &entry.kind {
            Kind::Ecdsa(ecdsa) if same(&ecdsa.ask) => Some(Arc::clone(ecdsa)),
            Kind::Ecdsa(_) | Kind::Frost(_) => None,
        })
    }

    /// Rebuilds the subject and the run from this node's own state. There is no permit if the request came without its basis.
    async fn prepare(&self, from: NodeIndex, ask: &RunAsk) -> Result<(Subject, Run, Option<SignaturePermit>), Refusal> {
        let index = self.index()?;
        if !ask.signers.contains(&index) {
            return Err(Refusal::new(RefusalCode::SignRun, "a run with this node among its signers", "without it"));
        }
        applied(&*self.parts.log, ask.ask_pos).await?;
        let coordinator = ask.coordinator();
        let (subject, log_time, has_seat) = read(&*self.parts.log, |state| {
            let subject = Subject::of(state, &self.parts.cluster_id, &ask.key, ask.ask_pos);
            (subject, state.log_time, view::node_in_force(state, coordinator))
        })?;
        let subject = subject?;
        if !has_seat {
            return Err(Refusal::new(RefusalCode::SignRun, "a coordinator with a seat, in force", coordinator.to_string()));
        }
        check_clock(log_time, (self.parts.now)())?;
        let run = subject.run(ask.epoch, ask.attempt, &ask.signers)?;
        let permit = self.permit(&subject, &ask.claim, from).await?;
        Ok((subject, run, permit))
    }

    /// Verifies the basis of a request, and then asks the guard; `None` if the basis was not supplied. `sender` is the node
    /// whose connection delivered it. The author and the coordinator are only names, in the state and in the message.
    pub(super) async fn permit(&self, subject: &Subject, claim: &[u8], sender: NodeIndex) -> Result<Option<SignaturePermit>, Refusal> {
        let Some(verified) = self.verify_basis(&subject.ask, claim, sender).await? else { return Ok(None) };
        let (Parts { log, shares, cluster_id, .. }, now) = (&self.parts, (self.parts.now)());
        let permit = read(&**log, |state| shares.guard().signature(state, cluster_id, &subject.ask, &verified, now))??;

        // The run id covers the subject, and the state may have moved on while the basis was verified.
        if (permit.sharing(), permit.content()) != (subject.sharing, &subject.content) {
            return Err(Refusal::new(RefusalCode::SignRun, "a run of the sharing in force", "one of the last").retry_after(200));
        }
        Ok(Some(permit))
    }

    /// An intent does not prove that a release happened, so the guest and its request are checked as they are before a partial.
    async fn verify_basis(&self, ask: &AskRow, claim: &[u8], sender: NodeIndex) -> Result<Option<Verified>, Refusal> {
        Ok(Some(match (ask.basis, &ask.object) {
            (Basis::State, SignObject::Server { request, .. }) => Verified::ServerKey(self.verify_server(request).await?),
            (Basis::State, _) => Verified::Nothing,
            (Basis::Claim { .. } | Basis::Release { .. }, _) if claim.is_empty() => return Ok(None),
            (Basis::Claim { claim_hash }, object) => {
                if sha256(&[claim]) != claim_hash {
                    return Err(Refusal::new(RefusalCode::ClaimInvalid, "the claim that the ask names", "another"));
                }
                // A claim is good for the key in it and for no other.
                let claimed = AppPkClaim::decode(claim)?.object();
                if claimed != *object {
                    return Err(Refusal::new(RefusalCode::ClaimInvalid, "a claim to the key that is to be signed", "one to another key"));
                }
                (self.parts.claims)(claim.to_vec(), sender).await?;
                Verified::Claim(Box::new(claimed))
            }
            (Basis::Release { intent_id }, object) => {
                let request = Ask::decode(claim)?;
                let (key, released) = (object.key(), &request.request);
                let is_of_key = (released.generation, released.app_epoch()) == (key.generation(), key.app_epoch());
                if !is_of_key || expected_intent_id(&request, sender) != intent_id {
                    return Err(Refusal::new(RefusalCode::SignBasis, "the request of the release that the ask names", "another"));
                }
                Verified::Release(Box::new(self.parts.holder.confirm(request, sender).await?))
            }
        }))
    }

    /// Checks that the key of a server certificate belongs to an allowed build on the machine of the requester's seat.
    async fn verify_server(&self, request: &ServerRequest) -> Result<Seat, Refusal> {
        let seat = read(&*self.parts.log, |state| check_server(state, request))??;
        let key = PublicKey::p256("server", &request.public_key);
        let key = key.map_err(|error| Refusal::new(RefusalCode::Malformed, "a P-256 key", error.to_string()))?;
        let (verify_node, evidence) = (Arc::clone(&self.parts.verify_node), request.evidence.clone());
        let verified = blocking::spawn(move || verify_node(seat, &evidence, &binding::ratls_certificate(&key.spki()))).await;
        verified.map_err(|error| Refusal::new(RefusalCode::Internal, "a verdict on the evidence", error.to_string()))?.map(|()| seat)
    }

    /// Adds a run to the table, at most once for each id.
    fn enter(self: &Arc<Self>, sign_id: [u8; 32], entry: Entry) -> Result<(), Refusal> {
        let mut table = lock(&self.table);
        if table.seen.get(&sign_id).is_some() {
            return Err(Refusal::new(RefusalCode::Duplicate, "a run not begun before", "one that was"));
        }
        if !table.has_capacity(entry.charged, 1) {
            return Err(crate::mailbox::full("signer"));
        }
        table.runs.insert(sign_id, entry);
        table.seen.insert(sign_id, ());
        drop(table);
        let this = Arc::clone(self);
        self.parts.runtime.spawn(async move {
            tokio::time::sleep(Duration::from_millis(SIGN_RUN_MS_MAX)).await;
            this.expire(&sign_id);
        });
        Ok(())
    }

    fn expire(&self, sign_id: &[u8; 32]) {
        let entry = lock(&self.table).runs.remove(sign_id);
        if let Some(Entry { kind: Kind::Ecdsa(ecdsa), root, .. }) = entry {
            metrics::signing_run(root, "timeout");
            self.end(&ecdsa, Err(timed_out()));
        }
    }

    async fn feed(self: &Arc<Self>, ecdsa: &Arc<Ecdsa>, from: NodeIndex, message: Vec<u8>) -> Result<(), Refusal> {
        let (this, ecdsa) = (Arc::clone(self), Arc::clone(ecdsa));
        // A separate task ensures that a cancelled caller does not leave a step half done.
        let step = self.parts.runtime.spawn(async move {
            let mut machine = ecdsa.machine.lock().await;
            let Machine::Live(mut live) = std::mem::replace(&mut *machine, Machine::Ended) else { return Ok(()) };
            let began = Instant::now();
            let stepped = guarded(move || {
                let outcome = live.receive(from, &message);
                (live, outcome)
            });
            let (live, outcome) = stepped.await?;
            metrics::stage("sign_step", began.elapsed());
            match outcome {
                Ok(progress) => {
                    if progress.done.is_none() {
                        *machine = Machine::Live(live);
                    }
                    drop(machine);
                    this.post(&ecdsa, progress.send);
                    if let Some(signature) = progress.done {
                        this.end(&ecdsa, Ok(signature.to_bytes()));
                    }
                    Ok(())
                }
                Err(EcdsaError::Duplicate { .. }) => {
                    *machine = Machine::Live(live);
                    Ok(())
                }
                Err(error) => {
                    let ends = error.ends_run();
                    if !ends {
                        *machine = Machine::Live(live);
                    }
                    drop(machine);
                    this.blame(&ecdsa, from, &error, ends);
                    Err(Refusal::new(RefusalCode::Malformed, "a message of this run", error.to_string()))
                }
            }
        });
        step.await.map_err(|error| Refusal::new(RefusalCode::Internal, "a step of a run", error.to_string()))?
    }

    /// Reports the culprit of a failed run. Where threshold.md §5.1 requires it, expels that node and ends all runs with it.
    fn blame(&self, ecdsa: &Arc<Ecdsa>, from: NodeIndex, fault: &EcdsaError, ends: bool) {
        let (root, shares) = (ecdsa.ask.key.root(), self.parts.shares.of(ecdsa.ask.key.generation()));
        let culprit = fault.culprit().map(|index| index.0);
        if culprit.is_some() {
            metrics::misbehaved(root);
        }
        warn!(root = root.name(), from = from.0, ?culprit, ended = ends, error = %fault, "signing run disturbed");
        if let Some(peer) = fault.must_renew_pair()
            && shares.lose_pair(root, peer)
        {
            warn!(root = root.name(), peer_id = peer.0, "the two ends of a pair have secrets of different setups: they are made anew");
        }
        if let Some(peer) = fault.must_expel() {
            shares.expel(root, peer);
            error!(root = root.name(), peer_id = peer.0, error = %fault, "no signing run with this node any more: it cheated");
            let with_it: Vec<Arc<Ecdsa>> = lock(&self.table)
                .runs
                .values()
                .filter(|entry| entry.root == root && entry.signers.contains(&peer))
                .filter_map(|entry| match &entry.kind {
                    Kind::Ecdsa(other) => Some(Arc::clone(other)),
                    Kind::Frost(_) => None,
                })
                .collect();
            let expelled = Refusal::new(RefusalCode::SignerExpelled, "a signer that did not cheat", peer.to_string());
            with_it.iter().for_each(|run| self.end(run, Err(expelled.clone())));
        }
        if ends {
            self.end(ecdsa, Err(Refusal::new(RefusalCode::SignRun, "a run to its end", fault.to_string()).retry_after(100)));
        }
    }

    /// Ends a run once: notifies its waiters and destroys its state.
    fn end(&self, ecdsa: &Arc<Ecdsa>, result: RunResult) {
        let first = ecdsa.result.send_if_modified(|known| {
            let first = known.is_none();
            if first {
                *known = Some(result.clone());
            }
            first
        });
        if !first {
            return;
        }
        let root = ecdsa.ask.key.root();
        match &result {
            Ok(_) => info!(root = root.name(), ask_pos = ecdsa.ask.ask_pos, "signed"),
            Err(refusal) => warn!(root = root.name(), ask_pos = ecdsa.ask.ask_pos, code = %refusal.code, got = refusal.got, "run ended"),
        }
        metrics::signing_run(root, metrics::outcome(&result));
        let machine = Arc::clone(ecdsa);
        self.parts.runtime.spawn(async move { *machine.machine.lock().await = Machine::Ended });
        // A successful run stays until its timeout, because its coordinator may still ask and other signers may retransmit.
        if result.is_err() {
            lock(&self.table).runs.remove(&ecdsa.sign_id);
        }
    }

    fn post(&self, ecdsa: &Ecdsa, send: Vec<Outgoing>) {
        for Outgoing { to, bytes } in send {
            let Some(seat) = ecdsa.seats.get(&to) else { continue };
            let message = RoundMessage { run: ecdsa.ask.clone(), message: bytes.expose(<[u8]>::to_vec) };
            let body = SecretBytes::take(message.encode());
            drop(SecretBytes::take(message.message));
            let peer_message = PeerMessage { seat: *seat, path: PATH_PEER_SIGN_ROUND, body };
            self.parts.runtime.spawn(deliver(Arc::clone(&self.parts.peers), peer_message, Duration::from_millis(SIGN_RUN_MS_MAX)));
        }
    }
}

/// Checks that the attempt number belongs to `from`, so that no node can use up another's run ids.
fn coordinates(from: NodeIndex, ask: &RunAsk) -> Result<(), Refusal> {
    if ask.coordinator() == from {
        return Ok(());
    }
    Err(Refusal::new(RefusalCode::SignRun, format!("a run coordinated by node {from}"), ask.coordinator().to_string()))
}

/// The refusal for a request that came without its claim or release.
pub(super) fn missing_basis() -> Refusal {
    Refusal::new(RefusalCode::SignBasis, "the claim or the release that the ask rests on", "none")
}

fn timed_out() -> Refusal {
    Refusal::new(RefusalCode::DeadlineExceeded, format!("a run of at most {SIGN_RUN_MS_MAX} ms"), "no end").retry_after(200)
}

/// Waits a moment for a position to be applied here.
pub(super) async fn applied(log: &dyn Log, pos: u64) -> Result<(), Refusal> {
    let mut applied = log.applied();
    let reached = async {
        while read(log, |state| state.size)? <= pos {
            applied.changed().await.map_err(|_| crate::mailbox::gone("raft"))?;
        }
        Ok(())
    };
    match tokio::time::timeout(Duration::from_millis(HOLDER_WAIT_MS_MAX), reached).await {
        Ok(outcome) => outcome,
        Err(_) => {
            let size = read(log, |state| state.size)?;
            Err(Refusal::new(RefusalCode::NotYet, format!("position {pos} applied"), format!("{size} leaves applied")).retry_after(100))
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
