//! HTTP server for one connection.
//!
//! Owns: the body size limit, request and idle timeouts, graceful shutdown.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use axum::Router;
use axum::body::{Body, Bytes, HttpBody};
use http_body_util::{BodyExt as _, Limited};
use hyper::body::{Frame, Incoming, SizeHint};
use hyper::http::Extensions;
use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::runtime::Handle;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tower::ServiceExt;

use crate::limits::{HEADER_BYTES_MAX, HEADER_TABLE_BYTES, HEADERS_MAX, HttpLimits, RESETS_BY_US_MAX, RESETS_UNSEEN_MAX};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Version {
    One,
    Two,
}

/// Adds the connection's peer to the extensions of each request.
pub(crate) type Stamp = Arc<dyn Fn(&mut Extensions) + Send + Sync>;

/// Signals that end a connection.
#[derive(Debug, Clone)]
pub(crate) struct End {
    /// Finish running requests and accept no new ones.
    pub(crate) drain: CancellationToken,
    /// How long finishing may take.
    pub(crate) drain_timeout: Duration,
    /// Stop at once.
    pub(crate) now: CancellationToken,
}

/// Request activity on a connection, for the idle timeout.
struct Activity {
    under_way: AtomicUsize,
    last: std::sync::Mutex<Instant>,
}

impl Activity {
    fn begin(self: &Arc<Self>) -> ActiveRequest {
        self.under_way.fetch_add(1, Ordering::AcqRel);
        ActiveRequest(Arc::clone(self))
    }

    /// Records that data was sent.
    fn moved(&self) {
        *self.last.lock().unwrap_or_else(std::sync::PoisonError::into_inner) = Instant::now();
    }

    fn idle_for(&self) -> Duration {
        match self.under_way.load(Ordering::Acquire) {
            0 => self.last.lock().unwrap_or_else(std::sync::PoisonError::into_inner).elapsed(),
            _ => Duration::ZERO,
        }
    }
}

struct ActiveRequest(Arc<Activity>);

impl Drop for ActiveRequest {
    fn drop(&mut self) {
        self.0.moved();
        self.0.under_way.fetch_sub(1, Ordering::AcqRel);
    }
}

/// Response body that keeps its connection from being idle while the peer reads it. Following a log may take hours.
struct ResponseBody {
    body: Body,
    activity: Arc<Activity>,
}

impl HttpBody for ResponseBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let polled = Pin::new(&mut self.body).poll_frame(context);
        if let Poll::Ready(Some(Ok(_))) = &polled {
            self.activity.moved();
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Limits on size and time for discarding the unread body of a refused request.
const UNREAD_MAX: (usize, Duration) = (64 * 1024, Duration::from_secs(1));

/// Request body whose unread rest is discarded after an early response. Otherwise the stream would be reset while the client still sends,
/// and some clients would lose the response.
struct RequestBody(Option<Incoming>);

impl HttpBody for RequestBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        let Some(body) = &mut self.0 else { return Poll::Ready(None) };
        let polled = Pin::new(body).poll_frame(context);
        if matches!(polled, Poll::Ready(None | Some(Err(_)))) {
            self.0 = None;
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.0.as_ref().is_none_or(HttpBody::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.0.as_ref().map_or_else(|| SizeHint::with_exact(0), HttpBody::size_hint)
    }
}

impl Drop for RequestBody {
    fn drop(&mut self) {
        let Some(mut body) = self.0.take().filter(|body| !body.is_end_stream()) else { return };
        let Ok(runtime) = Handle::try_current() else { return };
        let (bytes_max, within) = UNREAD_MAX;
        runtime.spawn(tokio::time::timeout(within, async move {
            let mut read = 0;
            while let Some(Ok(frame)) = body.frame().await
                && read <= bytes_max
            {
                read += frame.data_ref().map_or(0, Bytes::len);
            }
        }));
    }
}

/// Serves requests until the peer closes, the connection is idle, or `end` is signalled.
pub(crate) async fn serve<IO>(io: IO, version: Version, router: Router, stamp: Stamp, limits: HttpLimits, end: End)
where
    IO: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let activity = Arc::new(Activity { under_way: AtomicUsize::new(0), last: std::sync::Mutex::new(Instant::now()) });
    let (counted, request_timeout, body_bytes_max) = (Arc::clone(&activity), limits.request_timeout, limits.body_bytes_max);
    let service = service_fn(move |request: Request<Incoming>| {
        let (router, stamp, under_way, activity) = (router.clone(), Arc::clone(&stamp), counted.begin(), Arc::clone(&counted));
        async move {
            let mut request = request.map(|body| Body::new(Limited::new(RequestBody(Some(body)), body_bytes_max)));
            stamp(request.extensions_mut());
            let response = tokio::time::timeout(request_timeout, router.oneshot(request)).await;
            drop(under_way);
            let response = response.unwrap_or_else(|_elapsed| Ok(timed_out())).unwrap_or_else(|never| match never {});
            Ok::<_, Infallible>(response.map(|body| ResponseBody { body, activity }))
        }
    });
    let io = TokioIo::new(io);
    match version {
        Version::One => {
            let connection = http1::Builder::new()
                .timer(TokioTimer::new())
                .header_read_timeout(limits.header_timeout)
                .max_headers(HEADERS_MAX)
                .max_buf_size(HEADER_BYTES_MAX as usize)
                .serve_connection(io, service);
            drive(connection, |connection| connection.graceful_shutdown(), &activity, &limits, &end).await;
        }
        Version::Two => {
            let connection = http2::Builder::new(TokioExecutor::new())
                .timer(TokioTimer::new())
                .max_concurrent_streams(limits.streams_max)
                .max_pending_accept_reset_streams(RESETS_UNSEEN_MAX)
                .max_local_error_reset_streams(RESETS_BY_US_MAX)
                .max_header_list_size(HEADER_BYTES_MAX)
                .header_table_size(HEADER_TABLE_BYTES)
                .max_send_buf_size(64 * 1024)
                .initial_stream_window_size(limits.stream_window_bytes)
                .initial_connection_window_size(limits.connection_window_bytes)
                // Finds half-open connections: a peer that answers no ping is gone.
                .keep_alive_interval(limits.idle_timeout.min(Duration::from_secs(20)))
                .keep_alive_timeout(Duration::from_secs(10))
                .serve_connection(io, service);
            drive(connection, |connection| connection.graceful_shutdown(), &activity, &limits, &end).await;
        }
    }
}

async fn drive<C>(connection: C, shut: impl Fn(Pin<&mut C>), activity: &Activity, limits: &HttpLimits, end: &End)
where
    C: Future<Output = hyper::Result<()>>,
{
    let mut connection = std::pin::pin!(connection);
    let mut look = tokio::time::interval((limits.idle_timeout / 4).max(Duration::from_millis(10)));
    let mut aged = std::pin::pin!(tokio::time::sleep(limits.age_max));
    let drain_for = loop {
        tokio::select! {
            biased;
            () = end.now.cancelled() => return,
            outcome = connection.as_mut() => return finished(outcome),
            () = end.drain.cancelled() => break end.drain_timeout,
            () = aged.as_mut() => break limits.request_timeout,
            _ = look.tick() => {
                if activity.idle_for() >= limits.idle_timeout {
                    break Duration::from_secs(1);
                }
            }
        }
    };
    shut(connection.as_mut());
    tokio::select! {
        biased;
        () = end.now.cancelled() => {}
        outcome = connection => finished(outcome),
        () = tokio::time::sleep(drain_for) => {}
    }
}

fn finished(outcome: hyper::Result<()>) {
    if let Err(error) = outcome {
        tracing::debug!(reason = %error, "connection ended with an error");
    }
}

fn timed_out() -> Response<Body> {
    let mut response = Response::new(Body::from("request timed out"));
    *response.status_mut() = StatusCode::REQUEST_TIMEOUT;
    response
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::Limits;

    #[tokio::test(start_paused = true)]
    async fn a_client_may_finish_the_body_of_a_request_that_is_refused_already() {
        let (client, server) = tokio::io::duplex(64 * 1024);
        let router = Router::new().fallback(async || StatusCode::BAD_REQUEST);
        let end = End { drain: CancellationToken::new(), drain_timeout: Duration::ZERO, now: CancellationToken::new() };
        tokio::spawn(serve(server, Version::Two, router, Arc::new(|_| {}), Limits::default().client_http, end));
        let (mut requests, connection) = h2::client::handshake(client).await.unwrap();
        tokio::spawn(connection);
        let request = Request::post("https://node.test/").body(()).unwrap();
        let (answer, mut body) = requests.send_request(request, false).unwrap();
        assert_eq!(answer.await.unwrap().status(), StatusCode::BAD_REQUEST);
        tokio::time::sleep(Duration::from_millis(100)).await;
        body.send_data(Bytes::from_static(b"{}"), true).unwrap();
    }
}
