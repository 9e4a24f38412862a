//! Replacement for Raft: one ledger behind a mutex, shared by all nodes.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use dstack_actors::ports::{Later, Log};
use dstack_actors::receipt_cache::ReceiptCache;
use dstack_actors::share_holder::ShareHolderPool;
use dstack_audit::{MemoryTree, make_receipt};
use dstack_guard::Sharings;
use dstack_ledger::Leaf;
use dstack_ledger::{ClusterDefinition, Effect, KmsMachine};
use dstack_protocol::command::{Command, CommandAnswer};
use dstack_protocol::log::{Head, Record};
use dstack_protocol::receipt::Receipt;
use dstack_protocol::release::Intent;
use dstack_protocol::state::State;
use dstack_protocol::{ClusterId, Refusal, RefusalCode, Wire};
use dstack_secret::Secret;
use dstack_test_ledger::driver::Driver;
use tokio::sync::watch;

/// A fault of one proposal. The proposer sees the same timeout in both cases.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// The proposal never reaches the log.
    Lost,
    /// The proposal is applied, but the answer is lost.
    Unanswered,
}

pub struct SharedLog {
    pub receipt_cache: Arc<ReceiptCache>,
    machine: Mutex<KmsMachine>,
    leaves: Mutex<Vec<Leaf>>,
    commands: Mutex<Vec<Command>>,
    applied: watch::Sender<u64>,
    open: watch::Sender<bool>,
    faults: Mutex<VecDeque<Fault>>,
    batches: Mutex<Vec<usize>>,
    heads: Mutex<Vec<Head>>,
    timelocks: Mutex<Vec<[u8; 16]>>,
    received_size: AtomicU64,
    /// The holders that trust every state that `apply` makes.
    trusting: Mutex<Vec<ShareHolderPool>>,
}

impl SharedLog {
    pub fn new(definition: Arc<ClusterDefinition>) -> Arc<Self> {
        Arc::new(Self {
            receipt_cache: Arc::default(),
            machine: Mutex::new(KmsMachine::new(definition)),
            leaves: Mutex::default(),
            commands: Mutex::default(),
            applied: watch::channel(0).0,
            open: watch::channel(true).0,
            faults: Mutex::default(),
            batches: Mutex::default(),
            heads: Mutex::default(),
            timelocks: Mutex::default(),
            received_size: AtomicU64::new(0),
            trusting: Mutex::default(),
        })
    }

    /// Has `shares` trust the sharings of this log, now and after each command. It takes the place of the confirmation by holders, which
    /// `dstack-member` carries out. A state from [`Self::install`] is not trusted by this.
    pub fn confirm_for(&self, shares: &ShareHolderPool) {
        self.trusting.lock().unwrap().push(shares.clone());
        self.confirm(self.machine.lock().unwrap().state());
    }

    fn confirm(&self, state: Option<&State>) {
        let Some(sharings) = state.and_then(Sharings::of).filter(|_| self.received_size.load(Ordering::SeqCst) == 0) else { return };
        self.trusting.lock().unwrap().iter().for_each(|shares| shares.guard_mut().restore(&sharings.to_bytes()));
    }

    /// Applies a command as if consensus had committed it.
    pub fn apply(&self, command: &Command) -> CommandAnswer {
        let mut machine = self.machine.lock().unwrap();
        let applied = machine.apply(&command.encode());
        self.commands.lock().unwrap().push(command.clone());
        self.leaves.lock().unwrap().extend(applied.leaves);
        for effect in applied.effects {
            match effect {
                Effect::IntentsRecorded(receipts) => self.receipt_cache.post(receipts),
                Effect::HeadDue(head) => self.heads.lock().unwrap().push(head),
                Effect::TimelockStarted(action_id) => self.timelocks.lock().unwrap().push(action_id),
                _ => {}
            }
        }
        self.confirm(machine.state());
        drop(machine);
        self.applied.send_modify(|count| *count += 1);
        CommandAnswer::decode(&applied.response).unwrap()
    }

    /// Applies a command of one outcome; `None` when it was accepted.
    pub fn code(&self, command: &Command) -> Option<RefusalCode> {
        RefusalCode::from_number(self.apply(command).outcomes[0].code)
    }

    pub fn read<T>(&self, read: impl FnOnce(&State) -> T) -> T {
        read(self.machine.lock().unwrap().state().expect("genesis is applied"))
    }

    /// A copy of the ledger as it is now.
    pub fn machine(&self) -> KmsMachine {
        self.machine.lock().unwrap().clone()
    }

    /// Holds back proposals until [`Self::open`].
    pub fn close(&self) {
        self.open.send_replace(false);
    }
    pub fn open(&self) {
        self.open.send_replace(true);
    }
    /// Queues a fault. Each proposal consumes one.
    pub fn fault(&self, fault: Fault) {
        self.faults.lock().unwrap().push_back(fault);
    }
    /// The number of intents in each batch proposed so far.
    pub fn batches(&self) -> Vec<usize> {
        self.batches.lock().unwrap().clone()
    }
    /// Tree heads that became due for signing, oldest first.
    pub fn heads(&self) -> Vec<Head> {
        self.heads.lock().unwrap().clone()
    }
    /// Actions whose timelock began, oldest first.
    pub fn timelocks(&self) -> Vec<[u8; 16]> {
        self.timelocks.lock().unwrap().clone()
    }
    pub fn size(&self) -> u64 {
        self.machine.lock().unwrap().size()
    }

    /// Rebuilds a receipt from the leaves, as a node does after a cache miss.
    pub fn rebuild(&self, intent: &Intent) -> Option<Receipt> {
        let pos = self.read(|state| state.intents.get(&intent.id()).map(|row| row.pos))?;
        let mut tree = MemoryTree::new();
        let leaves = self.leaves.lock().unwrap();
        for leaf in leaves.iter() {
            tree.append(Record::decode(&leaf.record).unwrap().leaf()).unwrap();
        }
        let record = Record::decode(&leaves.get(usize::try_from(pos).unwrap())?.record).unwrap();
        make_receipt(intent.clone(), record, &tree, tree.size()).ok()
    }

    /// The log of a node that has not applied the last `missing` commands yet.
    pub fn behind(&self, missing: usize) -> Arc<Self> {
        let other = Self::new(Arc::clone(self.machine.lock().unwrap().definition()));
        let commands = self.commands.lock().unwrap();
        commands.iter().take(commands.len() - missing).for_each(|command| drop(other.apply(command)));
        drop(commands);
        other
    }

    /// Applies what `ahead` has applied beyond this log.
    pub fn catch_up(&self, ahead: &Self) {
        let applied = self.commands.lock().unwrap().len();
        let commands: Vec<Command> = ahead.commands.lock().unwrap().iter().skip(applied).cloned().collect();
        commands.iter().for_each(|command| drop(self.apply(command)));
    }

    /// Replaces the state, as the snapshot of another history does.
    pub fn install(&self, machine: KmsMachine) {
        self.received_size.store(machine.received().map_or(0, |head| head.size), Ordering::SeqCst);
        *self.machine.lock().unwrap() = machine;
    }

    /// The log as one node sees it.
    pub fn node(self: &Arc<Self>, leads: bool) -> Arc<NodeLog> {
        Arc::new(NodeLog { shared: Arc::clone(self), leads: AtomicBool::new(leads) })
    }
}

impl Driver for &SharedLog {
    fn cluster_id(&self) -> ClusterId {
        *self.machine.lock().unwrap().definition().cluster_id()
    }
    fn apply(&mut self, command: &Command) -> CommandAnswer {
        SharedLog::apply(self, command)
    }
    fn read<T>(&self, read: impl FnOnce(&State) -> T) -> T {
        SharedLog::read(self, read)
    }
    fn dealer_seed(&self, _index: u16) -> Secret<64> {
        Secret::take(&mut crate::random())
    }
}

/// The [`Log`] port of one node.
pub struct NodeLog {
    pub shared: Arc<SharedLog>,
    leads: AtomicBool,
}

impl NodeLog {
    pub fn set_leads(&self, leads: bool) {
        self.leads.store(leads, Ordering::SeqCst);
    }
}

fn unknown() -> Refusal {
    Refusal::new(RefusalCode::DeadlineExceeded, "a confirmed write", "unconfirmed").retry_after(200)
}

impl Log for NodeLog {
    fn propose(&self, command: Command, patience: Duration) -> Later<Result<CommandAnswer, Refusal>> {
        let shared = Arc::clone(&self.shared);
        if let Command::Intents(batch) = &command {
            shared.batches.lock().unwrap().push(batch.intents.len());
        }
        let mut open = shared.open.subscribe();
        Box::pin(async move {
            let opened = tokio::time::timeout(patience, open.wait_for(|open| *open)).await;
            drop(opened.map_err(|_| unknown())?.map_err(|_| unknown())?);
            let fault = shared.faults.lock().unwrap().pop_front();
            match fault {
                Some(Fault::Lost) => Err(unknown()),
                Some(Fault::Unanswered) => {
                    shared.apply(&command);
                    Err(unknown())
                }
                None => Ok(shared.apply(&command)),
            }
        })
    }

    fn show(&self, read: &mut dyn FnMut(Option<&State>)) -> Result<(), Refusal> {
        read(self.shared.machine.lock().unwrap().state());
        Ok(())
    }

    fn received_size(&self) -> u64 {
        self.shared.received_size.load(Ordering::SeqCst)
    }

    fn applied(&self) -> watch::Receiver<u64> {
        self.shared.applied.subscribe()
    }

    fn leads(&self) -> bool {
        self.leads.load(Ordering::SeqCst)
    }
}
