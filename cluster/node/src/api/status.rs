//! Status document, readiness and gauges of a node.
//!
//! Never: contains a secret or the id of a guest.

use std::time::{Duration, Instant};

use dstack_actors::ports::read;
use dstack_actors::tcb_warnings::Subject;
use dstack_attest::TcbAcceptance;
use dstack_authority::chain::ChainReader;
use dstack_ledger::commands::beacon::leap;
use dstack_ledger::commands::epochs;
use dstack_ledger::commands::upgrade;
use dstack_ledger::seating::{self, Standing};
use dstack_ledger::{Formation, view};
use dstack_protocol::Wire as _;
use dstack_protocol::adopt::AdoptBasis;
use dstack_protocol::chain::Block;
use dstack_protocol::genesis::{Genesis, SeatGrant};
use dstack_protocol::governance::Object;
use dstack_protocol::roster::Spread;
use dstack_protocol::sign::SignKey;
use dstack_protocol::state::{APP_BYTES_FOR_NEW_MAX, State};
use dstack_protocol::{RefusalCode, RootTag};
use dstack_raft::Voting;
use serde_json::{Value, json};

use crate::adapters::pinned_collateral::Dates;
use crate::api::share_health;
use crate::services::Services;
use dstack_member::seat_claim::Claim;

/// How long a health check waits for a majority.
const QUORUM_PATIENCE: Duration = Duration::from_secs(2);
const QUORUM_KEPT: Duration = Duration::from_secs(1);

fn voting_text(voting: Voting) -> String {
    match voting {
        Voting::Votes => "votes".to_owned(),
        Voting::AwaitingConfirmation => "does not vote: asks the others where it must have been".to_owned(),
        Voting::CatchingUp { until_index } => format!("does not vote: catches up to entry {until_index}"),
    }
}

fn formation_name(formation: Formation) -> &'static str {
    match formation {
        Formation::AwaitingGenesis => "awaiting-genesis",
        Formation::AwaitingAdmissions => "awaiting-admissions",
        Formation::AwaitingBeacon => "awaiting-beacon",
        Formation::AwaitingRoot => "awaiting-root",
        Formation::AwaitingCustodians => "awaiting-custodians",
        Formation::Formed => "formed",
    }
}

/// Why this node does not serve releases; `None` when it does.
pub(crate) fn not_ready(services: &Services) -> Option<String> {
    if let Some(fork) = services.member.heads.watch_fork().borrow().clone() {
        return Some(format!("FORK: {fork}"));
    }
    let raft = services.member.raft.status();
    if let Err(reason) = &raft.running {
        return Some(format!("raft stopped: {reason}"));
    }
    if read(&*services.member.log, |state| services.member.claimant.claim(state) == Claim::Earlier).unwrap_or(false) {
        return Some(services.member.claimant.earlier());
    }
    if let Some(waiting) = services.member.waiting() {
        return Some(format!("this node may have started on an old disk, and waits: {}", waiting.waits_for));
    }
    match standing(services) {
        Standing::Retired => return Some("this seat is retired; the node may be switched off".to_owned()),
        Standing::Spare => return Some("this node is a spare; it follows the log and serves nothing".to_owned()),
        Standing::Unlisted => return Some("no roster that this node has applied lists its seat; see `dstack cluster join`".to_owned()),
        Standing::Joining | Standing::Member | Standing::Leaving => {}
    }
    if raft.leadership.leader.is_none() {
        return Some(match services.member.reachability.unreached() {
            Some(reason) => format!("no leader, and no other node reaches this one: {reason}"),
            None => "no leader".to_owned(),
        });
    }
    if let Some(silent) = services.member.reachability.leader_silent() {
        return Some(silent);
    }
    let formation = read(&*services.member.log, |state| view::formation(Some(state))).unwrap_or(Formation::AwaitingGenesis);
    if formation != Formation::Formed {
        return Some(formation_name(formation).to_owned());
    }
    if let Err(refusal) = services.member.serving()
        && refusal.code == RefusalCode::NodeRevoked
    {
        return Some(refusal.to_string());
    }
    if !services.member.confirmed() {
        return Some("this node started without its own state; enough other seats must confirm the one that it received".to_owned());
    }
    if services.member.definition.genesis().has_roots() && services.actors.holder.shares().in_use().is_none() {
        if standing(services) == Standing::Leaving {
            return Some("this seat is leaving, and has given up its share".to_owned());
        }
        let lost = services
            .actors
            .share_lost()
            .map(|why| format!(": {why}; a resharing gives it a new one while t holders run, and otherwise a recovery"));
        return Some(format!("no share of the active epoch{}", lost.unwrap_or_default()));
    }
    let (holders, threshold) = (services.actors.attendance().holding.len(), read(&*services.member.log, threshold).map_or(0, usize::from));
    if services.member.definition.genesis().has_roots() && holders < threshold {
        return Some(format!("{holders} nodes with a share answer, {threshold} are needed"));
    }
    let now = (services.member.now)();
    let (log_time, may_go) = read(&*services.member.log, |state| (state.log_time, leap(state, now).is_ok())).unwrap_or_default();
    dstack_release::clearance::check_clock(log_time, now).err().map(|refusal| match may_go {
        true => refusal.to_string(),
        // Log time cannot catch up with this clock by itself: one of them is wrong, or the cluster was off.
        false => format!("{refusal}; {}: {}", RefusalCode::ClockStep, RefusalCode::ClockStep.fix()),
    })
}

/// The stage of this node's seat. Before it has a state, a node that the operators list is joining.
fn standing(services: &Services) -> Standing {
    let member = &services.member;
    let before_state = || if member.known.get().grant(member.seat).is_some() { Standing::Joining } else { Standing::Unlisted };
    read(&*member.log, |state| seating::standing(state, member.seat)).unwrap_or_else(|_| before_state())
}

/// The threshold of the active epoch.
fn threshold(state: &State) -> u16 {
    epochs::active(state).map_or(state.genesis.t, |row| row.t)
}

fn roster_json(state: &State) -> Value {
    let roster = &state.seating.roster;
    let is_shown = |grant: &&SeatGrant| roster.listing(grant.seat).is_some() || state.seats.contains_key(&grant.seat);
    let seats = state.grants().iter().filter(is_shown).map(|grant| {
        let listing = roster.listing(grant.seat);
        let labels = listing.map(|listing| listing.labels.clone()).unwrap_or_default();
        json!({
            "seat": grant.seat.0,
            "address": grant.address,
            "standing": seating::standing(state, grant.seat).name(),
            "is_spare": listing.is_some_and(|listing| listing.is_spare),
            "region": labels.region,
            "vendor": labels.vendor,
            "operator": labels.operator,
        })
    });
    json!({
        "version": dstack_policy::governance::version(&state.governance, &Object::Roster),
        "size": roster.size(),
        "highest": state.seating.highest().0,
        "patience_s": roster.patience_s,
        "spread": if roster.spread == Spread::Refuse { "refuse" } else { "warn" },
        "settled": seating::is_settled(state),
        "seats": seats.collect::<Vec<_>>(),
    })
}

/// Why a majority does not answer now; `None` when it does. A follower of a dead leader learns of it here first.
async fn without_quorum(services: &Services) -> Option<String> {
    let mut kept = services.quorum.lock().await;
    // A cached success expires when the leader is lost.
    let leads = || services.member.raft.status().leadership.leader.is_some() && services.member.reachability.leader_silent().is_none();
    let is_fresh = |(at, answer): &&(Instant, Option<String>)| at.elapsed() < QUORUM_KEPT && (answer.is_some() || leads());
    if let Some((_, answer)) = kept.as_ref().filter(is_fresh) {
        return answer.clone();
    }
    let asked = services.member.raft.linearizable_read(QUORUM_PATIENCE).await;
    let silent = || services.member.reachability.leader_silent().map(|silent| format!(" ({silent})")).unwrap_or_default();
    let answer = asked.err().map(|error| format!("{}: {error}{}", RefusalCode::NoQuorum.text(), silent()));
    *kept = Some((Instant::now(), answer.clone()));
    answer
}

/// Why this node gives no keys now; `None` when it does: it serves, and a majority answers.
pub(crate) async fn gives_no_keys(services: &Services) -> Option<String> {
    // Wait for the majority first, so that a request during an election reports the new leader.
    let quorum = without_quorum(services).await;
    not_ready(services).or(quorum)
}

/// The status document.
pub(crate) async fn json(services: &Services) -> Value {
    let not_ready = gives_no_keys(services).await;
    let raft = services.member.raft.status();
    let share = services.actors.holder.shares().in_use();
    let applied =
        read(&*services.member.log, |state| state_json(state, services)).unwrap_or_else(|_| json!({ "formation": "awaiting-genesis" }));
    json!({
        "version": env!("CARGO_PKG_VERSION"),
        "features": crate::features::built(),
        "cluster_id": services.member.definition.cluster_id().to_string(),
        "seat": services.member.seat.0,
        "standing": standing(services).name(),
        "resume": services.member.waiting().map(|waiting| json!({
            "start_id": hex::encode(waiting.start_id),
            "waits_for": waiting.waits_for,
            "approvals": waiting.approvals.len(),
            "needed": read(&*services.member.log, |state| state.governance.operators.k).ok(),
        })),
        "region": services.region,
        "clock_skew_ms": services.member.clock_skew_ms(),
        "software_tee": services.trust.software,
        "ready": not_ready.is_none(),
        "not_ready": not_ready,
        "raft": {
            "term": raft.leadership.term,
            "leader": raft.leadership.leader.map(|seat| seat.0),
            "is_leader": raft.leadership.is_leader,
            "votes": raft.voting == Voting::Votes,
            "voting": voting_text(raft.voting),
            "last_index": raft.last_index,
            "committed_index": raft.committed_index,
            "applied_index": raft.applied_index,
            "snapshot_index": raft.snapshot_index,
            "purged_index": raft.purged_index,
            "voters": raft.voters.iter().map(|seat| seat.0).collect::<Vec<_>>(),
            "learners": raft.learners.iter().map(|seat| seat.0).collect::<Vec<_>>(),
        },
        "unreached": services.member.reachability.unreached(),
        "peers": services.member.reachability.json(),
        "share": share.map(|share| json!({ "index": share.index.0, "generation": share.generation.0, "epoch": share.epoch.0 })),
        "share_lost": services.actors.share_lost(),
        "share_gone": share_health::is_gone(services),
        "started_ms": services.started.0,
        "role": share_health::role(services),
        "margin": share_health::margin(services),
        "alarms": share_health::alarms(services),
        "resharing": read(&*services.member.log, share_health::resharing).ok(),
        "shares": shares_json(services),
        "old_files": Vec::from_iter(services.actors.holder.old_files().into_iter().map(old_file_json)),
        "dstack": services.dstack_listener.json((services.member.now)()),
        "signing_runs": services.actors.signing.running(),
        "seals": services.member.claimant.seals,
        "certified_size": services.member.heads.certified_size(),
        "disk": services.forecast.disk(),
        "fork": services.member.heads.watch_fork().borrow().clone(),
        "contradicted": raft.contradicted.map(|contradiction| contradiction.to_string()),
        "tcb": services.trust.tcb_warnings.listed((services.member.now)()).into_iter().map(standing_json).collect::<Vec<_>>(),
        "node_policy": hex::encode(services.trust.node_policy()),
        "collateral": collateral_json(services),
        "authority": authority_json(services),
        "refuses_apps": read(&*services.member.log, revoked_roots).ok().flatten().or_else(|| refuses_apps(services)),
        "chain": read(&*services.member.log, chain_json).unwrap_or_default(),
        "generations": read(&*services.member.log, super::generations::status).unwrap_or_else(|_| json!([])),
        "state": applied,
    })
}

fn old_file_json((generation, app_id, name): dstack_actors::holder::OpenedFile) -> Value {
    json!({ "generation": generation.0, "app_id": app_id.to_string(), "name": name })
}

/// Of each root: whether this node's share is in use, and why not where it is gone.
fn shares_json(services: &Services) -> Value {
    let of = |root: RootTag| {
        let share = services.actors.holder.shares().in_use_of(root);
        let row = json!({
            "index": share.map(|share| share.index.0),
            "epoch": share.map(|share| share.epoch.0),
            "lost": services.actors.share_lost_of(root),
            "signs": services.actors.signing.can_sign(root),
            // Holders with whom the secrets for ECDSA runs were lost: a setup with each of them makes new ones.
            "pairs_missing": services.actors.signing.pairs_missing(root).iter().map(|index| index.0).collect::<Vec<_>>(),
            // Named by this node as cheating in the oblivious transfer: it makes no more runs with them until it is started again.
            "expelled": services.actors.signing.expelled(root).iter().map(|index| index.0).collect::<Vec<_>>(),
        });
        (root.name().to_owned(), row)
    };
    Value::Object(RootTag::ALL.into_iter().map(of).collect())
}

fn standing_json((subject, standing): (Subject, TcbAcceptance)) -> Value {
    let (kind, id) = match subject {
        Subject::App(app) => ("app", app.to_string()),
        Subject::Node(seat) => ("node", seat.to_string()),
    };
    json!({ "kind": kind, "id": id, "standing": standing.name(), "grace_until_ms": standing.grace_until().map(|until| until.0) })
}

/// The moment from which nothing is released with this collateral, unix ms.
#[expect(clippy::cast_precision_loss, reason = "milliseconds since 1970 stay below 2^52")]
fn usable_until(services: &Services, dates: &Dates) -> f64 {
    dates.next_update.min(dates.renewed_issue.plus_ms(services.collateral.age_ms_max)).0 as f64
}

/// This node's authority; `null` where it has none, and refuses what would ask it.
fn authority_json(services: &Services) -> Value {
    let Some(authority) = services.actors.holder.authority() else { return Value::Null };
    let (health, views) = (authority.health(), authority.views());
    json!({
        "answers": health.failed.is_none() && health.answered.is_some(),
        "root_epoch_hash": authority.root_hashes().last().map(hex::encode),
        "root_epoch_hashes": Vec::from_iter(authority.root_hashes().iter().map(hex::encode)),
        "answered_ms": health.answered.map(|at| at.0),
        "failed_ms": health.failed.as_ref().map(|(at, _)| at.0),
        "failure": health.failed.map(|(_, why)| why),
        "providers": views.and_then(|views| views.chain()).map(ChainReader::standings),
        "waiting_calls": views.map(|views| views.waiting_calls()).unwrap_or_default(),
    })
}

/// As [`refuses_apps`], if the operators have revoked the generation that the apps are on.
fn revoked_roots(state: &State) -> Option<Value> {
    let current = state.current_generation();
    let has_pins = state.rotation.moved.as_ref().is_some_and(|moved| !moved.pinned.is_empty());
    let apps = if has_pins { "all but the pinned apps" } else { "every app" };
    let reason = format!("refuses {apps}: generation {current} is revoked; unrevoke it, or move to a new one");
    state.governance.revoked.contains(&Object::Generation(current)).then(|| json!({ "all": !has_pins, "reason": reason }))
}

/// Why this node refuses the apps that ask an authority, and whether the cluster has no others; `None` if nothing is known against them.
///
/// This is no part of [`not_ready`], because such a node must still be restarted with care, and be reached by its operators.
fn refuses_apps(services: &Services) -> Option<Value> {
    let authority = services.actors.holder.authority();
    let cause = match authority {
        Some(authority) => authority.obstacle()?.to_string(),
        None => "this node has no section [authority]".to_owned(),
    };
    let reliance = |state: &State| {
        let is_delegated = state.delegation.is_some() && !state.governance.revoked.contains(&Object::Delegation);
        let mut in_force = state.apps.iter().filter(|(app_id, _)| state.app(app_id).is_ok()).peekable();
        let has_apps = is_delegated || in_force.peek().is_some();
        (is_delegated, has_apps && in_force.all(|(app_id, row)| row.adopted.is_some() || state.asks_authority(app_id)))
    };
    let (is_delegated, all) = read(&*services.member.log, reliance).ok()?;
    let apps = if all { "every app" } else { "apps that ask the authority" };
    (authority.is_some() || is_delegated || all).then(|| json!({ "all": all, "reason": format!("refuses {apps}: {cause}") }))
}

/// The chain that the operators have set, and its newest view.
fn chain_json(state: &State) -> Value {
    let Some((settings, _)) = state.chain() else { return Value::Null };
    let block = |block: Block| json!({"number": block.number, "time": block.time, "hash": hex::encode(block.hash)});
    json!({
        "settings": hex::encode(settings.encode()),
        "chain_id": settings.chain_id,
        "kms_contract": hex::encode(settings.kms_contract),
        "head": state.chain_view.map(|view| block(view.head)),
        "settled": state.chain_view.map(|view| block(view.settled)),
    })
}

fn collateral_json(services: &Services) -> Value {
    let pinned = &services.trust.pinned;
    let Some(bundle) = pinned.current() else { return Value::Null };
    let now = (services.member.now)();
    let platforms: Vec<Value> = bundle
        .facts()
        .iter()
        .map(|(fmspc, facts)| {
            json!({
                "fmspc": hex::encode(fmspc),
                "tcb_evaluation": facts.tcb_evaluation,
                "qe_evaluation": facts.qe_evaluation,
                "issued_ms": facts.issued().0,
                "next_update_ms": facts.next_update.0,
            })
        })
        .collect();
    #[expect(clippy::cast_possible_truncation, reason = "seconds, for people")]
    let expires = pinned.dates().map(|dates| ((usable_until(services, &dates) - now.0 as f64) / 1000.0) as i64);
    json!({
        "id": hex::encode(bundle.id()),
        "mode": if services.collateral.fetch { "fetch" } else { "pinned" },
        "expires_s": expires,
        "age_s_max": services.collateral.age_ms_max / 1000,
        "platforms": platforms,
        "x509_certificates": bundle.x509().certificates.len(),
        "x509_crls": bundle.x509().crls.len(),
        "staged": pinned.staged().map(|staged| hex::encode(staged.id())),
    })
}

fn state_json(state: &State, services: &Services) -> Value {
    let public_key = |root| state.roots.get(&(state.current_generation(), root)).map(|row| hex::encode(&row.public_key.0));
    let now = (services.member.now)();
    json!({
        "formation": formation_name(view::formation(Some(state))),
        "lineage": state.lineage.as_ref().map_or(0, |lineage| lineage.number),
        "format": state.format.0,
        "builds": upgrade::builds(state).iter().map(|(seat, newest)| json!({ "seat": seat.0, "format": newest.0 })).collect::<Vec<_>>(),
        "size": state.size,
        "log_time_ms": state.log_time.0,
        "log_time_age_ms": i64::try_from(now.0).unwrap_or(i64::MAX).saturating_sub(i64::try_from(state.log_time.0).unwrap_or(i64::MAX)),
        "n": view::voter_count(state),
        "t": threshold(state),
        "roster": roster_json(state),
        "f": state.genesis.f,
        "members_version": state.members_version,
        "certificate_quorum": Genesis::cosignature_quorum(state.seats.len(), state.genesis.f),
        "seats": state.seats.iter().map(|(seat, row)| json!({ "seat": seat.0, "index": row.index.0, "incarnation": row.incarnation, "in_force": view::node_in_force(state, row.index) })).collect::<Vec<_>>(),
        "epoch": state.epoch.0,
        "pk_prf": public_key(RootTag::Prf),
        "ca_pub": public_key(RootTag::Ca),
        "id_pub": public_key(RootTag::Id),
        "pk_enc": public_key(RootTag::Enc),
        "root_certificate": state.latest_signed(&SignKey::RootCa(state.ca_generation())).is_some(),
        "signatures": state.signatures.values().filter(|row| row.signed.is_some()).count(),
        "signatures_asked": state.signatures.values().map(|row| row.open.len()).sum::<usize>(),
        "ceremony_attempts": state.attempts,
        "ceremony_open": state.attempt.as_ref().map(|attempt| attempt.open.attempt),
        "backup": super::custodians::status(state),
        "apps": state.apps.len(),
        "env_keys": state.env_keys.iter().filter(|((generation, _), row)| *generation == state.newest_generation() && row.published.is_some()).count(),
        "delegation": state.delegation.map(|hash| json!({
            "policy_hash": hex::encode(hash),
            "revoked": state.governance.revoked.contains(&Object::Delegation),
            "adopted": state.adopted(AdoptBasis::Booted),
            "asked": state.adopted(AdoptBasis::Asked),
        })),
        "open_intents": state.intents.len(),
        "collateral_id": hex::encode(state.collateral_id),
        "revoked": state.governance.revoked.len(),
        "pending_actions": state.governance.pending.len(),
        "timelock_s": state.governance.timelock_s,
        "operators": {
            "keys": state.governance.operators.keys.iter().map(hex::encode).collect::<Vec<_>>(),
            "k": state.governance.operators.k,
            "r": state.governance.operators.r,
            "timelock_s": state.governance.timelock_s,
        },
    })
}

/// Refreshes the gauges; called before each scrape.
#[expect(clippy::cast_precision_loss, reason = "gauges are read by people; counts stay far below 2^52")]
pub(crate) fn gauges(services: &Services) {
    share_health::gauges(services);
    services.forecast.gauges();
    let share = services.actors.holder.shares().in_use();
    metrics::gauge!("kms_node_share_epoch").set(share.map_or(0.0, |share| share.epoch.0 as f64));
    metrics::gauge!("kms_node_certified_leaves").set(services.member.heads.certified_size() as f64);
    metrics::gauge!("kms_node_ready").set(if not_ready(services).is_none() { 1.0 } else { 0.0 });
    metrics::gauge!("kms_node_spare").set(u8::from(standing(services) == Standing::Spare));
    let now = (services.member.now)();
    services.dstack_listener.gauges(now);
    for standing in ["warn", "grace"] {
        let counts = services.trust.tcb_warnings.count(standing, now);
        metrics::gauge!("kms_node_tcb_apps", "standing" => standing).set(f64::from(counts.apps));
        metrics::gauge!("kms_node_tcb_nodes", "standing" => standing).set(f64::from(counts.nodes));
    }
    if let Some(dates) = services.trust.pinned.dates() {
        metrics::gauge!("kms_node_collateral_age_seconds").set(now.since(dates.oldest_issue) as f64 / 1000.0);
        metrics::gauge!("kms_node_collateral_expires_seconds").set((usable_until(services, &dates) - now.0 as f64) / 1000.0);
    }
    if let Some(skew_ms) = services.member.clock_skew_ms() {
        metrics::gauge!("kms_node_clock_skew_seconds").set(skew_ms as f64 / 1000.0);
    }
    let _before_genesis = read(&*services.member.log, |state| {
        super::custodians::gauges(state);
        metrics::gauge!("kms_node_log_leaves").set(state.size as f64);
        metrics::gauge!("kms_node_app_room_used_ratio").set(state.app_bytes as f64 / APP_BYTES_FOR_NEW_MAX as f64);
    });
}
