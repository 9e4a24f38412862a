//! Checks that a share holder makes before it evaluates its share.
//!
//! Owns: [`Clearance`], the proof that this node authorized a request against its committed row.
//! Never: relies on a check that the coordinator made.
//! Source: threshold.md §2.2 "Holder"; §2.4 for legacy mode; §2.5 for env-key mode.

use std::sync::Arc;

use dstack_attest::VerifiedIdentity;
use dstack_policy::{Facts, Grant, Permit, Rules, decide, decide_env, not_revoked, still_allowed};
use dstack_protocol::file::{Label, WrappedKey};
use dstack_protocol::limits::{BEACON_FRESH_MS_MAX, CHECKPOINT_EVERY_LEAVES, CLOCK_SKEW_MS_MAX, INTENT_ROW_MS_MAX};
use dstack_protocol::policy::AppPolicy;
use dstack_protocol::release::{Ask, Go, Mode, ReleaseRequest};
use dstack_protocol::state::{IntentRow, State};
use dstack_protocol::{ClusterId, NodeIndex, Refusal, RefusalCode, RootTag, UnixMillis, Wire};
use dstack_threshold::decryption::VerifiedKey;

use crate::env_attempt;
use crate::legacy::{check_binding, check_sighting, first_sighting};
use crate::possession::Possessed;
use crate::requester::AuthenticatedAsk;
use crate::session::check_session;

/// The local inputs of a holder's decision.
#[derive(Clone, Copy)]
pub struct HolderView<'a> {
    pub cluster_id: &'a ClusterId,
    /// Latest applied state.
    pub state: &'a State,
    /// This node's wall clock.
    pub now: UnixMillis,
    /// Whether this node has a cosigned tree head for the beacon at the given position.
    pub beacon_certified: &'a dyn Fn(u64) -> bool,
    /// The permit that this node's own authority gave the guest, if it was queried.
    pub permit: Option<&'a Permit>,
}

/// Proof that this node authorized a request against its committed intent. It has no serialization, so no peer can supply one.
#[derive(Debug)]
pub struct Clearance {
    grant: Grant,
    row: IntentRow,
    req_hash: [u8; 32],
    epk: [u8; 32],
}

impl Clearance {
    /// The keys that may be evaluated.
    #[must_use]
    pub fn grant(&self) -> &Grant {
        &self.grant
    }
    /// The intent's row. Its generation, app, mode and coordinator are those of the authenticated request.
    #[must_use]
    pub fn row(&self) -> &IntentRow {
        &self.row
    }
    #[must_use]
    pub fn req_hash(&self) -> &[u8; 32] {
        &self.req_hash
    }
    /// The one-time key that the partial is sealed to.
    #[must_use]
    pub fn epk(&self) -> &[u8; 32] {
        &self.epk
    }
}

/// Checks that this node's clock is close enough to log time to serve requests.
///
/// # Errors
/// [`RefusalCode::ClockSkew`].
pub fn check_clock(log_time: UnixMillis, now: UnixMillis) -> Result<(), Refusal> {
    let skew_ms = log_time.0.abs_diff(now.0);
    if skew_ms > CLOCK_SKEW_MS_MAX {
        return Err(Refusal::new(RefusalCode::ClockSkew, format!("at most {CLOCK_SKEW_MS_MAX} ms"), format!("{skew_ms} ms")));
    }
    Ok(())
}

/// Makes every check that needs no committed row, and returns the authenticated request that [`clear`] requires.
///
/// A coordinator calls this before it spends a log entry, and a holder while the intent is being committed.
///
/// - `from`: index of the requesting node, or 0 for a client.
/// - `identity`: the result of verifying the evidence; `None` only in env-key mode.
/// - `possessed`: proof of the guest's signature, in legacy mode.
///
/// # Errors
/// The first rule broken.
pub fn precheck(
    ask: Arc<Ask>,
    from: NodeIndex,
    identity: Option<&VerifiedIdentity>,
    possessed: Option<&Possessed>,
    view: HolderView<'_>,
) -> Result<AuthenticatedAsk, Refusal> {
    let request = &ask.request;
    let state = view.state;
    check_cluster(request, view)?;
    check_clock(state.log_time, view.now)?;
    check_beacons(&ask, view)?;
    check_bound(&ask, identity, view)?;
    let authenticated = AuthenticatedAsk::check(Arc::clone(&ask), from, possessed)?;
    let request_beacon = state.beacons.get(&request.beacon_pos).map_or(UnixMillis(0), |row| row.log_time);
    let age_ms = state.log_time.since(request_beacon);
    if age_ms > BEACON_FRESH_MS_MAX {
        return Err(Refusal::new(RefusalCode::BeaconStale, format!("at most {BEACON_FRESH_MS_MAX} ms"), format!("{age_ms} ms")));
    }
    let (policy, policy_hash) = policy_in_force(state, request)?;
    if let (Mode::Legacy, Some(identity)) = (request.mode, identity)
        && let Some(seen) = first_sighting(state, request, identity)
    {
        check_sighting(seen, state.log_time)?;
    }
    check_generation(request, identity, state)?;
    // The share holder verifies this again. Here it keeps an altered file out of the log.
    request.wrapped_key().as_ref().map(verify_file_key).transpose()?;
    let rules = Rules::of(state, &policy, policy_hash, identity, view.permit);
    decide_by_mode(&authenticated, identity, rules, view)?;
    Ok(authenticated)
}

/// Authorizes an authenticated request against the committed row that `go` names.
///
/// # Errors
/// The first rule of threshold.md §2.2, §2.4 or §2.5 that is broken.
pub fn clear(
    authenticated: &AuthenticatedAsk,
    go: &Go,
    identity: Option<&VerifiedIdentity>,
    view: HolderView<'_>,
) -> Result<Clearance, Refusal> {
    let ask = authenticated.ask();
    let request = &ask.request;
    let state = view.state;
    check_cluster(request, view)?;
    // The intent id hashes every field, including the combining node, so this compares the whole intent.
    let own = authenticated.intent_id();
    if own != go.intent_id {
        return Err(Refusal::new(RefusalCode::IntentMismatch, hex(&own), hex(&go.intent_id)));
    }
    let Some(row) = state.intents.get(&own) else {
        return Err(Refusal::new(RefusalCode::IntentUnknown, "a committed intent", hex(&own)));
    };
    // Only the cosigners vouch for the row. With another mode or node in it, a partial would leave unsealed, or for somebody else.
    let is_of_request = (row.generation, row.app_id, row.mode, row.coordinator)
        == (request.generation, request.app_id, request.mode, authenticated.coordinator());
    if !is_of_request {
        return Err(Refusal::new(RefusalCode::IntentMismatch, "a row that says what its intent says", "another"));
    }
    if row.pos != go.pos {
        return Err(Refusal::new(RefusalCode::IntentPosition, row.pos.to_string(), go.pos.to_string()));
    }
    // The evidence must have been verified with the row's collateral.
    if let Some(identity) = identity.filter(|identity| *identity.collateral_id() != row.collateral_id) {
        let (expected, got) = (hex(&row.collateral_id), hex(identity.collateral_id()));
        return Err(Refusal::new(RefusalCode::CollateralChanged, expected, got).retry_after(50));
    }
    check_clock(state.log_time, view.now)?;
    check_age(&row, state.log_time, view.now)?;
    check_beacons(ask, view)?;
    check_bound(ask, identity, view)?;
    // The policy that the row names decides, so no old state has to be read.
    let Some(policy) = state.policies.get(&row.policy_hash).and_then(|blob| AppPolicy::decode(&blob.0).ok()) else {
        return Err(Refusal::new(RefusalCode::Internal, "the policy that the row names", hex(&row.policy_hash)));
    };
    if let (Mode::Legacy, Some(identity)) = (request.mode, identity) {
        // A missing sighting means that the combining node recorded other evidence in the log.
        let unseen = || Refusal::new(RefusalCode::EvidenceSeen, "a first sighting, noted with the intent", "none");
        check_sighting(first_sighting(state, request, identity).ok_or_else(unseen)?, row.log_time)?;
    }
    let rules = Rules { log_time: row.log_time, ..Rules::of(state, &policy, row.policy_hash, identity, view.permit) };
    let grant = decide_by_mode(authenticated, identity, rules, view)?;
    check_revocations(request, identity, state)?;
    Ok(Clearance { grant, row, req_hash: request.req_hash(), epk: request.epk })
}

/// Checks a recorded request again at the latest applied position: a revocation since its intent, also of the delegation, stops it.
///
/// # Errors
/// The revocation that applies.
pub fn check_revocations(request: &ReleaseRequest, identity: Option<&VerifiedIdentity>, state: &State) -> Result<(), Refusal> {
    state.app(&request.app_id).map_err(|code| Refusal::new(code, "an app that may be served", request.app_id.to_string()))?;
    check_generation(request, identity, state)?;
    match identity {
        Some(identity) => still_allowed(&Facts::from(identity), request, &state.governance.revoked),
        None => not_revoked(request, &state.governance.revoked),
    }
}

/// Decides on a guest's request by the latest state, without the checks of its message and without a release.
///
/// # Errors
/// The first rule broken.
pub fn check_policy(state: &State, identity: &VerifiedIdentity, request: &ReleaseRequest, permit: Option<&Permit>) -> Result<(), Refusal> {
    let (policy, policy_hash) = policy_in_force(state, request)?;
    check_generation(request, Some(identity), state)?;
    decide(identity, request, Rules::of(state, &policy, policy_hash, Some(identity), permit)).map(drop)
}

/// Verifies the proof that binds the key of a sealed file to its label.
///
/// # Errors
/// [`RefusalCode::FileInvalid`].
pub fn verify_file_key(wrapped: &WrappedKey) -> Result<VerifiedKey, Refusal> {
    let expected = || format!("for `{}`: a valid proof", wrapped.label.name);
    VerifiedKey::verify(wrapped).map_err(|error| Refusal::new(RefusalCode::FileInvalid, expected(), error.to_string()))
}

/// A file belongs to the generation that its owner sealed it for, whichever generation its app has moved to.
fn check_file_root(label: &Label, state: &State) -> Result<(), Refusal> {
    let expected = || format!("for `{}`: root `enc` {} of generation {}", label.name, hex(&label.pk_enc), label.generation);
    if state.is_destroyed(label.generation) {
        return Err(Refusal::new(RefusalCode::GenerationRetired, expected(), "that generation is destroyed"));
    }
    match state.root_key(label.generation, RootTag::Enc) {
        Some(key) if key == label.pk_enc => Ok(()),
        other => Err(Refusal::new(RefusalCode::FileOtherRoot, expected(), other.map_or_else(|| "none".to_owned(), hex))),
    }
}

/// Env keys of a new generation are computed before the apps move, so only guests are held to their app's generation.
fn check_generation(request: &ReleaseRequest, identity: Option<&VerifiedIdentity>, state: &State) -> Result<(), Refusal> {
    if let Some(wrapped) = request.wrapped_key() {
        return check_file_root(&wrapped.label, state);
    }
    if identity.is_none() && !state.is_destroyed(request.generation) {
        return Ok(());
    }
    state.check_generation(&request.app_id, request.generation, request.app_epoch(), identity.is_some_and(VerifiedIdentity::has_booted))
}

fn check_cluster(request: &ReleaseRequest, view: HolderView<'_>) -> Result<(), Refusal> {
    if request.cluster_id == *view.cluster_id {
        return Ok(());
    }
    Err(Refusal::new(RefusalCode::WrongCluster, view.cluster_id.to_string(), request.cluster_id.to_string()))
}

/// Checks that the evidence commits to the requesting key: the session key in client mode, the guest's TLS key in legacy mode.
fn check_bound(ask: &Ask, identity: Option<&VerifiedIdentity>, view: HolderView<'_>) -> Result<(), Refusal> {
    match (ask.request.mode, identity) {
        (Mode::Client, Some(identity)) => {
            let session_beacon = view.state.beacons.get(&ask.session_pos).map(|row| row.value).unwrap_or_default();
            check_session(view.cluster_id, ask, identity.report_data(), &session_beacon)
        }
        (Mode::Legacy, Some(identity)) => check_binding(ask, identity.report_data()),
        (Mode::Env, None) => Ok(()),
        (Mode::Client | Mode::Legacy, None) => Err(Refusal::new(RefusalCode::NeedEvidence, "evidence", "none")),
        (Mode::Env, Some(_)) => Err(Refusal::new(RefusalCode::EvidenceHash, "no evidence in env-key mode", "some")),
    }
}

/// Makes the policy decision. `rules.log_time` is the row's log time, or the latest one while there is no row.
fn decide_by_mode(
    authenticated: &AuthenticatedAsk,
    identity: Option<&VerifiedIdentity>,
    rules: Rules<'_>,
    view: HolderView<'_>,
) -> Result<Grant, Refusal> {
    let (ask, state) = (authenticated.ask(), view.state);
    let request = &ask.request;
    match (request.mode, identity) {
        (Mode::Client, Some(identity)) => {
            check_session_age(ask, state, rules.log_time, rules.policy.session_ms)?;
            decide(identity, request, rules)
        }
        (Mode::Legacy, Some(identity)) => decide(identity, request, rules),
        // threshold.md §2.5: only the named node may ask, and only while the attempt is open in the latest state.
        (Mode::Env, _) => {
            env_attempt::check(state, request, authenticated.coordinator())?;
            decide_env(request, rules)
        }
        (Mode::Client | Mode::Legacy, None) => Err(Refusal::new(RefusalCode::NeedEvidence, "evidence", "none")),
    }
}

fn policy_in_force(state: &State, request: &ReleaseRequest) -> Result<(AppPolicy, [u8; 32]), Refusal> {
    // An unregistered app falls under the delegation's policy, even before it is adopted.
    let policy_hash = state.policy_of(&request.app_id)?;
    let policy = state.policies.get(&policy_hash).and_then(|blob| AppPolicy::decode(&blob.0).ok());
    let policy = policy.ok_or_else(|| Refusal::new(RefusalCode::Internal, "the policy in force", hex(&policy_hash)))?;
    Ok((policy, policy_hash))
}

fn check_age(row: &IntentRow, log_time: UnixMillis, now: UnixMillis) -> Result<(), Refusal> {
    // The row must be fresh both by log time and by the holder's own clock.
    let age_ms = log_time.since(row.log_time).max(now.since(row.log_time));
    if age_ms > INTENT_ROW_MS_MAX {
        return Err(Refusal::new(RefusalCode::IntentTooOld, format!("at most {INTENT_ROW_MS_MAX} ms"), format!("{age_ms} ms")));
    }
    Ok(())
}

fn check_beacons(ask: &Ask, view: HolderView<'_>) -> Result<(), Refusal> {
    let request = &ask.request;
    let unknown = |pos: u64| match pos.checked_sub(view.state.size) {
        // This node lags slightly behind and will apply that beacon soon.
        Some(ahead) if ahead < CHECKPOINT_EVERY_LEAVES => {
            Refusal::new(RefusalCode::NotYet, format!("position {pos}"), format!("{} leaves", view.state.size)).retry_after(100)
        }
        _ => Refusal::new(RefusalCode::UnknownBeacon, "a beacon of the last 4000 s", format!("position {pos}")),
    };
    let beacon = view.state.beacons.get(&request.beacon_pos).ok_or_else(|| unknown(request.beacon_pos))?;
    if beacon.value != request.beacon {
        return Err(Refusal::new(RefusalCode::UnknownBeacon, hex(&beacon.value), hex(&request.beacon)));
    }
    // Legacy mode and env-key mode have no session.
    let session = (request.mode == Mode::Client).then_some(ask.session_pos);
    if let Some(pos) = session.filter(|pos| !view.state.beacons.contains_key(pos)) {
        return Err(unknown(pos));
    }
    for pos in [request.beacon_pos].into_iter().chain(session) {
        if !(view.beacon_certified)(pos) {
            return Err(Refusal::new(RefusalCode::NoCert, "a cosigned tree head of the beacon", format!("position {pos}")).retry_after(200));
        }
    }
    Ok(())
}

fn check_session_age(ask: &Ask, state: &State, at: UnixMillis, session_ms: u64) -> Result<(), Refusal> {
    let began = state.beacons.get(&ask.session_pos).map_or(UnixMillis(0), |row| row.log_time);
    let age_ms = at.since(began);
    if age_ms > session_ms {
        return Err(Refusal::new(RefusalCode::SessionExpired, format!("at most {session_ms} ms"), format!("{age_ms} ms")));
    }
    Ok(())
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_may_be_ninety_seconds_off_and_no_more() {
        let log_time = UnixMillis(1_000_000);
        assert!(check_clock(log_time, UnixMillis(1_090_000)).is_ok());
        assert!(check_clock(log_time, UnixMillis(910_000)).is_ok());
        assert_eq!(check_clock(log_time, UnixMillis(1_090_001)).unwrap_err().code, RefusalCode::ClockSkew);
        assert_eq!(check_clock(log_time, UnixMillis(909_999)).unwrap_err().code, RefusalCode::ClockSkew);
    }
}
