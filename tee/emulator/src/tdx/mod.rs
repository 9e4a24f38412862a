//! Software TDX: Intel's quote, certificate and collateral formats under a software root.
//!
//! Every certificate has "Software" in its name, so that none can be mistaken for Intel's.
//! Source: Intel SGX PCK Certificate and CRL Profile Specification; Intel SGX and TDX PCS API v4 (TCB info v3, QE identity v2); Intel TDX
//! DCAP Quoting Library API, appendix A (quote v4 and v5).

mod collateral;
mod pck;
mod pki;
mod quote;

pub use collateral::{Collateral, CollateralSpec, ModuleLevel, TcbLevel, bundle_json};
pub use pck::PlatformSpec;
pub(crate) use pki::TdxPki;
pub use quote::{QuoteFormat, QuotingEnclave, TdReport};
