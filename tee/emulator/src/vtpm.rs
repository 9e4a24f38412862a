//! The emulated vTPM of a Google Cloud instance, for nodes.
//!
//! It has no boot log, so its evidence names no OS image. Source: dstack/attestation.md §5.2; TPM 2.0 Library, Part 2, `TPMS_ATTEST`.

use dstack_attest::TcbPolicy;
use dstack_attest::eventlog::tpm::replay_runtime;
use dstack_attest::gcp::Instance;
use dstack_attest::tpm::Bank;
use dstack_attest::wire::{Attestation, PcrValue, PlatformEvidence, TpmPlatform, TpmQuote};
use dstack_secret::Secret;
use rcgen::DnType;
use sha2::{Digest as _, Sha256};

use crate::der;
use crate::error::EmulatorError;
use crate::key::{Key as _, P256Key, derive_public};
use crate::validity::Validity;
use crate::x509::{Certified, Role, Template};

const PROJECT_NUMBER: u16 = 4711;
const KERNEL: [u8; 32] = [2; 32];

pub(crate) struct Vtpm {
    pub(crate) instance: Instance,
    /// PCR2.
    pub(crate) kernel: [u8; 32],
    attestation_key: Certified<P256Key>,
}

impl Vtpm {
    /// The vTPM of the instance `name`. It does not depend on the host.
    pub(crate) fn new(name: &str, root: &Certified<P256Key>, secret: &Secret<32>, validity: Validity) -> Result<Self, EmulatorError> {
        let mut id: [u8; 8] = derive_public(secret, &[b"instance id", name.as_bytes()]);
        // A positive DER integer of exactly eight bytes.
        id[0] = 0x40;
        let text = |text: &str| der::tagged(0x0c, text.as_bytes());
        let in_production = der::tagged(0xa0, &der::sequence(&[der::tagged(0xa1, &der::boolean(true))]));
        let info = [text("nowhere-a"), der::integer(PROJECT_NUMBER), text("software"), der::tagged(0x02, &id), text(name), in_production];
        let template = Template {
            subject: vec![(DnType::CommonName, "Software vTPM Attestation Key".to_owned())],
            role: Role::Signer,
            crl_url: None,
            extension: Some((vec![1, 3, 6, 1, 4, 1, 11129, 2, 1, 21], der::sequence(&info))),
            validity,
        };
        Ok(Self {
            instance: Instance { project_number: PROJECT_NUMBER.into(), instance_id: u64::from_be_bytes(id) },
            kernel: KERNEL,
            attestation_key: root.issue(template, P256Key::derive(secret, &[b"vtpm", name.as_bytes()]))?,
        })
    }

    /// `PCR0 ‖ PCR2`.
    pub(crate) fn boot_pcrs(&self) -> Vec<u8> {
        [firmware(), self.kernel].concat()
    }

    /// Adds the TPM half to the evidence of a TD.
    pub(crate) fn complete(&self, td_evidence: &[u8]) -> Vec<u8> {
        let attestation = Attestation::decode(td_evidence).expect("the host encodes valid evidence");
        let PlatformEvidence::Tdx(td) = attestation.platform else { return td_evidence.to_vec() };
        let pcrs = [self.boot_pcrs(), replay_runtime(&attestation.runtime_events, Bank::Sha256)].concat();
        // Magic, type and signer; extra data; clock and firmware version; PCRs 0, 2 and 14 of the SHA-256 bank; their digest.
        let mut message = b"\xffTCG\x80\x18\0\x02\0\x0b\0\x20".to_vec();
        message.extend(Sha256::digest(&td.quote));
        message.extend([0; 25]);
        message.extend([0, 0, 0, 1, 0, 0x0b, 3, 0x05, 0x40, 0, 0, 32]);
        message.extend(Sha256::digest(&pcrs));
        let signature = self.attestation_key.key.sign_raw(&message);
        let (r, s) = signature.split_at(32);
        let value = |(index, value): (u32, &[u8])| PcrValue { index, algorithm: "sha256".to_owned(), value: value.to_vec() };
        let quote = TpmQuote {
            message,
            signature: [&[0, 0x18, 0, 0x0b, 0, 32], r, &[0, 32], s].concat(),
            pcr_values: [0, 2, 14].into_iter().zip(pcrs.chunks(32)).map(value).collect(),
            ak_cert: self.attestation_key.der.clone(),
            platform: TpmPlatform::Gcp,
            event_log: Vec::new(),
        };
        Attestation { platform: PlatformEvidence::GcpTdx(td, quote), config: String::new(), ..attestation }.encode()
    }
}

/// `PCR0 ‖ PCR2` of an emulated instance by default, which follow the TD's registers in its measurement.
pub fn boot_pcrs() -> Vec<u8> {
    [firmware(), KERNEL].concat()
}

fn firmware() -> [u8; 32] {
    *TcbPolicy::default().google_firmware().first().expect("the default policy lists a firmware")
}
