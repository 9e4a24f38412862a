//! Messages, method names and errors of dstack's RPC protocol, in JSON and protobuf.
//!
//! Never: opens a socket, handles a call. Source: dstack/kms-api.md §1, §3; dstack/guest-api.md §2–§7.
//!
//! | module | content |
//! | --- | --- |
//! | [`kms`] | services `KMS`, `ReadOnly`, `Admin`, `Onboard` |
//! | [`guest`] | `DstackGuest` v0, `Tappd`, `Worker` |
//! | [`guest_v1`] | `dstack.guest.v1` |
//! | [`host`] | `GuestApi`, `ProxiedGuestApi`, `HostApi` |
//! | [`gateway`] | method `RegisterCvm` of `Gateway` |
//! | [`codec`] | choice of JSON or protobuf for a request; decoding, encoding |
//! | [`json`], [`query`] | JSON bodies; query strings of GET requests |
//! | [`error`] | errors in JSON and protobuf |
//! | [`schema`] | descriptions of all services and messages |
//!
//! Every message has public fields in the order of its proto file and both encodings. A message that carries a key wipes it when it
//! is dropped, shows no field in `Debug` and is not `Clone`; the caller must wipe or guard the encoded bytes of such a message.

#![forbid(unsafe_code)]

#[macro_use]
pub mod schema;
#[macro_use]
mod message;
#[macro_use]
mod service;

pub mod codec;
pub mod error;
pub mod gateway;
pub mod guest;
pub mod guest_v1;
pub mod host;
pub mod json;
pub mod kms;
pub mod query;

pub use codec::{Codec, Encoded};
pub use error::{ProtoError, RpcError};
pub use message::{Empty, Rpc};
