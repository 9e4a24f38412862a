//! Release intents.
//!
//! An intent is the committed record that a release is about to happen.
//!
//! Owns: resolving an intent against the state at its position, the batch signature, deduplication, rates and quotas, first sightings of
//! evidence in legacy mode.
//! Never: verifies evidence.
//! Source: threshold.md §2.2 "Intent", §2.4, §2.5; ADR 0032, 0037.

use std::collections::BTreeSet;

use dstack_audit::inclusion_proof;
use dstack_policy::rate;
use dstack_protocol::codec::sha256;
use dstack_protocol::command::Outcome;
use dstack_protocol::governance::Object;
use dstack_protocol::intent_batch::BatchSignature;
use dstack_protocol::limits::{BEACON_FRESH_MS_MAX, SIGHTING_KEEP_MS, SIGHTING_MS_MAX, SIGHTINGS_MAX, SIGHTINGS_OF_APP_MAX};
use dstack_protocol::log::{Record, RecordKind};
use dstack_protocol::policy::{AppPolicy, Rate};
use dstack_protocol::receipt::Receipt;
use dstack_protocol::release::{Intent, KeyClass, Mode};
use dstack_protocol::state::{BucketRow, IntentRow, State, Table};
use dstack_protocol::{AppId, ClusterId, NodeIndex, RefusalCode, RootTag, UnixMillis, Wire, env};

use crate::effect::Effect;
use crate::leaves::{Draft, append, frontier};
use crate::machine::Leaf;
use crate::view;

/// The verdict on one intent of a batch.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Kind {
    /// The intent is already in the table or earlier in this batch. It makes no leaf.
    Duplicate,
    /// The intent exceeds a rate; the value is the wait in ms. It makes no leaf, or else a flood would fill every node's disk.
    Limited(u32),
    /// The intent makes a leaf, whether accepted or refused. A refusal has a retry hint in ms.
    New(Result<(), (RefusalCode, u32)>),
}

/// An intent with its verdict.
pub(crate) struct Resolved {
    pub(crate) id: [u8; 32],
    pub(crate) kind: Kind,
    pub(crate) body: Vec<u8>,
}

/// Whether the batch is signed by the node that it names, and that node is in force.
pub(crate) fn is_signed(state: &State, cluster_id: &ClusterId, batch_signature: &BatchSignature) -> bool {
    view::check_author(state, batch_signature.coordinator, &batch_signature.signed_bytes(cluster_id), &batch_signature.sig).is_ok()
}

/// Resolves the intents in order and takes their rate tokens. `by` is the verified batch signature.
pub(crate) fn resolve_batch(state: &mut State, batch: &[Intent], ids: Vec<[u8; 32]>, by: Option<&BatchSignature>) -> Vec<Resolved> {
    let mut named = by.into_iter().flat_map(|batch_signature| &batch_signature.named);
    let mut seen = BTreeSet::new();
    let mut out = Vec::with_capacity(batch.len());
    for (intent, id) in batch.iter().zip(ids) {
        let statement =
            if intent.mode == Mode::Client { [0; 32] } else { named.next().map(|named| named.statement_id).unwrap_or_default() };
        let kind = if state.intents.contains_key(&id) || seen.contains(&id) {
            Kind::Duplicate
        } else {
            let verdict = resolve(state, intent, by.map(|batch_signature| batch_signature.coordinator), statement);
            if verdict.is_ok() {
                seen.insert(id);
            }
            match verdict {
                Err((RefusalCode::RateLimited, wait_ms)) => Kind::Limited(wait_ms),
                verdict => Kind::New(verdict),
            }
        };
        out.push(Resolved { id, kind, body: intent.encode() });
    }
    out
}

/// `by` is the node that signed the batch. `statement_id` identifies the evidence in legacy mode.
fn resolve(state: &mut State, intent: &Intent, by: Option<NodeIndex>, statement_id: [u8; 32]) -> Result<(), (RefusalCode, u32)> {
    let refuse = |code| Err((code, 0));
    if state.is_destroyed(intent.generation) {
        return refuse(RefusalCode::GenerationRetired);
    }
    if !state.roots.contains_key(&(intent.generation, RootTag::Prf)) {
        return refuse(RefusalCode::UnknownGeneration);
    }
    if state.governance.revoked.contains(&Object::Generation(intent.generation)) {
        return refuse(RefusalCode::GenerationRevoked);
    }
    match state.app(&intent.app_id) {
        Err(code) => return refuse(code),
        // An app that was adopted only for its env key gets no other key.
        Ok(row) if intent.mode != Mode::Env && !row.may_release() => return refuse(RefusalCode::AppUnknown),
        Ok(_) => {}
    }
    let Some(beacon) = state.beacons.get(&intent.beacon_pos) else {
        return refuse(RefusalCode::UnknownBeacon);
    };
    if state.log_time.since(beacon.log_time) > BEACON_FRESH_MS_MAX {
        return refuse(RefusalCode::BeaconStale);
    }
    // The signer spends its own rate. In legacy and env-key mode the intent names the node that sees the keys, so that node must sign.
    match (intent.mode, by) {
        (Mode::Client, Some(by)) => take(state, intent, by),
        (Mode::Legacy, Some(by)) if by == intent.coordinator => legacy(state, intent, statement_id),
        (Mode::Env, Some(by)) if by == intent.coordinator => of_attempt(state, intent).map_err(|code| (code, 0)),
        _ => refuse(RefusalCode::NotTheCoordinator),
    }
}

/// Env-key mode (threshold.md §2.5) allows only class env, and only for the node that the app's open attempt names.
fn of_attempt(state: &State, intent: &Intent) -> Result<(), RefusalCode> {
    let classes: Vec<KeyClass> = intent.key_requests.iter().map(|(class, _)| *class).collect();
    if classes != [KeyClass::Env] {
        return Err(RefusalCode::ClassNotAllowed);
    }
    let name = (intent.generation, intent.app_id);
    let later = state.rotation.env_keys.range((name, 0)..=(name, u32::MAX)).map(|(_, row)| row);
    let mut open = state.env_keys.get(&name).into_iter().chain(later).filter(|row| row.is_open(state.log_time));
    let named = open.any(|row| row.combiner == intent.coordinator && env::evidence_hash(row.attempt_pos) == intent.evidence_hash);
    if named { Ok(()) } else { Err(RefusalCode::EnvNotNamed) }
}

/// Takes one token from the node's part of the app's rate, and one from the node's rate over all apps.
fn take(state: &mut State, intent: &Intent, by: NodeIndex) -> Result<(), (RefusalCode, u32)> {
    let of_node = left_of_node(state, intent.mode, by)?;
    let of_app = left_of_app(state, intent, by)?;
    let row = |tokens_milli| BucketRow { tokens_milli, refilled: state.log_time };
    let (of_node, of_app) = (row(of_node), row(of_app));
    state.node_rates.insert((by, intent.mode), of_node);
    state.release_rates.insert((intent.app_id, by), of_app);
    Ok(())
}

/// The tokens left in the app's bucket at node `by` after one more release, in thousandths.
fn left_of_app(state: &State, intent: &Intent, by: NodeIndex) -> Result<u64, (RefusalCode, u32)> {
    let rate = rate_of(state, &intent.app_id).ok_or((RefusalCode::Internal, 0))?;
    let full = BucketRow { tokens_milli: rate::full(rate), refilled: state.log_time };
    let spent = state.release_rates.get(&(intent.app_id, by)).unwrap_or(&full);
    rate::take_one(spent.tokens_milli, spent.refilled, state.log_time, rate).map_err(limited)
}

fn rate_of(state: &State, app_id: &AppId) -> Option<Rate> {
    let policy = state.policies.get(&state.apps.get(app_id)?.policy_hash)?;
    AppPolicy::decode(&policy.0).ok().map(|policy| policy.rate)
}

/// A node's rate over all apps in a mode. Each computation of an env key costs an attempt, which has its own limit.
const fn rate_of_node(mode: Mode) -> Rate {
    match mode {
        Mode::Legacy => Rate::LEGACY_NODE,
        Mode::Client | Mode::Env => Rate::CLIENT_NODE,
    }
}

/// The tokens left in the node's bucket after one more release, in thousandths.
fn left_of_node(state: &State, mode: Mode, by: NodeIndex) -> Result<u64, (RefusalCode, u32)> {
    let rate = rate_of_node(mode);
    let full = BucketRow { tokens_milli: rate::full(rate), refilled: state.log_time };
    let spent = state.node_rates.get(&(by, mode)).unwrap_or(&full);
    rate::take_one(spent.tokens_milli, spent.refilled, state.log_time, rate).map_err(limited)
}

/// The wait in ms, if the log would rate-limit this intent of node `by`. A node checks this before it proposes, so that a flood costs no
/// entries. An intent that is already recorded does not count again.
#[must_use]
pub fn above_rate(state: &State, intent: &Intent, by: NodeIndex) -> Option<u32> {
    let left = match intent.mode {
        _ if state.intents.contains_key(&intent.id()) => return None,
        Mode::Env => return None,
        mode => left_of_node(state, mode, by).and_then(|_| left_of_app(state, intent, by)),
    };
    left.err().filter(|(code, _)| *code == RefusalCode::RateLimited).map(|(_, wait_ms)| wait_ms)
}

fn limited(wait_ms: u64) -> (RefusalCode, u32) {
    (RefusalCode::RateLimited, u32::try_from(wait_ms).unwrap_or(u32::MAX))
}

/// Legacy mode (threshold.md §2.4) needs evidence that the log first saw at most 24 h ago, and quota of both node and app. A refused intent
/// changes nothing. A sighting is stored under the statement id, which is the same for every encoding of the evidence; holders check that
/// it matches the evidence (ADR 0033).
fn legacy(state: &mut State, intent: &Intent, statement_id: [u8; 32]) -> Result<(), (RefusalCode, u32)> {
    let log_time = state.log_time;
    let of_app = state.sightings.get(&intent.app_id);
    // An expired row that is not swept yet counts as absent.
    let known = of_app.and_then(|seen| seen.get(&statement_id)).copied().filter(|first| !is_over(*first, log_time));
    if known.is_some_and(|first| log_time.since(first) > SIGHTING_MS_MAX) {
        return Err((RefusalCode::EvidenceSeen, 0));
    }
    take(state, intent, intent.coordinator)?;
    if known.is_none() {
        make_room(&mut state.sightings, &intent.app_id, SIGHTINGS_OF_APP_MAX, SIGHTINGS_MAX);
        state.sightings.get_or_default(intent.app_id).insert(statement_id, log_time);
    }
    Ok(())
}

type Sightings = Table<AppId, Table<[u8; 32], UnixMillis>>;

/// Makes room for one more first sighting of `app`. If the app is at its limit, its oldest rows are evicted; if the table is, those of the
/// app with the most. An app that floods the table thus evicts only its own entries. A sixteenth is evicted at once, so that a full table
/// is not scanned for each row.
///
/// A malicious node can evict any app's rows with invented ids (docs/security.md). Refusing new rows would let it lock the app out instead.
fn make_room(sightings: &mut Sightings, app: &AppId, of_app_max: usize, all_max: usize) {
    let victim = if sightings.get(app).is_some_and(|seen| seen.len() >= of_app_max) {
        *app
    } else if sightings.values().map(Table::len).sum::<usize>() >= all_max {
        let Some((largest, _)) = sightings.iter().max_by_key(|(_, seen)| seen.len()) else { return };
        *largest
    } else {
        return;
    };
    let Some(seen) = sightings.get_mut(&victim) else { return };
    let mut rows: Vec<(UnixMillis, [u8; 32])> = seen.iter().map(|(hash, first)| (*first, *hash)).collect();
    rows.sort_unstable();
    let kept_from = rows.get((seen.len() / 16).max(1)).copied();
    seen.retain(|hash, first| kept_from.is_some_and(|oldest| (*first, *hash) >= oldest));
    if seen.is_empty() {
        sightings.remove(&victim);
    }
}

fn is_over(first: UnixMillis, log_time: UnixMillis) -> bool {
    log_time.since(first) > SIGHTING_KEEP_MS
}

/// Removes expired sightings in one 256th of the hash space, because a beacon must not scan a million rows. A hash of log time selects the
/// part, so all nodes agree, and every part is very likely visited within a day.
fn sweep(sightings: &mut Sightings, log_time: UnixMillis) {
    let [part, ..] = sha256(&[b"DKMS-V1-SWEEP", &log_time.0.to_be_bytes()]);
    let (mut from, mut to) = ([0; 32], [0xff; 32]);
    (from[0], to[0]) = (part, part);
    let is_swept = |hash: &[u8; 32], first: &UnixMillis| (from..=to).contains(hash) && is_over(*first, log_time);
    let has_any = |_: &AppId, seen: &Table<_, _>| seen.range(from..=to).any(|(hash, first)| is_swept(hash, first));
    sightings.update_where(has_any, |seen| seen.retain(|hash, first| !is_swept(hash, first)));
    sightings.retain(|_, seen| !seen.is_empty());
}

/// Removes expired sightings and full buckets.
pub(crate) fn prune(state: &mut State) {
    let log_time = state.log_time;
    sweep(&mut state.sightings, log_time);
    let is_full = |row: &BucketRow, of: Rate| rate::refilled(row.tokens_milli, row.refilled, log_time, of) == rate::full(of);
    state.node_rates.retain(|(_, mode), row| !is_full(row, rate_of_node(*mode)));
    let mut of_apps = std::mem::take(&mut state.release_rates);
    of_apps.retain(|(app_id, _), row| rate_of(state, app_id).is_some_and(|rate| !is_full(row, rate)));
    state.release_rates = of_apps;
}

/// Puts an accepted intent into the table; `state` is at the end of its entry.
fn insert(state: &mut State, id: [u8; 32], intent: &Intent, pos: u64, log_root: [u8; 32]) {
    let Some(app) = state.apps.get(&intent.app_id) else { return };
    let row = IntentRow {
        pos,
        size: state.size,
        log_root,
        log_time: state.log_time,
        policy_hash: app.policy_hash,
        collateral_id: state.collateral_id,
        members_version: state.members_version,
        generation: intent.generation,
        app_id: intent.app_id,
        mode: intent.mode,
        coordinator: intent.coordinator,
        classes: intent.key_requests.iter().map(|(class, _)| *class).collect(),
    };
    state.intents.insert(id, row);
}

/// Records a batch. `by` is its verified signature, which gets the first leaf if an intent of legacy or env-key mode is accepted.
pub(crate) fn record(
    state: &mut State,
    by: Option<BatchSignature>,
    batch: Vec<Intent>,
    ids: Vec<[u8; 32]>,
    effects: &mut Vec<Effect>,
) -> (Vec<Leaf>, Vec<Outcome>) {
    let resolved = resolve_batch(state, &batch, ids, by.as_ref());
    let is_combined =
        resolved.iter().zip(&batch).any(|(verdict, intent)| intent.mode != Mode::Client && matches!(verdict.kind, Kind::New(Ok(()))));
    let batch_signature = by.filter(|_| is_combined).map(|batch_signature| Draft {
        kind: RecordKind::Coordinator,
        outcome: Ok(()),
        body: batch_signature.encode(),
    });
    let signature_leaves = usize::from(batch_signature.is_some());
    let of_intents = resolved.iter().filter_map(|verdict| match verdict.kind {
        Kind::Duplicate | Kind::Limited(_) => None,
        Kind::New(outcome) => {
            Some(Draft { kind: RecordKind::Intent, outcome: outcome.map_err(|(code, _)| code), body: verdict.body.clone() })
        }
    });
    let drafts = batch_signature.into_iter().chain(of_intents).collect();
    let (leaves, fresh, nodes) = append(state, drafts);
    let mut receipts = Vec::new();
    let mut fresh = fresh.into_iter().skip(signature_leaves);
    let (size, log_root) = (state.size, frontier(state).root());
    let mut outcomes = Vec::with_capacity(resolved.len());
    for (verdict, intent) in resolved.into_iter().zip(batch) {
        let outcome = match verdict.kind {
            Kind::Duplicate => {
                let pos = state.intents.get(&verdict.id).map_or(0, |row| row.pos);
                Outcome { pos, code: 0, retry_after_ms: 0 }
            }
            Kind::Limited(retry_after_ms) => {
                let code = RefusalCode::RateLimited;
                effects.push(Effect::Rejected { kind: RecordKind::Intent, code });
                Outcome { pos: 0, code: code.number(), retry_after_ms }
            }
            Kind::New(result) => {
                let Some(mut outcome) = fresh.next() else { continue };
                if let Err((code, retry_after_ms)) = result {
                    outcome.retry_after_ms = retry_after_ms;
                    effects.push(Effect::Rejected { kind: RecordKind::Intent, code });
                } else {
                    insert(state, verdict.id, &intent, outcome.pos, log_root);
                    let record = leaves.iter().find(|leaf| leaf.pos == outcome.pos).map(|leaf| Record::decode(&leaf.record));
                    if let Some(Ok(record)) = record
                        && let Ok(path) = inclusion_proof(&nodes, record.pos, size)
                    {
                        receipts.push(Receipt { generation: intent.generation, intent, record, size, log_root, path });
                    }
                }
                outcome
            }
        };
        outcomes.push(outcome);
    }
    if !receipts.is_empty() {
        effects.push(Effect::IntentsRecorded(receipts));
    }
    (leaves, outcomes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_makes_evidence_without_end_forgets_its_own_and_locks_out_nobody() {
        let app = |number: u8| AppId([number; 20]);
        let rows = |count: u8| (0..count).map(|at| ([255 - at; 32], UnixMillis(u64::from(at)))).collect::<Table<_, _>>();
        let mut all = Sightings::from_iter([(app(1), rows(32)), (app(2), rows(5)), (app(3), rows(1))]);
        let before = all.clone();
        make_room(&mut all, &app(2), 33, 39);
        assert_eq!(all, before, "there is room");
        // An app at its limit loses the oldest sixteenth of its own rows.
        make_room(&mut all, &app(1), 32, 1000);
        let mut left = rows(32);
        left.retain(|_, first| first.0 >= 2);
        assert_eq!((&all[&app(1)], &all[&app(2)], &all[&app(3)]), (&left, &before[&app(2)], &before[&app(3)]));
        // In a full table the app with the most rows loses some, whichever app needs room.
        for newcomer in [app(3), app(9)] {
            let largest = all[&app(1)].len();
            make_room(&mut all, &newcomer, 1000, 36);
            assert!(all[&app(1)].len() < largest || all.values().map(Table::len).sum::<usize>() < 36);
        }
        assert_eq!((&all[&app(2)], &all[&app(3)]), (&before[&app(2)], &before[&app(3)]));
        let mut one = Sightings::from_iter([(app(4), rows(1))]);
        make_room(&mut one, &app(4), 1, 1);
        assert!(one.is_empty());
    }

    #[test]
    fn a_sweep_looks_at_a_part_and_all_parts_are_met_within_a_day() {
        let start = UnixMillis(1_790_000_000_000);
        let old = |app: u8| (0..=255u8).map(move |first| ([first, app].repeat(16).try_into().unwrap(), start)).collect();
        let mut sightings: Sightings = (1..=3).map(|app| (AppId([app; 20]), old(app))).collect();
        let after = start.plus_ms(SIGHTING_KEEP_MS);
        sweep(&mut sightings, after);
        assert_eq!(sightings.values().map(Table::len).sum::<usize>(), 3 * 256, "400 days and no moment less");
        // A recent sighting survives the sweep.
        sightings.get_mut(&AppId([2; 20])).unwrap().insert([7; 32], after);
        let mut swept = 0;
        for beacon in 1..=2880u64 {
            let before = sightings.values().map(Table::len).sum::<usize>();
            sweep(&mut sightings, after.plus_ms(beacon * 30_000));
            let now = sightings.values().map(Table::len).sum::<usize>();
            assert!(before - now <= 3, "one part of each app at a time");
            swept += before - now;
        }
        assert_eq!(swept, 3 * 256);
        assert_eq!(sightings, Table::from_iter([(AppId([2; 20]), Table::from_iter([([7; 32], after)]))]));
    }
}
