//! Coordinator of key requests.
//!
//! Each request runs in a task of its own, with a deadline, and carries out the effects of a [`Coordination`].
//!
//! Never: opens a client's partial; they are sealed to it.
//! Source: architecture.md §4, §6; ADR 0031, 0064.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use dstack_attest::VerifiedIdentity;
use dstack_ledger::commands::intents::above_rate;
use dstack_ledger::view;
use dstack_protocol::adopt::AdoptBasis;
use dstack_protocol::limits::HOLDER_WAIT_MS_MAX;
use dstack_protocol::possession::{GuestSignature, Possession};
use dstack_protocol::release::{Ask, Go, Intent, Mode, Out, PartialPlain};
use dstack_protocol::rpc::{PATH_PEER_ASK, PATH_PEER_GO, PATH_PEER_PARTIAL, PATH_PEER_UNPROVEN, ReleaseAnswer};
use dstack_protocol::state::State;
use dstack_protocol::upgrade::Format;
use dstack_protocol::{Epoch, NodeIndex, Refusal, RefusalCode, RootTag, Seat, UnixMillis, Wire};
use dstack_release::clearance::check_revocations;
use dstack_release::coordination::{Coordination, Effect, Input, Plan};
use dstack_release::possession::show;
use dstack_release::{AuthenticatedAsk, HedgingDelay};
use dstack_secret::SecretBytes;
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt as _};
use tokio::sync::watch;
use tokio::time::Instant;
use tracing::{Instrument as _, trace_span};

use crate::adoption::Adoption;
use crate::combine::OwnRequest;
use crate::holder::Holder;
use crate::mailbox::{Gate, gone};
use crate::metrics;
use crate::ports::{Log, Now, Peers, read};
use crate::recorder::Recorder;
use crate::share_holder::KeptPartial;
use crate::unadmitted::as_not_ready;

/// Name in refusals and metrics.
pub const NAME: &str = "release";
/// How long a request may take.
pub const DEADLINE: Duration = Duration::from_secs(8);
const PEER_TIMEOUT: Duration = Duration::from_secs(3);
/// Longest wait for the switch to an epoch that the holders already use.
const SWITCH_TIMEOUT: Duration = Duration::from_secs(1);

/// The dependencies that all releases of a node share.
#[derive(Clone)]
pub struct Coordinator {
    pub seat: Seat,
    pub log: Arc<dyn Log>,
    pub peers: Arc<dyn Peers>,
    pub holder: Arc<Holder>,
    pub recorder: Recorder,
    pub now: Now,
    /// Limits concurrent releases.
    pub gate: Gate,
    pub hedging_delay: Arc<Mutex<HedgingDelay>>,
    pub adoption: Arc<Adoption>,
}

/// The party that opens the partials.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Opener {
    /// This node's partial is sealed to the client like any other.
    Client,
    /// Partials need no sealing, and no proof if all outputs are cached.
    ThisNode { index: NodeIndex, is_known: bool },
}

impl Opener {
    /// Index of the node that combines, 0 where the client does.
    fn from(self) -> NodeIndex {
        match self {
            Self::Client => NodeIndex(0),
            Self::ThisNode { index, .. } => index,
        }
    }
}

/// The inputs of a combination on this node.
pub(crate) struct Gathered {
    /// The receipt and the sealed partials.
    pub(crate) answer: ReleaseAnswer,
    /// The other partials among the first `t` of one epoch, by their holder.
    pub(crate) kept: BTreeMap<NodeIndex, KeptPartial>,
    pub(crate) epoch: Epoch,
}

impl Coordinator {
    /// Serves a client: verifies the evidence, authorizes the request, records the intent and collects `t` sealed partials.
    ///
    /// # Errors
    /// The refusal with its explanation. A request that fails this node's precheck is not recorded.
    pub async fn release(&self, ask: Ask, exclude: &[NodeIndex]) -> Result<ReleaseAnswer, Refusal> {
        self.counted(ask, None, Opener::Client, exclude).await.map(|gathered| gathered.answer)
    }

    /// Like [`Self::release`], for keys that this node combines (legacy and env-key mode). `index` is its own index, and `is_known` is true
    /// if all outputs are cached.
    ///
    /// # Errors
    /// As [`Self::release`].
    pub(crate) async fn gather(
        &self,
        request: &OwnRequest,
        index: NodeIndex,
        is_known: bool,
        exclude: &[NodeIndex],
    ) -> Result<Gathered, Refusal> {
        let OwnRequest { ask, signature } = request.clone();
        self.counted(ask, signature, Opener::ThisNode { index, is_known }, exclude).await
    }

    async fn counted(
        &self,
        ask: Ask,
        signature: Option<Arc<GuestSignature>>,
        opener: Opener,
        exclude: &[NodeIndex],
    ) -> Result<Gathered, Refusal> {
        let began = Instant::now();
        let answer = match self.gate.enter() {
            Ok(_place) => {
                metrics::running(1.0);
                let answer = self.run_across_switch(ask, signature, opener, exclude).await;
                metrics::running(-1.0);
                answer
            }
            Err(refusal) => Err(refusal),
        };
        metrics::stage("total", began.elapsed());
        metrics::release(metrics::outcome(&answer));
        answer
    }

    /// Runs the request once more if a resharing changed `t` meanwhile, because the partials were counted against the old one.
    async fn run_across_switch(
        &self,
        ask: Ask,
        signature: Option<Arc<GuestSignature>>,
        opener: Opener,
        exclude: &[NodeIndex],
    ) -> Result<Gathered, Refusal> {
        let root = (ask.request.generation, RootTag::Prf);
        let sharing = || read(&*self.log, |state| state.roots.get(&root).map(|row| (row.epoch, row.t))).ok().flatten().unzip();
        let (_, planned) = sharing();
        let answer = self.run(ask.clone(), signature.clone(), opener, exclude).await;
        // The holders may have applied the switch before this node.
        let (epoch, mut applied) = (answer.as_ref().ok().map(|found| found.epoch), self.log.applied());
        let caught_up = async { while sharing().0 < epoch && applied.changed().await.is_ok() {} };
        let _late_or_not = tokio::time::timeout(SWITCH_TIMEOUT, caught_up).await;
        if planned.is_some() && sharing().1 != planned { self.run(ask, signature, opener, exclude).await } else { answer }
    }

    async fn run(
        &self,
        mut ask: Ask,
        signature: Option<Arc<GuestSignature>>,
        opener: Opener,
        exclude: &[NodeIndex],
    ) -> Result<Gathered, Refusal> {
        let from = opener.from();
        // The precheck refuses early and cheaply. It also counts for this node's own holder; every other holder repeats it.
        let is_new = !self.holder.is_cached(&ask, from);
        let identified = async {
            match opener {
                Opener::Client => self.holder.identify(&ask, from).await,
                Opener::ThisNode { .. } => self.holder.identify_own(&ask, from).await,
            }
        };
        let identity = identified.instrument(trace_span!("coordinator.verify")).await?;
        let possessed = self.holder.possessed(&ask, from, signature.as_deref())?;
        let evidence = std::mem::take(&mut ask.evidence);
        let authenticated = self.holder.precheck(Arc::new(ask), from, &identity, possessed).await?;
        // An unregistered app passes the precheck only with a permit of this node's authority, so it can be adopted now.
        let request = &authenticated.ask().request;
        if request.mode != Mode::Env {
            self.adoption.of(request.app_id, AdoptBasis::Booted).await.map_err(as_not_ready)?;
        }
        let (plan, seats) = self.plan(authenticated.ask(), exclude)?;
        let intent = authenticated.intent();
        let above = |state: &State| above_rate(state, &intent, state.seats.get(&self.seat)?.index);
        if let Some(wait_ms) = read(&*self.log, above)? {
            return Err(
                Refusal::new(RefusalCode::RateLimited, "releases within the rate", "more; nothing was recorded").retry_after(wait_ms)
            );
        }
        let ask_path = match opener {
            // Before that format, a peer may run a build that knows only ask and go.
            _ if read(&*self.log, |state| state.format < Format::COMPACT_INTENTS)? => PATH_PEER_ASK,
            Opener::ThisNode { is_known: true, .. } => PATH_PEER_UNPROVEN,
            Opener::ThisNode { .. } | Opener::Client => PATH_PEER_PARTIAL,
        };
        let request =
            Request { intent, authenticated, evidence, signature, shown: OnceLock::new(), is_new, identity, seats, opener, ask_path };
        let release = Release {
            shared: self.clone(),
            request: Arc::new(request),
            recorded_at: watch::Sender::new(None),
            answered: BTreeMap::new(),
            kept: BTreeMap::new(),
            epoch: Epoch(0),
            started: (self.now)(),
            began: Instant::now(),
            under_way: FuturesUnordered::new(),
            wake_at: BTreeSet::new(),
        };
        // A separate task finishes the request even if the client disconnects, because the log may have recorded it.
        let gathered = tokio::spawn(release.run(plan).instrument(trace_span!("coordinator.gather"))).await;
        gathered.map_err(|_| gone(NAME))?.map_err(as_not_ready)
    }

    /// Holders of the generation's root, nearest first: this node if it has a share, then by measured latency, then by index.
    fn plan(&self, ask: &Ask, exclude: &[NodeIndex]) -> Result<(Plan, BTreeMap<NodeIndex, Seat>), Refusal> {
        let generation = ask.request.generation;
        let (threshold, seats) = read(&*self.log, |state| {
            let root = state.roots.get(&(generation, RootTag::Prf))?;
            let holders = view::seats_in_force(state).filter(|(_, row)| root.vks.contains_key(&row.index));
            let seats: BTreeMap<NodeIndex, Seat> = holders.map(|(seat, row)| (row.index, seat)).collect();
            Some((usize::from(root.t), seats))
        })?
        .ok_or_else(|| Refusal::new(RefusalCode::UnknownGeneration, "a generation with a root", generation.to_string()))?;
        let mut holders: Vec<NodeIndex> = seats.keys().filter(|index| !exclude.contains(index)).copied().collect();
        let in_use = self.holder.shares().in_use().map(|share| share.index);
        holders.sort_by_cached_key(|index| {
            let seat = seats.get(index).copied().unwrap_or(Seat(0));
            let distance = match (seat == self.seat, in_use == Some(*index)) {
                (true, true) => Duration::ZERO,
                (true, false) => Duration::MAX,
                (false, _) => self.peers.latency(seat).unwrap_or(Duration::MAX),
            };
            (distance, *index)
        });
        let deadline = (self.now)().plus_ms(u64::try_from(DEADLINE.as_millis()).unwrap_or(u64::MAX));
        let hedge_after = lock(&self.hedging_delay).current();
        Ok((Plan { threshold, holders, hedge_after, deadline }, seats))
    }
}

/// The fixed data of one request.
struct Request {
    intent: Intent,
    /// The request without its evidence.
    authenticated: AuthenticatedAsk,
    evidence: Vec<u8>,
    /// The guest's signature, if the guest called this node.
    signature: Option<Arc<GuestSignature>>,
    /// The proof of that signature, computed when a peer first needs it.
    shown: OnceLock<Option<Possession>>,
    /// Whether the evidence was new to this node, and so is probably new to its peers.
    is_new: bool,
    identity: Option<Arc<VerifiedIdentity>>,
    seats: BTreeMap<NodeIndex, Seat>,
    opener: Opener,
    ask_path: &'static str,
}

impl Request {
    /// The full request, for a holder that has not cached the evidence.
    fn whole(&self) -> Ask {
        let ask = self.authenticated.ask();
        let shown = || show(self.signature.as_deref()?, ask, self.authenticated.coordinator()).ok();
        Ask { evidence: self.evidence.clone(), possession: self.shown.get_or_init(shown).clone(), ..ask.clone() }
    }

    /// The id under which the log records the first sighting of the evidence.
    fn statement_id(&self) -> Option<[u8; 32]> {
        let identity = self.identity.as_deref().filter(|_| self.intent.mode == Mode::Legacy)?;
        Some(identity.statement_id())
    }
}

/// One request in progress.
struct Release {
    shared: Coordinator,
    request: Arc<Request>,
    recorded_at: watch::Sender<Option<Instant>>,
    /// The partials that holders sent in answer to the request. Each stands in for the answer to that holder's first `go`.
    answered: BTreeMap<NodeIndex, SecretBytes>,
    kept: BTreeMap<NodeIndex, KeptPartial>,
    /// The epoch of the latest partial, and so of the one that completes the answer.
    epoch: Epoch,
    started: UnixMillis,
    began: Instant,
    /// Effects in progress.
    under_way: FuturesUnordered<BoxFuture<'static, Event>>,
    /// The times at which a tick is due.
    wake_at: BTreeSet<UnixMillis>,
}

/// The result of an effect.
enum Event {
    Input(Input),
    /// A holder accepted the request, and sent its encoded partial at once.
    Answered(NodeIndex, SecretBytes),
    Kept(NodeIndex, KeptPartial),
}

impl From<Input> for Event {
    fn from(input: Input) -> Self {
        Self::Input(input)
    }
}

impl Release {
    async fn run(mut self, plan: Plan) -> Result<Gathered, Refusal> {
        let mut effects = Vec::new();
        let mut state = Coordination::begin(plan, &mut effects);
        loop {
            let mut inputs = Vec::new();
            for effect in std::mem::take(&mut effects) {
                if let Some(answer) = self.carry_out(effect, &mut inputs) {
                    return self.finished(answer);
                }
            }
            if inputs.is_empty() {
                inputs.push(self.next().await);
            }
            for input in inputs {
                let late = input == Input::Tick;
                state = state.step(self.now(), input, &mut effects);
                if late {
                    let hedges = effects.iter().filter(|effect| matches!(effect, Effect::Ask(_))).count();
                    metrics::hedged(u64::try_from(hedges).unwrap_or(u64::MAX));
                }
            }
        }
    }

    /// The wall clock at the start plus monotonic time, so that a stopped or rewound clock cannot keep a request alive.
    fn now(&self) -> UnixMillis {
        self.started.plus_ms(u64::try_from(self.began.elapsed().as_millis()).unwrap_or(u64::MAX))
    }

    /// Waits for the next completed effect or timer.
    async fn next(&mut self) -> Input {
        let now = self.now();
        // The set always contains the deadline.
        let first = self.wake_at.first().copied().unwrap_or(now);
        let wait = Duration::from_millis(first.since(now));
        tokio::select! {
            biased;
            Some(event) = self.under_way.next() => self.note(event),
            () = tokio::time::sleep(wait) => {
                self.wake_at.pop_first();
                Input::Tick
            }
        }
    }

    /// Keeps what the coordination does not see, and returns the rest.
    fn note(&mut self, event: Event) -> Input {
        match event {
            Event::Answered(index, bytes) => {
                self.answered.insert(index, bytes);
                Input::AskTaken(index)
            }
            Event::Kept(index, partial) => {
                self.epoch = partial.epoch();
                self.kept.insert(index, partial);
                Input::PartialKept(index, self.epoch)
            }
            Event::Input(Input::PartialArrived(out)) => {
                self.epoch = out.epoch;
                self.kept.remove(&out.index);
                Input::PartialArrived(out)
            }
            Event::Input(input) => {
                if matches!(input, Input::Recorded(_)) {
                    self.recorded_at.send_replace(Some(Instant::now()));
                }
                input
            }
        }
    }

    /// Starts `effect` and adds an immediate result to `inputs`. Returns the answer if the effect is final.
    fn carry_out(&mut self, effect: Effect, inputs: &mut Vec<Input>) -> Option<Result<Gathered, Refusal>> {
        match effect {
            Effect::Ask(index) => inputs.extend(self.send_ask(index)),
            Effect::Record => self.record(),
            Effect::Go(index, pos) => match self.answered.remove(&index) {
                Some(bytes) => self.take_answer(index, &bytes),
                None => self.send_go(index, pos),
            },
            Effect::WakeAt(at) => {
                self.wake_at.insert(at);
            }
            Effect::Answer(answer) => {
                let kept = self.kept.extract_if(.., |_, partial| partial.epoch() == self.epoch).collect();
                return Some(Ok(Gathered { answer: *answer, kept, epoch: self.epoch }));
            }
            Effect::Refuse(refusal) => return Some(Err(refusal)),
        }
        None
    }

    fn finished(&self, answer: Result<Gathered, Refusal>) -> Result<Gathered, Refusal> {
        metrics::stage("partials", self.began.elapsed());
        answer
    }

    fn record(&self) {
        let recorded = self.shared.recorder.record(self.request.intent.clone(), self.request.statement_id());
        let recorded = recorded.instrument(trace_span!("coordinator.record"));
        let (log, request) = (Arc::clone(&self.shared.log), Arc::clone(&self.request));
        self.under_way.push(Box::pin(async move {
            // Holders wait only for the position of the intent, which is old if the request is a repetition.
            let check = |state: &State| check_revocations(&request.authenticated.ask().request, request.identity.as_deref(), state);
            match recorded.await.and_then(|receipt| read(&*log, check)?.map(|()| receipt)) {
                Ok(receipt) => Input::Recorded(receipt).into(),
                Err(refusal) => Input::RecordRefused(refusal).into(),
            }
        }));
    }

    fn seat(&self, index: NodeIndex) -> Seat {
        self.request.seats.get(&index).copied().unwrap_or(Seat(0))
    }

    fn send_ask(&self, index: NodeIndex) -> Option<Input> {
        let seat = self.seat(index);
        if seat == self.shared.seat {
            // This node has prechecked the request already.
            self.shared.holder.keep(self.request.authenticated.clone(), self.request.identity.clone());
            return Some(Input::AskTaken(index));
        }
        let (request, peers, recorded_at) = (Arc::clone(&self.request), Arc::clone(&self.shared.peers), self.recorded_at.subscribe());
        let asked = async move {
            let post = |body| {
                if request.ask_path == PATH_PEER_ASK {
                    return peers.post(seat, PATH_PEER_ASK, body, PEER_TIMEOUT);
                }
                let timeout = PEER_TIMEOUT + Duration::from_millis(HOLDER_WAIT_MS_MAX);
                peers.post_held(seat, request.ask_path, body, timeout, Box::pin(due(recorded_at.clone())))
            };
            // A holder that has verified this evidence needs only its hash.
            let light = request.authenticated.ask();
            match post(if request.is_new { request.whole().encode() } else { light.encode() }).await {
                Err(refusal) if refusal.code == RefusalCode::NeedEvidence => post(request.whole().encode()).await,
                other => other,
            }
        };
        self.under_way.push(Box::pin(async move {
            match asked.await {
                Ok(bytes) if bytes.is_empty() => Input::AskTaken(index).into(),
                // The answer is kept until the commit, so a holder must not choose its size.
                Ok(bytes) if bytes.len() > Out::BYTES_MAX => {
                    Input::AskRefused(index, Refusal::new(RefusalCode::Malformed, "a partial", format!("{} bytes", bytes.len()))).into()
                }
                Ok(bytes) => Event::Answered(index, SecretBytes::take(bytes)),
                Err(refusal) => Input::AskRefused(index, refusal).into(),
            }
        }));
        None
    }

    /// Decodes a partial that needed no `go`.
    fn take_answer(&self, index: NodeIndex, bytes: &SecretBytes) {
        let decoded = bytes.expose(|bytes| match self.request.opener {
            Opener::Client => Out::decode(bytes).map(|out| (out.index, Input::PartialArrived(out).into())),
            Opener::ThisNode { .. } => {
                PartialPlain::decode(bytes).map(|plain| (plain.index, Event::Kept(index, KeptPartial::Encoded(plain))))
            }
        });
        let event = match decoded {
            Ok((named, event)) if named == index => {
                lock(&self.shared.hedging_delay).record(self.recorded_at.borrow().map_or(Duration::ZERO, |at| at.elapsed()));
                event
            }
            Ok((named, _)) => of_another(index, named).into(),
            Err(error) => Input::PartialRefused(index, error.into()).into(),
        };
        self.under_way.push(Box::pin(std::future::ready(event)));
    }

    /// Evaluates the partial that this node keeps for its own combination.
    fn go_own(&self, index: NodeIndex, go: Go, is_known: bool) {
        let (holder, request) = (Arc::clone(&self.shared.holder), Arc::clone(&self.request));
        let evaluated = async move {
            match holder.go_own(go, is_known).await {
                Err(refusal) if refusal.code == RefusalCode::CollateralChanged => {}
                other => return other,
            }
            holder.ask(request.whole(), request.authenticated.coordinator()).await?;
            holder.go_own(go, is_known).await
        };
        self.under_way.push(Box::pin(async move {
            match evaluated.instrument(trace_span!("holder.answer", rpc = PATH_PEER_GO)).await {
                Ok(own) => Event::Kept(index, own),
                Err(refusal) => Input::PartialRefused(index, refusal).into(),
            }
        }));
    }

    fn send_go(&self, index: NodeIndex, pos: u64) {
        let seat = self.seat(index);
        let own = seat == self.shared.seat;
        let go = Go { intent_id: self.request.authenticated.intent_id(), pos };
        if let Opener::ThisNode { is_known, .. } = self.request.opener
            && own
        {
            return self.go_own(index, go, is_known);
        }
        let (holder, peers, began) = (Arc::clone(&self.shared.holder), Arc::clone(&self.shared.peers), Instant::now());
        let request = Arc::clone(&self.request);
        let gone = async move {
            let once = async || {
                if own {
                    return holder.go(go).instrument(trace_span!("holder.answer", rpc = PATH_PEER_GO)).await;
                }
                let bytes = peers.post(seat, PATH_PEER_GO, go.encode(), PEER_TIMEOUT).await?;
                Ok(Out::decode(&bytes)?)
            };
            match once().await {
                Err(refusal) if refusal.code == RefusalCode::CollateralChanged => {}
                other => return other,
            }
            // New collateral was pinned between ask and intent, so the holder verifies again with the row's bundle.
            if own {
                holder.ask(request.whole(), request.authenticated.coordinator()).await?;
            } else {
                peers.post(seat, PATH_PEER_ASK, request.whole().encode(), PEER_TIMEOUT).await?;
            }
            once().await
        };
        let hedging_delay = Arc::clone(&self.shared.hedging_delay);
        self.under_way.push(Box::pin(async move {
            let input = match gone.await {
                Ok(out) if out.index == index => {
                    if !own {
                        lock(&hedging_delay).record(began.elapsed());
                    }
                    Input::PartialArrived(out)
                }
                Ok(out) => of_another(index, out.index),
                Err(refusal) => Input::PartialRefused(index, refusal),
            };
            input.into()
        }));
    }
}

/// The holder at `index` sent a partial in the name of another.
fn of_another(index: NodeIndex, named: NodeIndex) -> Input {
    Input::PartialRefused(index, Refusal::new(RefusalCode::Malformed, index.to_string(), named.to_string()))
}

/// Completes when a holder's answer is due: once the intent is recorded, or the holder has stopped waiting for that.
async fn due(mut recorded_at: watch::Receiver<Option<Instant>>) {
    let recorded = async {
        if recorded_at.wait_for(Option::is_some).await.is_err() {
            std::future::pending::<()>().await;
        }
    };
    let _recorded_or_late = tokio::time::timeout(Duration::from_millis(HOLDER_WAIT_MS_MAX), recorded).await;
}

fn lock(hedging_delay: &Mutex<HedgingDelay>) -> MutexGuard<'_, HedgingDelay> {
    hedging_delay.lock().unwrap_or_else(PoisonError::into_inner)
}
