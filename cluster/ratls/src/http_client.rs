//! Asynchronous HTTP client over a stream that the caller has opened: RA-TLS, a tunnel, vsock, a Unix socket.
//!
//! Owns: HTTP/1.1 exchanges, and reading a response body of any HTTP version up to a limit.
//! Never: resolves a name, authenticates a server or sets a timeout. Each caller has its own rules for these.
//!
//! Services that are named by URL and authenticated by the Web PKI are reached with the blocking client of the crate `dstack-http`, whose
//! documentation explains why there are two.

use http_body_util::{BodyExt as _, Full, Limited};
pub use hyper::Request;
use hyper::Response;
use hyper::body::{Bytes, Incoming};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};

/// An HTTP/1.1 connection, which carries one request at a time.
pub(crate) struct Http1Connection(http1::SendRequest<Full<Bytes>>);

impl Http1Connection {
    /// Returns the connection and the future that drives its I/O, which the caller must spawn.
    pub(crate) async fn open<S>(stream: S) -> hyper::Result<(Self, http1::Connection<TokioIo<S>, Full<Bytes>>)>
    where
        S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    {
        let (requests, driver) = http1::handshake(TokioIo::new(stream)).await?;
        Ok((Self(requests), driver))
    }

    /// Sends a request. The body of the previous response must have been read to its end.
    pub(crate) async fn send(&mut self, request: Request<Full<Bytes>>) -> hyper::Result<Response<Incoming>> {
        self.0.ready().await?;
        self.0.send_request(request).await
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.0.is_closed()
    }
}

/// Sends a single HTTP/1.1 request. The stream is closed once the response has been read or dropped.
pub async fn send_once<S>(stream: S, request: Request<Bytes>) -> hyper::Result<Response<Incoming>>
where
    S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    let (mut connection, driver) = Http1Connection::open(stream).await?;
    let response = connection.0.send_request(request.map(Full::new));
    tokio::spawn(driver);
    response.await
}

/// Failure to read a response body.
#[derive(Debug, thiserror::Error)]
pub enum BodyError {
    #[error("length limit exceeded")]
    TooLarge,
    /// The connection failed, or the body's framing is malformed.
    #[error(transparent)]
    Http(hyper::Error),
}

/// Reads a whole response body of at most `bytes_max` bytes.
pub async fn read_body(body: Incoming, bytes_max: usize) -> Result<Bytes, BodyError> {
    match Limited::new(body, bytes_max).collect().await {
        Ok(collected) => Ok(collected.to_bytes()),
        // `Limited` fails either with the error of the inner body or with its own.
        Err(error) => Err(error.downcast::<hyper::Error>().map_or(BodyError::TooLarge, |error| BodyError::Http(*error))),
    }
}
