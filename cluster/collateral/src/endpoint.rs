//! Validated URL of a collateral service.

use std::net::IpAddr;

use dstack_http::Uri;

use crate::FetchError;

/// `https://host[:port][/path]`, or `http://` if the host is an IP literal or `localhost`.
///
/// A private address is reached only if the URL names it literally, which shows that the operator intends it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Endpoint {
    base: String,
    named: Option<IpAddr>,
}

impl Endpoint {
    /// Checks a configured address.
    /// # Errors
    /// [`FetchError::Endpoint`].
    pub fn parse(url: &str) -> Result<Self, FetchError> {
        // Anything before an `@` may be a password.
        let shown = url.rsplit_once('@').map_or(url, |(_, rest)| rest);
        let wrong = |why| FetchError::Endpoint { url: crate::error::printable(shown), why };
        let uri: Uri = url.parse().map_err(|_| wrong("not a url"))?;
        let authority = uri.authority().ok_or_else(|| wrong("no host"))?;
        if authority.as_str().contains('@') {
            return Err(wrong("names a user"));
        }
        if uri.query().is_some() {
            return Err(wrong("has a query"));
        }
        let host = authority.host().trim_start_matches('[').trim_end_matches(']');
        let named = match host {
            "localhost" => Some(IpAddr::from([127, 0, 0, 1])),
            literal => literal.parse().ok(),
        };
        match uri.scheme_str() {
            Some("https") => {}
            Some("http") if named.is_some() => {}
            Some("http") => return Err(wrong("http is taken only with an address written out, or localhost")),
            _ => return Err(wrong("neither https nor http")),
        }
        Ok(Self { base: url.trim_end_matches('/').to_owned(), named })
    }

    /// The URL with `path` appended.
    #[must_use]
    pub fn join(&self, path: &str) -> String {
        format!("{}{path}", self.base)
    }

    pub(crate) fn literal_ip(&self) -> Option<IpAddr> {
        self.named
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plain_http_needs_an_address_and_nothing_hides_in_a_url() {
        for good in [
            "https://api.trustedservices.intel.com",
            "https://pccs.example:8081/",
            "http://127.0.0.1:9",
            "http://localhost:8080/a",
            "http://[::1]:7",
        ] {
            assert!(Endpoint::parse(good).is_ok(), "{good}");
        }
        for bad in
            ["", "api.intel.com", "http://pccs.example", "ftp://127.0.0.1", "https://a@127.0.0.1", "https://x/?q=1", "file:///etc/passwd"]
        {
            assert!(matches!(Endpoint::parse(bad), Err(FetchError::Endpoint { .. })), "{bad}");
        }
        assert!(Endpoint::parse("https://user:secret@pccs.example").is_err_and(|error| !error.to_string().contains("secret")));
        assert_eq!(Endpoint::parse("http://127.0.0.1:9/").unwrap().join("/x"), "http://127.0.0.1:9/x");
    }
}
