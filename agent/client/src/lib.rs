//! Client library of the KMS cluster, for guests in client mode (`Mode::Client`).
//!
//! It finds a node, verifies the node's evidence, sends a release request, and combines the holders' partials into keys. Keys are combined
//! here, verified against the pinned `PK_prf`, and used only with a receipt whose log head every contributing holder confirms.
//! Never: trusts a node for more than availability; sends a key or a key check value anywhere.
//! Source: threshold.md §1.3, §1.4, §1.6, §2.2, §2.3, §2.7.
//!
//! | module | contents |
//! | --- | --- |
//! | [`client`] | [`KmsClient`]: sessions, release requests, retries |
//! | [`pin`] | cluster id and public keys pinned in the measured app-compose.json |
//! | [`nodes`], [`url`] | the nodes with their health and order; their addresses |
//! | `discovery`, [`records`] | discovery of further nodes; the signed records that prove their addresses |
//! | `failover`, `channel`, `session` | hedged requests; connections to nodes; the client's TLS key with its evidence |
//! | `partials`, [`release`] | collection of partials until they combine; the released keys |
//! | `sealed_file`, [`sealed`] | opening of the files that owners have sealed for an app |
//! | [`kcv`] | key check values, stored beside the protected data |
//! | [`root_ca`], `app_key_signature` | the cluster's root CA certificate; the KMS identity's signature over an app key |
//! | [`trust`], [`collateral`] | trust settings for the evidence of nodes; current collateral from the nodes |
//! | [`route`] | direct connections, or a CONNECT proxy |
//! | [`dstack_rpc`] | RPC calls to a node's dstack-compatible listener |
//! | [`guest_key`], [`guest_token`] | key derivation and bearer tokens that the guest agent shares with the boot |

#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod app_key_signature;
mod backoff;
mod channel;
pub mod client;
pub mod collateral;
mod discovery;
pub mod dstack_rpc;
pub mod error;
mod failover;
pub mod guest_key;
pub mod guest_token;
pub mod kcv;
pub mod metrics;
pub mod nodes;
mod partials;
pub mod pin;
pub mod records;
pub mod release;
mod renewal;
pub mod root_ca;
pub mod route;
mod sealed_file;
mod session;
mod settings;
mod succession;
pub mod trust;
pub mod url;

pub use client::{EvidenceOf, KmsClient};
pub use dstack_sealed as sealed;
pub use dstack_threshold::keys::{KeyCheckValue, TypedKey, sealed_env_key};
pub use error::{BadPartial, ClientError, NodeFault};
pub use kcv::{KcvError, KcvStore};
pub use nodes::{Nodes, Tally};
pub use pin::{CaPub, Pin, PinError, key_provider_id};
pub use records::Records;
pub use release::ReleasedKeys;
pub use root_ca::RootCertificate;
pub use route::{Route, RouteError};
pub use settings::Settings;
pub use trust::{Trust, TrustError};
pub use url::{NodeUrl, UrlError};
