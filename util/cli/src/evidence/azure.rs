//! Evidence of an Azure confidential VM as a folder of files, since dstack has no encoding for it.

use std::path::Path;

use dstack_attest::azure::Parts;
use dstack_attest::certificates_of_pem;
use dstack_attest::tpm::PcrValues;
use dstack_protocol::limits::EVIDENCE_BYTES_MAX;

use crate::failure::Failure;
use crate::files;

/// The parts that accompany the TD quote.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Vtpm {
    hcl_report: Vec<u8>,
    message: Vec<u8>,
    signature: Vec<u8>,
    pcrs: PcrValues,
    certificate: Option<Vec<u8>>,
    intermediates: Vec<Vec<u8>>,
}

impl Vtpm {
    pub(super) fn read(folder: &Path) -> Result<Self, Failure> {
        let file = |name: &str| files::read(&folder.join(name), EVIDENCE_BYTES_MAX);
        let wrong = |why: String| Failure::wrong(format!("{}: {why}", folder.display()), "`dstack evidence verify --help` lists the files");
        let optional = |name: &str| folder.join(name).exists().then(|| file(name)).transpose();
        let pem =
            |name: &'static str| certificates_of_pem(&optional(name)?.unwrap_or_default(), name).map_err(|error| wrong(error.to_string()));
        Ok(Self {
            hcl_report: optional("hcl_report.bin")?.ok_or_else(|| wrong("a folder, but not of an Azure VM's evidence".to_owned()))?,
            message: file("tpm_message.bin")?,
            signature: file("tpm_signature.bin")?,
            pcrs: dstack_vectors::pcrs(&file("pcrs.json")?).map_err(wrong)?,
            certificate: optional("ak_cert.der")?.or(pem("ak_cert.pem")?.into_iter().next()),
            intermediates: pem("ak_intermediates.pem")?,
        })
    }

    pub(super) fn parts<'a>(&'a self, quote: &'a [u8]) -> Parts<'a> {
        Parts {
            quote,
            hcl_report: &self.hcl_report,
            tpm_message: &self.message,
            tpm_signature: &self.signature,
            pcrs: &self.pcrs,
            ak_certificate: self.certificate.as_deref(),
            ak_intermediates: &self.intermediates,
        }
    }
}
