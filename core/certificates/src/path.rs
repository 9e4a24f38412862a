//! Certification path validation, from a leaf through its CA to the cluster root.
//!
//! Checks signatures, names, key identifiers, validity, CA flags, path lengths, name constraints and extended key usages. Never: checks
//! revocation (a node's certificates expire after twelve hours) or certificate policies.
//! Source: RFC 5280 §6.1, reduced to the extensions that the cluster CA uses.

use std::net::IpAddr;

use crate::CertificateError;
use crate::read::{Certificate, RootCa, Subtree};

/// Validates `chain` at Unix time `now_s`. The leaf comes first, then its CAs in order; the root is not part of `chain`.
///
/// # Errors
/// [`CertificateError::Path`] with the position of the failing certificate and the reason.
pub fn verify(chain: &[&Certificate], root: &RootCa, now_s: u64) -> Result<(), CertificateError> {
    let path: Vec<&Certificate> = chain.iter().copied().chain([root.certificate()]).collect();
    let at = |depth: usize, reason: String| CertificateError::Path { depth, reason };
    if chain.is_empty() {
        return Err(at(0, "there is no certificate".to_owned()));
    }
    for (depth, certificate) in path.iter().enumerate() {
        let (begin, end) = certificate.validity_s();
        if now_s < begin || now_s > end {
            return Err(at(depth, format!("valid from {begin} to {end}, it is {now_s}")));
        }
        let Some(issuer) = path.get(depth.saturating_add(1)) else { break };
        if !certificate.is_issued_by(issuer) {
            return Err(at(depth, "its issuer is another name than the next one's".to_owned()));
        }
        let (id, authority) = (issuer.key_ids().0, certificate.key_ids().1);
        if authority.is_none() || id != authority {
            return Err(at(depth, "its authority key identifier is not the next one's".to_owned()));
        }
        let Some(length) = issuer.ca() else {
            return Err(at(depth.saturating_add(1), "it is no CA".to_owned()));
        };
        // `depth` is the number of intermediate CAs below the issuer; the leaf does not count (RFC 5280 §4.2.1.9).
        if length.is_some_and(|length| usize::try_from(length).is_ok_and(|length| depth > length)) {
            return Err(at(depth.saturating_add(1), format!("{depth} CAs below it, its path length is {}", length.unwrap_or(0))));
        }
        if !usages_allowed(certificate.usages(), issuer.usages()) {
            return Err(at(depth, "its usages are others than the next one may give".to_owned()));
        }
        certificate.signed_by(issuer.key()).map_err(|error| at(depth, error.to_string()))?;
        for below in path.iter().take(depth.saturating_add(1)) {
            check_name_constraints(below, issuer).map_err(|name| at(depth.saturating_add(1), format!("it may not name {name}")))?;
        }
    }
    Ok(())
}

/// Whether the extended key usages of a certificate are a non-empty subset of its CA's. A CA without extended key usages allows all.
fn usages_allowed((server, client): (bool, bool), ca: (bool, bool)) -> bool {
    ca == (false, false) || ((server || client) && (!server || ca.0) && (!client || ca.1))
}

/// Checks the alternative names of `certificate` against the name constraints of `ca` (RFC 5280 §4.2.1.10). The error is the first refused
/// name.
fn check_name_constraints(certificate: &Certificate, ca: &Certificate) -> Result<(), String> {
    for name in certificate.dns_names() {
        let within = |subtree: &Subtree| matches!(subtree, Subtree::Dns(base) if dns_within(name, base));
        if ca.excluded.iter().any(within) {
            return Err(name.clone());
        }
    }
    for address in certificate.addresses() {
        let within = |subtree: &Subtree| matches!(subtree, Subtree::Ip(net) if ip_within(address, net));
        if ca.excluded.iter().any(within) {
            return Err(address.to_string());
        }
    }
    Ok(())
}

fn dns_within(name: &str, base: &str) -> bool {
    let (name, base) = (name.to_ascii_lowercase(), base.to_ascii_lowercase());
    base.is_empty() || name == base || name.strip_suffix(&base).is_some_and(|head| head.ends_with('.'))
}

fn ip_within(address: &IpAddr, net: &[u8]) -> bool {
    let bytes = match address {
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets().to_vec(),
    };
    let (base, mask) = net.split_at(net.len() / 2);
    base.len() == bytes.len() && bytes.iter().zip(base).zip(mask).all(|((byte, base), mask)| byte & mask == base & mask)
}
