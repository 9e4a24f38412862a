//! Verifier for Intel TDX quotes.
//!
//! Guest measurements and the TCB status are left to the caller's policy. Tests and `check-manifest` compare this implementation with
//! `dcap-qvl` (ADR 0011).
//!
//! Source: Intel TDX DCAP Quoting Library API and PCK/TCB/QE collateral specifications.

mod attributes;
mod cached_path;
mod chain;
mod checked_collateral;
mod checks;
pub(crate) mod collateral;
mod documents;
mod freshness;
mod pck;
mod pck_cache;
mod quote;
mod rfc3339;
mod sgx_quote;
mod signed_json;
mod tcb;
mod verify;

pub use cached_path::verify_quote_cached;
pub use checked_collateral::{CheckedCollateral, CollateralDates, check_collateral};
pub use checks::CHECKS;
pub(crate) use checks::{EVENT_LOG, IDENTITY, REPORT_DATA, RUNTIME_EVENTS, TCB_POLICY};
pub use freshness::{CollateralFacts, collateral_facts, tcb_dates};
pub use pck::PckPlatform;
pub(crate) use pck_cache::PckChainCache;
pub use quote::{QUOTE_BYTES_MAX, QeReport, Quote, ServiceTdEx, SignatureData, TdBody, TdBody15};
pub use rfc3339::millis_of_rfc3339;
pub use sgx_quote::{VerifiedEnclave, verify_enclave};
pub use tcb::{LevelVerdict, TcbVerdict};
pub(crate) use verify::verify_bundled;
pub use verify::{
    ClaimedCertificate, VerifiedTd, claimed_certificate, claimed_fmspc, claimed_root, verify_quote, verify_quote_checked,
    verify_quote_traced,
};
