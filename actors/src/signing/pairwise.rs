//! Driver of the pairwise setups for threshold ECDSA.
//!
//! A setup runs among all holders during key generation, before this node's Ready, or between two holders that renew their pair.
//!
//! Owns: the setups until their results are taken, and the routing of their messages.
//! Never: uses the resulting secrets (the share holder does), decides whether key generation continues, accepts a message from anybody but
//! its authenticated author.
//! Source: threshold.md §5.1; ADR 0018.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, TryLockError};
use std::time::Duration;

use dstack_protocol::genesis::CaAlgorithm;
use dstack_protocol::rpc::PATH_PEER_SIGN_SETUP;
use dstack_protocol::{NodeIndex, Refusal, RefusalCode, RootTag, Seat};
use dstack_runtime::blocking;
use dstack_secret::SecretBytes;
use dstack_threshold::group::{NistP256, Secp256k1};
use dstack_threshold::sign::dkls::{Pairwise, Setup};
use dstack_threshold::sign::ecdsa::{EcdsaError, EcdsaGroup, Outgoing, Rounds as _};
use tokio::runtime::Handle;
use tracing::{error, info, warn};

use super::delivery::{PeerMessage, deliver};
use crate::guarded::guarded;
use crate::metrics;
use crate::ports::Peers;
use crate::share_holder::Pairs;

/// Room for the setups of the current attempt, of the previous one, and of pair renewals.
const SETUPS_MAX: usize = 4 + super::pair_renewal::AT_ONCE_MAX;
/// How long a setup message is retransmitted. This exceeds the rounds of a key generation.
const SEND_FOR: Duration = Duration::from_secs(240);

/// The members of a setup, with their seats.
pub type Members = BTreeMap<NodeIndex, Seat>;

/// This node's running and finished setups, by instance id.
pub struct Setups {
    peers: Arc<dyn Peers>,
    runtime: Handle,
    by_inst: Mutex<Vec<([u8; 32], Arc<Entry>)>>,
}

struct Entry {
    root: RootTag,
    index: NodeIndex,
    members: Members,
    machine: Mutex<Machine>,
}

enum Machine {
    Beginning,
    Ca(Setup<NistP256>),
    Id(Setup<Secp256k1>),
    Done(Pairs),
    Failed,
}

/// The result of processing one message.
struct Step {
    send: Vec<Outgoing>,
    done: bool,
}

impl Setups {
    #[must_use]
    pub fn new(peers: Arc<dyn Peers>, runtime: Handle) -> Arc<Self> {
        Arc::new(Self { peers, runtime, by_inst: Mutex::default() })
    }

    /// Starts the setup for the run with the instance id `inst`, unless it exists already.
    pub fn begin(self: &Arc<Self>, root: RootTag, ca: CaAlgorithm, inst: [u8; 32], index: NodeIndex, members: Members) {
        let entry = {
            let mut by_inst = lock(&self.by_inst);
            if by_inst.iter().any(|(known, _)| *known == inst) {
                return;
            }
            let entry = Arc::new(Entry { root, index, members, machine: Mutex::new(Machine::Beginning) });
            by_inst.push((inst, Arc::clone(&entry)));
            if by_inst.len() > SETUPS_MAX {
                by_inst.remove(0);
            }
            entry
        };
        let this = Arc::clone(self);
        let _runtime = self.runtime.enter();
        blocking::spawn(move || {
            let members: Vec<NodeIndex> = entry.members.keys().copied().collect();
            let begun = match (root, ca) {
                (RootTag::Id, _) => Setup::begin(inst, index, &members).map(|(setup, send)| (Machine::Id(setup), send)),
                (RootTag::Ca, CaAlgorithm::P256) => Setup::begin(inst, index, &members).map(|(setup, send)| (Machine::Ca(setup), send)),
                (RootTag::Prf | RootTag::Enc | RootTag::Ca, _) => return,
            };
            match begun {
                Ok((machine, send)) => {
                    *lock(&entry.machine) = machine;
                    this.post(&inst, &entry, send);
                }
                Err(error) => entry.fail(&error),
            }
        });
    }

    /// Processes a setup message from the authenticated node `from`.
    ///
    /// # Errors
    /// [`RefusalCode::NotReady`] if this node has not started the setup; the peer retries. [`RefusalCode::Malformed`] if the engine refuses
    /// the message.
    pub async fn receive(self: &Arc<Self>, from: NodeIndex, body: &[u8]) -> Result<Vec<u8>, Refusal> {
        let malformed = |what: &str| Refusal::new(RefusalCode::Malformed, "inst(32) and a message of a setup", what);
        let (inst, message) = body.split_first_chunk::<32>().ok_or_else(|| malformed("fewer than 32 bytes"))?;
        let (inst, message) = (*inst, message.to_vec());
        let not_yet = || Refusal::new(RefusalCode::NotReady, "a setup of this name in progress", "none here").retry_after(200);
        let entry = self.entry(&inst).ok_or_else(not_yet)?;
        let this = Arc::clone(self);
        guarded(move || {
            let step = entry.receive(from, &message)?;
            if step.done {
                info!(root = entry.root.name(), "pairwise setup complete");
            }
            this.post(&inst, &entry, step.send);
            Ok(Vec::new())
        })
        .await?
    }

    /// The digest of a finished setup, which is the value of `setup` in Ready.
    #[must_use]
    pub fn digest(&self, inst: &[u8; 32]) -> Option<[u8; 32]> {
        self.entry(inst)?.with_pairs(Pairs::digest)
    }

    /// Whether a setup is done; `None` where it has failed, or there is none of that name.
    pub(super) fn is_done(&self, inst: &[u8; 32]) -> Option<bool> {
        let entry = self.entry(inst)?;
        // A step holds the lock for up to seconds, and waiting for it here would stop Raft and every release on this thread.
        let machine = match entry.machine.try_lock() {
            Ok(machine) => machine,
            Err(TryLockError::WouldBlock) => return Some(false),
            Err(TryLockError::Poisoned(poisoned)) => poisoned.into_inner(),
        };
        match &*machine {
            Machine::Done(_) => Some(true),
            Machine::Beginning | Machine::Ca(_) | Machine::Id(_) => Some(false),
            Machine::Failed => None,
        }
    }

    /// Drops a setup that nobody waits for any more.
    pub(super) fn forget(&self, inst: &[u8; 32]) {
        lock(&self.by_inst).retain(|(known, _)| known != inst);
    }

    /// Takes the secrets out of a finished setup.
    #[must_use]
    pub fn take(&self, inst: &[u8; 32]) -> Option<Pairs> {
        let entry = self.entry(inst)?;
        let mut machine = lock(&entry.machine);
        match std::mem::replace(&mut *machine, Machine::Failed) {
            Machine::Done(pairs) => {
                lock(&self.by_inst).retain(|(known, _)| known != inst);
                Some(pairs)
            }
            other => {
                *machine = other;
                None
            }
        }
    }

    fn entry(&self, inst: &[u8; 32]) -> Option<Arc<Entry>> {
        lock(&self.by_inst).iter().find(|(known, _)| known == inst).map(|(_, entry)| Arc::clone(entry))
    }

    fn post(&self, inst: &[u8; 32], entry: &Entry, send: Vec<Outgoing>) {
        for Outgoing { to, bytes } in send {
            let Some(seat) = entry.members.get(&to) else { continue };
            let body = bytes.expose(|bytes| [inst.as_slice(), bytes].concat());
            let peer_message = PeerMessage { seat: *seat, path: PATH_PEER_SIGN_SETUP, body: SecretBytes::take(body) };
            self.runtime.spawn(deliver(Arc::clone(&self.peers), peer_message, SEND_FOR));
        }
    }
}

impl Entry {
    fn receive(&self, from: NodeIndex, message: &[u8]) -> Result<Step, Refusal> {
        let mut machine = lock(&self.machine);
        let outcome = match &mut *machine {
            Machine::Beginning => {
                return Err(Refusal::new(RefusalCode::NotReady, "a setup in progress", "it only begins").retry_after(200));
            }
            // The peer retransmitted because the first answer was lost.
            Machine::Done(_) => return Ok(Step { send: Vec::new(), done: false }),
            Machine::Failed => return Err(Refusal::new(RefusalCode::SignRun, "a setup in progress", "it has failed")),
            Machine::Ca(setup) => step(setup, from, message).map(|(send, done)| (send, done.map(Pairs::Ca))),
            Machine::Id(setup) => step(setup, from, message).map(|(send, done)| (send, done.map(Pairs::Id))),
        };
        match outcome {
            Ok((send, done)) => {
                let step = Step { send, done: done.is_some() };
                if let Some(pairs) = done {
                    *machine = Machine::Done(pairs);
                }
                Ok(step)
            }
            Err(EcdsaError::Duplicate { .. }) => Ok(Step { send: Vec::new(), done: false }),
            Err(error) => {
                let ends = error.ends_run();
                if ends {
                    *machine = Machine::Failed;
                }
                drop(machine);
                self.report(&error, ends);
                Err(Refusal::new(RefusalCode::Malformed, "a message of this setup", error.to_string()))
            }
        }
    }

    fn fail(&self, error: &EcdsaError) {
        *lock(&self.machine) = Machine::Failed;
        self.report(error, true);
    }

    fn report(&self, error: &EcdsaError, ended: bool) {
        let culprit = error.culprit().map(|index| index.0);
        if culprit.is_some() {
            metrics::misbehaved(self.root);
        }
        if ended {
            // This node posts no Ready, so the attempt times out and the next one starts afresh.
            error!(root = self.root.name(), node = self.index.0, ?culprit, %error, "pairwise setup failed");
        } else {
            warn!(root = self.root.name(), node = self.index.0, ?culprit, %error, "message of a pairwise setup dropped");
        }
    }

    fn with_pairs<T>(&self, use_it: impl FnOnce(&Pairs) -> T) -> Option<T> {
        match &*lock(&self.machine) {
            Machine::Done(pairs) => Some(use_it(pairs)),
            Machine::Beginning | Machine::Ca(_) | Machine::Id(_) | Machine::Failed => None,
        }
    }
}

type Stepped<G> = (Vec<Outgoing>, Option<Pairwise<G>>);

fn step<G: EcdsaGroup>(setup: &mut Setup<G>, from: NodeIndex, message: &[u8]) -> Result<Stepped<G>, EcdsaError> {
    setup.receive(from, message).map(|progress| (progress.send, progress.done))
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ports::Later;

    struct Unreachable;

    impl Peers for Unreachable {
        fn post(&self, _: Seat, _: &'static str, _: Vec<u8>, _: Duration) -> Later<Result<Vec<u8>, Refusal>> {
            Box::pin(std::future::pending())
        }

        fn latency(&self, _: Seat) -> Option<Duration> {
            None
        }
    }

    #[tokio::test]
    async fn the_poll_of_a_setup_does_not_wait_for_its_step() {
        let setups = Setups::new(Arc::new(Unreachable), Handle::current());
        let entry = Arc::new(Entry { root: RootTag::Id, index: NodeIndex(1), members: Members::new(), machine: Machine::Failed.into() });
        lock(&setups.by_inst).push(([1; 32], Arc::clone(&entry)));
        let step = lock(&entry.machine);
        assert_eq!(setups.is_done(&[1; 32]), Some(false));
        drop(step);
        assert_eq!(setups.is_done(&[1; 32]), None);
    }
}
