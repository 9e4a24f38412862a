//! API v1 of the guest agent (package `dstack.guest.v1`): methods and messages.
//!
//! `Version` and `IssueCert` use the messages of v0. Source: dstack/guest-api.md §7.
//! The field numbers of the epochs are assumed to be the next free ones (dstack/0.6.7.md §15).

use crate::message::Empty;

service! {
    /// Service of the guest socket, mounted at `/v1`.
    DstackGuestV1 "" {
        /// Generates a key and returns it with a certificate for it.
        IssueCert(IssueCertRequest) -> IssueCertResponse,
        /// Derives a key from domain and algorithm.
        GetKey(GetKeyRequest) -> GetKeyResponse,
        /// Returns a versioned attestation over the caller's report data.
        Attest(AttestRequest) -> AttestResponse,
        /// Returns GPU evidence over the caller's nonce.
        AttestGpu(AttestGpuRequest) -> AttestGpuResponse,
        /// Describes the app and the image that run.
        Info(Empty) -> InfoResponse,
        /// Returns the agent's version.
        Version(Empty) -> VersionResponse,
    }
}

service! {
    /// Service of the external listener, mounted at `/prpc/v1`.
    WorkerV1 "Worker." {
        /// Describes the app and the image that run, as far as the app publishes it.
        Info(Empty) -> InfoResponse,
        /// Returns the agent's version.
        Version(Empty) -> VersionResponse,
        /// Reports whether the app is healthy.
        Health(Empty) -> HealthResponse,
    }
}

pub use crate::guest::{GetTlsKeyArgs as IssueCertRequest, GetTlsKeyResponse as IssueCertResponse, WorkerVersion as VersionResponse};

messages! {
    GetKeyRequest {
        /// Input of the key derivation.
        domain: text = 1,
        /// `secp256k1` or `ed25519`.
        algorithm: text = 2,
        /// Root epoch of the app key to derive from; by default that of this boot.
        root_epoch: opt_u32 = 3,
        /// App epoch of the app key to derive from; by default that of this boot.
        app_epoch: opt_u32 = 4,
    }

    secret(key) GetKeyResponse {
        /// 32 bytes.
        key: bytes = 1,
        /// 33 bytes (secp256k1, SEC1 compressed) or 32 bytes (Ed25519).
        public_key: bytes = 2,
        /// Signature by the app key, then the one by the identity key of the KMS.
        signature_chain: many_bytes = 3,
        /// Root epoch of the app key that was used.
        root_epoch: u32 = 4,
        /// App epoch of the app key that was used.
        app_epoch: u32 = 5,
    }

    AttestRequest {
        /// At most 64 bytes.
        report_data: bytes = 1,
        /// Whether the response includes the GPU evidence that was collected at boot.
        include_boottime_gpu_evidence: bool = 2,
    }

    GpuEvidenceBundle {
        /// `nvidia`.
        vendor: text = 1,
        /// Name of the format of `evidence`.
        format: text = 2,
        /// Output of the vendor's tool, unchanged.
        evidence: bytes = 3,
    }

    AttestResponse {
        /// Versioned attestation, msgpack.
        attestation: bytes = 1,
        /// Empty unless requested.
        boottime_gpu_evidence: many(GpuEvidenceBundle) = 2,
    }

    AttestGpuRequest {
        /// 32 bytes.
        nonce: bytes = 1,
    }

    AttestGpuResponse {
        /// One per vendor.
        bundles: many(GpuEvidenceBundle) = 1,
    }

    InfoResponse {
        /// 20 bytes.
        app_id: bytes = 1,
        /// From the compose file.
        app_name: text = 2,
        compose_hash: bytes = 3,
        /// Text of the compose file.
        app_compose: text = 4,
        /// 20 bytes, or empty.
        instance_id: bytes = 5,
        /// Always SHA-256 of the empty string.
        device_id: bytes = 6,
        os_image_hash: bytes = 7,
        /// Aggregated measurement.
        mr_aggregated: bytes = 8,
        /// JSON text.
        vm_config: text = 9,
        /// JSON text.
        key_provider_info: text = 10,
        /// System vendor from DMI.
        cloud_vendor: text = 11,
        /// Product name from DMI.
        cloud_product: text = 12,
    }

    UnhealthyContainer {
        name: text = 1,
        /// State, as the container runtime reports it.
        status: text = 2,
    }

    HealthResponse {
        /// Whether the app is ready for traffic.
        healthy: bool = 1,
        unhealthy: many(UnhealthyContainer) = 2,
        /// Why the state is unknown, or empty.
        error: text = 3,
    }
}
