//! The software device, which serves each emulated machine on a unix socket.
//!
//! Never: lets a client choose its measurement or the identity of its machine.

mod connection;
mod peer;
mod server;
mod spec;

pub use peer::Executables;
pub use server::{Serving, serve};
pub use spec::{MachineKind, MachineSpec, Tcb};
