//! Guest agent behind the dstack socket.
//!
//! Owns: a guest with its keys, fetched from the cluster once at the start or left by the boot, in locked memory; dstack's guest APIs on
//! their sockets.
//! Never: writes a key to disk, sends one anywhere but to those sockets, talks to a cluster other than the one pinned in the measured
//! compose file.
//! Source: dstack/guest-api.md; threshold.md §1.4, §2.2.
//!
//! | module | contents |
//! | --- | --- |
//! | [`config`], [`upstream`] | the configuration, checked; files of dstack's own agent |
//! | [`boot`], [`keys`], [`keys_file`] | compose file → measured guest → keys |
//! | [`guest`], [`identity`], [`info`] | shared state, measured identity, `Info` |
//! | [`quote_cache`] | cached quotes for external callers |
//! | [`app_key`], [`app_key_v1`], [`signing`], [`report_data`], [`identity_signature`] | derivations, signatures, what quotes bind |
//! | [`epochs`] | app keys of earlier epochs |
//! | [`access`], [`health`] | scopes of external callers; health of the app |
//! | [`certify`] | certificates by the cluster or a local CA |
//! | [`api`], [`api_v1`], `tappd`, `host_api`, `pages` | methods and pages |
//! | [`http`], [`listen`], [`systemd`] | paths, sockets, readiness |
//! | [`docker`], [`machine`], [`network`], [`outgoing`] | the machine around the guest |
//! | [`admin`] | the agent's own health, status, metrics |

#![forbid(unsafe_code)]

pub mod access;
pub mod admin;
pub mod api;
pub mod api_v1;
pub mod app_key;
pub mod app_key_v1;
pub mod boot;
pub mod certify;
pub mod config;
pub mod docker;
pub mod epochs;
pub mod guest;
pub mod health;
mod host_api;
pub mod http;
pub mod identity;
pub mod identity_signature;
pub mod info;
pub mod keys;
pub mod keys_file;
pub mod listen;
pub mod machine;
pub mod metrics;
pub mod network;
mod null;
pub mod outgoing;
mod pages;
pub mod quote_cache;
pub mod report_data;
pub mod signing;
pub mod systemd;
mod tappd;
pub mod upstream;
