//! Construction of the actors and of [`Services`] around a running member.

use std::sync::Arc;

use actix::Arbiter;
use dstack_actors::authority::{AttestNode, OwnAuthority, ViewParts, root_hash_of};
use dstack_actors::share_holder::ShareHolderPool;
use dstack_actors::verifier::VerifierPool;
use dstack_audit::Frontier;
use dstack_authority::Authority;
use dstack_member::{ActorParts, Actors, Member};
use dstack_protocol::{Refusal, RefusalCode};
use dstack_raft::audit_log::AuditLog;

use super::identity::Identity;
use crate::activity::Activity;
use crate::adapters::files::SealedShares;
use crate::adapters::trust::Trust;
use crate::audit::files::AuditFiles;
use crate::config::Config;
use crate::features::Feature;
use crate::limits::disk_reads::DiskReads;
use crate::limits::rates::{AppBudget, Budget};
use crate::limits::reads::Reads;
use crate::services::{Rejoining, Services};

/// The device, keys and shares, which survive when a node sets its log aside.
pub(super) struct Kept {
    pub(super) started: dstack_protocol::UnixMillis,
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
    let now = &member.now;
    let start = member.definition.base().and_then(|base| Frontier::from_parts(base.size, base.peaks.clone()).ok()).unwrap_or_default();
    let audit_files = Arc::new(AuditFiles::open(audit.clone(), &config.data_dir, start));
    let (leaves, frontiers) = (Arc::clone(&audit_files), Arc::clone(&audit_files));
    let images = config.authority.as_ref().map(|authority| authority.os_images().clone()).unwrap_or_default();
    let attest_node = config.authority.as_ref().filter(|authority| authority.self_check).map(|_| attest_node(member, trust));
    let views = ViewParts {
        cluster_id: *member.definition.cluster_id(),
        seat: member.seat,
        node_key: Arc::clone(&member.node_key),
        log: Arc::clone(&member.log),
        peers: Arc::clone(&member.peers),
        now: Arc::clone(now),
        is_built_with_chain: Feature::Chain.is_built(),
    };
    let parts = ActorParts {
        verifier: VerifierPool::start(threads(), 256, trust.client_evidence(), Arc::clone(now)),
        verify_node: {
            let (trust, now) = (trust.clone(), Arc::clone(now));
            Arc::new(move |seat, evidence, report_data| trust.join_evidence(seat, evidence, report_data, now()))
        },
        tcb_warnings: Arc::clone(&trust.tcb_warnings),
        authority: authority.map(|authority| {
            OwnAuthority::new(authority, images, root_hash_of(Arc::clone(&member.log)), attest_node, Some(views), Arc::clone(now))
        }),
        shares: kept.shares.clone(),
        share_files: Arc::new(SealedShares::new(config.data_dir.join("shares"), kept.identity.sealing.clone())),
        read_leaf: Box::new(move |pos| leaves.leaf(pos)),
        read_frontier: Box::new(move |size| frontiers.frontier_at(size).ok()),
        releases_max: config.releases_max,
    };
    let actors = Actors::new(member, parts);
    #[cfg(feature = "insecure-test-export")]
    let actors = {
        let mut actors = actors;
        actors.ceremony.export = Arc::new(crate::insecure::export::append);
        actors
    };
    let ceremonies = Arbiter::new();
    ceremonies.spawn(actors.ceremonies());
    Arc::new(Services {
        member: Arc::clone(member),
        region: config.region.clone(),
        started: kept.started,
        follows_unsealed: kept.identity.key_file.follows_unsealed(),
        quorum: tokio::sync::Mutex::default(),
        trust: trust.clone(),
        genesis_attestations: tokio::sync::Mutex::default(),
        custodian_turn: tokio::sync::Mutex::default(),
        status_cache: tokio::sync::Mutex::default(),
        actors,
        claim_budget: Budget::of_claims(),
        claims_of_apps: AppBudget::of_claims(),
        reads: Reads::default(),
        offered_export: tokio::sync::Mutex::default(),
        disk_reads: DiskReads::default(),
        audit_files,
        forecast: Arc::default(),
        activity: Activity::new(Arc::clone(&member.log), Arc::clone(now)),
        rejoining: Rejoining::default(),
        ceremonies,
        collateral: config.collateral.clone(),
        noted: Arc::default(),
        dstack_listener: Arc::default(),
    })
}

fn attest_node(member: &Member, trust: &Trust) -> AttestNode {
    let (device, now, trust) = (Arc::clone(&member.evidence), Arc::clone(&member.now), trust.clone());
    Arc::new(move || {
        let evidence =
            device.evidence([0; 64]).map_err(|why| Refusal::new(RefusalCode::Internal, "evidence of this node's device", why))?;
        trust.own(&evidence, now())
    })
}
