//! Device errors.
//!
//! Never: carries key material.

use crate::attribute::Fault;
use crate::software::protocol::RefusedCode;
use crate::tdx::TsmError;
use dstack_attest::AttestError;
use std::io::ErrorKind;
use std::path::Path;

/// Failure of a device. No variant is caused by a remote peer.
#[non_exhaustive]
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TeeError {
    /// The configuration names an unknown device. The operator must correct it.
    #[error("unknown device {config:?}: \"tdx\", \"tdx:ROOT\", \"gcp\", \"nsm\", \"nitro-tpm\" and \"software:/path/to/socket\" are known")]
    UnknownDevice { config: String },
    /// The configured device is not compiled in. The operator must choose another build or device.
    #[error("device {config:?} needs a build with feature `{feature}`; this one has it not")]
    NotBuilt {
        config: String,
        /// Feature of the program.
        feature: &'static str,
    },
    /// An option after the device name is invalid. The operator must correct it.
    #[error("device {config:?}: {why}")]
    BadOption { config: String, why: &'static str },
    /// The device file cannot be opened. The operator should check the machine type and the driver.
    #[error("cannot open {path}: {kind}")]
    DeviceFile { path: String, kind: ErrorKind },
    /// A command to a NitroTPM failed. The operator should check that the machine image was registered with TPM support.
    #[error("command {command:#x} to the NitroTPM failed: {why}")]
    NitroTpm { command: u32, why: String },
    /// An NSM call failed. Depending on `why`, the failure is transient or the file is not an NSM.
    #[error("nsm call {call} failed: {why}")]
    Nsm {
        /// Name of the call in AWS's API.
        call: &'static str,
        why: &'static str,
    },
    /// The NSM's registers use a hash that verifiers do not accept.
    #[error("the nsm's registers are {got}, not SHA384")]
    NsmDigest { got: &'static str },
    /// An image register is zero. The operator must start the enclave without debug mode.
    #[error("this enclave runs in debug mode (zero PCRs), so every verifier refuses its evidence; start it without `--debug-mode`")]
    DebugEnclave,
    /// The connection to the socket failed. The operator should check that the device process is running.
    #[error("cannot connect to the software device at {path}: {kind}")]
    Connect { path: String, kind: ErrorKind },
    /// The device did not answer in time. Retry; the connection was given up.
    #[error("the device did not answer within {limit_ms} ms")]
    Timeout { limit_ms: u64 },
    /// The connection broke again after reconnecting. Retry later.
    #[error("the connection to the device broke: {kind}")]
    Broken { kind: ErrorKind },
    /// The device violated the protocol, probably because its version differs from this program's.
    #[error("the device does not speak this protocol: {why}")]
    Protocol { why: &'static str },
    /// The device uses another protocol version. The operator must align the versions.
    #[error("the device speaks protocol version {got}, this program {want}")]
    Version { got: u32, want: u32 },
    /// The device refused the request; `code` determines whether a retry can help.
    #[error("the device refused: {message}")]
    Refused { code: RefusedCode, message: String },
    /// The caller's request exceeds a size limit of the device.
    #[error("{what} has {have_bytes} bytes, the device takes {limit_bytes}")]
    TooLarge { what: &'static str, have_bytes: usize, limit_bytes: usize },
    /// The device's evidence is not what was asked for. The device is broken: do not use it.
    #[error("the device's evidence {why}")]
    BadEvidence { why: &'static str },
    /// The device's evidence does not decode. The device is broken: do not use it.
    #[error("the device's evidence does not decode: {0}")]
    UndecodableEvidence(AttestError),
    /// After a lost connection the guest booted into another identity than before. The device is broken: do not use it.
    #[error("the guest booted into another identity than before")]
    OtherIdentity,
    /// The device has no runtime register: it is an enclave, or a node on an emulated machine.
    #[error("this device measures nothing at run time")]
    NoEvents,
    /// This device cannot boot guests: it is the one the program runs in.
    #[error("this device boots no guests")]
    NoGuests,
    /// The kernel did not produce a quote.
    #[error("{0}")]
    Tsm(#[from] TsmError),
    /// A TPM operation failed.
    #[cfg(feature = "tpm")]
    #[error("{0}")]
    Tpm(#[from] crate::tpm::TpmError),
    /// A system file cannot be read or written. The operator must fix it.
    #[error("{path}: {}", std::io::Error::from_raw_os_error(*errno))]
    File { path: String, errno: i32 },
    /// The kernel returned a measurement register of the wrong size.
    #[error("{path} has {have_bytes} bytes, a register has {want_bytes}")]
    BadRegister { path: String, have_bytes: usize, want_bytes: usize },
    /// The kernel cannot extend the register. RTMR3 requires Linux 6.16 or later.
    #[error("{path} is not there: this kernel cannot measure at run time (Linux 6.16 can)")]
    NoRegister { path: String },
    /// The log does not replay to the register, so no verifier accepts this guest. The operator must reboot it.
    #[error("{register} is not what the runtime event log leads to: no verifier accepts this guest, boot it anew")]
    LogDiverged { register: &'static str },
    /// The caller passed an event that verifiers would refuse.
    #[error("the event {why}")]
    BadEvent { why: &'static str },
    /// The runtime event log is damaged. The operator must reboot the guest.
    #[error("{path}, line {line}: {why}; without it the guest's measurements cannot be explained, boot it anew")]
    BadEvents {
        path: String,
        /// Line number; 0 for the file as a whole.
        line: usize,
        why: &'static str,
    },
    /// The firmware's event log is damaged. The operator must change the firmware or disable this log.
    #[error("{path} is no event log ({error}): leave it out with the option \"{option}=none\" if the firmware cannot be mended")]
    BadFirmwareLog {
        path: String,
        error: AttestError,
        /// The device option that disables this log.
        option: &'static str,
    },
}

impl TeeError {
    /// Converts a failed access to `path`.
    pub(crate) fn file(path: &Path, fault: Fault) -> Self {
        match fault {
            Fault::Errno(errno) => Self::File { path: path.display().to_string(), errno: errno.raw_os_error() },
            Fault::TooLarge => Self::File { path: path.display().to_string(), errno: rustix::io::Errno::FBIG.raw_os_error() },
        }
    }
}
