//! Methods of `dstack.guest.v1` that differ from v0.
//!
//! Owns: their rules, independent of HTTP.
//! Source: dstack/guest-api.md §7.

use std::path::Path;
use std::sync::Arc;

use dstack_attest::wire::Attestation;
use dstack_prpc::guest_v1::{
    AttestGpuRequest, AttestGpuResponse, AttestRequest, AttestResponse, GetKeyRequest, GetKeyResponse, GpuEvidenceBundle,
};

use crate::api::{ApiError, app_key, boot_gpu_evidence};
use crate::app_key_v1::derive;
use crate::epochs;
use crate::guest::Guest;
use crate::report_data::padded;

/// Folder in which the NVIDIA driver lists its devices.
const NVIDIA_DEVICES: &str = "/proc/driver/nvidia/gpus";

pub(crate) async fn key(guest: &Arc<Guest>, request: &GetKeyRequest) -> Result<GetKeyResponse, ApiError> {
    let keys = epochs::select(guest, request.root_epoch, request.app_epoch).await?;
    let derived = derive(app_key(&keys)?, &request.domain, &request.algorithm)?;
    let mut response = GetKeyResponse::default();
    response.key = derived.key.expose(|key| key.to_vec());
    response.public_key = derived.public_key;
    response.signature_chain = vec![derived.signature.to_vec(), keys.identity_signature()];
    (response.root_epoch, response.app_epoch) = (keys.epochs.root, keys.epochs.app);
    Ok(response)
}

/// `Attest`: always msgpack.
pub(crate) async fn attest(guest: &Arc<Guest>, request: &AttestRequest) -> Result<AttestResponse, ApiError> {
    let evidence = guest.evidence(padded(&request.report_data)?).await?;
    let attestation = Attestation::decode(&evidence)?.encode_v1();
    let mut boottime_gpu_evidence = Vec::new();
    if request.include_boottime_gpu_evidence {
        let evidence = boot_gpu_evidence().await?;
        if !evidence.is_empty() {
            boottime_gpu_evidence.push(GpuEvidenceBundle {
                vendor: "nvidia".into(),
                format: "nvidia-nvattest-boottime-json-v1".into(),
                evidence,
            });
        }
    }
    Ok(AttestResponse { attestation, boottime_gpu_evidence })
}

/// `AttestGpu`: no bundle where there is no GPU.
pub(crate) fn attest_gpu(request: &AttestGpuRequest) -> Result<AttestGpuResponse, ApiError> {
    attest_gpus_of(Path::new(NVIDIA_DEVICES), request)
}

fn attest_gpus_of(devices: &Path, request: &AttestGpuRequest) -> Result<AttestGpuResponse, ApiError> {
    if request.nonce.len() != 32 {
        return Err(ApiError::Argument { field: "nonce", expected: "exactly 32 bytes" });
    }
    let has_gpu = std::fs::read_dir(devices).is_ok_and(|mut devices| devices.next().is_some());
    if has_gpu {
        return Err(ApiError::Machine {
            what: "AttestGpu",
            reason: "this agent does not run nvattest; ask it in the app's own container".to_owned(),
        });
    }
    Ok(AttestGpuResponse { bundles: Vec::new() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gpu_is_not_passed_over_in_silence() {
        let devices = tempfile::tempdir().unwrap();
        let asked = |nonce: usize| attest_gpus_of(devices.path(), &AttestGpuRequest { nonce: vec![0; nonce] });
        assert!(asked(32).unwrap().bundles.is_empty());
        assert!(matches!(asked(31), Err(ApiError::Argument { field: "nonce", .. })));
        std::fs::create_dir(devices.path().join("0000:01:00.0")).unwrap();
        assert!(matches!(asked(32), Err(ApiError::Machine { what: "AttestGpu", .. })));
    }
}
