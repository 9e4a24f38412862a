//! [`Device`] implementation for an EC2 instance with a NitroTPM.
//!
//! AWS signs a document on a vendor command, which exchanges an NSM request and its response through an NV index. The TSS cannot send such a
//! command, and the kernel's resource manager refuses it, so this module writes its few commands to the TPM's own device.
//!
//! Never: measures runtime events, so it serves nodes and not guests; loads an object from outside the TPM.
//! Source: dstack/attestation.md §5.4; TPM 2.0 Library, part 3, §15.5, §22.4, §23.7, §24.1 and §31; AWS's `nitro-tpm-attest`;
//! ADR 0077.

use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::{Mutex, PoisonError};

use dstack_attest::wire::{Attestation, PlatformEvidence};
use dstack_protocol::Platform;
use dstack_secret::Secret;
use sha2::{Digest as _, Sha256};
use zeroize::Zeroizing;

use crate::software::protocol::{Boot, Booted};
use crate::{Description, Device, Quote, TeeError};

const NV_UNDEFINE: u32 = 0x122;
const NV_DEFINE: u32 = 0x12a;
const CREATE_PRIMARY: u32 = 0x131;
const NV_WRITE: u32 = 0x137;
const NV_READ: u32 = 0x14e;
const HMAC: u32 = 0x155;
const FLUSH: u32 = 0x165;
const START_SESSION: u32 = 0x176;
const GET_CAPABILITY: u32 = 0x17a;
const PCR_READ: u32 = 0x17e;
const POLICY_PCR: u32 = 0x17f;
const NSM_REQUEST: u32 = 0x2000_0001;
const OWNER: u32 = 0x4000_0001;
const NO_HANDLE: [u8; 4] = [0x40, 0, 0, 7];
/// The first handles of loaded sessions and of loaded objects.
const LOADED: [u32; 2] = [0x0200_0000, 0x8000_0000];
/// Selects PCRs 2 and 4 of the SHA-384 bank, which name a node's image: the firmware's drivers, and the programs that it has started.
const IMAGE_PCRS: &[u8] = b"\0\0\0\x01\0\x0c\x03\x14\0\0";
/// Selects PCRs 4, 7 and 12 of that bank.
const MEASUREMENT_PCRS: &[u8] = b"\0\0\0\x01\0\x0c\x03\x90\x10\0";
/// The attributes of the key: fixedTPM, fixedParent, sensitiveDataOrigin, adminWithPolicy, noDA and sign. Without userWithAuth, no
/// password can stand in for the policy.
const KEY_ATTRIBUTES: u32 = 0x0004_04b2;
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

/// Computes the HMAC of `purpose` under a key that only this image can use on this TPM.
///
/// A sealed object on the disk would not do: the account's owner can boot another system, and seal a secret that they know under our
/// policy. A primary key follows from the TPM's seed and from its template, and the template holds the policy. So whoever creates it
/// under a weaker policy gets another key.
fn image_key(tpm: &File, purpose: &[u8]) -> Result<Secret<32>, TeeError> {
    // The policy is computed here, because a TPM leaves the PCRs of an inactive bank out of a policy, and any system would satisfy that.
    let values = Sha256::digest(read_pcrs::<2>(tpm, IMAGE_PCRS)?.as_flattened());
    let policy = Sha256::digest([&[0; 32][..], &POLICY_PCR.to_be_bytes(), IMAGE_PCRS, &values].concat());

    // A keyed hash with SHA-256 names; the attributes and the policy; the scheme HMAC with SHA-256, and no unique part.
    let template = [&b"\0\x08\0\x0b"[..], &KEY_ATTRIBUTES.to_be_bytes(), &sized(&policy), b"\0\x05\0\x0b\0\0"].concat();
    // No password and no data of ours; the template; no outside data, and no PCRs for the record of its creation.
    let key = new_handle(tpm, CREATE_PRIMARY, &[OWNER], &[&sized(&[0; 4])[..], &sized(&template), &[0; 6]].concat())?;

    // A policy session with SHA-256. It has no salt and no cipher, because only AWS sees the bus, and AWS sees the memory too.
    let unbound = [&NO_HANDLE[..], &NO_HANDLE, &sized(&[0; 16]), b"\0\0\x01\0\x10\0\x0b"].concat();
    let session = new_handle(tpm, START_SESSION, &[], &unbound)?.to_be_bytes();
    call(tpm, POLICY_PCR, &[], &[&session[..], &sized(&values), IMAGE_PCRS].concat())?;

    let authorization = [&b"\0\0\0\x09"[..], &session, &[0; 5]].concat();
    let mut response = Zeroizing::new(call_as(tpm, &authorization, HMAC, &[key], &[&sized(purpose)[..], b"\0\x0b"].concat())?);
    // The sizes of the parameters and of the digest come first.
    Secret::take_slice(response.get_mut(6..38).unwrap_or_default()).map_err(|_| truncated(HMAC))
}

/// Frees the TPM's few slots. Its own device has no resource manager, so objects and sessions outlive the process that made them.
fn flush_all(tpm: &File) -> Result<(), TeeError> {
    for first in LOADED {
        // The capability TPM_CAP_HANDLES, and up to 64 of them. A flag, the capability and the count precede the list.
        let list = call(tpm, GET_CAPABILITY, &[], [1, first, 64].map(u32::to_be_bytes).as_flattened())?;
        for handle in list.get(9..).unwrap_or_default().chunks_exact(4) {
            call(tpm, FLUSH, &[], handle)?;
        }
    }
    Ok(())
}

/// Reads the `N` PCRs of the SHA-384 bank that `selection` names.
fn read_pcrs<const N: usize>(tpm: &File, selection: &[u8]) -> Result<[[u8; 48]; N], TeeError> {
    let response = call(tpm, PCR_READ, &[], selection)?;
    // The update counter, the selection and the count come first, and each value has a size.
    let (values, _) = response.get(18..).unwrap_or_default().as_chunks::<50>();
    let values = <[[u8; 50]; N]>::try_from(values);
    let values = values.map_err(|_| TeeError::NitroTpm { command: PCR_READ, why: "it has no SHA-384 bank".to_owned() })?;
    Ok(values.map(|[_, _, value @ ..]| value))
}

/// A buffer as the TPM encodes it. Ours are far below 64 KiB.
fn sized(bytes: &[u8]) -> Vec<u8> {
    [&(bytes.len() as u16).to_be_bytes(), bytes].concat()
}

fn truncated(command: u32) -> TeeError {
    TeeError::NitroTpm { command, why: "its response is truncated".to_owned() }
}

/// Sends a command whose response begins with a handle, and returns that.
fn new_handle(tpm: &File, command: u32, handles: &[u32], parameters: &[u8]) -> Result<u32, TeeError> {
    let response = call(tpm, command, handles, parameters)?;
    response.first_chunk().copied().map(u32::from_be_bytes).ok_or_else(|| truncated(command))
}

/// Sends the CBOR map `{"Attestation": {"user_data": report_data, "nonce": null, "public_key": null}}`, and reads the response's `document`.
fn exchange(tpm: &File, report_data: &[u8; 64]) -> Result<Vec<u8>, TeeError> {
    const KEY: &[u8] = b"\x68document\x59";
    let request = [&b"\xa1\x6bAttestation\xa3\x69user_data\x58\x40"[..], report_data, b"\x65nonce\xf6\x6apublic_key\xf6"].concat();
    call(tpm, NV_WRITE, &[INDEX, INDEX], &[&sized(&request)[..], &[0, 0]].concat())?;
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

/// Sends a command, and returns the response after its header. The first of `handles`, if there is one, has the empty password.
fn call(tpm: &File, command: u32, handles: &[u32], parameters: &[u8]) -> Result<Vec<u8>, TeeError> {
    call_as(tpm, PASSWORD, command, handles, parameters)
}

fn call_as(mut tpm: &File, authorization: &[u8], command: u32, handles: &[u32], parameters: &[u8]) -> Result<Vec<u8>, TeeError> {
    let failed = |why: String| TeeError::NitroTpm { command, why };
    let (tag, session) = if handles.is_empty() { ([0x80, 1], &[][..]) } else { ([0x80, 2], authorization) };
    let body = [&Vec::from_iter(handles.iter().flat_map(|handle| handle.to_be_bytes()))[..], session, parameters].concat();
    let request = [&tag[..], &(10 + body.len() as u32).to_be_bytes(), &command.to_be_bytes(), &body].concat();
    let mut response = Zeroizing::new(vec![0; RESPONSE_BYTES_MAX]);
    let count = tpm.write_all(&request).and_then(|()| tpm.read(&mut response)).map_err(|error| failed(error.to_string()))?;
    response.truncate(count);
    match response.split_first_chunk::<10>() {
        Some(([.., 0, 0, 0, 0], rest)) => Ok(rest.to_vec()),
        Some(([.., a, b, c, d], _)) => Err(failed(format!("response code {:#x}", u32::from_be_bytes([*a, *b, *c, *d])))),
        None => Err(truncated(command)),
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

    fn platform_key(&self, purpose: &[u8]) -> Result<Option<Secret<32>>, TeeError> {
        let tpm = self.tpm.lock().unwrap_or_else(PoisonError::into_inner);
        flush_all(&tpm)?;
        let key = image_key(&tpm, purpose);
        flush_all(&tpm).and(key).map(Some)
    }

    fn boot_app(&self, _boot: Boot) -> Result<Booted, TeeError> {
        Err(TeeError::NoGuests)
    }

    /// Measurement: PCRs 4, 7 and 12 of the SHA-384 bank, and a compose hash of zeros.
    fn describe(&self) -> Result<Description, TeeError> {
        let tpm = self.tpm.lock().unwrap_or_else(PoisonError::into_inner);
        let measurement = [read_pcrs::<3>(&tpm, MEASUREMENT_PCRS)?.as_flattened(), &[0; 32]].concat();
        Ok(Description { platform: Platform::NitroTpm, measurement, platform_identity: Vec::new(), software: None })
    }

    fn is_software(&self) -> bool {
        false
    }
}
