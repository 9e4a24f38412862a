//! Publication of an app's env public key.
//!
//! Owns: the layouts, and the formula that selects the combining node. Never: decides whether an attempt may begin (`apply` does), computes
//! a key. Source: threshold.md §2.5.

use crate::codec::{DecodeError, Reader, Wire, Writer, sha256};
use crate::generation::{read_app_epoch, read_tag, write_tag};
use crate::ids::{AppId, ClusterId, Generation, NodeIndex};

/// The name of one env key pair of an app.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct EnvKeyId {
    /// Generation of the root.
    pub generation: Generation,
    /// The app that owns the key.
    pub app_id: AppId,
    /// The number of rotations of the app's keys.
    pub app_epoch: u32,
}

/// One attempt to compute an app's env public key:
/// `"DKMS-V1-ENVATT" ‖ version(1)=1 ‖ app_id(20) ‖ generation(4) ‖ attempt(1) ‖ by(1: 0x00 a node | 0x01 operator(32) ‖ sig(64))`.
/// An app epoch above 0 adds 0x80 to the first byte of `by`, and follows that byte in four more.
///
/// A command of its own, since one command is one leaf: the registration of an app is a leaf of kind 0x06, its attempts are leaves of
/// kind 0x08. The leader proposes the first as soon as it sees an app without one; `attempt_pos` is this command's leaf number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EnvAttempt {
    /// The app that owns the key.
    pub app_id: AppId,
    /// Generation of the root.
    pub generation: Generation,
    /// The number of rotations of the app's keys.
    pub app_epoch: u32,
    /// Attempt number, consecutive from 1.
    pub attempt: u8,
    /// Key and signature of the operator who starts the attempt; required from the fourth attempt on.
    pub operator: Option<([u8; 32], [u8; 64])>,
}

impl EnvAttempt {
    /// The attempt of this number that needs no operator.
    #[must_use]
    pub fn of(EnvKeyId { generation, app_id, app_epoch }: EnvKeyId, attempt: u8) -> Self {
        Self { app_id, generation, app_epoch, attempt, operator: None }
    }

    /// The key that it computes.
    #[must_use]
    pub fn key_id(&self) -> EnvKeyId {
        EnvKeyId { generation: self.generation, app_id: self.app_id, app_epoch: self.app_epoch }
    }

    /// The bytes that an operator signs: `"DKMS-V1-ENVRETRY" ‖ cluster_id(32) ‖ app_id(20) ‖ generation(4) ‖ attempt(1)`, and
    /// `app_epoch(4)` unless that is 0.
    #[must_use]
    pub fn signed_bytes(&self, cluster_id: &ClusterId) -> Vec<u8> {
        let mut w = Writer::labelled("DKMS-V1-ENVRETRY");
        w.raw(&cluster_id.0).raw(&self.app_id.0).u32(self.generation.0).u8(self.attempt);
        if self.app_epoch > 0 {
            w.u32(self.app_epoch);
        }
        w.into_bytes()
    }
}

impl Wire for EnvAttempt {
    const BYTES_MAX: usize = 164;
    fn write(&self, w: &mut Writer) {
        w.label_v1("DKMS-V1-ENVATT").raw(&self.app_id.0).u32(self.generation.0).u8(self.attempt);
        match &self.operator {
            None => write_tag(w, 0, self.app_epoch),
            Some((operator, sig)) => write_tag(w, 1, self.app_epoch).raw(operator).raw(sig),
        };
    }
    fn read(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        r.label_v1("DKMS-V1-ENVATT")?;
        let (app_id, generation, attempt) = (AppId::read("app_id", r)?, Generation::read("generation", r)?, r.u8("attempt")?);
        let (by, app_epoch) = read_tag("by", r, &[0, 1])?;
        let operator = if Reader::new(&[by]).flag("by")? { Some((r.array("operator")?, r.array("sig")?)) } else { None };
        Ok(Self { app_id, generation, app_epoch, attempt, operator })
    }
}

/// Format of an app's environment file. Each format has its own key pair.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum EnvFormat {
    /// `.encrypted-env`, which the env key opens.
    Encrypted,
    /// `.sealed-env`, whose key derives from the env key (ADR 0047).
    Sealed,
}

/// Body of an EnvPub message (kind 0x20, inst zero): `app_id(20) ‖ generation(4) ‖ attempt(1) ‖ envpub(32) ‖ sealed_envpub(32)`, and
/// `app_epoch(4)` unless that is 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EnvPubBody {
    /// The app that owns the key.
    pub app_id: AppId,
    /// Generation of the root.
    pub generation: Generation,
    /// The number of rotations of the app's keys.
    pub app_epoch: u32,
    /// Number of the attempt that this message completes.
    pub attempt: u8,
    /// X25519 public key for [`EnvFormat::Encrypted`].
    pub envpub: [u8; 32],
    /// X25519 public key for [`EnvFormat::Sealed`].
    pub sealed_envpub: [u8; 32],
}

impl EnvPubBody {
    /// The key that it publishes.
    #[must_use]
    pub fn key_id(&self) -> EnvKeyId {
        EnvKeyId { generation: self.generation, app_id: self.app_id, app_epoch: self.app_epoch }
    }
}

impl Wire for EnvPubBody {
    const BYTES_MAX: usize = 93;
    fn write(&self, w: &mut Writer) {
        w.raw(&self.app_id.0).u32(self.generation.0).u8(self.attempt).raw(&self.envpub).raw(&self.sealed_envpub);
        if self.app_epoch > 0 {
            w.u32(self.app_epoch);
        }
    }
    fn read(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let (app_id, generation, attempt) = (AppId::read("app_id", r)?, Generation::read("generation", r)?, r.u8("attempt")?);
        let mut key = |field| match r.array(field)? {
            key if crate::release::is_low_order(key) => Err(DecodeError::Field { field, reason: "zero or low order" }),
            key => Ok(key),
        };
        let (envpub, sealed_envpub) = (key("envpub")?, key("sealed_envpub")?);
        let app_epoch = if r.remaining() >= 4 { read_app_epoch(r)? } else { 0 };
        Ok(Self { app_id, generation, app_epoch, attempt, envpub, sealed_envpub })
    }
}

/// Selects the node that combines the key in an attempt; `None` if `holders` is empty.
///
/// `holders` must ascend, rotated left by the app epoch. The result is element
/// `OS2IP(SHA-256("DKMS-V1-ENVREG" ‖ app_id(20) ‖ generation(4) ‖ attempt(1))) mod count`.
#[must_use]
pub fn combiner(app_id: &AppId, generation: Generation, attempt: u8, holders: &[NodeIndex]) -> Option<NodeIndex> {
    let count = u64::try_from(holders.len()).ok().filter(|count| *count > 0)?;
    let mut w = Writer::labelled("DKMS-V1-ENVREG");
    w.raw(&app_id.0).u32(generation.0).u8(attempt);
    let hash = sha256(&[&w.into_bytes()]);
    // The remainder of a 256-bit number, byte by byte from the top; `rest` stays below `count`, which fits 32 bits by far.
    let rest = hash.iter().try_fold(0_u64, |rest, byte| rest.checked_mul(256)?.checked_add(u64::from(*byte))?.checked_rem(count))?;
    holders.get(usize::try_from(rest).ok()?).copied()
}

/// `evidence_hash` of a release request in env-key mode: `I2OSP(attempt_pos, 32)`.
#[must_use]
pub fn evidence_hash(attempt_pos: u64) -> [u8; 32] {
    let mut hash = [0; 32];
    for (to, from) in hash.iter_mut().rev().zip(attempt_pos.to_be_bytes().iter().rev()) {
        *to = *from;
    }
    hash
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_combiner_is_the_remainder_of_the_whole_hash() {
        // By Python: int.from_bytes(sha256(b"DKMS-V1-ENVREG" + b"\x22"*20 + bytes(4) + bytes([a])).digest(), "big") % 5
        let holders: Vec<NodeIndex> = [2, 3, 5, 8, 13].into_iter().map(NodeIndex).collect();
        let named: Vec<u16> = (1..=6).map(|attempt| combiner(&AppId([0x22; 20]), Generation(0), attempt, &holders).unwrap().0).collect();
        assert_eq!(named, EXPECTED);
        assert_eq!(combiner(&AppId([0x22; 20]), Generation(0), 1, &[]), None);
    }

    const EXPECTED: [u16; 6] = [13, 3, 3, 13, 5, 13];

    #[test]
    fn an_attempt_position_is_a_number_of_32_bytes() {
        let hash = evidence_hash(0x0102_0304);
        assert_eq!(hash[28..], [1, 2, 3, 4]);
        assert_eq!(hash[..28], [0; 28]);
    }
}
