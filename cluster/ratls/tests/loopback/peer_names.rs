//! Peers known by name: looked up at each dial, every address tried.

use std::collections::HashMap;
use std::io::{Error, ErrorKind};
use std::net::{SocketAddr, TcpListener};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use dstack_protocol::Seat;
use dstack_ratls::PeerError;
use dstack_ratls::hello::ExpectedPeer;
use dstack_ratls::peer_client::{Lookup, PeerClient, PeerLimits};

use crate::world::*;

const NAME: &str = "kms-2.test:7001";

/// Resolver that the test controls.
#[derive(Clone, Default)]
struct Names(Arc<Mutex<HashMap<String, Vec<SocketAddr>>>>);

impl Names {
    fn set(&self, addresses: &[SocketAddr]) {
        self.0.lock().unwrap().insert(NAME.to_owned(), addresses.to_vec());
    }

    fn forget(&self) {
        self.0.lock().unwrap().clear();
    }

    fn lookup(&self) -> Lookup {
        let names = Arc::clone(&self.0);
        Arc::new(move |name| {
            let found = names.lock().unwrap().get(&name).cloned();
            Box::pin(async move { found.ok_or_else(|| Error::new(ErrorKind::NotFound, "no such name")) })
        })
    }

    /// Seat 2, by its name.
    fn peer(&self, world: &World) -> PeerClient {
        let limits = PeerLimits { backoff_max: Duration::from_millis(100), ..PeerLimits::default() };
        let dialer = world.dialer_with(hello(1), world.source(), limits).with_lookup(self.lookup());
        dialer.peer(NAME, ExpectedPeer { seat: Some(Seat(2)), node_key: None })
    }
}

async fn reached(peer: &PeerClient) -> Duration {
    let began = std::time::Instant::now();
    tokio::time::timeout(20 * SECOND, async {
        while whoami(peer).await.is_err() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    })
    .await
    .expect("the peer is reached");
    began.elapsed()
}

/// Nobody listens there.
fn closed() -> SocketAddr {
    TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn all_addresses_of_a_name_are_tried() {
    let world = World::new();
    let (server, other) = (world.server(2, Default::default()).await, world.server(3, Default::default()).await);
    // Accepts connections and never responds, like a machine that hangs.
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let silent_at = silent.local_addr().unwrap();
    let of_v6 = SocketAddr::from((std::net::Ipv6Addr::LOCALHOST, server.address.port()));
    for before in
        [vec![], vec![of_v6], vec![closed()], vec![silent_at], vec![other.address], vec![of_v6, silent_at, closed(), other.address]]
    {
        let names = Names::default();
        names.set(&[before.clone(), vec![server.address]].concat());
        let peer = names.peer(&world);
        let (hello, _) = peer.peer().await.unwrap_or_else(|error| panic!("behind {before:?}: {error}"));
        assert_eq!(hello.seat, Seat(2));
        assert!(whoami(&peer).await.unwrap().starts_with("seat 1 "));
    }
    // If all addresses fail, a node's error is reported rather than a closed port.
    let names = Names::default();
    names.set(&[closed(), other.address]);
    assert!(matches!(names.peer(&world).peer().await, Err(PeerError::Hello { address, .. }) if address == other.address));
    server.stop().await;
    other.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_caller_with_little_patience_is_connected_in_the_end() {
    let world = World::new();
    let server = world.server(2, Default::default()).await;
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let names = Names::default();
    names.set(&[silent.local_addr().unwrap(), server.address]);
    let peer = names.peer(&world);
    // As heartbeats do: each gives up before the second address is even tried.
    tokio::time::timeout(20 * SECOND, async {
        while !matches!(tokio::time::timeout(Duration::from_millis(50), peer.peer()).await, Ok(Ok(_))) {}
    })
    .await
    .expect("connected");
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_peer_that_moves_is_found_and_a_missing_name_is_asked_for_again() {
    let world = World::new();
    let names = Names::default();
    let peer = names.peer(&world);
    assert!(matches!(peer.peer().await, Err(PeerError::Unresolved { name, .. }) if name == NAME));
    let first = world.server(2, Default::default()).await;
    names.set(&[first.address]);
    reached(&peer).await;
    // When lookups fail, the last address is used.
    names.forget();
    assert!(whoami(&peer).await.is_ok());
    first.stop().await;
    let second = world.server_at("127.0.0.2:0".parse().unwrap(), 2, Default::default(), world.source()).await;
    assert!(matches!(whoami(&peer).await, Err(PeerError::Unreachable { .. })), "nobody knows yet where it went");
    names.set(&[second.address]);
    let took = reached(&peer).await;
    assert!(took < 2 * SECOND, "{took:?}");
    second.stop().await;
}
