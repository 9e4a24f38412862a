//! HTTP requests to the authority.
//!
//! Owns: the rules for its URL, the bearer token and the limits. Private addresses are allowed, because only the operator sets the URL.
//! Never: puts the token into an error or a log.

use std::time::Duration;

use dstack_http::{Client, Config, Destinations, HeaderValue, HttpError, Response, Uri};
use dstack_secret::SecretBytes;

use crate::error::{AuthorityError, printable};

/// Largest answer, bytes.
const ANSWER_BYTES_MAX: u64 = 64 * 1024;
/// Longest part of a foreign text in an error.
const SHOWN_CHARS: usize = 200;

/// Blocking client for one authority.
pub(crate) struct Http {
    client: Client,
    /// The URL as configured, for `GET`.
    url: String,
    /// The same with one slash at its end.
    base: String,
    token: Option<SecretBytes>,
    total: Duration,
}

impl Http {
    pub(crate) fn new(
        url: &str,
        total: Duration,
        token: Option<SecretBytes>,
        roots: &[Vec<u8>],
        plain: bool,
    ) -> Result<Self, AuthorityError> {
        // Anything before an `@` may be a password.
        let shown = url.rsplit_once('@').map_or(url, |(_, rest)| rest);
        let wrong = |why| AuthorityError::Address { url: printable(shown, SHOWN_CHARS), why };
        let uri: Uri = url.parse().map_err(|_| wrong("not a url"))?;
        let authority = uri.authority().ok_or_else(|| wrong("no host"))?;
        if authority.as_str().contains('@') {
            return Err(wrong("names a user; give a token instead"));
        }
        match uri.scheme_str() {
            Some("https") => {}
            // Upstream's authorities run beside the KMS without TLS. Their response decides who gets keys, so plain HTTP is allowed only on
            // a private link.
            Some("http") if plain || uri.host().is_some_and(is_loopback_host) => {}
            Some("http") => {
                return Err(wrong(
                    "http only to this machine's own addresses, else anybody on the way could say yes; use https, or allow plain_http",
                ));
            }
            _ => return Err(wrong("not https")),
        }
        if uri.query().is_some() {
            return Err(wrong("has a query"));
        }
        let client = Client::new(Config {
            user_agent: concat!("dstack-kms/", env!("CARGO_PKG_VERSION")),
            roots,
            destinations: Destinations::Any,
            resolve_timeout: None,
            connect_timeout: total,
            read_timeout: None,
            total_timeout: total,
        });
        Ok(Self { client, url: url.to_owned(), base: format!("{}/", url.trim_end_matches('/')), token, total })
    }

    /// `POST base + path` with a JSON body.
    pub(crate) fn post(&self, path: &str, body: &[u8]) -> Result<Vec<u8>, AuthorityError> {
        self.read(self.client.post_json(&format!("{}{path}", self.base), self.authorization()?, body))
    }

    /// `GET base + path`.
    pub(crate) fn get_at(&self, path: &str) -> Result<Vec<u8>, AuthorityError> {
        self.read(self.client.get(&format!("{}{path}", self.base), self.authorization()?))
    }

    /// `GET` of exactly the configured URL, including any trailing slash.
    pub(crate) fn get(&self) -> Result<Vec<u8>, AuthorityError> {
        self.read(self.client.get(&self.url, self.authorization()?))
    }

    fn authorization(&self) -> Result<Option<HeaderValue>, AuthorityError> {
        let Some(token) = &self.token else { return Ok(None) };
        bearer(token).map(Some).ok_or_else(|| AuthorityError::Address { url: self.base.clone(), why: "the token is no header value" })
    }

    fn read(&self, answer: Result<Response, HttpError>) -> Result<Vec<u8>, AuthorityError> {
        let failed = |error: HttpError| match error {
            HttpError::Timeout => AuthorityError::Timeout { limit_ms: u64::try_from(self.total.as_millis()).unwrap_or(u64::MAX) },
            HttpError::TooLarge => AuthorityError::Answer { expected: "at most 64 KiB" },
            HttpError::Forbidden { .. } | HttpError::Unreachable { .. } => {
                AuthorityError::Unreachable { why: printable(&error.to_string(), SHOWN_CHARS) }
            }
        };
        let answer = answer.map_err(failed)?;
        match answer.status() {
            200..=299 => answer.read_body(ANSWER_BYTES_MAX).map_err(failed),
            status => Err(AuthorityError::Status { status }),
        }
    }
}

/// The value of an `Authorization` header, marked as sensitive. `None` if the token has bytes that no header may have.
#[must_use]
pub fn bearer(token: &SecretBytes) -> Option<HeaderValue> {
    let mut value = token.expose(|token| HeaderValue::from_bytes(&[b"Bearer ", token].concat())).ok()?;
    value.set_sensitive(true);
    Some(value)
}

pub(crate) fn is_loopback_host(host: &str) -> bool {
    let host = host.trim_start_matches('[').trim_end_matches(']');
    host == "localhost" || host.parse::<std::net::IpAddr>().is_ok_and(|address| address.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plain_http_only_to_this_machine() {
        let new = |url: &str| Http::new(url, Duration::from_secs(1), None, &[], false).map(|http| http.base);
        assert_eq!(new("http://127.0.0.1:8000").unwrap(), "http://127.0.0.1:8000/");
        assert_eq!(new("http://[::1]:8000/auth/").unwrap(), "http://[::1]:8000/auth/");
        assert_eq!(new("https://auth.example/api").unwrap(), "https://auth.example/api/");
        for bad in [
            "",
            "auth",
            "http://auth-api:8000",
            "http://10.0.0.1",
            "ftp://localhost",
            "https://user@auth.example",
            "https://a.example/?x=1",
        ] {
            assert!(matches!(new(bad), Err(AuthorityError::Address { .. })), "{bad}");
        }
        assert!(new("https://user:secret@auth.example").is_err_and(|error| !error.to_string().contains("secret")));
        assert!(Http::new("http://auth-api:8000", Duration::from_secs(1), None, &[], true).is_ok());
    }
}
