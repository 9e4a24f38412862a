//! An emulated TD with extendable runtime registers.

use sha2::{Digest as _, Sha384};

use crate::error::EmulatorError;
use crate::measure::Measured;
use crate::roots::SoftwareRoots;
use crate::tdx::{QuoteFormat, QuotingEnclave, TdReport};

pub struct SoftwareTd {
    enclave: QuotingEnclave,
    format: QuoteFormat,
    report: TdReport,
}

impl SoftwareTd {
    /// A TD on machine `name` just after its firmware ran: the boot registers are those of `measured`, and RTMR3 is zero.
    pub fn new(name: &str, roots: &SoftwareRoots, measured: &Measured) -> Result<Self, EmulatorError> {
        let enclave = roots.quoting_enclave(name, roots.platform(name), roots.validity())?;
        let registers = measured.td_registers();
        let [rtmr0, rtmr1, rtmr2, _] = registers.rtmr;
        let mut report = enclave.report();
        report.mrtd = registers.mrtd;
        report.rtmr = [rtmr0, rtmr1, rtmr2, [0; 48]];
        Ok(Self { enclave, format: QuoteFormat::V4, report })
    }

    /// Replaces RTMR0 to RTMR2, for example with the replay of a firmware log.
    #[must_use]
    pub fn booted(mut self, registers: [[u8; 48]; 3]) -> Self {
        let [rtmr0, rtmr1, rtmr2] = registers;
        let [_, _, _, rtmr3] = self.report.rtmr;
        self.report.rtmr = [rtmr0, rtmr1, rtmr2, rtmr3];
        self
    }

    #[must_use]
    pub fn report(&self) -> &TdReport {
        &self.report
    }

    /// Extends a runtime register; false for one that does not exist.
    pub(super) fn extend(&mut self, register: usize, digest: &[u8; 48]) -> bool {
        match self.report.rtmr.get_mut(register) {
            Some(value) => {
                *value = Sha384::new().chain_update(*value).chain_update(digest).finalize().into();
                true
            }
            None => false,
        }
    }

    /// A quote over `report_data`.
    pub(super) fn quote(&self, report_data: [u8; 64]) -> Vec<u8> {
        self.enclave.quote(&TdReport { report_data, ..self.report.clone() }, self.format)
    }
}
