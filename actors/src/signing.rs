//! Threshold signing service for the roots `ca` and `id`.
//!
//! Owns: the steps from a typed object to its signature in the log; the request for the root certificate once root `ca` is in force.
//! Never: accepts bytes to sign from outside; every signer rebuilds them from its own applied state.
//! Source: threshold.md §5; ADR 0018.
//!
//! ```text
//! sign(object) ─▶ row in the log? ──yes──▶ done
//!                   │ no: propose Sign, unless somebody has asked already
//!                   ▼
//!        t holders, the nearest first ── FROST: commit, share │ ECDSA: three rounds between the signers
//!                   │ one late or wrong: another attempt with others, under another name
//!                   ▼
//!        signature, verified ─▶ propose Signed ─▶ row
//! ```

pub mod claim;
mod coordinator;
mod delivery;
mod pair_renewal;
pub mod pairwise;
pub mod signer;
mod subject;
pub mod wire;

use std::collections::HashMap;
use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::{Duration, Instant};

use dstack_ledger::view;
use dstack_protocol::command::Command;
use dstack_protocol::governance::Object;
use dstack_protocol::rpc::{
    PATH_PEER_SIGN_COMMIT, PATH_PEER_SIGN_PAIR, PATH_PEER_SIGN_PAIR_DONE, PATH_PEER_SIGN_ROUND, PATH_PEER_SIGN_RUN, PATH_PEER_SIGN_SETUP,
    PATH_PEER_SIGN_SHARE,
};
use dstack_protocol::sign::{Basis, SignAsk, SignKey, SignObject, Signed};
use dstack_protocol::state::{AskRow, SignedRow, State};
use dstack_protocol::{Generation, NodeIndex, Refusal, RefusalCode, RootTag, Wire};
use dstack_threshold::share::has_pairwise_setup;
use tokio::sync::Mutex as AsyncMutex;
use tracing::{debug, info, warn};

use self::pair_renewal::PairRenewal;
use self::pairwise::Setups;
use self::signer::{Parts, Signer, applied, missing_basis};
use self::subject::Subject;
use self::wire::{RoundMessage, RunAsk, ShareAsk};
use crate::combine::OwnRequest;
use crate::metrics;
use crate::ports::read;
use crate::share_holder::ShareHolderPool;
use crate::unadmitted::as_not_ready;

const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(8);
/// Interval between checks for the root certificate.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Handle to the signing service of one node. Cheap to clone.
#[derive(Clone)]
pub struct Signing {
    signer: Arc<Signer>,
    setups: Arc<Setups>,
    pair_renewal: Arc<PairRenewal>,
    /// Counts this node's attempts. Prefixed with the node's index, the count is unique among coordinators.
    attempts: Arc<AtomicU16>,
    /// Serializes requests for the same object.
    under_way: Arc<Mutex<HashMap<SignKey, Weak<AsyncMutex<()>>>>>,
}

impl Signing {
    /// `setups` must be shared with the ceremony task, which starts them.
    #[must_use]
    pub fn new(parts: Parts, setups: Arc<Setups>) -> Self {
        // Starting from the clock keeps a restarted node from reusing run ids that its peers still remember.
        let start = u16::try_from((parts.now)().0 / 100 % u64::from(u16::MAX)).unwrap_or(0);
        let attempts = Arc::new(AtomicU16::new(start));
        let pair_renewal = PairRenewal::new(parts.clone(), Arc::clone(&setups));
        Self { signer: Signer::new(parts), setups, pair_renewal, attempts, under_way: Arc::default() }
    }

    /// Returns the signature of `object` from the log, and creates it first if there is none.
    ///
    /// # Errors
    /// The refusal of `apply`; [`RefusalCode::NotEnoughPartials`] or another retryable code if fewer than `t` holders signed.
    pub async fn sign(&self, object: SignObject) -> Result<SignedRow, Refusal> {
        self.sign_on(object, Basis::State, &[]).await
    }

    /// Like [`Signing::sign`], with an explicit basis. `claim` is the encoded claim or request that `basis` names.
    ///
    /// # Errors
    /// As [`Signing::sign`].
    pub async fn sign_on(&self, object: SignObject, basis: Basis, claim: &[u8]) -> Result<SignedRow, Refusal> {
        let began = Instant::now();
        let root = object.root();
        let one = self.one_at_a_time(object.key());
        let _turn = one.lock().await;
        let outcome = self.signed(&object, basis, claim).await.map_err(as_not_ready);
        if let Err(refusal) = &outcome {
            warn!(root = root.name(), code = %refusal.code, expected = refusal.expected, got = refusal.got, "no signature");
        }
        metrics::signature(root, metrics::outcome(&outcome), began.elapsed());
        outcome
    }

    /// Like [`Signing::sign`], for a key that this node combined. Each signer verifies `request`, the request of that release.
    ///
    /// # Errors
    /// As [`Signing::sign`].
    pub async fn sign_released(&self, object: SignObject, request: &OwnRequest) -> Result<SignedRow, Refusal> {
        let parts = self.signer.parts();
        let known = || read(&*parts.log, |state| (state.signed(&object).cloned(), state.needs_confirmation(&object.key(), parts.seat)));
        let index = || self.signer.index().map_err(as_not_ready);
        let basis = || Ok::<_, Refusal>(Basis::Release { intent_id: request.ask.request.intent(index()?).id() });
        match known()? {
            (Some(row), false) => Ok(row),
            (Some(row), true) => {
                // Only one other node has combined this key, so this node's confirmation pins it. The answer does not depend on that.
                let one = self.one_at_a_time(object.key());
                let _turn = one.lock().await;
                if known()?.1
                    && let Err(refusal) = self.ask(&object, basis()?).await
                {
                    debug!(code = %refusal.code, got = refusal.got, "a key of an app is not stated a second time yet");
                }
                Ok(row)
            }
            (None, _) => self.sign_on(object, basis()?, &request.shown(index()?)?.encode()).await,
        }
    }

    async fn signed(&self, object: &SignObject, basis: Basis, claim: &[u8]) -> Result<SignedRow, Refusal> {
        let parts = self.signer.parts();
        let (stored, asked) = read(&*parts.log, |state| (state.signed(object).cloned(), waiting(state, object, basis)))?;
        if let Some(row) = stored {
            return Ok(row);
        }
        let pos = match asked {
            Some(pos) => pos,
            None => self.ask(object, basis).await?,
        };
        applied(&*parts.log, pos).await?;
        let key = object.key();
        let (subject, stored) =
            read(&*parts.log, |state| (Subject::of(state, &parts.cluster_id, &key, pos), state.signed(object).cloned()))?;
        if let Some(row) = stored {
            return Ok(row);
        }
        let subject = subject?;
        // If this node's refusal is final, no other node would sign either.
        match self.signer.permit(&subject, claim, self.signer.index()?).await {
            Ok(None) => return Err(missing_basis()),
            Err(refusal) if !refusal.code.retryable() => return Err(refusal),
            Ok(Some(_)) | Err(_) => {}
        }
        let bytes = tokio::select! {
            bytes = self.sign_now(subject, claim) => bytes?,
            // Another coordinator's signature closes this request, and the signers then refuse every attempt.
            Some(row) = self.wait_signed(object) => return Ok(row),
        };
        self.store(object, Signed { ask_pos: pos, key, bytes }).await
    }

    /// Waits until the state has a signature of `object`; `None` if the log stops first.
    async fn wait_signed(&self, object: &SignObject) -> Option<SignedRow> {
        let log = &*self.signer.parts().log;
        let mut changes = log.applied();
        loop {
            if let Some(row) = read(log, |state| state.signed(object).cloned()).ok()? {
                return Some(row);
            }
            changes.changed().await.ok()?;
        }
    }

    /// Proposes the signature request and returns its position.
    async fn ask(&self, object: &SignObject, basis: Basis) -> Result<u64, Refusal> {
        let parts = self.signer.parts();
        let author = self.signer.index()?;
        let beacon = read(&*parts.log, |state| view::latest_beacon(state).map(|(pos, _)| pos))?;
        let beacon_pos = beacon.ok_or_else(|| Refusal::new(RefusalCode::NotReady, "a beacon", "none yet").retry_after(500))?;
        let mut ask = SignAsk { author, beacon_pos, object: object.clone(), basis, sig: [0; 64] };
        ask.sig = parts.node_key.sign(&ask.signed_bytes(&parts.cluster_id));
        let answer = parts.log.propose(Command::Sign(ask), PROPOSAL_TIMEOUT).await?;
        let outcome = answer.outcomes.first().ok_or_else(|| Refusal::new(RefusalCode::Internal, "an outcome", "none"))?;
        match RefusalCode::from_number(outcome.code) {
            None => Ok(outcome.pos),
            Some(code) => Err(Refusal::new(code, "an ask that the log accepts", "rejected").retry_after(outcome.retry_after_ms)),
        }
    }

    /// Proposes the signature and returns its row once it is applied here.
    async fn store(&self, object: &SignObject, signed: Signed) -> Result<SignedRow, Refusal> {
        let parts = self.signer.parts();
        let answer = parts.log.propose(Command::Signed(signed), PROPOSAL_TIMEOUT).await?;
        let outcome = answer.outcomes.first().ok_or_else(|| Refusal::new(RefusalCode::Internal, "an outcome", "none"))?;
        let refused = RefusalCode::from_number(outcome.code);
        // If another coordinator stored the signature first, its row is used.
        if let Some(code) = refused.filter(|code| !matches!(code, RefusalCode::SignUnknown | RefusalCode::Duplicate)) {
            return Err(Refusal::new(code, "a signature that the log accepts", "rejected"));
        }
        applied(&*parts.log, outcome.pos).await?;
        let row = read(&*parts.log, |state| state.signed(object).cloned())?;
        row.ok_or_else(|| {
            Refusal::new(refused.unwrap_or(RefusalCode::Internal), "the signature in the log", "another took its place").retry_after(200)
        })
    }

    /// Handles a peer's message. `from` is the index that the connection authenticated.
    ///
    /// # Errors
    /// The first rule broken.
    pub async fn answer(&self, from: NodeIndex, path: &str, body: &[u8]) -> Result<Vec<u8>, Refusal> {
        match path {
            PATH_PEER_SIGN_SETUP => self.setups.receive(from, body).await,
            PATH_PEER_SIGN_PAIR => self.pair_renewal.answer(from, body),
            PATH_PEER_SIGN_PAIR_DONE => self.pair_renewal.is_done(from, body),
            PATH_PEER_SIGN_COMMIT => self.signer.commit(from, RunAsk::decode(body)?).await,
            PATH_PEER_SIGN_SHARE => self.signer.share(from, ShareAsk::decode(body)?).await,
            PATH_PEER_SIGN_RUN => self.signer.run(from, RunAsk::decode(body)?).await,
            PATH_PEER_SIGN_ROUND => self.signer.round(from, RoundMessage::decode(body)?).await,
            other => Err(Refusal::new(RefusalCode::UnknownMethod, "a path of signing", other)),
        }
    }

    /// Peers that this node excludes from runs of `root` because they cheated.
    #[must_use]
    pub fn expelled(&self, root: RootTag) -> Vec<NodeIndex> {
        self.signer.parts().shares.expelled(root)
    }

    /// Peers whose pairwise secrets for `root` are lost and being renewed.
    #[must_use]
    pub fn pairs_missing(&self, root: RootTag) -> Vec<NodeIndex> {
        self.signer.parts().shares.pairs_missing(root).unwrap_or_default()
    }

    /// Whether this node can take part in runs of `root`: it holds a share and, where the root has pairs, the secrets with as many
    /// others as a run needs.
    #[must_use]
    pub fn can_sign(&self, root: RootTag) -> bool {
        self.can_sign_with(&self.signer.parts().shares, root)
    }

    fn can_sign_with(&self, shares: &ShareHolderPool, root: RootTag) -> bool {
        let Some(share) = shares.in_use_of(root).filter(|_| root != RootTag::Prf) else { return false };
        let row = |state: &State| (state.genesis.ca_algorithm, state.roots.get(&(share.generation, root)).map(|row| row.t));
        let Ok((ca, Some(t))) = read(&*self.signer.parts().log, row) else { return false };
        !has_pairwise_setup(root, ca) || shares.pairs_count(root) + 1 >= usize::from(t)
    }

    /// Renews missing and old pairs. Runs for the life of the node.
    pub async fn keep_pairs(self) {
        self.pair_renewal.keep().await;
    }

    /// Number of runs in progress at this node.
    #[must_use]
    pub fn running(&self) -> usize {
        self.signer.running()
    }

    /// While this node leads, asks for the certificate of each root CA, and for its statement of the next generation.
    pub async fn keep_root_certificate(self) {
        let mut applied = self.signer.parts().log.applied();
        loop {
            let leads = self.signer.parts().log.leads() && self.signer.index().is_ok();
            for object in read(&*self.signer.parts().log, unsigned_of_roots).into_iter().flatten().filter(|_| leads) {
                let (generation, is_certificate) = (object.generation().0, matches!(object, SignObject::RootCa { .. }));
                match self.sign(object).await {
                    Ok(row) if is_certificate => info!(pos = row.pos, generation, "the cluster's root certificate is signed"),
                    Ok(row) => info!(pos = row.pos, generation, "the root has signed the keys of its successor"),
                    Err(_) => tokio::time::sleep(CHECK_INTERVAL).await,
                }
            }
            let changed = tokio::time::timeout(CHECK_INTERVAL, applied.changed()).await;
            if matches!(changed, Ok(Err(_))) {
                return;
            }
            // The log changes many times a second while the cluster works.
            tokio::time::sleep(CHECK_INTERVAL / 4).await;
        }
    }

    fn next_attempt(&self) -> Result<u32, Refusal> {
        let index = self.signer.index()?;
        let count = self.attempts.fetch_add(1, Ordering::Relaxed);
        Ok(u32::from(index.0) << 16 | u32::from(count))
    }

    fn one_at_a_time(&self, key: SignKey) -> Arc<AsyncMutex<()>> {
        let mut under_way = self.under_way.lock().unwrap_or_else(PoisonError::into_inner);
        under_way.retain(|_, one| one.strong_count() > 0);
        if let Some(one) = under_way.get(&key).and_then(Weak::upgrade) {
            return one;
        }
        let one = Arc::new(AsyncMutex::new(()));
        under_way.insert(key, Arc::downgrade(&one));
        one
    }
}

/// The objects that the root CAs owe without any request.
fn unsigned_of_roots(state: &State) -> Vec<SignObject> {
    let serves =
        |generation: &Generation| !state.is_destroyed(*generation) && !state.governance.revoked.contains(&Object::Generation(*generation));
    let generations = state.roots.keys().filter(|(_, root)| *root == RootTag::Ca).map(|(generation, _)| *generation).filter(serves);
    let objects = generations.flat_map(|generation| [Some(SignObject::RootCa { generation }), state.succession_of(generation)]);
    objects.flatten().filter(|object| state.signed(object).is_none()).collect()
}

/// The position of an equivalent pending request. Requests with different claims or releases are distinct, because signers verify the
/// evidence of each.
fn waiting(state: &State, object: &SignObject, basis: Basis) -> Option<u64> {
    let serves = |ask: &&AskRow| ask.object == *object && ask.basis == basis;
    state.signatures.get(&object.key())?.open.values().find(serves).map(|ask| ask.pos)
}
