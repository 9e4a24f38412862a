//! Allocation of free loopback ports.
//!
//! They lie below the ephemeral range, so that no outgoing connection takes the port of a node while it restarts.

use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::sync::{Mutex, PoisonError};

use super::error::ClusterError;

/// A UDP socket on each port that was given out. It reserves the number against other tests while no node listens on it.
static GIVEN: Mutex<Vec<UdpSocket>> = Mutex::new(Vec::new());

const LOWEST: u16 = 11_000;
const TRIES: usize = 2000;

/// A port that is free now, and that this process has not handed out before.
pub fn free_port() -> Result<u16, ClusterError> {
    let highest = first_ephemeral().max(LOWEST + 1000);
    for _ in 0..TRIES {
        let mut bytes = [0; 2];
        getrandom::fill(&mut bytes).map_err(|error| failure(&error))?;
        let port = LOWEST + u16::from_be_bytes(bytes) % (highest - LOWEST);
        if let Ok(reservation) = UdpSocket::bind((Ipv4Addr::LOCALHOST, port))
            && TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok()
        {
            GIVEN.lock().unwrap_or_else(PoisonError::into_inner).push(reservation);
            return Ok(port);
        }
    }
    Err(failure(&"no free port was found"))
}

fn failure(reason: &dyn ToString) -> ClusterError {
    ClusterError::Process { name: "port".to_owned(), reason: reason.to_string() }
}

fn first_ephemeral() -> u16 {
    let range = std::fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range").unwrap_or_default();
    range.split_whitespace().next().and_then(|low| low.parse().ok()).unwrap_or(32_768)
}
