//! Tests of the `dstack` program.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]

mod audit;
mod cluster;
mod console;
mod evidence;
mod transcripts;
