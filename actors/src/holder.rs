//! The share holder's side of the release protocol.
//!
//! `ask` delivers a request while its intent is being committed, and `go` requests the partial afterwards. `partial` does both in
//! one request (ADR 0064).
//!
//! Owns: the bounded tables of pending requests and verified evidence.
//! Never: answers without a committed row, relies on another node's checks.
//! Source: threshold.md §2.2 "Holder".

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use dstack_attest::VerifiedIdentity;
use dstack_guard::PartialPermit;
use dstack_policy::Permit;
use dstack_protocol::authorization::{KeyEpochs, LaunchTicket};
use dstack_protocol::bounded::FifoMap;
use dstack_protocol::env::EnvKeyId;
use dstack_protocol::file::Label;
use dstack_protocol::limits::HOLDER_WAIT_MS_MAX;
use dstack_protocol::possession::GuestSignature;
use dstack_protocol::release::{Ask, Go, KeyRequest, Mode, Out, ReleaseRequest, WANTS_CURRENT};
use dstack_protocol::state::State;
use dstack_protocol::{AppId, Generation, NodeIndex, Refusal, RefusalCode, UnixMillis, Wire as _, binding};
use dstack_release::clearance::check_policy;
use dstack_release::requester::expected_intent_id;
use dstack_release::session::check_evidence_hash;
use dstack_release::{AuthenticatedAsk, Possessed};
use tokio::sync::Semaphore;
use tokio::time::Instant;

use crate::authority::{self, Origin, OwnAuthority};
use crate::metrics;
use crate::policy::Policy;
use crate::ports::{Log, Now, read};
use crate::share_holder::{KeptPartial, ShareHolderPool};
use crate::verifier::VerifierPool;

/// Limit on requests that wait for their `go`.
pub const PENDING_MAX: usize = 8192;
/// Time after which a request no longer waits for its `go`. Its coordinator has long given up by then.
const PENDING_TIME_MAX: Duration = Duration::from_secs(60);
/// Limit on answers to one peer that wait for a commit. They must leave room on its connection for its other requests.
const HELD_MAX: usize = 128;
/// Limit on cached sessions, whose later requests may omit the evidence.
pub const SESSIONS_MAX: usize = 4096;
/// Waits for a beacon that the coordinator already has, while its entry or its signatures are still on their way to this node.
const BEACON_PAUSES_MS: [u64; 3] = [25, 125, 350];

/// How long, and for how many names, a holder remembers that it has opened a file of an old generation.
const OPENED_FILES: (u64, usize) = (7 * 86_400_000, 256);

/// The generation, the app and the name in the label of a sealed file.
pub type OpenedFile = (Generation, AppId, String);

#[derive(Clone)]
struct Pending {
    authenticated: AuthenticatedAsk,
    identity: Option<Arc<VerifiedIdentity>>,
    since: Instant,
}

/// Answers `ask` and `go` with this node's verifier, policy and share.
pub struct Holder {
    log: Arc<dyn Log>,
    now: Now,
    verifier: VerifierPool,
    policy: Arc<Policy>,
    shares: ShareHolderPool,
    authority: Option<OwnAuthority>,
    pending: Mutex<FifoMap<[u8; 32], Pending, PENDING_MAX>>,
    sessions: Mutex<FifoMap<[u8; 32], Arc<VerifiedIdentity>, SESSIONS_MAX>>,
    possessed: Mutex<FifoMap<[u8; 32], Possessed, SESSIONS_MAX>>,
    held: Mutex<BTreeMap<NodeIndex, Arc<Semaphore>>>,
    opened_files: Mutex<BTreeMap<OpenedFile, UnixMillis>>,
}

impl Holder {
    #[must_use]
    pub fn new(log: Arc<dyn Log>, now: Now, verifier: VerifierPool, policy: Arc<Policy>, shares: ShareHolderPool) -> Self {
        Self {
            log,
            now,
            verifier,
            policy,
            shares,
            authority: None,
            pending: Mutex::default(),
            sessions: Mutex::default(),
            possessed: Mutex::default(),
            held: Mutex::default(),
            opened_files: Mutex::default(),
        }
    }

    /// Sets this node's authority. Without one, this node refuses every request whose policy requires it.
    #[must_use]
    pub fn with_authority(self, authority: Option<OwnAuthority>) -> Self {
        Self { authority, ..self }
    }

    #[must_use]
    pub fn authority(&self) -> Option<&OwnAuthority> {
        self.authority.as_ref()
    }

    #[must_use]
    pub fn shares(&self) -> &ShareHolderPool {
        &self.shares
    }

    /// Verifies the evidence or finds it in the cache. Uses the collateral of the intent's row, or the collateral in force while there is
    /// no row. `from` is the index of the requesting node, or 0 for a client. Env-key mode has no evidence and gives `None`.
    ///
    /// # Errors
    /// [`RefusalCode::NeedEvidence`] if the evidence is neither attached nor cached; otherwise the verifier's refusal.
    pub async fn identify(&self, ask: &Ask, from: NodeIndex) -> Result<Option<Arc<VerifiedIdentity>>, Refusal> {
        if ask.request.mode != Mode::Env && !ask.evidence.is_empty() {
            check_evidence_hash(&ask.request, &ask.evidence)?;
        }
        self.identify_own(ask, from).await
    }

    /// Like [`Self::identify`], for a request whose hash of the evidence this node has computed itself.
    pub(crate) async fn identify_own(&self, ask: &Ask, from: NodeIndex) -> Result<Option<Arc<VerifiedIdentity>>, Refusal> {
        if ask.request.mode == Mode::Env {
            return Ok(None);
        }
        let hash = ask.request.evidence_hash;
        let id = expected_intent_id(ask, from);
        let collateral_id = read(&*self.log, |state| state.intents.get(&id).map_or(state.collateral_id, |row| row.collateral_id))?;
        if let Some(identity) = self.cached_identity(&hash, &collateral_id) {
            return Ok(Some(identity));
        }
        if ask.evidence.is_empty() {
            return Err(Refusal::new(RefusalCode::NeedEvidence, "evidence judged here before, or sent", "neither"));
        }
        let identity = self.verifier.verify(Arc::from(ask.evidence.as_slice()), collateral_id).await?;
        lock(&self.sessions).insert(hash, Arc::clone(&identity));
        Ok(Some(identity))
    }

    /// In legacy mode, verifies that `from` knows the guest's signature, unless it proved that before. Each node needs its own proof,
    /// because a guest's evidence and key are public. `own` is the signature itself, if the guest called this node.
    ///
    /// # Errors
    /// [`RefusalCode::NeedEvidence`] if the proof is neither attached nor cached; [`RefusalCode::PossessionUnproven`].
    pub(crate) fn possessed(&self, ask: &Ask, from: NodeIndex, own: Option<&GuestSignature>) -> Result<Option<Possessed>, Refusal> {
        if ask.request.mode != Mode::Legacy {
            return Ok(None);
        }
        let name = Possessed::name(ask, from);
        if let Some(known) = lock(&self.possessed).get(&name).copied() {
            return Ok(Some(known));
        }
        let proof = match own {
            Some(signature) => Possessed::by_guest(ask, from, signature)?,
            None if ask.evidence.is_empty() => {
                return Err(Refusal::new(RefusalCode::NeedEvidence, "a proof of the guest's signature, here before or sent", "neither"));
            }
            None => Possessed::check(ask, from)?,
        };

        // A proof names its node by an index, which another history of the log may have given to somebody else. The beacon ties it to this one.
        let beacon = read(&*self.log, |state| state.beacons.get(&ask.request.beacon_pos).map(|row| row.value))?;
        if beacon == Some(ask.request.beacon) {
            lock(&self.possessed).insert(name, proof);
        }
        Ok(Some(proof))
    }

    /// Whether the evidence and, in legacy mode, the proof of possession of node `from` are cached here. If so, peers probably have them
    /// too.
    pub(crate) fn is_cached(&self, ask: &Ask, from: NodeIndex) -> bool {
        let signed = ask.request.mode != Mode::Legacy || lock(&self.possessed).get(&Possessed::name(ask, from)).is_some();
        signed && lock(&self.sessions).get(&ask.request.evidence_hash).is_some()
    }

    /// The identity that the evidence with this hash proved, while that result is valid.
    fn cached_identity(&self, hash: &[u8; 32], collateral_id: &[u8; 32]) -> Option<Arc<VerifiedIdentity>> {
        let known = lock(&self.sessions).get(hash).cloned();
        known.filter(|identity| identity.earliest_expiry() > (self.now)() && identity.collateral_id() == collateral_id)
    }

    /// Verifies evidence with the collateral in force.
    ///
    /// # Errors
    /// The verifier's refusal.
    pub async fn verify(&self, evidence: Arc<[u8]>) -> Result<Arc<VerifiedIdentity>, Refusal> {
        let collateral_id = read(&*self.log, |state| state.collateral_id)?;
        self.verifier.verify(evidence, collateral_id).await
    }

    /// Like [`Self::verify`], for a guest that connects. It reads the cache of [`Self::identify`], and adds nothing, because anybody can
    /// present copied evidence.
    ///
    /// # Errors
    /// The verifier's refusal.
    pub async fn verify_guest(&self, evidence: Arc<[u8]>) -> Result<Arc<VerifiedIdentity>, Refusal> {
        let (hash, collateral_id) = (binding::evidence_hash(&evidence), read(&*self.log, |state| state.collateral_id)?);
        match self.cached_identity(&hash, &collateral_id) {
            Some(identity) => Ok(identity),
            None => self.verifier.verify(evidence, collateral_id).await,
        }
    }

    /// Verifies and prechecks a request of node `from` while its intent is being committed, and keeps it for `go`.
    ///
    /// # Errors
    /// The first rule broken.
    pub async fn ask(&self, ask: Ask, from: NodeIndex) -> Result<(), Refusal> {
        self.admit(ask, from).await.map(drop)
    }

    /// Like [`Self::ask`], but answers with the encoded partial as soon as the intent is applied here. In client mode that is an [`Out`].
    /// Otherwise it is unsealed, and has no proof if `is_known`, so it must go back over the attested connection of node `from` only.
    ///
    /// The answer is empty if the commit takes long or there is no partial. A `go` then gets the partial, or the reason.
    ///
    /// # Errors
    /// As [`Self::ask`].
    pub async fn partial(&self, ask: Ask, from: NodeIndex, is_known: bool) -> Result<Vec<u8>, Refusal> {
        let intent_id = self.admit(ask, from).await?;
        let once_committed = async {
            let places = Arc::clone(lock(&self.held).entry(from).or_insert_with(|| Arc::new(Semaphore::new(HELD_MAX))));
            let _place = places.try_acquire().ok()?;
            let pos = self.await_state(|state| state.intents.get(&intent_id).map(|row| row.pos)).await.ok()??;
            let permit = self.cleared(Go { intent_id, pos }).await.ok()?;
            let encoded = match permit.clearance().row().mode {
                Mode::Client => self.with_record(self.shares.evaluate(permit)).await.map(|out| out.encode()),
                Mode::Legacy | Mode::Env => {
                    self.with_record(self.shares.evaluate_unsealed(permit, from, is_known)).await.map(|plain| plain.encode())
                }
            };
            if encoded.is_ok() {
                metrics::partial(metrics::outcome(&encoded));
            }
            encoded.ok()
        };
        Ok(once_committed.await.unwrap_or_default())
    }

    /// Does the work of [`Self::ask`], and returns the id of the request's intent.
    async fn admit(&self, mut ask: Ask, from: NodeIndex) -> Result<[u8; 32], Refusal> {
        let identity = self.identify(&ask, from).await?;
        let possessed = self.possessed(&ask, from, None)?;
        (ask.evidence, ask.possession) = (Vec::new(), None);
        let (ask, mut pauses) = (Arc::new(ask), BEACON_PAUSES_MS.into_iter());
        let precheck =
            |permit: Option<&Permit>| self.policy.precheck(Arc::clone(&ask), from, identity.as_deref(), possessed.as_ref(), permit);
        let authenticated = loop {
            match (self.permitted(&ask, &identity, Origin::Sender(from), precheck).await, pauses.next()) {
                (Err(refusal), Some(pause_ms)) if matches!(refusal.code, RefusalCode::NotYet | RefusalCode::NoCert) => {
                    tokio::time::sleep(Duration::from_millis(pause_ms)).await;
                }
                (checked, _) => break checked?,
            }
        };
        let intent_id = authenticated.intent_id();
        self.keep(authenticated, identity);
        Ok(intent_id)
    }

    /// Makes all checks of a release to node `from`, but evaluates nothing. This node does so before it signs a key that `from` claims to
    /// have combined. The intent must be committed.
    ///
    /// `from` must come from the connection. The request is kept for a `go`, and a proof that `from` gave earlier counts for it.
    ///
    /// # Errors
    /// As [`Self::ask`] and [`Self::go`].
    pub async fn confirm(&self, ask: Ask, from: NodeIndex) -> Result<PartialPermit, Refusal> {
        let intent_id = expected_intent_id(&ask, from);
        let pos = read(&*self.log, |state| state.intents.get(&intent_id).map(|row| row.pos))?;
        let pos = pos.ok_or_else(|| Refusal::new(RefusalCode::IntentUnknown, "a committed intent", "none").retry_after(50))?;
        self.admit(ask, from).await?;
        self.cleared(Go { intent_id, pos }).await
    }

    /// Authenticates a request and checks it against the applied state.
    ///
    /// # Errors
    /// The first rule broken.
    pub async fn precheck(
        &self,
        ask: Arc<Ask>,
        from: NodeIndex,
        identity: &Option<Arc<VerifiedIdentity>>,
        possessed: Option<Possessed>,
    ) -> Result<AuthenticatedAsk, Refusal> {
        let precheck =
            |permit: Option<&Permit>| self.policy.precheck(Arc::clone(&ask), from, identity.as_deref(), possessed.as_ref(), permit);
        self.permitted(&ask, identity, Origin::Sender(from), precheck).await
    }

    async fn permitted<T>(
        &self,
        ask: &Ask,
        identity: &Option<Arc<VerifiedIdentity>>,
        origin: Origin,
        decide: impl Fn(Option<&Permit>) -> Result<T, Refusal>,
    ) -> Result<T, Refusal> {
        let Some(identity) = identity else { return decide(None) };
        let decide =
            |permit: Option<&Permit>| decide(permit).and_then(|decision| self.check_current(&ask.request, permit).map(|()| decision));
        authority::permitted(self.authority(), &ask.request, identity, ask.ticket.as_ref(), origin, decide).await
    }

    /// Refuses a booting guest whom nodes or its host have left on an older generation than that of its app.
    fn check_current(&self, request: &ReleaseRequest, permit: Option<&Permit>) -> Result<(), Refusal> {
        let of_operators = read(&*self.log, |state| state.generation_of(&request.app_id))?;
        let current = permit.and_then(|permit| permit.root_epoch).map_or(of_operators, |epoch| of_operators.min(Generation(epoch)));
        // A file stays with the generation that it was sealed for.
        if request.nonce.starts_with(&WANTS_CURRENT) && request.generation < current && request.wrapped_key().is_none() {
            return Err(Refusal::new(RefusalCode::GenerationBehind, format!("generation {current}"), request.generation.to_string()));
        }
        Ok(())
    }

    /// The env key to which an app's secrets are to be encrypted now. An authority that governs the app has a say in both epochs.
    ///
    /// # Errors
    /// [`RefusalCode::AuthorityMissing`], or as [`OwnAuthority::permit`].
    pub async fn current_env_key(&self, app_id: AppId) -> Result<EnvKeyId, Refusal> {
        let (generation, is_governed) = read(&*self.log, |state| (state.generation_of(&app_id), state.asks_authority(&app_id)))?;
        if !is_governed {
            return Ok(EnvKeyId { generation, app_id, app_epoch: 0 });
        }
        let missing = || Refusal::new(RefusalCode::AuthorityMissing, "the app's current epoch", "this node has no [authority]");
        let (root_epoch, app_epoch) = self.authority().ok_or_else(missing)?.look_up_epochs(app_id).await?;
        Ok(EnvKeyId { generation: root_epoch.map_or(generation, |epoch| generation.min(Generation(epoch))), app_id, app_epoch })
    }

    /// The epochs for which the app's authority approves a legacy-mode guest that names none. It is `None` where no authority has a say, and
    /// where another rule refuses the guest, which the authority is then not asked about.
    ///
    /// # Errors
    /// As [`OwnAuthority::permit`].
    pub async fn epochs_of_authority(
        &self,
        identity: &VerifiedIdentity,
        app_id: AppId,
        generation: Generation,
        ticket: Option<&LaunchTicket>,
        key_requests: &[KeyRequest],
    ) -> Result<Option<KeyEpochs>, Refusal> {
        let Some(authority) = self.authority() else { return Ok(None) };
        let (cluster_id, key_requests, unused) = (self.policy.cluster_id, key_requests.to_vec(), [0; 32]);
        let (mode, beacon, evidence_hash, epk, nonce) = (Mode::Legacy, unused, unused, unused, unused);
        let request =
            ReleaseRequest { cluster_id, generation, beacon_pos: 0, beacon, mode, evidence_hash, epk, nonce, app_id, key_requests };
        match read(&*self.log, |state| check_policy(state, identity, &request, None))? {
            Err(refusal) if refusal.code == RefusalCode::AuthorityMissing => {
                authority.current(&request, identity, ticket, Origin::Sender(NodeIndex(0))).await
            }
            _ => Ok(None),
        }
    }

    /// Keeps a prechecked request until its `go`.
    pub fn keep(&self, authenticated: AuthenticatedAsk, identity: Option<Arc<VerifiedIdentity>>) {
        let id = authenticated.intent_id();
        lock(&self.pending).insert(id, Pending { authenticated, identity, since: Instant::now() });
        self.expire_pending();
    }

    /// Drops the requests that have waited too long for their `go`.
    pub fn expire_pending(&self) {
        lock(&self.pending).expire(|request| request.since.elapsed() > PENDING_TIME_MAX);
    }

    /// Answers a request whose intent is committed at `go.pos`.
    ///
    /// # Errors
    /// [`RefusalCode::NotYet`] when this node has not applied that position within 500 ms; else the first rule broken.
    pub async fn go(&self, go: Go) -> Result<Out, Refusal> {
        let answer = async { self.with_record(self.shares.evaluate(self.cleared(go).await?)).await }.await;
        metrics::partial(metrics::outcome(&answer));
        answer
    }

    /// Like [`Self::go`], for a request that this node combines itself.
    ///
    /// # Errors
    /// As [`Self::go`].
    pub(crate) async fn go_own(&self, go: Go, is_known: bool) -> Result<KeptPartial, Refusal> {
        let answer = async { self.with_record(self.shares.evaluate_own(self.cleared(go).await?, is_known)).await }.await;
        metrics::partial(metrics::outcome(&answer));
        answer
    }

    /// Yields a partial only when the record of its intent is safe.
    async fn with_record<T>(&self, partial: impl Future<Output = Result<T, Refusal>>) -> Result<T, Refusal> {
        futures::future::try_join(self.log.secure_records(), partial).await.map(|((), partial)| partial)
    }

    /// Authorizes a pending request against its committed row.
    async fn cleared(&self, go: Go) -> Result<PartialPermit, Refusal> {
        let pending = lock(&self.pending).get(&go.intent_id).cloned();
        let Some(Pending { authenticated, identity, .. }) = pending else {
            return Err(Refusal::new(RefusalCode::IntentUnknown, "an ask before its go", "none").retry_after(50));
        };
        self.applied(go.pos).await?;
        let clear = |permit: Option<&Permit>| self.policy.clear(&self.shares, &authenticated, &go, identity.as_deref(), permit);
        let permit = self.permitted(authenticated.ask(), &identity, Origin::Recheck, clear).await?;
        if let Some(wrapped) = authenticated.ask().request.wrapped_key() {
            self.remember_opening(wrapped.label)?;
        }
        Ok(permit)
    }

    /// Operators are told these names before they destroy a generation. They are only advice, so they are not replicated.
    fn remember_opening(&self, label: Label) -> Result<(), Refusal> {
        if label.generation < read(&*self.log, State::newest_generation)? {
            let (mut opened, now) = (lock(&self.opened_files), (self.now)());
            opened.retain(|_, last| now.since(*last) <= OPENED_FILES.0);
            let file = (label.generation, label.app_id, label.name);
            if opened.len() < OPENED_FILES.1 || opened.contains_key(&file) {
                opened.insert(file, now);
            }
        }
        Ok(())
    }

    /// The sealed files that this process has lately helped to open although their generation has a successor.
    pub fn old_files(&self) -> Vec<OpenedFile> {
        let now = (self.now)();
        lock(&self.opened_files).iter().filter(|(_, last)| now.since(**last) <= OPENED_FILES.0).map(|(file, _)| file.clone()).collect()
    }

    async fn applied(&self, pos: u64) -> Result<(), Refusal> {
        if self.await_state(|state| (state.size > pos).then_some(())).await?.is_some() {
            return Ok(());
        }
        let size = read(&*self.log, |state| state.size)?;
        Err(Refusal::new(RefusalCode::NotYet, format!("position {pos} applied"), format!("{size} leaves applied")).retry_after(100))
    }

    /// Waits until `find` has a result in the applied state; `None` if it has none in time.
    async fn await_state<T>(&self, find: impl Fn(&State) -> Option<T>) -> Result<Option<T>, Refusal> {
        let mut applied = self.log.applied();
        let found = async {
            loop {
                if let Some(found) = read(&*self.log, &find)? {
                    return Ok(found);
                }
                applied.changed().await.map_err(|_| crate::mailbox::gone("raft"))?;
            }
        };
        tokio::time::timeout(Duration::from_millis(HOLDER_WAIT_MS_MAX), found).await.ok().transpose()
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
