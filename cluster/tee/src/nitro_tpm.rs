//! [`Device`] implementation for an EC2 instance with a NitroTPM.
//!
//! AWS signs a document on a vendor command, which exchanges an NSM request and its response through an NV index. The TSS cannot send such a
//! command, and the kernel's resource manager refuses it, so this module writes its few commands to the TPM's own device.
//!
//! Never: seals or measures runtime events, so it serves nodes and not guests.
//! Source: dstack/attestation.md §5.4; TPM 2.0 Library, part 3, §22.4 and §31; AWS's `nitro-tpm-attest`.

use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::{Mutex, PoisonError};

use dstack_attest::wire::{Attestation, PlatformEvidence};
use dstack_protocol::Platform;
use dstack_secret::Secret;

use crate::software::protocol::{Boot, Booted};
use crate::{Description, Device, Quote, TeeError};

const NV_UNDEFINE: u32 = 0x122;
const NV_DEFINE: u32 = 0x12a;
const NV_WRITE: u32 = 0x137;
const NV_READ: u32 = 0x14e;
const PCR_READ: u32 = 0x17e;
const NSM_REQUEST: u32 = 0x2000_0001;
const OWNER: u32 = 0x4000_0001;
/// An index in the owner's range. It exists only during a request.
const INDEX: u32 = 0x0100_d57a;
const INDEX_BYTES: u16 = 8192;
/// Every TPM reads this much of an index at once.
const READ_BYTES: u16 = 512;
const RESPONSE_BYTES_MAX: usize = 4096;
/// The size of the authorization area, and a password session with the empty password.
const PASSWORD: &[u8] = b"\0\0\0\x09\x40\0\0\x09\0\0\0\0\0";

/// The instance's TPM. It takes one user at a time.
#[derive(Debug)]
pub(crate) struct NitroTpmDevice {
    tpm: Mutex<File>,
}

impl NitroTpmDevice {
    /// Opens the TPM's device, or the socket of an emulated TPM.
    ///
    /// # Errors
    /// [`TeeError::DeviceFile`].
    pub(crate) fn open(path: &Path) -> Result<Self, TeeError> {
        let socket = UnixStream::connect(path).map(|socket| File::from(OwnedFd::from(socket)));
        let tpm = socket.or_else(|_| File::options().read(true).write(true).open(path));
        Ok(Self { tpm: Mutex::new(tpm.map_err(|error| TeeError::DeviceFile { path: path.display().to_string(), kind: error.kind() })?) })
    }

    fn document(&self, report_data: &[u8; 64]) -> Result<Vec<u8>, TeeError> {
        let tpm = self.tpm.lock().unwrap_or_else(PoisonError::into_inner);
        // A process that was killed during a request has left the index behind.
        let _ = call(&tpm, NV_UNDEFINE, &[OWNER, INDEX], &[]);
        // No password; the index, SHA-256, the attributes AUTHWRITE, AUTHREAD and NO_DA, no policy, and the size.
        let public = [b"\0\0\0\x0e", &INDEX.to_be_bytes()[..], b"\0\x0b\x02\x04\0\x04\0\0", &INDEX_BYTES.to_be_bytes()].concat();
        call(&tpm, NV_DEFINE, &[OWNER], &public)?;
        let document = exchange(&tpm, report_data);
        call(&tpm, NV_UNDEFINE, &[OWNER, INDEX], &[]).and(document)
    }
}

/// Sends the CBOR map `{"Attestation": {"user_data": report_data, "nonce": null, "public_key": null}}`, and reads the response's `document`.
fn exchange(tpm: &File, report_data: &[u8; 64]) -> Result<Vec<u8>, TeeError> {
    const KEY: &[u8] = b"\x68document\x59";
    let request = [&b"\xa1\x6bAttestation\xa3\x69user_data\x58\x40"[..], report_data, b"\x65nonce\xf6\x6apublic_key\xf6"].concat();
    call(tpm, NV_WRITE, &[INDEX, INDEX], &[&(request.len() as u16).to_be_bytes()[..], &request, &[0, 0]].concat())?;
    call(tpm, NSM_REQUEST, &[INDEX, INDEX], &[])?;
    let mut response = Vec::new();
    for offset in (0..INDEX_BYTES).step_by(READ_BYTES.into()) {
        let read = call(tpm, NV_READ, &[INDEX, INDEX], &[READ_BYTES, offset].map(u16::to_be_bytes).concat())?;
        // The sizes of the parameters and of the data come first.
        response.extend(read.iter().skip(6).take(READ_BYTES.into()));
        let Some(at) = response.windows(KEY.len()).position(|window| window == KEY) else { break };
        let value = response.get(at + KEY.len()..).and_then(<[u8]>::split_first_chunk);
        if let Some(document) = value.and_then(|(length, rest)| rest.get(..u16::from_be_bytes(*length).into())) {
            return Ok(document.to_vec());
        }
    }
    Err(TeeError::NitroTpm { command: NSM_REQUEST, why: "its response has no document".to_owned() })
}

/// Sends a command, and returns the response after its header. The first of `handles`, if there is one, is authorized.
fn call(mut tpm: &File, command: u32, handles: &[u32], parameters: &[u8]) -> Result<Vec<u8>, TeeError> {
    let failed = |why: String| TeeError::NitroTpm { command, why };
    let (tag, session) = if handles.is_empty() { ([0x80, 1], &[][..]) } else { ([0x80, 2], PASSWORD) };
    let body = [&Vec::from_iter(handles.iter().flat_map(|handle| handle.to_be_bytes()))[..], session, parameters].concat();
    let request = [&tag[..], &(10 + body.len() as u32).to_be_bytes(), &command.to_be_bytes(), &body].concat();
    let mut response = vec![0; RESPONSE_BYTES_MAX];
    let count = tpm.write_all(&request).and_then(|()| tpm.read(&mut response)).map_err(|error| failed(error.to_string()))?;
    response.truncate(count);
    match response.split_first_chunk::<10>() {
        Some(([.., 0, 0, 0, 0], rest)) => Ok(rest.to_vec()),
        Some(([.., a, b, c, d], _)) => Err(failed(format!("response code {:#x}", u32::from_be_bytes([*a, *b, *c, *d])))),
        None => Err(failed("its response is truncated".to_owned())),
    }
}

impl Device for NitroTpmDevice {
    fn platform(&self) -> Platform {
        Platform::NitroTpm
    }

    fn evidence(&self, report_data: [u8; 64]) -> Result<Vec<u8>, TeeError> {
        let platform = PlatformEvidence::NitroTpm { attestation_doc: self.document(&report_data)? };
        Ok(Attestation { platform, report_data, runtime_events: Vec::new(), config: String::new(), report_data_payload: None }.encode())
    }

    fn quote(&self, report_data: [u8; 64]) -> Result<Quote, TeeError> {
        Ok(Quote { quote: self.document(&report_data)?, event_log: "[]".to_owned(), vm_config: String::new() })
    }

    fn platform_key(&self, _purpose: &[u8]) -> Result<Option<Secret<32>>, TeeError> {
        Ok(None)
    }

    fn boot_app(&self, _boot: Boot) -> Result<Booted, TeeError> {
        Err(TeeError::NoGuests)
    }

    /// Measurement: PCRs 4, 7 and 12 of the SHA-384 bank, and a compose hash of zeros.
    fn describe(&self) -> Result<Description, TeeError> {
        let tpm = self.tpm.lock().unwrap_or_else(PoisonError::into_inner);
        let response = call(&tpm, PCR_READ, &[], b"\0\0\0\x01\0\x0c\x03\x90\x10\0")?;
        // The update counter, the selection and the count come first, and each value has a size.
        let Some((values @ [_, _, _], [])) = response.get(18..).map(<[u8]>::as_chunks::<50>) else {
            return Err(TeeError::NitroTpm { command: PCR_READ, why: "it has no SHA-384 bank".to_owned() });
        };
        let measurement = values.iter().flat_map(|value| value.iter().skip(2).copied()).chain([0; 32]).collect();
        Ok(Description { platform: Platform::NitroTpm, measurement, platform_identity: Vec::new(), software: None })
    }

    fn is_software(&self) -> bool {
        false
    }
}
