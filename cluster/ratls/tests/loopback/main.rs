//! RA-TLS tests over loopback sockets, with evidence from software TEEs.
//!
//! All but the floods run on the stopped clock of [`clock`].
#![allow(clippy::unwrap_used, clippy::indexing_slicing, unreachable_pub, reason = "tests")]

mod clock;
mod flood;
mod handshake;
mod nodes;
mod peer_names;
mod plain;
mod probe;
mod proxy_protocol;
mod raw;
mod rotation;
mod sessions;
mod timeouts;
mod world;
