//! Connection floods: bounded connections and memory, peers and administration still served.
//!
//! The floods come from processes of their own: this executable, started again with one ignored test. Threads and the kernel's
//! queues are the subject, so these tests run in real time, and they count what happens instead of timing it.

use std::collections::{HashSet, VecDeque};
use std::io::{Read as _, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use axum::Router;
use axum::routing::get;
use dstack_ratls::plain::{PlainLimits, PlainServer};
use dstack_ratls::{ALPN_NODE, Limits};
use dstack_runtime::hardening::raise_descriptor_limit;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio_util::sync::CancellationToken;

use crate::clock::{PATIENCE, until};
use crate::raw;
use crate::world::*;

const ORDER: &str = "DSTACK_TEST_FLOOD";

/// Parameters of one flooding process.
#[derive(Clone, Copy)]
struct Order {
    target: SocketAddr,
    /// The least number. The flood goes on until its standard input is closed.
    attempts: usize,
    /// Held open at once.
    held: usize,
    /// Third byte of the source addresses 127.0.x.1 to 127.0.x.8; 0: 127.0.0.1 alone. Several, or ports run out.
    network: u8,
    /// Send a whole ClientHello for the node protocol, and then nothing.
    hello: bool,
}

impl Order {
    fn to_text(self) -> String {
        format!("{} {} {} {} {}", self.target, self.attempts, self.held, self.network, self.hello)
    }

    fn from_text(text: &str) -> Self {
        let part = |at: usize| text.split(' ').nth(at).unwrap();
        let number = |at: usize| part(at).parse().unwrap();
        Self { target: part(0).parse().unwrap(), attempts: number(1), held: number(2), network: number(3) as u8, hello: part(4) == "true" }
    }

    fn start(self) -> Child {
        in_child("flood::flooder").env(ORDER, self.to_text()).stdin(Stdio::piped()).spawn().unwrap()
    }
}

fn in_child(test: &str) -> Command {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["--include-ignored", "--exact", test, "--nocapture"]);
    command
}

#[test]
#[ignore = "a flood for the tests below, in a process of its own"]
#[expect(clippy::disallowed_methods, reason = "how this process gets its order")]
fn flooder() {
    let Ok(order) = std::env::var(ORDER) else { return };
    let Order { target, attempts, held: held_max, network, hello } = Order::from_text(&order);
    raise_descriptor_limit();
    let hello = if hello { raw::client_hello(ALPN_NODE) } else { Vec::new() };
    let mut held = VecDeque::new();
    let mut connected = 0usize;
    let input = std::thread::spawn(|| std::io::stdin().read_to_end(&mut Vec::new()));
    for attempt in (0..).take_while(|attempt| *attempt < attempts || !input.is_finished()) {
        let source = if network == 0 { Ipv4Addr::LOCALHOST } else { Ipv4Addr::new(127, 0, network, 1 + (attempt % 8) as u8) };
        if let Ok(mut stream) = connect_from(source, target) {
            connected += 1;
            match attempt % 4 {
                _ if !hello.is_empty() => drop(stream.write_all(&hello)),
                // A record header and silence, something that is not TLS, or nothing at all.
                0 => drop(stream.write_all(&[22, 3, 1, 2, 0])),
                1 => drop(stream.write_all(b"GET / HTTP/1.1\r\n")),
                _ => {}
            }
            held.push_back(stream);
        }
        if held.len() > held_max {
            held.pop_front();
        }
    }
    assert!(connected > attempts / 2, "{connected}");
}

fn connect_from(source: Ipv4Addr, target: SocketAddr) -> std::io::Result<std::net::TcpStream> {
    use rustix::net::{AddressFamily, SocketType, bind, connect, socket};
    let socket = socket(AddressFamily::INET, SocketType::STREAM, None)?;
    bind(&socket, &SocketAddr::from((source, 0)))?;
    connect(&socket, &target)?;
    Ok(std::net::TcpStream::from(socket))
}

/// Runs `test` in a process with one malloc arena, as a node has, unless this is that process. With an arena for each thread, the same
/// flood takes between 130 and 240 MB, depending on which threads accept its connections.
#[expect(clippy::disallowed_methods, reason = "how this process knows that it is the child")]
fn ran_with_one_arena(test: &str) -> bool {
    if std::env::var("MALLOC_ARENA_MAX").is_ok_and(|count| count == "1") {
        return false;
    }
    let output = in_child(&format!("flood::{test}")).env("MALLOC_ARENA_MAX", "1").output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    assert!(String::from_utf8_lossy(&output.stdout).contains(test), "there is no test {test}");
    true
}

/// Resident memory of this process, bytes.
fn resident() -> usize {
    let statm = std::fs::read_to_string("/proc/self/statm").unwrap();
    statm.split_whitespace().nth(1).unwrap().parse::<usize>().unwrap() * 4096
}

/// Effect of a flood on legitimate peers.
#[derive(Debug, Default)]
struct Seen {
    connections_max: usize,
    memory_grown: usize,
    newcomers: u32,
    retries: u32,
}

/// Floods a server. Meanwhile it must keep serving an open node connection, new node connections from the known address 127.0.0.1, and the
/// admin listener. A new connection may retry. The flood lasts until several were served, and the server was seen with over `crowd`
/// connections.
async fn endure(limits: Limits, crowd: usize, flood: impl FnOnce(SocketAddr) -> Vec<Order>) -> Seen {
    raise_descriptor_limit();
    let world = World::new();
    let descriptors_max = limits.descriptors_max();
    let server = world.server(2, limits).await;
    server.handle.set_known_peers(HashSet::from([IpAddr::V4(Ipv4Addr::LOCALHOST)]));
    let admin = PlainServer::bind("127.0.0.1:0".parse().unwrap(), PlainLimits::default()).await.unwrap();
    let admin_address = admin.local_address().unwrap();
    let shutdown = CancellationToken::new();
    let admin_task = tokio::spawn(admin.run(Router::new().route("/healthz", get(async || "ok")), shutdown.clone()));
    let kept = world.dialer(1).peer(server.address, Default::default());
    text(kept.post("/echo", "x", PATIENCE).await.unwrap());

    let (memory_before, began, mut seen) = (resident(), Instant::now(), Seen::default());
    let mut flooders: Vec<Child> = flood(server.address).into_iter().map(Order::start).collect();
    let mut dialer = world.dialer(3);
    while flooders.iter_mut().any(|child| child.try_wait().unwrap().is_none()) {
        // Without the pause, and with new evidence for each connection, this loop would take more processor time than the flood.
        tokio::time::sleep(Duration::from_millis(40)).await;
        if seen.newcomers % 16 == 15 {
            dialer = world.dialer(3);
        }
        text(kept.post("/echo", "x", PATIENCE).await.unwrap());
        let connecting = Instant::now();
        let newcomer = dialer.peer(server.address, Default::default());
        while let Err(error) = newcomer.post("/echo", "x", PATIENCE).await {
            assert!(connecting.elapsed() < PATIENCE, "a known peer cannot connect: {error}");
            seen.retries += 1;
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        seen.newcomers += 1;
        let mut stream = tokio::net::TcpStream::connect(admin_address).await.unwrap();
        stream.write_all(b"GET /healthz HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n").await.unwrap();
        let mut answer = String::new();
        tokio::time::timeout(PATIENCE, stream.read_to_string(&mut answer)).await.unwrap().unwrap();
        assert!(answer.ends_with("ok"), "{answer}");
        seen.connections_max = seen.connections_max.max(server.handle.connections());
        seen.memory_grown = seen.memory_grown.max(resident().saturating_sub(memory_before));
        if seen.newcomers > 3 && seen.connections_max > crowd {
            flooders.iter_mut().for_each(|child| child.stdin = None);
        } else {
            assert!(began.elapsed() < PATIENCE, "the flood did not reach the server: {seen:?}");
        }
    }
    for mut child in flooders {
        assert!(child.wait().unwrap().success());
    }
    assert!(seen.connections_max <= descriptors_max, "{seen:?}");
    assert!(seen.memory_grown < 192 << 20, "{seen:?}");
    until("the flood's connections are forgotten", async || server.handle.connections() <= 8).await;
    shutdown.cancel();
    admin_task.await.unwrap();
    server.stop().await;
    seen
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hundred_thousand_attempts_leave_peers_and_administration_served() {
    if ran_with_one_arena("a_hundred_thousand_attempts_leave_peers_and_administration_served") {
        return;
    }
    let limits = Limits { greeting_timeout: 2 * SECOND, ..Limits::default() };
    // 4 × 25,000 attempts = 10⁵, 4 × 5,000 = 20,000 held at once.
    let seen = endure(limits, 500, |target| {
        (10..14).map(|network| Order { target, attempts: 25_000, held: 5_000, network, hello: false }).collect()
    })
    .await;
    assert_eq!(seen.retries, 0, "strangers took nothing from a known peer: {seen:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flood_from_a_peers_own_address_does_not_shut_it_out() {
    if ran_with_one_arena("a_flood_from_a_peers_own_address_does_not_shut_it_out") {
        return;
    }
    endure(Limits::default(), 8, |target| {
        (0..2).map(|_| Order { target, attempts: 6_000, held: 3_000, network: 0, hello: false }).collect()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flood_of_half_handshakes_is_rate_limited() {
    if ran_with_one_arena("a_flood_of_half_handshakes_is_rate_limited") {
        return;
    }
    let limits = Limits { handshake_timeout: 2 * SECOND, ..Limits::default() };
    endure(limits, 8, |target| (20..22).map(|network| Order { target, attempts: 6_000, held: 3_000, network, hello: true }).collect())
        .await;
}

#[test]
fn a_process_out_of_descriptors_recovers() {
    let output = in_child("flood::out_of_descriptors").env(ORDER, "here").output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "run by a_process_out_of_descriptors_recovers in a process of its own, whose limit it lowers"]
#[expect(clippy::disallowed_methods, reason = "how this process knows that it is the child")]
async fn out_of_descriptors() {
    if std::env::var(ORDER).is_err() {
        return;
    }
    let world = World::new();
    let server = world.server(2, Default::default()).await;
    let peer = world.dialer(1).peer(server.address, Default::default());
    text(peer.post("/echo", "x", PATIENCE).await.unwrap());
    let maximum = getrlimit(Resource::Nofile).maximum;
    // Our own ends count as well: of 100 descriptors a few dozen connections find no second one.
    setrlimit(Resource::Nofile, Rlimit { current: Some(100), maximum }).unwrap();
    let mut held = Vec::new();
    while let Ok(stream) = std::net::TcpStream::connect(server.address) {
        held.push(stream);
        std::thread::sleep(Duration::from_millis(2));
    }
    assert!(held.len() > 20);
    text(peer.post("/echo", "x", PATIENCE).await.unwrap());
    drop(held);
    let newcomer = world.dialer(3).peer(server.address, Default::default());
    until("a new peer is served", async || newcomer.post("/echo", "x", PATIENCE).await.is_ok()).await;
    server.stop().await;
}
