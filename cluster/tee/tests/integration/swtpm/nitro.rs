//! The NitroTPM device, against swtpm behind a relay that plays AWS's vendor command.
//!
//! swtpm's indices have at most 2,048 bytes, so the relay shrinks the one that the device defines, and answers with a short document.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::os::unix::net::UnixListener;

use dstack_attest::wire::{Attestation, PlatformEvidence};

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
