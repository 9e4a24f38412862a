//! Authorization decision for one key request.
//!
//! Owns: [`Grant`] and its only constructor. Never: accepts another node's decision; every holder makes its own.
//! Source: threshold.md §2.2 "Holder", architecture.md §9.

use std::collections::{BTreeMap, BTreeSet};

use dstack_attest::{AttestError, GpuAttestation, GpuFacts, KeyProvider, TcbAcceptance, TcbFacts, TcbPolicy, VerifiedIdentity, gcp};
use dstack_protocol::codec::sha256;
use dstack_protocol::governance::Object;
use dstack_protocol::policy::{AppPolicy, GcpRules, GpuRules};
use dstack_protocol::release::{KeyClass, KeyRequest, Mode, ReleaseRequest};
use dstack_protocol::state::State;
use dstack_protocol::{AppId, Generation, Platform, Refusal, RefusalCode, RootTag, UnixMillis};

use crate::file_label;
use crate::key_provider::{self, boot_ca_generation};

/// The properties of a verified identity that the decision uses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Facts {
    pub platform: Platform,
    /// App that the evidence proves. On Nitro Enclaves it is a claim, which holds only if the app's policy lists the image hash.
    pub app_id: Option<AppId>,
    /// On Nitro Enclaves the image hash.
    pub compose_hash: Option<[u8; 32]>,
    /// 20 bytes, or empty.
    pub instance_id: Vec<u8>,
    /// In the canonical encoding of the platform.
    pub measurement: Vec<u8>,
    /// The firmware's security version, if Google endorses the firmware of this guest on Google Cloud.
    pub firmware_svn: Option<u32>,
    pub tcb: TcbFacts,
    /// Origin of the keys that the guest booted with.
    pub key_provider: KeyProvider,
    /// Whether the evidence contains the end of the guest's boot (event `system-ready`).
    pub has_booted: bool,
    pub gpu: GpuFacts,
    /// The app epoch that an SEV-SNP guest was launched for.
    pub launch_app_epoch: Option<u32>,
}

impl From<&VerifiedIdentity> for Facts {
    fn from(identity: &VerifiedIdentity) -> Self {
        Self {
            platform: identity.platform(),
            app_id: identity.app_id(),
            compose_hash: identity.compose_hash(),
            instance_id: identity.instance_id().to_vec(),
            measurement: identity.measurement().to_vec(),
            firmware_svn: identity.firmware_svn(),
            tcb: identity.tcb().clone(),
            key_provider: KeyProvider::read(identity.key_provider()),
            has_booted: identity.has_booted(),
            gpu: identity.gpu().clone(),
            launch_app_epoch: identity.launch_app_epoch(),
        }
    }
}

impl Facts {
    /// Hash of the OS image as policies list it: SHA-256 of the canonical measurement without the part that depends on the app. That part
    /// is the compose hash on TDX and Google Cloud (bytes 192 to 223) and on NitroTPM (bytes 144 to 175), and HOST_DATA on SEV-SNP (from
    /// byte 48 on). A measurement of another size is hashed whole, so that it matches no list by accident.
    #[must_use]
    pub fn os_image(&self) -> [u8; 32] {
        let all = self.measurement.as_slice();
        let (head, tail) = match (self.platform, all.len()) {
            (Platform::Tdx, 224) | (Platform::GcpTdx, 288) => (all.get(..192), all.get(224..)),
            (Platform::NitroTpm, 176 | 224) => (all.get(..144), all.get(176..)),
            (Platform::SevSnp, 80) => (all.get(..48), None),
            _ => (Some(all), None),
        };
        sha256(&[head.unwrap_or(all), tail.unwrap_or_default()])
    }

    /// On Google Cloud, the id of the disk image that the firmware reports to have booted (ADR 0066).
    #[must_use]
    pub fn image_id(&self) -> Option<[u8; 32]> {
        self.gcp_rtmrs().map(|[_, rtmr1, rtmr2]| gcp::image_id(rtmr1, rtmr2))
    }

    /// On Google Cloud, the id of that disk image on this type of machine (ADR 0078).
    #[must_use]
    pub fn boot_id(&self) -> Option<[u8; 32]> {
        self.gcp_rtmrs().map(|[rtmr0, rtmr1, rtmr2]| gcp::boot_id(rtmr0, rtmr1, rtmr2))
    }

    /// RTMR0 to RTMR2 of a guest on Google Cloud.
    #[must_use]
    pub fn gcp_rtmrs(&self) -> Option<&[[u8; 48]; 3]> {
        let (_mrtd, rtmrs) = self.measurement.as_chunks().0.split_first()?;
        rtmrs.first_chunk().filter(|_| self.platform == Platform::GcpTdx)
    }

    /// Whether `policy` allows this guest's OS. Any firmware can report any RTMRs, so an id counts only if the firmware is endorsed.
    #[must_use]
    pub fn runs_os_of(&self, policy: &AppPolicy) -> bool {
        let is_listed = policy.os_images.contains(&self.os_image()) || (self.firmware_svn.is_some() && self.has_id_in(policy));
        (policy.any_os_image || is_listed) && self.check_gcp_boot(policy.tcb.gcp).is_ok()
    }

    fn has_id_in(&self, policy: &AppPolicy) -> bool {
        [self.image_id(), self.boot_id()].iter().flatten().any(|id| policy.os_images.contains(id))
    }

    /// Checks what every guest on Google Cloud must meet, whether a list or an authority allows its OS.
    ///
    /// # Errors
    /// [`RefusalCode::OsImageNotAllowed`].
    pub fn check_gcp_boot(&self, rules: GcpRules) -> Result<(), Refusal> {
        let Some([_, _, rtmr2]) = self.gcp_rtmrs() else { return Ok(()) };

        // The variable `BootNext` can name a boot option that no register covers, and the stub passes that option's arguments to the
        // kernel. A stub that leaves RTMR2 at zero reports them only to the vTPM, which the host runs.
        if *rtmr2 == [0; 48] && !rules.accept_unmeasured_arguments {
            let expected = "an OS with systemd-stub 257, or a policy with accept_unmeasured_arguments";
            let got = "RTMR2 of zero, under which the host can replace the kernel's arguments";
            return Err(Refusal::new(RefusalCode::OsImageNotAllowed, expected, got));
        }
        if self.firmware_svn.unwrap_or(0) < rules.min_firmware_svn {
            let expected = format!("a firmware of security version {} or later", rules.min_firmware_svn);
            let got = self.firmware_svn.map_or("one without a pinned endorsement".to_owned(), |svn| format!("version {svn}"));
            return Err(Refusal::new(RefusalCode::OsImageNotAllowed, expected, got));
        }
        Ok(())
    }

    /// The MRTD of a guest on Google Cloud.
    fn firmware(&self) -> Option<&[u8]> {
        self.measurement.get(..48).filter(|_| self.platform == Platform::GcpTdx)
    }
}

/// The rules for one request: the policy that the intent's row names, and the revocations of the latest state.
#[derive(Debug, Clone, Copy)]
pub struct Rules<'a> {
    pub policy: &'a AppPolicy,
    pub policy_hash: [u8; 32],
    pub revoked: &'a BTreeSet<Object>,
    /// Log time of the decision. The grace period of an outdated TCB ends by it, on all nodes at once.
    pub log_time: UnixMillis,
    /// When the cluster first pinned each `tcbDate`; a grace period does not begin before that.
    pub tcb_known: &'a BTreeMap<UnixMillis, UnixMillis>,
    /// The permit of this node's own authorization webhook, if it was asked.
    pub permit: Option<&'a Permit>,
    /// Public key of the root CA that the guest measured as the identity of its KMS, if it is one of this cluster's.
    pub root_ca: Option<&'a [u8]>,
}

impl<'a> Rules<'a> {
    /// The rules of `state` for a guest, or for a node in env-key mode, at the state's log time.
    #[must_use]
    pub fn of(
        state: &'a State,
        policy: &'a AppPolicy,
        policy_hash: [u8; 32],
        guest: Option<&VerifiedIdentity>,
        permit: Option<&'a Permit>,
    ) -> Self {
        let root_ca = guest.and_then(|guest| state.root_key(boot_ca_generation(state, guest)?, RootTag::Ca));
        Self {
            policy,
            policy_hash,
            revoked: &state.governance.revoked,
            log_time: state.log_time,
            tcb_known: &state.tcb_known,
            permit,
            root_ca,
        }
    }
}

/// Proof that this node's own authorization webhook allowed the guest of a piece of evidence (ADR 0024). It cannot be serialized, because
/// a webhook's answer counts only at the node that asked.
#[derive(Debug, PartialEq, Eq)]
pub struct Permit {
    evidence_hash: [u8; 32],
    at_boot: bool,
    image_proven: bool,
    /// The webhook's current root epoch, if it has epochs.
    pub root_epoch: Option<u32>,
}

impl Permit {
    /// Called in one place: when the webhook allows a guest, or an earlier answer has not expired yet. `at_boot`: the webhook evaluated the
    /// measurements that the guest had at boot. `image_proven`: it received an OS image, and hardware registers prove that the guest runs
    /// it.
    #[must_use]
    pub fn of_authority(evidence_hash: [u8; 32], at_boot: bool, image_proven: bool) -> Self {
        Self { evidence_hash, at_boot, image_proven, root_epoch: None }
    }

    fn covers(&self, request: &ReleaseRequest) -> bool {
        self.evidence_hash == request.evidence_hash && self.at_boot == uses_boot_measurements(request)
    }
}

/// Whether the authorization webhook evaluates this request by the guest's measurements at boot, as it does for `SignCert`
/// (dstack/kms-api.md §4).
#[must_use]
pub fn uses_boot_measurements(request: &ReleaseRequest) -> bool {
    request.mode == Mode::Legacy && wants_only_app_ca(request)
}

/// Whether the key of the app CA is requested and no other, as `SignCert` does.
fn wants_only_app_ca(request: &ReleaseRequest) -> bool {
    request.key_requests.iter().all(|key_request| key_request.class == KeyClass::P256)
}

/// Proof that this node authorized a request. It cannot be serialized, so it never comes from another node.
#[derive(Debug, PartialEq, Eq)]
pub struct Grant {
    req_hash: [u8; 32],
    app_id: AppId,
    generation: Generation,
    key_requests: Vec<KeyRequest>,
    policy_hash: [u8; 32],
    tcb_acceptance: TcbAcceptance,
}

impl Grant {
    /// Whether the platform's TCB is current or within the grace period of the app's policy.
    #[must_use]
    pub fn tcb_acceptance(&self) -> TcbAcceptance {
        self.tcb_acceptance
    }
    #[must_use]
    pub fn req_hash(&self) -> &[u8; 32] {
        &self.req_hash
    }
    #[must_use]
    pub fn app_id(&self) -> AppId {
        self.app_id
    }
    #[must_use]
    pub fn generation(&self) -> Generation {
        self.generation
    }
    /// The granted keys, in the order of the request.
    #[must_use]
    pub fn key_requests(&self) -> &[KeyRequest] {
        &self.key_requests
    }
    #[must_use]
    pub fn policy_hash(&self) -> &[u8; 32] {
        &self.policy_hash
    }
}

/// Decides whether `identity` may have the keys that `request` names.
///
/// # Errors
/// A [`Refusal`] with the first broken rule, the expected and the actual value.
pub fn decide(identity: &VerifiedIdentity, request: &ReleaseRequest, rules: Rules<'_>) -> Result<Grant, Refusal> {
    let tcb_acceptance = check(&Facts::from(identity), request, rules)?;
    Ok(granted(request, &rules, tcb_acceptance))
}

/// The only constructor of a [`Grant`]; callers have checked every rule before.
fn granted(request: &ReleaseRequest, rules: &Rules<'_>, tcb_acceptance: TcbAcceptance) -> Grant {
    Grant {
        tcb_acceptance,
        req_hash: request.req_hash(),
        app_id: request.app_id,
        generation: request.generation,
        key_requests: request.key_requests.clone(),
        policy_hash: rules.policy_hash,
    }
}

/// Checks that the app's policy allows a request in legacy mode. `GetAppKey` needs the flag `allow_legacy`. `SignCert`, which asks for the
/// key of the app CA alone, does not: the policy's list of classes decides about it (ADR 0019).
fn check_legacy(policy: &AppPolicy, request: &ReleaseRequest) -> Result<(), Refusal> {
    if policy.allow_legacy || wants_only_app_ca(request) {
        return Ok(());
    }
    Err(Refusal::new(RefusalCode::LegacyNotAllowed, "an app whose policy sets allow_legacy", format!("app {}", request.app_id)))
}

/// Decides on a request in env-key mode, in which a node asks for an app's env key without evidence. The caller checks against its state
/// that an open attempt names that node.
///
/// # Errors
/// A [`Refusal`] for another mode, for other keys than the one of class env, or for a revoked app or generation.
pub fn decide_env(request: &ReleaseRequest, rules: Rules<'_>) -> Result<Grant, Refusal> {
    if request.mode != Mode::Env {
        return Err(Refusal::new(RefusalCode::ModeUnsupported, "env-key mode", format!("{:?}", request.mode)));
    }
    // threshold.md §2.5: the named node evaluates class 0x02 and nothing else.
    if request.key_requests.iter().any(|key_request| key_request.class != KeyClass::Env) || request.key_requests.len() != 1 {
        return Err(Refusal::new(
            RefusalCode::ClassNotAllowed,
            KeyClass::Env.name(),
            format!("{} key requests", request.key_requests.len()),
        ));
    }
    not_revoked(request, rules.revoked)?;
    Ok(granted(request, &rules, TcbAcceptance::Current))
}

/// Checks that neither the app nor the generation is revoked.
///
/// # Errors
/// The [`Refusal`] that names what is revoked.
pub fn not_revoked(request: &ReleaseRequest, revoked: &BTreeSet<Object>) -> Result<(), Refusal> {
    let refuse = |code, what: String| Err(Refusal::new(code, "not revoked", what));
    if revoked.contains(&Object::App(request.app_id)) {
        return refuse(RefusalCode::AppRevoked, format!("app {}", request.app_id));
    }
    if revoked.contains(&Object::Generation(request.generation)) {
        return refuse(RefusalCode::GenerationRevoked, format!("generation {}", request.generation));
    }
    Ok(())
}

/// Checks that nothing the request depends on is revoked. A holder repeats this check with its latest applied state.
///
/// # Errors
/// The [`Refusal`] that names what is revoked.
pub fn still_allowed(facts: &Facts, request: &ReleaseRequest, revoked: &BTreeSet<Object>) -> Result<(), Refusal> {
    not_revoked(request, revoked)?;
    let refuse = |code, what: String| Err(Refusal::new(code, "not revoked", what));
    if revoked.contains(&Object::Platform(facts.platform)) {
        return refuse(RefusalCode::PlatformRevoked, facts.platform.name().to_owned());
    }
    let measured = [Some(facts.measurement.clone()), facts.compose_hash.map(Vec::from), Some(facts.os_image().to_vec())];
    let of_gcp = [facts.image_id().map(Vec::from), facts.boot_id().map(Vec::from), facts.firmware().map(Vec::from)];
    for bytes in measured.into_iter().chain(of_gcp).flatten() {
        if revoked.contains(&Object::Measurement(bytes.clone())) {
            return refuse(RefusalCode::MeasurementRevoked, format!("measurement {}", hex::encode(bytes)));
        }
    }
    Ok(())
}

fn check(facts: &Facts, request: &ReleaseRequest, rules: Rules<'_>) -> Result<TcbAcceptance, Refusal> {
    let policy = rules.policy;
    match request.mode {
        Mode::Client => {}
        Mode::Legacy => check_legacy(policy, request)?,
        Mode::Env => {
            return Err(Refusal::new(RefusalCode::ModeUnsupported, "client or legacy mode", format!("{:?}", request.mode)));
        }
    }
    still_allowed(facts, request, rules.revoked)?;
    // threshold.md §2.2: app_id is the attested one.
    if facts.app_id != Some(request.app_id) {
        let got = facts.app_id.map_or_else(|| "evidence without app id".to_owned(), |app| app.to_string());
        return Err(Refusal::new(RefusalCode::AppIdMismatch, request.app_id.to_string(), got));
    }
    if !policy.platforms.contains(&facts.platform) {
        let allowed: Vec<&str> = policy.platforms.iter().map(|p| p.name()).collect();
        return Err(Refusal::new(RefusalCode::PlatformNotAllowed, format!("one of {}", allowed.join(", ")), facts.platform.name()));
    }
    // Where the evidence does not cover events (Nitro Enclaves), app_id is a claim that holds only because this list names the image.
    // Without a list the authorization webhook decides: it receives hash and app id together.
    let compose = facts.compose_hash.unwrap_or([0; 32]);
    let left_to_authority = policy.ask_authority && policy.compose_hashes.is_empty();
    if !left_to_authority && !policy.compose_hashes.contains(&compose) {
        return Err(Refusal::new(RefusalCode::ComposeNotAllowed, listed(&policy.compose_hashes), hex::encode(compose)));
    }
    check_os_image(facts, policy)?;
    let standing = check_tcb(&tcb_policy(policy), &facts.tcb, rules.tcb_known, rules.log_time)?;
    key_provider::check(facts, &request.cluster_id, rules.root_ca)?;
    check_app_epoch(facts, policy, request)?;
    check_gpu(&facts.gpu, &policy.gpu, request)?;
    match request.wrapped_key() {
        Some(wrapped) if request.key_requests.len() == 1 => file_label::check(&wrapped.label, facts, request, &rules)?,
        // No policy lists class file, so this also refuses a file that does not stand alone.
        _ => request.key_requests.iter().try_for_each(|key_request| check_key_request(facts, policy, key_request))?,
    }
    // Last, so that the webhook is never asked about a guest that another rule refuses.
    if policy.ask_authority {
        let missing = || {
            let expected = "approval by this node's own authority";
            Refusal::new(RefusalCode::AuthorityMissing, expected, "none was asked: this node has no [authority]")
        };
        let permit = rules.permit.filter(|permit| permit.covers(request)).ok_or_else(missing)?;
        if policy.any_os_image && !permit.image_proven {
            let got = format!("boot registers {} without a row in os_images", hex::encode(facts.os_image()));
            return Err(Refusal::new(RefusalCode::OsImageUnknown, "an OS image that evidence or a row of this node proves", got));
        }
    }
    Ok(standing)
}

/// Checks the OS image. The guest's operating system measures app id and compose hash itself, so an arbitrary image could claim to be any
/// app.
fn check_os_image(facts: &Facts, policy: &AppPolicy) -> Result<(), Refusal> {
    if !policy.vouches_for_os() {
        let platforms: Vec<&str> = policy.platforms.iter().filter(|platform| !platform.measures_app()).map(|p| p.name()).collect();
        let got = format!("any OS image on {}; this guest's is {}", platforms.join(", "), hex::encode(facts.os_image()));
        return Err(Refusal::new(RefusalCode::OsImageUnlisted, "a policy with os_images", got));
    }
    facts.check_gcp_boot(policy.tcb.gcp)?;
    if facts.runs_os_of(policy) {
        return Ok(());
    }
    let registers = hex::encode(facts.os_image());
    let got = match (facts.image_id(), facts.firmware()) {
        (_, Some(mrtd)) if facts.has_id_in(policy) => {
            format!("{registers}; its id is listed, but no endorsement of MRTD {} is pinned yet", hex::encode(mrtd))
        }
        (Some(id), _) => format!("{registers} (image id {})", hex::encode(id)),
        (None, _) if facts.platform == Platform::NitroTpm && facts.measurement.len() == 224 => {
            format!("{registers}, whose firmware has loaded a UEFI driver from outside itself (PCR2)")
        }
        (None, _) => registers,
    };
    Err(Refusal::new(RefusalCode::OsImageNotAllowed, listed(&policy.os_images), got))
}

/// Checks the app epoch as far as the authority does not: only an authority advances it, and only dstack's protocol carries it.
fn check_app_epoch(facts: &Facts, policy: &AppPolicy, request: &ReleaseRequest) -> Result<(), Refusal> {
    let requested = request.app_epoch();
    if requested > 0 && !(policy.ask_authority && request.mode == Mode::Legacy) {
        let expected = "app epoch 0, unless an authority governs the app and the guest uses dstack's protocol";
        return Err(Refusal::new(RefusalCode::AuthorityEpoch, expected, format!("app epoch {requested}")));
    }
    match facts.launch_app_epoch {
        Some(launched) if launched < requested || (launched > 0 && !policy.ask_authority) => Err(Refusal::new(
            RefusalCode::LaunchEpoch,
            format!("app epoch {requested}"),
            format!("a launch document with app epoch {launched}"),
        )),
        _ => Ok(()),
    }
}

/// Checks the GPU events (ADR 0050).
fn check_gpu(facts: &GpuFacts, rules: &GpuRules, request: &ReleaseRequest) -> Result<(), Refusal> {
    if !rules.policy_hashes.is_empty() && !facts.policy_hash.is_some_and(|hash| rules.policy_hashes.contains(&hash)) {
        let got = facts.policy_hash.map_or_else(|| "no GPU policy enforced during the boot".to_owned(), hex::encode);
        return Err(Refusal::new(RefusalCode::GpuPolicyNotAllowed, listed(&rules.policy_hashes), got));
    }
    let suffices = match facts.attestation {
        GpuAttestation::Confidential(count) => count >= u32::from(rules.devices_min),
        // dstack/0.6.7.md §11: a guest measures the event only after it has received these keys.
        GpuAttestation::Pending => {
            request.key_requests.iter().all(|key| matches!(key.class, KeyClass::Disk | KeyClass::Env | KeyClass::K256))
        }
        GpuAttestation::Absent | GpuAttestation::Unacceptable(_) => false,
    };
    if suffices || rules.devices_min == 0 {
        return Ok(());
    }
    let expected = format!("a gpu-attestation event with at least {} in confidential mode", rules.devices_min);
    Err(Refusal::new(RefusalCode::GpuNotAttested, expected, facts.attestation.to_string()))
}

/// The TCB rules of an app's policy, in the form that crate `attest` applies.
#[must_use]
pub fn tcb_policy(policy: &AppPolicy) -> TcbPolicy {
    let rules = &policy.tcb;
    let judged = TcbPolicy::allowing(&policy.tcb_allowed)
        .with_grace_ms(u64::from(rules.grace_s).saturating_mul(1000))
        .refusing_advisories(&rules.refused_advisories)
        .with_min_evaluation(rules.min_evaluation);
    if rules.accept_vlek { judged.accepting_vlek() } else { judged }
}

/// Checks a TCB against `policy`, for apps and nodes alike. `known`: when the cluster first pinned each `tcbDate`.
///
/// # Errors
/// [`RefusalCode::TcbNotAllowed`], [`RefusalCode::TcbGraceOver`], [`RefusalCode::TcbAdvisoryRefused`],
/// [`RefusalCode::TcbEvaluationLow`]; the text contains the numbers.
pub fn check_tcb(
    policy: &TcbPolicy,
    facts: &TcbFacts,
    known: &BTreeMap<UnixMillis, UnixMillis>,
    now: UnixMillis,
) -> Result<TcbAcceptance, Refusal> {
    policy.evaluate(&facts.with_pinned_dates(known), now).map_err(|error| {
        let code = match &error {
            AttestError::GuestPolicy { .. } => {
                let expected = "a report that the chip's own key signed (VCEK), or a policy that accepts VLEK";
                return Refusal::new(RefusalCode::TcbNotAllowed, expected, error.to_string());
            }
            AttestError::TcbGraceOver { .. } => RefusalCode::TcbGraceOver,
            AttestError::TcbAdvisory { .. } => RefusalCode::TcbAdvisoryRefused,
            AttestError::TcbEvaluation { .. } => RefusalCode::TcbEvaluationLow,
            _ => {
                let allowed: Vec<&str> = policy.allowed().iter().map(|status| status.name()).collect();
                return Refusal::new(RefusalCode::TcbNotAllowed, format!("one of {}", allowed.join(", ")), facts.status.name());
            }
        };
        let told = error.explain();
        Refusal::new(code, told.expected, format!("{} (unix ms: {error})", told.got))
    })
}

fn check_key_request(facts: &Facts, policy: &AppPolicy, key_request: &KeyRequest) -> Result<(), Refusal> {
    if !policy.classes.contains(&key_request.class) {
        let allowed: Vec<&str> = policy.classes.iter().map(|c| c.name()).collect();
        return Err(Refusal::new(RefusalCode::ClassNotAllowed, format!("one of {}", allowed.join(", ")), key_request.class.name()));
    }
    if facts.has_booted && policy.boot_only.contains(&key_request.class) {
        let got = format!("class {} for a guest whose log has system-ready", key_request.class.name());
        return Err(Refusal::new(RefusalCode::BootOnly, "a guest that boots", got));
    }
    match key_request.class {
        KeyClass::Disk => {
            // threshold.md §2.2: ctx equals the attested instance id, which is empty on Nitro.
            let instance: &[u8] = if facts.platform.binds_events() { &facts.instance_id } else { &[] };
            if key_request.ctx != instance {
                return Err(Refusal::new(RefusalCode::InstanceMismatch, hex::encode(instance), hex::encode(&key_request.ctx)));
            }
        }
        KeyClass::Custom => {
            let path = std::str::from_utf8(&key_request.ctx).unwrap_or_default();
            if !policy.paths.iter().any(|rule| rule.allows(path)) {
                return Err(Refusal::new(RefusalCode::PathNotAllowed, format!("{} path rules", policy.paths.len()), path));
            }
        }
        KeyClass::Env | KeyClass::K256 | KeyClass::P256 | KeyClass::File => {}
    }
    Ok(())
}

pub(crate) fn listed(hashes: &[[u8; 32]]) -> String {
    let shown: Vec<String> = hashes.iter().take(3).map(hex::encode).collect();
    let more = hashes.len().saturating_sub(3);
    let tail = if more > 0 { format!(" and {more} more") } else { String::new() };
    format!("one of {}{tail}", shown.join(", "))
}

#[cfg(test)]
mod tests;
