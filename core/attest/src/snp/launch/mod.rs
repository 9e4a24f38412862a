//! Proof of the OS image by recomputing the launch measurement.
//!
//! The later form of the measurement document carries the image's `sha256sum.txt`, whose digest is the image hash, and a CBOR file of
//! measured values that it lists. The earlier form carries only the values, so it reproduces the measurement but names no image.
//!
//! Source: dstack/attestation.md §6 and §8.

mod digest;
mod document;
mod vmsa;

use serde::Deserialize;
use sha2::{Digest, Sha256};

use crate::AttestError;

/// Largest document beside a report.
const CONFIG_BYTES_MAX: usize = 256 * 1024;

#[derive(Deserialize)]
struct VmConfig {
    os_image_hash: Option<String>,
    sev_snp_measurement: Option<String>,
}

/// Returns the OS image hash that the VmConfig `config` proves for `measurement`, if any.
///
/// # Errors
/// [`AttestError::Measurement`] if the documents yield another measurement or image; `parse.*` if they are malformed.
pub(super) fn os_image_hash(config: &str, measurement: &[u8; 48]) -> Result<Option<[u8; 32]>, AttestError> {
    if config.is_empty() {
        return Ok(None);
    }
    if config.len() > CONFIG_BYTES_MAX {
        return Err(AttestError::Length { part: "vm config", length_bytes: config.len(), limit_bytes: CONFIG_BYTES_MAX });
    }
    let config: VmConfig =
        serde_json::from_str(config).map_err(|_| AttestError::Malformed { part: "vm config", why: "not a json object" })?;
    let Some(text) = config.sev_snp_measurement else { return Ok(None) };
    let document = document::Document::parse(&text)?;
    // dstack/attestation.md §6: the launch measurement is recomputed; nothing else makes an image hash more than a claim.
    if document.launch.digest()? != *measurement {
        return Err(AttestError::Measurement { register: "snp launch digest" });
    }
    let Some(manifest) = document.manifest else { return Ok(None) };
    let hash: [u8; 32] = Sha256::digest(manifest).into();
    if config.os_image_hash.is_some_and(|claimed| claimed != hex::encode(hash)) {
        return Err(AttestError::Measurement { register: "os image hash" });
    }
    Ok(Some(hash))
}

#[cfg(test)]
mod tests;
