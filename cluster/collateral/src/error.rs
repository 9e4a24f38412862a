//! Errors of fetching collateral.

/// A failed request or an unusable response.
#[non_exhaustive]
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FetchError {
    /// The configured URL is invalid. The operator must fix it.
    #[error("endpoint {url}: {why}")]
    Endpoint { url: String, why: &'static str },
    /// The host resolves to an address that the filter forbids. The fault of the network or of the vendor's DNS.
    #[error("{url} leads to {address}, which is not public and not what the configuration names")]
    Forbidden { url: String, address: String },
    /// No connection, or it broke. Try the next endpoint, then later.
    #[error("{url} unreachable: {why}")]
    Unreachable { url: String, why: String },
    /// No answer in time. Try the next endpoint, then later.
    #[error("{url} did not answer in time")]
    Timeout { url: String },
    /// The server refused. 404: it does not know the platform.
    #[error("{url} answered status {status}")]
    Status { url: String, status: u16 },
    /// The server sent a redirect, which is never followed.
    #[error("{url} redirects to `{to}`: redirects are not followed")]
    Redirect {
        url: String,
        /// The target, cut to 200 characters.
        to: String,
    },
    /// The answer is larger than allowed.
    #[error("{url} answers more than {limit_bytes} bytes")]
    TooLarge { url: String, limit_bytes: u64 },
    /// The response has unexpected content.
    #[error("{url} answers {part}, expected {expected}")]
    Content {
        url: String,
        /// The unexpected part, cut to 200 characters.
        part: String,
        expected: &'static str,
    },
    /// The assembled collateral does not verify. The server's fault: use another.
    #[error("collateral of platform {fmspc} does not verify: {class}: {detail}")]
    Invalid {
        /// The platform, hex.
        fmspc: String,
        class: &'static str,
        detail: String,
    },
    /// A fetched certificate or revocation list may not be pinned. The server's fault: use another.
    #[error("fetched: {0}")]
    Item(String),
    /// The merged bundle is too large for a pin.
    #[error("the merged bundle is not one: {0}")]
    Bundle(String),
}

/// Reduces untrusted text to at most 200 printable characters, for an error message.
pub(crate) fn printable(text: &str) -> String {
    text.chars().filter(|c| !c.is_control()).take(200).collect()
}
