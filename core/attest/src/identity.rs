//! Platform-independent identity of a verified guest.
//!
//! It is a proof value: it has no serialization, and only this crate constructs it, from verified evidence.
//!
//! Source: dstack/attestation.md §7 (values per platform); threshold.md section 1.6 names the platforms.

use dstack_protocol::collateral::MissingItem;
use dstack_protocol::{AppId, Platform, TcbStatus, UnixMillis, binding};
use sha2::{Digest, Sha256};

use crate::{
    AttestError, GpuFacts, TcbAcceptance, TcbFacts,
    eventlog::{ProvenEvents, replay_runtime, tpm as tpm_log},
    gcp::{Instance, VerifiedVtpm, endorsement::Endorsed, endorsement_url},
    nitro::{VerifiedDocument, tpm as nitro_tpm},
    snp,
    tdx::VerifiedTd,
    tpm::Bank,
    wire::RuntimeEvent,
};

/// The identity of a guest whose evidence was verified.
///
/// On TDX every value is backed by the quote: registers directly, events through RTMR3. On Nitro the app id is the claim of the
/// enclave (nothing binds it), everything else is backed by the document; a policy ties the claim to the image.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VerifiedIdentity {
    platform: Platform,
    report_data: [u8; 64],
    measurement: Vec<u8>,
    platform_identity: Vec<u8>,
    device: Vec<u8>,
    app_id: Option<AppId>,
    compose_hash: Option<[u8; 32]>,
    instance_id: Vec<u8>,
    os_image_hash: Option<[u8; 32]>,
    firmware_svn: Option<u32>,
    /// PCR2 of a NitroTPM.
    pub(crate) drivers: Option<[u8; 48]>,
    key_provider: Vec<u8>,
    has_booted: bool,
    gpu: GpuFacts,
    launch_app_epoch: Option<u32>,
    mr_aggregated: [u8; 32],
    mr_system: [u8; 32],
    at_boot: AtBoot,
    tcb: TcbFacts,
    snp_tcb: Option<snp::ChipTcb>,
    tcb_acceptance: TcbAcceptance,
    earliest_expiry: UnixMillis,
    software_root: bool,
    evidence_hash: [u8; 32],
    statement_id: [u8; 32],
    collateral_used: CollateralUsed,
}

/// dstack's two hashes as they were when the guest had booted: no runtime event after `boot-mr-done`, no key provider (dstack/kms-api.md
/// §4, `boottime_mr`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct AtBoot {
    mr_aggregated: [u8; 32],
    mr_system: [u8; 32],
}

/// The collateral used for a verification. The platform module sets the issue date, and [`crate::verify`] the bundle id.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct CollateralUsed {
    collateral_id: [u8; 32],
    issued: Option<UnixMillis>,
}

impl VerifiedIdentity {
    /// Platform of the guest.
    #[must_use]
    pub const fn platform(&self) -> Platform {
        self.platform
    }

    /// The signed report data. Check it with [`Self::require_report_data`].
    #[must_use]
    pub const fn report_data(&self) -> &[u8; 64] {
        &self.report_data
    }

    /// Canonical measurement of the code:
    ///
    /// - TDX: MRTD ‖ RTMR0 ‖ RTMR1 ‖ RTMR2 ‖ compose hash (zero if absent), 224 bytes.
    /// - GCP TDX: the same, then PCR0 ‖ PCR2, 288 bytes.
    /// - Nitro: PCR0 ‖ PCR1 ‖ PCR2, 144 bytes.
    /// - NitroTPM: PCR4 ‖ PCR7 ‖ PCR12 ‖ compose hash, 176 bytes. PCR2 follows if the firmware has loaded a driver from outside itself.
    /// - SEV-SNP: launch measurement ‖ HOST_DATA, 80 bytes.
    #[must_use]
    pub fn measurement(&self) -> &[u8] {
        &self.measurement
    }

    /// Machine identifier: PPID (16 bytes) on TDX, PCR4 (48 bytes) on Nitro, module id (padded to 48 bytes) on NitroTPM, chip id (64 bytes)
    /// on SEV-SNP. The chip id of a VLEK-signed report may be zero. On Google Cloud it is the [`Instance`] (20 bytes), or the PPID if the
    /// attestation key names none.
    #[must_use]
    pub fn platform_identity(&self) -> &[u8] {
        &self.platform_identity
    }

    /// dstack application id, if the guest has one. A claim on Nitro ([`Platform::binds_events`]).
    #[must_use]
    pub const fn app_id(&self) -> Option<AppId> {
        self.app_id
    }

    /// Hash of the application's compose file; on Nitro the image's.
    #[must_use]
    pub const fn compose_hash(&self) -> Option<[u8; 32]> {
        self.compose_hash
    }

    /// Instance id: 20 bytes or empty.
    #[must_use]
    pub fn instance_id(&self) -> &[u8] {
        &self.instance_id
    }

    /// Hash of the OS image, if a hardware signature proves it:
    ///
    /// - TDX: `None`. The `os-image-hash` event is only a claim, so a policy pins [`Self::measurement`] instead.
    /// - GCP TDX: `None`. The host runs the TPM and could make it name an image that the TD did not boot.
    /// - Nitro: SHA-256 over PCR0 to PCR2.
    /// - NitroTPM: taken from the measurement document; `None` after a foreign driver, which can make that image run anything.
    /// - SEV-SNP: present only if the launch measurement was recomputed from a document of that image.
    #[must_use]
    pub const fn os_image_hash(&self) -> Option<[u8; 32]> {
        self.os_image_hash
    }

    /// The security version of the firmware, if the guest runs on Google Cloud and the collateral has Google's endorsement of its MRTD.
    #[must_use]
    pub const fn firmware_svn(&self) -> Option<u32> {
        self.firmware_svn
    }

    /// The endorsement that the collateral lacks for this guest on Google Cloud.
    #[must_use]
    pub fn missing_endorsement(&self) -> Option<MissingItem> {
        let is_missing = self.platform == Platform::GcpTdx && self.firmware_svn.is_none() && !self.software_root;
        self.measurement.get(..48).filter(|_| is_missing).map(|mrtd| MissingItem::Link(endorsement_url(mrtd)))
    }

    /// Records the endorsement of the firmware, if there is one.
    pub(crate) fn with_endorsement(mut self, endorsement: Option<Endorsed>) -> Self {
        if let Some(Endorsed { svn, expiry, has_software_root }) = endorsement {
            self.firmware_svn = Some(svn);
            self.earliest_expiry = self.earliest_expiry.min(expiry);
            self.software_root |= has_software_root;
        }
        self
    }

    /// Payload of event `key-provider` (JSON), or empty; on SEV-SNP made from the mr-config document.
    #[must_use]
    pub fn key_provider(&self) -> &[u8] {
        &self.key_provider
    }

    /// Whether evidence shows that the guest had booted (event `system-ready`). Always `false` where evidence carries no events of the boot
    /// ([`Platform::shows_boot`]).
    #[must_use]
    pub const fn has_booted(&self) -> bool {
        self.has_booted
    }

    /// The measured GPU policy, and the result of the guest's own GPU attestation.
    #[must_use]
    pub const fn gpu(&self) -> &GpuFacts {
        &self.gpu
    }

    /// The app epoch in the launch document of an SEV-SNP guest. The event `app-epoch` of other platforms is not read, because its encoding
    /// is unknown (dstack/0.6.7.md §15).
    #[must_use]
    pub const fn launch_app_epoch(&self) -> Option<u32> {
        self.launch_app_epoch
    }

    /// dstack's hash over all registers.
    #[must_use]
    pub const fn mr_aggregated(&self) -> [u8; 32] {
        self.mr_aggregated
    }

    /// dstack's hash over the boot registers and the key provider.
    #[must_use]
    pub const fn mr_system(&self) -> [u8; 32] {
        self.mr_system
    }

    /// [`Self::mr_aggregated`] when the guest had booted: without events after `boot-mr-done`.
    #[must_use]
    pub const fn mr_aggregated_at_boot(&self) -> [u8; 32] {
        self.at_boot.mr_aggregated
    }

    /// [`Self::mr_system`] when the guest had booted: without a key provider.
    #[must_use]
    pub const fn mr_system_at_boot(&self) -> [u8; 32] {
        self.at_boot.mr_system
    }

    /// dstack's raw device id: the PPID on Google Cloud, the unpadded module id on NitroTPM, and otherwise [`Self::platform_identity`].
    #[must_use]
    pub fn device(&self) -> &[u8] {
        &self.device
    }

    /// SHA-256 of [`Self::device`]. For a node this is the *host identity*, of which no two seats share one (ADR 0045).
    #[must_use]
    pub fn device_id(&self) -> [u8; 32] {
        Sha256::digest(self.device()).into()
    }

    /// TCB status, accepted by the policy given to [`crate::verify`].
    #[must_use]
    pub const fn tcb_status(&self) -> TcbStatus {
        self.tcb.status
    }

    /// The TCB facts, for evaluation under an app's own policy.
    #[must_use]
    pub const fn tcb(&self) -> &TcbFacts {
        &self.tcb
    }

    /// On SEV-SNP, [`snp::VerifiedReport::chip_tcb`].
    #[must_use]
    pub const fn snp_tcb(&self) -> Option<snp::ChipTcb> {
        self.snp_tcb
    }

    /// Grounds on which the policy given to [`crate::verify`] accepted the TCB. A grace period also limits [`Self::earliest_expiry`].
    #[must_use]
    pub const fn tcb_acceptance(&self) -> TcbAcceptance {
        self.tcb_acceptance
    }

    /// End of the grace period, if the policy given to [`crate::verify`] accepted an outdated TCB under one.
    #[must_use]
    pub const fn tcb_grace_until(&self) -> Option<UnixMillis> {
        self.tcb_acceptance.grace_until()
    }

    /// Advisories behind the status.
    #[must_use]
    pub fn advisory_ids(&self) -> &[String] {
        &self.tcb.advisory_ids
    }

    /// Expiry of this result: the earliest end of a certificate, CRL, collateral part, document age limit or grace period.
    #[must_use]
    pub const fn earliest_expiry(&self) -> UnixMillis {
        self.earliest_expiry
    }

    /// Whether the chain ended at a software root, in which case the TEE is emulated.
    #[must_use]
    pub const fn software_root(&self) -> bool {
        self.software_root
    }

    /// Hash of the evidence: `SHA-256("DKMS-V1-EVIDENCE" ‖ evidence)`.
    #[must_use]
    pub const fn evidence_hash(&self) -> [u8; 32] {
        self.evidence_hash
    }

    /// Encoding-independent id of the signed statement ([`binding::statement_id`]). On Google Cloud it covers only the TDX quote, which
    /// binds the guest's key.
    #[must_use]
    pub const fn statement_id(&self) -> [u8; 32] {
        self.statement_id
    }

    /// Id of the bundle used ([`crate::CollateralBundle::id`]), with which the verification can be reproduced.
    #[must_use]
    pub const fn collateral_id(&self) -> &[u8; 32] {
        &self.collateral_used.collateral_id
    }

    /// Issue date of the oldest frequently renewed collateral (TDX: TCB info, QE identity, PCK CRL); `None` on platforms without any.
    #[must_use]
    pub const fn collateral_issued(&self) -> Option<UnixMillis> {
        self.collateral_used.issued
    }

    pub(crate) const fn with_collateral_id(mut self, collateral_id: [u8; 32]) -> Self {
        self.collateral_used.collateral_id = collateral_id;
        self
    }

    /// Requires that the signed report data equals `expected`.
    ///
    /// # Errors
    /// [`AttestError::ReportData`].
    pub fn require_report_data(&self, expected: &[u8; 64]) -> Result<(), AttestError> {
        match self.report_data == *expected {
            true => Ok(()),
            false => Err(AttestError::ReportData),
        }
    }

    /// A SEV-SNP guest's identity: all of it is backed by the report, through HOST_DATA where the report has no field of its own.
    pub(crate) fn of_snp(guest: &snp::Guest, evidence: &[u8]) -> Self {
        let snp::Guest { verified, config, os_image_hash, tcb, acceptance } = guest;
        let report = verified.report();
        let measurement = [&report.measurement[..], &report.host_data].concat();
        let at_boot = AtBoot { mr_system: Sha256::digest(report.measurement).into(), mr_aggregated: Sha256::digest(&measurement).into() };
        Self {
            platform: Platform::SevSnp,
            report_data: report.report_data,
            mr_system: at_boot.mr_system,
            mr_aggregated: at_boot.mr_aggregated,
            at_boot,
            measurement,
            platform_identity: report.chip_id.to_vec(),
            device: report.chip_id.to_vec(),
            app_id: config.app_id,
            compose_hash: config.compose_hash,
            instance_id: config.instance_id.clone(),
            os_image_hash: *os_image_hash,
            key_provider: config.key_provider.clone(),
            gpu: GpuFacts { policy_hash: config.gpu_policy_hash, ..GpuFacts::default() },
            launch_app_epoch: config.app_epoch,
            has_booted: false,
            firmware_svn: None,
            drivers: None,
            tcb: tcb.clone(),
            snp_tcb: verified.chip_tcb(),
            tcb_acceptance: *acceptance,
            earliest_expiry: earliest_expiry(verified.earliest_expiry().0, *acceptance),
            software_root: verified.software_root(),
            evidence_hash: binding::evidence_hash(evidence),
            statement_id: verified.statement_id(),
            collateral_used: CollateralUsed::default(),
        }
    }

    /// A TD's identity. `platform` is TDX or GCP TDX.
    pub(crate) fn of_td(
        platform: Platform,
        td: &VerifiedTd,
        tcb_acceptance: TcbAcceptance,
        events: &ProvenEvents,
        evidence: &[u8],
    ) -> Result<Self, AttestError> {
        let body = td.body();
        let [rtmr0, rtmr1, rtmr2, rtmr3] = &body.rtmr;
        let boot = [&body.mr_td, rtmr0, rtmr1, rtmr2].map(|register| &register[..]).concat();
        let compose_hash = events.exact::<32>("compose-hash", "compose-hash event")?;
        let key_provider = events.payload("key-provider").unwrap_or_default().to_vec();
        let owners = [&body.mr_config_id, &body.mr_owner, &body.mr_owner_config].map(|register| &register[..]).concat();
        let owners: &[u8] = if owners.iter().any(|byte| *byte != 0) { &owners } else { &[] };
        let aggregated = |rtmr3: &[u8; 48]| Sha256::new().chain_update(&boot).chain_update(rtmr3).chain_update(owners).finalize().into();
        let system = |provider: &[u8]| Sha256::new().chain_update(&boot).chain_update(key_provider_hash(provider)).finalize().into();
        Ok(Self {
            platform,
            report_data: body.report_data,
            measurement: [&boot[..], &compose_hash.unwrap_or_default()].concat(),
            platform_identity: td.pck().ppid.to_vec(),
            device: td.pck().ppid.to_vec(),
            app_id: events.exact("app-id", "app-id event")?.map(AppId),
            compose_hash,
            instance_id: instance_id(events)?,
            // dstack/attestation.md §6 ties the image to the boot registers. The `os-image-hash` event only repeats a value from the guest
            // or its KMS, and may be empty.
            os_image_hash: None,
            mr_system: system(&key_provider),
            mr_aggregated: aggregated(rtmr3),
            at_boot: AtBoot { mr_system: system(&[]), mr_aggregated: aggregated(&events.boot_register()) },
            key_provider,
            has_booted: events.is_ready(),
            firmware_svn: None,
            drivers: None,
            gpu: GpuFacts::of(events),
            launch_app_epoch: None,
            tcb: td.tcb().facts(),
            snp_tcb: None,
            tcb_acceptance,
            earliest_expiry: earliest_expiry(td.earliest_expiry_ms(), tcb_acceptance),
            software_root: td.software_root(),
            evidence_hash: binding::evidence_hash(evidence),
            statement_id: td.statement_id(),
            collateral_used: CollateralUsed { issued: Some(UnixMillis(td.collateral_issued_ms())), ..CollateralUsed::default() },
        })
    }

    /// A TD's identity with the additions of its Google Cloud vTPM (dstack/attestation.md §7). The image named by the vTPM affects only
    /// `mr_system`.
    pub(crate) fn of_gcp(
        td: &VerifiedTd,
        tcb_acceptance: TcbAcceptance,
        vtpm: &VerifiedVtpm,
        events: &ProvenEvents,
        evidence: &[u8],
    ) -> Result<Self, AttestError> {
        let own = Self::of_td(Platform::GcpTdx, td, tcb_acceptance, events, evidence)?;
        let image = vtpm.os_image_hash().map(Vec::from).unwrap_or_default();
        let pcrs = [&vtpm.firmware()[..], vtpm.kernel()].concat();
        let aggregated = |runtime: &[u8]| Sha256::new().chain_update(&pcrs).chain_update(runtime).finalize().into();
        let system = |provider: &[u8]| Sha256::new().chain_update(&image).chain_update(key_provider_hash(provider)).finalize().into();
        Ok(Self {
            measurement: [&own.measurement[..], &pcrs].concat(),
            platform_identity: vtpm.instance().map_or(own.platform_identity, Instance::platform_identity),
            mr_system: system(&own.key_provider),
            mr_aggregated: aggregated(vtpm.runtime()),
            at_boot: AtBoot {
                mr_system: system(&[]),
                mr_aggregated: aggregated(&tpm_log::replay_runtime(events.boot_events(), Bank::Sha256)),
            },
            earliest_expiry: own.earliest_expiry.min(vtpm.earliest_expiry()),
            software_root: own.software_root || vtpm.software_root(),
            ..own
        })
    }

    /// The identity of an EC2 instance with a NitroTPM.
    pub(crate) fn of_nitro_tpm(
        document: &VerifiedDocument,
        events: &ProvenEvents,
        os_image_hash: Option<[u8; 32]>,
        evidence: &[u8],
    ) -> Result<Self, AttestError> {
        let compose_hash = events.exact::<32>("compose-hash", "compose-hash event")?;
        let key_provider = events.payload("key-provider").unwrap_or_default().to_vec();
        let boot = document.image();
        let foreign_drivers = nitro_tpm::foreign_drivers(document)?;
        let aggregated = |events| Sha256::new().chain_update(boot).chain_update(replay_runtime(events)).finalize().into();
        let system = |provider: &[u8]| Sha256::new().chain_update(boot).chain_update(key_provider_hash(provider)).finalize().into();
        Ok(Self {
            platform: Platform::NitroTpm,
            report_data: *document.report_data()?,
            measurement: [&boot[..], &compose_hash.unwrap_or_default(), foreign_drivers].concat(),
            platform_identity: instance_name(document.module_id())?,
            device: document.module_id().into(),
            app_id: events.exact("app-id", "app-id event")?.map(AppId),
            compose_hash,
            instance_id: instance_id(events)?,
            os_image_hash: os_image_hash.filter(|_| foreign_drivers.is_empty()),
            mr_system: system(&key_provider),
            mr_aggregated: aggregated(events.all()),
            at_boot: AtBoot { mr_system: system(&[]), mr_aggregated: aggregated(events.boot_events()) },
            key_provider,
            has_booted: events.is_ready(),
            firmware_svn: None,
            drivers: document.pcrs().pcr(2).copied(),
            gpu: GpuFacts::of(events),
            launch_app_epoch: None,
            tcb: TcbFacts::none(),
            snp_tcb: None,
            tcb_acceptance: TcbAcceptance::Current,
            earliest_expiry: document.earliest_expiry(),
            software_root: document.software_root(),
            evidence_hash: binding::evidence_hash(evidence),
            statement_id: document.statement_id(),
            collateral_used: CollateralUsed::default(),
        })
    }

    /// An enclave's identity; `claimed` are the runtime events beside the document, bound by nothing.
    pub(crate) fn of_enclave(document: &VerifiedDocument, claimed: &[RuntimeEvent], evidence: &[u8]) -> Result<Self, AttestError> {
        let image_hash = document.image_hash();
        let app_id = claimed.iter().find(|event| event.event == "app-id").map(|event| <[u8; 20]>::try_from(&event.payload[..]));
        let app_id =
            app_id.transpose().map_err(|_| AttestError::Field { field: "app-id event", why: "of another size than it must be" })?;
        Ok(Self {
            platform: Platform::Nitro,
            report_data: *document.report_data()?,
            measurement: document.image().to_vec(),
            platform_identity: document.parent()?.to_vec(),
            device: document.parent()?.to_vec(),
            app_id: app_id.map(AppId),
            compose_hash: Some(image_hash),
            instance_id: Vec::new(),
            os_image_hash: Some(image_hash),
            key_provider: Vec::new(),
            gpu: GpuFacts::default(),
            launch_app_epoch: None,
            has_booted: false,
            firmware_svn: None,
            drivers: None,
            mr_aggregated: image_hash,
            mr_system: image_hash,
            at_boot: AtBoot { mr_aggregated: image_hash, mr_system: image_hash },
            tcb: TcbFacts::none(),
            snp_tcb: None,
            tcb_acceptance: TcbAcceptance::Current,
            earliest_expiry: document.earliest_expiry(),
            software_root: document.software_root(),
            evidence_hash: binding::evidence_hash(evidence),
            statement_id: document.statement_id(),
            collateral_used: CollateralUsed::default(),
        })
    }
}

/// Pads a NitroTPM's module id with zeros. dstack's device id is the hash of the unpadded id.
fn instance_name(module_id: &str) -> Result<Vec<u8>, AttestError> {
    let mut name = module_id.as_bytes().to_vec();
    let size_bytes = Platform::NitroTpm.identity_bytes();
    if name.len() > size_bytes || name.last() == Some(&0) {
        return Err(AttestError::Field { field: "module_id", why: "too long for a platform identity, or ends in zero" });
    }
    name.resize(size_bytes, 0);
    Ok(name)
}

/// Limits the expiry to the first millisecond after the grace period, if there is one.
fn earliest_expiry(evidence_ms: u64, acceptance: TcbAcceptance) -> UnixMillis {
    let grace_ms = acceptance.grace_until().map_or(u64::MAX, |until| until.0.saturating_add(1));
    UnixMillis(evidence_ms.min(grace_ms))
}

fn instance_id(events: &ProvenEvents) -> Result<Vec<u8>, AttestError> {
    let payload = events.payload("instance-id").unwrap_or_default();
    match payload.len() {
        0 | 20 => Ok(payload.to_vec()),
        _ => Err(AttestError::Field { field: "instance-id event", why: "neither empty nor 20 bytes" }),
    }
}

/// dstack/attestation.md §7: `H256(key_provider_info)`, or 32 zero bytes when that is empty.
fn key_provider_hash(key_provider: &[u8]) -> [u8; 32] {
    match key_provider.is_empty() {
        true => [0; 32],
        false => Sha256::digest(key_provider).into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{eventlog, wire::EventVersion};

    #[test]
    fn events_that_name_a_guest_have_their_sizes() {
        let proven = |name: &str, payload: &[u8]| {
            let events = [RuntimeEvent { event: name.to_owned(), payload: payload.to_vec(), version: EventVersion::V1 }];
            eventlog::prove(&events, &eventlog::replay_runtime(&events)).unwrap()
        };
        assert_eq!(proven("app-id", &[1; 20]).exact::<20>("app-id", "app-id event"), Ok(Some([1; 20])));
        let short = proven("app-id", &[1; 19]).exact::<20>("app-id", "app-id event");
        assert!(matches!(short, Err(AttestError::Field { field: "app-id event", .. })));
        assert_eq!(instance_id(&proven("instance-id", &[])), Ok(Vec::new()));
        assert!(matches!(instance_id(&proven("instance-id", &[1; 19])), Err(AttestError::Field { field: "instance-id event", .. })));
    }

    #[test]
    fn a_verdict_ends_with_the_grace_it_rests_on() {
        let grace = TcbAcceptance::Grace { until: UnixMillis(700) };
        assert_eq!(earliest_expiry(900, TcbAcceptance::Warn), UnixMillis(900));
        assert_eq!(earliest_expiry(900, grace), UnixMillis(701));
        assert_eq!(earliest_expiry(600, grace), UnixMillis(600));
    }
}
