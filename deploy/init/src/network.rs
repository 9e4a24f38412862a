//! The one network of all services: a loopback, the published ports, and a CONNECT proxy for the measured egress list.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::sync::{Arc, mpsc};
use std::thread::{self, Builder};
use std::time::Duration;

use anyhow::Context as _;
use dstack_init::plan::{PROXY_PORT, Plan};
use rustix::net::{AddressFamily, SendFlags, SocketType};
use vsock::{VMADDR_CID_ANY, VsockListener, VsockStream};

use crate::parent::Parent;

/// A second address of the loopback (RFC 5737). Connections to published ports come from it, because many servers trust 127.0.0.1.
const OUTSIDE: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);
/// Limit for each listener. Further connections are closed at once.
const CONNECTIONS_MAX: usize = 512;
const STACK_BYTES: usize = 64 * 1024;
const REQUEST_BYTES_MAX: usize = 8 * 1024;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for which a client may still send after a service has ended its side of the connection.
const LINGER: Duration = Duration::from_secs(1);
const FORBIDDEN: &[u8] = b"HTTP/1.1 403 Forbidden\r\ncontent-length: 0\r\nconnection: close\r\n\r\n";

pub(crate) fn start(plan: &'static Plan, parent: Parent) -> anyhow::Result<()> {
    raise_loopback().context("cannot raise the loopback")?;
    // As in Docker, a service needs no privilege for a low port.
    std::fs::write("/proc/sys/net/ipv4/ip_unprivileged_port_start", "0").context("cannot free the low ports")?;
    for &port in &plan.ports {
        let listener = VsockListener::bind_with_cid_port(VMADDR_CID_ANY, port.into()).with_context(|| format!("vsock port {port}"))?;
        let publish = move |outside: VsockStream| relay(&TcpStream::connect((OUTSIDE, port))?, &outside, LINGER);
        thread::spawn(move || serve(|| Ok(listener.accept()?.0), publish));
    }
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, PROXY_PORT)).context("cannot listen as the proxy")?;
    thread::spawn(move || serve(|| Ok(listener.accept()?.0), move |inside| tunnel(&inside, &plan.egress, parent)));
    Ok(())
}

/// Sets `IFF_UP` on interface 1, and adds [`OUTSIDE`] to it (rtnetlink(7)). Both messages have 32 bytes.
fn raise_loopback() -> io::Result<()> {
    const NEW_LINK: u16 = 16;
    const NEW_ADDRESS: u16 = 20;
    let link = [0_u32, 1, 1, 1].map(u32::to_ne_bytes).concat();
    // IPv4, a prefix of 32 bits, the interface, and the attribute IFA_LOCAL.
    let address = [&[2, 32, 0, 0][..], &1_u32.to_ne_bytes(), &8_u16.to_ne_bytes(), &2_u16.to_ne_bytes(), &OUTSIDE.octets()].concat();
    let socket = rustix::net::socket(AddressFamily::NETLINK, SocketType::RAW, None)?;
    for (kind, body) in [(NEW_LINK, link), (NEW_ADDRESS, address)] {
        let message = [&32_u32.to_ne_bytes()[..], &kind.to_ne_bytes(), &1_u16.to_ne_bytes(), &[0; 8], &body].concat();
        rustix::net::send(&socket, &message, SendFlags::empty())?;
    }
    Ok(())
}

fn serve<S: Send + 'static>(accept: impl Fn() -> io::Result<S>, handle: impl Fn(S) -> io::Result<()> + Send + Sync + 'static) {
    let handle = Arc::new(handle);
    loop {
        match accept() {
            Ok(stream) if Arc::strong_count(&handle) <= CONNECTIONS_MAX => {
                let handle = Arc::clone(&handle);
                // A failure closes this connection and no other.
                let _ = Builder::new().stack_size(STACK_BYTES).spawn(move || handle(stream));
            }
            Ok(_) => {}
            Err(_) => thread::sleep(Duration::from_millis(50)),
        }
    }
}

fn tunnel(mut inside: &TcpStream, egress: &[String], parent: Parent) -> io::Result<()> {
    inside.set_read_timeout(Some(REQUEST_TIMEOUT))?;
    let Some(target) = read_target(inside)?.filter(|target| egress.contains(target)) else {
        eprintln!("dstack-init: refused a request to the proxy that is no CONNECT to a target of x-dstack.egress");
        return inside.write_all(FORBIDDEN);
    };
    inside.set_read_timeout(None)?;
    let mut outside = parent.connect(PROXY_PORT)?;
    // The headers stay inside, because they may have credentials.
    outside.write_all(format!("CONNECT {target} HTTP/1.1\r\n\r\n").as_bytes())?;
    relay(inside, &outside, Duration::MAX)
}

/// Reads the head of a request and no byte beyond it. Returns the target of a CONNECT, in lower case.
fn read_target(mut stream: impl Read) -> io::Result<Option<String>> {
    let (mut head, mut byte) = (Vec::new(), [0]);
    while !head.ends_with(b"\r\n\r\n") {
        if head.len() == REQUEST_BYTES_MAX {
            return Ok(None);
        }
        stream.read_exact(&mut byte)?;
        head.extend(byte);
    }
    Ok(String::from_utf8_lossy(&head).strip_prefix("CONNECT ").and_then(|rest| rest.split(' ').next()).map(str::to_ascii_lowercase))
}

/// Copies both ways. The end of one direction is passed on, and an error ends both. The connection is closed `linger` after the end of
/// the inside's data, because not every vsock device passes the end of one direction on.
fn relay(mut inside: &TcpStream, mut outside: &VsockStream, linger: Duration) -> io::Result<()> {
    let how = |copied: io::Result<u64>| if copied.is_ok() { Shutdown::Write } else { Shutdown::Both };
    let (inbound, inbound_ended) = mpsc::channel::<()>();
    inside.set_nodelay(true)?;
    thread::scope(|scope| {
        Builder::new().stack_size(STACK_BYTES).spawn_scoped(scope, move || {
            let _ = outside.shutdown(how(io::copy(&mut inside, &mut outside)));
            let _ = inbound_ended.recv_timeout(linger);
            outside.shutdown(Shutdown::Both)
        })?;
        let ended = inside.shutdown(how(io::copy(&mut outside, &mut inside)));
        drop(inbound);
        ended
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_connect_has_a_target() {
        let mut request = &b"CONNECT API.example:443 HTTP/1.1\r\nproxy-authorization: x\r\n\r\nhello"[..];
        assert_eq!((read_target(&mut request).unwrap().as_deref(), request), (Some("api.example:443"), &b"hello"[..]));
        assert_eq!(read_target(&b"GET http://api.example:443/ HTTP/1.1\r\n\r\n"[..]).unwrap(), None);
        assert_eq!(read_target(io::repeat(b'x')).unwrap(), None);
    }
}
