//! Timeouts for slow-loris and half-open connections, at every step where a peer can stall.

use std::net::SocketAddr;
use std::time::Duration;

use dstack_emulator::Measured;
use dstack_protocol::{binding, hello::HELLO_BYTES};
use dstack_ratls::{ALPN_NODE, Limits};
use rustls::version::TLS13;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::clock::{at_once, pass};
use crate::raw::{self, RawCertificate};
use crate::world::*;

fn impatient() -> Limits {
    let mut limits = Limits {
        greeting_timeout: Duration::from_millis(1200),
        handshake_timeout: Duration::from_millis(1800),
        hello_timeout: Duration::from_millis(1200),
        ..Limits::default()
    };
    for http in [&mut limits.client_http, &mut limits.node_http] {
        http.header_timeout = Duration::from_millis(1200);
        http.request_timeout = Duration::from_millis(1800);
        http.idle_timeout = Duration::from_millis(2400);
    }
    limits
}

/// Time within which an [`impatient`] server ends a stalled connection.
const STALL_MAX: Duration = Duration::from_secs(8);

/// Asserts that the server hangs up without further time passing, and returns what it sent.
async fn closed(stream: &mut (impl AsyncRead + Unpin)) -> String {
    let mut received = Vec::new();
    // Reset and end of stream both mean closed.
    let _ = at_once(stream.read_to_end(&mut received)).await;
    String::from_utf8_lossy(&received).into_owned()
}

/// As [`closed`], after a stall.
async fn closed_after_stall(stream: &mut (impl AsyncRead + Unpin)) -> String {
    pass(STALL_MAX).await;
    closed(stream).await
}

async fn tcp(address: SocketAddr) -> TcpStream {
    TcpStream::connect(address).await.unwrap()
}

/// The other tests show that each timeout is kept. This one holds the values that a node ships with.
#[test]
fn by_default_a_stalled_handshake_ends_within_twelve_seconds() {
    let Limits { greeting_timeout, handshake_timeout, hello_timeout, .. } = Limits::default();
    for timeout in [greeting_timeout, handshake_timeout, hello_timeout] {
        assert!(timeout <= Duration::from_secs(12), "{timeout:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn silence_before_and_within_the_client_hello() {
    let world = World::new();
    let server = world.server(2, impatient()).await;
    let mut silent = tcp(server.address).await;
    server.holds(1).await;
    closed_after_stall(&mut silent).await;
    server.holds(0).await;

    // A TLS record header that promises 512 bytes, then one byte at a time.
    let mut loris = tcp(server.address).await;
    loris.write_all(&[22, 3, 1, 2, 0, 1, 0, 1, 252, 3, 3]).await.unwrap();
    server.holds(1).await;
    for _ in 0..80 {
        let _closed_by_now = loris.write_all(&[7]).await;
        pass(STALL_MAX / 80).await;
    }
    closed(&mut loris).await;
    server.holds(0).await;
    server.stop().await;
}

#[tokio::test(start_paused = true)]
async fn what_is_not_tls_is_refused_without_waiting() {
    let world = World::new();
    let server = world.server(2, Limits::default()).await;
    let mut wrong = tcp(server.address).await;
    wrong.write_all(b"GET / HTTP/1.1\r\nhost: x\r\n\r\n").await.unwrap();
    closed(&mut wrong).await;
    server.stop().await;
}

#[tokio::test(start_paused = true)]
async fn silence_in_the_middle_of_the_handshake() {
    let world = World::new();
    let server = world.server(2, impatient()).await;
    // A real ClientHello, relayed; the server's flight is never answered.
    let mut stream = tcp(server.address).await;
    stream.write_all(&raw::client_hello(ALPN_NODE)).await.unwrap();
    stream.read_exact(&mut [0; 1001]).await.expect("the server sends its flight");
    closed_after_stall(&mut stream).await;
    server.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_node_that_sends_no_hello() {
    let world = World::new();
    let server = world.server(2, impatient()).await;
    let certificate = RawCertificate::with_evidence(|spki| {
        Some(world.evidence(&Measured::executable(NODE_BINARY), binding::ratls_certificate(spki)).unwrap())
    });
    let mut stream = raw::connect(server.address, &TLS13, Some(certificate), ALPN_NODE).await.unwrap();
    stream.read_exact(&mut [0; HELLO_BYTES]).await.unwrap();
    assert_eq!(closed_after_stall(&mut stream).await, "", "the server's own hello and nothing more");
    server.stop().await;
}

#[tokio::test(start_paused = true)]
async fn slow_heads_slow_bodies_and_idleness() {
    let world = World::new();
    let server = world.server(2, impatient()).await;
    let open = async || raw::connect(server.address, &TLS13, None, b"http/1.1").await.unwrap();

    let mut head = open().await;
    head.write_all(b"GET /whoami HTTP/1.1\r\nhost: n\r\nx-").await.unwrap();
    closed_after_stall(&mut head).await;

    // The interim response shows that the request has begun.
    let mut body = open().await;
    body.write_all(b"POST /echo HTTP/1.1\r\nhost: n\r\nexpect: 100-continue\r\ncontent-length: 100\r\n\r\n").await.unwrap();
    raw::read_through(&mut body, "100 Continue\r\n\r\n").await;
    body.write_all(b"only this").await.unwrap();
    let answer = closed_after_stall(&mut body).await;
    assert!(answer.starts_with("HTTP/1.1 408"), "{answer}");

    let mut idle = open().await;
    idle.write_all(b"GET /whoami HTTP/1.1\r\nhost: n\r\n\r\n").await.unwrap();
    raw::read_through(&mut idle, "anonymous").await;
    assert_eq!(closed_after_stall(&mut idle).await, "");

    // The first byte of its settings shows that the server has begun HTTP/2.
    let mut silent_h2 = raw::connect(server.address, &TLS13, None, b"h2").await.unwrap();
    silent_h2.read_u8().await.unwrap();
    closed_after_stall(&mut silent_h2).await;

    let mut huge = open().await;
    let _ = huge.write_all(&[b"GET / HTTP/1.1\r\nx: ", &vec![b'a'; 100_000][..], b"\r\n\r\n"].concat()).await;
    assert!(!closed(&mut huge).await.contains(" 200 "));
    server.holds(0).await;
    server.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_busy_connection_is_not_idle() {
    let world = World::new();
    let mut limits = impatient();
    limits.node_http.request_timeout = 10 * SECOND;
    let server = world.server(2, limits).await;
    let peer = world.dialer(1).peer(server.address, Default::default());
    let wait = async {
        server.slow_requests(1).await;
        pass(6 * SECOND).await;
    };
    assert_eq!(text(tokio::join!(peer.post("/slow", "6000", 10 * SECOND), wait).0.unwrap()), "waited 6000");
    server.stop().await;
}
