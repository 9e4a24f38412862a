//! Reasons for rejecting an environment.

use crate::rule::RuleError;

/// A rejected environment. The deployer is at fault, or the host replaced the file.
#[non_exhaustive]
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum EnvironmentError {
    /// The key is not 32 bytes long.
    #[error("the environment's key has {have_bytes} bytes, not 32")]
    Key { have_bytes: usize },
    /// The file is too short for public key, IV and tag.
    #[error("the encrypted environment has {have_bytes} bytes, at least 60 are needed")]
    Short { have_bytes: usize },
    /// An X25519 public key has low order (RFC 7748 §6.1).
    #[error("the encrypted environment's public key is of low order")]
    LowOrder,
    /// Authentication failed: the key is wrong, or the file was modified.
    #[error("the encrypted environment does not open: it is encrypted to another app or key, or was changed")]
    Tag,
    /// The plaintext is malformed.
    #[error("the decrypted environment is not {{\"env\":[{{\"key\":…,\"value\":…}}]}}")]
    Form,
    /// A limit is exceeded.
    #[error("the environment has {what} of {have}, at most {limit}")]
    Limit { what: &'static str, have: usize, limit: usize },
    /// An allowed name is not a valid shell variable name.
    #[error("environment variable {name:?}: a name is letters, digits and underscores, and begins with no digit")]
    Name { name: String },
    /// `.sealed-env` is not a JSON object of the documented form.
    #[error(".sealed-env is malformed ({reason}): seal the environment again")]
    Envelope { reason: String },
    /// `.sealed-env` was written by a later tool.
    #[error(".sealed-env has version {got}, expected 1: seal it with `dstack env seal`, or use a later guest image")]
    Version { got: u64 },
    /// An entry of `allowed_envs` is invalid. The author of the compose file has to correct it.
    #[error("allowed_envs has an invalid rule for {name}: {error}")]
    Rule { name: String, error: RuleError },
    /// A value violates a rule of the compose file.
    #[error("the value of {name} violates its rule in allowed_envs: correct the value and seal the environment again")]
    Value { name: String },
    /// systemd would ignore the whole file because of this value.
    #[error("the value of {name} contains NUL or a Unicode noncharacter, which systemd does not read: encode it, for example in Base64")]
    Character { name: String },
    /// No process could be started with this variable.
    #[error("{name} takes {have_bytes} bytes with its value, and Linux passes at most {limit_bytes} to a process: split the value")]
    Long { name: String, have_bytes: usize, limit_bytes: usize },
    /// A mandatory variable is absent.
    #[error("{name} is not set, and its rule in allowed_envs refuses the empty value: set it, or end the rule with `?`")]
    Unset { name: String },
}

pub(crate) const fn limit(what: &'static str, have: usize, limit: usize) -> Result<(), EnvironmentError> {
    if have > limit { Err(EnvironmentError::Limit { what, have, limit }) } else { Ok(()) }
}
