//! RA-TLS tests over loopback sockets, with evidence from software TEEs.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, unreachable_pub, reason = "tests")]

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
