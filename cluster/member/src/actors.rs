//! [`Actors`]: the parts of a member that generate roots, release keys and sign, and their answers to other members.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use dstack_actors::adoption::Adoption;
use dstack_actors::authority::OwnAuthority;
use dstack_actors::ceremony::{self, ShareFiles};
use dstack_actors::combine::Combine;
use dstack_actors::holder::Holder;
use dstack_actors::mailbox::Gate;
use dstack_actors::policy::Policy;
use dstack_actors::ports::{VerifyNodeEvidence, read};
use dstack_actors::recorder::{Author, Recorder};
use dstack_actors::release::{self, Coordinator};
use dstack_actors::share_holder::ShareHolderPool;
use dstack_actors::signing::pairwise::Setups;
use dstack_actors::signing::{Signing, claim, signer};
use dstack_actors::tcb_warnings::TcbWarnings;
use dstack_actors::verifier::VerifierPool;
use dstack_ledger::health::Attendance;
use dstack_protocol::command::CommandAnswer;
use dstack_protocol::governance::Entry;
use dstack_protocol::release::{Ask, Go};
use dstack_protocol::removal::RemovalRequest;
use dstack_protocol::renewal::{Occasion, RenewalRequest};
use dstack_protocol::rpc::{
    PATH_PEER_APP_EPOCH, PATH_PEER_ASK, PATH_PEER_CHECKPOINT, PATH_PEER_CLOCK, PATH_PEER_CONFIRM, PATH_PEER_COSIGNED_HEAD, PATH_PEER_GO,
    PATH_PEER_HEAD, PATH_PEER_MONO, PATH_PEER_OFFER, PATH_PEER_PARTIAL, PATH_PEER_PROOFS, PATH_PEER_REMOVAL, PATH_PEER_RENEW,
    PATH_PEER_RETIRE, PATH_PEER_UNPROVEN, PATH_PEER_VIEW,
};
use dstack_protocol::{Refusal, RefusalCode, RootTag, Seat, Wire as _};
use tokio::task::JoinSet;

use crate::member::Member;
use crate::ports::{ReadFrontier, ReadLeaf};
use crate::tasks::env_combiner;
use crate::{receipts, sharings};

/// The pools, settings and ports that the actors need beside those of their member.
pub struct ActorParts {
    /// Verifies the evidence of guests.
    pub verifier: VerifierPool,
    pub verify_node: VerifyNodeEvidence,
    pub tcb_warnings: Arc<TcbWarnings>,
    pub authority: Option<OwnAuthority>,
    pub shares: ShareHolderPool,
    pub share_files: Arc<dyn ShareFiles>,
    pub read_leaf: ReadLeaf,
    pub read_frontier: ReadFrontier,
    /// Limit on concurrent releases.
    pub releases_max: usize,
}

pub struct Actors {
    member: Arc<Member>,
    pub holder: Arc<Holder>,
    pub signing: Signing,
    pub claims: signer::VerifyClaim,
    pub coordinator: Coordinator,
    pub ceremony: ceremony::Parts,
    /// Whether the process is about to end, so that nobody should count on its share.
    pub is_leaving: AtomicBool,
}

impl Actors {
    pub fn new(member: &Arc<Member>, parts: ActorParts) -> Self {
        let ActorParts { verifier, verify_node, tcb_warnings, authority, shares, share_files, read_leaf, releases_max, .. } = parts;
        shares.begin_log();
        let rebuild = receipts::rebuild(Arc::clone(&member.log), read_leaf, parts.read_frontier);
        let Member { definition, node_key, log, peers, now, heads, receipt_cache, runtime, .. } = &**member;
        let (cluster_id, seat) = (*definition.cluster_id(), member.seat);
        let policy =
            Policy { cluster_id, log: Arc::clone(log), certified_heads: Arc::clone(heads) as _, now: Arc::clone(now), tcb_warnings };
        let claims = claim::verifier(cluster_id, Arc::clone(log), verifier.clone(), authority.clone());
        let holder = Holder::new(Arc::clone(log), Arc::clone(now), verifier, Arc::new(policy), shares.clone());
        let holder = Arc::new(holder.with_authority(authority));
        let setups = Setups::new(Arc::clone(peers), runtime.clone());
        let signer = signer::Parts {
            cluster_id,
            seat,
            node_key: Arc::clone(node_key),
            log: Arc::clone(log),
            peers: Arc::clone(peers),
            shares: shares.clone(),
            claims: Arc::clone(&claims),
            verify_node: Arc::clone(&verify_node),
            holder: Arc::clone(&holder),
            now: Arc::clone(now),
            runtime: runtime.clone(),
        };
        let signing = Signing::new(signer, Arc::clone(&setups));
        let (reachability, known) = (Arc::clone(&member.reachability), Arc::clone(&member.known));
        let ceremony = ceremony::Parts {
            cluster_id,
            seat,
            node_key: Arc::clone(node_key),
            log: Arc::clone(log),
            evidence: Arc::clone(&member.evidence),
            verify_node,
            silent: Arc::new(move || known.get().others(seat).into_iter().filter(|seat| reachability.silent(*seat).is_some()).collect()),
            save_trust: sharings::saver(member),
            shares,
            files: share_files,
            roots: &RootTag::ALL,
            setups,
            #[cfg(feature = "insecure-test-export")]
            export: Arc::new(|_, _| {}),
        };
        let author = Author { cluster_id, node_key: Arc::clone(node_key) };
        let coordinator = Coordinator {
            seat,
            log: Arc::clone(log),
            peers: Arc::clone(peers),
            holder: Arc::clone(&holder),
            recorder: Recorder::new(author, Arc::clone(log), Arc::clone(receipt_cache), rebuild),
            now: Arc::clone(now),
            gate: Gate::new(release::NAME, releases_max),
            hedging_delay: Arc::default(),
            adoption: Arc::new(Adoption { cluster_id, seat, node_key: Arc::clone(node_key), log: Arc::clone(log) }),
        };
        Self { member: Arc::clone(member), holder, signing, claims, coordinator, ceremony, is_leaving: AtomicBool::default() }
    }

    /// The task that takes part in ceremonies and loads sealed shares; see [`ceremony::run`].
    pub fn ceremonies(&self) -> impl Future<Output = ()> + Send + use<> {
        let (member, parts) = (Arc::clone(&self.member), self.ceremony.clone());
        async move {
            // A forged key generation in an unconfirmed state would replace the real shares.
            member.until_confirmed().await;
            sharings::begin(&member, &parts.shares);
            let (confirm, compare) = (sharings::confirm(&member, &parts), sharings::compare(&member, &parts));
            tokio::join!(biased; compare, ceremony::run(parts.clone()), confirm);
        }
    }

    /// Adds the other duties that need a share to `tasks`.
    pub fn spawn_duties(&self, tasks: &mut JoinSet<()>) {
        let _runtime = self.member.runtime.enter();
        tasks.spawn(self.signing.clone().keep_root_certificate());
        tasks.spawn(self.signing.clone().keep_pairs());
        tasks.spawn(env_combiner::run(Arc::clone(&self.member), self.combine()));
    }

    /// Answers a request of the admitted peer on `seat`. The attested connection identifies the sender; the content does not.
    ///
    /// # Errors
    /// The refusal of the duty, the holder or the signer.
    pub async fn answer(&self, seat: Seat, node_key: &[u8; 32], path: &str, body: &[u8]) -> Result<Vec<u8>, Refusal> {
        if matches!(
            path,
            PATH_PEER_HEAD | PATH_PEER_COSIGNED_HEAD | PATH_PEER_CHECKPOINT | PATH_PEER_CLOCK | PATH_PEER_MONO | PATH_PEER_RETIRE
        ) {
            return self.member.answer(path, body);
        }
        self.member.serving()?;
        let index = || {
            let index =
                read(&*self.member.log, |state| state.seats.get(&seat).filter(|row| row.node_key == *node_key).map(|row| row.index))?;
            index.ok_or_else(|| Refusal::new(RefusalCode::NotAdmitted, "a key that the log admitted for its seat", format!("seat {seat}")))
        };
        let views = || {
            let missing = || Refusal::new(RefusalCode::AuthorityMissing, "providers of the chain", "this node has no [authority]");
            self.holder.authority().and_then(OwnAuthority::views).ok_or_else(missing)
        };
        match path {
            PATH_PEER_ASK => {
                self.holding()?;
                // In legacy and env-key mode the requesting node is the coordinator that the intent names (threshold.md §2.4).
                self.holder.ask(Ask::decode(body)?, index()?).await.map(|()| Vec::new())
            }
            PATH_PEER_PARTIAL | PATH_PEER_UNPROVEN => {
                self.holding()?;
                self.holder.partial(Ask::decode(body)?, index()?, path == PATH_PEER_UNPROVEN).await
            }
            PATH_PEER_CONFIRM => sharings::answer(&self.member, self.holder.shares(), body),
            PATH_PEER_REMOVAL => self.member.sign_removal(&RemovalRequest::decode(body)?, self.keeps_share()).map(Vec::from),
            PATH_PEER_OFFER => Ok(self.member.offer_key(Occasion::decode(body)?).await?.encode()),
            PATH_PEER_RENEW => self.member.sign_renewal(&RenewalRequest::decode(body)?).await.map(Vec::from),
            PATH_PEER_APP_EPOCH => self.coordinator.confirm_app_epoch(body).await.map(Vec::from),
            PATH_PEER_VIEW => views()?.sign(seat, body).await.map(Vec::from),
            PATH_PEER_PROOFS => views()?.proofs_used(seat, body).await,
            PATH_PEER_GO => {
                self.holding()?;
                Ok(self.holder.go(Go::decode(body)?).await?.encode())
            }
            _ => self.signing.answer(index()?, path, body).await,
        }
    }

    /// Records an entry of the operators.
    ///
    /// # Errors
    /// The code with which `apply` rejects it, or the refusal of the proposal.
    pub async fn govern(&self, entry: Entry) -> Result<CommandAnswer, Refusal> {
        self.member.govern(entry, self.keeps_share()).await
    }

    /// Whether the cluster can count on this node's share.
    fn keeps_share(&self) -> bool {
        self.holder.shares().in_use().is_some() && !self.is_leaving.load(Ordering::Relaxed)
    }

    /// This node as the combiner of partials, in legacy and env-key mode.
    pub fn combine(&self) -> Combine {
        let certified_heads = Arc::clone(&self.member.heads) as _;
        Combine::new(*self.member.definition.cluster_id(), self.coordinator.clone(), certified_heads)
    }

    /// This node, and the others that answered its last probe.
    pub fn attendance(&self) -> Attendance {
        let member = &self.member;
        let mut holding = member.reachability.answering(|answer| answer.holds);
        let mut awaiting_share = member.reachability.answering(|answer| answer.awaits_share);
        if member.serving().is_ok() && self.holder.shares().in_use().is_some() {
            holding.insert(member.seat);
        } else if member.may_get_share() {
            awaiting_share.insert(member.seat);
        }
        Attendance { holding, awaiting_share }
    }

    /// Why this node needs a resharing to get a share of root `prf`; `None` where it does or the root is not in force.
    pub fn share_lost(&self) -> Option<&'static str> {
        self.share_lost_of(RootTag::Prf)
    }

    /// As [`Self::share_lost`], of any root.
    pub fn share_lost_of(&self, root: RootTag) -> Option<&'static str> {
        let (seat, key) = (self.member.seat, self.member.node_key.public());
        let holds = read(&*self.member.log, |state| {
            let root = state.roots.get(&(state.oldest_generation(), root))?;
            let own = state.seats.get(&seat).filter(|row| row.node_key == key)?;
            Some(root.vks.contains_key(&own.index))
        });
        if self.holder.shares().in_use_of(root).is_some() || holds.ok().flatten() != Some(false) {
            return None;
        }
        Some(if self.member.claimant.seals {
            "its disk was empty at a start, or it missed a resharing"
        } else {
            "this device has no key to seal it with, so it was lost with the last process"
        })
    }

    /// Refuses what needs a share while this node waits for a new one.
    ///
    /// # Errors
    /// [`RefusalCode::ShareLost`].
    fn holding(&self) -> Result<(), Refusal> {
        match self.share_lost() {
            None => Ok(()),
            Some(why) => Err(Refusal::new(RefusalCode::ShareLost, "a share of the active epoch", why).retry_after(5000)),
        }
    }
}
