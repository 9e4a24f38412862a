//! Software TEE, served by the emulator over a Unix socket.
//!
//! Owns: the protocol and its client.
//! Never: links the server or holds the key of a software root.

mod client;
mod connection;
pub mod frame;
pub mod protocol;

pub use client::{ANSWER_LIMIT, SoftwareDevice};
