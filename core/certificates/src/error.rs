//! Error type of this crate.

/// Why a certificate, key or signature was refused. Messages contain public values only.
#[non_exhaustive]
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CertificateError {
    /// The bytes are not a certificate that this crate accepts (see [`Certificate::read`](crate::read::Certificate::read)). Peer's fault.
    #[error("not a certificate: {0}")]
    NotACertificate(String),
    /// A public key is not a point of its curve, or belongs to another algorithm. Peer's fault.
    #[error("{what}: not a public key of {algorithm}")]
    BadKey { what: &'static str, algorithm: &'static str },
    /// A signature does not verify. Peer's fault.
    #[error("{what}: the signature does not verify")]
    BadSignature { what: &'static str },
    /// A field differs from what this kind of certificate requires. Peer's fault.
    #[error("{field}: expected {expected}, got {got}")]
    Field { field: &'static str, expected: String, got: String },
    /// Path validation failed. Peer's fault.
    #[error("certificate {depth} of the chain: {reason}")]
    Path {
        /// Position of the certificate in the chain; 0 is the leaf.
        depth: usize,
        reason: String,
    },
    /// A request for an app's leaf names a host of a KMS node. Peer's fault.
    #[error("the name {0} is a node's: leave it out of the request")]
    ReservedHost(String),
    /// This kind of object is signed by the other root. Our fault.
    #[error("a {object} is not signed by root {root}")]
    WrongRoot { object: &'static str, root: &'static str },
    /// The certificate encoder failed. Our fault, except for a requested name that cannot be encoded.
    #[error("building a certificate: {0}")]
    Build(String),
}

impl CertificateError {
    pub(crate) fn field(field: &'static str, expected: impl Into<String>, got: impl Into<String>) -> Self {
        Self::Field { field, expected: expected.into(), got: got.into() }
    }
}
