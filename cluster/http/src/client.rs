//! The client, its configuration and its errors.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use ureq::http::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE};
use ureq::http::{HeaderMap, HeaderValue};
use ureq::tls::{Certificate, RootCerts, TlsConfig, TlsProvider};
use ureq::unversioned::transport::DefaultConnector;
use ureq::{Agent, RequestBuilder};

use crate::address_filter::{FilteringResolver, ForbiddenAddress};

/// Trust and limits of a [`Client`]. There is no default, so that each user states its own.
#[derive(Debug, Clone, Copy)]
pub struct Config<'a> {
    pub user_agent: &'static str,
    /// Root certificates in DER. If there are none, the roots of the Web PKI are used.
    pub roots: &'a [Vec<u8>],
    pub destinations: Destinations,
    pub resolve_timeout: Option<Duration>,
    pub connect_timeout: Duration,
    /// Longest wait for a single read.
    pub read_timeout: Option<Duration>,
    /// Limit of a whole request, up to the last byte of the response.
    pub total_timeout: Duration,
}

/// Addresses that a [`Client`] may connect to.
#[derive(Debug, Clone, Copy)]
pub enum Destinations {
    /// Any address. Use this only for URLs that an operator configured.
    Any,
    /// Public unicast addresses, and `also`.
    Public { also: Option<IpAddr> },
}

/// Failure of a request. A response with an error status is not a failure.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum HttpError {
    /// The host resolves only to addresses outside the client's [`Destinations`].
    #[error("{address} is not a public address")]
    Forbidden { address: IpAddr },
    #[error("timed out")]
    Timeout,
    #[error("response body exceeds its limit")]
    TooLarge,
    /// Name resolution, TCP, TLS or HTTP failed. `reason` may contain text from the server.
    #[error("{reason}")]
    Unreachable { reason: String },
}

/// An HTTP/1.1 client that reuses its connections. Every call blocks.
#[derive(Debug)]
pub struct Client {
    agent: Agent,
}

impl Client {
    pub fn new(config: Config<'_>) -> Self {
        let roots: Vec<_> = config.roots.iter().map(|der| Certificate::from_der(der).to_owned()).collect();
        let tls = TlsConfig::builder()
            .provider(TlsProvider::Rustls)
            .root_certs(if roots.is_empty() { RootCerts::WebPki } else { RootCerts::new_with_certs(&roots) })
            .unversioned_rustls_crypto_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()))
            .build();
        let settings = Agent::config_builder()
            .http_status_as_error(false)
            .max_redirects(0)
            .max_redirects_will_error(false)
            .proxy(None)
            .accept_encoding("identity")
            .user_agent(config.user_agent)
            .max_response_header_size(HEADER_BYTES_MAX)
            .timeout_resolve(config.resolve_timeout)
            .timeout_connect(Some(config.connect_timeout))
            .timeout_per_read(config.read_timeout)
            .timeout_global(Some(config.total_timeout))
            .tls_config(tls)
            .build();
        let agent = match config.destinations {
            Destinations::Any => settings.into(),
            Destinations::Public { also } => Agent::with_parts(settings, DefaultConnector::default(), FilteringResolver::new(also)),
        };
        Self { agent }
    }

    pub fn get(&self, url: &str, authorization: Option<HeaderValue>) -> Result<Response, HttpError> {
        authorize(self.agent.get(url), authorization).call().map(Response).map_err(classify)
    }

    /// As [`Self::get`], for one of the media types in `accept`.
    pub fn get_accepting(&self, url: &str, accept: &str, authorization: Option<HeaderValue>) -> Result<Response, HttpError> {
        authorize(self.agent.get(url).header(ACCEPT, accept), authorization).call().map(Response).map_err(classify)
    }

    pub fn post_json(&self, url: &str, authorization: Option<HeaderValue>, body: &[u8]) -> Result<Response, HttpError> {
        self.post(url, "application/json", authorization, body)
    }

    pub fn post(&self, url: &str, content_type: &str, authorization: Option<HeaderValue>, body: &[u8]) -> Result<Response, HttpError> {
        let request = self.agent.post(url).header(CONTENT_TYPE, content_type);
        authorize(request, authorization).send(body).map(Response).map_err(classify)
    }
}

/// A response whose body has not been read yet.
#[derive(Debug)]
pub struct Response(ureq::http::Response<ureq::Body>);

impl Response {
    pub fn status(&self) -> u16 {
        self.0.status().as_u16()
    }

    pub fn headers(&self) -> &HeaderMap {
        self.0.headers()
    }

    /// Reads the whole body, or fails with [`HttpError::TooLarge`].
    pub fn read_body(mut self, limit_bytes: u64) -> Result<Vec<u8>, HttpError> {
        self.0.body_mut().with_config().limit(limit_bytes).read_to_vec().map_err(classify)
    }
}

fn authorize<B>(request: RequestBuilder<B>, authorization: Option<HeaderValue>) -> RequestBuilder<B> {
    match authorization {
        Some(value) => request.header(AUTHORIZATION, value),
        None => request,
    }
}

fn classify(error: ureq::Error) -> HttpError {
    if let ureq::Error::Other(other) = &error
        && let Some(&ForbiddenAddress(address)) = other.downcast_ref::<ForbiddenAddress>()
    {
        return HttpError::Forbidden { address };
    }
    match error {
        ureq::Error::Timeout(_) => HttpError::Timeout,
        ureq::Error::BodyExceedsLimit(_) => HttpError::TooLarge,
        error => HttpError::Unreachable { reason: error.to_string() },
    }
}

const HEADER_BYTES_MAX: usize = 64 * 1024;
