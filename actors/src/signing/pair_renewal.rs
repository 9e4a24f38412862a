//! Renewal of the pairwise secrets between two holders.
//!
//! A pair is renewed whenever one of its ends starts or becomes a holder, when the two ends hold secrets of different setups, and weekly.
//!
//! Owns: the name of the setup, the choice of initiator, rate limits, and the moment at which each end installs the result.
//! Never: touches other pairs, readmits an expelled node, needs a third node.
//! Source: ADR 0029.
//!
//! ```text
//! i sends j a `PairAsk`; the answer is nonce_j(32)
//! name = SHA-256("DKMS-V1-PAIRNAME" ‖ inst(32) ‖ i(2) ‖ j(2) ‖ nonce_i(32) ‖ nonce_j(32))
//! i sends `PairDone`; j answers once it has installed the result
//! ```
//! `inst` identifies the root's active sharing. The two nodes run the setup of [`super::pairwise`] under `name`, which both nonces make
//! fresh. The initiator installs the result only after the responder has. A node that stops in between has no secrets and asks again.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use dstack_ledger::view;
use dstack_protocol::codec::{Wire as _, sha256};
use dstack_protocol::genesis::CaAlgorithm;
use dstack_protocol::rpc::{PATH_PEER_SIGN_PAIR, PATH_PEER_SIGN_PAIR_DONE};
use dstack_protocol::state::State;
use dstack_protocol::{Generation, NodeIndex, Refusal, RefusalCode, RootTag, Seat};
use dstack_threshold::share::has_pairwise_setup;
use tokio::time::Instant;
use tracing::{debug, info, warn};

use super::pairwise::{Members, Setups};
use super::signer::Parts;
use super::wire::{PairAsk, PairDone};
use crate::metrics;
use crate::ports::{random, read};

/// Limit on concurrent renewals: one as initiator and one as responder.
pub(super) const AT_ONCE_MAX: usize = 2;
/// A peer needs one setup for each of its starts. Each costs about half a second of processor time and 300 kB.
const SETUPS_PER_PEER_HOUR_MAX: usize = 60;
const HOUR: Duration = Duration::from_secs(3600);
/// Far longer than a setup takes, so that a busy machine still finishes it.
const SETUP_TIMEOUT: Duration = Duration::from_secs(90);
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause between tries with one peer starts here and doubles up to `PAUSE_MAX`.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(30);

/// Roots that may have pairs.
const ROOTS: [RootTag; 2] = [RootTag::Ca, RootTag::Id];

/// Each generation has pairs of its own.
type RootName = (Generation, RootTag);

/// Initiates and answers the renewals of one node.
pub(super) struct PairRenewal {
    parts: Parts,
    setups: Arc<Setups>,
    peers: Mutex<BTreeMap<(RootName, NodeIndex), Peer>>,
}

/// The renewal state for one peer.
#[derive(Default)]
struct Peer {
    /// Start times of the setups within the last hour.
    begun: VecDeque<Instant>,
    current: Option<Role>,
    /// The setup last finished for that peer.
    finished: Option<[u8; 32]>,
    /// The earliest time of the next try, and the pause after the next failure.
    again: Option<(Instant, Duration)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Role {
    /// This node requested the setup. The nonce identifies the try.
    Initiator([u8; 32]),
    /// The peer asked for the setup of that name.
    Responder([u8; 32]),
}

impl Peer {
    /// Counts a new setup, or refuses with a retry hint at the rate limit.
    fn begin(&mut self, now: Instant) -> Result<(), Refusal> {
        while self.begun.front().is_some_and(|at| now.duration_since(*at) >= HOUR) {
            self.begun.pop_front();
        }
        if let Some(oldest) = self.begun.front().filter(|_| self.begun.len() >= SETUPS_PER_PEER_HOUR_MAX) {
            let wait = HOUR.saturating_sub(now.duration_since(*oldest));
            let expected = format!("{SETUPS_PER_PEER_HOUR_MAX} setups with one node in an hour");
            let wait_ms = u32::try_from(wait.as_millis()).unwrap_or(u32::MAX);
            return Err(Refusal::new(RefusalCode::RateLimited, expected, "more").retry_after(wait_ms));
        }
        self.begun.push_back(now);
        Ok(())
    }
}

/// The pairs of a root in force, as this node's state has it.
struct Root {
    generation: Generation,
    tag: RootTag,
    ca: CaAlgorithm,
    inst: [u8; 32],
    index: NodeIndex,
    seats: Members,
}

impl Root {
    fn name(&self) -> RootName {
        (self.generation, self.tag)
    }

    /// The two members of the pair, and the seat of `peer`.
    fn pair(&self, peer: NodeIndex) -> Result<(Members, Seat), Refusal> {
        let seat = |index: NodeIndex| {
            let none = || Refusal::new(RefusalCode::SignRun, "a holder with a seat", index.to_string());
            self.seats.get(&index).copied().ok_or_else(none)
        };
        let (own, other) = (seat(self.index)?, seat(peer)?);
        if peer == self.index {
            return Err(Refusal::new(RefusalCode::SignRun, "another holder", "this node itself"));
        }
        Ok((BTreeMap::from([(self.index, own), (peer, other)]), other))
    }
}

impl PairRenewal {
    pub(super) fn new(parts: Parts, setups: Arc<Setups>) -> Arc<Self> {
        Arc::new(Self { parts, setups, peers: Mutex::default() })
    }

    /// Renews missing and old pairs. Runs for the life of the node.
    pub(super) async fn keep(self: Arc<Self>) {
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            for name in self.parts.shares.generations().into_iter().flat_map(|generation| ROOTS.map(|tag| (generation, tag))) {
                // Each setup takes a while, in which a peer may have renewed its pair or the epoch may have changed.
                let mut last = NodeIndex(0);
                while let Some((root, peer)) = self.next_due(name, last) {
                    last = peer;
                    let outcome = self.ask(&root, peer).await;
                    self.note(&root, peer, &outcome);
                }
            }
        }
    }

    /// The first peer after `last` whose pair is missing or old, and whose next try is due.
    fn next_due(&self, name @ (generation, tag): RootName, last: NodeIndex) -> Option<(Root, NodeIndex)> {
        let due = self.parts.shares.of(generation).expire_pairs(tag, read(&*self.parts.log, |state| state.log_time).ok()?);
        let root = self.root(name).ok()?;
        let (mut peers, now) = (lock(&self.peers), Instant::now());
        peers.retain(|(of, peer), known| *of != name || root.seats.contains_key(peer) || known.current.is_some());
        let waits = |known: &Peer| known.current.is_some() || known.again.is_some_and(|(at, _)| now < at);
        let peer = due
            .into_iter()
            .filter(|peer| *peer > last && root.seats.contains_key(peer) && !peers.get(&(name, *peer)).is_some_and(waits))
            .min()?;
        Some((root, peer))
    }

    fn note(&self, root: &Root, peer: NodeIndex, outcome: &Result<(), Refusal>) {
        metrics::pair_redone(root.tag, metrics::outcome(outcome));
        let mut peers = lock(&self.peers);
        let known = peers.entry((root.name(), peer)).or_default();
        match outcome {
            Ok(()) => known.again = None,
            Err(refusal) => {
                let pause = known.again.map_or(PAUSE_MIN, |(_, pause)| pause);
                let wait = pause.max(Duration::from_millis(u64::from(refusal.retry_after_ms)));
                known.again = Some((Instant::now() + wait, (pause * 2).min(PAUSE_MAX)));
                debug!(root = root.tag.name(), peer_id = peer.0, code = %refusal.code, got = refusal.got, "secrets of a pair not made anew yet");
            }
        }
    }

    /// Runs the initiator's side of a renewal.
    async fn ask(&self, root: &Root, peer: NodeIndex) -> Result<(), Refusal> {
        let (members, seat) = root.pair(peer)?;
        let nonce = random::<32>()?;
        let mine = Role::Initiator(nonce);
        let key = (root.name(), peer);
        {
            let mut peers = lock(&self.peers);
            let known = peers.entry(key).or_default();
            if known.current.is_some() {
                return Err(Refusal::new(RefusalCode::NotYet, "one setup of a pair at a time", "one under way"));
            }
            known.current = Some(mine);
        }
        let outcome = self.asked_for(root, peer, members, seat, nonce).await;
        let mut peers = lock(&self.peers);
        let known = peers.entry(key).or_default();
        // The peer may have initiated a setup meanwhile, which must continue.
        if known.current == Some(mine) {
            known.current = None;
        }
        outcome
    }

    async fn asked_for(&self, root: &Root, peer: NodeIndex, members: Members, seat: Seat, nonce: [u8; 32]) -> Result<(), Refusal> {
        let ask = PairAsk { root: root.tag, inst: root.inst, nonce };
        let answer = self.parts.peers.post(seat, PATH_PEER_SIGN_PAIR, ask.encode(), CALL_TIMEOUT).await?;
        let theirs: [u8; 32] = answer
            .as_slice()
            .try_into()
            .map_err(|_| Refusal::new(RefusalCode::Malformed, "32 bytes of nonce", format!("{} bytes", answer.len())))?;
        let name = name(&root.inst, root.index, peer, &nonce, &theirs);
        {
            let mut peers = lock(&self.peers);
            let known = peers.entry((root.name(), peer)).or_default();
            if known.current != Some(Role::Initiator(nonce)) {
                return Err(Refusal::new(RefusalCode::NotYet, "one setup of a pair at a time", "the peer's own goes first"));
            }
            known.begin(Instant::now())?;
        }
        self.setups.begin(root.tag, root.ca, name, root.index, members);
        let outcome = async {
            self.finished(&name).await?;
            self.await_confirmation(root.tag, seat, &name).await
        };
        let outcome = self.while_holder(root.name(), peer, outcome).await;
        // After a failure a step may still hold the lock of the setup.
        let pairs = outcome.is_ok().then(|| self.setups.take(&name)).flatten();
        self.setups.forget(&name);
        outcome?;
        let still_mine = lock(&self.peers).get(&(root.name(), peer)).is_some_and(|known| known.current == Some(Role::Initiator(nonce)));
        let pairs = pairs.filter(|_| still_mine);
        let pairs = pairs.ok_or_else(|| Refusal::new(RefusalCode::NotYet, "the result of a setup", "the peer's own goes first"))?;
        self.parts.shares.of(root.generation).adopt_pair(pairs)?;
        info!(root = root.tag.name(), peer_id = peer.0, "secrets of a pair made anew");
        Ok(())
    }

    /// Abandons `step` when `peer` loses its seat. Otherwise a restart in mid-setup would block the setup with its successor.
    async fn while_holder(&self, root: RootName, peer: NodeIndex, step: impl Future<Output = Result<(), Refusal>>) -> Result<(), Refusal> {
        let mut step = std::pin::pin!(step);
        loop {
            if let Ok(outcome) = tokio::time::timeout(CHECK_INTERVAL, &mut step).await {
                return outcome;
            }
            self.root(root)?.pair(peer)?;
        }
    }

    /// Waits until the responder has installed the new secrets.
    async fn await_confirmation(&self, root: RootTag, seat: Seat, name: &[u8; 32]) -> Result<(), Refusal> {
        let done = PairDone { root, name: *name }.encode();
        let until = Instant::now() + SETUP_TIMEOUT;
        loop {
            match self.parts.peers.post(seat, PATH_PEER_SIGN_PAIR_DONE, done.clone(), CALL_TIMEOUT).await {
                Ok(_) => return Ok(()),
                Err(refusal) if refusal.code == RefusalCode::NotYet && Instant::now() < until => tokio::time::sleep(POLL_INTERVAL).await,
                // Ask again if the answer is lost: this node installs the secrets only after the peer has confirmed.
                Err(refusal) if refusal.code == RefusalCode::NotReady && Instant::now() < until => tokio::time::sleep(PAUSE_MIN).await,
                Err(refusal) => return Err(refusal),
            }
        }
    }

    /// Starts the responder's side, for a peer whose secrets with this node are lost or differ.
    pub(super) fn answer(self: &Arc<Self>, from: NodeIndex, body: &[u8]) -> Result<Vec<u8>, Refusal> {
        let ask = PairAsk::decode(body)?;
        let roots = self.parts.shares.generations().into_iter().map(|generation| self.root((generation, ask.root)));
        let named = roots.max_by_key(|root| root.as_ref().ok().map(|root| root.inst == ask.inst));
        let root = named.unwrap_or_else(|| self.root((Generation(0), ask.root)))?;
        let (members, _) = root.pair(from)?;
        if ask.inst != root.inst {
            return Err(Refusal::new(RefusalCode::SignRun, "the root's sharing of the active epoch", "another"));
        }
        if self.parts.shares.of(root.generation).expelled(root.tag).contains(&from) {
            return Err(Refusal::new(RefusalCode::SignerExpelled, "a signer that did not cheat", from.to_string()));
        }
        let nonce = random::<32>()?;
        let name = name(&root.inst, from, root.index, &ask.nonce, &nonce);
        self.reserve(&root, from, name)?;
        self.setups.begin(root.tag, root.ca, name, root.index, members);
        let this = Arc::clone(self);
        self.parts.runtime.spawn(async move { this.finish(&root, from, name).await });
        Ok(nonce.to_vec())
    }

    /// Enforces the limits: one setup for each pair, the hourly rate, and one setup as responder at a time.
    fn reserve(&self, root: &Root, from: NodeIndex, name: [u8; 32]) -> Result<(), Refusal> {
        let mut peers = lock(&self.peers);
        let other = |(peer, known): (&(RootName, NodeIndex), &Peer)| {
            *peer != (root.name(), from) && matches!(known.current, Some(Role::Responder(_)))
        };
        if peers.iter().any(other) {
            return Err(Refusal::new(RefusalCode::Overloaded, "one setup of a pair at a time", "one under way").retry_after(1000));
        }
        let known = peers.entry((root.name(), from)).or_default();
        if matches!(known.current, Some(Role::Initiator(_))) && root.index < from {
            let expected = format!("the setup that node {} asked for", root.index);
            return Err(Refusal::new(RefusalCode::NotYet, expected, "both ends asked: the lower index goes first").retry_after(1000));
        }
        known.begin(Instant::now())?;
        // A second request of the same node means that it abandoned the first.
        if let Some(Role::Responder(before)) = known.current.replace(Role::Responder(name)) {
            self.setups.forget(&before);
        }
        Ok(())
    }

    async fn finish(&self, root: &Root, from: NodeIndex, name: [u8; 32]) {
        let outcome = match self.while_holder(root.name(), from, self.finished(&name)).await {
            Ok(()) => self.taken_over(root, from, &name).await,
            Err(refusal) => Err(refusal),
        };
        self.setups.forget(&name);
        metrics::pair_redone(root.tag, metrics::outcome(&outcome));
        let mut peers = lock(&self.peers);
        let known = peers.entry((root.name(), from)).or_default();
        if known.current == Some(Role::Responder(name)) {
            known.current = None;
        }
        match outcome {
            Ok(()) => {
                known.finished = Some(name);
                info!(root = root.tag.name(), peer_id = from.0, "secrets of a pair made anew, as the peer asked");
            }
            Err(refusal) => {
                warn!(root = root.tag.name(), peer_id = from.0, code = %refusal.code, got = refusal.got, "setup of a pair ended")
            }
        }
    }

    async fn taken_over(&self, root: &Root, from: NodeIndex, name: &[u8; 32]) -> Result<(), Refusal> {
        let pairs = self.setups.take(name).ok_or_else(|| Refusal::new(RefusalCode::NotYet, "the result of a setup", "none"))?;
        let current = lock(&self.peers).get(&(root.name(), from)).is_some_and(|known| known.current == Some(Role::Responder(*name)));
        if !current {
            return Err(Refusal::new(RefusalCode::NotYet, "the latest setup of the pair", "one that was asked for before it"));
        }
        self.parts.shares.of(root.generation).adopt_pair(pairs).map(drop)
    }

    /// Confirms to the initiator `from` that the result of its setup is installed here.
    pub(super) fn is_done(&self, from: NodeIndex, body: &[u8]) -> Result<Vec<u8>, Refusal> {
        let done = PairDone::decode(body)?;
        let peers = lock(&self.peers);
        let known = || peers.iter().filter(|(((_, tag), peer), _)| (*tag, *peer) == (done.root, from)).map(|(_, known)| known);
        if known().any(|known| known.finished == Some(done.name)) {
            return Ok(Vec::new());
        }
        if known().any(|known| known.current == Some(Role::Responder(done.name))) {
            return Err(Refusal::new(RefusalCode::NotYet, "a setup that is done", "under way").retry_after(50));
        }
        Err(Refusal::new(RefusalCode::SignRun, "a setup that this node knows", "none of that name"))
    }

    async fn finished(&self, name: &[u8; 32]) -> Result<(), Refusal> {
        let until = Instant::now() + SETUP_TIMEOUT;
        loop {
            match self.setups.is_done(name) {
                Some(true) => return Ok(()),
                Some(false) if Instant::now() < until => tokio::time::sleep(POLL_INTERVAL).await,
                Some(false) => return Err(Refusal::new(RefusalCode::DeadlineExceeded, "a setup of a pair to its end", "no end")),
                None => return Err(Refusal::new(RefusalCode::SignRun, "a setup of a pair to its end", "it failed").retry_after(1000)),
            }
        }
    }

    /// The data of a root, if this node has installed its share and its pairs.
    fn root(&self, (generation, tag): RootName) -> Result<Root, Refusal> {
        let shares = self.parts.shares.of(generation);
        let none = |what: &str| Refusal::new(RefusalCode::NotReady, "secrets of pairs of this root", what).retry_after(1000);
        if shares.pairs_missing(tag).is_none() {
            return Err(none("none in use here"));
        }
        let share = shares.in_use_of(tag).ok_or_else(|| none("no share"))?;
        let found = read(&*self.parts.log, |state| seen(state, tag, share.generation))?;
        let (ca, inst, seats) = found.ok_or_else(|| none("the root is not in force"))?;
        Ok(Root { generation, tag, ca, inst, index: share.index, seats })
    }
}

/// Reads the algorithm of root `ca`, the instance id of the active sharing, and the holders that have a seat.
fn seen(state: &State, tag: RootTag, generation: Generation) -> Option<(CaAlgorithm, [u8; 32], Members)> {
    let ca = state.genesis.ca_algorithm;
    let row = state.roots.get(&(generation, tag)).filter(|_| has_pairwise_setup(tag, ca))?;
    let seats = view::seats_in_force(state).filter(|(_, seat)| row.vks.contains_key(&seat.index));
    Some((ca, row.inst, seats.map(|(seat, row)| (row.index, seat)).collect()))
}

fn name(inst: &[u8; 32], asks: NodeIndex, answers: NodeIndex, nonce: &[u8; 32], answer: &[u8; 32]) -> [u8; 32] {
    sha256(&[b"DKMS-V1-PAIRNAME", inst, &asks.0.to_be_bytes(), &answers.0.to_be_bytes(), nonce, answer])
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn layouts_are_read_as_they_are_written_and_nothing_else_is() {
        let ask = PairAsk { root: RootTag::Id, inst: [1; 32], nonce: [2; 32] };
        let done = PairDone { root: RootTag::Ca, name: [3; 32] };
        assert_eq!((PairAsk::decode(&ask.encode()), PairDone::decode(&done.encode())), (Ok(ask.clone()), Ok(done.clone())));
        for bytes in [ask.encode(), done.encode()] {
            for cut in 0..bytes.len() {
                assert!(PairAsk::decode(&bytes[..cut]).is_err() && PairDone::decode(&bytes[..cut]).is_err(), "{cut}");
            }
            let long = [bytes.as_slice(), &[0]].concat();
            assert!(PairAsk::decode(&long).is_err() && PairDone::decode(&long).is_err());
        }
        let mut unknown = ask.encode();
        unknown[16] = 9;
        assert!(PairAsk::decode(&unknown).is_err(), "no such root");
    }

    #[test]
    fn every_part_changes_the_name() {
        let (i, j) = (NodeIndex(1), NodeIndex(2));
        let base = name(&[1; 32], i, j, &[2; 32], &[3; 32]);
        for other in [
            name(&[0; 32], i, j, &[2; 32], &[3; 32]),
            name(&[1; 32], j, i, &[2; 32], &[3; 32]),
            name(&[1; 32], i, j, &[0; 32], &[3; 32]),
            name(&[1; 32], i, j, &[2; 32], &[0; 32]),
        ] {
            assert_ne!(other, base);
        }
    }

    #[test]
    fn a_peer_gets_few_setups_an_hour() {
        let (mut peer, start) = (Peer::default(), Instant::now());
        for _ in 0..SETUPS_PER_PEER_HOUR_MAX {
            peer.begin(start).unwrap();
        }
        let refusal = peer.begin(start + HOUR / 2).unwrap_err();
        assert_eq!((refusal.code, refusal.retry_after_ms), (RefusalCode::RateLimited, 1_800_000));
        peer.begin(start + HOUR).unwrap();
        assert_eq!(peer.begun.len(), 1);
    }
}
