//! Idempotent measurement of the boot events.
//!
//! A register cannot be reset, so a second run in one boot compares its events with those already measured. It skips equal ones and fails
//! at the first difference.
//! Source: dstack/attestation.md §4 (names, payloads, order).

use dstack_attest::wire::{EventVersion, RuntimeEvent};
use dstack_tee::TeeError;

use crate::machine::Machine;

#[non_exhaustive]
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MeasureError {
    #[error("{0}")]
    Device(#[from] TeeError),
    /// The host's files changed after this boot measured them. Reboot.
    #[error("this boot measured {measured:?} where {wanted:?} comes now, or with another payload: the host's files changed; boot anew")]
    Diverged { measured: String, wanted: String },
}

/// Cursor over the events of this boot.
#[derive(Debug)]
pub struct Recorder<'a> {
    machine: &'a Machine,
    version: EventVersion,
    /// Events measured by earlier runs and by this one.
    events: Vec<RuntimeEvent>,
    /// Number of events that this run has measured or skipped.
    at: usize,
}

impl<'a> Recorder<'a> {
    /// With `version` 2, events are measured in their canonical JSON form.
    pub fn new(machine: &'a Machine, version: u8) -> Result<Self, MeasureError> {
        let version = if version == 2 { EventVersion::V2 } else { EventVersion::V1 };
        Ok(Self { machine, version, events: machine.events()?, at: 0 })
    }

    /// Measures the next event, unless this boot did before.
    pub fn event(&mut self, name: &str, payload: &[u8]) -> Result<(), MeasureError> {
        let event = RuntimeEvent { event: name.to_owned(), payload: payload.to_vec(), version: self.version };
        match self.events.get(self.at) {
            Some(measured) if *measured == event => tracing::debug!(event = name, "measured before in this boot"),
            Some(measured) => return Err(MeasureError::Diverged { measured: measured.event.clone(), wanted: name.to_owned() }),
            None => {
                self.machine.measure(&event)?;
                tracing::info!(event = name, payload = hex::encode(payload), "measured");
                self.events.push(event);
            }
        }
        self.at = self.at.saturating_add(1);
        Ok(())
    }

    /// Whether this boot measured an event of this name.
    #[must_use]
    pub fn has(&self, name: &str) -> bool {
        self.events.iter().any(|event| event.event == name)
    }

    /// Payload of an event that was measured before this program began.
    #[must_use]
    pub fn payload(&self, name: &str) -> Option<&[u8]> {
        self.events.iter().find(|event| event.event == name).map(|event| event.payload.as_slice())
    }

    /// Whether anything was measured in this boot before this program.
    #[must_use]
    pub fn resumes(&self) -> bool {
        self.events.len() > self.at
    }
}
