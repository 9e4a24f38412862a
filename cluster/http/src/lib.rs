//! Blocking HTTP client for services outside the cluster: vendors' collateral servers, the webhook authority, a trace collector,
//! container registries.
//!
//! Owns: the TLS configuration, time and size limits, and the address filter against server-side request forgery.
//! Never: follows a redirect, uses a proxy, decompresses a body, keeps a cookie.
//!
//! The workspace has one other client, `dstack_ratls::http_client`. That one is asynchronous and runs over a stream that its caller has
//! opened and authenticated (RA-TLS, vsock, a Unix socket). This one takes a URL, resolves it, verifies the server by the Web PKI, and
//! needs no async runtime. Keeping them apart also keeps the Web PKI roots out of `dstack-util`.

#![forbid(unsafe_code)]

mod address_filter;
mod client;

pub use client::{Client, Config, Destinations, HttpError, Response};
pub use ureq::http::{HeaderMap, HeaderValue, Uri};
