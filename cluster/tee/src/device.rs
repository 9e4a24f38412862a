//! The [`Device`] trait: a program's interface to the TEE that it runs in.

use crate::TeeError;
use crate::software::protocol::{self, Boot, Booted};
use dstack_attest::wire::{Attestation, RuntimeEvent};
use dstack_protocol::Platform;
use dstack_secret::Secret;
use std::sync::Arc;

/// A producer of evidence.
///
/// Calls block for tens of milliseconds, or for seconds on a busy TDX host, so async callers must use a worker thread.
pub trait Device: Send + Sync + std::fmt::Debug {
    fn platform(&self) -> Platform;

    /// Produces a versioned attestation bound to `report_data`: the content of X.509 extension `.8`.
    ///
    /// It is stripped and encoded as SCALE V0, or as msgpack V1 if there is a runtime event of version 2, which V0 cannot carry.
    fn evidence(&self, report_data: [u8; 64]) -> Result<Vec<u8>, TeeError>;

    /// As [`Self::evidence`], but with the whole event log and its digests.
    fn whole_evidence(&self, report_data: [u8; 64]) -> Result<Vec<u8>, TeeError> {
        self.evidence(report_data)
    }

    /// Produces a raw quote bound to `report_data`, with its log, as dstack's guest API returns them.
    fn quote(&self, report_data: [u8; 64]) -> Result<Quote, TeeError>;

    /// Derives a stable key for `purpose` that only this code on this platform can obtain.
    ///
    /// Returns `None` on platforms that cannot seal: plain TDX, GCP and Nitro enclaves. The vTPM of a TD's host is outside the trust
    /// boundary. A NitroTPM is not, because AWS can read that instance's memory anyway.
    fn platform_key(&self, purpose: &[u8]) -> Result<Option<Secret<32>>, TeeError>;

    /// Boots an emulated guest, at most once per device. Later evidence and keys belong to that guest.
    ///
    /// An NSM measures no app id, and only takes from `boot` the one that its evidence will claim.
    ///
    /// # Errors
    /// [`TeeError::NoGuests`] on other hardware, where the program is already part of a booted guest.
    fn boot_app(&self, boot: Boot) -> Result<Booted, TeeError>;

    /// Starts an emulated guest without events, at most once per device and instead of [`Self::boot_app`].
    ///
    /// Events are added with [`Self::measure`]. On hardware the guest is already running, and this does nothing.
    fn start_app(&self) -> Result<(), TeeError> {
        Ok(())
    }

    /// Extends every runtime register with `event` and appends it to the runtime event log.
    ///
    /// # Errors
    /// [`TeeError::NoEvents`] where nothing can be measured at run time; see [`crate::runtime_log::RuntimeLog::append`] for hardware.
    fn measure(&self, event: &RuntimeEvent) -> Result<(), TeeError> {
        let _ = event;
        Err(TeeError::NoEvents)
    }

    /// The runtime events measured so far, in order.
    fn runtime_events(&self) -> Result<Vec<RuntimeEvent>, TeeError> {
        let evidence = self.evidence([0; 64])?;
        Ok(Attestation::decode(&evidence).map_err(TeeError::UndecodableEvidence)?.runtime_events)
    }

    /// Hash of a key unique to this machine, to which the instance id is bound. `None` if there is no such key (plain TDX).
    fn instance_binding(&self) -> Result<Option<[u8; 32]>, TeeError> {
        Ok(None)
    }

    /// Reports the platform and its current measurement.
    fn describe(&self) -> Result<Description, TeeError>;

    /// Whether the TEE is emulated. Programs report this in their log and status.
    fn is_software(&self) -> bool;
}

/// Unverified self-description of a device, for display and for setting up a cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Description {
    pub platform: Platform,
    /// Canonical measurement of the running code, in the platform's layout.
    pub measurement: Vec<u8>,
    /// Machine identifier (PPID, PCR4); empty if only verification yields it.
    pub platform_identity: Vec<u8>,
    /// `None` for hardware.
    pub software: Option<SoftwareTrust>,
}

/// Root and collateral needed to verify the evidence of a software device.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SoftwareTrust {
    /// DER of the software root the evidence chains to.
    pub root_der: Vec<u8>,
    /// Collateral bundle JSON; `None` where the platform has none (Nitro).
    pub collateral: Option<String>,
}

impl From<protocol::Description> for Description {
    fn from(description: protocol::Description) -> Self {
        Self {
            platform: description.platform.platform(),
            measurement: description.measurement.0,
            platform_identity: description.platform_identity.0,
            software: Some(SoftwareTrust { root_der: description.root_der.0, collateral: description.collateral }),
        }
    }
}

/// A raw quote with its event log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Quote {
    /// The DCAP quote (TDX) or the NSM document (Nitro).
    pub quote: Vec<u8>,
    /// JSON array of events; `[]` on Nitro.
    pub event_log: String,
    /// VmConfig JSON; may be empty.
    pub vm_config: String,
}

pub type SharedDevice = Arc<dyn Device>;

/// Adds `vm_config` to evidence that carries none. A VmConfig is unsigned: verifiers check its claims against the registers.
///
/// # Errors
/// [`TeeError::UndecodableEvidence`].
pub fn with_vm_config(evidence: Vec<u8>, vm_config: &str) -> Result<Vec<u8>, TeeError> {
    if vm_config.is_empty() {
        return Ok(evidence);
    }
    let mut attestation = Attestation::decode(&evidence).map_err(TeeError::UndecodableEvidence)?;
    if !attestation.config.is_empty() {
        return Ok(evidence);
    }
    vm_config.clone_into(&mut attestation.config);
    Ok(attestation.encode())
}
