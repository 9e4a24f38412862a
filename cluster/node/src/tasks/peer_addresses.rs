//! Periodic resolution of the peers' names, so that the listener reserves connections for their current addresses.

use std::collections::{BTreeMap, HashSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use dstack_protocol::Seat;
use dstack_ratls::peer_client::Lookup;
use dstack_ratls::server::ServerHandle;
use tokio::sync::watch;
use tracing::{info, warn};

use super::address_overrides::Addresses;

const POLL_INTERVAL: Duration = Duration::from_secs(5);

pub(crate) struct PeerAddresses {
    names: BTreeMap<Seat, String>,
    lookup: Lookup,
    found: BTreeMap<Seat, HashSet<IpAddr>>,
    missing: HashSet<Seat>,
}

impl PeerAddresses {
    pub(crate) fn new(names: BTreeMap<Seat, String>, lookup: Lookup) -> Self {
        Self { names, lookup, found: BTreeMap::new(), missing: HashSet::new() }
    }

    /// Keeps the reserved addresses of `server` current. While a name does not resolve, its previous addresses stay.
    pub(crate) async fn follow(mut self, own: Seat, mut known: watch::Receiver<Addresses>, server: ServerHandle) {
        loop {
            self.names.clone_from(&known.borrow_and_update());
            self.names.remove(&own);
            self.found.retain(|seat, _| self.names.contains_key(seat));
            server.set_known_peers(self.look().await);
            if matches!(tokio::time::timeout(POLL_INTERVAL, known.changed()).await, Ok(Err(_))) {
                return;
            }
        }
    }

    async fn look(&mut self) -> HashSet<IpAddr> {
        for (seat, name) in &self.names {
            match (self.lookup)(name.clone()).await {
                Ok(addresses) if !addresses.is_empty() => {
                    if self.missing.remove(seat) {
                        info!(peer_id = seat.0, name, "the peer's name has an address again");
                    }
                    self.found.insert(*seat, addresses.iter().map(SocketAddr::ip).collect());
                }
                missing => {
                    if self.missing.insert(*seat) {
                        let reason = missing.err().map_or_else(|| "it leads to nothing".to_owned(), |error| error.to_string());
                        warn!(peer_id = seat.0, name, reason, "the peer's name has no address; this node goes on without that peer");
                    }
                }
            }
        }
        self.found.values().flatten().copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use super::*;

    #[tokio::test]
    async fn peers_that_move_or_lose_their_name_stay_known() {
        let table: Arc<Mutex<BTreeMap<String, Vec<SocketAddr>>>> = Arc::default();
        let lookup: Lookup = {
            let table = Arc::clone(&table);
            Arc::new(move |name| {
                let found = table.lock().unwrap().get(&name).cloned();
                Box::pin(async move { found.ok_or_else(|| std::io::Error::other("no such name")) })
            })
        };
        let set = |name: &str, addresses: &[&str]| {
            table.lock().unwrap().insert(name.to_owned(), addresses.iter().map(|address| address.parse().unwrap()).collect());
        };
        let known = |addresses: &[&str]| addresses.iter().map(|address| address.parse().unwrap()).collect::<HashSet<IpAddr>>();
        let names = BTreeMap::from([(Seat(1), "a:1".to_owned()), (Seat(2), "b:1".to_owned())]);
        let mut peer_addresses = PeerAddresses::new(names, lookup);
        set("a:1", &["[::1]:1", "10.0.0.1:1"]);
        assert_eq!(peer_addresses.look().await, known(&["::1", "10.0.0.1"]), "one missing name takes nothing from the other");
        set("b:1", &["10.0.0.2:1"]);
        set("a:1", &["10.0.0.9:1"]);
        assert_eq!(peer_addresses.look().await, known(&["10.0.0.9", "10.0.0.2"]));
        table.lock().unwrap().clear();
        assert_eq!(peer_addresses.look().await, known(&["10.0.0.9", "10.0.0.2"]));
        set("b:1", &[]);
        assert_eq!(peer_addresses.look().await, known(&["10.0.0.9", "10.0.0.2"]));
    }
}
