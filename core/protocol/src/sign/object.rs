//! Typed objects that the roots sign.
//!
//! The roots sign nothing else. Owns: the objects' layout, their storage keys, and the digests of root `id`. Never: builds a certificate
//! (`dstack-certificates` does). Source: threshold.md §5.1, §5.2.

use crate::codec::{DecodeError, Reader, Wire, Writer, keccak256, sha256};
use crate::generation::{read_tag, write_tag};
use crate::hosts::{read_hosts, write_hosts};
use crate::ids::{AppId, Generation, NodeIndex, RootTag};
use crate::layout::impl_field;
use crate::limits::{HOST_BYTES_MAX, SEAT_HOSTS_MAX, SERVER_EVIDENCE_BYTES_MAX};

/// Something that a root signs. Public keys of P-256 and secp256k1 are SEC1 compressed.
///
/// `"DKMS-V1-SIGNOBJ" ‖ version(1)=1 ‖ kind(1) ‖ generation(4) ‖ fields` in the order below. An app epoch is not among the
/// fields: if it is above 0, it adds 0x80 to `kind` and follows that byte in four more.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SignObject {
    /// 0x01: the root's own certificate.
    RootCa {
        /// Generation of the root.
        generation: Generation,
    },
    /// 0x02: an app's CA.
    AppCa {
        /// Generation of the root.
        generation: Generation,
        /// The app that owns the key.
        app_id: AppId,
        /// The number of rotations of the app's keys.
        app_epoch: u32,
        /// Its CA key (class 0x05), P-256.
        public_key: [u8; 33],
    },
    /// 0x03: the server certificate of a node's listener for dstack's protocol.
    Server {
        /// Generation of the root.
        generation: Generation,
        /// The fields that the node chooses.
        request: ServerRequest,
    },
    /// 0x04: the statement by which a generation names the next one (ADR 0059).
    Generation {
        /// Generation of the root that signs.
        generation: Generation,
        /// [`crate::generation::PublicRoots::hash`] of the next generation.
        successor: [u8; 32],
    },
    /// 0x05: an app's secp256k1 key.
    AppKey {
        /// Generation of the root.
        generation: Generation,
        /// The app that owns the key.
        app_id: AppId,
        /// The number of rotations of the app's keys.
        app_epoch: u32,
        /// Its key (class 0x03), secp256k1.
        app_pk: [u8; 33],
    },
    /// 0x06: an app's env key, dstack's form without a date.
    EnvKey {
        /// Generation of the root.
        generation: Generation,
        /// The app that owns the key.
        app_id: AppId,
        /// Its env public key, X25519.
        envpub: [u8; 32],
    },
    /// 0x07: an app's env key with a date.
    EnvKeyAt {
        /// Generation of the root.
        generation: Generation,
        /// The app that owns the key.
        app_id: AppId,
        /// Its env public key, X25519.
        envpub: [u8; 32],
        /// Log time of the request, Unix seconds.
        timestamp_s: u64,
    },
    /// 0x08: an app's sealed env key with a date.
    SealedEnvKeyAt {
        /// Generation of the root, which dstack calls the root epoch.
        generation: Generation,
        /// The app that owns the key.
        app_id: AppId,
        /// The number of rotations of the app's keys.
        app_epoch: u32,
        /// Its public key for `.sealed-env`, X25519.
        envpub: [u8; 32],
        /// Log time of the request, Unix seconds.
        timestamp_s: u64,
    },
}

/// A node's request for its server certificate (ADR 0046): `i(2) ‖ form(1) ‖ public_key(33) ‖ hosts ‖ lp(evidence)`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServerRequest {
    /// The node that holds the private key.
    pub index: NodeIndex,
    /// Whether the certificate contains the evidence.
    pub form: ServerForm,
    /// Key of the TLS server, P-256.
    pub public_key: [u8; 33],
    /// The node's host names and IP addresses, ascending, 1 to 8; see [`host_is_well_formed`](super::host_is_well_formed).
    pub hosts: Vec<String>,
    /// The node's evidence over [`crate::binding::ratls_certificate`] of the key. Each signer verifies it, for either form.
    pub evidence: Vec<u8>,
}

/// The two server certificates that a node may have at a time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum ServerForm {
    /// With the node's evidence, which guests require since dstack 0.6.4.
    Attested = 1,
    /// Without evidence, for guests of dstack 0.5 that cannot decode it or must not measure it.
    Plain = 2,
}

crate::enum_names!(ServerForm: Attested => "attested", Plain => "plain",);
crate::enums::enum_bytes!(ServerForm as "form", else "unknown form of server certificate");

/// Lookup key of a signature in the state. Each key has one signature in force; for renewable objects it is the latest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum SignKey {
    /// The root's certificate.
    RootCa(Generation),
    /// An app's CA in an app epoch.
    AppCa(Generation, AppId, u32),
    /// A node's server certificate.
    Server(Generation, NodeIndex, ServerForm),
    /// A generation's statement.
    Generation(Generation),
    /// An app's key in an app epoch.
    AppKey(Generation, AppId, u32),
    /// An app's env key.
    EnvKey(Generation, AppId),
    /// An app's env key with a date.
    EnvKeyAt(Generation, AppId),
    /// An app's sealed env key in an app epoch, with a date.
    SealedEnvKeyAt(Generation, AppId, u32),
}

impl SignObject {
    /// Generation of the root that signs.
    #[must_use]
    pub fn generation(&self) -> Generation {
        self.key().generation()
    }

    /// The root that signs it.
    #[must_use]
    pub fn root(&self) -> RootTag {
        match self {
            Self::RootCa { .. } | Self::AppCa { .. } | Self::Server { .. } | Self::Generation { .. } => RootTag::Ca,
            Self::AppKey { .. } | Self::EnvKey { .. } | Self::EnvKeyAt { .. } | Self::SealedEnvKeyAt { .. } => RootTag::Id,
        }
    }

    /// The key under which the state stores the signature.
    #[must_use]
    pub fn key(&self) -> SignKey {
        match self {
            Self::RootCa { generation } => SignKey::RootCa(*generation),
            Self::AppCa { generation, app_id, app_epoch, .. } => SignKey::AppCa(*generation, *app_id, *app_epoch),
            Self::Server { generation, request } => SignKey::Server(*generation, request.index, request.form),
            Self::Generation { generation, .. } => SignKey::Generation(*generation),
            Self::AppKey { generation, app_id, app_epoch, .. } => SignKey::AppKey(*generation, *app_id, *app_epoch),
            Self::EnvKey { generation, app_id, .. } => SignKey::EnvKey(*generation, *app_id),
            Self::EnvKeyAt { generation, app_id, .. } => SignKey::EnvKeyAt(*generation, *app_id),
            Self::SealedEnvKeyAt { generation, app_id, app_epoch, .. } => SignKey::SealedEnvKeyAt(*generation, *app_id, *app_epoch),
        }
    }

    /// The app that the object belongs to, if any.
    #[must_use]
    pub fn app_id(&self) -> Option<AppId> {
        self.key().app_id().copied()
    }

    /// The date of an env key, Unix seconds; `None` for objects without one.
    #[must_use]
    pub fn timestamp_s(&self) -> Option<u64> {
        match self {
            Self::EnvKeyAt { timestamp_s, .. } | Self::SealedEnvKeyAt { timestamp_s, .. } => Some(*timestamp_s),
            _ => None,
        }
    }

    /// The Keccak-256 digest that root `id` signs (dstack/kms-api.md §6; dstack/0.6.7.md §6); `None` for objects of root `ca`.
    #[must_use]
    pub fn identity_digest(&self) -> Option<[u8; 32]> {
        match self {
            Self::AppKey { app_id, app_epoch: 0, app_pk, .. } => Some(keccak256(&[b"dstack-kms-issued", b":", &app_id.0, app_pk])),
            Self::AppKey { app_id, app_epoch, app_pk, .. } => {
                Some(keccak256(&[b"dstack-kms-issued-v2:", &app_id.0, &app_epoch.to_be_bytes(), app_pk]))
            }
            Self::EnvKey { app_id, envpub, .. } => Some(keccak256(&[b"dstack-env-encrypt-pubkey", b":", &app_id.0, envpub])),
            Self::EnvKeyAt { app_id, envpub, timestamp_s, .. } => {
                Some(keccak256(&[b"dstack-env-encrypt-pubkey", b":", &app_id.0, &timestamp_s.to_be_bytes(), envpub]))
            }
            Self::SealedEnvKeyAt { generation, app_id, app_epoch, envpub, timestamp_s } => {
                let (root_epoch, app_epoch) = (generation.0.to_be_bytes(), app_epoch.to_be_bytes());
                Some(keccak256(&[b"dstack-sealed-env-pubkey-v1:", &app_id.0, &root_epoch, &app_epoch, envpub, &timestamp_s.to_be_bytes()]))
            }
            Self::RootCa { .. } | Self::AppCa { .. } | Self::Server { .. } | Self::Generation { .. } => None,
        }
    }

    /// SHA-256 of the encoding.
    #[must_use]
    pub fn hash(&self) -> [u8; 32] {
        sha256(&[&self.encode()])
    }
}

const KINDS_WITH_APP_EPOCH: &[u8] = &[2, 5, 8];

/// Reads a compressed point and checks its first byte only. Users must check that it is on the curve.
pub(super) fn read_point(field: &'static str, r: &mut Reader<'_>) -> Result<[u8; 33], DecodeError> {
    let bytes: [u8; 33] = r.array(field)?;
    if matches!(bytes.first(), Some(2 | 3)) { Ok(bytes) } else { Err(DecodeError::Field { field, reason: "not a compressed point" }) }
}

/// Reads a node index and checks its range.
fn read_node_index(r: &mut Reader<'_>) -> Result<NodeIndex, DecodeError> {
    let index = NodeIndex::read("i", r)?;
    if (1..0x8000).contains(&index.0) { Ok(index) } else { Err(DecodeError::Field { field: "i", reason: "not the index of a node" }) }
}

impl Wire for SignObject {
    const BYTES_MAX: usize = 128 + (2 + HOST_BYTES_MAX) * SEAT_HOSTS_MAX + SERVER_EVIDENCE_BYTES_MAX;

    fn write(&self, w: &mut Writer) {
        w.label_v1("DKMS-V1-SIGNOBJ");
        match self {
            Self::RootCa { generation } => w.u8(1).u32(generation.0),
            Self::AppCa { generation, app_id, app_epoch, public_key } => {
                write_tag(w, 2, *app_epoch).u32(generation.0).raw(&app_id.0).raw(public_key)
            }
            Self::Server { generation, request: ServerRequest { index, form, public_key, hosts, evidence } } => {
                w.u8(3).u32(generation.0).u16(index.0).u8(form.byte()).raw(public_key);
                write_hosts(w, hosts);
                w.lp(evidence)
            }
            Self::Generation { generation, successor } => w.u8(4).u32(generation.0).raw(successor),
            Self::AppKey { generation, app_id, app_epoch, app_pk } => {
                write_tag(w, 5, *app_epoch).u32(generation.0).raw(&app_id.0).raw(app_pk)
            }
            Self::EnvKey { generation, app_id, envpub } => w.u8(6).u32(generation.0).raw(&app_id.0).raw(envpub),
            Self::EnvKeyAt { generation, app_id, envpub, timestamp_s } => {
                w.u8(7).u32(generation.0).raw(&app_id.0).raw(envpub).u64(*timestamp_s)
            }
            Self::SealedEnvKeyAt { generation, app_id, app_epoch, envpub, timestamp_s } => {
                write_tag(w, 8, *app_epoch).u32(generation.0).raw(&app_id.0).raw(envpub).u64(*timestamp_s)
            }
        };
    }

    fn read(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        r.label_v1("DKMS-V1-SIGNOBJ")?;
        let (kind, app_epoch) = read_tag("object", r, KINDS_WITH_APP_EPOCH)?;
        let generation = Generation::read("generation", r)?;
        match kind {
            1 => Ok(Self::RootCa { generation }),
            2 => Ok(Self::AppCa { generation, app_epoch, app_id: AppId::read("app_id", r)?, public_key: read_point("public_key", r)? }),
            3 => Ok(Self::Server {
                generation,
                request: ServerRequest {
                    index: read_node_index(r)?,
                    form: ServerForm::read(r)?,
                    public_key: read_point("public_key", r)?,
                    hosts: read_hosts(r, 1)?,
                    evidence: r.lp("evidence", SERVER_EVIDENCE_BYTES_MAX)?.to_vec(),
                },
            }),
            4 => Ok(Self::Generation { generation, successor: r.array("successor")? }),
            5 => Ok(Self::AppKey { generation, app_epoch, app_id: AppId::read("app_id", r)?, app_pk: read_point("app_pk", r)? }),
            6 => Ok(Self::EnvKey { generation, app_id: AppId::read("app_id", r)?, envpub: r.array("envpub")? }),
            7 => Ok(Self::EnvKeyAt {
                generation,
                app_id: AppId::read("app_id", r)?,
                envpub: r.array("envpub")?,
                timestamp_s: r.u64("timestamp_s")?,
            }),
            8 => Ok(Self::SealedEnvKeyAt {
                generation,
                app_epoch,
                app_id: AppId::read("app_id", r)?,
                envpub: r.array("envpub")?,
                timestamp_s: r.u64("timestamp_s")?,
            }),
            _ => Err(DecodeError::Field { field: "object", reason: "unknown object" }),
        }
    }
}

impl SignKey {
    /// Generation of the root that signs.
    #[must_use]
    pub fn generation(&self) -> Generation {
        match self {
            Self::RootCa(generation)
            | Self::AppCa(generation, ..)
            | Self::Server(generation, ..)
            | Self::Generation(generation)
            | Self::AppKey(generation, ..)
            | Self::EnvKey(generation, _)
            | Self::EnvKeyAt(generation, _)
            | Self::SealedEnvKeyAt(generation, ..) => *generation,
        }
    }

    /// The app epoch of the key that is signed; 0 for objects that have none.
    #[must_use]
    pub fn app_epoch(&self) -> u32 {
        match self {
            Self::AppCa(.., app_epoch) | Self::AppKey(.., app_epoch) | Self::SealedEnvKeyAt(.., app_epoch) => *app_epoch,
            Self::RootCa(_) | Self::Server(..) | Self::Generation(_) | Self::EnvKey(..) | Self::EnvKeyAt(..) => 0,
        }
    }

    /// The root that signs objects under this key.
    #[must_use]
    pub fn root(&self) -> RootTag {
        match self {
            Self::RootCa(_) | Self::AppCa(..) | Self::Server(..) | Self::Generation(_) => RootTag::Ca,
            Self::AppKey(..) | Self::EnvKey(..) | Self::EnvKeyAt(..) | Self::SealedEnvKeyAt(..) => RootTag::Id,
        }
    }

    /// The app that the object belongs to, if any.
    #[must_use]
    pub fn app_id(&self) -> Option<&AppId> {
        match self {
            Self::AppCa(_, app_id, _)
            | Self::AppKey(_, app_id, _)
            | Self::EnvKey(_, app_id)
            | Self::EnvKeyAt(_, app_id)
            | Self::SealedEnvKeyAt(_, app_id, _) => Some(app_id),
            Self::RootCa(_) | Self::Server(..) | Self::Generation(_) => None,
        }
    }

    /// `kind(1) ‖ generation(4) ‖ app_id(20), i(2) ‖ form(1), or nothing`.
    pub fn write(&self, w: &mut Writer) {
        match self {
            Self::RootCa(generation) => w.u8(1).u32(generation.0),
            Self::AppCa(generation, app_id, app_epoch) => write_tag(w, 2, *app_epoch).u32(generation.0).raw(&app_id.0),
            Self::Server(generation, index, form) => w.u8(3).u32(generation.0).u16(index.0).u8(form.byte()),
            Self::Generation(generation) => w.u8(4).u32(generation.0),
            Self::AppKey(generation, app_id, app_epoch) => write_tag(w, 5, *app_epoch).u32(generation.0).raw(&app_id.0),
            Self::EnvKey(generation, app_id) => w.u8(6).u32(generation.0).raw(&app_id.0),
            Self::EnvKeyAt(generation, app_id) => w.u8(7).u32(generation.0).raw(&app_id.0),
            Self::SealedEnvKeyAt(generation, app_id, app_epoch) => write_tag(w, 8, *app_epoch).u32(generation.0).raw(&app_id.0),
        };
    }

    /// Reads a key.
    ///
    /// # Errors
    /// [`DecodeError`] names the field.
    pub fn read(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let (kind, app_epoch) = read_tag("object", r, KINDS_WITH_APP_EPOCH)?;
        let generation = Generation::read("generation", r)?;
        match kind {
            1 => Ok(Self::RootCa(generation)),
            2 => AppId::read("app_id", r).map(|app_id| Self::AppCa(generation, app_id, app_epoch)),
            3 => Ok(Self::Server(generation, read_node_index(r)?, ServerForm::read(r)?)),
            4 => Ok(Self::Generation(generation)),
            5 => AppId::read("app_id", r).map(|app_id| Self::AppKey(generation, app_id, app_epoch)),
            6 => AppId::read("app_id", r).map(|app_id| Self::EnvKey(generation, app_id)),
            7 => AppId::read("app_id", r).map(|app_id| Self::EnvKeyAt(generation, app_id)),
            8 => AppId::read("app_id", r).map(|app_id| Self::SealedEnvKeyAt(generation, app_id, app_epoch)),
            _ => Err(DecodeError::Field { field: "object", reason: "unknown object" }),
        }
    }
}

impl_field!(SignKey);
