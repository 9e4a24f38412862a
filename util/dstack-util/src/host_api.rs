//! Client of the host's API: HTTP over vsock, TCP or a Unix socket.
//!
//! Never: trusts a response; the host is the adversary.
//! Source: dstack/guest-api.md §6 (`HostApi`); dstack/kms-api.md §1 (JSON rules); dstack/0.6.7.md §7.

use std::fmt;
use std::pin::Pin;
use std::str::FromStr;
use std::time::Duration;

use dstack_ratls::http_client::{Request, read_body, send_once};
use serde_json::{Value, json};
use tokio::net::{TcpStream, UnixStream};
use tokio::time::timeout;
use tokio_vsock::{VsockAddr, VsockStream};

use crate::forward::listen::Stream;

const ANSWER_BYTES_MAX: usize = 1 << 20;
/// Limit for connecting, and for the exchange after it.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Longer, because the key provider has to generate a quote first.
const SEALING_KEY_TIMEOUT: Duration = Duration::from_secs(60);
/// dstack's default address.
pub const DEFAULT_URL: &str = "vsock://2:12000/api";

/// Failure of a call to the host.
#[non_exhaustive]
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum HostError {
    /// The address is invalid.
    #[error("not a host address: {text:?}; expected vsock://CID:PORT/api, http://host:port/api or unix:/path/to/socket")]
    Address { text: String },
    /// The connection failed or timed out.
    #[error("the host at {url} {what}")]
    Unreachable { url: String, what: String },
    /// The host returned an error status.
    #[error("the host at {url} answers {status}: {message}")]
    Refused { url: String, status: u16, message: String },
    /// The response is malformed.
    #[error("the host at {url}: {why}")]
    Answer { url: String, why: &'static str },
}

/// Address of the host's API.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostUrl {
    endpoint: Endpoint,
    /// Prefix of the method paths, without a trailing slash.
    path: String,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Endpoint {
    Vsock(u32, u32),
    Tcp(String),
    Unix(String),
}

impl FromStr for HostUrl {
    type Err = HostError;

    fn from_str(text: &str) -> Result<Self, HostError> {
        let wrong = || HostError::Address { text: text.chars().take(200).collect() };
        let split = |rest: &str| {
            let (authority, path) = rest.split_once('/').unwrap_or((rest, ""));
            (authority.to_owned(), path.trim_end_matches('/').to_owned())
        };
        if let Some(path) = text.strip_prefix("unix:").filter(|path| !path.is_empty()) {
            return Ok(Self { endpoint: Endpoint::Unix(path.trim_start_matches("//").to_owned()), path: "/api".to_owned() });
        }
        let printable = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_graphic());
        if let Some(rest) = text.strip_prefix("vsock://") {
            let (authority, path) = split(rest);
            let (cid, port) = authority.split_once(':').ok_or_else(wrong)?;
            let (cid, port) = (cid.parse().map_err(|_| wrong())?, port.parse().map_err(|_| wrong())?);
            let path = if path.is_empty() { "/api".to_owned() } else { format!("/{path}") };
            return if printable(&path) { Ok(Self { endpoint: Endpoint::Vsock(cid, port), path }) } else { Err(wrong()) };
        }
        let (authority, path) = text.strip_prefix("http://").map(split).ok_or_else(wrong)?;
        if authority.is_empty() || authority.starts_with(':') {
            return Err(wrong());
        }
        let authority = if authority.contains(':') { authority } else { format!("{authority}:80") };
        let path = if path.is_empty() { "/api".to_owned() } else { format!("/{path}") };
        if printable(&authority) && printable(&path) { Ok(Self { endpoint: Endpoint::Tcp(authority), path }) } else { Err(wrong()) }
    }
}

impl fmt::Display for HostUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.endpoint {
            Endpoint::Vsock(cid, port) => write!(f, "vsock://{cid}:{port}{}", self.path),
            Endpoint::Tcp(authority) => write!(f, "http://{authority}{}", self.path),
            Endpoint::Unix(path) => write!(f, "unix:{path}"),
        }
    }
}

/// Makes up to five attempts. Each pause is twice as long as the one before.
pub async fn retry<F: Future<Output = Result<(), HostError>>>(first_pause: Duration, call: impl Fn() -> F) -> Result<(), HostError> {
    for factor in [1, 2, 4, 8] {
        let Err(error) = call().await else { return Ok(()) };
        tracing::warn!(reason = %error, "a call to the host failed and is repeated");
        tokio::time::sleep(first_pause * factor).await;
    }
    call().await
}

/// A sealed key of the host's key provider.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SealingKey {
    /// A sealed box.
    pub encrypted_key: Vec<u8>,
    /// SGX quote of the provider over the box's hash.
    pub provider_quote: Vec<u8>,
}

impl HostUrl {
    /// Reports an event to the host: `boot.progress`, `boot.error`, `instance.info` or `shutdown.progress`.
    pub async fn notify(&self, event: &str, payload: &str) -> Result<(), HostError> {
        self.call("Notify", json!({ "event": event, "payload": payload }), TIMEOUT).await.map(drop)
    }

    /// Replaces the stored environment, or keeps it if `file` is empty. A host without this method accepts no update from the app either,
    /// so its refusal counts as success.
    pub async fn update_sealed_env(&self, file: &[u8]) -> Result<(), HostError> {
        match self.call("UpdateSealedEnv", json!({ "sealed_env": hex::encode(file) }), TIMEOUT).await {
            Ok(_) | Err(HostError::Refused { status: 404, .. }) => Ok(()),
            Err(HostError::Refused { status: 400, message, .. }) if message.starts_with("Service not found: ") => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Requests the key for the measurements in `quote` from the host's key provider.
    pub async fn sealing_key(&self, quote: &[u8]) -> Result<SealingKey, HostError> {
        let answer = self.call("GetSealingKey", json!({ "quote": hex::encode(quote) }), SEALING_KEY_TIMEOUT).await?;
        let bytes = |name: &str| {
            let text = answer.get(name).and_then(Value::as_str).unwrap_or_default();
            hex::decode(text.trim_start_matches("0x")).ok().filter(|bytes| !bytes.is_empty())
        };
        match (bytes("encrypted_key"), bytes("provider_quote")) {
            (Some(encrypted_key), Some(provider_quote)) => Ok(SealingKey { encrypted_key, provider_quote }),
            _ => Err(HostError::Answer { url: self.to_string(), why: "no hex in encrypted_key or provider_quote" }),
        }
    }

    /// Requests evidence from the guest agent at `socket`, which speaks the same protocol as a host.
    pub async fn attest(socket: &str, report_data: [u8; 64]) -> Result<Vec<u8>, HostError> {
        let agent = Self { endpoint: Endpoint::Unix(socket.to_owned()), path: String::new() };
        let answer = agent.call("Attest", json!({ "report_data": hex::encode(report_data) }), SEALING_KEY_TIMEOUT).await?;
        let evidence = answer.get("attestation").and_then(|text| hex::decode(text.as_str()?).ok());
        evidence.ok_or_else(|| HostError::Answer { url: agent.to_string(), why: "no hex in attestation" })
    }

    async fn call(&self, method: &str, body: Value, patience: Duration) -> Result<Value, HostError> {
        let unreachable = |what: String| HostError::Unreachable { url: self.to_string(), what };
        let work = async {
            let stream = self.connect().await.map_err(|error| unreachable(format!("cannot be reached: {error}")))?;
            self.exchange(stream, method, body.to_string()).await
        };
        timeout(patience, work).await.unwrap_or_else(|_| Err(unreachable(format!("did not answer within {patience:?}"))))
    }

    async fn exchange(&self, stream: Pin<Box<dyn Stream>>, method: &str, body: String) -> Result<Value, HostError> {
        let wrong = |why| HostError::Answer { url: self.to_string(), why };
        let request = Request::post(format!("{}/{method}?json", self.path))
            .header("host", "host")
            .header("content-type", "application/json")
            .header("content-length", body.len())
            .header("connection", "close")
            .body(body.into())
            .map_err(|_| HostError::Address { text: self.to_string() })?;
        let response = send_once(stream, request).await.map_err(|error| {
            if error.is_parse() || error.is_incomplete_message() {
                wrong("no HTTP answer")
            } else {
                HostError::Unreachable { url: self.to_string(), what: format!("broke the connection: {error}") }
            }
        })?;
        let status = response.status().as_u16();
        let body = read_body(response.into_body(), ANSWER_BYTES_MAX).await.map_err(|_| wrong("a broken or oversized body"))?;
        if !(200..300).contains(&status) {
            let error = serde_json::from_slice::<Value>(&body).ok();
            let message = error.as_ref().and_then(|error| error.get("error")?.as_str()).unwrap_or("no reason").chars().take(300).collect();
            return Err(HostError::Refused { url: self.to_string(), status, message });
        }
        if body.is_empty() {
            return Ok(Value::Null);
        }
        serde_json::from_slice(&body).map_err(|_| wrong("an answer that is no JSON"))
    }

    async fn connect(&self) -> std::io::Result<Pin<Box<dyn Stream>>> {
        Ok(match &self.endpoint {
            Endpoint::Vsock(cid, port) => Box::pin(VsockStream::connect(VsockAddr::new(*cid, *port)).await?),
            Endpoint::Tcp(authority) => Box::pin(TcpStream::connect(authority).await?),
            Endpoint::Unix(path) => Box::pin(UnixStream::connect(path).await?),
        })
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    /// Calls a host that reads the request, sends `response` and closes its side.
    async fn call_host(response: &[u8]) -> Result<Value, HostError> {
        let url: HostUrl = DEFAULT_URL.parse().unwrap();
        let (guest, mut host) = UnixStream::pair().unwrap();
        let serve = async {
            while host.read_u8().await.unwrap() != b'}' {}
            host.write_all(response).await.unwrap();
            drop(host);
        };
        tokio::join!(url.exchange(Box::pin(guest), "Notify", "{}".to_owned()), serve).0
    }

    #[tokio::test]
    async fn addresses_and_answers() {
        for text in ["vsock://2:12000/api", "http://127.0.0.1:80/x/api", "unix:/run/host.sock"] {
            assert_eq!(text.parse::<HostUrl>().unwrap().to_string(), text);
        }
        assert_eq!("http://h".parse::<HostUrl>().unwrap().to_string(), "http://h:80/api");
        for text in ["", "vsock://2", "https://h", "http:///api", "http://h\r\nx: y/api", "unix:"] {
            assert!(matches!(text.parse::<HostUrl>(), Err(HostError::Address { .. })), "{text}");
        }
        assert_eq!(call_host(b"HTTP/1.1 200 OK\r\ncontent-length: 4\r\n\r\nnull").await.unwrap(), Value::Null);
        assert_eq!(
            call_host(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\n[1\r\n1\r\n]\r\n0\r\n\r\n").await.unwrap(),
            json!([1])
        );
        let refused = call_host(b"HTTP/1.1 400 Bad Request\r\n\r\n{\"error\":\"no quote\"}").await.unwrap_err();
        assert!(refused.to_string().ends_with("400: no quote"), "{refused}");
        for bad in [
            &b""[..],
            b"HTTP/1.1 20",
            b"HTTP/1.1 200 OK\r\n\r\n{",
            b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\nffffffffffffffffff\r\n",
        ] {
            assert!(matches!(call_host(bad).await, Err(HostError::Answer { .. })));
        }
    }
}
