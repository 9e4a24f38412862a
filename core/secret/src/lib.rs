//! Containers for secrets in memory: wiped on drop, redacted in `Debug`, compared in constant time.
//!
//! Owns: [`Secret`] (fixed size, on the heap, so that a move copies a pointer and never the bytes), [`SecretBytes`] (length known
//! at run time), [`Locked`] (on memory pages of its own, kept out of swap, core dumps and child processes), [`Wiping`] (a global
//! allocator that overwrites freed blocks) and [`return_freed_memory`] (settings of glibc's allocator).
//! Never: clones, prints or serializes a secret; the bytes are reachable through a closure only.
//! Does not cover: an abort skips drops, so processes that hold secrets disable core dumps; a closure must wipe the copies that it
//! makes; registers and stack slots that arithmetic on a secret has used.
//! Source: threshold.md §0 and §8, style.md §7.

mod bytes;
mod fixed;
mod locked;
mod malloc;
mod wiping;

pub use bytes::SecretBytes;
pub use fixed::{Secret, WrongLength};
pub use locked::{LockWarning, Locked};
pub use malloc::{return_freed_memory, trim_heap};
pub use wiping::Wiping;
