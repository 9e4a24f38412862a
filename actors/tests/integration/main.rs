//! Tests of the actors, on the in-process cluster and in virtual time.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]

mod attacks;
mod authority;
mod capacity;
mod ceremony;
mod forged_states;
mod holder;
mod legacy;
mod recorder;
mod recovery;
mod release;
mod signing;
mod signing_faults;
mod switch;
