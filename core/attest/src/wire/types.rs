//! Decoded form of a versioned attestation, and its size limits.
//!
//! Source: dstack/attestation.md §2.

use dstack_protocol::Platform;

/// Largest versioned attestation, in bytes (dstack/attestation.md §2).
pub const ATTESTATION_BYTES_MAX: usize = 10 << 20;
/// Largest certificate that carries an attestation, in bytes.
pub(crate) const CERTIFICATE_BYTES_MAX: usize = ATTESTATION_BYTES_MAX + (64 << 10);
/// Maximum number of events of one log. A real log has about 30; an application may append some.
pub const EVENTS_MAX: usize = 16_384;
/// Maximum number of certificates of a SEV-SNP chain, and most PCR values of a TPM quote.
pub const ITEMS_MAX: usize = 64;
/// `event_type` of runtime events: those that dstack or an application measures after boot (dstack/attestation.md §4).
pub const RUNTIME_EVENT_TYPE: u32 = 0x0800_0001;

/// A decoded versioned attestation, the same for both encodings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Attestation {
    /// The hardware-signed evidence and its supporting data.
    pub platform: PlatformEvidence,
    /// Copy of the report data; must equal the one that the hardware signed.
    pub report_data: [u8; 64],
    /// Runtime events in the order they were measured.
    pub runtime_events: Vec<RuntimeEvent>,
    /// VmConfig JSON; may be empty. The hardware does not sign it.
    pub config: String,
    /// Stack `dstack-pod`: the text that `report_data` = SHA-512("app-data:" ‖ text) was made of. V1 only.
    pub report_data_payload: Option<String>,
}

/// Unverified evidence of one platform.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PlatformEvidence {
    /// Intel TDX.
    Tdx(TdxEvidence),
    /// Intel TDX on Google Cloud, with its vTPM.
    GcpTdx(TdxEvidence, TpmQuote),
    /// AWS Nitro Enclave.
    NitroEnclave {
        /// COSE_Sign1 of the NSM.
        nsm_quote: Vec<u8>,
    },
    /// AMD SEV-SNP.
    SevSnp {
        /// Attestation report.
        report: Vec<u8>,
        /// Certificates, or none.
        cert_chain: Vec<Vec<u8>>,
        /// MrConfigV3 document.
        mr_config: String,
    },
    /// AWS NitroTPM.
    NitroTpm {
        /// COSE_Sign1 of the TPM's vendor command.
        attestation_doc: Vec<u8>,
    },
}

impl PlatformEvidence {
    /// The platform that the evidence claims.
    #[must_use]
    pub const fn platform(&self) -> Platform {
        match self {
            Self::Tdx(_) => Platform::Tdx,
            Self::GcpTdx(..) => Platform::GcpTdx,
            Self::NitroEnclave { .. } => Platform::Nitro,
            Self::SevSnp { .. } => Platform::SevSnp,
            Self::NitroTpm { .. } => Platform::NitroTpm,
        }
    }
}

/// A TD quote and its event log.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct TdxEvidence {
    /// DCAP quote.
    pub quote: Vec<u8>,
    /// Boot and runtime events.
    pub event_log: Vec<TdxEvent>,
}

/// Digest scheme of a runtime event (dstack/attestation.md §4).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum EventVersion {
    /// Over `LE32(event_type) ‖ ":" ‖ name ‖ ":" ‖ payload`.
    #[default]
    V1,
    /// Over canonical JSON.
    V2,
}

/// A named payload measured at run time.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RuntimeEvent {
    /// Event name, for example `app-id`.
    pub event: String,
    /// The measured bytes.
    pub payload: Vec<u8>,
    /// Digest scheme.
    pub version: EventVersion,
}

/// One entry of a TD's event log.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct TdxEvent {
    /// Register: 0 to 3 for RTMR0 to RTMR3.
    pub imr: u32,
    /// TCG event type, or [`RUNTIME_EVENT_TYPE`].
    pub event_type: u32,
    /// SHA-384; empty in a stripped runtime event.
    pub digest: Vec<u8>,
    /// Name; empty for most boot events.
    pub event: String,
    /// Payload; empty in a stripped boot event.
    pub event_payload: Vec<u8>,
    /// Digest scheme.
    pub version: EventVersion,
    /// Preimage of `digest`, carried by V2 events. SCALE V0 cannot encode it.
    pub preimage: Option<Vec<u8>>,
}

impl TdxEvent {
    /// Whether dstack or an application measured it after boot.
    #[must_use]
    pub const fn is_runtime(&self) -> bool {
        self.event_type == RUNTIME_EVENT_TYPE
    }
}

/// Runtime events of a log, in order.
#[must_use]
pub fn runtime_events_of(log: &[TdxEvent]) -> Vec<RuntimeEvent> {
    let runtime = log.iter().filter(|event| event.is_runtime());
    runtime.map(|event| RuntimeEvent { event: event.event.clone(), payload: event.event_payload.clone(), version: event.version }).collect()
}

/// Quote of a vTPM (GCP).
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct TpmQuote {
    /// TPMS_ATTEST.
    pub message: Vec<u8>,
    /// TPMT_SIGNATURE.
    pub signature: Vec<u8>,
    /// Values of the quoted PCRs.
    pub pcr_values: Vec<PcrValue>,
    /// Certificate of the attestation key, DER.
    pub ak_cert: Vec<u8>,
    /// Platform that produced the quote.
    pub platform: TpmPlatform,
    /// Events by PCR, for replay.
    pub event_log: Vec<TpmEvent>,
}

/// One PCR of a TPM quote.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct PcrValue {
    /// PCR number.
    pub index: u32,
    /// Bank name, for example `sha256`.
    pub algorithm: String,
    /// Value of the PCR, of the bank's digest size.
    pub value: Vec<u8>,
}

/// One event of a TPM log.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct TpmEvent {
    /// PCR it was extended into.
    pub pcr_index: u32,
    /// Digest that was extended.
    pub digest: Vec<u8>,
}

/// Platform of a TPM quote. The discriminant is its SCALE index.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum TpmPlatform {
    /// A dstack host.
    #[default]
    Dstack = 0,
    /// Google Cloud.
    Gcp = 1,
    /// AWS Nitro Enclave.
    NitroEnclave = 2,
    /// AWS EC2.
    AwsEc2 = 3,
}

impl TpmPlatform {
    const ALL: [Self; 4] = [Self::Dstack, Self::Gcp, Self::NitroEnclave, Self::AwsEc2];

    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Dstack => "Dstack",
            Self::Gcp => "Gcp",
            Self::NitroEnclave => "NitroEnclave",
            Self::AwsEc2 => "AwsEc2",
        }
    }

    pub(super) fn from_index(index: u64) -> Option<Self> {
        Self::ALL.into_iter().find(|platform| *platform as u64 == index)
    }

    /// Upper or lower case, with or without hyphens and underscores: writers differ.
    pub(super) fn from_name(name: &str) -> Option<Self> {
        let plain = |text: &str| text.chars().filter(|c| !matches!(c, '-' | '_')).map(|c| c.to_ascii_lowercase()).collect::<String>();
        Self::ALL.into_iter().find(|platform| plain(platform.name()) == plain(name))
    }
}
