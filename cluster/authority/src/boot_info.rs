//! Description of a guest for the authority.
//!
//! Never: describes a guest by a value that was not verified.
//! Source: dstack/kms-api.md §9.2; dstack/attestation.md §7.

use dstack_attest::VerifiedIdentity;
use dstack_attest::snp::ChipTcb;
use dstack_protocol::{AppId, Platform};
use serde::Serialize;
use sha2::{Digest as _, Sha256};

/// dstack's name of an enclave's platform.
const NITRO: &str = "dstack-nitro-enclave";

/// The members that all authorization requests share: camelCase, byte values in lower-case hex without a prefix.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct BootInfo {
    /// dstack's name of the platform.
    pub tee_variant: &'static str,
    /// 32 bytes.
    pub mr_aggregated: String,
    /// 32 bytes, or empty where neither the evidence proves one nor an operator knows the boot registers.
    pub os_image_hash: String,
    /// 32 bytes.
    pub mr_system: String,
    /// 20 bytes.
    pub app_id: String,
    /// 32 bytes.
    pub compose_hash: String,
    /// 20 bytes or empty.
    pub instance_id: String,
    /// 32 bytes, a digest on every platform: the raw chip id, as upstream sends it for SEV-SNP, is refused by its own authorities.
    pub device_id: String,
    /// Hex of a JSON text, or empty.
    pub key_provider_info: String,
    /// Intel's text; empty in a Nitro enclave.
    pub tcb_status: &'static str,
    /// Advisories behind the status.
    pub advisory_ids: Vec<String>,
    /// On SEV-SNP, the facts by which the authority's minimum TCBs decide `tcb_status`.
    #[serde(skip)]
    pub snp_tcb: Option<ChipTcb>,
}

impl BootInfo {
    /// Describes a verified guest that runs this OS image. `None` if it has no app id or compose hash, or if dstack has no name for its
    /// platform.
    #[must_use]
    pub fn of(identity: &VerifiedIdentity, os_image_hash: Option<[u8; 32]>) -> Option<Self> {
        Self::of_node(identity, os_image_hash).filter(|_| names_an_app(identity))
    }

    /// Describes a KMS node. Authorities judge it by its measurement, so zeros stand in for a missing app id or compose hash.
    #[must_use]
    pub fn of_node(identity: &VerifiedIdentity, os_image_hash: Option<[u8; 32]>) -> Option<Self> {
        Self::with(identity, os_image_hash, identity.mr_aggregated(), identity.mr_system(), identity.key_provider())
    }

    /// Describes the guest as it booted, which `SignCert` authorizes (dstack/kms-api.md §4, `boottime_mr`): without runtime events after
    /// `boot-mr-done`, and without a key provider.
    #[must_use]
    pub fn at_boot(identity: &VerifiedIdentity, os_image_hash: Option<[u8; 32]>) -> Option<Self> {
        Self::with(identity, os_image_hash, identity.mr_aggregated_at_boot(), identity.mr_system_at_boot(), &[])
            .filter(|_| names_an_app(identity))
    }

    /// A guest of this app that no authority approves, because its measurements are zeros. The denial tells what the authority knows.
    pub(crate) fn placeholder(app_id: &AppId) -> Self {
        let zeros = hex::encode([0; 32]);
        Self {
            tee_variant: "dstack-tdx",
            mr_aggregated: zeros.clone(),
            os_image_hash: zeros.clone(),
            mr_system: zeros.clone(),
            app_id: hex::encode(app_id.0),
            compose_hash: zeros.clone(),
            instance_id: String::new(),
            device_id: zeros,
            key_provider_info: String::new(),
            tcb_status: "",
            advisory_ids: Vec::new(),
            snp_tcb: None,
        }
    }

    /// The same guest under the device id of dstack KMS 0.5.x and 0.6.0, if that differs. Those versions derive an enclave's device id from
    /// the first letter of its module id (dstack/attestation.md §7).
    pub(crate) fn by_older_device_id(&self) -> Option<Self> {
        (self.tee_variant == NITRO).then(|| Self { device_id: hex::encode(Sha256::digest(b"i")), ..self.clone() })
    }

    fn with(
        identity: &VerifiedIdentity,
        os_image_hash: Option<[u8; 32]>,
        mr_aggregated: [u8; 32],
        mr_system: [u8; 32],
        key_provider: &[u8],
    ) -> Option<Self> {
        let tee_variant = identity.platform().tee_variant()?;
        let tcb_status = match identity.platform() {
            Platform::NitroTpm => "UpToDate",
            _ => identity.tcb_status().name(),
        };
        Some(Self {
            tee_variant,
            mr_aggregated: hex::encode(mr_aggregated),
            os_image_hash: os_image_hash.map(hex::encode).unwrap_or_default(),
            mr_system: hex::encode(mr_system),
            app_id: hex::encode(identity.app_id().map_or([0; 20], |app_id| app_id.0)),
            compose_hash: hex::encode(identity.compose_hash().unwrap_or_default()),
            instance_id: hex::encode(identity.instance_id()),
            device_id: hex::encode(identity.device_id()),
            key_provider_info: hex::encode(key_provider),
            tcb_status,
            advisory_ids: identity.advisory_ids().to_vec(),
            snp_tcb: identity.snp_tcb(),
        })
    }
}

fn names_an_app(identity: &VerifiedIdentity) -> bool {
    identity.app_id().is_some() && identity.compose_hash().is_some()
}
