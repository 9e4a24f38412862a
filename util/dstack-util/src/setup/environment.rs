//! The app's environment at boot.
//!
//! Owns: the choice between the host's two files, keys of older epochs, the decrypted files, and the host's update window.
//! Never: falls back to `.encrypted-env` if `.sealed-env` exists; quotes a value, or a name that the compose file does not allow.
//! Source: dstack/0.6.7.md §7, §11; dstack/util-and-deploy.md §6.

use std::path::Path;
use std::time::Duration;

use dstack_env::{AllowedEnvs, Environment, EnvironmentError, Epochs, SealedEnv, encrypted, plaintext, sealed};
use dstack_secret::SecretBytes;

use super::compose::{Compose, ProviderKind};
use super::host_shared::{ENCRYPTED_ENV, SEALED_ENV, SharedFile};
use super::provider::kms::KmsError;
use crate::app_keys::AppKeys;
use crate::files::{self, FileError};
use crate::host_api::{self, HostError, HostUrl};

/// Pause after the first of five attempts to close the host's window. Each later pause is twice as long.
pub const WINDOW_PAUSE: Duration = Duration::from_secs(1);
/// Most root epochs that are tried for `.encrypted-env`, which does not name its own. Each costs a key release.
const OLDER_ROOTS_MAX: usize = 16;

/// Failure to provide the app with its environment.
#[non_exhaustive]
#[derive(Debug, thiserror::Error)]
pub enum ProvisionError {
    #[error(transparent)]
    File(#[from] FileError),
    #[error(transparent)]
    Environment(#[from] EnvironmentError),
    /// The app expects an environment, but the host supplies none.
    #[error(
        "app-compose.json has variables (allowed_envs), but the host gives neither .sealed-env nor .encrypted-env: the app would start \
         without them; give a file, or write \"allow_missing_env\": true into app-compose.json if the app may do without"
    )]
    Missing,
    #[error("the host gives .encrypted-env, but the key provider gives no key for it: use key provider kms, or remove the file")]
    NoKey,
    #[error("the host gives .sealed-env, but the key provider gives no sealed_env_key: use this KMS, or dstack's from 0.6.4 on")]
    NoSealedKey,
    #[error(".sealed-env is sealed for {sealed}, but the KMS is at {current}: seal it to the app's current key")]
    FutureEpoch { sealed: Epochs, current: Epochs },
    #[error("the KMS gives no key of {epochs} for the environment: {error}; if that key is revoked, seal to the app's current key")]
    OlderKey { epochs: Epochs, error: Box<KmsError> },
    /// The app must not start, since it could replace the environment that the host stores.
    #[error("UpdateSealedEnv failed five times, so the host may still accept a new environment from this guest: {0}")]
    Window(HostError),
}

/// The environment as the host supplies it.
#[derive(Debug)]
pub enum Supplied {
    Nothing,
    Encrypted(Vec<u8>),
    Sealed(SealedEnv),
}

/// A decrypted environment.
#[derive(Debug)]
pub struct Opened {
    text: SecretBytes,
    /// A `.sealed-env` for the current epochs if an older key was needed; otherwise empty.
    pub resealed: Vec<u8>,
}

impl Supplied {
    /// Reads the copy of the host's file. An app that declares variables must have one, since the host could otherwise drop them
    /// unnoticed. This applies only to a KMS, because other providers have no env key.
    pub fn read(folder: &Path, compose: &Compose) -> Result<Self, ProvisionError> {
        let read = |file: SharedFile| files::read_if_there(&folder.join(file.name), file.limit_bytes);
        if let Some(file) = read(SEALED_ENV)? {
            return Ok(Self::Sealed(SealedEnv::parse(&file)?));
        }
        let is_required = compose.key_provider == ProviderKind::Kms && !compose.allowed_envs.is_empty() && !compose.allow_missing_env;
        match read(ENCRYPTED_ENV)?.filter(|file| !file.is_empty()) {
            Some(file) => Ok(Self::Encrypted(file)),
            None if is_required => Err(ProvisionError::Missing),
            None => Ok(Self::Nothing),
        }
    }

    /// Decrypts with this boot's keys, or with those of older epochs, which `fetch` requests from the same KMS.
    pub fn open(&self, keys: &AppKeys, fetch: impl Fn(Epochs) -> Result<AppKeys, KmsError>) -> Result<Opened, ProvisionError> {
        let current = keys.epochs();
        let older = |epochs| fetch(epochs).map_err(|error| ProvisionError::OlderKey { epochs, error: Box::new(error) });
        let unchanged = |text| Ok(Opened { text, resealed: Vec::new() });
        let text = match self {
            Self::Nothing => return unchanged(plaintext([])),
            Self::Sealed(_) if keys.sealed_env_key.is_empty() => return Err(ProvisionError::NoSealedKey),
            Self::Sealed(file) if file.epochs == current => return unchanged(file.open(&keys.sealed_env_key)?),
            Self::Sealed(file) if file.epochs.root > current.root || file.epochs.app > current.app => {
                return Err(ProvisionError::FutureEpoch { sealed: file.epochs, current });
            }
            Self::Sealed(file) => file.open(&older(file.epochs)?.sealed_env_key)?,
            Self::Encrypted(_) if keys.env_crypt_key.is_empty() => return Err(ProvisionError::NoKey),
            Self::Encrypted(file) => match encrypted::open(&keys.env_crypt_key, file) {
                Err(EnvironmentError::Tag) => open_under_older_roots(file, current, older)?,
                opened => return unchanged(opened?),
            },
        };
        tracing::info!(%current, "the environment was encrypted to an older key and is sealed again");
        Ok(Opened { resealed: sealed::seal(&sealed::public_key(&keys.sealed_env_key)?, current, &text)?, text })
    }
}

/// Tries the keys of app epoch 0, newest root first. A KMS publishes no key for this format at later app epochs.
fn open_under_older_roots(
    file: &[u8],
    current: Epochs,
    older: impl Fn(Epochs) -> Result<AppKeys, ProvisionError>,
) -> Result<SecretBytes, ProvisionError> {
    let mut failure = EnvironmentError::Tag.into();
    let candidates = (0..=current.root).rev().map(|root| Epochs { root, app: 0 }).filter(|epochs| *epochs != current);
    for epochs in candidates.take(OLDER_ROOTS_MAX) {
        match older(epochs).map(|keys| encrypted::open(&keys.env_crypt_key, file)) {
            Ok(Ok(text)) => return Ok(text),
            Ok(Err(_)) => {}
            Err(error) => failure = error,
        }
    }
    Err(failure)
}

impl Opened {
    /// Applies `allowed_envs`, and writes `.decrypted-env` and `.decrypted-env.json`.
    pub fn write(&self, folder: &Path, allowed: &AllowedEnvs) -> Result<(), ProvisionError> {
        let environment = Environment::parse(&self.text, allowed)?;
        if environment.skipped_count() > 0 {
            tracing::warn!(variables = environment.skipped_count(), "variables that app-compose.json does not allow are left out");
        }
        for variable in environment.multiline() {
            tracing::warn!(variable, "line breaks of this value become \\n in .decrypted-env; .decrypted-env.json keeps them");
        }
        environment.lines().expose(|text| files::write(&folder.join(".decrypted-env"), text, 0o600))?;
        environment.json().expose(|text| files::write(&folder.join(".decrypted-env.json"), text, 0o600))?;
        tracing::info!(variables = environment.len(), "environment written");
        Ok(())
    }
}

/// Uses up the one update of the stored environment that the host accepts in each boot, so that the app cannot.
pub async fn close_window(host: &HostUrl, resealed: &[u8], first_pause: Duration) -> Result<(), ProvisionError> {
    host_api::retry(first_pause, || host.update_sealed_env(resealed)).await.map_err(ProvisionError::Window)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_unreachable_host_fails_the_boot_after_five_attempts() {
        let begun = tokio::time::Instant::now();
        let outcome = close_window(&"unix:/nonexistent/host".parse().unwrap(), &[], Duration::from_millis(2)).await;
        assert!(matches!(outcome, Err(ProvisionError::Window(HostError::Unreachable { .. }))));
        assert!(begun.elapsed() >= Duration::from_millis(30));
    }
}
