//! The view of the chain by which this node judges: its renewal, its confirmation for other nodes, and its expiry.
//!
//! A view counts only if it is the newest in the log and this node's own providers show it. It serves for `renew_s` after they last had no
//! later block, so a leader that withholds views stops releases, and cannot delay a revocation. It ends when its head is `age_s` old by
//! the monotonic clock or by the wall clock, so no clock can prolong it. Any node renews it when a request needs that, and an idle cluster
//! writes nothing.
//!
//! Source: ADR 0069.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use dstack_authority::AuthorityError;
use dstack_authority::chain::{CallSummary, ChainReader, ChainView, Topic};
use dstack_ledger::{seating, view};
use dstack_protocol::chain::{BLOCK_AHEAD_S_MAX, ChainSettings, SignedView, View};
use dstack_protocol::codec::Reader;
use dstack_protocol::command::Command;
use dstack_protocol::rpc::{PATH_PEER_PROOFS, PATH_PEER_VIEW};
use dstack_protocol::{ClusterId, NodeIndex, Refusal, RefusalCode, Seat, Wire as _};
use dstack_runtime::blocking;
use dstack_threshold::node_key::{NodeKey, verify};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::sync::{OwnedMutexGuard, oneshot, watch};
use tokio::time::Instant;

use super::{internal, lock, refusal_of};
use crate::metrics;
use crate::ports::{Log, Now, Peers, read};

/// How long a request waits for a view. It is shorter than a coordinator's wait for a holder.
const WAIT_MAX: Duration = Duration::from_millis(2500);
/// Time limit of a peer's signature, and of the commit.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Time limit of a peer's proofs, after which the providers are asked.
const PROOFS_TIMEOUT: Duration = Duration::from_millis(500);
/// Pause after a renewal, in which its result answers all requests.
const PAUSE: Duration = Duration::from_millis(250);
/// Number of confirmed views that are remembered beside the one in the log.
const CONFIRMED_MAX: usize = 8;

/// The ports of a member that views need.
pub struct ViewParts {
    pub cluster_id: ClusterId,
    pub seat: Seat,
    pub node_key: Arc<NodeKey>,
    pub log: Arc<dyn Log>,
    pub peers: Arc<dyn Peers>,
    pub now: Now,
    /// Whether this program links a [`ChainReader`]. It selects the remedy that a node without providers names.
    pub is_built_with_chain: bool,
}

/// What the applied state says about the chain.
#[derive(Clone)]
struct InForce {
    settings: ChainSettings,
    action_hash: [u8; 32],
    view: Option<View>,
}

/// A view that this node's providers have shown.
#[derive(Clone, Copy)]
struct Confirmed {
    key: ([u8; 32], View),
    /// When its head was first known to be the newest block.
    first: Instant,
    /// When that was last known.
    last: Instant,
}

/// The result of a renewal; `None` while it runs.
type Renewal = watch::Receiver<Option<Result<(), Refusal>>>;

type Turn = Arc<tokio::sync::Mutex<()>>;

pub struct Views {
    parts: ViewParts,
    chain: Option<Arc<dyn ChainReader>>,
    confirmed: Mutex<VecDeque<Confirmed>>,
    renewal: Mutex<Option<Renewal>>,
    /// Each peer has one request of each path at a time, and five confirmations in `renew_s`, which bounds the work that a liar causes.
    turns: Mutex<BTreeMap<(Seat, &'static str), Turn>>,
}

fn stale(got: impl Into<String>) -> Refusal {
    Refusal::new(RefusalCode::ChainStale, "a recent block that the nodes agree on", got).retry_after(1000)
}

fn unset() -> Refusal {
    Refusal::new(RefusalCode::ChainUnset, "a chain that the operators have set", "none").retry_after(5000)
}

impl Views {
    /// `chain` is `None` on a node without providers. Once the operators have set a chain, such a node asks nobody.
    #[must_use]
    pub fn new(parts: ViewParts, chain: Option<Arc<dyn ChainReader>>) -> Arc<Self> {
        let (confirmed, renewal, turns) = Default::default();
        Arc::new(Self { parts, chain, confirmed, renewal, turns })
    }

    fn in_force(&self) -> Result<Option<InForce>, Refusal> {
        read(&*self.parts.log, |state| {
            state.chain().map(|(settings, action_hash)| InForce { settings, action_hash, view: state.chain_view })
        })
    }

    pub(super) fn has_chain(&self) -> bool {
        self.chain_action().is_some()
    }

    /// The hash of the action that set the chain in force.
    pub(super) fn chain_action(&self) -> Option<[u8; 32]> {
        Some(self.in_force().ok()??.action_hash)
    }

    /// The view to judge by, or `None` if no chain is set. It does not wait, and renews a view that is half used in the background.
    pub(super) fn current(self: &Arc<Self>) -> Result<Option<ChainView>, Refusal> {
        let Some(in_force) = self.in_force()? else { return Ok(None) };
        let (view, unchecked) = self.usable(&in_force)?;
        if self.is_due(&in_force, unchecked) {
            self.renew();
        }
        Ok(Some(ChainView { settings: in_force.settings, view }))
    }

    /// The leader begins earlier, so that the others rarely have to.
    fn is_due(&self, in_force: &InForce, unchecked: Duration) -> bool {
        let percent = if self.parts.log.leads() { 50 } else { 70 };
        unchecked > Duration::from_secs(in_force.settings.renew_s.into()) * percent / 100
    }

    /// The view of the log if it may be used, and the time since its head was known to be the newest.
    fn usable(&self, in_force: &InForce) -> Result<(View, Duration), Refusal> {
        let InForce { settings, action_hash, view } = in_force;
        let view = view.ok_or_else(|| stale("no view yet"))?;
        self.require_timely(settings, &view)?;
        let confirmed = lock(&self.confirmed).iter().find(|confirmed| confirmed.key == (*action_hash, view)).copied();
        let Confirmed { first, last, .. } = confirmed.ok_or_else(|| stale("a view that this node's providers have not shown"))?;
        if first.elapsed() > Duration::from_secs(settings.age_s.into()) {
            return Err(stale(format!("no block after {} for {} s", view.head.number, first.elapsed().as_secs())));
        }
        if last.elapsed() > Duration::from_secs(settings.renew_s.into()) {
            return Err(stale(format!("block {}, which may have had a successor for {} s", view.head.number, last.elapsed().as_secs())));
        }
        Ok((view, last.elapsed()))
    }

    fn require_timely(&self, settings: &ChainSettings, view: &View) -> Result<(), Refusal> {
        let (now_s, head) = ((self.parts.now)().0 / 1000, view.head);
        match (now_s.saturating_sub(head.time), head.time.saturating_sub(now_s)) {
            (age_s, _) if age_s >= settings.age_s.into() => {
                Err(stale(format!("block {}, {age_s} s old by this node's clock", head.number)))
            }
            (_, ahead_s) if ahead_s > BLOCK_AHEAD_S_MAX => {
                Err(stale(format!("block {}, {ahead_s} s ahead of this node's clock", head.number)))
            }
            _ => Ok(()),
        }
    }

    /// As [`Self::current`], but waits for a renewal.
    pub(super) async fn fresh(self: &Arc<Self>) -> Result<Option<ChainView>, Refusal> {
        let deadline = Instant::now() + WAIT_MAX;
        loop {
            let refusal = match self.current() {
                Err(refusal) if refusal.code == RefusalCode::ChainStale => refusal,
                other => return other,
            };
            let mut renewal = self.renew();
            let was_over = renewal.borrow().is_some();
            let result = tokio::time::timeout_at(deadline, async { renewal.wait_for(Option::is_some).await.ok()?.clone() }).await;
            match result {
                Ok(Some(Err(failure))) => return self.current().map_err(|_| failure),
                Ok(_) if Instant::now() < deadline => tokio::time::sleep(if was_over { PAUSE / 5 } else { Duration::ZERO }).await,
                _ => return self.current().map_err(|_| refusal),
            }
        }
    }

    /// Joins the renewal that runs, or starts one.
    fn renew(self: &Arc<Self>) -> Renewal {
        let mut slot = lock(&self.renewal);
        if let Some(renewal) = slot.as_ref().filter(|renewal| renewal.has_changed().is_ok()) {
            return renewal.clone();
        }
        let ((result, renewal), this) = (watch::channel(None), Arc::clone(self));
        tokio::spawn(async move {
            let renewed = this.renew_once().await;
            metrics::view(metrics::outcome(&renewed));
            result.send_replace(Some(renewed));
            tokio::time::sleep(PAUSE).await;
        });
        slot.insert(renewal).clone()
    }

    async fn renew_once(&self) -> Result<(), Refusal> {
        let in_force = self.in_force()?.ok_or_else(unset)?;
        let InForce { settings, action_hash, view: last } = in_force.clone();
        // Another node may have made a view that this one was not asked about in time.
        if let Some(last) = last
            && self.confirm(&in_force, last).await.is_ok()
            && self.usable(&in_force).is_ok_and(|(_, unchecked)| !self.is_due(&in_force, unchecked))
        {
            return Ok(());
        }
        let begun = Instant::now();
        let view = self.with_chain(&settings, move |chain, settings| chain.observe(settings, last.as_ref())).await?;
        self.require_timely(&settings, &view)?;
        match last {
            Some(last) if last.head == view.head => {
                self.remember(&in_force, last, begun);
                return self.usable(&in_force).map(drop);
            }
            Some(last) if !view.is_after(&last) => {
                return Err(stale(format!("providers at block {}, and a view of another block {}", view.head.number, last.head.number)));
            }
            _ => self.remember(&in_force, view, begun),
        }
        let signatures = self.gather(&view, &action_hash).await?;
        let is_passed = || self.in_force().map(|now| now.is_none_or(|now| now.action_hash != action_hash || now.view != last));
        let mut applied = self.parts.log.applied();
        if !is_passed()? {
            let answer = self.parts.log.propose(Command::View(SignedView { view, signatures }), TIMEOUT).await?;
            // `OUT_OF_ORDER` is also the answer if another node was first.
            let code = answer.outcomes.first().and_then(|outcome| RefusalCode::from_number(outcome.code));
            if let Some(code) = code.filter(|code| *code != RefusalCode::OutOfOrder) {
                return Err(stale(format!("a view that the log refused with {code}")));
            }
        }
        let arrived = async {
            while !is_passed()? {
                applied.changed().await.map_err(|_| crate::mailbox::gone("raft"))?;
            }
            Ok(())
        };
        tokio::time::timeout(TIMEOUT, arrived).await.unwrap_or_else(|_| Err(stale("a view that the log did not take")))
    }

    /// Signatures of `t` nodes, this one among them.
    async fn gather(&self, view: &View, action_hash: &[u8; 32]) -> Result<Vec<(NodeIndex, [u8; 64])>, Refusal> {
        let ViewParts { cluster_id, seat: own, node_key, log, peers, .. } = &self.parts;
        let (seats, needed) = read(&**log, |state| {
            let seats =
                view::seats_in_force(state).filter_map(|(seat, row)| Some((seat, row.index, view::key_in_force(state, row.index)?)));
            (Vec::from_iter(seats), usize::from(seating::threshold(state)))
        })?;
        let bytes = &view.signed_bytes(cluster_id, action_hash);
        let ask = |(seat, index, key): (Seat, NodeIndex, [u8; 32])| async move {
            let sig = match seat == *own {
                true => node_key.sign(bytes).to_vec(),
                false => peers
                    .post(seat, PATH_PEER_VIEW, view.encode(), TIMEOUT)
                    .await
                    .map_err(|refusal| format!("seat {seat}: {}", refusal.code))?,
            };
            let sig = sig.try_into().ok().filter(|sig| verify(&key, bytes, sig));
            sig.map(|sig| (index, sig)).ok_or_else(|| format!("seat {seat}: a wrong signature"))
        };
        let (mut answers, mut signatures, mut faults) =
            (FuturesUnordered::from_iter(seats.into_iter().map(ask)), BTreeMap::new(), Vec::new());
        while signatures.len() < needed {
            match answers.next().await {
                Some(Ok((index, sig))) => drop(signatures.insert(index, sig)),
                Some(Err(fault)) => faults.push(fault),
                None => {
                    return Err(stale(format!("block {}, which fewer than {needed} nodes sign ({})", view.head.number, faults.join(", "))));
                }
            }
        }
        Ok(signatures.into_iter().collect())
    }

    /// Signs the encoded view for the peer on `seat`, if this node's own providers show it.
    ///
    /// # Errors
    /// [`RefusalCode::ChainStale`], [`RefusalCode::ChainRewritten`], [`RefusalCode::ChainUnset`], [`RefusalCode::Overloaded`].
    pub async fn sign(self: &Arc<Self>, seat: Seat, view: &[u8]) -> Result<[u8; 64], Refusal> {
        let (view, in_force, this) = (View::decode(view)?, self.in_force()?.ok_or_else(unset)?, Arc::clone(self));
        let turn = self.turn(seat, PATH_PEER_VIEW, WAIT_MAX).await?;
        let bytes = view.signed_bytes(&self.parts.cluster_id, &in_force.action_hash);
        // The peer hangs up once it has enough signatures, but this node will need the result.
        let (result, confirmed) = oneshot::channel();
        tokio::spawn(async move {
            let _ = result.send(this.confirm(&in_force, view).await);
            tokio::time::sleep(Duration::from_secs(in_force.settings.renew_s.into()) / 5).await;
            drop(turn);
        });
        confirmed.await.map_err(|error| internal(&error))?.map(|()| self.parts.node_key.sign(&bytes))
    }

    async fn turn(&self, seat: Seat, path: &'static str, wait_max: Duration) -> Result<OwnedMutexGuard<()>, Refusal> {
        let turn = Arc::clone(lock(&self.turns).entry((seat, path)).or_default());
        let busy = |_| Refusal::new(RefusalCode::Overloaded, format!("one request to {path} at a time"), "more").retry_after(1000);
        tokio::time::timeout(wait_max, turn.lock_owned()).await.map_err(busy)
    }

    /// The proofs that this node has used for the encoded topic.
    ///
    /// # Errors
    /// [`RefusalCode::ChainUnset`] on a node without providers; [`RefusalCode::Overloaded`]; or a body that is no topic.
    pub async fn proofs_used(&self, seat: Seat, topic: &[u8]) -> Result<Vec<u8>, Refusal> {
        let (chain, mut r) = (self.chain.clone().ok_or_else(unset)?, Reader::new(topic));
        let topic = r.array("topic")?;
        r.finish()?;
        let turn = self.turn(seat, PATH_PEER_PROOFS, PROOFS_TIMEOUT).await?;
        blocking::spawn(move || (chain.proofs_used(&topic), turn).0).await.map_err(|error| internal(&error))
    }

    /// Asks the node with this index for its proofs. It blocks, so it is for a thread of the blocking pool.
    pub(super) fn proofs_of(&self, index: NodeIndex, topic: &Topic) -> Option<Vec<u8>> {
        let seat = read(&*self.parts.log, |state| view::seats_in_force(state).find(|(_, row)| row.index == index).map(|(seat, _)| seat));
        let seat = seat.ok()?.filter(|seat| *seat != self.parts.seat)?;
        tokio::runtime::Handle::current().block_on(self.parts.peers.post(seat, PATH_PEER_PROOFS, topic.to_vec(), PROOFS_TIMEOUT)).ok()
    }

    async fn confirm(&self, in_force: &InForce, view: View) -> Result<(), Refusal> {
        let InForce { settings, action_hash, view: last } = in_force.clone();
        self.require_timely(&settings, &view)?;
        if lock(&self.confirmed).iter().any(|confirmed| confirmed.key == (action_hash, view)) {
            return Ok(());
        }
        let begun = Instant::now();
        let now_s = (self.parts.now)().0 / 1000;
        let behind = self.with_chain(&settings, move |chain, settings| chain.confirm(settings, &view, last.as_ref(), now_s)).await?;
        let newest = begun.checked_sub(behind).filter(|_| behind < Duration::from_secs(settings.renew_s.into()));
        newest
            .map(|at| self.remember(in_force, view, at))
            .ok_or_else(|| stale(format!("a block that has had a successor for {} s", behind.as_secs())))
    }

    fn remember(&self, in_force: &InForce, view: View, at: Instant) {
        let (mut all, key) = (lock(&self.confirmed), (in_force.action_hash, view));
        match all.iter_mut().find(|confirmed| confirmed.key == key) {
            Some(confirmed) => confirmed.last = confirmed.last.max(at),
            None => all.push_back(Confirmed { key, first: at, last: at }),
        }
        if all.len() > CONFIRMED_MAX
            && let Some(oldest) = all.iter().position(|confirmed| Some(confirmed.key.1) != in_force.view)
        {
            all.remove(oldest);
        }
    }

    /// Runs blocking `work` on this node's providers. A node that has none fails closed, and says why.
    async fn with_chain<T: Send + 'static>(
        &self,
        settings: &ChainSettings,
        work: impl FnOnce(&dyn ChainReader, &ChainSettings) -> Result<T, AuthorityError> + Send + 'static,
    ) -> Result<T, Refusal> {
        let Some(chain) = self.chain.clone() else {
            let got = if self.parts.is_built_with_chain { "a node without any" } else { "a node that was built without feature `chain`" };
            return Err(Refusal::new(RefusalCode::ChainUnset, format!("providers at {}", settings.hosts.join(", ")), got));
        };
        let settings = settings.clone();
        match blocking::spawn(move || work(&*chain, &settings)).await.map_err(|error| internal(&error))? {
            Err(AuthorityError::Chain(why)) => Err(stale(why)),
            other => other.map_err(|error| refusal_of(error, &[])),
        }
    }

    /// The blocks that this node's providers show now. No other node has signed them, and they are not written to the log.
    pub(super) async fn observe_alone(&self) -> Result<ChainView, Refusal> {
        let InForce { settings, view: last, .. } = self.in_force()?.ok_or_else(unset)?;
        let view = self.with_chain(&settings, move |chain, settings| chain.observe(settings, last.as_ref())).await?;
        self.require_timely(&settings, &view)?;
        Ok(ChainView { settings, view })
    }

    /// Reads the calls that wait at `view`.
    pub(super) async fn update_survey(&self, view: ChainView) -> Result<(), Refusal> {
        self.with_chain(&view.settings.clone(), move |chain, _| chain.survey(&view)).await
    }

    /// The calls that waited in the manager of the KMS contract at the last survey.
    #[must_use]
    pub fn waiting_calls(&self) -> Vec<CallSummary> {
        self.chain().map(ChainReader::waiting_calls).unwrap_or_default()
    }

    #[must_use]
    pub fn chain(&self) -> Option<&dyn ChainReader> {
        self.chain.as_deref()
    }
}
