//! Builder of small histories: three nodes, three operators with `k = 2` and `r = 1`.

use dstack_protocol::ceremony::{Message, MessageKind};
use dstack_protocol::codec::sha256;
use dstack_protocol::genesis::{Authority, CaAlgorithm, Genesis, SeatGrant};
use dstack_protocol::governance::{Action, ActionKind, Approval, Entry, Object};
use dstack_protocol::log::{BeaconBody, Reading, Record, RecordKind, body_hash};
use dstack_protocol::release::{Intent, KeyClass, Mode};
use dstack_protocol::{AppId, ClusterId, Epoch, Generation, NodeIndex, Seat, UnixMillis, Wire};
use dstack_rules::{Answer, Call, Digest, Event, History, Receipt, Timed, check};

pub(crate) const APP: AppId = AppId([7; 20]);
pub(crate) const NODE: Seat = Seat(1);
pub(crate) const BEGAN_MS: u64 = 1_000_000;

/// Plays the story twice. With `good` no rule may break; with `bad` exactly `rule` must, with `detail` in its description.
#[track_caller]
pub(crate) fn contrast<T>(rule: u8, detail: &str, [good, bad]: [T; 2], story: impl Fn(&mut Run, T)) {
    let [kept, broken] = [good, bad].map(|value| {
        let mut run = Run::new(0);
        story(&mut run, value);
        check(&run.history)
    });
    assert_eq!(kept, []);
    assert!(matches!(broken.as_slice(), [only] if only.rule == rule && only.detail.contains(detail)), "{broken:?}");
}

pub(crate) struct Run {
    pub(crate) history: History,
    pub(crate) now_ms: u64,
    pub(crate) log_time_ms: u64,
    /// The hashes of the leaves. The next leaf follows the last of them.
    pub(crate) leaves: Vec<Digest>,
}

impl Run {
    pub(crate) fn new(timelock_s: u64) -> Self {
        let grant = |seat: u8| SeatGrant { seat: Seat(seat.into()), address: "a:1".into(), platform_identity: vec![seat], hosts: vec![] };
        let genesis = Genesis {
            random: [0; 32],
            n: 3,
            t: 2,
            f: 0,
            ca_algorithm: CaAlgorithm::Ed25519,
            authority: Authority::OperatorQuorum,
            chain_settings: vec![],
            k: 2,
            r: 1,
            timelock_s,
            operators: vec![[1; 32], [2; 32], [3; 32]],
            allowed_nodes: vec![],
            software_roots: vec![],
            seats: (1..=3).map(grant).collect(),
            collateral_id: [0; 32],
        };
        let (title, command) = ("a run".into(), "cargo xtask sim 7".into());
        let history = History { title, command, nodes: 3, threshold: 2, liar: None, began: UnixMillis(BEGAN_MS), events: vec![] };
        let mut run = Self { history, now_ms: 0, log_time_ms: 0, leaves: vec![] };
        run.leaf(RecordKind::Genesis, 0, genesis.encode());
        run
    }

    pub(crate) fn push(&mut self, events: impl IntoIterator<Item = Event>) {
        self.history.events.extend(events.into_iter().map(|event| Timed { at_ms: self.now_ms, event }));
    }

    pub(crate) fn leaf(&mut self, kind: RecordKind, outcome: u16, body: Vec<u8>) -> u64 {
        let (pos, log_time) = (self.leaves.len() as u64, UnixMillis(self.log_time_ms));
        let record = Record { pos, log_time, epoch: Epoch(1), kind, outcome, body_hash: body_hash(kind, &body) };
        self.leaves.push(record.leaf());
        self.push([Event::Leaf { node: NODE, record, body }]);
        pos
    }

    pub(crate) fn call(&mut self, call: Call) -> u64 {
        let op = self.history.events.len() as u64;
        self.push([Event::Called { op, node: None, call }]);
        op
    }

    pub(crate) fn answer(&mut self, op: u64, answer: Answer) {
        self.push([Event::Returned { op, answer }]);
    }

    pub(crate) fn ask(&mut self, call: Call, answer: Answer) {
        let op = self.call(call);
        self.answer(op, answer);
    }

    /// Calls a write and appends its leaf. The caller decides when the answer arrives.
    pub(crate) fn begin(&mut self, kind: RecordKind, body: Vec<u8>) -> Event {
        let op = self.call(write(kind, &body));
        Event::Returned { op, answer: Answer::Written { pos: self.leaf(kind, 0, body), outcome: 0 } }
    }

    pub(crate) fn govern(&mut self, entry: &Entry) {
        let returned = self.begin(RecordKind::Governance, entry.encode());
        self.push([returned]);
    }

    pub(crate) fn record(&mut self, intent: &Intent) -> Receipt {
        let pos = self.leaf(RecordKind::Intent, 0, intent.encode());
        Receipt { intent_id: intent.id(), pos, size: pos + 1, log_root: root(&self.leaves), partials: vec![] }
    }

    pub(crate) fn beacon(&mut self, log_time_ms: u64, readings: &[(u16, u64)]) {
        let reading = |&(index, ms)| {
            let (index, unix_ms) = (NodeIndex(index), UnixMillis(ms));
            Reading { prev_beacon_pos: 0, prev_beacon: [0; 32], index, unix_ms, rand: [0; 32], sig: [0; 64] }
        };
        self.log_time_ms = log_time_ms;
        let body = BeaconBody { cluster_id: ClusterId([0; 32]), readings: readings.iter().map(reading).collect() };
        self.leaf(RecordKind::Beacon, 0, body.encode());
    }

    pub(crate) fn advance(&mut self, log_time_ms: u64) {
        self.beacon(log_time_ms, &[(1, log_time_ms), (2, log_time_ms)]);
    }
}

/// The recursive definition of RFC 6962 §2.1.
pub(crate) fn root(leaves: &[Digest]) -> Digest {
    if let [leaf] = leaves {
        return *leaf;
    }
    let (left, right) = leaves.split_at(leaves.len().next_power_of_two() / 2);
    sha256(&[&[1], &root(left), &root(right)])
}

pub(crate) fn write(kind: RecordKind, body: &[u8]) -> Call {
    Call::Write { what: "write", body_hash: body_hash(kind, body) }
}

pub(crate) fn intent(mode: Mode) -> Intent {
    Intent {
        req_hash: [0; 32],
        evidence_hash: [0; 32],
        generation: Generation(0),
        mode,
        coordinator: NodeIndex((mode != Mode::Client).into()),
        beacon_pos: 0,
        app_id: APP,
        key_requests: vec![(KeyClass::Env, [0; 32])],
    }
}

pub(crate) fn release(mode: Mode) -> Call {
    Call::Release { app: APP, mode, intent_id: (mode == Mode::Client).then(|| intent(mode).id()) }
}

pub(crate) fn keys(receipt: Option<Receipt>) -> Answer {
    Answer::Keys { keys: vec![], receipt }
}

pub(crate) fn failed(code: &str) -> Answer {
    Answer::Failed { code: code.into(), detail: String::new() }
}

pub(crate) fn action(kind: ActionKind, base_version: u64) -> Action {
    Action { cluster_id: ClusterId([0; 32]), kind, object: Object::App(APP), base_version, body: vec![], not_after: UnixMillis(BEGAN_MS) }
}

pub(crate) fn approvals(operators: &[u8]) -> Vec<Approval> {
    operators.iter().map(|operator| Approval { operator: [*operator; 32], sig: [0; 64] }).collect()
}

pub(crate) fn propose(kind: ActionKind, base_version: u64, operators: &[u8]) -> Entry {
    Entry::Propose { action: action(kind, base_version), approvals: approvals(operators) }
}

pub(crate) fn message(kind: MessageKind, index: u16, body: &[u8]) -> Vec<u8> {
    Message { kind, index: NodeIndex(index), inst: [0; 32], body: body.to_vec(), sig: [0; 64] }.encode()
}

pub(crate) fn leads(node: u16, term: u64, committed: u64) -> Event {
    Event::Status { node: Seat(node), term, is_leader: true, committed, applied: 0 }
}
