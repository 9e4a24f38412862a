//! Administration and Unix sockets.

use std::os::unix::fs::PermissionsExt;

use axum::extract::Extension;
use axum::routing::get;
use axum::{Router, body::Body};
use dstack_ratls::plain::{PlainLimits, PlainServer, UnixPeer, UnixServer};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio_util::sync::CancellationToken;

use crate::clock::{StoppedClock, at_once, pass};
use crate::world::*;

fn router() -> Router {
    async fn who(Extension(peer): Extension<UnixPeer>) -> String {
        format!("{:?} {}", peer.pid, peer.uid)
    }
    Router::new().route("/who", get(who)).route("/health", get(async || Body::from("ok")))
}

async fn request(stream: &mut (impl AsyncWriteExt + Unpin), path: &str) {
    stream.write_all(format!("GET {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n").as_bytes()).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn unix_sockets_know_the_process_and_go_with_the_server() {
    let _stopped = StoppedClock::new();
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("agent.sock");
    // Left behind by a process that was killed.
    drop(std::os::unix::net::UnixListener::bind(&path).unwrap());
    let shutdown = CancellationToken::new();
    let server = UnixServer::bind(&path, 0o660, PlainLimits::default()).unwrap();
    assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o660);
    let second = UnixServer::bind(&path, 0o660, PlainLimits::default()).unwrap_err();
    assert!(second.to_string().contains("another process"), "{second}");
    let task = tokio::spawn(server.run(router(), shutdown.clone()));
    let mut stream = tokio::net::UnixStream::connect(&path).await.unwrap();
    request(&mut stream, "/who").await;
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.unwrap();
    assert!(
        answer.ends_with(&format!(
            "{:?} {}",
            Some(std::process::id() as i32),
            std::fs::metadata(directory.path()).map(|m| std::os::unix::fs::MetadataExt::uid(&m)).unwrap()
        )),
        "{answer}"
    );
    shutdown.cancel();
    at_once(task).await.unwrap();
    assert!(!path.exists());

    std::fs::write(&path, "not a socket").unwrap();
    assert!(UnixServer::bind(&path, 0o660, PlainLimits::default()).is_err());
    assert!(path.exists(), "a file that is no socket is left alone");
}

#[tokio::test(start_paused = true)]
async fn the_admin_listener_sheds_idle_connections() {
    let _stopped = StoppedClock::new();
    let mut limits = PlainLimits { connections_max: 8, ..PlainLimits::default() };
    limits.http.header_timeout = SECOND;
    let server = PlainServer::bind("127.0.0.1:0".parse().unwrap(), limits).await.unwrap();
    let (address, shutdown) = (server.local_address().unwrap(), CancellationToken::new());
    let task = tokio::spawn(server.run(router(), shutdown.clone()));
    let mut silent = Vec::new();
    for _ in 0..40 {
        silent.push(tokio::net::TcpStream::connect(address).await.unwrap());
    }
    let mut stream = tokio::net::TcpStream::connect(address).await.unwrap();
    request(&mut stream, "/health").await;
    pass(15 * SECOND).await;
    let mut answer = String::new();
    at_once(stream.read_to_string(&mut answer)).await.unwrap();
    assert!(answer.ends_with("ok"), "{answer}");
    shutdown.cancel();
    at_once(task).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_body_that_goes_on_keeps_its_connection() {
    let _stopped = StoppedClock::new();
    let mut limits = PlainLimits::default();
    limits.http.idle_timeout = SECOND;
    let server = PlainServer::bind("127.0.0.1:0".parse().unwrap(), limits).await.unwrap();
    let (address, shutdown) = (server.local_address().unwrap(), CancellationToken::new());
    let (pieces, body) = tokio::sync::mpsc::channel::<&str>(1);
    let body = std::sync::Arc::new(std::sync::Mutex::new(Some(body)));
    let log = async move || {
        let body = body.lock().unwrap().take().unwrap();
        let pieces = futures::stream::unfold(body, async |mut body| body.recv().await.map(|piece| (Ok::<_, std::io::Error>(piece), body)));
        Body::from_stream(pieces)
    };
    let task = tokio::spawn(server.run(Router::new().route("/log", get(log)), shutdown.clone()));
    let mut stream = tokio::net::TcpStream::connect(address).await.unwrap();
    request(&mut stream, "/log").await;

    // The body lasts three times as long as the idle timeout.
    for _ in 0..24 {
        pieces.send("piece").await.unwrap();
        crate::raw::read_through(&mut stream, "piece\r\n").await;
        pass(SECOND / 8).await;
    }
    pieces.send("end").await.unwrap();
    drop(pieces);
    crate::raw::read_through(&mut stream, "end\r\n0\r\n").await;
    shutdown.cancel();
    at_once(task).await.unwrap();
}
