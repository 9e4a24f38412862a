//! The dstack listener behind a load balancer (PROXY protocol).

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;

use axum::Router;
use axum::extract::Extension;
use axum::routing::get;
use dstack_fixtures::raw_tls;
use dstack_ratls::Limits;
use dstack_ratls::certificate_key::CertificateKey;
use dstack_ratls::dstack_server::{DstackPeer, DstackServer, DstackSetup, ServerChain};
use dstack_ratls::proxy_protocol::Balancers;
use tokio_util::sync::CancellationToken;

use crate::world::*;

/// Starts a listener that trusts `balancer` and responds with the client's address.
async fn listener(world: &World, balancer: &str) -> (SocketAddr, tokio_util::sync::DropGuard) {
    let key = CertificateKey::generate().unwrap();
    let leaf = rcgen::CertificateParams::new(vec!["kms.test".to_owned()]).unwrap().self_signed(&key).unwrap();
    let chain = Arc::new(ServerChain::default());
    chain.install(vec![leaf.der().to_vec()], &key);
    let whence = async |Extension(peer): Extension<DstackPeer>| peer.address.to_string();
    let setup = DstackSetup {
        chain,
        verify: Arc::new(|_| Box::pin(async { None })),
        now: world.now(),
        limits: Limits::default(),
        parser_threads: 1,
        router: Router::new().route("/whence", get(whence)),
    };
    let server = DstackServer::bind("127.0.0.1:0".parse().unwrap(), setup).await.unwrap();
    let server = server.behind(Balancers(vec![balancer.parse().unwrap()]));
    let (address, shutdown) = (server.local_address().unwrap(), CancellationToken::new());
    tokio::spawn(server.run(shutdown.clone()));
    (address, shutdown.drop_guard())
}

/// The address that the server reports for a client behind `header`; `None` if it is not served.
async fn whence(address: SocketAddr, header: &'static [u8]) -> Option<String> {
    let ask = move || -> std::io::Result<String> {
        let mut socket: TcpStream = raw_tls::socket(address)?;
        socket.write_all(header)?;
        let client = raw_tls::client(&[&rustls::version::TLS13], None, &[b"http/1.1"])?;
        let mut stream = rustls::StreamOwned::new(client, socket);
        stream.write_all(b"GET /whence HTTP/1.1\r\nHost: kms.test\r\nConnection: close\r\n\r\n")?;
        let mut answer = Vec::new();
        // The server may close without `close_notify`.
        let _ = stream.read_to_end(&mut answer);
        Ok(String::from_utf8_lossy(&answer).into_owned())
    };
    let answer = tokio::task::spawn_blocking(ask).await.unwrap().ok()?;
    answer.starts_with("HTTP/1.1 200").then(|| answer.rsplit("\r\n\r\n").next().unwrap_or_default().to_owned())
}

const TOLD: &[u8] = b"PROXY TCP4 203.0.113.7 10.0.0.1 8080 443\r\n";

#[tokio::test(start_paused = true)]
async fn only_a_listed_balancer_may_report_the_client_address() {
    let world = World::new();
    let (address, _running) = listener(&world, "127.0.0.0/8").await;
    assert_eq!(whence(address, TOLD).await.as_deref(), Some("203.0.113.7:8080"));
    let binary = b"\r\n\r\n\0\r\nQUIT\n\x21\x11\x00\x0c\xc0\x00\x02\x05\x0a\x00\x00\x01\x00\x50\x01\xbb";
    assert_eq!(whence(address, binary).await.as_deref(), Some("192.0.2.5:80"));
    // Without a header, with a broken one, with a second one inside the first.
    assert_eq!(whence(address, b"").await, None);
    assert_eq!(whence(address, b"PROXY TCP4 somewhere 10.0.0.1 8080 443\r\n").await, None);
    assert_eq!(whence(address, b"PROXY UNKNOWN\r\nPROXY TCP4 203.0.113.7 10.0.0.1 8080 443\r\n").await, None);

    let (address, _running) = listener(&world, "10.0.0.9").await;
    assert!(whence(address, b"").await.is_some_and(|told| told.starts_with("127.0.0.1:")));
    assert_eq!(whence(address, TOLD).await, None, "a client chose its own address");
}
