//! Node connections: HELLO, one kept connection, its end and renewal.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use dstack_protocol::{ClusterId, Seat};
use dstack_ratls::hello::{Attest, CHALLENGE_AGE_MAX, ExpectedPeer};
use dstack_ratls::peer_client::PeerLimits;
use dstack_ratls::{HelloIdentity, PeerError};

use crate::clock::{at_once, pass, until};
use crate::world::*;

fn hello_code(error: PeerError) -> &'static str {
    match error {
        PeerError::Hello { error, .. } => error.code(),
        PeerError::RefusedByPeer { .. } => "refused by peer",
        other => panic!("{other:?}"),
    }
}

#[tokio::test(start_paused = true)]
async fn wrong_hellos_are_refused_by_server_and_client() {
    let world = World::new();
    let server = world.server(2, Default::default()).await;
    let outcome = async |hello, expected| {
        let peer = world.dialer_with(hello, world.source(), PeerLimits::default()).peer(server.address, expected);
        match whoami(&peer).await {
            Ok(_) => "accepted",
            // The client had the server's HELLO before the server hung up: the refusal shows at the request.
            Err(PeerError::Unreachable { .. } | PeerError::Protocol { .. }) => "refused by peer",
            Err(error) => hello_code(error),
        }
    };
    let any = ExpectedPeer::default();
    assert_eq!(outcome(world.hello(1), ExpectedPeer { seat: Some(Seat(2)), node_key: Some(node_key(2)) }).await, "accepted");
    assert_eq!(outcome(world.hello(1), ExpectedPeer { seat: Some(Seat(3)), node_key: None }).await, "hello.seat");
    assert_eq!(outcome(world.hello(1), ExpectedPeer { seat: None, node_key: Some([7; 32]) }).await, "hello.node_key");
    let of = |cluster_id, attest| HelloIdentity::new(cluster_id, Seat(3), node_key(3), attest);
    assert_eq!(outcome(of(ClusterId([9; 32]), world.device("machine")), any).await, "hello.cluster");
    assert_eq!(outcome(world.hello(2), any).await, "hello.seat");
    assert_eq!(outcome(of(CLUSTER, world.device("the thief's machine")), any).await, "refused by peer");
    let device = world.device("machine");
    assert_eq!(outcome(of(CLUSTER, Arc::new(move |_| device([0; 64]))), any).await, "refused by peer");
    server.stop().await;
}

#[tokio::test(start_paused = true)]
async fn whoever_leaves_a_node_with_all_its_keys_is_refused_at_the_next_challenge() {
    let world = World::new();
    let server = world.server(2, Default::default()).await;
    let (has_left, quotes, device) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicUsize::new(0)), world.device("machine"));
    let stolen = device([0; 64]);
    let attest: Attest = Arc::new({
        let (has_left, quotes) = (Arc::clone(&has_left), Arc::clone(&quotes));
        move |report_data| {
            quotes.fetch_add(1, Ordering::SeqCst);
            if has_left.load(Ordering::SeqCst) { stolen.clone() } else { device(report_data) }
        }
    });
    let dialer = world.dialer_with(HelloIdentity::new(CLUSTER, Seat(1), node_key(1), attest), world.source(), PeerLimits::default());
    let connects = async || whoami(&dialer.peer(server.address, Default::default())).await.is_ok();

    assert!(connects().await);
    has_left.store(true, Ordering::SeqCst);
    assert!(connects().await);
    assert_eq!(quotes.load(Ordering::SeqCst), 1, "one piece of evidence serves while the challenge lasts");
    pass(CHALLENGE_AGE_MAX).await;
    assert!(!connects().await);
    server.stop().await;
}

#[tokio::test(start_paused = true)]
async fn the_next_connection_is_opened_while_the_last_one_still_serves() {
    let world = World::new();
    let server = world.server(2, Default::default()).await;
    let limits = PeerLimits { age_max: 2 * SECOND, ..PeerLimits::default() };
    let peer = world.dialer_with(world.hello(1), world.source(), limits).peer(server.address, Default::default());
    let running = tokio::spawn({
        let peer = peer.clone();
        async move { peer.post("/slow", "4000", 20 * SECOND).await }
    });
    server.slow_requests(1).await;

    pass(Duration::from_millis(1900)).await;
    whoami(&peer).await.unwrap();
    server.holds(2).await;
    pass(3 * SECOND).await;
    assert_eq!(text(running.await.unwrap().unwrap()), "waited 4000");
    server.stop().await;
}

#[tokio::test(start_paused = true)]
async fn one_connection_carries_all_requests_at_once() {
    let world = World::new();
    let server = world.server(2, Default::default()).await;
    let peer = world.dialer(1).peer(server.address, Default::default());
    let requests = (0..50).map(|_| peer.post("/slow", "300", 10 * SECOND));
    let all_under_way = async {
        server.slow_requests(50).await;
        pass(SECOND).await;
    };
    for answer in tokio::join!(futures::future::join_all(requests), all_under_way).0 {
        assert_eq!(text(answer.unwrap()), "waited 300");
    }
    assert_eq!(server.handle.connections(), 1);
    server.stop().await;
}

#[tokio::test(start_paused = true)]
async fn failures_are_told_apart_and_the_connection_comes_back() {
    let world = World::new();
    let limits = PeerLimits {
        backoff_min: Duration::from_millis(50),
        backoff_max: Duration::from_millis(200),
        answer_bytes_max: 1000,
        ..PeerLimits::default()
    };
    let dialer = world.dialer_with(world.hello(1), world.source(), limits);
    let server = world.server(2, Default::default()).await;
    let address = server.address;
    let peer = dialer.peer(address, Default::default());
    text(peer.post("/echo", "x", 5 * SECOND).await.unwrap());
    let slow = tokio::join!(peer.post("/slow", "5000", Duration::from_millis(200)), pass(SECOND)).0.unwrap_err();
    assert_eq!(slow, PeerError::Timeout { address, stage: "request", waited: Duration::from_millis(200) });
    assert_eq!(peer.post("/echo", vec![0; 1001], 5 * SECOND).await.unwrap_err(), PeerError::TooLarge { address, limit_bytes: 1000 });
    assert_eq!(peer.post("/nowhere", "", 5 * SECOND).await.unwrap().0, 404);
    server.stop().await;

    let down = peer.post("/echo", "x", 5 * SECOND).await.unwrap_err();
    assert!(matches!(down, PeerError::Unreachable { .. }), "{down:?}");
    assert!(at_once(peer.post("/echo", "x", 5 * SECOND)).await.is_err());

    let server = world.server_at(address, 2, Default::default(), world.source()).await;
    pass(Duration::from_millis(200)).await;
    text(peer.post("/echo", "x", 5 * SECOND).await.unwrap());
    server.stop().await;
}

#[tokio::test(start_paused = true)]
async fn an_old_connection_is_replaced_and_its_requests_finish() {
    let world = World::new();
    let server = world.server(2, Default::default()).await;
    let limits = PeerLimits { age_max: Duration::from_millis(300), ..PeerLimits::default() };
    let peer = world.dialer_with(world.hello(1), world.source(), limits).peer(server.address, Default::default());
    let running = tokio::spawn({
        let peer = peer.clone();
        async move { peer.post("/slow", "4000", 20 * SECOND).await }
    });
    server.slow_requests(1).await;
    pass(Duration::from_millis(600)).await;
    text(peer.post("/echo", "x", 5 * SECOND).await.unwrap());
    assert_eq!(server.handle.connections(), 2, "the old one is still finishing");
    pass(Duration::from_millis(3400)).await;
    assert_eq!(text(running.await.unwrap().unwrap()), "waited 4000");
    server.stop().await;
}

#[tokio::test(start_paused = true)]
async fn shutdown_lets_requests_finish() {
    let world = World::new();
    let server = world.server(2, Default::default()).await;
    let peer = world.dialer(1).peer(server.address, Default::default());
    peer.peer().await.unwrap();
    let running = tokio::spawn({
        let peer = peer.clone();
        async move { peer.post("/slow", "3000", 20 * SECOND).await }
    });
    server.slow_requests(1).await;
    let address = server.address;
    server.shutdown.cancel();
    // The listener is closed at once, not when the request ends.
    until("the listener is closed", async || tokio::net::TcpStream::connect(address).await.is_err()).await;
    assert!(!running.is_finished(), "the listener outlived the request");
    pass(3 * SECOND).await;
    assert_eq!(text(running.await.unwrap().unwrap()), "waited 3000");
    server.stop().await;
}

#[tokio::test(start_paused = true)]
async fn the_accepting_side_ends_old_connections_without_a_failed_request() {
    let world = World::new();
    let mut limits = dstack_ratls::Limits::default();
    let age_max = Duration::from_millis(200);
    limits.node_http.age_max = age_max;
    let server = world.server(2, limits).await;
    let dialer = world.dialer(1);
    let connected = async || {
        let peer = dialer.peer(server.address, Default::default());
        text(peer.post("/echo", "x", 5 * SECOND).await.unwrap());
        peer
    };
    let turns = async |count| {
        for _ in 0..count {
            tokio::task::yield_now().await;
        }
    };

    // The connection expires while the handler runs.
    let peer = connected().await;
    let expire = async {
        server.slow_requests(1).await;
        pass(SECOND).await;
    };
    assert_eq!(text(tokio::join!(peer.post("/slow", "500", 5 * SECOND), expire).0.unwrap()), "waited 500");
    server.holds(0).await;

    // The request crosses the server's GOAWAY. Each round sends it one turn of the scheduler later, from before the expiry until after it.
    for round in 0..24 {
        let peer = connected().await;
        let request = async {
            turns(round).await;
            peer.post("/echo", "x", 5 * SECOND).await
        };
        let expire = async {
            turns(8).await;
            tokio::time::advance(age_max).await;
        };
        let (answer, ()) = tokio::join!(request, expire);
        assert_eq!(answer.map(text), Ok("x".to_owned()), "round {round}");
        // The request may have opened a new connection, which ends in the same way.
        pass(age_max).await;
        server.holds(0).await;
    }
    server.stop().await;
}

/// Any machine that runs an allowed node can claim seat 2, but its evidence identifies the machine.
#[tokio::test(start_paused = true)]
async fn a_machine_answers_for_no_seat_but_its_own() {
    let world = World::new();
    let server = world.server(2, Default::default()).await;
    let granted = std::sync::atomic::AtomicBool::new(true);
    let granted = Arc::new(granted);
    let rule = Arc::clone(&granted);
    let dialer = world.dialer(1).with_peer_check(Arc::new(move |seat, _identity| {
        assert_eq!(seat, Some(Seat(2)));
        if rule.load(std::sync::atomic::Ordering::SeqCst) { Ok(()) } else { Err("another machine has seat 2".to_owned()) }
    }));
    let expected = ExpectedPeer { seat: Some(Seat(2)), node_key: None };
    let peer = dialer.peer(server.address, expected);
    whoami(&peer).await.unwrap();
    // The check runs for each request, and before the first one of a new connection.
    granted.store(false, std::sync::atomic::Ordering::SeqCst);
    assert!(matches!(whoami(&peer).await, Err(PeerError::Untrusted { .. })));
    assert!(matches!(whoami(&dialer.peer(server.address, expected)).await, Err(PeerError::Untrusted { .. })));
    server.stop().await;
}
