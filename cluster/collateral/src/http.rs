//! GET requests for collateral.
//!
//! Owns: the limits, the accepted statuses and content types, and the rule that only public addresses and configured IP literals are
//! reached.

use std::net::IpAddr;
use std::time::Duration;

use dstack_http::{Client, Config, Destinations, HeaderMap, HttpError};

use crate::error::printable;
use crate::{Endpoint, FetchError};

/// Bounds of one request.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// For name resolution, and again for connecting.
    pub connect: Duration,
    /// Between two reads.
    pub read: Duration,
    /// The whole request.
    pub total: Duration,
    /// Largest body.
    pub body_bytes: u64,
}

impl Default for Limits {
    fn default() -> Self {
        let s = Duration::from_secs;
        Self { connect: s(5), read: s(10), total: s(30), body_bytes: 1024 * 1024 }
    }
}

/// Blocking client for collateral services.
#[derive(Debug, Clone, Copy, Default)]
pub struct Http {
    limits: Limits,
    /// A private address that URLs in certificates may lead to.
    also: Option<IpAddr>,
}

/// An answer with status 200.
#[derive(Debug)]
pub(crate) struct Fetched {
    pub(crate) url: String,
    pub(crate) body: Vec<u8>,
    headers: HeaderMap,
}

impl Fetched {
    /// The first of these headers that is there.
    pub(crate) fn header(&self, names: &[&'static str], expected: &'static str) -> Result<&str, FetchError> {
        let found = names.iter().find_map(|name| self.headers.get(*name)?.to_str().ok());
        found.ok_or_else(|| self.content("no such header", expected))
    }

    pub(crate) fn content(&self, part: &str, expected: &'static str) -> FetchError {
        FetchError::Content { url: self.url.clone(), part: printable(part), expected }
    }
}

impl Http {
    #[must_use]
    pub const fn new(limits: Limits) -> Self {
        Self { limits, also: None }
    }

    /// Allows URLs in certificates to lead to `address`, even if it is private.
    #[must_use]
    pub const fn dangerous_reaching(mut self, address: IpAddr) -> Self {
        self.also = Some(address);
        self
    }

    /// Fetches a URL from a certificate. Its host must resolve to an allowed address.
    pub(crate) fn get_link(&self, url: &str, kinds: &[&str]) -> Result<Fetched, FetchError> {
        self.fetch(url.to_owned(), self.also, kinds)
    }

    /// Gets `endpoint` + `path`; the content type has to be one of `kinds`.
    pub(crate) fn get(&self, endpoint: &Endpoint, path: &str, kinds: &[&str]) -> Result<Fetched, FetchError> {
        self.fetch(endpoint.join(path), endpoint.literal_ip(), kinds)
    }

    fn fetch(&self, url: String, named: Option<IpAddr>, kinds: &[&str]) -> Result<Fetched, FetchError> {
        let client = Client::new(Config {
            user_agent: "dstack-kms",
            roots: &[],
            destinations: Destinations::Public { also: named },
            resolve_timeout: Some(self.limits.connect),
            connect_timeout: self.limits.connect,
            read_timeout: Some(self.limits.read),
            total_timeout: self.limits.total,
        });
        let failed = |error: HttpError| match error {
            HttpError::Forbidden { address } => FetchError::Forbidden { url: url.clone(), address: address.to_string() },
            HttpError::Timeout => FetchError::Timeout { url: url.clone() },
            HttpError::TooLarge => FetchError::TooLarge { url: url.clone(), limit_bytes: self.limits.body_bytes },
            HttpError::Unreachable { reason } => FetchError::Unreachable { url: url.clone(), why: printable(&reason) },
        };
        let response = client.get(&url, None).map_err(failed)?;
        let status = response.status();
        if (300..400).contains(&status) {
            let to = response.headers().get("location").and_then(|value| value.to_str().ok()).unwrap_or_default();
            return Err(FetchError::Redirect { to: printable(to), url });
        }
        if status != 200 {
            return Err(FetchError::Status { url, status });
        }
        let headers = response.headers().clone();
        let text = |name: &str| headers.get(name).map(|value| value.to_str().unwrap_or("not text").to_ascii_lowercase());
        if let Some(coding) = text("content-encoding").filter(|coding| coding != "identity") {
            return Err(FetchError::Content { url, part: format!("content encoding {}", printable(&coding)), expected: "none" });
        }
        let kind = text("content-type").unwrap_or_default();
        let kind = kind.split(';').next().unwrap_or_default().trim();
        if !kinds.contains(&kind) {
            return Err(FetchError::Content {
                url,
                part: format!("content type `{}`", printable(kind)),
                expected: "the type of what was asked for",
            });
        }
        let body = response.read_body(self.limits.body_bytes).map_err(failed)?;
        Ok(Fetched { url, body, headers })
    }
}
