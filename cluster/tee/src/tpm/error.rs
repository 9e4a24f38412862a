//! TPM errors.
//!
//! Never: carries a secret.

/// Failure of a TPM operation. No variant is caused by a remote peer.
#[non_exhaustive]
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TpmError {
    /// The configured TCTI is invalid. The operator must correct it.
    #[error("unknown TPM {tcti:?}: \"device:/dev/tpmrm0\" and \"swtpm:host=ADDRESS,port=PORT\" are known")]
    BadTcti { tcti: String },
    /// The TPM does not respond. The operator should check the device node, its permissions and the driver.
    #[error("no TPM at {tcti}: {cause}; is the device there, and may this user open it?")]
    Unreachable { tcti: String, cause: String },
    /// A command failed; `cause` shows whether a retry can help.
    #[error("the TPM failed to {what}: {cause}")]
    Command { what: &'static str, cause: String },
    /// NV storage holds no attestation key template. A Confidential VM on Google Cloud has one.
    #[error("the TPM holds no attestation key template (NV 0x01c10003 or 0x01c10001): is this a machine of Google Cloud?")]
    NoTemplate,
    /// NV storage holds no certificate for the attestation key, so no verifier would accept its quotes.
    #[error("the TPM holds no certificate of its attestation key (NV {index:#010x}): no verifier would believe its quotes")]
    NoCertificate { index: u32 },
    /// The provisioned certificate is not DER or certifies another key. Do not use this TPM.
    #[error("NV {index:#010x} {why}: no verifier would believe the TPM's quotes")]
    BadCertificate { index: u32, why: &'static str },
    /// The PCRs changed during every attempt. Retry.
    #[error("the PCRs changed between reading and quoting, {tries} times in a row")]
    Unstable { tries: u32 },
    /// The PCRs differ from those that the secret was sealed to.
    #[error("the PCRs are not those that the secret was sealed to")]
    OtherPcrs,
    /// The sealed blob is damaged or belongs to another TPM.
    #[error("the sealed bytes are not of this TPM: {why}")]
    BadSealed { why: &'static str },
}

impl TpmError {
    /// Names the failed command.
    pub(super) fn of(what: &'static str) -> impl FnOnce(tss_esapi::Error) -> Self {
        move |cause| Self::Command { what, cause: cause.to_string() }
    }
}
