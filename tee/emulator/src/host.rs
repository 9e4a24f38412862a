//! The hardware of one emulated TDX or Nitro machine: identity, quotes and platform keys.
//!
//! The caller supplies the measured workload and the time.

use dstack_protocol::{Platform, UnixMillis};
use dstack_secret::Secret;
use dstack_tee::software::protocol::{Boot, Booted, Description, EmulatedPlatform, HexBytes, PROTOCOL_VERSION};
use serde_json::json;
use sha2::{Digest as _, Sha256};

use crate::error::EmulatorError;
use crate::eventlog::{RuntimeEvent, json_log};
use crate::evidence;
use crate::key::derive_secret;
use crate::measure::{Guest, Measured};
use crate::nitro::EnclaveHost;
use crate::roots::SoftwareRoots;
use crate::tdx::{PlatformSpec, QuoteFormat, QuotingEnclave};
use crate::vtpm::Vtpm;

/// An emulated machine. The same roots and name give the same identity and the same platform keys.
pub struct Host {
    name: String,
    hardware: Hardware,
    /// Present on Google Cloud.
    vtpm: Option<Vtpm>,
    /// None on a machine without a measurement-bound key.
    sealing: Option<Secret<32>>,
    root_der: Vec<u8>,
    collateral: Option<String>,
    /// MRTD and RTMR0 to RTMR2 of every node on this TD, in place of those of its executable.
    booted: Option<[[u8; 48]; 4]>,
}

enum Hardware {
    Tdx { enclave: Box<QuotingEnclave>, format: QuoteFormat },
    Nitro(Box<EnclaveHost>),
}

/// A quote with its event log and VM configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Attested {
    /// TDX quote or NSM document.
    pub quote: Vec<u8>,
    /// Runtime events: measured on TDX, claimed on Nitro.
    pub events: Vec<RuntimeEvent>,
    /// The log of the guest API: a JSON array, empty on Nitro.
    pub event_log: String,
    /// VmConfig JSON; empty for a node on TDX.
    pub vm_config: String,
}

impl Host {
    /// A TDX machine, up to date, quotes of version 4.
    pub fn tdx(name: &str, roots: &SoftwareRoots) -> Result<Self, EmulatorError> {
        Self::tdx_with(name, roots, roots.platform(name), QuoteFormat::V4)
    }

    /// A TDX machine of the given platform and quote format.
    pub fn tdx_with(name: &str, roots: &SoftwareRoots, platform: PlatformSpec, format: QuoteFormat) -> Result<Self, EmulatorError> {
        let enclave = Box::new(roots.quoting_enclave(name, platform, roots.validity())?);
        Ok(Self {
            name: name.to_owned(),
            hardware: Hardware::Tdx { enclave, format },
            vtpm: None,
            booted: None,
            sealing: Some(roots.sealing_secret(name)),
            root_der: roots.tdx_root_der().to_vec(),
            collateral: Some(String::from_utf8_lossy(roots.bundle()).into_owned()),
        })
    }

    /// A Nitro machine.
    pub fn nitro(name: &str, roots: &SoftwareRoots) -> Result<Self, EmulatorError> {
        Ok(Self {
            name: name.to_owned(),
            hardware: Hardware::Nitro(Box::new(roots.enclave_host(name)?)),
            vtpm: None,
            booted: None,
            sealing: Some(roots.sealing_secret(name)),
            root_der: roots.nitro_root_der().to_vec(),
            collateral: None,
        })
    }

    /// The Google Cloud instance `name` on this TDX machine. It has no platform key.
    pub fn with_instance(self, name: &str, roots: &SoftwareRoots) -> Result<Self, EmulatorError> {
        Ok(Self { vtpm: Some(roots.vtpm(name)?), ..self.without_platform_key() })
    }

    /// This TD after the boot of a disk, which has left MRTD and RTMR0 to RTMR2 as `registers`.
    #[must_use]
    pub fn booted_as(self, registers: Option<[[u8; 48]; 4]>) -> Self {
        Self { booted: registers, ..self }
    }

    /// This instance after the boot of a disk, which has left `pcr2` in its vTPM.
    #[must_use]
    pub fn with_pcr2(mut self, pcr2: Option<[u8; 32]>) -> Self {
        if let Some((vtpm, pcr2)) = self.vtpm.as_mut().zip(pcr2) {
            vtpm.kernel = pcr2;
        }
        self
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    /// Platform, as the device protocol names it.
    pub fn emulated(&self) -> EmulatedPlatform {
        match self.hardware {
            Hardware::Tdx { .. } if self.vtpm.is_some() => EmulatedPlatform::GcpTdx,
            Hardware::Tdx { .. } => EmulatedPlatform::Tdx,
            Hardware::Nitro(_) => EmulatedPlatform::Nitro,
        }
    }

    /// Platform, as evidence names it.
    pub fn platform(&self) -> Platform {
        self.emulated().platform()
    }

    /// The platform identity: PPID, PCR4 or Google Cloud instance.
    pub fn identity(&self) -> Vec<u8> {
        self.vtpm.as_ref().map_or_else(|| self.device(), |vtpm| vtpm.instance.platform_identity())
    }

    /// The host identity: SHA-256 of the PPID or of PCR4.
    pub fn device_id(&self) -> [u8; 32] {
        Sha256::digest(self.device()).into()
    }

    fn device(&self) -> Vec<u8> {
        match &self.hardware {
            Hardware::Tdx { enclave, .. } => enclave.platform().ppid.to_vec(),
            Hardware::Nitro(host) => host.pcr4().to_vec(),
        }
    }

    /// DER of the software root that this machine's evidence chains to.
    pub fn root_der(&self) -> &[u8] {
        &self.root_der
    }

    /// Collateral bundle JSON; `None` on Nitro.
    pub fn collateral(&self) -> Option<&str> {
        self.collateral.as_deref()
    }

    /// Canonical measurement of what runs here: 224 bytes on TDX, 288 on Google Cloud, 144 on Nitro.
    pub fn measurement(&self, measured: &Measured) -> Vec<u8> {
        let td = || self.booted.map_or_else(|| measured.tdx_measurement(), |registers| [registers.as_flattened(), &[0; 32]].concat());
        match self.hardware {
            Hardware::Tdx { .. } => [td(), self.vtpm.as_ref().map(Vtpm::boot_pcrs).unwrap_or_default()].concat(),
            Hardware::Nitro(_) => measured.nitro_measurement(),
        }
    }

    /// The identity that a verifier will see; `None` for a node.
    pub fn booted(&self, measured: &Measured) -> Option<Booted> {
        match measured {
            Measured::Executable(_) | Measured::Started(_) | Measured::Foreign(_) => None,
            Measured::Guest(guest) => Some(self.identity_of(guest)),
        }
    }

    /// Boots a guest. Returns its measured state, and the identity that a verifier will see.
    pub fn boot(&self, boot: &Boot) -> (Measured, Booted) {
        let guest = Guest::new(boot);
        let booted = self.identity_of(&guest);
        (Measured::Guest(Box::new(guest)), booted)
    }

    fn identity_of(&self, guest: &Guest) -> Booted {
        match self.hardware {
            Hardware::Tdx { .. } => guest.booted_tdx(),
            Hardware::Nitro(_) => guest.booted_nitro(),
        }
    }

    /// The answer to `Describe` while `measured` runs on this machine.
    pub fn description(&self, measured: &Measured) -> Description {
        Description {
            version: PROTOCOL_VERSION,
            platform: self.emulated(),
            root_der: HexBytes(self.root_der.clone()),
            measurement: HexBytes(self.measurement(measured)),
            platform_identity: HexBytes(self.identity()),
            collateral: self.collateral.clone(),
        }
    }

    /// Produces a quote or an NSM document for `measured`.
    pub fn attest(&self, measured: &Measured, report_data: &[u8; 64], now: UnixMillis) -> Result<Attested, EmulatorError> {
        match &self.hardware {
            Hardware::Tdx { enclave, format } => {
                let registers = measured.td_registers();
                let mut report = enclave.report();
                report.mrtd = registers.mrtd;
                report.rtmr = registers.rtmr;
                if let Some([mrtd, rtmr0, rtmr1, rtmr2]) = self.booted {
                    (report.mrtd, report.rtmr) = (mrtd, [rtmr0, rtmr1, rtmr2, [0; 48]]);
                }
                report.report_data = *report_data;
                Ok(Attested {
                    quote: enclave.quote(&report, *format),
                    event_log: json_log(&registers.firmware, &registers.events),
                    vm_config: match measured {
                        Measured::Executable(_) => String::new(),
                        Measured::Guest(_) | Measured::Started(_) | Measured::Foreign(_) => tdx_config(&registers.mrtd),
                    },
                    events: registers.events,
                })
            }
            Hardware::Nitro(host) => {
                let mut document = host.blank(now.0).measured(measured.pcrs());
                document.user_data = Some(report_data.to_vec());
                Ok(Attested {
                    quote: host.sign(&document, now.0)?,
                    events: measured.nitro_events(),
                    event_log: "[]".to_owned(),
                    vm_config: json!({"os_image_hash": hex::encode(measured.nitro_image_hash())}).to_string(),
                })
            }
        }
    }

    /// The versioned attestation (SCALE V0) of `measured`.
    pub fn evidence(&self, measured: &Measured, report_data: &[u8; 64], now: UnixMillis) -> Result<Vec<u8>, EmulatorError> {
        let attested = self.attest(measured, report_data, now)?;
        let wrap = match self.hardware {
            Hardware::Tdx { .. } => evidence::tdx,
            Hardware::Nitro(_) => evidence::nitro,
        };
        let evidence = wrap(&attested.quote, &attested.events, report_data, &attested.vm_config);
        Ok(match &self.vtpm {
            Some(vtpm) => vtpm.complete(&evidence),
            None => evidence,
        })
    }

    /// The same machine without a measurement-bound key, as plain TDX, GCP and AWS are.
    #[must_use]
    pub fn without_platform_key(self) -> Self {
        Self { sealing: None, ..self }
    }

    /// A key derived from the machine, the measurement and the purpose; `None` if the machine has no platform key.
    pub fn platform_key(&self, measured: &Measured, purpose: &[u8]) -> Option<Secret<32>> {
        self.sealing.as_ref().map(|sealing| derive_secret(sealing, &[&self.measurement(measured), purpose]))
    }
}

/// The VmConfig of the emulated guest image.
fn tdx_config(mrtd: &[u8; 48]) -> String {
    let image: [u8; 32] = Sha256::digest(mrtd).into();
    json!({"os_image_hash": hex::encode(image), "cpu_count": 1, "memory_size": 2_147_483_648u64, "image": "software-tee"}).to_string()
}
