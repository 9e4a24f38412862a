//! The actor that holds this node's shares.
//!
//! Every use of a share takes a permit of the [`Guard`], which lives here so that it lasts exactly as long as the shares. Only the
//! ceremony task also sees a share, in order to seal and to install it.
//!
//! Owns: the shares of all epochs that are kept, in locked memory, and the threads that use those of the active epoch.
//! Never: uses a share without a permit, evaluates a point from outside under root `prf`, uses a share for another root (each has its own type).
//! Source: threshold.md §0 "Roots", §1.2, §2.3.

mod pairs;
mod sign;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::Instant;

use actix::Message;
use dstack_guard::{ConfirmationPermit, DealPermit, ErasurePermit, Guard, PartialPermit};
use dstack_protocol::release::{KeyRequest, Out, PartialPlain};
use dstack_protocol::state::State;
use dstack_protocol::{ClusterId, Epoch, Generation, NodeIndex, Refusal, RefusalCode, RootTag};
use dstack_release::clearance::{Clearance, verify_file_key};
use dstack_secret::{Locked, Secret};
use dstack_threshold::answer::{AnswerContext, seal_partial};
use dstack_threshold::decryption::EncShare;
use dstack_threshold::dkg::RootRun;
use dstack_threshold::possession;
use dstack_threshold::prf::{
    Batch, Evaluation, HashedInputCache, PartialEvaluation, PrfShare, evaluate, evaluate_unproven, plain_without_proof,
};
use dstack_threshold::share::{CaShare, IdShare, RootShare, ShareId};

pub use self::pairs::Pairs;
use self::pairs::PairsInUse;
pub use self::sign::EcdsaRun;
use crate::mailbox::{Gate, of_mailbox};
use crate::metrics;
use crate::pool::{Pool, Serve};
use crate::ports::{random, random_secret};

const NAME: &str = "share_holder";

/// The shares of one generation. Those in use each have their own type.
#[derive(Default)]
struct Shares {
    prf: Option<Arc<PrfShare>>,
    ca: Option<Arc<CaShare>>,
    id: Option<Arc<IdShare>>,
    enc: Option<Arc<EncShare>>,
    pairs: PairsInUse,
    /// All shares that are not erased yet. They outlive the log, so that a node that rejoins after a fork finds the right one.
    kept: BTreeMap<(Epoch, RootTag), (ShareId, Locked<32>)>,
}

type Slot = Arc<RwLock<BTreeMap<Generation, Shares>>>;

struct ShareHolder {
    cluster_id: ClusterId,
    shares: Slot,
    inputs: HashedInputCache,
}

/// Evaluates a cleared request and seals the partial to its one-time key.
#[derive(Message)]
#[rtype(result = "Result<Out, Refusal>")]
struct Evaluate {
    permit: PartialPermit,
}

/// Evaluates a cleared request that this node combines (legacy and env-key mode).
#[derive(Message)]
#[rtype(result = "Result<KeptPartial, Refusal>")]
struct EvaluateOwn {
    permit: PartialPermit,
    is_known: bool,
}

/// Evaluates a cleared request for the other node that combines it.
#[derive(Message)]
#[rtype(result = "Result<PartialPlain, Refusal>")]
struct EvaluateUnsealed {
    permit: PartialPermit,
    is_known: bool,
}

/// An unsealed partial at the node that combines it. It never leaves that process.
pub enum KeptPartial {
    Encoded(PartialPlain),
    /// This node's own. No proof is needed, because the combination is compared with cached outputs.
    Unproven(Evaluation, Epoch),
}

impl KeptPartial {
    pub(crate) fn epoch(&self) -> Epoch {
        match self {
            Self::Encoded(plain) => plain.epoch,
            Self::Unproven(_, epoch) => *epoch,
        }
    }
}

impl Serve<Evaluate> for ShareHolder {
    fn serve(&mut self, message: Evaluate) -> Result<Out, Refusal> {
        let (began, clearance) = (Instant::now(), message.permit.clearance());
        let grant = clearance.grant();
        let plain = match grant.key_requests().iter().find_map(KeyRequest::wrapped_key) {
            Some(wrapped) => {
                let key = verify_file_key(&wrapped)?;
                let share = reading(&self.shares).get(&grant.generation()).and_then(|shares| shares.enc.clone()).ok_or_else(no_share)?;
                answer(share.evaluate(&key, &random::<64>()?), clearance)
            }
            None => proven(&*self.prf_share(clearance)?, clearance, &self.batch(clearance)?)?,
        };
        let out = sealed(&self.cluster_id, plain, clearance);
        metrics::stage("evaluate", began.elapsed());
        out
    }
}

impl Serve<EvaluateOwn> for ShareHolder {
    fn serve(&mut self, message: EvaluateOwn) -> Result<KeptPartial, Refusal> {
        let began = Instant::now();
        let share = self.prf_share(message.permit.clearance())?;
        let batch = self.batch(message.permit.clearance())?;
        let own = if message.is_known {
            KeptPartial::Unproven(evaluate_unproven(&share, &batch), share.epoch())
        } else {
            KeptPartial::Encoded(proven(&share, message.permit.clearance(), &batch)?)
        };
        metrics::stage("evaluate", began.elapsed());
        Ok(own)
    }
}

impl Serve<EvaluateUnsealed> for ShareHolder {
    fn serve(&mut self, EvaluateUnsealed { permit, is_known }: EvaluateUnsealed) -> Result<PartialPlain, Refusal> {
        let (began, clearance) = (Instant::now(), permit.clearance());
        let (share, batch) = (self.prf_share(clearance)?, self.batch(clearance)?);
        let plain = if is_known { Ok(unproven(&share, clearance, &batch)) } else { proven(&share, clearance, &batch) };
        metrics::stage("evaluate", began.elapsed());
        plain
    }
}

impl ShareHolder {
    fn prf_share(&self, clearance: &Clearance) -> Result<Arc<PrfShare>, Refusal> {
        reading(&self.shares).get(&clearance.grant().generation()).and_then(|shares| shares.prf.clone()).ok_or_else(no_share)
    }

    /// Hashes the inputs that `clearance` allows to the group.
    fn batch(&mut self, clearance: &Clearance) -> Result<Batch, Refusal> {
        let grant = clearance.grant();
        Batch::with_cache(&mut self.inputs, &self.cluster_id, &grant.app_id(), grant.key_requests())
            .map_err(|error| Refusal::new(RefusalCode::Internal, "a partial", error.to_string()))
    }
}

fn proven(share: &PrfShare, clearance: &Clearance, batch: &Batch) -> Result<PartialPlain, Refusal> {
    Ok(answer(evaluate(share, batch, &random::<64>()?), clearance))
}

fn answer(evaluation: PartialEvaluation, clearance: &Clearance) -> PartialPlain {
    let row = clearance.row();
    let plain = evaluation.into_plain(row.pos, row.size, row.log_root);
    #[cfg(feature = "insecure-rogue")]
    let plain = crate::rogue::twisted(plain);
    plain
}

fn unproven(share: &PrfShare, clearance: &Clearance, batch: &Batch) -> PartialPlain {
    let plain = plain_without_proof(share, batch, clearance.row());
    #[cfg(feature = "insecure-rogue")]
    let plain = crate::rogue::twisted(plain);
    plain
}

fn sealed(cluster_id: &ClusterId, plain: PartialPlain, clearance: &Clearance) -> Result<Out, Refusal> {
    let context = AnswerContext { cluster_id, generation: clearance.grant().generation(), req_hash: clearance.req_hash() };
    seal_partial(plain, &context, clearance.epk(), random_secret()?)
        .map_err(|error| Refusal::new(RefusalCode::Malformed, "an X25519 key that is not of low order", error.to_string()))
}

fn writing(slot: &Slot) -> RwLockWriteGuard<'_, BTreeMap<Generation, Shares>> {
    slot.write().unwrap_or_else(PoisonError::into_inner)
}

fn reading(slot: &Slot) -> RwLockReadGuard<'_, BTreeMap<Generation, Shares>> {
    slot.read().unwrap_or_else(PoisonError::into_inner)
}

fn copy(share: &Locked<32>) -> Secret<32> {
    Secret::from_fn(|to| share.expose(|from| to.copy_from_slice(from)))
}

fn no_share() -> Refusal {
    Refusal::new(RefusalCode::NotReady, "a share of the active epoch", "none").retry_after(1000)
}

/// Handle to the share holder's threads. Its queries are about the oldest generation in use, unless [`Self::of`] has selected one.
#[derive(Clone)]
pub struct ShareHolderPool {
    pool: Pool<ShareHolder>,
    gate: Gate,
    shares: Slot,
    generation: Option<Generation>,
    guard: Arc<RwLock<Guard>>,
    /// Reads the last state of the present log, once the node has confirmed that log.
    last_state: Arc<Mutex<Option<LastState>>>,
}

/// Returns the applied state, also after its log has stopped.
pub type LastState = Box<dyn Fn() -> Option<State> + Send + Sync>;

impl ShareHolderPool {
    /// Starts `threads` threads without any share. Must be called inside an actix system.
    #[must_use]
    pub fn start(threads: usize, capacity: usize, cluster_id: ClusterId) -> Self {
        let shares: Slot = Arc::default();
        let slot = Arc::clone(&shares);
        let pool = Pool::start(threads, move || ShareHolder { cluster_id, shares: Arc::clone(&slot), inputs: HashedInputCache::default() });
        Self { pool, gate: Gate::new(NAME, capacity), shares, generation: None, guard: Arc::default(), last_state: Arc::default() }
    }

    /// The guard. A caller that also reads the state must lock that first.
    pub fn guard(&self) -> RwLockReadGuard<'_, Guard> {
        self.guard.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// As [`Self::guard`], to add to its knowledge.
    pub fn guard_mut(&self) -> RwLockWriteGuard<'_, Guard> {
        self.guard.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// Stops the use of all shares because another log begins, and hands the last state of the previous one to the guard.
    pub fn begin_log(&self) {
        self.retire(|_, _| true);
        let last_state = self.last_state.lock().unwrap_or_else(PoisonError::into_inner).take();
        let last = last_state.and_then(|read| read());
        self.guard_mut().begin_log(last);
    }

    /// Has the guard remember the present log when the next one begins, however this one ends.
    pub fn remember_log(&self, last_state: LastState) {
        *self.last_state.lock().unwrap_or_else(PoisonError::into_inner) = Some(last_state);
    }

    /// Deals the share `id` in `run`. `None` unless the permit covers the run and that share is in use, and so belongs to its source.
    pub(crate) fn deal(&self, permit: &DealPermit, run: &RootRun, id: ShareId, seed: Secret<64>) -> Option<Vec<u8>> {
        let is_in_use = self.of(id.generation).in_use_of(run.root()) == Some(id);
        let share = self.kept(run.root(), id).filter(|_| is_in_use && permit.covers(&run.inst()))?;
        run.reshare(id.index, &share, seed)
    }

    /// Proves the permit's message with the share of each sharing in `state`, and returns this holder's index with the proofs.
    ///
    /// # Errors
    /// [`RefusalCode::NotReady`] unless all those shares are in use.
    pub fn prove(&self, permit: &ConfirmationPermit, state: &State) -> Result<(NodeIndex, Vec<u8>), Refusal> {
        let mut proofs = Vec::new();
        for ((generation, root), row) in &state.roots {
            let id = self.of(*generation).in_use_of(*root).filter(|id| id.epoch == row.epoch).ok_or_else(no_share)?;
            let share = self.kept(*root, id).ok_or_else(no_share)?;
            let proof = possession::prove(*root, state.genesis.ca_algorithm, &share, permit.message(), &random_secret()?);
            proofs.extend(proof.ok_or_else(no_share)?);
        }
        Ok((self.in_use().ok_or_else(no_share)?.index, proofs))
    }

    /// A handle to the shares and pairs of one generation.
    #[must_use]
    pub fn of(&self, generation: Generation) -> Self {
        Self { generation: Some(generation), ..self.clone() }
    }

    /// The generations of which a share is in memory, ascending.
    #[must_use]
    pub fn generations(&self) -> Vec<Generation> {
        reading(&self.shares).keys().copied().collect()
    }

    fn selected(&self, all: &BTreeMap<Generation, Shares>) -> Generation {
        let oldest = || all.iter().min_by_key(|(_, shares)| shares.prf.is_none()).map(|(generation, _)| *generation);
        self.generation.or_else(oldest).unwrap_or(Generation(0))
    }

    fn view<T>(&self, view: impl FnOnce(&Shares) -> Option<T>) -> Option<T> {
        let all = reading(&self.shares);
        all.get(&self.selected(&all)).and_then(view)
    }

    fn change<T>(&self, change: impl FnOnce(&mut Shares) -> T) -> T {
        let mut all = writing(&self.shares);
        let generation = self.selected(&all);
        change(all.entry(generation).or_default())
    }

    /// Puts a share into use, in place of the previous share of that root and generation.
    pub fn install(&self, share: impl Into<RootShare>) {
        let share = share.into();
        self.keep(share.root(), share.id(), share.scalar());
        self.of(share.id().generation).change(|shares| match share {
            RootShare::Prf(share) => shares.prf = Some(Arc::new(share)),
            RootShare::Ca(share) => shares.ca = Some(Arc::new(share)),
            RootShare::Id(share) => shares.id = Some(Arc::new(share)),
            RootShare::Enc(share) => shares.enc = Some(Arc::new(share)),
        });
    }

    /// Stops the use of the shares of each root that `is_named`, but keeps them.
    pub fn retire(&self, is_named: impl Fn(Generation, RootTag) -> bool) {
        for (generation, shares) in writing(&self.shares).iter_mut() {
            shares.prf.take_if(|_| is_named(*generation, RootTag::Prf));
            shares.ca.take_if(|_| is_named(*generation, RootTag::Ca));
            shares.id.take_if(|_| is_named(*generation, RootTag::Id));
            shares.enc.take_if(|_| is_named(*generation, RootTag::Enc));
        }
    }

    pub(crate) fn keep(&self, root: RootTag, id: ShareId, share: &Locked<32>) {
        self.of(id.generation).change(|shares| shares.kept.insert((id.epoch, root), (id, Locked::new(copy(share)))));
    }

    /// Wipes the shares of that generation whose epoch is later than that of `id`.
    pub(crate) fn erase_after(&self, id: ShareId) {
        self.of(id.generation).change(|shares| shares.kept.retain(|(epoch, _), _| *epoch <= id.epoch));
    }

    pub(crate) fn kept(&self, root: RootTag, id: ShareId) -> Option<Secret<32>> {
        self.of(id.generation)
            .view(|shares| shares.kept.get(&(id.epoch, root)).filter(|(kept, _)| *kept == id).map(|(_, share)| copy(share)))
    }

    /// The epochs of which a share of `root` is in memory, in any generation, ascending.
    #[must_use]
    pub fn epochs_kept(&self, root: RootTag) -> Vec<Epoch> {
        let all = reading(&self.shares);
        let names = all.values().flat_map(|shares| shares.kept.keys());
        names.filter(|(_, of)| *of == root).map(|(epoch, _)| *epoch).collect::<BTreeSet<_>>().into_iter().collect()
    }

    /// Wipes the shares of all epochs and of all generations before those of the permit, and the pairs of a generation that has no
    /// others. One that is being used is wiped after that use.
    pub(crate) fn erase(&self, permit: ErasurePermit) {
        let (epoch, oldest) = (permit.epoch(), permit.generation());
        writing(&self.shares).retain(|generation, shares| {
            shares.kept.retain(|(of, _), _| *of >= epoch);
            shares.prf.take_if(|share| share.epoch() < epoch);
            shares.ca.take_if(|share| share.id().epoch < epoch);
            shares.id.take_if(|share| share.id().epoch < epoch);
            shares.enc.take_if(|share| share.id().epoch < epoch);
            *generation >= oldest && !shares.kept.is_empty()
        });
    }

    /// The share of root `prf` in use.
    #[must_use]
    pub fn in_use(&self) -> Option<ShareId> {
        self.in_use_of(RootTag::Prf)
    }

    /// The share of `root` in use.
    #[must_use]
    pub fn in_use_of(&self, root: RootTag) -> Option<ShareId> {
        self.view(|shares| match root {
            RootTag::Prf => shares.prf.as_ref().map(|share| share.share_id()),
            RootTag::Ca => shares.ca.as_ref().map(|share| share.id()),
            RootTag::Id => shares.id.as_ref().map(|share| share.id()),
            RootTag::Enc => shares.enc.as_ref().map(|share| share.id()),
        })
    }

    /// Evaluates a cleared request.
    ///
    /// # Errors
    /// [`RefusalCode::NotReady`] without a share, [`RefusalCode::Overloaded`] at once when full.
    pub async fn evaluate(&self, permit: PartialPermit) -> Result<Out, Refusal> {
        let _place = self.gate.enter()?;
        self.pool.send(Evaluate { permit }).await.map_err(|error| of_mailbox(NAME, error))?
    }

    /// Evaluates a cleared request for node `to`, without sealing the partial. If `is_known`, the proof is omitted.
    ///
    /// # Errors
    /// As [`Self::evaluate`], and [`RefusalCode::NotTheCoordinator`] unless the committed intent names `to` as the node that combines.
    pub(crate) async fn evaluate_unsealed(&self, permit: PartialPermit, to: NodeIndex, is_known: bool) -> Result<PartialPlain, Refusal> {
        let named = permit.clearance().row().coordinator;
        if named != to || to == NodeIndex(0) {
            return Err(Refusal::new(RefusalCode::NotTheCoordinator, named.to_string(), to.to_string()));
        }
        let _place = self.gate.enter()?;
        self.pool.send(EvaluateUnsealed { permit, is_known }).await.map_err(|error| of_mailbox(NAME, error))?
    }

    /// Evaluates a cleared request that this node combines itself. If `is_known`, all outputs are cached and the proof is omitted.
    ///
    /// # Errors
    /// As [`Self::evaluate`].
    pub(crate) async fn evaluate_own(&self, permit: PartialPermit, is_known: bool) -> Result<KeptPartial, Refusal> {
        let _place = self.gate.enter()?;
        self.pool.send(EvaluateOwn { permit, is_known }).await.map_err(|error| of_mailbox(NAME, error))?
    }
}
