//! Retrieval by URL: of the issuers and revocation lists that certificates name, and of Google's launch endorsements.
//!
//! The URLs are untrusted, so their number, length and hosts are limited.
//! Source: RFC 5280 sections 4.2.1.13 (CRL distribution points) and 4.2.2.1 (authority information access).

use std::collections::BTreeSet;
use std::net::IpAddr;

use dstack_attest::gcp::ENDORSEMENT_EXTENSION;
use dstack_attest::{TrustRoots, X509Pool};
use dstack_protocol::UnixMillis;
use x509_parser::extensions::{DistributionPointName, GeneralName, ParsedExtension};
use x509_parser::oid_registry::OID_PKIX_ACCESS_DESCRIPTOR_CA_ISSUERS;
use x509_parser::prelude::{CertificateRevocationList, FromDer, X509Certificate};

use crate::folder::pem_blocks;
use crate::{FetchError, Http};

/// Most requests in one call of [`follow`].
const REQUESTS_MAX: usize = 64;
/// Most URLs read from one certificate.
const LINKS_MAX: usize = 8;
const URL_BYTES_MAX: usize = 1024;
const ENDORSEMENT: &[&str] = &["application/octet-stream", "application/x-protobuf", "application/protobuf", ""];
const ANY: &[&str] = &[
    "application/pkix-cert",
    "application/pkix-crl",
    "application/pkcs7-mime",
    "application/x-x509-ca-cert",
    "application/x-pkcs7-crl",
    "application/octet-stream",
    "application/x-pem-file",
    "text/plain",
    "",
];

/// URLs of a certificate's issuer and of that issuer's revocation list. Empty if the certificate does not parse.
#[must_use]
pub fn links(der: &[u8]) -> Vec<String> {
    let Ok((_, certificate)) = X509Certificate::from_der(der) else { return Vec::new() };
    let mut found = Vec::new();
    for extension in certificate.extensions() {
        match extension.parsed_extension() {
            ParsedExtension::AuthorityInfoAccess(access) => {
                let issuers = access.accessdescs.iter().filter(|one| one.access_method == OID_PKIX_ACCESS_DESCRIPTOR_CA_ISSUERS);
                found.extend(issuers.filter_map(|one| url(&one.access_location)));
            }
            ParsedExtension::CRLDistributionPoints(points) => {
                let names = points.iter().filter_map(|point| match &point.distribution_point {
                    Some(DistributionPointName::FullName(names)) => Some(names),
                    _ => None,
                });
                found.extend(names.flatten().filter_map(url));
            }
            _ => {}
        }
    }
    found.truncate(LINKS_MAX);
    found
}

fn url(name: &GeneralName<'_>) -> Option<String> {
    match name {
        GeneralName::URI(uri) if uri.len() <= URL_BYTES_MAX && (uri.starts_with("http://") || uri.starts_with("https://")) => {
            Some((*uri).to_owned())
        }
        _ => None,
    }
}

/// Allow list for the hosts of URLs in certificates, which come from untrusted evidence.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LinkHosts(Option<Vec<String>>);

impl LinkHosts {
    /// Allows every public host. Use this only for certificates that an operator supplies.
    #[must_use]
    pub const fn any() -> Self {
        Self(None)
    }

    #[must_use]
    pub const fn none() -> Self {
        Self(Some(Vec::new()))
    }

    /// Allows `hosts` and their subdomains. An IP literal is allowed even if it is private.
    ///
    /// # Errors
    /// [`FetchError::Endpoint`] for an invalid host.
    pub fn new(hosts: &[String]) -> Result<Self, FetchError> {
        let is_host = |host: &String| {
            !host.is_empty()
                && host.len() <= 253
                && host.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-' | b':'))
        };
        match hosts.iter().find(|host| !is_host(host)) {
            Some(host) => Err(FetchError::Endpoint { url: crate::error::printable(host), why: "not a host" }),
            None => Ok(Self(Some(hosts.iter().map(|host| host.to_ascii_lowercase()).collect()))),
        }
    }

    /// Checks the host of `url`, and returns its address if the list has it as an IP literal.
    fn allow(&self, url: &str) -> Result<Option<IpAddr>, FetchError> {
        let Some(hosts) = &self.0 else { return Ok(None) };
        let refused = || FetchError::Endpoint { url: crate::error::printable(url), why: "a host that the configuration does not name" };
        let uri: dstack_http::Uri = url.parse().map_err(|_| refused())?;
        let host = uri.host().unwrap_or_default().trim_start_matches('[').trim_end_matches(']').to_ascii_lowercase();
        let below = |named: &String| host == *named || host.strip_suffix(named.as_str()).is_some_and(|head| head.ends_with('.'));
        match hosts.iter().find(|named| below(named)) {
            Some(named) => Ok(named.parse().ok()),
            None => Err(refused()),
        }
    }
}

/// Whether `url` names a launch endorsement.
#[must_use]
pub fn is_endorsement(url: &str) -> bool {
    url.rsplit_once('.').is_some_and(|(_, extension)| extension == ENDORSEMENT_EXTENSION)
}

/// Fetches and verifies a launch endorsement. Blocks.
///
/// # Errors
/// [`FetchError::Item`] if it may not be pinned, or the failure of the request.
pub fn endorsement(http: &Http, hosts: &LinkHosts, url: &str, roots: &TrustRoots, now: UnixMillis) -> Result<Vec<u8>, FetchError> {
    let http = hosts.allow(url)?.map_or(*http, |named| http.dangerous_reaching(named));
    let fetched = http.get_link(url, ENDORSEMENT)?;
    let pool =
        X509Pool::default().with_endorsements([&fetched.body]).map_err(|error| fetched.content(&error.to_string(), "an endorsement"))?;
    pool.check(now, roots).first().map_or(Ok(fetched.body), |finding| Err(FetchError::Item(finding.to_string())))
}

/// Fetches the URLs in `certificates` and in `more`, and recursively those in the results. The kind of a response is detected from its
/// content. Plain `http` is allowed, because certificates and revocation lists are signed.
#[must_use]
pub fn follow(http: &Http, hosts: &LinkHosts, certificates: &[Vec<u8>], more: &[String]) -> (X509Pool, Vec<FetchError>) {
    let (mut pool, mut failures, mut asked) = (X509Pool::default(), Vec::new(), BTreeSet::new());
    let mut waiting: Vec<String> = certificates.iter().flat_map(|der| links(der)).chain(more.iter().cloned()).collect();
    while let Some(url) = waiting.pop() {
        if asked.len() >= REQUESTS_MAX || !asked.insert(url.clone()) {
            continue;
        }
        let http = match hosts.allow(&url) {
            Ok(Some(named)) => http.dangerous_reaching(named),
            Ok(None) => *http,
            Err(error) => {
                failures.push(error);
                continue;
            }
        };
        let grown = http.get_link(&url, ANY).and_then(|fetched| {
            let ders = match std::str::from_utf8(&fetched.body).ok().filter(|text| text.contains("-----BEGIN ")) {
                Some(text) => {
                    pem_blocks(text).map_err(|why| fetched.content(&why, "DER or PEM"))?.into_iter().map(|(_, der)| der).collect()
                }
                None => vec![fetched.body.clone()],
            };
            let (certificates, rest): (Vec<_>, Vec<_>) = ders.into_iter().partition(|der| X509Certificate::from_der(der).is_ok());
            let crls: Vec<_> = rest.into_iter().filter(|der| CertificateRevocationList::from_der(der).is_ok()).collect();
            if certificates.is_empty() && crls.is_empty() {
                return Err(fetched.content("neither", "a certificate or a revocation list"));
            }
            let both = |old: &[Vec<u8>], new: &[Vec<u8>]| old.iter().chain(new).cloned().collect();
            let grown = X509Pool::new(both(&pool.certificates, &certificates), both(&pool.crls, &crls));
            Ok((grown.map_err(|error| fetched.content(&error.to_string(), "DER or PEM"))?, certificates))
        });
        match grown {
            Ok((grown, new)) => {
                pool = grown;
                waiting.extend(new.iter().flat_map(|der| links(der)));
            }
            Err(error) => failures.push(error),
        }
    }
    (pool, failures)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn any_bytes_give_links_or_none(bytes in proptest::collection::vec(any::<u8>(), 0..300)) {
            prop_assert!(links(&bytes).len() <= LINKS_MAX);
        }
    }
}
