//! Services `KMS`, `ReadOnly`, `Admin` and `Onboard`: methods and messages.
//!
//! Source: dstack/kms-api.md §3; dstack/0.6.7.md §4.

use crate::message::Empty;

service! {
    /// Service of the main listener.
    Kms "KMS." {
        /// Returns the keys of an app; the caller must be attested.
        GetAppKey(GetAppKeyRequest) -> AppKeyResponse,
        /// Returns the root keys to another KMS node. A threshold cluster always refuses it.
        GetKmsKey(GetKmsKeyRequest) -> KmsKeyResponse,
        /// Returns the public key that an app's environment is encrypted to.
        GetAppEnvEncryptPubKey(AppId) -> PublicKeyResponse,
        /// Returns the public key that an app's `.sealed-env` is sealed to.
        GetSealedEnvPubKey(SealedEnvPubKeyRequest) -> SealedEnvPubKeyResponse,
        /// Returns the root certificate and the identity key of this KMS.
        GetMeta(Empty) -> GetMetaResponse,
        /// Returns the temporary CA with its private key, which is public: guests issue their client certificates with it.
        GetTempCaCert(Empty) -> GetTempCaCertResponse,
        /// Issues an app certificate for the key of a CSR.
        SignCert(SignCertRequest) -> SignCertResponse,
        /// Place of the admin method in dstack 0.5.x, where a token authorized it.
        ClearImageCache(LegacyClearImageCacheRequest) -> Empty,
    }
}

service! {
    /// The methods of [`Kms`] that return no secret, for a listener of their own.
    ReadOnly "ReadOnly." {
        GetMeta(Empty) -> GetMetaResponse,
        GetAppEnvEncryptPubKey(AppId) -> PublicKeyResponse,
        GetSealedEnvPubKey(SealedEnvPubKeyRequest) -> SealedEnvPubKeyResponse,
    }
}

service! {
    /// Service of the operators' listener.
    Admin "Admin." {
        /// Deletes downloaded images and computed measurements.
        ClearImageCache(ClearImageCacheRequest) -> Empty,
        /// Returns the root keys to another KMS node. A threshold cluster always refuses it.
        GetKmsKey(GetKmsKeyRequest) -> KmsKeyResponse,
    }
}

service! {
    /// Service of the first-boot listener.
    Onboard "Onboard." {
        /// Generates the root keys of a new KMS.
        Bootstrap(BootstrapRequest) -> BootstrapResponse,
        /// Joins an existing KMS.
        Onboard(OnboardRequest) -> OnboardResponse,
        /// Returns what an operator registers on chain.
        GetAttestationInfo(Empty) -> AttestationInfoResponse,
        /// Returns the result of an earlier `Bootstrap` or `Onboard`.
        GetSetupStatus(Empty) -> SetupStatusResponse,
        /// Ends onboarding.
        Finish(Empty) -> Empty,
    }
}

messages! {
    GetAppKeyRequest {
        /// 0 or 1.
        api_version: u32 = 1,
        /// JSON text of the guest's VmConfig, or empty.
        vm_config: text = 2,
        /// Epoch of the root keys; the current one if unset.
        root_epoch: opt_u32 = 3,
        /// Epoch of the app's keys; the current one if unset.
        app_epoch: opt_u32 = 4,
        /// Ticket from the guest's host, or empty. It must not be logged.
        launch_ticket: text = 5,
    }

    secret(disk_crypt_key, env_crypt_key, k256_key, sealed_env_key) AppKeyResponse {
        /// Certificate of the root CA, PEM.
        ca_cert: text = 1,
        /// 32 bytes.
        disk_crypt_key: bytes = 2,
        /// X25519 private key, 32 bytes.
        env_crypt_key: bytes = 3,
        /// secp256k1 private key, 32 bytes.
        k256_key: bytes = 4,
        /// Signature over the public key of `k256_key` by the identity key of the KMS, 65 bytes.
        k256_signature: bytes = 5,
        /// Same value as `gateway_app_id`, under its older name.
        tproxy_app_id: text = 6,
        /// App id of the gateway, as the policy names it; may be empty.
        gateway_app_id: text = 7,
        /// Hash of the OS image that the caller's evidence proves.
        os_image_hash: bytes = 8,
        /// Root epoch that the keys belong to.
        root_epoch: u32 = 9,
        /// X25519 private key that opens `.sealed-env`, 32 bytes.
        sealed_env_key: bytes = 10,
        /// App epoch that the keys belong to.
        app_epoch: u32 = 11,
    }

    /// Request of `GetAppEnvEncryptPubKey`.
    AppId {
        /// 20 bytes.
        app_id: bytes = 1,
    }

    /// Response of `GetAppEnvEncryptPubKey`. Both signatures are by the identity key of the KMS, 65 bytes each.
    PublicKeyResponse {
        /// X25519, 32 bytes.
        public_key: bytes = 1,
        /// Signature that does not cover `timestamp`.
        signature: bytes = 2,
        /// Unix seconds.
        timestamp: u64 = 3,
        /// Signature that covers `timestamp`.
        signature_v1: bytes = 4,
    }

    /// Request of `GetSealedEnvPubKey`. It extends [`AppId`], which was the request up to dstack 0.6.6.
    SealedEnvPubKeyRequest {
        /// 20 bytes.
        app_id: bytes = 1,
        /// The current one if unset. The field number is a guess (dstack/0.6.7.md §15).
        app_epoch: opt_u32 = 2,
    }

    SealedEnvPubKeyResponse {
        /// X25519, 32 bytes.
        public_key: bytes = 1,
        root_epoch: u32 = 2,
        /// Unix seconds.
        timestamp: u64 = 3,
        /// Signature over the app id and all other fields by the identity key of the KMS, 65 bytes.
        signature: bytes = 4,
        app_epoch: u32 = 5,
    }

    GetMetaResponse {
        /// Certificate of the root CA, PEM.
        ca_cert: text = 1,
        /// Whether any upgrade of an app is allowed.
        allow_any_upgrade: bool = 2,
        /// Identity key of the KMS: secp256k1 public key, SEC1 compressed.
        k256_pubkey: bytes = 3,
        /// Response that `Bootstrap` gave when the root keys were generated.
        bootstrap_info: one(BootstrapResponse) = 4,
        /// Whether the KMS runs with a development policy.
        is_dev: bool = 5,
        /// App id of the gateway, as the policy names it.
        gateway_app_id: opt_text = 6,
        kms_contract_address: opt_text = 7,
        /// Chain of the contract.
        chain_id: opt_u64 = 8,
        /// Address of the app contract's implementation.
        app_auth_implementation: opt_text = 9,
        /// Whether `os_image_hash` is checked against the image that booted.
        os_image_verification: opt_bool = 10,
        /// JSON text by which the authority describes itself. The field number is a guess (dstack/0.6.7.md §15).
        auth_api_info: opt_text = 11,
    }

    GetKmsKeyRequest {
        /// JSON text of the guest's VmConfig.
        vm_config: text = 1,
        /// Ticket of the joining node, or empty.
        launch_ticket: text = 2,
    }

    /// Root keys of a KMS.
    secret(ca_key, k256_key) KmsKeys {
        /// PKCS#8, PEM.
        ca_key: text = 1,
        /// secp256k1 private key, 32 bytes.
        k256_key: bytes = 2,
    }

    secret(temp_ca_key) KmsKeyResponse {
        /// PKCS#8, PEM.
        temp_ca_key: text = 1,
        /// One element for each root epoch, from epoch 0 on.
        keys: many(KmsKeys) = 2,
    }

    GetTempCaCertResponse {
        /// PEM.
        temp_ca_cert: text = 1,
        /// Private key, PEM; public by design.
        temp_ca_key: text = 2,
        /// Certificate of the root CA, PEM.
        ca_cert: text = 3,
    }

    SignCertRequest {
        /// Version of the CSR's layout, 1 or 2.
        api_version: u32 = 1,
        /// dstack's own CSR format, SCALE encoded.
        csr: bytes = 2,
        /// ECDSA P-256 over `csr`, DER.
        signature: bytes = 3,
        /// JSON text of the guest's VmConfig.
        vm_config: text = 4,
        /// As in [`GetAppKeyRequest`].
        launch_ticket: text = 5,
    }

    SignCertResponse {
        /// PEM, leaf first.
        certificate_chain: texts = 1,
    }

    /// Request of `ClearImageCache` in service `KMS` (dstack 0.5.x).
    secret(token) LegacyClearImageCacheRequest {
        /// The administrator's token.
        token: text = 1,
        /// Empty for nothing, `all`, or a hash in hex.
        image_hash: text = 2,
        /// Empty for nothing, `all`, or a hash in hex.
        config_hash: text = 3,
    }

    ClearImageCacheRequest {
        /// Empty for nothing, `all`, or a hash in hex.
        image_hash: text = 1,
        /// Empty for nothing, `all`, or a hash in hex.
        config_hash: text = 2,
    }

    BootstrapRequest {
        /// Host name of the KMS.
        domain: text = 1,
    }

    BootstrapResponse {
        /// SubjectPublicKeyInfo of the root CA, DER.
        ca_pubkey: bytes = 1,
        /// Identity key of the KMS: secp256k1 public key, SEC1 compressed.
        k256_pubkey: bytes = 2,
        /// Evidence whose report data commits to both keys.
        attestation: bytes = 3,
    }

    secret(source_token, launch_ticket) OnboardRequest {
        /// URL of an existing KMS node.
        source_url: text = 1,
        /// Host name of the KMS.
        domain: text = 2,
        /// Token of the source's admin listener, or empty.
        source_token: text = 3,
        /// Whether to generate the root keys of a further epoch.
        rotate: bool = 4,
        /// Ticket of the joining node, or empty.
        launch_ticket: text = 5,
    }

    OnboardResponse {
        /// Identity key of the KMS: secp256k1 public key, SEC1 compressed.
        k256_pubkey: bytes = 1,
        /// SubjectPublicKeyInfo of the new root CA after a rotation; otherwise empty.
        ca_pubkey: bytes = 2,
        /// Evidence over the new keys after a rotation; otherwise empty.
        attestation: bytes = 3,
    }

    SetupStatusResponse {
        /// Whether the KMS has its root keys.
        provisioned: bool = 1,
        /// As in [`BootstrapResponse`], or empty.
        k256_pubkey: bytes = 2,
        /// As in [`BootstrapResponse`], or empty.
        ca_pubkey: bytes = 3,
        /// As in [`BootstrapResponse`], or empty.
        attestation: bytes = 4,
        /// Whether `Finish` would start the KMS. It implies `provisioned`.
        ready: bool = 5,
    }

    AttestationInfoResponse {
        /// SHA-256 of `ppid`.
        device_id: bytes = 1,
        /// Aggregated measurement.
        mr_aggregated: bytes = 2,
        os_image_hash: bytes = 3,
        /// Name of the platform, such as `dstack-tdx`.
        tee_variant: text = 4,
        /// From the configuration.
        site_name: text = 5,
        /// From the policy authority.
        eth_rpc_url: text = 6,
        /// From the policy authority.
        kms_contract_address: text = 7,
        /// Device id as the platform states it.
        ppid: bytes = 8,
    }
}
