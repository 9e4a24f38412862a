//! Admission control for connections.
//!
//! Each stage of a connection has a bounded table. Unauthenticated connections are evicted oldest first, so a flood of half-open ones
//! displaces only itself, and a peer that completes each stage promptly gets through. A connection advances with its ClientHello and then
//! with verified evidence. Addresses of known peers have early stages of their own, which others cannot fill. The slots of authenticated
//! connections are shared fairly among machines and apps, and those of anonymous clients, such as operators, among sources.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use dstack_attest::VerifiedIdentity;
use dstack_protocol::AppId;
use dstack_protocol::codec::sha256;
use tokio_util::sync::CancellationToken;

use crate::limits::Limits;
use crate::metrics;
use crate::proxy_protocol::Balancers;

/// Progress of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) enum Stage {
    /// Accepted, from the address of a known peer.
    GreetingKnown,
    /// Accepted.
    Greeting,
    /// Its ClientHello asked for the node protocol, from the address of a known peer.
    NodeHandshakeKnown,
    /// Its ClientHello asked for the node protocol.
    NodeHandshake,
    /// Its ClientHello asked for HTTP.
    ClientHandshake,
    /// A node with verified evidence and HELLO.
    Node,
    /// A client with verified evidence.
    Attested,
    /// A client without evidence.
    Anonymous,
}

impl Stage {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::GreetingKnown => "greeting_known",
            Self::Greeting => "greeting",
            Self::NodeHandshakeKnown => "node_handshake_known",
            Self::NodeHandshake => "node_handshake",
            Self::ClientHandshake => "client_handshake",
            Self::Node => "node",
            Self::Attested => "attested",
            Self::Anonymous => "anonymous",
        }
    }

    /// Whether the connections of this stage are authenticated, so that its slots are shared by [`Party`].
    fn is_authenticated(self) -> bool {
        matches!(self, Self::Node | Self::Attested)
    }

    fn capacity(self, limits: &Limits) -> usize {
        match self {
            Self::GreetingKnown => limits.greetings_known_max,
            Self::Greeting => limits.greetings_max,
            Self::NodeHandshakeKnown => limits.node_handshakes_known_max,
            Self::NodeHandshake => limits.node_handshakes_max,
            Self::ClientHandshake => limits.client_handshakes_max,
            Self::Node => limits.nodes_max,
            Self::Attested => limits.attested_max,
            Self::Anonymous => limits.anonymous_max,
        }
    }

    /// Nodes are limited per machine instead, because they may share an address with unauthenticated clients.
    fn counts_for_source(self) -> bool {
        !matches!(self, Self::GreetingKnown | Self::NodeHandshakeKnown | Self::Node)
    }
}

/// Why a connection is refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Full {
    Stage(Stage),
    Source,
    Rate,
}

impl Full {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Stage(stage) => stage.name(),
            Self::Source => "source",
            Self::Rate => "rate",
        }
    }
}

/// Owner of an authenticated connection. It is taken from the evidence, because anyone can invent keys, seats and addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Party {
    machine: [u8; 32],
    app: Option<AppId>,
}

impl Party {
    /// The machine, and the app on it where there is one.
    pub(crate) fn of(identity: &VerifiedIdentity) -> Self {
        Self { machine: sha256(&[identity.platform().name().as_bytes(), identity.device()]), app: identity.app_id() }
    }
}

/// Connection tables of one listener.
pub(crate) struct Admission {
    limits: Limits,
    tables: Mutex<Tables>,
}

#[derive(Default)]
struct Tables {
    next_id: u64,
    stages: BTreeMap<Stage, BTreeMap<u64, Connection>>,
    per_source: HashMap<IpAddr, usize>,
    /// Authenticated connections, oldest first.
    parties: BTreeMap<(Stage, Party), Vec<u64>>,
    known: HashSet<IpAddr>,
    balancers: Balancers,
    rate: Rate,
}

struct Connection {
    network: IpAddr,
    evicted: CancellationToken,
}

/// Per-second limit on handshakes from unknown addresses, which would otherwise use the processor time that peers need.
#[derive(Default)]
struct Rate {
    window_began: Option<Instant>,
    begun: u32,
}

impl Rate {
    fn take(&mut self, now: Instant, per_second_max: u32) -> bool {
        if self.window_began.is_none_or(|began| now.saturating_duration_since(began) >= Duration::from_secs(1)) {
            *self = Self { window_began: Some(now), begun: 0 };
        }
        self.begun = self.begun.saturating_add(1);
        self.begun <= per_second_max
    }
}

impl Admission {
    pub(crate) fn new(limits: Limits) -> Arc<Self> {
        Arc::new(Self { limits, tables: Mutex::new(Tables::default()) })
    }

    /// Replaces the addresses of known peers.
    pub(crate) fn set_known(&self, addresses: impl IntoIterator<Item = IpAddr>) {
        self.tables().known = addresses.into_iter().map(|address| address.to_canonical()).collect();
    }

    /// Sets the load balancers, whose connections are charged to the client in their PROXY header.
    pub(crate) fn set_balancers(&self, balancers: Balancers) {
        self.tables().balancers = balancers;
    }

    /// Whether connections from `source` begin with a PROXY header.
    pub(crate) fn is_balancer(&self, source: IpAddr) -> bool {
        self.tables().balancers.contains(source)
    }

    /// Admits a new connection, evicting the oldest of its stage if necessary.
    pub(crate) fn admit(self: &Arc<Self>, source: IpAddr) -> Result<Slot, Full> {
        let source = source.to_canonical();
        let mut tables = self.tables();
        let set_aside = tables.known.contains(&source) || tables.balancers.contains(source);
        let stage = if set_aside { Stage::GreetingKnown } else { Stage::Greeting };
        tables.make_room(stage, source, &self.limits)?;
        let id = tables.next_id;
        tables.next_id = tables.next_id.wrapping_add(1);
        let evicted = CancellationToken::new();
        tables.enter(stage, id, source, evicted.clone());
        Ok(Slot { admission: Arc::clone(self), id, source, stage, party: None, evicted })
    }

    /// Connections in all stages.
    pub(crate) fn total(&self) -> usize {
        self.tables().stages.values().map(BTreeMap::len).sum()
    }

    /// Connections in a stage.
    #[cfg(test)]
    pub(crate) fn count(&self, stage: Stage) -> usize {
        self.tables().stages.get(&stage).map_or(0, BTreeMap::len)
    }

    fn tables(&self) -> MutexGuard<'_, Tables> {
        self.tables.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Tables {
    fn make_room(&mut self, stage: Stage, source: IpAddr, limits: &Limits) -> Result<(), Full> {
        // Known peers stay exempt in later stages. An address proves nothing, but a flood from elsewhere must not count against them.
        let counted = stage.counts_for_source() && !self.known.contains(&source);
        if counted && self.per_source.get(&network(source)).copied().unwrap_or(0) >= limits.per_source_max {
            return Err(Full::Source);
        }
        let table = self.stages.entry(stage).or_default();
        if stage.is_authenticated() || table.len() < stage.capacity(limits) {
            return Ok(());
        }
        let victim = if stage == Stage::Anonymous { oldest_of_largest_source(table) } else { table.keys().next().copied() };
        // The entry is removed here at once. The connection stays open until its task notices the cancellation.
        victim.and_then(|id| table.remove(&id)).ok_or(Full::Stage(stage))?.evicted.cancel();
        metrics::evicted(stage);
        Ok(())
    }

    /// Makes room for one more connection of `party`. In a full stage, the machine with the most connections loses one, taken from its app
    /// with the most. A machine never displaces one that has no more than itself, so no party can lock out the others.
    fn make_room_for(&mut self, stage: Stage, party: Party, limits: &Limits) -> Result<(), Full> {
        let mut machines: BTreeMap<[u8; 32], usize> = BTreeMap::new();
        for ((_, other), ids) in self.parties.iter().filter(|(key, _)| key.0 == stage) {
            let count = machines.entry(other.machine).or_insert(0);
            *count = count.saturating_add(ids.len());
        }
        let own = machines.get(&party.machine).copied().unwrap_or(0);
        let is_full = self.stages.get(&stage).map_or(0, BTreeMap::len) >= stage.capacity(limits);
        let machine = if stage == Stage::Node && own >= limits.connections_per_node_max {
            party.machine
        } else if !is_full {
            return Ok(());
        } else {
            match machines.into_iter().max_by_key(|(_, count)| *count) {
                Some((machine, count)) if count > own.saturating_add(1) => machine,
                _ if own > 0 => party.machine,
                _ => return Err(Full::Stage(stage)),
            }
        };
        let of_machine = self.parties.iter_mut().filter(|(key, _)| key.0 == stage && key.1.machine == machine);
        let most = of_machine.map(|(_, ids)| ids).max_by_key(|ids| (ids.len(), std::cmp::Reverse(ids.first().copied())));
        let oldest = most.filter(|ids| !ids.is_empty()).map(|ids| ids.remove(0));
        if let Some(connection) = oldest.and_then(|oldest| self.stages.get_mut(&stage)?.remove(&oldest)) {
            connection.evicted.cancel();
            metrics::evicted(stage);
        }
        Ok(())
    }

    fn enter(&mut self, stage: Stage, id: u64, source: IpAddr, evicted: CancellationToken) {
        let table = self.stages.entry(stage).or_default();
        table.insert(id, Connection { network: network(source), evicted });
        metrics::connections(stage, table.len());
        if stage.counts_for_source() {
            let count = self.per_source.entry(network(source)).or_insert(0);
            *count = count.saturating_add(1);
        }
    }

    fn leave(&mut self, stage: Stage, id: u64, source: IpAddr) {
        if let Some(table) = self.stages.get_mut(&stage) {
            table.remove(&id);
            metrics::connections(stage, table.len());
        }
        if stage.counts_for_source()
            && let Some(count) = self.per_source.get_mut(&network(source))
        {
            *count = count.saturating_sub(1);
            if *count == 0 {
                self.per_source.remove(&network(source));
            }
        }
    }
}

/// The oldest connection of the source that has the most. By age alone, a flood would evict a client that waits for its answer.
fn oldest_of_largest_source(table: &BTreeMap<u64, Connection>) -> Option<u64> {
    let mut sources: HashMap<IpAddr, (usize, u64)> = HashMap::new();
    for (id, connection) in table {
        let (count, _) = sources.entry(connection.network).or_insert((0, *id));
        *count = count.saturating_add(1);
    }
    sources.into_values().max_by_key(|(count, oldest)| (*count, std::cmp::Reverse(*oldest))).map(|(_, oldest)| oldest)
}

/// The unit that counts as one source: an IPv4 address, or an IPv6 /64.
fn network(source: IpAddr) -> IpAddr {
    match source {
        IpAddr::V4(_) => source,
        IpAddr::V6(address) => IpAddr::V6((u128::from(address) & (u128::MAX << 64)).into()),
    }
}

/// One connection's entry in the tables, released on drop.
pub(crate) struct Slot {
    admission: Arc<Admission>,
    id: u64,
    source: IpAddr,
    stage: Stage,
    party: Option<Party>,
    evicted: CancellationToken,
}

impl Slot {
    /// A token that is cancelled when this connection is evicted.
    pub(crate) fn evicted(&self) -> CancellationToken {
        self.evicted.clone()
    }

    /// Charges this connection to the client that the load balancer reported.
    pub(crate) fn belongs_to(&mut self, client: IpAddr) -> Result<(), Full> {
        // Nothing was counted for the balancer's address: known peers and balancers are exempt in their first stage.
        self.source = client.to_canonical();
        self.advance(Stage::Greeting)
    }

    /// Moves on to the handshake that the ClientHello asked for.
    pub(crate) fn advance_handshake(&mut self, is_node: bool, now: Instant) -> Result<(), Full> {
        let known = {
            let mut tables = self.admission.tables();
            let known = tables.known.contains(&self.source);
            if !known && !tables.rate.take(now, self.admission.limits.handshakes_per_second_max) {
                return Err(Full::Rate);
            }
            known
        };
        self.advance(match (is_node, known) {
            (true, true) => Stage::NodeHandshakeKnown,
            (true, false) => Stage::NodeHandshake,
            (false, _) => Stage::ClientHandshake,
        })
    }

    /// Moves on to the next stage.
    pub(crate) fn advance(&mut self, to: Stage) -> Result<(), Full> {
        let mut tables = self.admission.tables();
        // Leave the old stage first, so that a connection never counts twice against its source.
        tables.leave(self.stage, self.id, self.source);
        let room = tables.make_room(to, self.source, &self.admission.limits);
        // Enter the new stage in any case, because `drop` leaves exactly once.
        self.stage = to;
        tables.enter(to, self.id, self.source, self.evicted.clone());
        room
    }

    /// As [`Slot::advance`], to a stage whose slots are shared among authenticated parties.
    pub(crate) fn advance_authenticated(&mut self, to: Stage, party: Party) -> Result<(), Full> {
        self.advance(to)?;
        let mut tables = self.admission.tables();
        // The connection itself is left out while room is made for it.
        let own = tables.stages.get_mut(&to).and_then(|table| table.remove(&self.id));
        let room = tables.make_room_for(to, party, &self.admission.limits);
        if let Some(connection) = own {
            tables.stages.entry(to).or_default().insert(self.id, connection);
        }
        tables.parties.entry((to, party)).or_default().push(self.id);
        self.party = Some(party);
        room
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut tables = self.admission.tables();
        tables.leave(self.stage, self.id, self.source);
        if let Some(party) = self.party
            && let Some(ids) = tables.parties.get_mut(&(self.stage, party))
        {
            ids.retain(|id| *id != self.id);
            if ids.is_empty() {
                tables.parties.remove(&(self.stage, party));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    fn ip(last: u8) -> IpAddr {
        IpAddr::V4(Ipv4Addr::new(10, 0, 0, last))
    }

    fn small() -> Limits {
        Limits {
            greetings_max: 3,
            greetings_known_max: 2,
            attested_max: 1,
            anonymous_max: 1,
            nodes_max: 2,
            connections_per_node_max: 1,
            per_source_max: 4,
            ..Limits::default()
        }
    }

    #[test]
    fn a_flood_displaces_itself_and_never_a_known_peer() {
        let admission = Admission::new(Limits { per_source_max: 1000, ..small() });
        admission.set_known([ip(1)]);
        let peer = admission.admit(ip(1)).unwrap_or_else(|_| panic!());
        let flood: Vec<_> = (0..100).map(|_| admission.admit(ip(2)).unwrap_or_else(|_| panic!())).collect();
        assert!(!peer.evicted().is_cancelled());
        assert_eq!(flood.iter().filter(|slot| !slot.evicted().is_cancelled()).count(), 3);
        assert_eq!(admission.count(Stage::Greeting), 3);
        drop(flood);
        assert_eq!(admission.count(Stage::Greeting), 0);
        assert!(admission.tables().per_source.is_empty());
    }

    #[test]
    fn anonymous_connections_of_a_few_sources_do_not_evict_an_operator() {
        for sources in [3, 16] {
            let admission = Admission::new(Limits { anonymous_max: 32, ..Limits::default() });
            let connect = |source| {
                let mut slot = admission.admit(ip(source)).unwrap();
                slot.advance(Stage::Anonymous).unwrap();
                slot
            };
            let operator = connect(200);
            let flood: Vec<_> = (0..sources).cycle().take(200).map(connect).collect();
            assert!(!operator.evicted().is_cancelled());
            assert_eq!(flood.iter().filter(|slot| !slot.evicted().is_cancelled()).count(), 31);
        }
    }

    #[test]
    fn clients_behind_a_balancer_are_counted_one_by_one() {
        let admission = Admission::new(Limits { greetings_max: 100, greetings_known_max: 50, ..small() });
        admission.set_balancers(Balancers(vec!["10.0.0.1".parse().unwrap()]));
        let through = |client: u8| {
            let mut slot = admission.admit(ip(1)).unwrap_or_else(|_| panic!());
            let outcome = slot.belongs_to(ip(client));
            (slot, outcome)
        };
        let flood: Vec<_> = (0..4).map(|_| through(2)).collect();
        assert!(flood.iter().all(|(_, outcome)| outcome.is_ok()));
        assert_eq!(through(2).1, Err(Full::Source));
        assert_eq!(through(3).1, Ok(()), "another client of the same balancer");
        assert!(matches!(admission.admit(ip(2)), Err(Full::Source)), "the same client without the balancer");
        drop(flood);
        assert!(admission.tables().per_source.is_empty());
        assert_eq!(admission.total(), 0);
    }

    #[test]
    fn one_source_is_capped_and_counted_right_through_stages() {
        let admission = Admission::new(Limits { greetings_max: 100, ..small() });
        let mut held: Vec<_> = (0..4).map(|_| admission.admit(ip(3)).unwrap_or_else(|_| panic!())).collect();
        assert!(matches!(admission.admit(ip(3)), Err(Full::Source)));
        assert!(admission.admit(ip(4)).is_ok());
        assert!(held[0].advance(Stage::ClientHandshake).is_ok(), "moving on is no new connection");
        assert!(matches!(admission.admit(ip(3)), Err(Full::Source)));
        held.truncate(1);
        assert_eq!(admission.tables().per_source.get(&ip(3)), Some(&1));
        drop(held);
        assert!(admission.tables().per_source.is_empty());
    }

    #[test]
    fn handshakes_are_rate_limited_except_for_known_peers() {
        let admission = Admission::new(Limits { handshakes_per_second_max: 2, node_handshakes_max: 1, ..Limits::default() });
        admission.set_known([ip(1)]);
        let began = Instant::now();
        let begin = |source: u8, at: Instant| {
            let mut slot = admission.admit(ip(source)).unwrap_or_else(|_| panic!());
            let outcome = slot.advance_handshake(true, at);
            (slot, outcome)
        };
        let peer = begin(1, began);
        let strangers: Vec<_> = (0..3).map(|_| begin(2, began)).collect();
        assert_eq!(strangers.iter().map(|(_, outcome)| *outcome).collect::<Vec<_>>(), [Ok(()), Ok(()), Err(Full::Rate)]);
        assert!(!peer.0.evicted().is_cancelled(), "strangers displace each other alone");
        assert_eq!(begin(1, began).1, Ok(()));
        assert_eq!(begin(2, began + Duration::from_millis(999)).1, Err(Full::Rate));
        assert_eq!(begin(2, began + Duration::from_millis(1000)).1, Ok(()));
    }

    fn party(machine: u8, app: u8) -> Party {
        Party { machine: [machine; 32], app: Some(AppId([app; 20])) }
    }

    /// Connects `parties` in order, each from an address of its own, and counts the surviving connections.
    fn held(admission: &Arc<Admission>, to: Stage, parties: &[Party]) -> (Vec<Slot>, Vec<Result<(), Full>>) {
        let enter = |(number, party): (usize, &Party)| {
            let mut slot = admission.admit(ip(u8::try_from(number % 250).unwrap())).unwrap_or_else(|_| panic!());
            let outcome = slot.advance_authenticated(to, *party);
            (slot, outcome)
        };
        parties.iter().enumerate().map(enter).unzip()
    }

    fn left(slots: &[Slot]) -> Vec<usize> {
        (0..slots.len()).filter(|number| !slots[*number].evicted().is_cancelled()).collect()
    }

    #[test]
    fn authenticated_slots_are_shared_by_machine_and_app() {
        let limits = Limits { attested_max: 6, ..Limits::default() };
        let check = |parties: &[(u8, u8)]| {
            let admission = Admission::new(limits.clone());
            let parties: Vec<Party> = parties.iter().map(|(machine, app)| party(*machine, *app)).collect();
            let (slots, outcomes) = held(&admission, Stage::Attested, &parties);
            assert!(admission.count(Stage::Attested) <= 7, "one over at most, until a refused one has gone");
            let left = left(&slots);
            drop(slots);
            assert!(admission.tables().parties.is_empty() && admission.total() == 0);
            (left, outcomes.iter().filter(|outcome| outcome.is_err()).count())
        };
        // A tenant with a machine full of connections gives way to everybody else, however many apps it invents.
        assert_eq!(check(&[(1, 1), (1, 1), (1, 1), (1, 1), (1, 1), (1, 1), (2, 1), (3, 1)]), (vec![2, 3, 4, 5, 6, 7], 0));
        assert_eq!(check(&[(1, 1), (1, 2), (1, 3), (1, 4), (1, 5), (1, 6), (2, 1), (3, 1)]), (vec![2, 3, 4, 5, 6, 7], 0));
        // It displaces only itself, and a neighbour on its machine keeps what it has.
        assert_eq!(check(&[(2, 1), (3, 1), (1, 9), (1, 1), (1, 1), (1, 1), (1, 1), (1, 1)]), (vec![0, 1, 2, 5, 6, 7], 0));
        // If every machine has one connection, the newcomer gets none.
        assert_eq!(check(&[(1, 1), (2, 1), (3, 1), (4, 1), (5, 1), (6, 1), (7, 1)]).1, 1);
    }

    #[test]
    fn a_member_with_ever_new_keys_takes_no_place_of_another_node() {
        let admission = Admission::new(Limits { nodes_max: 8, connections_per_node_max: 4, ..Limits::default() });
        let machine = |machine| Party { machine: [machine; 32], app: None };
        let (others, _) = held(&admission, Stage::Node, &[machine(1), machine(1), machine(2)]);
        let (flood, outcomes) = held(&admission, Stage::Node, &[machine(9); 50]);
        assert!(outcomes.iter().all(Result::is_ok));
        assert_eq!((left(&others), left(&flood)), (vec![0, 1, 2], vec![46, 47, 48, 49]));
    }

    #[test]
    fn an_ipv6_network_is_one_source() {
        let admission = Admission::new(Limits { per_source_max: 4, ..Limits::default() });
        let of = |network: u16, host: u16| IpAddr::V6(std::net::Ipv6Addr::new(0x2001, 0xdb8, 0, network, 0, 0, 0, host));
        let held: Vec<_> = (0..4).map(|host| admission.admit(of(1, host)).unwrap_or_else(|_| panic!())).collect();
        assert!(matches!(admission.admit(of(1, 99)), Err(Full::Source)));
        assert!(admission.admit(of(2, 0)).is_ok());
        drop(held);
        assert!(admission.tables().per_source.is_empty());
    }

    #[test]
    fn authenticated_connections_stay_and_anonymous_ones_are_evicted() {
        let admission = Admission::new(small());
        let mut slots: Vec<_> = (0..4).map(|i| admission.admit(ip(10 + i))).filter_map(Result::ok).collect();
        assert!(slots[1].advance_authenticated(Stage::Attested, party(1, 1)).is_ok());
        assert_eq!(slots[2].advance_authenticated(Stage::Attested, party(2, 1)), Err(Full::Stage(Stage::Attested)));
        assert!(!slots[1].evicted().is_cancelled());
        let mut last = slots.pop().unwrap();
        let mut newest = admission.admit(ip(20)).unwrap_or_else(|_| panic!());
        assert!(last.advance(Stage::Anonymous).is_ok());
        assert!(newest.advance(Stage::Anonymous).is_ok());
        assert!(last.evicted().is_cancelled());
        assert!(!newest.evicted().is_cancelled());
    }

    #[test]
    fn a_node_that_reconnects_displaces_only_itself() {
        let admission = Admission::new(small());
        let node = |key: u8| {
            let mut slot = admission.admit(ip(key)).unwrap_or_else(|_| panic!());
            let outcome = slot.advance_authenticated(Stage::Node, party(key, 0));
            (slot, outcome)
        };
        let (first, _) = node(1);
        let (other, _) = node(2);
        let (again, outcome) = node(1);
        assert_eq!(outcome, Ok(()));
        assert!(first.evicted().is_cancelled());
        assert!(!other.evicted().is_cancelled() && !again.evicted().is_cancelled());
        assert_eq!(node(3).1, Err(Full::Stage(Stage::Node)));
        drop((first, other, again));
        assert!(admission.tables().parties.is_empty());
        assert_eq!(admission.count(Stage::Node), 0);
    }
}
