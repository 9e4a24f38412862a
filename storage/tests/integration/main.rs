//! Tests of the engines, the segment files and the writer.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]

mod common;
mod segments;
mod suite;
mod writer_queue;
