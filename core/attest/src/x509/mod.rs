//! X.509 path validation for every platform except TDX.
//!
//! Source: RFC 5280 sections 4 to 6, with the rules each vendor's certificates keep.
//!
//! A path is given in order ([`walk`]) or found among untrusted certificates ([`build`]). Either way every certificate of it is checked:
//! signature, name of its issuer, validity, CA flag, path length, key usage, purpose, no critical extension that is not understood, not
//! revoked. Only roots of the rules' vendor (or software roots) may end it.

mod crl;
mod issuer_urls;
mod key;
mod names;
mod path;
mod pool_check;
mod rules;

pub use crl::CRL_BYTES_MAX;
pub use key::{Key, KeyKind, SignatureAlgorithm};
pub use names::unpadded;
pub use path::{Path, Untrusted, build, walk};
pub use pool_check::{PoolFinding, PoolPart};
pub(crate) use pool_check::{finding, findings};
pub use rules::{CERTIFICATE_BYTES_MAX, Purpose, Revocation, Rules, parse};

/// Formats an untrusted name for display: no control characters, and at most 200 characters.
pub(crate) fn name_of(name: &x509_parser::x509::X509Name<'_>) -> String {
    name.to_string().chars().filter(|character| !character.is_control()).take(200).collect()
}
