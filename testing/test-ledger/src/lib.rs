//! Steps of honest nodes and operators against a ledger, for tests.
//!
//! [`driver`] forms a cluster on any ledger, [`custodians`] gives it a backup, and [`signing_roots`] signs in the name of its roots. No step
//! needs a runtime or an actor.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "a failed step fails the test")]

pub mod custodians;
pub mod driver;
pub mod signing_roots;
