//! The addresses at which this node dials its peers: those of the roster, unless `addresses.txt` beside the genesis document has others.
//!
//! A roster with wrong addresses can leave the nodes without the majority that would correct it. The file is the way out. It is read while
//! the node runs, because a restart would cost a node that cannot seal its share. It needs no signature: the host decides where packets go
//! anyway, and each peer proves its seat. Source: ADR 0080.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use dstack_member::known_seats::Known;
use dstack_protocol::Seat;
use tokio::sync::watch;
use tracing::warn;

const FILE: &str = "addresses.txt";
const FILE_BYTES_MAX: u64 = 64 * 1024;
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The seats that this node talks to, each with its address.
pub(crate) type Addresses = BTreeMap<Seat, String>;

/// Returns the addresses, and the task that keeps them current.
pub(crate) fn follow(
    genesis: &Path,
    mut known: watch::Receiver<Arc<Known>>,
) -> (watch::Receiver<Addresses>, impl Future<Output = ()> + use<>) {
    let (path, mut text, mut overrides) = (genesis.with_file_name(FILE), String::new(), Addresses::new());
    let mut current = move |known: &Known| {
        let next = read(&path);
        if next != text {
            (overrides, text) = (parse(&next), next);
            warn!(path = %path.display(), ?overrides, "this node dials these seats at other addresses than those of the roster");
        }
        known.grants().iter().map(|grant| (grant.seat, overrides.get(&grant.seat).unwrap_or(&grant.address).clone())).collect()
    };
    let first = Arc::clone(&known.borrow_and_update());
    let (sender, receiver) = watch::channel::<Addresses>(current(&first));
    let task = async move {
        while !matches!(tokio::time::timeout(POLL_INTERVAL, known.changed()).await, Ok(Err(_))) {
            let now = Arc::clone(&known.borrow_and_update());
            let next = current(&now);
            sender.send_if_modified(|addresses| std::mem::replace(addresses, next) != *addresses);
        }
    };
    (receiver, task)
}

/// Empty if there is no readable file.
fn read(path: &Path) -> String {
    let mut text = String::new();
    let read = File::open(path).and_then(|file| file.take(FILE_BYTES_MAX).read_to_string(&mut text));
    if read.is_ok() { text } else { String::new() }
}

fn parse(text: &str) -> Addresses {
    let parse_line = |line: &str| {
        let (seat, address) = line.split_once(char::is_whitespace)?;
        address.rsplit_once(':')?.1.parse::<u16>().ok()?;
        Some((Seat(seat.parse().ok()?), address.trim().to_owned()))
    };
    let mut overrides = Addresses::new();
    for line in text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#')) {
        match parse_line(line) {
            Some((seat, address)) => drop(overrides.insert(seat, address)),
            None => warn!(line, "expected `SEAT HOST:PORT` in addresses.txt; this line is ignored"),
        }
    }
    overrides
}
