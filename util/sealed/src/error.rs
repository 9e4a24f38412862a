//! The errors of this crate. None quotes plaintext.

use std::io;

use dstack_protocol::{AppId, ClusterId, DecodeError};
use dstack_threshold::decryption::WrapError;

/// Why a file cannot be sealed or opened. Unless a variant says otherwise, whoever supplied the file is at fault.
#[non_exhaustive]
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SealedError {
    #[error("expected a binary age file, got something else; seal it with `dstack secret seal`, or with age and without --armor")]
    NotAge,
    #[error("expected a header of at most 64 KiB with at most 32 recipients of dstack, got a larger one; seal it for fewer")]
    HeaderTooLarge,
    #[error("a recipient in it is malformed: {0}")]
    Malformed(#[from] DecodeError),
    #[error("its key is unusable: {0}")]
    Key(#[from] WrapError),
    #[error("expected one recipient for app {app_id} of cluster {cluster_id}, got {count}; `dstack secret inspect` lists them")]
    Recipients { cluster_id: ClusterId, app_id: AppId, count: usize },
    #[error("expected the file sealed as `{expected}`, got the one sealed as `{got}`; the name is mistyped, or two files were swapped")]
    OtherName { expected: String, got: String },
    #[error("expected a file of {}, got one of {}; get it from its owner", signer(.expected), signer(.got))]
    OtherSigner { expected: Option<[u8; 32]>, got: Option<[u8; 32]> },
    #[error("expected version {min} or later, got version {got}; get the current file from its owner")]
    TooOld { min: u64, got: u64 },
    #[error("its signature is missing; supply the .sig file that `dstack secret seal` or `dstack secret sign` wrote")]
    SignatureMissing,
    #[error("its signature is forged, or belongs to another file; get both from their owner")]
    SignatureInvalid,
    #[error("it ends early; copy it again")]
    Truncated,
    #[error("it is not what its owner sealed; copy it again")]
    Altered,
    /// The machine is at fault.
    #[error("cannot {action}: {kind}")]
    Io { action: &'static str, kind: io::ErrorKind },
}

impl SealedError {
    /// A stable name for scripts and logs.
    pub fn code(&self) -> &'static str {
        match self {
            Self::NotAge => "sealed.not_age",
            Self::HeaderTooLarge => "sealed.header_too_large",
            Self::Malformed(_) => "sealed.malformed",
            Self::Key(_) => "sealed.key",
            Self::Recipients { .. } => "sealed.recipients",
            Self::OtherName { .. } => "sealed.other_name",
            Self::OtherSigner { .. } => "sealed.other_signer",
            Self::TooOld { .. } => "sealed.too_old",
            Self::SignatureMissing => "sealed.signature_missing",
            Self::SignatureInvalid => "sealed.signature_invalid",
            Self::Truncated => "sealed.truncated",
            Self::Altered => "sealed.altered",
            Self::Io { .. } => "sealed.io",
        }
    }

    pub(crate) fn reading(error: io::Error) -> Self {
        Self::Io { action: "read the input", kind: error.kind() }
    }

    pub(crate) fn writing(error: io::Error) -> Self {
        Self::Io { action: "write the output", kind: error.kind() }
    }
}

fn signer(key: &Option<[u8; 32]>) -> String {
    key.map_or_else(|| "no signer".to_owned(), |key| format!("the signer {}", hex::encode(key)))
}
