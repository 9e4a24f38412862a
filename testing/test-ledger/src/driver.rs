//! Steps of honest nodes and operators against a ledger: admission, beacons, key generation and governance.

use dstack_ledger::runs::run_of;
use dstack_ledger::view;
use dstack_protocol::ceremony::{AdmitBody, JoinBody, MessageKind, Step, StepKind};
use dstack_protocol::command::{Command, CommandAnswer};
use dstack_protocol::governance::{Action, ActionKind, Entry, Object};
use dstack_protocol::state::State;
use dstack_protocol::{ClusterId, Epoch, Generation, NodeIndex, RefusalCode, RootTag, Wire as _};
use dstack_secret::Secret;
use dstack_test_keys::genesis::{node_key, operators};
use dstack_test_keys::messages::{self, Beacon};
use dstack_threshold::dkg::{Checked, EncryptionKey, RootRun};
use dstack_threshold::prf::PrfShare;

/// A ledger that a test drives with the keys of [`dstack_test_keys::genesis`]. A step that returns no refusal code panics if it is refused.
///
/// This is a trait over protocol types so that the ledger's unit tests can implement it for their own build of `KmsMachine`. They edit its
/// private state, which no other build allows.
pub trait Driver {
    fn cluster_id(&self) -> ClusterId;

    /// Applies a command as if consensus had committed it.
    fn apply(&mut self, command: &Command) -> CommandAnswer;

    /// Reads the state. Panics before genesis.
    fn read<T>(&self, read: impl FnOnce(&State) -> T) -> T;

    /// The randomness of a dealer. It is fixed by default, because beacon values depend on it, and they select the env-key combiner.
    fn dealer_seed(&self, index: u16) -> Secret<64> {
        Secret::take(&mut [39 + index as u8; 64])
    }

    /// Applies a command with one outcome; `None` if it was accepted.
    fn code(&mut self, command: &Command) -> Option<RefusalCode> {
        RefusalCode::from_number(self.apply(command).outcomes[0].code)
    }

    /// A ceremony message of the node at `index`.
    fn message(&self, index: u16, kind: MessageKind, inst: [u8; 32], body: Vec<u8>) -> Command {
        Command::Ceremony(messages::ceremony(&self.cluster_id(), &node_key(index), kind, index, inst, body))
    }

    fn vouch(&mut self, index: u16, admit: [u8; 32]) -> Option<RefusalCode> {
        self.code(&Command::Ceremony(messages::vouch(&self.cluster_id(), &node_key(index), index, admit)))
    }

    /// Fills every seat: each node posts the Admit that `adjust` makes of the default one, and all vouch for all.
    fn admit_all(&mut self, adjust: impl Fn(AdmitBody) -> AdmitBody) {
        let n = self.read(|state| state.genesis.n);
        let mut digests = Vec::new();
        for seat in 1..=n {
            let body = adjust(messages::admit_body(&node_key(seat), seat, self.latest_beacon()));
            let (admit, digest) = messages::admit(&self.cluster_id(), &node_key(seat), &body);
            assert_eq!(self.code(&Command::Ceremony(admit)), None);
            digests.push(digest);
        }
        for digest in digests {
            (1..=n).for_each(|index| assert_eq!(self.vouch(index, digest), None));
        }
    }

    /// The latest beacon. Before the first, position 0 and the cluster id take its place.
    fn latest_beacon(&self) -> Beacon {
        self.read(|state| view::latest_beacon(state).map(|(pos, row)| (pos, row.value))).unwrap_or((0, self.cluster_id().0))
    }

    /// The next beacon, in which the clocks of nodes 1, 2, … read `clocks_ms`.
    fn beacon_command(&self, clocks_ms: &[u64]) -> Command {
        let clocks = (1..).zip(clocks_ms).map(|(index, unix_ms)| (index, node_key(index), *unix_ms));
        Command::Beacon(messages::beacon(&self.cluster_id(), self.latest_beacon(), clocks))
    }

    fn beacon(&mut self, clocks_ms: &[u64]) -> Option<RefusalCode> {
        self.code(&self.beacon_command(clocks_ms))
    }

    /// The transcript of the open key generation so far.
    fn ceremony(&self) -> RootRun {
        let cluster_id = self.cluster_id();
        let run = self.read(|state| run_of(state, &cluster_id, state.attempt.as_ref().unwrap(), RootTag::Prf));
        run.expect("all nodes have joined")
    }

    /// Opens an attempt of key generation, which all nodes join, and returns the keys of their Joins.
    fn join_all(&mut self, attempt: u32) -> Vec<EncryptionKey> {
        let open = messages::open(self.read(|state| state.genesis.n), attempt);
        let (join_id, (beacon_pos, beacon)) = (open.join_id(&self.cluster_id()), self.latest_beacon());
        let keys: Vec<EncryptionKey> =
            open.holders.iter().map(|index| EncryptionKey::new(Secret::take(&mut [19 + index.0 as u8; 64]))).collect();
        assert_eq!(self.code(&Command::Open(open)), None);
        for (index, key) in (1..).zip(&keys) {
            let body = JoinBody { beacon_pos, beacon, keys: vec![(RootTag::Prf, key.public())], evidence: vec![5] }.encode();
            assert_eq!(self.code(&self.message(index, MessageKind::Join, join_id, body)), None);
        }
        keys
    }

    /// Posts the Commit of every node, then every Deal.
    fn deal_all(&mut self) {
        let run = self.ceremony();
        let packages: Vec<_> = run.members().into_iter().map(|index| run.deal(index, self.dealer_seed(index.0))).collect();
        for kind in [MessageKind::Commit, MessageKind::Deal] {
            for (index, package) in (1..).zip(&packages) {
                let body = if kind == MessageKind::Commit { package.commit.to_vec() } else { package.body.clone() };
                assert_eq!(self.code(&self.message(index, kind, run.inst(), body)), None);
            }
        }
    }

    /// Ends an attempt of key generation, as the leader does.
    fn end_attempt(&mut self, attempt: u32, kind: StepKind) -> Option<RefusalCode> {
        let join_id = messages::open(self.read(|state| state.genesis.n), attempt).join_id(&self.cluster_id());
        self.code(&Command::Step(Step { kind, join_id, blamed: Vec::new() }))
    }

    /// Generates root `prf` and returns the shares in node order.
    fn dkg(&mut self) -> Vec<PrfShare> {
        let keys = self.join_all(1);
        self.deal_all();
        let (dealt, mut shares) = (self.ceremony(), Vec::new());
        for (index, key) in (1..).zip(&keys) {
            let received = dealt.receive(NodeIndex(index), key, self.dealer_seed(index)).unwrap();
            let (Checked::Ready(ready), Some(share)) = received else { panic!("honest deals are right") };
            assert_eq!(self.code(&self.message(index, MessageKind::Ready, dealt.inst(), ready.encode())), None);
            shares.push(PrfShare::new(NodeIndex(index), Generation(0), Epoch(1), share, &ready.vk).unwrap());
        }
        assert_eq!(self.end_attempt(1, StepKind::Switched), None);
        shares
    }

    /// An action on the current version of `object` that expires in 10,000 s of log time.
    fn action(&self, kind: ActionKind, object: Object, body: Vec<u8>) -> Action {
        let (base_version, log_time) = self.read(|state| (state.governance.versions.get(&object).copied().unwrap_or(0), state.log_time));
        Action { cluster_id: self.cluster_id(), kind, object, base_version, body, not_after: log_time.plus_ms(10_000_000) }
    }

    /// Proposes an action with the approvals of the first `count` operators.
    fn propose(&mut self, action: Action, count: usize) -> Option<RefusalCode> {
        let approvals = messages::approvals(&action, &operators()[..count]);
        self.code(&Command::Governance(Entry::Propose { action, approvals }))
    }
}
