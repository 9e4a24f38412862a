//! Peers known by name: looked up at each dial, every address tried.

use std::collections::HashMap;
use std::io::{Error, ErrorKind};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use dstack_protocol::Seat;
use dstack_ratls::PeerError;
use dstack_ratls::hello::ExpectedPeer;
use dstack_ratls::peer_client::{Lookup, PeerClient, PeerLimits};
use tokio::net::TcpListener;

use crate::clock::{at_once, pass};
use crate::world::*;

const NAME: &str = "kms-2.test:7001";
const BACKOFF_MAX: Duration = Duration::from_millis(100);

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
        let limits = PeerLimits { backoff_max: BACKOFF_MAX, ..PeerLimits::default() };
        let dialer = world.dialer_with(world.hello(1), world.source(), limits).with_lookup(self.lookup());
        dialer.peer(NAME, ExpectedPeer { seat: Some(Seat(2)), node_key: None })
    }
}

/// Asserts that the first call after the longest backoff reaches the peer.
async fn reached(peer: &PeerClient) {
    pass(BACKOFF_MAX).await;
    at_once(whoami(peer)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn all_addresses_of_a_name_are_tried() {
    let world = World::new();
    let (server, other) = (world.server(2, Default::default()).await, world.server(3, Default::default()).await);
    // Accepts connections and never responds, like a machine that hangs.
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let silent_at = silent.local_addr().unwrap();
    let of_v6 = SocketAddr::from((std::net::Ipv6Addr::LOCALHOST, server.address.port()));
    for before in [vec![], vec![of_v6], vec![CLOSED], vec![silent_at], vec![other.address], vec![of_v6, silent_at, CLOSED, other.address]] {
        let names = Names::default();
        names.set(&[before.clone(), vec![server.address]].concat());
        let peer = names.peer(&world);
        // Only the silent address costs time.
        let hang = async {
            if !before.contains(&silent_at) {
                return None;
            }
            let held = silent.accept().await.unwrap();
            pass(Duration::from_millis(300)).await;
            Some(held)
        };
        let (connected, _held) = tokio::join!(peer.peer(), hang);
        let (hello, _) = connected.unwrap_or_else(|error| panic!("behind {before:?}: {error}"));
        assert_eq!(hello.seat, Seat(2));
        assert!(whoami(&peer).await.unwrap().starts_with("seat 1 "));
    }
    // If all addresses fail, a node's error is reported rather than a closed port.
    let names = Names::default();
    names.set(&[CLOSED, other.address]);
    assert!(matches!(names.peer(&world).peer().await, Err(PeerError::Hello { address, .. }) if address == other.address));
    server.stop().await;
    other.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_caller_with_little_patience_is_connected_in_the_end() {
    let world = World::new();
    let server = world.server(2, Default::default()).await;
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let names = Names::default();
    names.set(&[silent.local_addr().unwrap(), server.address]);
    let peer = names.peer(&world);
    // As heartbeats do: each gives up before the second address is even tried.
    let patience = Duration::from_millis(50);
    for _ in 0..10 {
        let _connected_or_not = tokio::join!(tokio::time::timeout(patience, peer.peer()), pass(patience));
    }
    // An attempt that began only now would have to wait for the first address.
    at_once(peer.peer()).await.unwrap();
    server.stop().await;
}

#[tokio::test(start_paused = true)]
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
    reached(&peer).await;
    second.stop().await;
}
