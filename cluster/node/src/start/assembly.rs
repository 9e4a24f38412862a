//! Construction of the actors and of [`Services`] around a running member.

use std::sync::Arc;

use actix::{Arbiter, Supervisor};
use dstack_actors::adoption::Adoption;
use dstack_actors::authority::OwnAuthority;
use dstack_actors::ceremony::{self, Ceremony, ShareFiles};
use dstack_actors::holder::Holder;
use dstack_actors::mailbox::Gate;
use dstack_actors::policy::Policy;
use dstack_actors::recorder::{Author, Recorder};
use dstack_actors::release::Coordinator;
use dstack_actors::share_holder::ShareHolderPool;
use dstack_actors::signing::pairwise::Setups;
use dstack_actors::signing::{Signing, claim, signer};
use dstack_actors::verifier::VerifierPool;
use dstack_authority::Authority;
use dstack_raft::audit_log::AuditLog;

use super::identity::Identity;
use crate::adapters::files::SealedShares;
use crate::adapters::receipts;
use crate::adapters::trust::Trust;
use crate::config::Config;
use crate::limits::rates::{AppBudget, Budget};
use crate::limits::reads::Reads;
use crate::services::{Member, Rejoining, Services};

/// The device, keys and shares, which survive when a node sets its log aside.
pub(super) struct Kept {
    pub(super) identity: Identity,
    pub(super) shares: ShareHolderPool,
}

pub(super) fn threads() -> usize {
    std::thread::available_parallelism().map_or(2, std::num::NonZero::get)
}

pub(super) fn assemble(
    config: &Config,
    member: &Arc<Member>,
    trust: &Trust,
    kept: &Kept,
    audit: &AuditLog,
    authority: Option<Authority>,
) -> Arc<Services> {
    let Member { definition, log, peers, now, heads, receipt_cache, runtime, .. } = &**member;
    let cluster_id = *definition.cluster_id();
    let identity = &kept.identity;
    let images = config.authority.as_ref().map(|authority| authority.os_images().clone()).unwrap_or_default();
    let authority = authority.map(|authority| OwnAuthority::new(authority, images, Arc::clone(now)));

    let verifier = VerifierPool::start(threads(), 256, trust.client_evidence(), Arc::clone(now));
    let shares = kept.shares.clone();
    let policy = Policy {
        cluster_id,
        log: Arc::clone(log),
        certified_heads: Arc::clone(heads) as _,
        now: Arc::clone(now),
        tcb_warnings: Arc::clone(&trust.tcb_warnings),
    };
    let author = Author { cluster_id, node_key: Arc::clone(&identity.node_key) };
    let recorder = Recorder::new(author, Arc::clone(log), Arc::clone(receipt_cache), receipts::rebuild(Arc::clone(log), audit.clone()));
    let claims = claim::verifier(cluster_id, Arc::clone(log), verifier.clone(), authority.clone());
    let holder = Holder::new(Arc::clone(log), Arc::clone(now), verifier, Arc::new(policy), shares.clone()).with_authority(authority);
    let holder = Arc::new(holder);
    let files: Arc<dyn ShareFiles> = Arc::new(SealedShares::new(config.data_dir.join("shares"), identity.sealing.clone()));
    let setups = Setups::new(Arc::clone(peers), runtime.clone());
    let signer = signer::Parts {
        cluster_id,
        seat: config.seat,
        node_key: Arc::clone(&identity.node_key),
        log: Arc::clone(log),
        peers: Arc::clone(peers),
        shares: shares.clone(),
        claims: Arc::clone(&claims),
        holder: Arc::clone(&holder),
        now: Arc::clone(now),
        runtime: runtime.clone(),
    };
    let signing = Signing::new(signer, Arc::clone(&setups));
    let parts = ceremony::Parts {
        cluster_id,
        seat: config.seat,
        node_key: Arc::clone(&identity.node_key),
        log: Arc::clone(log),
        evidence: identity.evidence(),
        verify_node: {
            let (trust, now) = (trust.clone(), Arc::clone(now));
            Arc::new(move |seat, evidence, report_data| trust.node_evidence(seat, evidence, report_data, now()))
        },
        shares,
        files,
        setups: Arc::clone(&setups),
        #[cfg(feature = "insecure-test-export")]
        export: Arc::new(crate::insecure::export::append),
    };
    let ceremonies = Arbiter::new();
    // A forged key generation in an unconfirmed state would replace the real shares.
    let waiting = Arc::clone(member);
    ceremonies.spawn(async move {
        waiting.wait_confirmed().await;
        let _ceremony = Supervisor::start(move |_| Ceremony::new(parts));
    });
    let coordinator = Coordinator {
        seat: config.seat,
        log: Arc::clone(log),
        peers: Arc::clone(peers),
        holder: Arc::clone(&holder),
        recorder,
        now: Arc::clone(now),
        gate: Gate::new(dstack_actors::release::NAME, config.releases_max),
        hedging_delay: Arc::default(),
        adoption: Arc::new(Adoption { cluster_id, seat: config.seat, node_key: Arc::clone(&identity.node_key), log: Arc::clone(log) }),
    };
    Arc::new(Services {
        member: Arc::clone(member),
        quorum: tokio::sync::Mutex::default(),
        trust: trust.clone(),
        genesis_attestations: tokio::sync::Mutex::default(),
        status_cache: tokio::sync::Mutex::default(),
        holder,
        signing,
        claims,
        claim_budget: Budget::of_claims(),
        claims_of_apps: AppBudget::of_claims(),
        reads: Reads::default(),
        coordinator,
        rejoining: Rejoining::default(),
        ceremonies,
        collateral: config.collateral.clone(),
        noted: Arc::default(),
        dstack_listener: Arc::default(),
    })
}
