//! Key combination on a node, for legacy mode and env-key mode.
//!
//! The node acts as its own client: it makes a request, releases it like any other, and combines the partials into keys.
//! It does so for a guest whose TLS it terminates, or for an env attempt that names it.
//!
//! Never: stores a key, uses a peer's partial without checking it against the receipt and the public key.
//! Source: threshold.md §1.3, §2.4, §2.5, §2.7; ADR 0027, 0064.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use dstack_audit::{CommittedIntent, VouchedHead, verify_receipt};
use dstack_protocol::authorization::LaunchTicket;
use dstack_protocol::bounded::LruMap;
use dstack_protocol::possession::GuestSignature;
use dstack_protocol::release::{Ask, KeyClass, KeyRequest, Mode, PartialPlain, ReleaseRequest};
use dstack_protocol::state::{BeaconRow, State};
use dstack_protocol::{AppId, ClusterId, Epoch, Generation, NodeIndex, Refusal, RefusalCode, RootTag, binding, env};
use dstack_release::possession::show;
use dstack_runtime::blocking;
use dstack_secret::Secret;
use dstack_threshold::answer::{AnswerContext, RecipientKey, open_partial};
use dstack_threshold::combine::{AnswerGroup, Combiner, PrfOutput};
use dstack_threshold::keys::{TypedKey, derive, sealed_env_key, x25519_public};
use dstack_threshold::output_cache::{ExpectedOutputs, OutputCache, UnprovenPartial};
use dstack_threshold::prf::Batch;
use tracing::warn;

use crate::metrics;
use crate::ports::{CertifiedHeads, Log, random, random_secret, read};
use crate::release::{Coordinator, Gathered};
use crate::share_holder::KeptPartial;

/// Obtains and combines keys on this node. Cheap to clone.
#[derive(Clone)]
pub struct Combine {
    pub cluster_id: ClusterId,
    pub coordinator: Coordinator,
    /// A request must name a beacon that has a cosigned tree head.
    pub certified_heads: Arc<dyn CertifiedHeads>,
    known: Arc<Known>,
}

/// What earlier combinations showed. None of it is secret.
#[derive(Default)]
struct Known {
    outputs: Mutex<OutputCache>,
    /// By the check value of the key.
    public_keys: Mutex<LruMap<[u8; 16], PublicKeys, PUBLIC_KEYS_MAX>>,
}

/// The public key of a key, and that of the sealed env key that derives from it.
type PublicKeys = (Option<Vec<u8>>, Option<Vec<u8>>);

const PUBLIC_KEYS_MAX: usize = 4096;

impl Known {
    fn public_keys(&self, key: &TypedKey, app_id: &AppId) -> PublicKeys {
        if let Some(known) = lock(&self.public_keys).get(&key.kcv().0) {
            return known.clone();
        }
        let sealed = (key.class() == KeyClass::Env).then(|| x25519_public(&sealed_env_key(key.bytes(), app_id)).to_vec());
        let both = (key.public_key(), sealed);
        if both.0.is_some() {
            lock(&self.public_keys).insert(key.kcv().0, both.clone());
        }
        both
    }
}

/// The purpose for which this node combines keys.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Wanted {
    /// Legacy mode: a guest whose evidence has dstack's own binding.
    Legacy {
        /// The evidence that holders will verify.
        evidence: Vec<u8>,
        /// The public key that the evidence is bound to, in DER.
        spki: Vec<u8>,
        /// The guest's verified signature by that key. Each holder receives a proof of it.
        signature: Arc<GuestSignature>,
        /// The guest's launch ticket, which each holder receives.
        ticket: Option<LaunchTicket>,
    },
    /// Env-key mode: the open attempt at this position.
    Env {
        /// Leaf number of the attempt.
        attempt_pos: u64,
    },
}

/// A request that this node makes for itself.
#[derive(Debug, Clone)]
pub struct OwnRequest {
    /// The request, including its evidence.
    pub ask: Ask,
    /// The guest's signature, in legacy mode.
    pub signature: Option<Arc<GuestSignature>>,
}

impl OwnRequest {
    /// The request as peers receive it, with the proof of possession. `from` is this node's index.
    ///
    /// # Errors
    /// [`RefusalCode::PossessionUnproven`] for a signature of which no proof can be made.
    pub fn shown(&self, from: NodeIndex) -> Result<Ask, Refusal> {
        let possession = self.signature.as_ref().map(|signature| show(signature, &self.ask, from)).transpose()?;
        Ok(Ask { possession, ..self.ask.clone() })
    }
}

/// The result of a release to this node.
#[derive(Debug)]
pub struct Served {
    /// The committed intent.
    pub intent_id: [u8; 32],
    /// The basis for a later request to sign one of the keys.
    pub request: OwnRequest,
    /// One key for each key request, in the same order.
    pub keys: Vec<ServedKey>,
}

/// A key of one app in this node's memory, for as long as it takes to answer.
#[derive(Debug)]
pub struct ServedKey {
    pub class: KeyClass,
    /// Public key, where the class has one: X25519 (32 bytes) or SEC1 compressed (33 bytes).
    pub public: Option<Vec<u8>>,
    pub bytes: Secret<32>,
    sealed_public: Option<Vec<u8>>,
}

impl ServedKey {
    /// The sealed env key that derives from this key, if it is an env key (ADR 0047).
    #[must_use]
    pub fn sealed_env_key(&self, app_id: &AppId) -> Option<Self> {
        let public = Some(self.sealed_public.clone()?);
        Some(Self { class: self.class, public, bytes: sealed_env_key(&self.bytes, app_id), sealed_public: None })
    }
}

/// The latest beacon with a cosigned tree head. No other beacon counts (threshold.md §2.6).
///
/// # Errors
/// [`RefusalCode::NoCert`] before there is one.
pub fn certified_beacon(log: &dyn Log, certified_heads: &dyn CertifiedHeads) -> Result<(u64, BeaconRow), Refusal> {
    let latest = |state: &State| {
        let mut beacons = state.beacons.iter().rev();
        beacons.find(|(pos, _)| certified_heads.certifies_beacon(**pos)).map(|(pos, row)| (*pos, row.clone()))
    };
    read(log, latest)?.ok_or_else(|| Refusal::new(RefusalCode::NoCert, "a beacon with a cosigned tree head", "none yet").retry_after(300))
}

/// The public data of root `prf` that a combination is checked against.
struct Root {
    own: NodeIndex,
    public_key: [u8; 32],
    t: u16,
    /// The epoch of the verification keys in `certified`.
    epoch: Epoch,
    certified: BTreeMap<NodeIndex, [u8; 32]>,
}

impl Combine {
    #[must_use]
    pub fn new(cluster_id: ClusterId, coordinator: Coordinator, certified_heads: Arc<dyn CertifiedHeads>) -> Self {
        Self { cluster_id, coordinator, certified_heads, known: Arc::default() }
    }

    /// Returns the keys of `key_requests`, in their order. A holder with a wrong partial is logged and replaced; the request stays the same
    /// and is recorded once.
    ///
    /// # Errors
    /// The refusal of this node or of the holders.
    pub async fn keys(
        &self,
        wanted: Wanted,
        generation: Generation,
        app_id: AppId,
        key_requests: Vec<KeyRequest>,
    ) -> Result<Served, Refusal> {
        let root = self.root(generation)?;
        let (beacon_pos, beacon) = certified_beacon(&*self.coordinator.log, &*self.certified_heads)?;
        let recipient = Arc::new(RecipientKey::new(random_secret()?));
        let (mode, evidence_hash, evidence, spki, signature, ticket) = match wanted {
            Wanted::Legacy { evidence, spki, signature, ticket } => {
                (Mode::Legacy, binding::evidence_hash(&evidence), evidence, spki, Some(signature), ticket)
            }
            Wanted::Env { attempt_pos } => (Mode::Env, env::evidence_hash(attempt_pos), Vec::new(), Vec::new(), None, None),
        };
        let request = ReleaseRequest {
            cluster_id: self.cluster_id,
            generation,
            beacon_pos,
            beacon: beacon.value,
            mode,
            evidence_hash,
            epk: recipient.public(),
            nonce: random()?,
            app_id,
            key_requests,
        };
        let (intent_id, mut root) = (request.intent(root.own).id(), Arc::new(root));
        let mut bad = BTreeSet::new();
        let mut expected = lock(&self.known.outputs).expected(&request);
        let own = OwnRequest { ask: Ask { request, sig: [0; 64], session_pos: 0, spki, evidence, possession: None, ticket }, signature };
        loop {
            let exclude: Vec<NodeIndex> = bad.iter().copied().collect();
            let gathered = self.coordinator.gather(&own, root.own, expected.is_some(), &exclude).await?;
            if gathered.epoch != root.epoch {
                root = Arc::new(Root { own: root.own, ..self.root(generation)? });
            }
            let began = Instant::now();
            let combined = match expected.take() {
                // Without proofs this is short enough for the runtime's thread, which saves two changes of threads.
                Some(expected) => recombine(&own.ask.request, &recipient, &root, &expected, gathered, &self.known),
                None => {
                    let (request, recipient, root, known) =
                        (own.ask.request.clone(), Arc::clone(&recipient), Arc::clone(&root), Arc::clone(&self.known));
                    let combined = blocking::spawn(move || combine(&request, &recipient, &root, gathered, &known));
                    combined.await.map_err(|error| internal(error.to_string()))?
                }
            };
            metrics::stage("combine", began.elapsed());
            match combined {
                Ok(keys) => return Ok(Served { intent_id, request: own, keys }),
                Err(Failed::Refused(refusal)) => return Err(refusal),
                // A partial is wrong or malformed. The retry with proofs identifies its holder.
                Err(Failed::CacheMismatch) => metrics::combined("mismatch"),
                Err(Failed::Culprits(culprits)) => {
                    let named: Vec<u16> = culprits.iter().map(|index| index.0).collect();
                    warn!(%app_id, holders = ?named, "wrong partials: these holders are not asked again for this request");
                    metrics::wrong_partials(named.len());
                    let before = bad.len();
                    bad.extend(culprits);
                    if bad.len() == before {
                        return Err(internal("a holder that was excluded answered".to_owned()));
                    }
                }
            }
        }
    }

    fn root(&self, generation: Generation) -> Result<Root, Refusal> {
        let own = read(&*self.coordinator.log, |state| state.seats.get(&self.coordinator.seat).map(|row| row.index))?;
        let own = own.ok_or_else(|| Refusal::new(RefusalCode::NotReady, "a node that was admitted", "one that is not").retry_after(500))?;
        let found = read(&*self.coordinator.log, |state| {
            let row = state.roots.get(&(generation, RootTag::Prf))?;
            let certified = row.vks.iter().filter_map(|(index, vk)| Some((*index, vk.0.as_slice().try_into().ok()?)));
            Some(Root {
                own,
                public_key: row.public_key.0.as_slice().try_into().ok()?,
                t: row.t,
                epoch: row.epoch,
                certified: certified.collect(),
            })
        })?;
        found.ok_or_else(|| Refusal::new(RefusalCode::UnknownGeneration, "a generation with a root", generation.to_string()))
    }
}

enum Failed {
    /// The partials of these holders are invalid.
    Culprits(Vec<NodeIndex>),
    /// The partials do not combine to the cached outputs.
    CacheMismatch,
    Refused(Refusal),
}

fn internal(what: String) -> Refusal {
    Refusal::new(RefusalCode::Internal, "keys of a release", what)
}

/// Does what a client does: checks the partials against the receipt, combines them under the public key and derives typed keys
/// (threshold.md §1.3, §1.4, §2.7). A node has the verification keys, so it identifies a faulty holder at once.
fn combine(
    request: &ReleaseRequest,
    recipient: &RecipientKey,
    root: &Root,
    gathered: Gathered,
    known: &Known,
) -> Result<Vec<ServedKey>, Failed> {
    let Gathered { answer, kept, .. } = gathered;
    let refused = |what: String| Failed::Refused(internal(what));
    let committed = verify_receipt(&answer.receipt, &request.intent(root.own)).map_err(|error| refused(error.to_string()))?;
    let batch = Batch::of_request(request).map_err(|error| refused(error.to_string()))?;
    let mut combiner = Combiner::new(batch, request.generation, &root.public_key).map_err(|error| refused(error.to_string()))?;
    let req_hash = request.req_hash();
    let context = AnswerContext { cluster_id: &request.cluster_id, generation: request.generation, req_hash: &req_hash };
    let mut culprits = Vec::new();
    let mut partials: Vec<(NodeIndex, Result<PartialPlain, _>)> =
        answer.outs.iter().map(|out| (out.index, open_partial(out, &context, recipient).map_err(drop))).collect();
    for (index, partial) in kept {
        let KeptPartial::Encoded(plain) = partial else { return Err(refused("this node's own partial has no proof".to_owned())) };
        partials.push((index, Ok(plain)));
    }
    for (index, plain) in partials {
        let added = plain.and_then(|plain| combiner.add(&plain).map_err(drop));
        // A partial is invalid if it does not decrypt, its proof fails, or its tree head differs from the receipt's.
        if !added.is_ok_and(|group| confirms_receipt(&committed, &group, index)) {
            culprits.push(index);
        }
    }
    if !culprits.is_empty() {
        return Err(Failed::Culprits(culprits));
    }
    // The coordinator gathers partials of one epoch. At a switch it may differ from this node's, whose verification keys would then accuse
    // honest holders. The public key alone still proves the result.
    let groups = combiner.groups();
    let Some(group) = groups.keys().next() else { return Err(refused("no partials".to_owned())) };
    let certified = (group.epoch == root.epoch).then_some(&root.certified);
    let combined = combiner.combine(group, root.t, certified).map_err(|error| match error.culprits() {
        [] => Failed::Refused(Refusal::new(RefusalCode::NotEnoughPartials, "partials that combine", error.to_string()).retry_after(100)),
        culprits => Failed::Culprits(culprits.to_vec()),
    })?;
    let heads: Vec<VouchedHead> = combined.used.iter().map(|holder| head(group, *holder)).collect();
    committed.agrees_with(&heads).map_err(|error| refused(error.to_string()))?;
    lock(&known.outputs).insert(request, &combined.outputs);
    metrics::combined("proven");
    keys(request, &combined.outputs, known)
}

/// Combines without proofs (ADR 0027). The partials are checked against the receipt, and the result against the cached outputs.
fn recombine(
    request: &ReleaseRequest,
    recipient: &RecipientKey,
    root: &Root,
    expected: &ExpectedOutputs,
    gathered: Gathered,
    known: &Known,
) -> Result<Vec<ServedKey>, Failed> {
    let Gathered { answer, kept, .. } = gathered;
    let refused = |what: String| Failed::Refused(internal(what));
    let committed = verify_receipt(&answer.receipt, &request.intent(root.own)).map_err(|error| refused(error.to_string()))?;
    let req_hash = request.req_hash();
    let context = AnswerContext { cluster_id: &request.cluster_id, generation: request.generation, req_hash: &req_hash };
    let (mut partials, mut plains) = (Vec::new(), Vec::new());
    for partial in kept.into_values() {
        match partial {
            // This node's partial was cleared against the row of this receipt.
            KeptPartial::Unproven(evaluation, _) => partials.push(UnprovenPartial::own(evaluation)),
            KeptPartial::Encoded(plain) => plains.push(Ok(plain)),
        }
    }
    let opened = answer.outs.iter().map(|out| open_partial(out, &context, recipient));
    for plain in plains.into_iter().chain(opened).take(usize::from(root.t).saturating_sub(partials.len())) {
        let plain = plain.map_err(|_| Failed::CacheMismatch)?;
        let head = VouchedHead { holder: plain.index, pos: plain.pos, size: plain.size, log_root: plain.log_root };
        committed.agrees_with(&[head]).map_err(|_| Failed::CacheMismatch)?;
        partials.push(UnprovenPartial::of(&plain).ok_or(Failed::CacheMismatch)?);
    }
    if partials.len() != usize::from(root.t) {
        return Err(Failed::CacheMismatch);
    }
    let outputs = expected.combine(&partials).ok_or(Failed::CacheMismatch)?;
    metrics::combined("known");
    keys(request, &outputs, known)
}

fn keys(request: &ReleaseRequest, outputs: &[PrfOutput], known: &Known) -> Result<Vec<ServedKey>, Failed> {
    let keys = request.key_requests.iter().zip(outputs).map(|(key_request, output)| {
        let key = derive(key_request, &request.app_id, output).map_err(|error| Failed::Refused(internal(error.to_string())))?;
        let (public, sealed_public) = known.public_keys(&key, &request.app_id);
        Ok(ServedKey { class: key.class(), public, sealed_public, bytes: key.into_bytes() })
    });
    keys.collect()
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // The data stays consistent even if a thread panicked while it held the lock.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn head(group: &AnswerGroup, holder: NodeIndex) -> VouchedHead {
    VouchedHead { holder, pos: group.pos, size: group.size, log_root: group.log_root }
}

fn confirms_receipt(committed: &CommittedIntent, group: &AnswerGroup, holder: NodeIndex) -> bool {
    committed.agrees_with(&[head(group, holder)]).is_ok()
}
