//! The native API for clients and operators.
//!
//! Owns: routes under `/v1`. Never: gives a key; a release answers with partials sealed to the client.
//! Source: architecture.md §4, `dstack_protocol::rpc`.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Json;
use axum::Router;
use axum::body::{Bytes, HttpBody as _};
use axum::extract::{Extension, Path, RawQuery, Request, State};
use axum::http::HeaderMap;
use axum::middleware::{self, Next};
use axum::response::Response;
use axum::routing::{get, post};
use dstack_actors::combine::certified_beacon;
use dstack_actors::ports::read;
use dstack_attest::CollateralBundle;
use dstack_ledger::commands::removal::Removal;
use dstack_ledger::view;
use dstack_policy::governance as quorum;
use dstack_protocol::adopt::AdoptBasis;
use dstack_protocol::ceremony::CeremonyKind;
use dstack_protocol::collateral::PinRequest;
use dstack_protocol::genesis::GenesisAttestation;
use dstack_protocol::governance::{Entry, Object};
use dstack_protocol::limits::CLIENT_BODY_BYTES_MAX;
use dstack_protocol::policy::{AppPolicy, PathRule};
use dstack_protocol::release::Ask;
use dstack_protocol::resume::Resume;
use dstack_protocol::rpc::{
    BeaconAnswer, MEDIA_TYPE, NodesAnswer, PATH_ACTION, PATH_ACTIVITY, PATH_APP_KEY, PATH_AUDIT_PROOF, PATH_AUDIT_RECORDS,
    PATH_AUDIT_SIGNERS, PATH_BEACON, PATH_COLLATERAL, PATH_CUSTODIAN, PATH_ENV_ATTEMPT, PATH_ENV_KEY, PATH_EXPORT,
    PATH_GENESIS_ATTESTATION, PATH_GOVERNANCE, PATH_LANDMARK, PATH_NODES, PATH_POLICY, PATH_REJOIN, PATH_RELEASE, PATH_RESUME,
    PATH_ROOT_CA, PATH_STATUS, PATH_STEP_DOWN, PATH_SUCCESSION, REQUEST_ID_HEADER, ReleaseAnswer, ReleaseAsk,
};
use dstack_protocol::sign::{AppPkClaim, Basis, SignObject};
use dstack_protocol::state::State as ReplicatedState;
use dstack_protocol::{AppId, Generation, NodeIndex, Refusal, RefusalCode, RootTag, Wire, binding};
use dstack_ratls::ClientPeer;
use serde_json::{Value, json};
use tracing::field::Empty;
use tracing::{Instrument as _, Span, info, trace_span};

use crate::api::responses::{Answer, Encoded, Refused, Shared};
use crate::api::{audit, custodians, env_keys, exports, generations, rejoin, status, step_down};
use crate::limits::concurrency::{BODY_WITHIN, BodyError, BodyLength, ConcurrencyLimits, buffer_body};
use crate::services::Services;

const PATIENCE: Duration = Duration::from_secs(8);
/// A genesis attestation is cached for this long; Nitro evidence lives an hour.
const ATTESTATION_KEPT: Duration = Duration::from_secs(600);
/// The status document is cached for this long.
const STATUS_KEPT: Duration = Duration::from_millis(100);
/// Most pending actions in one answer. Those that lack approvals are bounded for each operator.
const ACTIONS_LISTED_MAX: usize = 2000;
/// Most apps in one answer.
const APPS_LISTED_MAX: usize = 1000;
/// Longest request id kept from a client, characters.
const REQUEST_ID_CHARS_MAX: usize = 64;
/// Routes whose short requests need no shared permit, so that slow requests of others cannot block a revocation. Their handlers must verify
/// an operator's signature before they wait for anything.
const OPERATOR_PATHS: [&str; 5] = [PATH_GOVERNANCE, PATH_ENV_ATTEMPT, PATH_REJOIN, PATH_RESUME, PATH_STEP_DOWN];

/// Routes of client connections.
pub(crate) fn router(services: Arc<Services>) -> Router {
    Router::new()
        .route(PATH_BEACON, get(beacon))
        .route(PATH_NODES, get(nodes))
        .route(PATH_RELEASE, post(release))
        .route(PATH_APP_KEY, post(app_key))
        .route(PATH_ROOT_CA, get(root_ca))
        .route(&format!("{PATH_ROOT_CA}/{{generation}}"), get(root_ca))
        .route(&format!("{PATH_SUCCESSION}/{{app_id}}/{{generation}}"), get(generations::succession))
        .route(PATH_GENESIS_ATTESTATION, get(genesis_attestation))
        .route(&format!("{PATH_GENESIS_ATTESTATION}/{{root}}"), get(genesis_attestation))
        .route(&format!("{PATH_GENESIS_ATTESTATION}/{{root}}/{{generation}}"), get(genesis_attestation))
        .route(PATH_GOVERNANCE, post(governance))
        .route(PATH_ACTION, get(actions))
        .route(&format!("{PATH_ACTION}/{{id}}"), get(action))
        .route(PATH_POLICY, get(apps))
        .route(&format!("{PATH_POLICY}/{{app_id}}"), get(policy))
        .route(&format!("{PATH_ENV_KEY}/{{app_id}}"), get(env_keys::shown))
        .route(PATH_ENV_ATTEMPT, post(env_keys::begin))
        .route(PATH_LANDMARK, get(exports::landmark))
        .route(PATH_EXPORT, get(exports::head))
        .route(&format!("{PATH_EXPORT}/{{size}}/{{part}}"), get(exports::part))
        .route(PATH_CUSTODIAN, get(custodians::extract).post(custodians::submit))
        .route(&format!("{PATH_AUDIT_RECORDS}/{{from}}/{{count}}"), get(audit::records))
        .route(&format!("{PATH_AUDIT_PROOF}/{{pos}}"), get(audit::proof))
        .route(&format!("{PATH_AUDIT_SIGNERS}/{{members_version}}"), get(audit::signers))
        .route(PATH_STATUS, get(status_json))
        .route(PATH_ACTIVITY, get(activity))
        .route(PATH_REJOIN, post(rejoin::request))
        .route(PATH_RESUME, post(resume))
        .route(PATH_STEP_DOWN, post(step_down::request))
        .route(PATH_COLLATERAL, get(collateral_in_force).post(collateral))
        .fallback(unknown)
        .layer(middleware::from_fn_with_state(Arc::new(ConcurrencyLimits::new("api", "api without evidence")), read_body_with_permit))
        .with_state(services)
}

/// Reads the body within the concurrency limits. Anonymous callers count until they are answered, attested ones only while they send.
async fn read_body_with_permit(
    State(concurrency): State<Arc<ConcurrencyLimits>>,
    Extension(peer): Extension<ClientPeer>,
    request: Request,
    next: Next,
) -> Result<Response, Refused> {
    if request.body().is_end_stream() {
        return Ok(next.run(request).await);
    }
    let bytes_max = match request.uri().path() {
        PATH_RELEASE => ReleaseAsk::BYTES_MAX,
        PATH_COLLATERAL => PinRequest::BYTES_MAX,
        _ => CLIENT_BODY_BYTES_MAX,
    };
    let is_attested = peer.attested.is_some();
    let turn = concurrency.turn(peer.address.ip(), is_attested).await;
    let is_long = BodyLength::of(request.body()) == BodyLength::Long;
    let reading = is_long.then(|| concurrency.enter(is_attested, BodyLength::Long)).transpose()?;
    let request = buffer_body(request, bytes_max).await.map_err(|error| match error {
        BodyError::Late => {
            Refusal::new(RefusalCode::DeadlineExceeded, format!("a body within {} s", BODY_WITHIN.as_secs()), "a part of it")
        }
        BodyError::TooLargeOrBroken => {
            Refusal::new(RefusalCode::TooLarge, format!("a body of up to {bytes_max} bytes"), "a longer or broken one")
        }
    })?;
    let needs_permit = !is_attested && !is_long && !OPERATOR_PATHS.contains(&request.uri().path());
    let answering = needs_permit.then(|| concurrency.enter(is_attested, BodyLength::Short)).transpose()?;
    let _until_answered = (!is_attested).then_some((turn, reading, answering));
    Ok(next.run(request).await)
}

async fn unknown() -> Refused {
    Refused(Refusal::new(RefusalCode::UnknownMethod, "a documented path", "another"))
}

async fn beacon(State(services): State<Arc<Services>>) -> Answer {
    services.member.serving()?;
    let (beacon_pos, row) = certified_beacon(&*services.member.log, &*services.member.heads)?;
    let cluster_id = *services.member.definition.cluster_id();
    let generation = read(&*services.member.log, ReplicatedState::current_generation)?;
    let answer = BeaconAnswer { cluster_id, generation, beacon_pos, beacon: row.value, log_time: row.log_time };
    Ok(Encoded(answer.encode()))
}

/// Seats that are empty or revoked are left out, and so are those that a recovery moved and no roster has listed since.
///
/// A node that does not serve answers too, because a retired node may be the last one that a client knows. It names the other members of
/// its newest roster, and the absence of its own seat shows that the list is not that of the filled seats.
async fn nodes(State(services): State<Arc<Services>>) -> Answer {
    let (member, genesis) = (&services.member, services.member.definition.genesis().clone());
    let known = member.known.get();
    let is_proved = |seat| {
        known.directory().version() > 0
            || known
                .grant(seat)
                .is_some_and(|grant| genesis.seats.iter().any(|first| (first.seat, &first.address) == (seat, &grant.address)))
    };
    let (proof, seats) = match member.serving() {
        // Operators draft the next roster from this proof, and the directory may have one that never became active.
        Ok(()) => read(&*member.log, |state| {
            let seats = view::seats_in_force(state).map(|(seat, _)| seat).filter(|seat| is_proved(*seat)).collect();
            (dstack_policy::directory::proof_of(state), seats)
        })?,
        Err(refusal) if known.directory().version() == 0 => return Err(refusal.into()),
        Err(_) => (known.directory().proof(), known.directory().roster().members().filter(|seat| *seat != member.seat).collect()),
    };
    Ok(Encoded(NodesAnswer { genesis, proof, own: member.seat, seats }.encode()))
}

async fn resume(State(services): State<Arc<Services>>, body: Bytes) -> Answer {
    services.member.resume(&Resume::decode(&body)?)?;
    // The operator reads the number of approvals from the status next.
    *services.status_cache.lock().await = None;
    Ok(Encoded(Vec::new()))
}

async fn release(State(services): State<Arc<Services>>, Extension(peer): Extension<ClientPeer>, headers: HeaderMap, body: Bytes) -> Answer {
    let (identity, request_id) = (peer.attested.as_ref().map(|attested| Arc::clone(&attested.identity)), request_id(&headers));
    // A caller without evidence causes no trace.
    let span = identity.as_ref().map_or_else(Span::none, |identity| {
        let app_id = identity.app_id().map(tracing::field::display);
        trace_span!("node.release", otel.kind = "server", app_id, request_id, outcome = Empty, otel.status_code = Empty)
    });
    crate::features::continue_trace(&span, &headers);
    let answer = released(&services, peer, &request_id, &body).instrument(span.clone()).await;
    crate::metrics::conclude(span, &answer);
    services.activity.note(identity.as_deref(), answer.as_ref().err());
    Ok(Encoded(answer?.encode()))
}

async fn released(services: &Services, peer: ClientPeer, request_id: &str, body: &[u8]) -> Result<ReleaseAnswer, Refusal> {
    services.member.serving()?;
    let request = ReleaseAsk::decode(body)?;
    let not_a_session = |got: &str| Refusal::new(RefusalCode::NotASession, "a session certificate with evidence", got);
    let attested = peer.attested.ok_or_else(|| not_a_session("no certificate"))?;
    let session_pos = attested.session.ok_or_else(|| not_a_session("a certificate in dstack's own binding"))?;
    let ask = Ask {
        request: request.request,
        sig: request.sig,
        session_pos,
        spki: attested.spki.to_vec(),
        evidence: attested.evidence.to_vec(),
        possession: None,
        ticket: request.ticket,
    };
    let (app_id, req_hash) = (ask.request.app_id, hex::encode(ask.request.req_hash()));
    let span = tracing::info_span!("release", %app_id, request_id, req_hash);
    let coordinator = services.actors.coordinator.clone();
    let answer = async move { coordinator.release(ask, &request.exclude).await }.instrument(span.clone()).await;
    span.in_scope(|| match &answer {
        Ok(answer) => info!(outcome = "released", pos = answer.receipt.record.pos, partials = answer.outs.len(), "release"),
        Err(refusal) => info!(outcome = "refused", code = %refusal.code, expected = refusal.expected, got = refusal.got, "release"),
    });
    answer
}

async fn activity(State(services): State<Arc<Services>>, Extension(peer): Extension<ClientPeer>) -> Result<Shared, Refused> {
    services.reads.take(peer.address.ip(), (services.member.now)())?;
    Ok(Shared("application/json", services.activity.document().await))
}

/// Returns the KMS identity's signature over the key that an app claims. The claim is verified here before it costs a log entry, and again
/// by each signer. A stored signature is free; a new one is rate-limited by source and, after verification, by app.
async fn app_key(State(services): State<Arc<Services>>, Extension(peer): Extension<ClientPeer>, body: Bytes) -> Answer {
    services.member.serving()?;
    services.member.definition.genesis().require_root(RootTag::Id)?;
    let claim = AppPkClaim::decode(&body)?;
    let object = claim.object();
    if let Some(row) = read(&*services.member.log, |state| state.signed(&object).cloned())? {
        return Ok(Encoded(row.bytes.0));
    }
    services.claim_budget.take(peer.address.ip(), (services.member.now)())?;
    (services.actors.claims)(body.to_vec(), NodeIndex(0)).await?;
    services.claims_of_apps.take(claim.app_id, (services.member.now)())?;
    let row = services.actors.signing.sign_on(object, Basis::Claim { claim_hash: claim.hash() }, &body).await?;
    Ok(Encoded(row.bytes.0))
}

/// The root CA certificate from the log. The leader has it signed; no request triggers that.
async fn root_ca(State(services): State<Arc<Services>>, Path(arguments): Path<Vec<String>>) -> Answer {
    services.member.serving()?;
    services.member.definition.genesis().require_root(RootTag::Ca)?;
    let object = SignObject::RootCa { generation: generation_in(arguments.first())? };
    let row = read(&*services.member.log, |state| state.signed(&object).cloned())?;
    let missing = || Refusal::new(RefusalCode::RootMissing, "the certificate of root `ca`", "it is not signed yet").retry_after(2000);
    Ok(Encoded(row.ok_or_else(missing)?.bytes.0))
}

/// The client's request id, made harmless for logs.
fn request_id(headers: &HeaderMap) -> String {
    let text = headers.get(REQUEST_ID_HEADER).and_then(|value| value.to_str().ok()).unwrap_or_default();
    text.chars().filter(|c| c.is_ascii_alphanumeric() || *c == '-').take(REQUEST_ID_CHARS_MAX).collect()
}

/// A path without the number of a generation means the first.
fn generation_in(argument: Option<&String>) -> Result<Generation, Refusal> {
    argument.map_or(Ok(Generation(0)), |text| generations::parse(text))
}

/// The genesis attestation of a root, by default of `prf`.
async fn genesis_attestation(State(services): State<Arc<Services>>, Path(arguments): Path<Vec<String>>) -> Answer {
    let (root, generation) = (arguments.first().map_or(RootTag::Prf.name(), String::as_str), generation_in(arguments.get(1))?);
    let named = RootTag::ALL.into_iter().find(|tag| tag.name() == root);
    let root = named.ok_or_else(|| Refusal::new(RefusalCode::UnknownMethod, "root `prf`, `ca`, `id` or `enc`", root))?;
    services.member.definition.genesis().require_root(root)?;
    if read(&*services.member.log, |state| state.is_destroyed(generation))? {
        return Err(Refusal::new(RefusalCode::GenerationRetired, "a generation that is not destroyed", generation.to_string()).into());
    }
    let has = |root| read(&*services.member.log, |state| state.roots.contains_key(&(generation, root)));
    if root == RootTag::Enc && has(RootTag::Prf)? && !has(RootTag::Enc)? {
        return Err(Refusal::new(RefusalCode::RootNotPlanned, "a generation with root `enc`", "one that was made without").into());
    }
    let found = read(&*services.member.log, |state| {
        let root = state.roots.get(&(generation, root))?;
        let is_generated = state.ceremonies.get(&root.attempt).is_some_and(|attempt| attempt.open.what == CeremonyKind::Dkg);
        Some((root.public_key.0.clone(), if is_generated { root.transcript } else { [0; 32] }))
    })?;
    let not_ready = || {
        let expected = format!("root `{}` in force", root.name());
        Refusal::new(RefusalCode::NotReady, expected, "the key generation is not complete").retry_after(500)
    };
    let (public_key, transcript) = found.ok_or_else(not_ready)?;
    // The log shows only that somebody made a root. A holder of epoch 1 verified the evidence of all dealers and dealt a part itself, so it
    // can attest that no single node knows the root. A later holder cannot, and says so by a transcript of zeros.
    if services.actors.holder.shares().of(generation).in_use_of(root).is_none() {
        let expected = format!("a node that took part in making root `{}`", root.name());
        return Err(Refusal::new(RefusalCode::ShareLost, expected, "one without a share of it").retry_after(500).into());
    }
    // Cached and made one at a time, because the device is slow and anybody may ask.
    let mut kept = services.genesis_attestations.lock().await;
    let is_of_epoch = |bytes: &[u8]| GenesisAttestation::decode(bytes).is_ok_and(|kept| kept.transcript == transcript);
    if let Some((_, bytes)) = kept.get(&(generation, root)).filter(|(made, bytes)| made.elapsed() < ATTESTATION_KEPT && is_of_epoch(bytes))
    {
        return Ok(Encoded(bytes.clone()));
    }
    let report_data = binding::genesis_attestation(services.member.definition.cluster_id(), generation, root, &public_key, &transcript);
    let device = Arc::clone(&services.member.evidence);
    let evidence = tokio::task::spawn_blocking(move || device.evidence(report_data)).await;
    let failed = |what: String| Refusal::new(RefusalCode::Internal, "evidence from this node's device", what);
    let evidence = evidence.map_err(|error| failed(error.to_string()))?.map_err(failed)?;
    let certificate = GenesisAttestation { seat: services.member.seat, generation, root, public_key, transcript, evidence };
    let bytes = certificate.encode();
    kept.insert((generation, root), (Instant::now(), bytes.clone()));
    Ok(Encoded(bytes))
}

async fn governance(State(services): State<Arc<Services>>, body: Bytes) -> Answer {
    let entry = Entry::decode(&body)?;
    generations::check_authority(&services, &entry).await?;
    Ok(Encoded(services.actors.govern(entry).await?.encode()))
}

/// The bundle in force: public, vouched for by its vendors.
async fn collateral_in_force(State(services): State<Arc<Services>>) -> Result<Shared, Refused> {
    let bundle = services.trust.pinned.current();
    let none = || Refusal::new(RefusalCode::NoGenesis, "an applied genesis", "an empty log").retry_after(500);
    Ok(Shared(MEDIA_TYPE, Bytes::from_owner(BundleBytes(bundle.ok_or_else(none)?))))
}

struct BundleBytes(Arc<CollateralBundle>);

impl AsRef<[u8]> for BundleBytes {
    fn as_ref(&self) -> &[u8] {
        self.0.bytes()
    }
}

/// Imports an operator's collateral. It is verified before it is proposed, and staged for connections between nodes meanwhile.
async fn collateral(State(services): State<Arc<Services>>, body: Bytes) -> Answer {
    let request = PinRequest::decode(&body)?;
    let signed = PinRequest::signed_bytes(services.member.definition.cluster_id(), &request.pin);
    let is_operator = read(&*services.member.log, |state| state.governance.operators.keys.contains(&request.operator))?;
    if !is_operator || !dstack_threshold::node_key::verify(&request.operator, &signed, &request.sig) {
        return Err(Refusal::new(RefusalCode::BadApproval, "a signature by an operator in force", hex::encode(request.operator)).into());
    }
    let answer = services.collateral_proposer().import(request.pin).await?;
    Ok(Encoded(answer.encode()))
}

impl Services {
    /// Ends when everything that is committed now is applied here. Anybody may ask.
    ///
    /// # Errors
    /// [`RefusalCode::NotReady`], [`RefusalCode::RateLimited`], [`RefusalCode::NoQuorum`].
    pub(crate) async fn committed(&self, peer: &ClientPeer) -> Result<(), Refusal> {
        // An unconfirmed state may be a leader's forgery, and that leader would also answer the read below.
        self.member.check_confirmed()?;
        let round = || async {
            let outcome = self.member.raft.linearizable_read(PATIENCE).await;
            outcome.map(drop).map_err(|error| Refusal::new(RefusalCode::NoQuorum, "a linearizable read", error.to_string()))
        };
        self.reads.committed(peer.address.ip(), (self.member.now)(), round).await
    }
}

/// Lists the actions that wait for approvals or a timelock. An action's id is the hash of its content.
async fn actions(State(services): State<Arc<Services>>, Extension(peer): Extension<ClientPeer>) -> Result<Json<Value>, Refused> {
    services.committed(&peer).await?;
    let shown = read(&*services.member.log, |state| {
        let governance = &state.governance;
        let clocks = BTreeMap::new();
        let rows = governance.pending.iter().take(ACTIONS_LISTED_MAX).map(|(id, row)| {
            let entry = Entry::Approve { action_id: *id, approvals: Vec::new() };
            let context = view::governance(state, services.member.definition.cluster_id(), &clocks, &entry);
            let (approvals, needed) = quorum::tally(governance, row.action.kind, &row.approvals, context);
            let since = row.ready_since.map(|since| since.0);
            let signers = row.approvals.iter().map(|approval| approval.operator);
            let by: Vec<String> = signers.filter(|key| governance.operators.keys.contains(key)).map(hex::encode).collect();
            json!({ "id": hex::encode(id), "approvals": approvals, "approved_by": by, "needed": needed, "ready_since_ms": since })
        });
        json!({ "actions": rows.collect::<Vec<_>>(), "timelock_s": governance.timelock_s, "log_time_ms": state.log_time.0 })
    })?;
    Ok(Json(shown))
}

/// Registered apps, ascending, a page at a time.
async fn apps(
    State(services): State<Arc<Services>>,
    Extension(peer): Extension<ClientPeer>,
    RawQuery(query): RawQuery,
) -> Result<Json<AppsPage>, Refused> {
    let malformed = || Refusal::new(RefusalCode::Malformed, "after= and 20 bytes of hex, or compose_hash= and 32", "another query");
    let (after, compose_hash) = match query.as_deref().map(|query| query.split_once('=')) {
        None => (Bound::Unbounded, None),
        Some(Some(("after", app_id))) => (Bound::Excluded(AppId::from_hex(app_id).ok_or_else(malformed)?), None),
        Some(Some(("compose_hash", hash))) => {
            (Bound::Unbounded, Some(<[u8; 32] as hex::FromHex>::from_hex(hash).map_err(|_| malformed())?))
        }
        Some(_) => return Err(malformed().into()),
    };
    services.member.check_confirmed()?;
    services.reads.take(peer.address.ip(), (services.member.now)())?;
    let shown = read(&*services.member.log, |state| {
        // Many apps share a policy, so each is decoded once.
        let listing: Option<std::collections::BTreeSet<_>> = compose_hash.map(|wanted| {
            let lists = |bytes: &[u8]| AppPolicy::decode(bytes).is_ok_and(|policy| policy.compose_hashes.contains(&wanted));
            state.policies.iter().filter(|(_, blob)| lists(&blob.0)).map(|(hash, _)| *hash).collect()
        });
        let selected = || {
            let apps = state.apps.range((after, Bound::Unbounded));
            apps.filter(|(_, row)| listing.as_ref().is_none_or(|hashes| hashes.contains(&row.policy_hash)))
        };
        let rows = selected().take(APPS_LISTED_MAX).map(|(app_id, row)| {
            let object = Object::App(*app_id);
            AppRow {
                app_id: hex::encode(app_id.0),
                name: state.policies.get(&row.policy_hash).and_then(|blob| AppPolicy::name_in(&blob.0)).map(str::to_owned),
                version: quorum::version(&state.governance, &object),
                adopted: row.adopted.is_some(),
                revoked: state.governance.revoked.contains(&object),
            }
        });
        let more = selected().nth(APPS_LISTED_MAX).is_some();
        AppsPage { apps: rows.collect(), more, registered: state.apps.len() }
    })?;
    Ok(Json(shown))
}

#[derive(serde::Serialize)]
struct AppsPage {
    apps: Vec<AppRow>,
    more: bool,
    registered: usize,
}

#[derive(serde::Serialize)]
struct AppRow {
    app_id: String,
    name: Option<String>,
    version: u64,
    adopted: bool,
    revoked: bool,
}

async fn action(State(services): State<Arc<Services>>, Path(id): Path<String>) -> Answer {
    let mut action_id = [0u8; 16];
    hex::decode_to_slice(&id, &mut action_id).map_err(|_| Refusal::new(RefusalCode::Malformed, "16 bytes of hex", id.clone()))?;
    let proposal = read(&*services.member.log, |state| {
        let row = state.governance.pending.get(&action_id)?;
        Some(Entry::Propose { action: row.action.clone(), approvals: row.approvals.clone() })
    })?;
    Ok(Encoded(proposal.ok_or_else(|| Refusal::new(RefusalCode::UnknownAction, "a pending action", id))?.encode()))
}

async fn policy(
    State(services): State<Arc<Services>>,
    Extension(peer): Extension<ClientPeer>,
    Path(app_id): Path<String>,
) -> Result<Json<Value>, Refused> {
    let named = "20 bytes of hex, `delegation`, or `object-` and the encoding in hex";
    let object = Object::from_path_name(&app_id).ok_or_else(|| Refusal::new(RefusalCode::Malformed, named, app_id.clone()))?;
    // An operator builds on what it reads here, so it reads what is committed.
    services.committed(&peer).await?;
    let shown = read(&*services.member.log, |state| {
        let version = state.governance.versions.get(&object).copied().unwrap_or(0);
        let row = if let Object::App(app_id) = &object { state.apps.get(app_id) } else { None };
        let hash = if object == Object::Delegation { state.delegation } else { row.map(|row| row.policy_hash) };
        let policy = hash.and_then(|hash| state.policies.get(&hash)).and_then(|blob| AppPolicy::decode(&blob.0).ok());
        let pending: Vec<String> =
            state.governance.pending.iter().filter(|(_, row)| row.action.object == object).map(|(id, _)| hex::encode(id)).collect();
        json!({
            "app_id": app_id,
            "version": version,
            "registered": hash.is_some(),
            "adopted": row.and_then(|row| row.adopted.as_ref()).map(|adopted| match adopted.adopt.basis {
                AdoptBasis::Booted => "booted",
                AdoptBasis::Asked => "asked",
            }),
            "revoked": state.governance.revoked.contains(&object),
            "policy_hash": hash.map(hex::encode),
            "policy": policy.as_ref().map(policy_json),
            "policy_bytes": policy.as_ref().map(|policy| hex::encode(policy.encode())),
            "pending_actions": pending,
            "log_time_ms": state.log_time.0,
            "revoking": revoking_json(state, &object),
        })
    })?;
    Ok(Json(shown))
}

/// The nodes that would remain after revoking the object; null if that takes no node away.
fn revoking_json(state: &ReplicatedState, object: &Object) -> Value {
    let Some(removal) = Removal::of(state, object) else { return Value::Null };
    json!({
        "before": view::seats_in_force(state).count(),
        "after": removal.remaining.len(),
        "needed": removal.needed,
        "approvals_without_proof": state.governance.operators.k,
    })
}

fn policy_json(policy: &AppPolicy) -> Value {
    let hashes = |list: &[[u8; 32]]| list.iter().map(hex::encode).collect::<Vec<_>>();
    json!({
        "name": policy.name,
        "platforms": policy.platforms.iter().map(|p| p.name()).collect::<Vec<_>>(),
        "compose_hashes": hashes(&policy.compose_hashes),
        "any_os_image": policy.any_os_image,
        "os_images": hashes(&policy.os_images),
        "tcb_allowed": policy.tcb_allowed.iter().map(|s| s.name()).collect::<Vec<_>>(),
        "tcb": {
            "grace_s": policy.tcb.grace_s,
            "min_evaluation": policy.tcb.min_evaluation,
            "refused_advisories": policy.tcb.refused_advisories,
            "accept_vlek": policy.tcb.accept_vlek,
        },
        "classes": policy.classes.iter().map(|c| c.name()).collect::<Vec<_>>(),
        "paths": policy.paths.iter().map(|rule| match rule {
            PathRule::Exact(path) => json!({ "exact": path }),
            PathRule::Prefix(path) => json!({ "prefix": path }),
        }).collect::<Vec<_>>(),
        "rate_per_second": policy.rate.per_second,
        "rate_burst": policy.rate.burst,
        "session_ms": policy.session_ms,
        "allow_legacy": policy.allow_legacy,
        "ask_authority": policy.ask_authority,
        "gpu_policy_hashes": hashes(&policy.gpu.policy_hashes),
        "gpus": policy.gpu.devices_min,
        "min_file_versions": policy.min_file_versions,
        "boot_only": policy.boot_only.iter().map(|c| c.name()).collect::<Vec<_>>(),
    })
}

/// Anybody may ask, and an answer looks at the whole state: one is made at a time, for all who ask within [`STATUS_KEPT`].
async fn status_json(State(services): State<Arc<Services>>) -> Shared {
    let mut told = services.status_cache.lock().await;
    let fresh = told.as_ref().filter(|(made, _)| made.elapsed() < STATUS_KEPT).map(|(_, bytes)| bytes.clone());
    let bytes = match fresh {
        Some(bytes) => bytes,
        None => {
            let bytes = Bytes::from(status::json(&services).await.to_string());
            *told = Some((Instant::now(), bytes.clone()));
            bytes
        }
    };
    Shared("application/json", bytes)
}
