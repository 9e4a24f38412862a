//! Tests of fetching collateral from stand-ins for the vendors' services.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]

mod kds;
mod limits;
mod pccs;
