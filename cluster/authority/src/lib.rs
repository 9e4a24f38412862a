//! Client of dstack's authorities: a webhook, or the contracts on a [`chain`].
//!
//! It lets an existing `dstack-auth`, `auth-simple` or `auth-eth` deployment decide which apps may boot. Each share holder sends its own
//! request ([`Query`]), so no node relies on another's result.
//!
//! Unlike upstream, requests have time and size limits and can carry a token, and an approval is cached for a lease.
//! Never: approves without a valid lease, follows a redirect, uses a proxy, or hides an outage by retrying.
//! Source: dstack/kms-api.md §9; dstack/0.6.7.md §9.

#![forbid(unsafe_code)]

pub mod answer;
mod authority;
mod boot_info;
pub mod chain;
mod error;
mod http;
mod leases;
pub mod metrics;
mod query;
mod snp_tcb;

pub use answer::{About, Allowed};
pub use authority::{Authority, LEASE_MAX, Settings};
pub use boot_info::BootInfo;
pub use error::{AuthorityError, printable};
pub use http::bearer;
pub use query::{Api, Operation, Query};
