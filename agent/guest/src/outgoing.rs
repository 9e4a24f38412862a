//! Plain HTTP/1.1 requests to the container runtime, the host and the agent's own port.
//!
//! Owns: time and size limits.
//! Never: sends a key, since there is no TLS.

use std::path::Path;
use std::time::Duration;

use dstack_prpc::Codec;
use dstack_prpc::host::Notification;
use dstack_ratls::http_client::{read_body, send_once};
use hyper::body::{Bytes, Incoming};
use hyper::{Method, Request, Response};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};
use tokio_vsock::{VsockAddr, VsockStream};

/// Limit for receiving the response head.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// Failure of an outgoing request.
#[non_exhaustive]
#[derive(Debug, thiserror::Error)]
pub enum OutgoingError {
    #[error("{place} not reachable: {reason}")]
    Unreachable { place: String, reason: String },
    #[error("{place} did not answer within {ANSWER_TIMEOUT:?}")]
    Timeout { place: String },
    /// The status is not a success.
    #[error("{place} answers {path} with status {status}")]
    Status { place: String, path: String, status: u16 },
    /// The address is invalid.
    #[error("no address of the host: expected vsock://CID:PORT/path or http://host:port/path, got {url:?}")]
    Address { url: String },
    /// The response is malformed or too large.
    #[error("answer of {place}: {reason}")]
    Answer { place: String, reason: String },
}

/// GET over a unix socket.
pub async fn get_unix(socket: &Path, path: &str) -> Result<Response<Incoming>, OutgoingError> {
    let place = socket.display().to_string();
    let stream = UnixStream::connect(socket).await.map_err(|error| unreachable(&place, &error))?;
    ask(stream, &place, Method::GET, "localhost", path, Bytes::new()).await
}

/// GET over TCP.
pub async fn get_tcp(address: std::net::SocketAddr, path: &str) -> Result<Response<Incoming>, OutgoingError> {
    let place = address.to_string();
    let stream = TcpStream::connect(address).await.map_err(|error| unreachable(&place, &error))?;
    ask(stream, &place, Method::GET, &place, path, Bytes::new()).await
}

/// Reads a body of at most `bytes_max`.
pub async fn collect_body(response: Response<Incoming>, place: &str, bytes_max: usize) -> Result<Bytes, OutgoingError> {
    let collect = read_body(response.into_body(), bytes_max);
    match tokio::time::timeout(ANSWER_TIMEOUT, collect).await {
        Ok(Ok(body)) => Ok(body),
        Ok(Err(error)) => Err(OutgoingError::Answer { place: place.to_owned(), reason: error.to_string() }),
        Err(_elapsed) => Err(OutgoingError::Timeout { place: place.to_owned() }),
    }
}

/// Calls `HostApi.Notify`; does nothing if the address is empty.
pub async fn notify(host_api_url: &str, notification: &Notification) -> Result<(), OutgoingError> {
    if host_api_url.is_empty() {
        return Ok(());
    }
    let address = || OutgoingError::Address { url: host_api_url.chars().take(200).collect() };
    let (scheme, rest) = host_api_url.split_once("://").ok_or_else(address)?;
    let (authority, base) = rest.split_once('/').unwrap_or((rest, ""));
    let (host, port) = authority.rsplit_once(':').ok_or_else(address)?;
    let path = format!("/{base}{}Notify?json", if base.is_empty() || base.ends_with('/') { "" } else { "/" });
    let body = Bytes::from(Codec::Json.encode(notification).body);
    match scheme {
        "vsock" => {
            let target = VsockAddr::new(host.parse().map_err(|_| address())?, port.parse().map_err(|_| address())?);
            let stream = within(host_api_url, VsockStream::connect(target)).await?;
            ask(stream, host_api_url, Method::POST, authority, &path, body).await?;
        }
        "http" => {
            let port: u16 = port.parse().map_err(|_| address())?;
            let stream = within(host_api_url, TcpStream::connect((host, port))).await?;
            ask(stream, host_api_url, Method::POST, authority, &path, body).await?;
        }
        _ => return Err(address()),
    }
    Ok(())
}

async fn within<T>(place: &str, connect: impl Future<Output = std::io::Result<T>>) -> Result<T, OutgoingError> {
    match tokio::time::timeout(ANSWER_TIMEOUT, connect).await {
        Ok(outcome) => outcome.map_err(|error| unreachable(place, &error)),
        Err(_elapsed) => Err(OutgoingError::Timeout { place: place.to_owned() }),
    }
}

async fn ask<S>(stream: S, place: &str, method: Method, host: &str, path: &str, body: Bytes) -> Result<Response<Incoming>, OutgoingError>
where
    S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    let exchange = async {
        let request = Request::builder().method(method).uri(path).header("host", host).body(body);
        let request = request.map_err(|error| unreachable(place, &error))?;
        send_once(stream, request).await.map_err(|error| unreachable(place, &error))
    };
    let response =
        tokio::time::timeout(ANSWER_TIMEOUT, exchange).await.map_err(|_| OutgoingError::Timeout { place: place.to_owned() })??;
    let status = response.status().as_u16();
    if (200..300).contains(&status) {
        Ok(response)
    } else {
        Err(OutgoingError::Status { place: place.to_owned(), path: path.to_owned(), status })
    }
}

fn unreachable(place: &str, error: &dyn std::error::Error) -> OutgoingError {
    OutgoingError::Unreachable { place: place.to_owned(), reason: error.to_string() }
}
