//! Node list of a client, with addresses, health and order of preference.
//!
//! Never: holds a connection; drops a configured node.
//!
//! Nodes without recent failures come first, and among them the one that answered last. Ties go by measured latency, then by the order of
//! the configuration, with discovered nodes last.
//!
//! Discovered addresses come from the signed records. Those whose seat nodes report as filled are in use. The other seats of the newest
//! roster are a reserve that is asked last, because reports may be outdated or false. An index is never given to another address.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use dstack_policy::directory::Directory;
use dstack_protocol::Seat;

use crate::url::NodeUrl;

/// Limit on the number of configured nodes, and separately on that of discovered ones in use.
pub const NODES_MAX: usize = dstack_protocol::limits::NODES_MAX;

/// Configured and discovered nodes, each with its health.
#[derive(Debug)]
pub struct Nodes {
    list: Mutex<List>,
    answers: AtomicU64,
    faults: AtomicU64,
}

#[derive(Debug, Default)]
struct List {
    nodes: BTreeMap<usize, Node>,
    next_index: usize,
}

#[derive(Debug)]
struct Node {
    url: NodeUrl,
    is_learnt: bool,
    health: Health,
}

#[derive(Debug, Clone, Copy, Default)]
struct Health {
    /// Failures since the last answer.
    failures: u32,
    /// Sequence number of its last answer among those of all nodes; 0 before the first.
    last_good: u64,
    /// Its beacons that nodes have rejected since the last release. Its answers do not clear this count.
    rejected_beacons: u32,
    latency: Option<Duration>,
    asked: u64,
    faults: u64,
    /// From the records for a discovered node; self-reported for a configured one.
    seat: Option<Seat>,
    /// For a discovered node: whether nodes report its seat as filled, or it has served a request since their last report.
    is_named: bool,
    /// For a discovered node: whether the newest roster has its seat.
    is_listed: bool,
}

/// Request counters of one node. Discovery requests are not counted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tally {
    /// Address of the node.
    pub url: NodeUrl,
    /// Whether the node was discovered, not configured.
    pub is_learnt: bool,
    /// Requests sent, whatever their outcome. A request repeated over a new connection counts once.
    pub asked: u64,
    /// Requests that the node did not serve, except those abandoned because another node answered first.
    pub faults: u64,
}

impl Nodes {
    /// Nodes in the order of the configuration, at most [`NODES_MAX`]; repeated addresses count once.
    #[must_use]
    pub fn new(urls: Vec<NodeUrl>) -> Self {
        let mut list = List::default();
        for url in urls {
            if list.nodes.len() < NODES_MAX {
                list.entry(url, false);
            }
        }
        Self { list: Mutex::new(list), answers: AtomicU64::new(0), faults: AtomicU64::new(0) }
    }

    /// Number of nodes in use.
    #[must_use]
    pub fn len(&self) -> usize {
        self.list().in_use().count()
    }

    /// Whether no node is in use.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub(crate) fn url(&self, index: usize) -> Option<NodeUrl> {
        self.list().nodes.get(&index).map(|node| node.url.clone())
    }

    pub(crate) fn name(&self, index: usize) -> String {
        self.url(index).map_or_else(String::new, |url| url.to_string())
    }

    /// Indices of the nodes in use, in order of preference, and then of the reserve.
    pub(crate) fn order(&self) -> Vec<usize> {
        let list = self.list();
        let in_use: BTreeSet<usize> = list.in_use().map(|(index, _)| *index).collect();
        let mut known: Vec<_> = list.nodes.iter().filter(|(index, node)| in_use.contains(index) || node.health.is_listed).collect();
        let latest = known.iter().map(|(_, node)| node.health.last_good).max().unwrap_or(0);
        known.sort_by_key(|(index, Node { health, .. })| {
            let is_last_good = health.last_good != 0 && health.last_good == latest;
            (!in_use.contains(index), health.failures, !is_last_good, health.latency.unwrap_or(Duration::MAX), **index)
        });
        known.into_iter().map(|(index, _)| *index).collect()
    }

    /// As [`Self::order`], but a node whose beacons were rejected comes after the others.
    pub(crate) fn order_for_beacon(&self) -> Vec<usize> {
        let mut order = self.order();
        let list = self.list();
        order.sort_by_key(|index| list.nodes.get(index).map(|node| node.health.rejected_beacons));
        order
    }

    pub(crate) fn beacon_rejected(&self, index: usize) {
        self.failed(index);
        self.note(index, |health| health.rejected_beacons = health.rejected_beacons.saturating_add(1));
    }

    pub(crate) fn forget_rejected_beacons(&self) {
        self.list().nodes.values_mut().for_each(|node| node.health.rejected_beacons = 0);
    }

    /// Counters of the nodes in use: in the order of the configuration, then of their discovery.
    #[must_use]
    pub fn tallies(&self) -> Vec<Tally> {
        let tally = |(_, Node { url, is_learnt, health }): (&usize, &Node)| Tally {
            url: url.clone(),
            is_learnt: *is_learnt,
            asked: health.asked,
            faults: health.faults,
        };
        self.list().in_use().map(tally).collect()
    }

    /// Failed requests, summed over all nodes.
    pub(crate) fn faults(&self) -> u64 {
        self.faults.load(Ordering::Relaxed)
    }

    /// Counts a request.
    pub(crate) fn asked(&self, index: usize) {
        self.note(index, |health| health.asked = health.asked.saturating_add(1));
    }

    /// Counts a request that was not served, whether or not it affects the node's health.
    pub(crate) fn faulted(&self, index: usize) {
        self.faults.fetch_add(1, Ordering::Relaxed);
        self.note(index, |health| health.faults = health.faults.saturating_add(1));
    }

    /// Records an answer and its latency.
    pub(crate) fn answered(&self, index: usize, took: Duration) {
        let number = self.answers.fetch_add(1, Ordering::Relaxed).saturating_add(1);
        self.note(index, |health| {
            health.failures = 0;
            health.last_good = number;
            health.is_named = true;
            // Exponential mean over about four answers.
            health.latency = Some(health.latency.map_or(took, |before| (before.saturating_mul(3).saturating_add(took)) / 4));
        });
    }

    /// Records a failure, which moves the node back in the order.
    pub(crate) fn failed(&self, index: usize) {
        self.note(index, |health| health.failures = health.failures.saturating_add(1));
    }

    /// Records the seat that a node reported and clears its failures. The preferred node does not change.
    pub(crate) fn serves(&self, index: usize, seat: Seat) {
        if let Some(node) = self.list().nodes.get_mut(&index) {
            node.health.failures = 0;
            if !node.is_learnt {
                node.health.seat = Some(seat);
            }
        }
    }

    /// Replaces the discovered addresses by those of `directory`, and adds the seats `named` to those in use.
    ///
    /// A loopback or link-local address means another machine here than to the operators, so it is left out unless the configuration has
    /// such addresses too.
    pub(crate) fn learn(&self, directory: &Directory, named: &BTreeSet<Seat>) {
        let mut list = self.list();
        let local_too = list.nodes.values().any(|node| !node.is_learnt && node.url.is_local());
        let mut granted: Vec<NodeUrl> = Vec::new();
        // A new seat may have the address of a former one.
        let former = directory.grants().iter().filter(|grant| directory.roster().listing(grant.seat).is_none());
        for grant in directory.roster().seats.iter().map(|listing| &listing.grant).chain(former) {
            let Ok(url) = format!("https://{}", grant.address).parse::<NodeUrl>() else { continue };
            if granted.contains(&url) || (url.is_local() && !local_too) {
                continue;
            }
            granted.push(url.clone());
            if let Node { is_learnt: true, health, .. } = list.entry(url, true) {
                (health.seat, health.is_listed) = (Some(grant.seat), directory.roster().listing(grant.seat).is_some());
                health.is_named |= named.contains(&grant.seat);
            }
        }
        list.nodes.retain(|_, node| !node.is_learnt || granted.contains(&node.url));
    }

    /// Stops using discovered nodes whose seat is not in `named`.
    pub(crate) fn keep(&self, named: &BTreeSet<Seat>) {
        for Node { health, .. } in self.list().nodes.values_mut() {
            health.is_named &= health.seat.is_some_and(|seat| named.contains(&seat));
        }
    }

    fn note(&self, index: usize, note: impl FnOnce(&mut Health)) {
        if let Some(node) = self.list().nodes.get_mut(&index) {
            note(&mut node.health);
        }
    }

    fn list(&self) -> MutexGuard<'_, List> {
        // Plain data, consistent even if a thread panicked while it held the lock.
        self.list.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl List {
    /// The node at `url`, which is added if there is none.
    fn entry(&mut self, url: NodeUrl, is_learnt: bool) -> &mut Node {
        let index = self.nodes.iter().find(|(_, node)| node.url == url).map_or(self.next_index, |(index, _)| *index);
        self.next_index = self.next_index.max(index.saturating_add(1));
        self.nodes.entry(index).or_insert(Node { url, is_learnt, health: Health::default() })
    }

    /// The configured nodes, and the discovered ones whose seat is reported as filled and is not that of a configured node.
    fn in_use(&self) -> impl Iterator<Item = (&usize, &Node)> {
        let configured = self.nodes.iter().filter(|(_, node)| !node.is_learnt);
        let taken: Vec<Option<Seat>> = configured.clone().map(|(_, node)| node.health.seat).collect();
        let learnt =
            self.nodes.iter().filter(move |(_, node)| node.is_learnt && node.health.is_named && !taken.contains(&node.health.seat));
        configured.chain(learnt.take(NODES_MAX))
    }
}

#[cfg(test)]
mod tests {
    use dstack_protocol::genesis::{Genesis, SeatGrant};
    use dstack_test_keys::genesis;
    use proptest::prelude::*;

    use super::*;
    use crate::records::tests::{proof, roster, signed};

    fn nodes(count: u16) -> Nodes {
        Nodes::new((0..count).map(|i| format!("https://10.0.0.1:{}", 1000 + i).parse().unwrap()).collect())
    }

    #[test]
    fn last_good_first_then_the_fastest_and_failing_ones_last() {
        let ms = Duration::from_millis;
        let nodes = nodes(4);
        assert_eq!(nodes.order(), [0, 1, 2, 3]);
        nodes.failed(0);
        assert_eq!(nodes.order(), [1, 2, 3, 0]);
        nodes.answered(3, ms(5));
        nodes.answered(2, ms(50));
        assert_eq!(nodes.order(), [2, 3, 1, 0]);
        nodes.failed(2);
        assert_eq!(nodes.order(), [3, 1, 2, 0].map(|index| index), "3 is the fastest that does not fail");
        nodes.failed(0);
        nodes.answered(2, ms(50));
        assert_eq!(nodes.order(), [2, 3, 1, 0]);
    }

    fn document(addresses: &[&str]) -> Directory {
        let seats = (1..).map(Seat).zip(addresses).map(|(seat, address)| SeatGrant {
            seat,
            address: (*address).to_owned(),
            platform_identity: vec![u8::try_from(seat.0).unwrap(); 16],
            hosts: vec![],
        });
        Directory::new(&Genesis { seats: seats.collect(), ..genesis::document(u16::try_from(addresses.len()).unwrap()) })
    }

    fn seats(numbers: &[u16]) -> BTreeSet<Seat> {
        numbers.iter().copied().map(Seat).collect()
    }

    fn urls(nodes: &Nodes) -> Vec<String> {
        nodes.tallies().into_iter().map(|tally| tally.url.to_string()).collect()
    }

    #[test]
    fn learnt_nodes_stand_behind_the_configured_ones_and_leave_when_no_longer_named() {
        let nodes = Nodes::new(vec!["https://a:1".parse().unwrap(), "https://kms:1".parse().unwrap()]);
        let document = document(&["a:1", "b:1", "c:1", "d:1"]);
        nodes.learn(&document, &seats(&[1, 3]));
        assert_eq!(urls(&nodes), ["https://a:1", "https://kms:1", "https://c:1"]);
        nodes.learn(&document, &seats(&[2, 4]));
        assert_eq!(urls(&nodes), ["https://a:1", "https://kms:1", "https://b:1", "https://c:1", "https://d:1"]);
        assert_eq!(nodes.order().len(), 5);
        // A seat that a configured node reports as its own is not asked under a second address.
        nodes.serves(1, Seat(4));
        assert_eq!(urls(&nodes), ["https://a:1", "https://kms:1", "https://b:1", "https://c:1"]);
        // Indices are stable when nodes leave.
        let index = nodes.order()[3];
        assert_eq!(nodes.name(index), "https://c:1");
        nodes.keep(&seats(&[3]));
        assert_eq!((urls(&nodes).len(), nodes.name(index)), (3, "https://c:1".to_owned()));
        nodes.keep(&seats(&[]));
        assert_eq!(urls(&nodes), ["https://a:1", "https://kms:1"], "configured ones never leave");
        nodes.learn(&document, &seats(&[2]));
        assert_eq!(urls(&nodes).last().unwrap(), "https://b:1");
    }

    #[test]
    fn addresses_follow_the_roster_and_its_unreported_seats_are_asked_last() {
        let nodes = Nodes::new(vec!["https://kms:1".parse().unwrap()]);
        let order = || nodes.order().into_iter().map(|index| nodes.name(index).replace("https://", "")).collect::<Vec<_>>();
        let mut directory = document(&["n4:1", "b:1", "c:1"]);
        let genesis = directory.genesis().clone();
        nodes.learn(&directory, &seats(&[2, 3]));
        assert_eq!(order(), ["kms:1", "b:1", "c:1", "n4:1"]);
        let moved = nodes.order()[2];

        // Seat 2 leaves, seat 3 moves, and seat 4 takes the address of seat 1. Nobody has granted seat 9.
        directory.extend(&proof(signed(roster(&genesis, 0, &[3, 4, 5]), 0, &[1, 2]))).unwrap();
        nodes.learn(&directory, &seats(&[2, 3, 9]));
        assert_eq!(order(), ["kms:1", "b:1", "n3:1", "n4:1", "n5:1"]);
        assert_eq!(nodes.url(moved), None);

        // Nodes that report no seats cannot hide the roster.
        nodes.keep(&seats(&[]));
        nodes.failed(0);
        assert_eq!((order(), nodes.len()), (["kms:1", "n4:1", "n3:1", "n5:1"].map(String::from).to_vec(), 1));
        nodes.answered(nodes.order()[3], Duration::ZERO);
        assert_eq!(order(), ["n5:1", "kms:1", "n4:1", "n3:1"]);
    }

    #[test]
    fn a_probe_heals_without_changing_who_is_asked_first() {
        let nodes = nodes(3);
        nodes.answered(2, Duration::from_millis(5));
        nodes.failed(0);
        assert_eq!(nodes.order(), [2, 1, 0]);
        nodes.serves(0, Seat(1));
        assert_eq!(nodes.order(), [2, 0, 1]);
    }

    #[test]
    fn addresses_of_this_machine_are_learnt_only_beside_configured_ones_of_this_machine() {
        let document = document(&["127.0.0.1:1", "10.0.0.2:1", "169.254.169.254:80", "localhost:7"]);
        let all = seats(&[1, 2, 3, 4]);
        for (configured, learnt) in [("https://10.0.0.1:1", 1), ("https://127.0.0.1:9", 4)] {
            let nodes = Nodes::new(vec![configured.parse().unwrap()]);
            nodes.learn(&document, &all);
            assert_eq!(nodes.len(), 1 + learnt, "{configured}");
        }
    }

    proptest! {
        #[test]
        fn no_document_takes_a_configured_node_away_or_breaks_the_bound(
            addresses in proptest::collection::vec("[a-z0-9.:\\[\\]/@ -]{0,20}", 3..=64),
            named in proptest::collection::btree_set(0_u16..70, 0..70),
            kept in proptest::collection::btree_set(0_u16..70, 0..70),
            own in 0_u16..70,
        ) {
            let nodes = nodes(3);
            let before = urls(&nodes);
            let document = document(&addresses.iter().map(String::as_str).collect::<Vec<_>>());
            nodes.learn(&document, &named.iter().copied().map(Seat).collect());
            nodes.serves(0, Seat(own));
            prop_assert!(nodes.len() <= 3 + named.len().min(NODES_MAX));
            nodes.keep(&kept.iter().copied().map(Seat).collect());
            prop_assert!(nodes.len() <= 3 + kept.len());
            prop_assert_eq!(&urls(&nodes)[..3], &before[..]);
            let order = nodes.order();
            prop_assert!(order.len() >= nodes.len() && order.iter().all(|index| nodes.url(*index).is_some()));
            prop_assert_eq!(order.iter().collect::<BTreeSet<_>>().len(), order.len());
        }
    }

    #[test]
    fn a_list_has_each_node_once_and_an_end() {
        assert_eq!(nodes(100).len(), NODES_MAX);
        let one: NodeUrl = "https://a:1".parse().unwrap();
        assert_eq!(Nodes::new(vec![one.clone(), one]).len(), 1);
    }
}
