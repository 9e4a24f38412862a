//! Fuzz target for dstack's RPC messages as JSON, protobuf and query string, and for method names.
//!
//! Whatever decodes must survive a round trip through JSON and through protobuf.

use dstack_prpc::{Codec, Rpc, gateway, guest, guest_v1, host, kms};

const MESSAGES: &[fn(Codec, &[u8])] = &[
    round_trip::<kms::GetAppKeyRequest>,
    round_trip::<kms::AppKeyResponse>,
    round_trip::<kms::AppId>,
    round_trip::<kms::PublicKeyResponse>,
    round_trip::<kms::GetMetaResponse>,
    round_trip::<kms::GetKmsKeyRequest>,
    round_trip::<kms::KmsKeyResponse>,
    round_trip::<kms::GetTempCaCertResponse>,
    round_trip::<kms::SignCertRequest>,
    round_trip::<kms::SignCertResponse>,
    round_trip::<kms::LegacyClearImageCacheRequest>,
    round_trip::<kms::ClearImageCacheRequest>,
    round_trip::<kms::BootstrapRequest>,
    round_trip::<kms::BootstrapResponse>,
    round_trip::<kms::OnboardRequest>,
    round_trip::<kms::OnboardResponse>,
    round_trip::<kms::AttestationInfoResponse>,
    round_trip::<guest::GetTlsKeyArgs>,
    round_trip::<guest::GetKeyArgs>,
    round_trip::<guest::RawQuoteArgs>,
    round_trip::<guest::GetQuoteResponse>,
    round_trip::<guest::AttestResponse>,
    round_trip::<guest::AppInfo>,
    round_trip::<guest::SignRequest>,
    round_trip::<guest::VerifyRequest>,
    round_trip::<guest::VerifyResponse>,
    round_trip::<guest::EmitEventArgs>,
    round_trip::<guest::DeriveKeyArgs>,
    round_trip::<guest::TdxQuoteArgs>,
    round_trip::<guest::GetAttestationForAppKeyRequest>,
    round_trip::<guest_v1::GetKeyRequest>,
    round_trip::<guest_v1::AttestRequest>,
    round_trip::<guest_v1::AttestGpuRequest>,
    round_trip::<guest_v1::InfoResponse>,
    round_trip::<guest_v1::HealthResponse>,
    round_trip::<host::SystemInfo>,
    round_trip::<host::NetworkInformation>,
    round_trip::<host::ListContainersResponse>,
    round_trip::<host::Notification>,
    round_trip::<host::GetSealingKeyRequest>,
    round_trip::<host::GetSealingKeyResponse>,
    round_trip::<gateway::RegisterCvmRequest>,
    round_trip::<gateway::RegisterCvmResponse>,
];

/// The first byte selects the codec, and the second the message.
pub(crate) fn run(data: &[u8]) {
    let [form, message, bytes @ ..] = data else { return };
    let codec = [Codec::Json, Codec::Protobuf, Codec::JsonQuery][usize::from(form % 3)];
    MESSAGES[usize::from(*message) % MESSAGES.len()](codec, bytes);
    let segment = String::from_utf8_lossy(bytes);
    if let Ok(method) = kms::Kms::method(&segment) {
        assert!(segment.ends_with(method.name()), "no other name means {}", method.name());
    }
    let _ = Codec::of(form & 0x80 != 0, &segment, Some(&segment));
}

fn round_trip<M: Rpc + PartialEq>(codec: Codec, bytes: &[u8]) {
    let read: Result<M, _> = codec.decode(&String::from_utf8_lossy(bytes), bytes);
    match read {
        Ok(message) => {
            for written in [Codec::Json, Codec::Protobuf] {
                let again = written.decode("", &written.encode(&message).body);
                assert!(again.is_ok_and(|again: M| again == message), "what is read can be written and read again");
            }
        }
        Err(error) => {
            let answer = codec.fail(&error);
            assert!(answer.status >= 400 && answer.body.len() < 4096, "a refusal is short, whatever it refuses");
        }
    }
}
