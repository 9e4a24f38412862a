//! The NitroTPM device, against swtpm behind a relay that plays AWS's vendor command.
//!
//! swtpm's indices have at most 2,048 bytes, so the relay shrinks the one that the device defines, and answers with a short document.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::os::unix::net::UnixListener;

use dstack_attest::wire::{Attestation, PlatformEvidence};
use tss_esapi::Context;
use tss_esapi::attributes::ObjectAttributesBuilder;
use tss_esapi::constants::{SessionType, Tss2ResponseCodeKind};
use tss_esapi::interface_types::algorithm::HashingAlgorithm;
use tss_esapi::interface_types::resource_handles::Hierarchy;
use tss_esapi::interface_types::session_handles::AuthSession;
use tss_esapi::structures::{
    Digest, KeyedHashScheme, MaxBuffer, PcrSelectionListBuilder, PcrSlot, Public, PublicKeyedHashParameters, SymmetricDefinition,
};

use super::process::Swtpm;

fn call(port: u16, command: &[u8]) -> Vec<u8> {
    let (mut tpm, mut response) = (TcpStream::connect(("127.0.0.1", port)).unwrap(), vec![0; 4096]);
    tpm.write_all(command).unwrap();
    let count = tpm.read(&mut response).unwrap();
    response[..count].to_vec()
}

/// Reads the request from the index, and writes a document that repeats it. The request for zeros gets an error.
fn vendor_command(port: u16, command: &[u8]) -> Vec<u8> {
    let with = |code: u32, parameters: &[u8]| {
        let size = u32::try_from(command.len() + parameters.len()).unwrap();
        call(port, &[&command[..2], &size.to_be_bytes(), &code.to_be_bytes(), &command[10..], parameters].concat())
    };
    let request = with(0x14e, &[0, 109, 0, 0])[16..125].to_vec();
    assert!(request.starts_with(b"\xa1\x6bAttestation\xa3\x69user_data\x58\x40") && request.ends_with(b"\x6apublic_key\xf6"));
    let response = match &request[26..90] {
        user_data if user_data == [0; 64] => b"\xa1\x65Error\x6dInternalError".to_vec(),
        user_data => [&b"\xa1\x6bAttestation\xa1\x68document\x59\x03\xc0"[..], &user_data.repeat(15)].concat(),
    };
    with(0x137, &[&u16::try_from(response.len()).unwrap().to_be_bytes()[..], &response, &[0, 0]].concat())
}

#[test]
fn a_document_comes_through_an_index_that_is_removed_afterwards() {
    let Some(swtpm) = Swtpm::start() else { return };
    let (dir, port) = (tempfile::tempdir().unwrap(), swtpm.port);
    let listener = UnixListener::bind(dir.path().join("tpm")).unwrap();
    std::thread::spawn(move || {
        let (mut device, mut buffer) = (listener.accept().unwrap().0, [0; 4096]);
        while let Ok(count @ 1..) = device.read(&mut buffer) {
            let command = &mut buffer[..count];
            if command[6..10] == [0, 0, 1, 0x2a] {
                assert_eq!(std::mem::replace(&mut command[count - 2], 0x08), 0x20);
            }
            device.write_all(&if command[6] == 0x20 { vendor_command(port, command) } else { call(port, command) }).unwrap();
        }
    });
    let device = dstack_tee::open(&format!("nitro-tpm:{}", dir.path().join("tpm").display())).unwrap();
    for byte in [1, 2] {
        let evidence = Attestation::decode(&device.evidence([byte; 64]).unwrap()).unwrap();
        assert_eq!(evidence.platform, PlatformEvidence::NitroTpm { attestation_doc: vec![byte; 960] });
    }
    assert!(device.evidence([0; 64]).unwrap_err().to_string().ends_with("its response has no document"));
    assert_eq!(swtpm.tpm().nv_read(0x0100_d57a).unwrap(), None);

    // Extends PCR 7 of the SHA-384 bank.
    let extend = [&b"\x80\x02\0\0\0\x51\0\0\x01\x82\0\0\0\x07\0\0\0\x09\x40\0\0\x09\0\0\0\0\0\0\0\0\x01\0\x0c"[..], &[9; 48]].concat();
    assert_eq!(call(port, &extend)[6..10], [0; 4]);
    let pcr7 = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA384, &[[0; 48], [9; 48]].concat());
    assert_eq!(device.describe().unwrap().measurement, [&[0; 48], pcr7.as_ref(), &[0; 80]].concat());
}

/// The device on a new connection to `swtpm`, as after a restart of the node.
fn device(swtpm: &Swtpm) -> dstack_tee::SharedDevice {
    let (dir, port) = (tempfile::tempdir().unwrap(), swtpm.port);
    let listener = UnixListener::bind(dir.path().join("tpm")).unwrap();
    std::thread::spawn(move || {
        let (mut device, mut buffer) = (listener.accept().unwrap().0, [0; 4096]);
        while let Ok(count @ 1..) = device.read(&mut buffer) {
            device.write_all(&call(port, &buffer[..count])).unwrap();
        }
    });
    dstack_tee::open(&format!("nitro-tpm:{}", dir.path().join("tpm").display())).unwrap()
}

fn key(swtpm: &Swtpm, purpose: &[u8]) -> [u8; 32] {
    device(swtpm).platform_key(purpose).unwrap().unwrap().expose(|key| *key)
}

/// Resets the TPM, and extends each of the PCRs of the SHA-384 bank by its byte.
fn boot(swtpm: &Swtpm, events: &[(u8, u8)]) {
    // CMD_INIT of swtpm's control channel, and TPM2_Startup.
    assert_eq!(call(swtpm.port + 1, &[0, 0, 0, 2, 0, 0, 0, 0]), [0; 4]);
    assert_eq!(call(swtpm.port, b"\x80\x01\0\0\0\x0c\0\0\x01\x44\0\0")[6..], [0; 4]);
    for &(pcr, byte) in events {
        let head = b"\x80\x02\0\0\0\x51\0\0\x01\x82\0\0\0";
        let extend = [&head[..], &[pcr], b"\0\0\0\x09\x40\0\0\x09\0\0\0\0\0\0\0\0\x01\0\x0c", &[byte; 48]].concat();
        assert_eq!(call(swtpm.port, &extend)[6..10], [0; 4]);
    }
}

const IMAGE: [(u8, u8); 2] = [(2, 1), (4, 2)];

#[test]
fn the_key_outlasts_a_reboot_and_belongs_to_one_image_on_one_tpm() {
    let (Some(swtpm), Some(other)) = (Swtpm::start(), Swtpm::start()) else { return };
    boot(&swtpm, &IMAGE);
    let first = key(&swtpm, b"shares");
    assert_ne!(key(&swtpm, b"records"), first);
    boot(&other, &IMAGE);
    assert_ne!(key(&other, b"shares"), first);

    for (events, is_same) in [([(2, 9), (4, 2), (0, 0)], false), ([(2, 1), (4, 9), (0, 0)], false), ([(2, 1), (4, 2), (0, 9)], true)] {
        boot(&swtpm, &events);
        assert_eq!(key(&swtpm, b"shares") == first, is_same, "{events:?}");
    }
}

/// Does by the TSS what the account's owner can do from another system: it creates the key from the template, and asks for the HMAC.
fn hmac_by_the_tss(swtpm: &Swtpm, template: &Public, with_policy: bool) -> tss_esapi::Result<Vec<u8>> {
    let mut context = swtpm.context();
    let create = |context: &mut Context| context.create_primary(Hierarchy::Owner, template.clone(), None, None, None, None);
    let key = context.execute_with_nullauth_session(create).unwrap().key_handle;
    let session = if with_policy { policy_session(&mut context) } else { AuthSession::Password };
    let purpose = MaxBuffer::try_from(&b"shares"[..]).unwrap();
    let hmac = context.execute_with_session(Some(session), |context| context.hmac(key.into(), purpose, HashingAlgorithm::Sha256));
    hmac.map(|digest| digest.to_vec())
}

/// A session that is bound to the present values of PCRs 2 and 4.
fn policy_session(context: &mut Context) -> AuthSession {
    let session = context.start_auth_session(None, None, None, SessionType::Policy, SymmetricDefinition::Null, HashingAlgorithm::Sha256);
    let session = session.unwrap().unwrap();
    let pcrs = PcrSelectionListBuilder::new().with_selection(HashingAlgorithm::Sha384, &[PcrSlot::Slot2, PcrSlot::Slot4]).build().unwrap();
    context.policy_pcr(session.try_into().unwrap(), Digest::default(), pcrs).unwrap();
    session
}

fn template(policy: &Digest, takes_password: bool) -> Public {
    let attributes = ObjectAttributesBuilder::new().with_fixed_tpm(true).with_fixed_parent(true).with_sensitive_data_origin(true);
    let attributes = attributes.with_admin_with_policy(true).with_no_da(true).with_sign_encrypt(true).with_user_with_auth(takes_password);
    Public::KeyedHash {
        object_attributes: attributes.build().unwrap(),
        name_hashing_algorithm: HashingAlgorithm::Sha256,
        auth_policy: policy.clone(),
        parameters: PublicKeyedHashParameters::new(KeyedHashScheme::HMAC_SHA_256),
        unique: Digest::default(),
    }
}

#[test]
fn another_system_on_the_instance_cannot_use_the_key() {
    let Some(swtpm) = Swtpm::start() else { return };
    boot(&swtpm, &IMAGE);
    let ours = key(&swtpm, b"shares");
    let policy = {
        let mut context = swtpm.context();
        let session = policy_session(&mut context);
        context.policy_get_digest(session.try_into().unwrap()).unwrap()
    };
    // The attacker knows the right template.
    assert_eq!(hmac_by_the_tss(&swtpm, &template(&policy, false), true).unwrap(), ours);

    boot(&swtpm, &[(2, 1), (4, 9)]);
    let refusal = |with_policy| match hmac_by_the_tss(&swtpm, &template(&policy, false), with_policy) {
        Err(tss_esapi::Error::Tss2Error(code)) => code.kind(),
        other => panic!("{other:?}"),
    };
    assert_eq!([true, false].map(refusal), [Some(Tss2ResponseCodeKind::PolicyFail), Some(Tss2ResponseCodeKind::AuthUnavailable)]);
    assert_ne!(hmac_by_the_tss(&swtpm, &template(&policy, true), false).unwrap(), ours);
}

#[test]
fn sessions_that_a_killed_process_has_left_do_not_block_the_key() {
    let Some(swtpm) = Swtpm::start() else { return };
    let before = key(&swtpm, b"shares");
    let start = [&b"\x80\x01\0\0\0\x2b\0\0\x01\x76\x40\0\0\x07\x40\0\0\x07\0\x10"[..], &[0; 16], b"\0\0\x01\0\x10\0\x0b"].concat();
    let codes = Vec::from_iter((0..4).map(|_| call(swtpm.port, &start)[6..10].to_vec()));
    assert_eq!(codes[2..], [[0; 4], [0, 0, 9, 3]], "TPM_RC_SESSION_MEMORY");
    // More keys than the TPM has slots for objects.
    assert_eq!([(); 4].map(|()| key(&swtpm, b"shares")), [before; 4]);
}
