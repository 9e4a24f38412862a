//! Frozen API of the guest agent: methods and messages of `DstackGuest` v0, `Tappd` and `Worker`.
//!
//! Source: dstack/guest-api.md §3–§5.

use crate::message::Empty;

service! {
    /// Service of the guest socket, which accepts no service prefix.
    DstackGuest "" {
        /// Generates a key and returns it with a certificate for it.
        GetTlsKey(GetTlsKeyArgs) -> GetTlsKeyResponse,
        /// Derives a key from a path.
        GetKey(GetKeyArgs) -> GetKeyResponse,
        /// Returns a TDX quote over the caller's report data.
        GetQuote(RawQuoteArgs) -> GetQuoteResponse,
        /// Returns a versioned attestation over the caller's report data.
        Attest(RawQuoteArgs) -> AttestResponse,
        /// Describes the app and the image that run.
        Info(Empty) -> AppInfo,
        /// Signs with the key of path `vms`.
        Sign(SignRequest) -> SignResponse,
        /// Verifies a signature.
        Verify(VerifyRequest) -> VerifyResponse,
        /// Returns the agent's version.
        Version(Empty) -> WorkerVersion,
        /// Always refused: removed in dstack 0.6.
        EmitEvent(EmitEventArgs) -> Empty,
        /// Returns the GPU attestation that was made at boot.
        GpuInfo(Empty) -> GpuInfoResponse,
    }
}

service! {
    /// Service of the legacy socket.
    Tappd "Tappd." {
        /// Derives a P-256 key from a path and returns it with a certificate for it.
        DeriveKey(DeriveKeyArgs) -> GetTlsKeyResponse,
        /// Derives a secp256k1 key from a path.
        DeriveK256Key(GetKeyArgs) -> DeriveK256KeyResponse,
        /// Returns a TDX quote over a hash of the caller's bytes.
        TdxQuote(TdxQuoteArgs) -> TdxQuoteResponse,
        /// Returns a TDX quote over the caller's 64 bytes.
        RawQuote(RawQuoteArgs) -> TdxQuoteResponse,
        /// Describes the app and the image that run.
        Info(Empty) -> AppInfo,
        /// Returns the agent's version.
        Version(Empty) -> WorkerVersion,
    }
}

service! {
    /// Service of the external listener.
    Worker "Worker." {
        /// Describes the app and the image that run, as far as the app publishes it.
        Info(Empty) -> AppInfo,
        /// Returns the agent's version.
        Version(Empty) -> WorkerVersion,
        /// Returns a quote over the public key of path `vms`.
        GetAttestationForAppKey(GetAttestationForAppKeyRequest) -> GetQuoteResponse,
    }
}

messages! {
    GetTlsKeyArgs {
        /// Common name.
        subject: text = 1,
        /// Host names and IP addresses.
        alt_names: texts = 2,
        /// Whether the certificate carries evidence.
        usage_ra_tls: bool = 3,
        /// Extended key usage `serverAuth`.
        usage_server_auth: bool = 4,
        /// Extended key usage `clientAuth`.
        usage_client_auth: bool = 5,
        /// Unix seconds.
        not_before: opt_u64 = 6,
        /// Unix seconds.
        not_after: opt_u64 = 7,
        /// Whether the certificate carries app info.
        with_app_info: bool = 8,
    }

    /// Response of `GetTlsKey` and `DeriveKey`.
    secret(key) GetTlsKeyResponse {
        /// PKCS#8, PEM.
        key: text = 1,
        /// PEM, leaf first.
        certificate_chain: texts = 2,
    }

    /// Request of `GetKey` and `DeriveK256Key`.
    GetKeyArgs {
        /// Input of the key derivation.
        path: text = 1,
        /// Covered by the signature chain; no input of the key derivation.
        purpose: text = 2,
        /// Empty, `secp256k1`, `k256` or `ed25519`.
        algorithm: text = 3,
        /// Root epoch of the app key to derive from; by default that of this boot.
        root_epoch: opt_u32 = 4,
        /// App epoch of the app key to derive from; by default that of this boot.
        app_epoch: opt_u32 = 5,
    }

    secret(key) GetKeyResponse {
        /// 32 bytes.
        key: bytes = 1,
        /// Signature by the app key, then the one by the identity key of the KMS.
        signature_chain: many_bytes = 2,
        /// Root epoch of the app key that was used.
        root_epoch: u32 = 3,
        /// App epoch of the app key that was used.
        app_epoch: u32 = 4,
    }

    /// Request of `GetQuote`, `Attest` and `RawQuote`.
    RawQuoteArgs {
        /// At most 64 bytes; `RawQuote` requires all 64.
        report_data: bytes = 1,
    }

    /// Response of `GetQuote` and `GetAttestationForAppKey`.
    GetQuoteResponse {
        /// DCAP quote.
        quote: bytes = 1,
        /// JSON text.
        event_log: text = 2,
        /// 64 bytes.
        report_data: bytes = 3,
        /// JSON text.
        vm_config: text = 4,
        /// Versioned attestation on platforms without a TDX quote; omitted elsewhere.
        attestation: rare_bytes = 5,
    }

    AttestResponse {
        /// Versioned attestation.
        attestation: bytes = 1,
    }

    /// Response of `Info`.
    AppInfo {
        /// 20 bytes.
        app_id: bytes = 1,
        /// 20 bytes, or empty.
        instance_id: bytes = 2,
        /// PEM chain; empty until the certificate has been issued.
        app_cert: text = 3,
        /// JSON text.
        tcb_info: text = 4,
        /// From the compose file.
        app_name: text = 5,
        /// Always SHA-256 of the empty string.
        device_id: bytes = 8,
        /// Aggregated measurement.
        mr_aggregated: bytes = 9,
        os_image_hash: bytes = 10,
        /// JSON text.
        key_provider_info: text = 12,
        compose_hash: bytes = 13,
        /// JSON text.
        vm_config: text = 14,
        /// System vendor from DMI.
        cloud_vendor: text = 15,
        /// Product name from DMI.
        cloud_product: text = 16,
    }

    SignRequest {
        /// `ed25519`, `secp256k1`, `k256` or `secp256k1_prehashed`.
        algorithm: text = 1,
        /// Message; with `secp256k1_prehashed` its 32-byte digest.
        data: bytes = 2,
    }

    SignResponse {
        /// 64 bytes.
        signature: bytes = 1,
        /// `signature`, then the signature chain of `GetKey`.
        signature_chain: many_bytes = 2,
        /// 33 bytes (secp256k1, SEC1 compressed) or 32 bytes (Ed25519).
        public_key: bytes = 3,
    }

    VerifyRequest {
        /// As in [`SignRequest`].
        algorithm: text = 1,
        /// As in [`SignRequest`].
        data: bytes = 2,
        /// 64 bytes.
        signature: bytes = 3,
        /// 33 bytes (secp256k1, SEC1 compressed) or 32 bytes (Ed25519).
        public_key: bytes = 4,
    }

    VerifyResponse {
        valid: bool = 1,
    }

    /// Response of `Version`.
    WorkerVersion {
        version: text = 1,
        /// Source revision that the agent was built from.
        rev: text = 2,
    }

    EmitEventArgs {
        /// Name of the event.
        event: text = 1,
        payload: bytes = 2,
    }

    GpuInfoResponse {
        /// JSON text, or empty.
        attestation: text = 1,
    }

    DeriveKeyArgs {
        /// Input of the key derivation.
        path: text = 1,
        /// Common name.
        subject: text = 2,
        /// Host names and IP addresses.
        alt_names: texts = 3,
        /// Whether the certificate carries evidence.
        usage_ra_tls: bool = 4,
        /// Extended key usage `serverAuth`.
        usage_server_auth: bool = 5,
        /// Extended key usage `clientAuth`.
        usage_client_auth: bool = 6,
        /// Whether the key is derived from fresh randomness instead of the app key.
        random_seed: bool = 7,
    }

    secret(k256_key) DeriveK256KeyResponse {
        /// 32 bytes.
        k256_key: bytes = 1,
        /// As `signature_chain` of [`GetKeyResponse`].
        k256_signature_chain: many_bytes = 2,
    }

    TdxQuoteArgs {
        /// Bytes of any length; the quote's report data is a hash of them.
        report_data: bytes = 1,
        /// `sha512` when empty; `raw` takes 64 bytes as they are.
        hash_algorithm: text = 2,
        /// Tag that is hashed before the bytes; `app-data` when empty.
        prefix: text = 3,
    }

    /// Response of `TdxQuote` and `RawQuote`.
    TdxQuoteResponse {
        /// DCAP quote.
        quote: bytes = 1,
        /// JSON text.
        event_log: text = 2,
        /// The algorithm that was used.
        hash_algorithm: text = 3,
        /// The tag that was used.
        prefix: text = 4,
    }

    GetAttestationForAppKeyRequest {
        /// As in [`SignRequest`].
        algorithm: text = 1,
    }
}
