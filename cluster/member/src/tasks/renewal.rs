//! Renewal of signing keys: this node's offers and signatures, the collection of both, and the erasure of its replaced key.
//!
//! The leader begins a renewal after each resharing. Any node begins one for itself if it lacks the key that the log has for it, as after
//! its disk was restored. Source: threshold.md §12; ADR 0076.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use dstack_actors::ports::read;
use dstack_ledger::commands::{epochs, renewal};
use dstack_ledger::view;
use dstack_protocol::binding::ReportData;
use dstack_protocol::ceremony::{AdmitBody, Admitted};
use dstack_protocol::command::Command;
use dstack_protocol::renewal::{Occasion, Offer, RenewalRequest};
use dstack_protocol::rpc::{PATH_PEER_OFFER, PATH_PEER_RENEW};
use dstack_protocol::state::State;
use dstack_protocol::{NodeIndex, Refusal, RefusalCode, Seat, Wire as _};
use dstack_runtime::blocking;
use dstack_secret::Secret;
use dstack_threshold::node_key::verify;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::time::Instant;
use tracing::{info, warn};

use crate::member::Member;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Longest pause after renewals that failed.
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// Time for a peer to make or verify evidence, and for the log to commit.
const PATIENCE: Duration = Duration::from_secs(5);
/// Time that a follower may take to apply the entry that made a renewal due.
const LAG_MAX: Duration = Duration::from_secs(1);
/// Time for which an offer is given again as it is, so that a peer cannot keep this node's device busy.
const OFFER_AGE_MAX: Duration = Duration::from_secs(60);

fn internal(error: &dyn std::fmt::Display) -> Refusal {
    Refusal::new(RefusalCode::Internal, "a new key with its evidence", format!("{error:#}"))
}

impl Member {
    fn own_index(&self, state: &State) -> Option<NodeIndex> {
        state.seats.get(&self.seat).filter(|row| row.node_key == self.node_key.public()).map(|row| row.index)
    }

    /// The report data of an offer of `key` by the node at `index`, if the state is at `occasion`.
    fn offer_report_data(&self, state: &State, occasion: Occasion, index: NodeIndex, key: &[u8; 32]) -> Option<ReportData> {
        let active = epochs::active(state).filter(|_| renewal::occasion(state) == occasion)?;
        Some(occasion.report_data(self.definition.cluster_id(), &active.transcript, index, key))
    }

    /// Reads from the state once it has reached `occasion`.
    async fn read_at<T>(&self, occasion: Occasion, get: impl FnOnce(&State) -> Option<T>) -> Result<T, Refusal> {
        let mut changes = self.log.changes();
        let reached =
            async { while read(&*self.log, renewal::occasion).is_ok_and(|own| own < occasion) && changes.changed().await.is_ok() {} };
        let _reached_or_refused_below = tokio::time::timeout(LAG_MAX, reached).await;

        let value = read(&*self.log, |state| (renewal::occasion(state) == occasion).then(|| get(state)).flatten())?;
        value.ok_or_else(|| Refusal::new(RefusalCode::OutOfOrder, "the members version and the epoch of this node", "others"))
    }

    /// This node's next signing key, with evidence.
    ///
    /// # Errors
    /// [`RefusalCode::OutOfOrder`] for another occasion than that of its state; [`RefusalCode::Internal`] if its device or its disk fails.
    pub(crate) async fn offer_key(&self, occasion: Occasion) -> Result<Offer, Refusal> {
        let index = self.read_at(occasion, |state| self.own_index(state)).await?;
        let seed = Secret::try_from_fn(|bytes: &mut [u8; 32]| getrandom::fill(bytes)).map_err(|error| internal(&error))?;
        let key = self.node_key.draw(occasion, seed);
        // The key may come into force while this node is down.
        self.records.keep_key(&self.node_key).map_err(|error| internal(&error))?;

        let report_data = self.read_at(occasion, |state| self.offer_report_data(state, occasion, index, &key)).await?;
        let mut last = self.last_offer.lock().await;
        if let Some((_, _, offer)) = last.as_ref().filter(|(of, made, _)| *of == report_data && made.elapsed() < OFFER_AGE_MAX) {
            return Ok(offer.clone());
        }
        let device = Arc::clone(&self.evidence);
        let evidence = blocking::spawn(move || device.evidence(report_data)).await.map_err(|error| internal(&error))?;
        let sig = self.node_key.sign_as(&key, &Offer::signed_bytes(&report_data)).ok_or_else(|| internal(&"the key is erased"))?;
        let offer = Offer { key, sig, evidence: evidence.map_err(|error| internal(&error))? };
        *last = Some((report_data, Instant::now(), offer.clone()));
        Ok(offer)
    }

    /// Verifies that `offer` was made in this epoch, by the machine and the code that were admitted as `index`.
    async fn verify_offer(&self, occasion: Occasion, index: NodeIndex, offer: &Offer) -> Result<(), Refusal> {
        let inputs = |state: &State| {
            let admitted = Admitted::of(&state.admissions.get(&index)?.admit.body).ok()?;
            Some((admitted, self.offer_report_data(state, occasion, index, &offer.key)?))
        };
        let (Admitted { seat, node_key, incarnation, node, host }, report_data) = self.read_at(occasion, inputs).await?;
        if !verify(&offer.key, &Offer::signed_bytes(&report_data), &offer.sig) {
            return Err(Refusal::new(
                RefusalCode::BadMessageSignature,
                "an offer that its key has signed",
                format!("that of node {index}"),
            ));
        }

        // The evidence must prove all that the evidence of the Admit has proved. The beacon is no part of that.
        let body = AdmitBody { seat, node_key, incarnation, node, host, beacon_pos: 0, beacon: [0; 32], evidence: offer.evidence.clone() };
        let (verifier, now) = (Arc::clone(&self.verifier), (self.now)());
        blocking::spawn(move || verifier.verify_admit(&body, &report_data, now)).await.map_err(|error| internal(&error))?
    }

    /// Signs a renewal whose offers this node has verified itself.
    ///
    /// # Errors
    /// The code with which the log would reject it, or the refusal of an offer.
    pub(crate) async fn sign_renewal(&self, request: &RenewalRequest) -> Result<[u8; 64], Refusal> {
        let (occasion, unsigned) = (request.occasion, request.renewal());
        let verdict = self.read_at(occasion, |state| Some(renewal::check(state, &unsigned))).await?;
        verdict.map_err(|code| Refusal::new(code, "a renewal that the log accepts", "one that it would reject"))?;
        for (index, offer) in &request.offers {
            self.verify_offer(occasion, *index, offer).await?;
        }

        let key = self.read_at(occasion, |state| view::key_in_force(state, self.own_index(state)?)).await?;
        let sig = self.node_key.sign_as(&key, &unsigned.signed_bytes(self.definition.cluster_id()));
        sig.ok_or_else(|| Refusal::new(RefusalCode::NotReady, "a node that has its signing key", "one that waits for a new one"))
    }

    /// Signs from now on with the key that the state has for this node. Returns false if it lacks that key.
    fn use_key_in_force(&self, state: &State) -> bool {
        let in_force = self.own_index(state).and_then(|index| view::signing_keys(state, index).next());
        in_force.is_none_or(|(_, key)| self.node_key.use_key(&key))
    }
}

/// Switches to each new key as soon as it is in force, and erases the one before.
pub(crate) async fn follow(member: Arc<Member>) {
    let (mut changes, mut stored) = (member.log.changes(), member.node_key.held());
    loop {
        let seen = read(&*member.log, |state| {
            let is_signer = member.use_key_in_force(state) && member.confirmed() && member.own_index(state).is_some();
            let members = state.members.get(&state.members_version).filter(|_| is_signer)?;
            Some((renewal::occasion(state), members.from_size))
        });
        // A leader can show one node a renewal that the others never see. A cosigned tree head shows that a quorum has applied it.
        if let Ok(Some((occasion, from_size))) = seen
            && member.heads.certified_size() >= from_size
        {
            member.node_key.erase_before(occasion);
            let held = member.node_key.held();
            if held != stored && member.records.keep_key(&member.node_key).is_ok() {
                stored = held;
            }
        }
        if matches!(tokio::time::timeout(POLL_INTERVAL, changes.changed()).await, Ok(Err(_closed))) {
            return;
        }
    }
}

/// A renewal that this node should bring about.
#[derive(Clone, PartialEq, Eq)]
struct Plan {
    occasion: Occasion,
    /// The nodes to ask for offers.
    nodes: BTreeMap<NodeIndex, Seat>,
    /// The renewal is useless without one of these.
    needed: BTreeSet<NodeIndex>,
}

fn plan(member: &Member) -> Option<Plan> {
    let (leads, mut answering) = (member.log.leads(), member.reachability.answering(|_| true));
    answering.insert(member.seat);
    let plan = read(&*member.log, |state| {
        let (occasion, own) = (renewal::occasion(state), member.own_index(state)?);
        if !member.use_key_in_force(state) {
            return Some(Plan { occasion, nodes: [(own, member.seat)].into(), needed: [own].into() });
        }
        // All nodes renew together. A key that stood beside the old key of another node would make a quorum with it for ever.
        let nodes = view::seats_in_force(state).filter(|(seat, _)| leads && answering.contains(seat));
        let nodes: BTreeMap<NodeIndex, Seat> = nodes.map(|(seat, row)| (row.index, seat)).collect();
        let needed: BTreeSet<NodeIndex> = renewal::due(state).into_iter().filter(|index| nodes.contains_key(index)).collect();
        (!needed.is_empty()).then_some(Plan { occasion, nodes, needed })
    });
    plan.ok()?.filter(|_| member.serving().is_ok() && member.follows_leader())
}

/// Brings about the renewals that are due.
pub(crate) async fn run(member: Arc<Member>) {
    let mut last_try: Option<(Plan, Instant, Duration)> = None;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let Some(plan) = plan(&member) else { continue };
        let pause = match last_try.as_ref().filter(|(same, ..)| *same == plan) {
            Some((_, at, pause)) if at.elapsed() < *pause => continue,
            Some((_, _, pause)) => pause.saturating_mul(2).min(PAUSE_MAX),
            None => POLL_INTERVAL,
        };
        match renew(&member, &plan).await {
            Ok(nodes) => info!(nodes, epoch = plan.occasion.epoch.0, "signing keys renewed"),
            Err(refusal) if pause == PAUSE_MAX => {
                warn!(reason = %refusal, nodes = ?plan.needed, "signing keys are not renewed, will retry")
            }
            Err(_) => {}
        }
        // A node that has succeeded pauses too, until it has applied the renewal.
        last_try = Some((plan, Instant::now(), pause));
    }
}

/// Collects offers and a quorum of signatures, and proposes the renewal. Returns the number of new keys.
async fn renew(member: &Member, plan: &Plan) -> Result<usize, Refusal> {
    let occasion = plan.occasion;
    let ask = async |(&index, &seat): (&NodeIndex, &Seat)| {
        let offer = match seat == member.seat {
            true => member.offer_key(occasion).await?,
            false => Offer::decode(&member.peers.post(seat, PATH_PEER_OFFER, occasion.encode(), PATIENCE).await?)?,
        };
        // One invalid offer would make the others refuse all.
        member.verify_offer(occasion, index, &offer).await?;
        Ok::<_, Refusal>((index, offer))
    };
    let mut asked = Vec::new();
    for node in &plan.nodes {
        asked.push(ask(node));
    }
    let mut offers: BTreeMap<NodeIndex, Offer> = futures::future::join_all(asked).await.into_iter().flatten().collect();
    // Two liars can share a key, and the log would refuse the whole renewal for that.
    let in_force = |state: &State| Some(state.members.get(&occasion.members_version)?.signers.values().copied().collect());
    let mut taken: BTreeSet<[u8; 32]> = member.read_at(occasion, in_force).await?;
    offers.retain(|_, offer| taken.insert(offer.key));
    let request = RenewalRequest { occasion, offers };
    if !plan.needed.iter().any(|index| request.offers.contains_key(index)) {
        return Err(Refusal::new(RefusalCode::NotYet, "an offer of a node whose key is due", "none"));
    }

    let mut renewal = request.renewal();
    renewal.signatures = collect_signatures(member, &request).await?;
    let answer = member.log.propose(Command::Renew(renewal), PATIENCE).await?;
    match answer.outcomes.first().and_then(|outcome| RefusalCode::from_number(outcome.code)) {
        None => Ok(request.offers.len()),
        Some(code) => Err(Refusal::new(code, "a renewal that the log accepts", "rejected")),
    }
}

async fn collect_signatures(member: &Member, request: &RenewalRequest) -> Result<BTreeMap<NodeIndex, [u8; 64]>, Refusal> {
    let signers = |state: &State| {
        let signers = view::signers(state)?;
        let seated = signers.keys.into_iter().filter_map(|(index, key)| Some((view::seat_of(state, index)?, index, key)));
        Some((seated.collect::<Vec<_>>(), signers.quorum))
    };
    let (signers, quorum) = member.read_at(request.occasion, signers).await?;

    let bytes = &request.renewal().signed_bytes(member.definition.cluster_id());
    let ask = |(seat, index, key)| async move {
        let sig = match seat == member.seat {
            true => member.sign_renewal(request).await?.to_vec(),
            false => member.peers.post(seat, PATH_PEER_RENEW, request.encode(), PATIENCE).await?,
        };
        let sig = sig.try_into().ok().filter(|sig| verify(&key, bytes, sig));
        sig.map(|sig| (index, sig))
            .ok_or_else(|| Refusal::new(RefusalCode::BadMessageSignature, "a valid signature", format!("seat {seat}")))
    };
    let mut answers: FuturesUnordered<_> = signers.into_iter().map(ask).collect();
    let (mut signatures, mut last_refusal) = (BTreeMap::new(), None);
    while signatures.len() < quorum {
        match answers.next().await {
            Some(Ok((index, sig))) => drop(signatures.insert(index, sig)),
            Some(Err(refusal)) => last_refusal = Some(refusal),
            None => return Err(last_refusal.unwrap_or_else(|| Refusal::new(RefusalCode::NotYet, "a quorum of signers in force", "fewer"))),
        }
    }
    Ok(signatures)
}
