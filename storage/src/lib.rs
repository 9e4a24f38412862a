//! Storage of a node: key-value engines, an authenticated record store, the Raft log store, and append-only audit segment files.
//!
//! Each layer builds on the one before:
//! * [`engine`]: one trait over sled, redb and memory, with separate trees, ordered reads and atomic, durable batches.
//! * [`sealed`]: encryption of every record, bound to its tree and key, and a check of the whole store at start, so that a record that was
//!   altered, moved, removed, replayed or rolled back is detected and named.
//! * [`log_store`]: the Raft log, vote, committed position, state blobs, snapshot and sealed shares.
//! * [`writer`]: the writer thread, which commits all queued changes with one flush.
//! * [`segments`]: the audit files, which need no engine.
//!
//! Never: interprets the stored bytes, reads the clock, talks to peers.
//! Limit: the replacement of *all* files by an older state, anchor included, cannot be detected here (ADR 0014, decision 5).
//! Source: ADR 0001.

#![forbid(unsafe_code)]

pub mod engine;
pub mod error;
mod log_entry;
pub mod log_store;
pub mod sealed;
pub mod segments;
mod space;
mod tree;
pub mod writer;

pub use engine::{Batch, Engine, EngineConfig, EngineKind, Page, open_engine};
pub use error::{EngineError, SegmentError, StoreError};
pub use log_entry::{LogEntry, LogPosition};
pub use log_store::{Change, LogStore, SnapshotRecord, SnapshotWriter, StoreConfig};
pub use sealed::{LogBounds, RecordKey, Recovered};
pub use segments::{SegmentConfig, SegmentReader, Segments};
pub use space::FreeSpace;
pub use tree::Tree;
pub use writer::LogWriter;
