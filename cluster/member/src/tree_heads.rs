//! Signing, cosigning and comparison of the tree heads of the log.
//!
//! Each node signs a due head after applying it and pushes the signature to its peers. A quorum of signatures forms a cosigned tree head.
//! One that contradicts this node's log proves a fork: the node stops and keeps both sides. Source: threshold.md §2.6 "Heads";
//! architecture.md §2.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use dstack_actors::ports::{CertifiedHeads, Log, Peers, read};
use dstack_audit::{CertifiedHead, Fork, HeadTally, HeadVote, SignerSet};
use dstack_ledger::start::Phase;
use dstack_ledger::{KmsMachine, view};
use dstack_protocol::log::{CosignedTreeHead, Head, SignedTreeHead};
use dstack_protocol::rpc::{PATH_PEER_COSIGNED_HEAD, PATH_PEER_HEAD};
use dstack_protocol::{ClusterId, NodeIndex, Refusal, RefusalCode, Seat, Wire};
use dstack_threshold::node_key::NodeKey;
use tokio::sync::watch;
use tracing::{error, info, warn};

use crate::known_seats::KnownSeats;
use crate::ports::Files;

/// Cosigned and own tree heads kept in memory.
const KEPT_MAX: usize = 4096;
/// Cosigned tree heads kept for sizes that this node has not applied yet.
const AHEAD_MAX: usize = 1024;
/// Signatures of one signer kept for sizes that this node has not applied yet.
const EARLY_EACH_MAX: usize = 64;
/// Members versions whose signers are kept.
const SIGNER_SETS_MAX: usize = 16;
/// Own heads that are compared with the peers' cosigned tree heads after a fork.
const ATTRIBUTED_MAX: usize = 64;
/// Cosigned tree heads of beacons that are fetched in one turn.
const FETCHED_MAX: usize = 32;
const PUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// The identity under which a node signs tree heads.
pub struct Signatory {
    pub cluster_id: ClusterId,
    pub seat: Seat,
    pub node_key: Arc<NodeKey>,
}

/// This node's tree heads, the tallies of signatures, and the cosigned tree heads.
pub struct TreeHeads {
    cluster_id: ClusterId,
    seat: Seat,
    node_key: Arc<NodeKey>,
    log: Arc<dyn Log>,
    peers: Arc<dyn Peers>,
    known: Arc<KnownSeats>,
    files: Arc<dyn Files>,
    phase: watch::Receiver<Phase>,
    book: Mutex<Book>,
    fork: watch::Sender<Option<String>>,
}

#[derive(Default)]
struct Book {
    own: BTreeMap<u64, Head>,
    /// By size and members version: a signature under another version than the log had there spoils no tally.
    tallies: BTreeMap<(u64, u64), HeadTally>,
    early: Early,
    certified: BTreeMap<u64, CertifiedHead>,
    /// Cosigned tree heads for sizes not applied yet; they are compared on reaching that size.
    ahead: BTreeMap<u64, CosignedTreeHead>,
    /// Signers by members version, for when the state is closed by a fork.
    signers: BTreeMap<u64, SignerSet>,
    /// The size below which the next turn of fetching continues.
    fetched_to: Option<u64>,
    /// Signers that deviated; an alarm each, once.
    deviated: BTreeSet<(u64, NodeIndex)>,
}

/// Signatures for sizes that this node has not applied yet. Each known signer has its own bound, so none can displace another's.
#[derive(Default)]
struct Early {
    by_signer: BTreeMap<NodeIndex, BTreeMap<u64, SignedTreeHead>>,
}

impl Early {
    fn keep(&mut self, signed: SignedTreeHead) {
        let own = self.by_signer.entry(signed.index).or_default();
        own.insert(signed.head.size, signed);
        while own.len() > EARLY_EACH_MAX {
            own.pop_first();
        }
    }

    /// Takes out what was signed for `size`.
    fn take(&mut self, size: u64) -> Vec<SignedTreeHead> {
        let due = self.by_signer.values_mut().filter_map(|own| own.remove(&size)).collect();
        self.by_signer.retain(|_, own| !own.is_empty());
        due
    }
}

impl Book {
    /// Whether this is the first deviation of that signer at that size. Bounded: a liar costs no memory.
    fn first_deviation(&mut self, size: u64, index: NodeIndex) -> bool {
        let first = self.deviated.insert((size, index));
        while self.deviated.len() > KEPT_MAX {
            self.deviated.pop_first();
        }
        first
    }
}

impl TreeHeads {
    /// Nothing is signed before this node trusts its state.
    pub(crate) fn new(
        signatory: Signatory,
        log: Arc<dyn Log>,
        peers: Arc<dyn Peers>,
        known: Arc<KnownSeats>,
        files: Arc<dyn Files>,
        phase: watch::Receiver<Phase>,
    ) -> Arc<Self> {
        let Signatory { cluster_id, seat, node_key } = signatory;
        let (fork, _) = watch::channel(None);
        Arc::new(Self { cluster_id, seat, node_key, log, peers, known, files, phase, book: Mutex::default(), fork })
    }

    /// Set once, when this node saw two histories that cannot both be true.
    pub fn watch_fork(&self) -> watch::Receiver<Option<String>> {
        self.fork.subscribe()
    }

    /// Signs a head that became due, counts the signature and pushes it to the peers.
    pub async fn due(&self, head: Head) {
        // A snapshot may have replaced the state since the head became due. Whoever confirmed the snapshot has not confirmed that head.
        let is_confirmed = self.phase.borrow().trusts_state() && head.size > self.log.received_size();
        let signer = self.note_own(head).filter(|_| is_confirmed);
        self.compare_with_earlier(&head);
        let sign =
            |(index, key)| Some(SignedTreeHead { head, index, sig: self.node_key.sign_as(&key, &head.signed_bytes(&self.cluster_id))? });
        let signed = signer.and_then(sign);
        signed.into_iter().for_each(|signed| self.take(signed));
        let early = self.book().early.take(head.size);
        early.into_iter().for_each(|signed| self.take(signed));
        // Removed in a statement of its own, because the comparison takes the same lock.
        let ahead = self.book().ahead.remove(&head.size);
        if let Some(ahead) = ahead {
            self.accept(&ahead);
        }
        if let Some(signed) = signed {
            futures::future::join_all(self.others().iter().map(|seat| self.push(*seat, signed))).await;
        }
    }

    async fn push(&self, seat: Seat, signed: SignedTreeHead) {
        // A lost signature is sent again by `sign_again`, and a node that was away fetches the cosigned tree head itself.
        for pause_ms in [0u64, 200] {
            tokio::time::sleep(Duration::from_millis(pause_ms)).await;
            match self.peers.post(seat, PATH_PEER_HEAD, signed.encode(), PUSH_TIMEOUT).await {
                Ok(_) => return,
                Err(refusal) if refusal.code == RefusalCode::Fork => return self.note_fork_elsewhere(seat),
                Err(_) => {}
            }
        }
    }

    fn note_fork_elsewhere(&self, seat: Seat) {
        error!(peer_id = seat.0, "a peer has stopped on a fork");
    }

    /// Notes the head as this node's own. Returns its index and its key in the head's members version, if it is a signer of that.
    fn note_own(&self, head: Head) -> Option<(NodeIndex, [u8; 32])> {
        let signer = read(&*self.log, |state| {
            let index = state.seats.get(&self.seat).filter(|row| row.node_key == self.node_key.public())?.index;
            Some((index, *state.members.get(&head.members_version)?.signers.get(&index)?))
        });
        let mut book = self.book();
        book.own.insert(head.size, head);
        while book.own.len() > KEPT_MAX {
            book.own.pop_first();
        }
        signer.ok().flatten()
    }

    /// Signatures of this size may have arrived after it was applied and before this node recorded its own head.
    fn compare_with_earlier(&self, head: &Head) {
        let (deviating, fork) = {
            let mut book = self.book();
            let votes = book
                .tallies
                .get(&(head.size, head.members_version))
                .map(|tally| tally.votes().filter(|vote| vote.head != *head).map(|vote| vote.index));
            let indices: Vec<NodeIndex> = votes.into_iter().flatten().collect();
            let deviating: Vec<NodeIndex> = indices.into_iter().filter(|index| book.first_deviation(head.size, *index)).collect();
            (deviating, book.certified.get(&head.size).and_then(|certified| contradiction(&book, head, certified)))
        };
        deviating.into_iter().for_each(|index| deviates(index, head.size));
        if let Some(fork) = fork {
            self.stop(&fork);
        }
    }

    /// Takes a pushed signature.
    ///
    /// # Errors
    /// A signature that does not verify is refused; one for a size not applied yet is kept.
    pub fn pushed(&self, signed: SignedTreeHead) -> Result<(), Refusal> {
        if self.fork.borrow().is_some() {
            return Err(Refusal::new(RefusalCode::Fork, "one log", "this node has stopped on a fork"));
        }
        let signers = self.signers(signed.head.members_version)?;
        signers
            .verify_head(&self.cluster_id, &signed)
            .map_err(|error| Refusal::new(RefusalCode::BadMessageSignature, "a head signed by who it names", error.to_string()))?;
        let (applied, in_force) = read(&*self.log, |state| (state.size, view::node_in_force(state, signed.index)))?;
        if !in_force {
            let got = format!("node {}", signed.index);
            return Err(Refusal::new(RefusalCode::NodeRevoked, "a head signed by a node in force", got));
        }
        if signed.head.size > applied {
            self.book().early.keep(signed);
            return Ok(());
        }
        self.take(signed);
        Ok(())
    }

    fn take(&self, signed: SignedTreeHead) {
        let version = signed.head.members_version;
        let Ok(signers) = self.signers(version) else { return };
        let vote = {
            let mut book = self.book();
            let size = signed.head.size;
            let differs = book.own.get(&size).is_some_and(|own| *own != signed.head);
            if differs && book.first_deviation(size, signed.index) {
                deviates(signed.index, size);
            }
            let cluster_id = self.cluster_id;
            let tally = book.tallies.entry((size, version)).or_insert_with(|| HeadTally::new(cluster_id, signers, size));
            let vote = tally.add(signed);
            while book.tallies.len() > KEPT_MAX {
                book.tallies.pop_first();
            }
            vote
        };
        match vote {
            Ok(HeadVote::Certified(certified)) => self.keep(certified, true),
            Ok(HeadVote::Equivocation { culprit, .. }) => {
                error!(index = culprit.0, "a signer signed two heads of one size");
                crate::metrics::deviation();
            }
            Ok(HeadVote::Counted) | Err(_) => {}
        }
    }

    /// Accepts a cosigned tree head from a peer or from disk. False if it does not verify.
    pub fn accept(&self, cosigned: &CosignedTreeHead) -> bool {
        let Ok(signers) = self.signers(cosigned.head.members_version) else { return false };
        let Ok(certified) = signers.certify(&self.cluster_id, cosigned) else { return false };
        // After a fork the state is closed; what this node signed is not.
        let own = || self.book().own.keys().next_back().copied().unwrap_or(0);
        let applied = read(&*self.log, |state| state.size).unwrap_or_else(|_| own());
        if cosigned.head.size > applied {
            let mut book = self.book();
            if book.ahead.len() < AHEAD_MAX {
                book.ahead.insert(cosigned.head.size, cosigned.clone());
            }
            return true;
        }
        self.keep(certified, true);
        true
    }

    /// Compares a cosigned tree head with this node's log and with earlier ones, then keeps it.
    fn keep(&self, certified: CertifiedHead, store: bool) {
        let size = certified.head().size;
        let fork = {
            let book = self.book();
            let known = book.certified.get(&size).and_then(|known| Fork::between(known, &certified));
            known.or_else(|| contradiction(&book, book.own.get(&size)?, &certified))
        };
        if let Some(fork) = fork {
            return self.stop(&fork);
        }
        let bytes = certified.cosigned().encode();
        {
            let mut book = self.book();
            if book.certified.insert(size, certified).is_some() {
                return;
            }
            while book.certified.len() > KEPT_MAX {
                book.certified.pop_first();
            }
        }
        if store && let Err(error) = self.files.write(&file_name(size), &bytes) {
            warn!(reason = format!("{error:#}"), size, "certificate not kept on disk");
        }
    }

    /// `FORK`: keeps both sides, names who signed both, stops serving.
    fn stop(&self, fork: &Fork) {
        let culprits: Vec<u16> = fork.culprits().iter().map(|index| index.0).collect();
        error!(%fork, ?culprits, "FORK: this node stops");
        let evidence = format!("{fork}\n\n{fork:#?}\n");
        if let Err(error) = self.files.write("FORK.txt", evidence.as_bytes()) {
            error!(reason = format!("{error:#}"), "evidence of the fork could not be written");
        }
        self.fork.send_replace(Some(fork.to_string()));
    }

    /// Fetches cosigned tree heads for the sizes that this node signed, newest first. True once one differs and identifies who signed both.
    pub async fn attribute(&self) -> bool {
        let sizes: Vec<u64> = self.book().own.keys().rev().copied().take(ATTRIBUTED_MAX).collect();
        for size in sizes {
            for seat in &self.others() {
                let answer = self.peers.post(*seat, PATH_PEER_COSIGNED_HEAD, size.to_be_bytes().to_vec(), PUSH_TIMEOUT).await;
                if let Ok(bytes) = answer
                    && let Ok(cosigned) = CosignedTreeHead::decode(&bytes)
                    && cosigned.head.size == size
                    && self.book().own.get(&size).is_some_and(|own| *own != cosigned.head)
                    && self.accept(&cosigned)
                {
                    return true;
                }
            }
        }
        false
    }

    /// The cosigned tree head of `size`, from memory or disk.
    pub fn cosigned_at(&self, size: u64) -> Option<CosignedTreeHead> {
        let kept = self.book().certified.get(&size).map(|certified| certified.cosigned().clone());
        kept.or_else(|| CosignedTreeHead::decode(&self.files.read(&file_name(size))?).ok())
    }

    /// Whether the cosigned tree head of `size` is on the disk. One that is only in memory is written now.
    pub(crate) fn is_stored(&self, size: u64) -> bool {
        let Some(bytes) = self.book().certified.get(&size).map(|certified| certified.cosigned().encode()) else { return false };
        self.files.read(&file_name(size)).as_ref() == Some(&bytes) || self.files.write(&file_name(size), &bytes).is_ok()
    }

    /// Checks, before a snapshot is installed, that its head is cosigned. Its signers must follow from admissions that signers known here
    /// vouched for (`KmsMachine::restored`). A node that does not trust its state yet knows no signers: see `confirmation.rs`.
    ///
    /// # Errors
    /// A text for operators: no cosigned tree head was found, or none verifies.
    pub async fn vouch_for(&self, received: &KmsMachine) -> Result<(), String> {
        if !self.phase.borrow().is_authentic() {
            return Ok(());
        }
        let (Some(head), Some(state)) = (received.received(), received.state()) else { return Err("a snapshot of nothing".to_owned()) };
        let signers = state.members.get(&head.members_version).map(|members| members.signers.clone()).unwrap_or_default();
        let signers = SignerSet::new(head.members_version, state.genesis.f, signers).map_err(|error| error.to_string())?;
        let others = self.others();
        let asked =
            others.iter().map(|seat| self.peers.post(*seat, PATH_PEER_COSIGNED_HEAD, head.size.to_be_bytes().to_vec(), PUSH_TIMEOUT));
        let mut found: Vec<CosignedTreeHead> =
            futures::future::join_all(asked).await.into_iter().flatten().filter_map(|b| CosignedTreeHead::decode(&b).ok()).collect();
        found.extend(self.cosigned_at(head.size));
        if let Some(cosigned) = found.iter().find(|cosigned| cosigned.head == *head && signers.certify(&self.cluster_id, cosigned).is_ok())
        {
            // As a leader this node passes the snapshot on, and may then be the only one that has the signatures.
            return self.files.write(&file_name(head.size), &cosigned.encode()).map_err(|error| format!("{error:#}"));
        }
        Err(format!("no certificate of its head at size {} by signers that this node knows ({} offered)", head.size, found.len()))
    }

    /// Tree heads that peers signed for sizes that this node has not applied yet.
    pub fn early(&self) -> Vec<SignedTreeHead> {
        self.book().early.by_signer.values().flat_map(BTreeMap::values).copied().collect()
    }

    /// Size of the largest cosigned tree head.
    pub fn certified_size(&self) -> u64 {
        self.book().certified.keys().next_back().copied().unwrap_or(0)
    }

    /// Loads the cosigned tree heads of the beacons that the state still keeps.
    pub fn load(&self) {
        let sizes = self.wanted();
        let mut loaded = 0usize;
        for size in sizes {
            let bytes = self.files.read(&file_name(size));
            if let Some(Ok(cosigned)) = bytes.map(|bytes| CosignedTreeHead::decode(&bytes))
                && let Ok(signers) = self.signers(cosigned.head.members_version)
                && let Ok(certified) = signers.certify(&self.cluster_id, &cosigned)
            {
                self.keep(certified, false);
                loaded += 1;
            }
        }
        info!(loaded, "certificates loaded");
    }

    /// Signs and sends again this node's latest checkpoint and beacon, unless they are cosigned. The first signatures may have been lost, and
    /// a node that was not confirmed then made none. Heads up to `received`, the size of an installed snapshot, were never confirmed.
    pub(crate) async fn sign_again(&self, received: u64) {
        let latest: Vec<Head> = {
            let book = self.book();
            let own = || book.own.values().rev().take_while(|head| head.size > received);
            let latest = [true, false].map(|is_checkpoint| own().find(|head| (head.state_root != [0; 32]) == is_checkpoint));
            latest.into_iter().flatten().filter(|head| !book.certified.contains_key(&head.size)).copied().collect()
        };
        futures::future::join_all(latest.into_iter().map(|head| self.due(head))).await;
    }

    /// Fetches from peers the cosigned tree heads that are missing for beacons of the state, the latest checkpoint and a `received` snapshot.
    pub async fn fetch_missing(&self, received: Option<u64>) {
        let checkpoint = self.book().own.values().rfind(|head| head.state_root != [0; 32]).map(|head| head.size);
        let wanted = self.wanted();
        let missing: BTreeSet<u64> = {
            let book = &mut *self.book();
            let is_missing = |size: &u64| !book.certified.contains_key(size);
            // Sessions name beacons of the last hour. Some were never cosigned, so the missing ones take turns.
            let beacons = || wanted.iter().rev().copied().filter(is_missing);
            let turn: Vec<u64> = beacons().filter(|size| book.fetched_to.is_none_or(|last| *size < last)).take(FETCHED_MAX).collect();
            book.fetched_to = turn.get(FETCHED_MAX - 1).copied();
            turn.into_iter().chain(beacons().take(1)).chain(checkpoint.max(received).filter(is_missing)).collect()
        };
        let fetch = async |size: u64, seat: Seat| {
            if let Ok(bytes) = self.peers.post(seat, PATH_PEER_COSIGNED_HEAD, size.to_be_bytes().to_vec(), PUSH_TIMEOUT).await
                && let Ok(cosigned) = CosignedTreeHead::decode(&bytes)
                && cosigned.head.size == size
                && !self.book().certified.contains_key(&size)
            {
                self.accept(&cosigned);
            }
        };
        let mut fetches = Vec::new();
        for size in missing {
            fetches.extend(self.others().iter().map(|seat| fetch(size, *seat)));
        }
        futures::future::join_all(fetches).await;
    }

    fn others(&self) -> Vec<Seat> {
        self.known.get().others(self.seat)
    }

    fn wanted(&self) -> Vec<u64> {
        read(&*self.log, |state| state.beacons.keys().map(|pos| pos.saturating_add(1)).collect()).unwrap_or_default()
    }

    fn signers(&self, version: u64) -> Result<SignerSet, Refusal> {
        let found = read(&*self.log, |state| (state.members.get(&version).map(|members| members.signers.clone()), state.genesis.f));
        let (signers, f) = match found {
            Ok(found) => found,
            Err(refusal) => return self.book().signers.get(&version).cloned().ok_or(refusal),
        };
        let unknown = || Refusal::new(RefusalCode::NotReady, "a members version applied here", version.to_string()).retry_after(200);
        let signers = SignerSet::new(version, f, signers.ok_or_else(unknown)?)
            .map_err(|error| Refusal::new(RefusalCode::Internal, "signers", error.to_string()))?;
        let mut book = self.book();
        book.signers.insert(version, signers.clone());
        while book.signers.len() > SIGNER_SETS_MAX {
            book.signers.pop_first();
        }
        drop(book);
        Ok(signers)
    }

    fn book(&self) -> MutexGuard<'_, Book> {
        self.book.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn file_name(size: u64) -> String {
    format!("certificates/{size}.cert")
}

/// A lone deviating signature stops nothing; it names its signer.
fn deviates(index: NodeIndex, size: u64) {
    error!(index = index.0, size, "a signer signed another head than this node applied");
    crate::metrics::deviation();
}

/// The fork between this node's head and a cosigned one of the same size, with the nodes known to have signed both.
fn contradiction(book: &Book, own: &Head, certified: &CertifiedHead) -> Option<Fork> {
    let votes = book.tallies.get(&(own.size, own.members_version)).map(HeadTally::votes);
    let signed_ours: Vec<NodeIndex> = votes.into_iter().flatten().filter(|vote| vote.head == *own).map(|vote| vote.index).collect();
    Fork::with_own_log(own, &signed_ours, certified)
}

impl CertifiedHeads for TreeHeads {
    fn certifies_beacon(&self, pos: u64) -> bool {
        self.book().certified.contains_key(&pos.saturating_add(1))
    }
}

#[cfg(test)]
mod tests;
