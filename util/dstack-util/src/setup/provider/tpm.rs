//! Key provider `tpm`: a seed sealed to PCRs 0, 2 and 14 as of `boot-mr-done`.
//!
//! Never: replaces a seed that fails to unseal, since the data that it protects would be lost.
//! Source: dstack/util-and-deploy.md §4 (tpm).

use dstack_secret::Secret;
use dstack_tee::tpm::{NV_SEED, QUOTED_PCRS, Tpm, TpmError};

#[non_exhaustive]
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TpmSeedError {
    /// Firmware, image or app changed. Boot the versions that the seed was sealed to, or give up the data.
    #[error(
        "the seed in NV {NV_SEED:#010x} is sealed to another firmware, image or app-compose.json: boot those, or remove it \
         (`tpm2_nvundefine {NV_SEED:#010x}`) if its data is given up"
    )]
    OtherBoot,
    #[error("{0}")]
    Tpm(#[from] TpmError),
    #[error("the system gives no randomness")]
    Randomness,
}

/// Unseals the seed; the first boot generates and seals it.
pub fn seed(tpm: &Tpm) -> Result<Secret<32>, TpmSeedError> {
    if let Some(sealed) = tpm.nv_read(NV_SEED)? {
        return tpm.unseal(&sealed).map_err(|error| match error {
            TpmError::OtherPcrs => TpmSeedError::OtherBoot,
            error => error.into(),
        });
    }
    let seed = Secret::try_from_fn(|out: &mut [u8; 32]| getrandom::fill(out)).map_err(|_| TpmSeedError::Randomness)?;
    let sealed = tpm.seal(&seed, &QUOTED_PCRS)?;
    tpm.nv_write_new(NV_SEED, &sealed)?;
    tracing::info!(index = format!("{NV_SEED:#010x}"), "a seed was made and sealed in the TPM");
    Ok(seed)
}
