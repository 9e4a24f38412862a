//! The dev mode: a throw-away cluster on emulated TEEs, the demo that runs on it, and an enclave in QEMU.
//!
//! The program `dstack-emulator` offers them as commands. The longer demos of `dstack-testkit` are built of the same steps.
#![forbid(unsafe_code)]

pub mod demo;
pub mod dev;
pub mod enclave;
pub mod interrupt;
