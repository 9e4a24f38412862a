//! Leaf certificates of app instances, which a node signs with the app's CA key.
//!
//! Never: verifies the evidence of a request; the caller has done so. Source: dstack/kms-api.md §7, §8.

use std::net::IpAddr;

use dstack_protocol::AppId;

use crate::build::{Draft, IssuedBy, Name, signed};
use crate::key::PublicKey;
use crate::read::AppCa;
use crate::{CertificateError, names};

/// Default lifetime of a leaf, seconds: 3650 days.
pub const LEAF_S: u64 = 3650 * 86_400;

/// Makes a random serial number positive, by setting its first byte to 0x40..=0x7f.
#[must_use]
pub fn positive_serial(mut serial: [u8; 16]) -> [u8; 16] {
    if let Some(first) = serial.first_mut() {
        *first = 0x40 | (*first & 0x3f);
    }
    serial
}

/// Whether a client could accept a certificate for `name` as one for `host` or for a name below `host`.
///
/// IP addresses are compared by value, because they have several spellings. A `*` matches any part of one label. Names below `host` count
/// because the name constraints of the app's CA exclude them too.
fn matches_host(name: &str, host: &str) -> bool {
    let name = name.trim_end_matches('.').to_ascii_lowercase();
    if let Ok(host) = host.parse::<IpAddr>() {
        return name.parse::<IpAddr>().is_ok_and(|name| name.to_canonical() == host.to_canonical());
    }
    if name.strip_suffix(host).is_some_and(|below| below.is_empty() || below.ends_with('.')) {
        return true;
    }
    match name.split_once('*') {
        None => false,
        Some((before, after)) => {
            let star = host.strip_prefix(before).and_then(|rest| rest.strip_suffix(after));
            star.is_some_and(|star| !star.contains('.'))
        }
    }
}

/// Fields of an app instance's leaf certificate, as requested by its CSR.
#[derive(Debug, Clone)]
pub struct AppLeaf<'a> {
    /// App id proven by the evidence of the request.
    pub app_id: &'a AppId,
    /// Public key of the CSR.
    pub key: &'a PublicKey,
    /// Common name of the subject.
    pub subject: &'a str,
    pub organization: Option<&'a str>,
    /// Subject alternative names. Text that parses as an IP address becomes an IP address, all other text a DNS name.
    pub alt_names: &'a [String],
    pub server_auth: bool,
    pub client_auth: bool,
    /// Evidence for the dstack extension `.8`, if requested.
    pub attestation: Option<&'a [u8]>,
    /// Content of the dstack extension `.9`, if requested.
    pub app_info: Option<&'a [u8]>,
    /// Requested start of validity, Unix seconds. Default: one hour before `now_s`.
    pub not_before_s: Option<u64>,
    /// Requested end of validity, Unix seconds. Default: 3650 days after `now_s`.
    pub not_after_s: Option<u64>,
    /// The node's clock, Unix seconds.
    pub now_s: u64,
    /// 16 random bytes.
    pub serial: [u8; 16],
    /// Host names and addresses of the cluster's nodes. No app gets a certificate for one of them (threshold.md §5.2).
    pub reserved_hosts: &'a [String],
}

impl AppLeaf<'_> {
    /// Issues the certificate, DER, with the app CA's private key `key`. Its validity is limited to that of the CA.
    ///
    /// # Errors
    /// [`CertificateError::ReservedHost`] for a name of a KMS node. [`CertificateError::Field`] for the CA of another app, control
    /// characters in a name, or a validity that ends before it starts. [`CertificateError::BadSignature`] if `key` is not the CA's.
    /// [`CertificateError::Build`] for names that cannot be encoded.
    pub fn issue(&self, ca: &AppCa, key: &impl rcgen::SigningKey) -> Result<Vec<u8>, CertificateError> {
        if ca.app_id() != self.app_id {
            return Err(CertificateError::field("app id", self.app_id.to_string(), ca.app_id().to_string()));
        }
        // The common name is checked too, because some clients use it when a certificate has no alternative names.
        let names = self.alt_names.iter().map(String::as_str).chain([self.subject]);
        if let Some(text) = names.clone().chain(self.organization).find(|text| text.bytes().any(|byte| byte.is_ascii_control())) {
            let start: String = text.chars().take(80).collect();
            return Err(CertificateError::field("names", "no control characters", format!("{start:?}")));
        }
        for name in names {
            if self.reserved_hosts.iter().any(|host| matches_host(name, host)) {
                return Err(CertificateError::ReservedHost(name.to_owned()));
            }
        }
        let (ca_begin_s, ca_end_s) = ca.certificate().validity_s();
        let not_before_s = self.not_before_s.unwrap_or(self.now_s.saturating_sub(crate::issue::BACKDATED_S)).max(ca_begin_s);
        let not_after_s = self.not_after_s.unwrap_or(self.now_s.saturating_add(LEAF_S)).min(ca_end_s);
        if not_after_s <= not_before_s {
            return Err(CertificateError::field("not_after", format!("later than {not_before_s}"), not_after_s.to_string()));
        }
        let mut extensions = vec![(names::APP_ID, self.app_id.0.to_vec()), (names::USAGE, names::USAGE_APP_LEAF.as_bytes().to_vec())];
        extensions.extend(self.attestation.map(|bytes| (names::ATTESTATION, bytes.to_vec())));
        extensions.extend(self.app_info.map(|bytes| (names::APP_INFO, bytes.to_vec())));
        let name = Name { common_name: self.subject.to_owned(), organization: self.organization.map(str::to_owned) };
        let draft = Draft {
            hosts: self.alt_names.to_vec(),
            server_auth: self.server_auth,
            client_auth: self.client_auth,
            extensions,
            ..Draft::new(name, *self.key, positive_serial(self.serial), not_before_s, not_after_s)
        };
        let issuer = IssuedBy { name: Name::of_cluster(names::APP_CA), key: *ca.certificate().key() };
        signed(&draft.tbs(Some(&issuer))?, ca.certificate().key(), key)
    }
}
