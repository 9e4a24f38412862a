//! Group commit of release intents.
//!
//! Intents that arrive while a proposal is in flight are proposed together in the next one. Module `pace` decides when.
//!
//! Owns: the batch, its waiters, and this node's signature over it (ADR 0032, 0037).
//! Never: answers before this node has applied the entry.
//! Source: architecture.md §6; ADR 0002 (batching), 0031, 0060.

mod pace;

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use dstack_protocol::command::{Command, CommandAnswer};
use dstack_protocol::intent_batch::IntentBatch;
use dstack_protocol::limits::INTENT_BATCH_MAX;
use dstack_protocol::receipt::Receipt;
use dstack_protocol::release::{Intent, Mode};
use dstack_protocol::state::State;
use dstack_protocol::{ClusterId, NodeIndex, Refusal, RefusalCode};
use dstack_threshold::node_key::NodeKey;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::Instant;

use self::pace::Pace;
use crate::mailbox::full;
use crate::metrics;
use crate::ports::{Log, read};
use crate::receipt_cache::ReceiptCache;

/// Name in refusals and metrics.
pub const NAME: &str = "recorder";
/// Limit on intents queued behind the batches in flight.
pub const QUEUE_MAX: usize = 4096;
pub const IN_FLIGHT_MAX: usize = 4;
pub const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(5);
/// How long this node may lag behind the leader before the request is refused.
const APPLY_TIMEOUT: Duration = Duration::from_millis(2500);
/// How long a receipt may lag behind the state: one flush, on a busy disk. A rebuild then waits as long for its turn.
const RECEIPT_TIMEOUT: Duration = Duration::from_millis(500);
/// The pause after the rebuild of a receipt, as a multiple of its duration. The rate limit does not count repeated requests.
const REBUILD_PAUSE_FACTOR: u32 = 3;

struct Waiting {
    intent: Intent,
    statement_id: Option<[u8; 32]>,
    reply: oneshot::Sender<Result<Receipt, Refusal>>,
}

/// Rebuilds a receipt from the audit log when the cache lacks it, as after a restart. It blocks.
pub type Rebuild = Arc<dyn Fn(&Intent) -> Option<Receipt> + Send + Sync>;

/// Signs batches in the name of this node.
#[derive(Clone)]
pub struct Author {
    pub cluster_id: ClusterId,
    pub node_key: Arc<NodeKey>,
}

impl Author {
    /// The signed command that records `batch`. `index` is this node's. A legacy-mode intent comes with the statement id of its evidence.
    #[must_use]
    pub fn command(&self, index: NodeIndex, batch: Vec<(Intent, Option<[u8; 32]>)>) -> Command {
        let named = batch.iter().filter(|(intent, _)| intent.mode != Mode::Client);
        let statements = named.map(|(_, statement_id)| statement_id.unwrap_or_default()).collect();
        let intents = batch.into_iter().map(|(intent, _)| intent).collect();
        let mut batch = IntentBatch { coordinator: index, sig: [0; 64], intents, statements };
        batch.sig = self.node_key.sign(&batch.signature().signed_bytes(&self.cluster_id));
        Command::Intents(batch)
    }

    /// This node's index in the applied state.
    fn index(&self, log: &dyn Log) -> Result<NodeIndex, Refusal> {
        let key = self.node_key.public();
        let admitted = |state: &State| state.seats.values().find(|row| row.node_key == key).map(|row| row.index);
        read(log, admitted)?.ok_or_else(|| Refusal::new(RefusalCode::NotAdmitted, "a node that was admitted", "one that waits for it"))
    }
}

/// Handle to the queue of intents. Clones share the queue.
#[derive(Clone)]
pub struct Recorder {
    shared: Arc<Shared>,
}

struct Shared {
    author: Author,
    log: Arc<dyn Log>,
    receipt_cache: Arc<ReceiptCache>,
    rebuild: Rebuild,
    /// The right to rebuild a receipt.
    rebuilding: Arc<Semaphore>,
    batch: Mutex<Batch>,
    /// Signals a new intent in the queue.
    queued: Notify,
    /// One for each proposal that may be in flight.
    places: Arc<Semaphore>,
}

#[derive(Default)]
struct Batch {
    queue: VecDeque<Waiting>,
    /// Whether a task takes batches from the queue.
    has_proposer: bool,
    pace: Pace,
}

impl Recorder {
    #[must_use]
    pub fn new(author: Author, log: Arc<dyn Log>, receipt_cache: Arc<ReceiptCache>, rebuild: Rebuild) -> Self {
        Self {
            shared: Arc::new(Shared {
                author,
                log,
                receipt_cache,
                rebuild,
                rebuilding: Arc::new(Semaphore::new(1)),
                batch: Mutex::default(),
                queued: Notify::new(),
                places: Arc::new(Semaphore::new(IN_FLIGHT_MAX)),
            }),
        }
    }

    /// Queues `intent` at once. The future yields its receipt when it is committed and applied here. `statement_id` identifies the evidence
    /// in legacy mode. Must be called inside a tokio runtime.
    ///
    /// # Errors
    /// [`RefusalCode::Overloaded`] if the queue is full or others' receipts are being rebuilt, the log's refusal, or a refusal that reports an unknown outcome.
    pub fn record(&self, intent: Intent, statement_id: Option<[u8; 32]>) -> impl Future<Output = Result<Receipt, Refusal>> + Send + use<> {
        let (reply, answer) = oneshot::channel();
        let begin = {
            let mut batch = self.shared.batch();
            if batch.queue.len() >= QUEUE_MAX {
                // The receiver is still held here, so this cannot fail.
                let _ = reply.send(Err(full(NAME)));
                false
            } else {
                batch.queue.push_back(Waiting { intent, statement_id, reply });
                !std::mem::replace(&mut batch.has_proposer, true)
            }
        };
        self.shared.queued.notify_one();
        if begin {
            // A separate task proposes, so that a cancelled caller does not affect the other waiters.
            tokio::spawn(take_batches(Arc::clone(&self.shared)));
        }
        async move { answer.await.unwrap_or_else(|_| Err(crate::mailbox::gone(NAME))) }
    }

    /// The current state, for tests.
    #[must_use]
    pub fn observed(&self) -> Observed {
        Observed { queued: self.shared.batch().queue.len(), in_flight: IN_FLIGHT_MAX - self.shared.places.available_permits() }
    }
}

/// Snapshot of a recorder.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Observed {
    pub queued: usize,
    /// The number of proposals in flight.
    pub in_flight: usize,
}

/// Proposes batches until the queue is empty.
async fn take_batches(shared: Arc<Shared>) {
    loop {
        shared.gather().await;
        let Ok(place) = Arc::clone(&shared.places).acquire_owned().await else { return };
        let batch: Vec<Waiting> = {
            let mut batch = shared.batch();
            let count = batch.queue.len().min(INTENT_BATCH_MAX);
            batch.has_proposer = count > 0;
            batch.queue.drain(..count).collect()
        };
        if batch.is_empty() {
            return;
        }
        let pause = shared.batch().pace.overlap_after(batch.len());
        let proposed = tokio::spawn(propose(Arc::clone(&shared), batch, place));
        let _committed_or_slow = tokio::time::timeout(pause, proposed).await;
    }
}

async fn propose(shared: Arc<Shared>, batch: Vec<Waiting>, _place: OwnedSemaphorePermit) {
    metrics::batch(batch.len());
    let began = Instant::now();
    let intents = || batch.iter().map(|waiting| (waiting.intent.clone(), waiting.statement_id)).collect();
    let answer = match shared.author.index(&*shared.log) {
        Ok(index) => {
            let propose = || shared.log.propose(shared.author.command(index, intents()), PROPOSAL_TIMEOUT.saturating_sub(began.elapsed()));
            match propose().await {
                // The leader died with the batch. The log records an intent once, so the next leader can be asked without the clients.
                Err(unknown) if unknown.code == RefusalCode::DeadlineExceeded && began.elapsed() < PROPOSAL_TIMEOUT * 4 / 5 => {
                    propose().await.or(Err(unknown))
                }
                answer => answer,
            }
        }
        Err(refusal) => Err(refusal),
    };
    metrics::stage("record", began.elapsed());
    shared.note_commit(began, batch.len());
    shared.answer(batch, answer);
}

impl Shared {
    fn batch(&self) -> MutexGuard<'_, Batch> {
        // The batch is consistent after every statement, so poisoning can be ignored.
        self.batch.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn note_commit(&self, began: Instant, intents: usize) {
        let mut batch = self.batch();
        let concurrent = intents.saturating_add(batch.queue.len());
        batch.pace.note_commit(began, Instant::now(), concurrent);
    }

    /// Waits for the intents that are expected soon.
    async fn gather(&self) {
        let Some((count, until)) = self.batch().pace.expected(Instant::now()) else { return };
        let gathered = async {
            while self.batch().queue.len() < count {
                self.queued.notified().await;
            }
        };
        let _gathered_or_late = tokio::time::timeout_at(until, gathered).await;
    }

    fn answer(self: &Arc<Self>, batch: Vec<Waiting>, answer: Result<CommandAnswer, Refusal>) {
        let answer = match answer {
            Ok(answer) if answer.outcomes.len() == batch.len() => answer,
            Ok(answer) => {
                let code = answer.outcomes.first().and_then(|outcome| RefusalCode::from_number(outcome.code));
                let refusal =
                    Refusal::new(code.unwrap_or(RefusalCode::Internal), "one outcome per intent", format!("{}", answer.outcomes.len()));
                return batch.into_iter().for_each(|waiting| reply(waiting, Err(refusal.clone())));
            }
            Err(refusal) => return batch.into_iter().for_each(|waiting| reply(waiting, Err(refusal.clone()))),
        };
        let (mut lagging, size) = (Vec::new(), answer.size);
        for (waiting, outcome) in batch.into_iter().zip(answer.outcomes) {
            match RefusalCode::from_number(outcome.code) {
                None if outcome.code == 0 => match self.receipt_cache.receipt(&waiting.intent) {
                    Some(receipt) if receipt.size >= size => reply(waiting, Ok(receipt)),
                    _ => lagging.push((waiting, outcome.pos)),
                },
                code => {
                    let code = code.unwrap_or(RefusalCode::Internal);
                    let got = match code {
                        RefusalCode::RateLimited => "one above the rate; nothing was recorded".to_owned(),
                        _ => format!("rejected at position {}", outcome.pos),
                    };
                    let refusal = Refusal::new(code, "an intent that the log accepts", got);
                    reply(waiting, Err(refusal.retry_after(outcome.retry_after_ms)));
                }
            }
        }
        if lagging.is_empty() {
            return;
        }
        let shared = Arc::clone(self);
        tokio::spawn(async move {
            // The receipt of a repeated intent is old. This node must still see every revocation that came before the repetition.
            let mut applied = shared.log.applied();
            let is_behind = || read(&*shared.log, |state| state.size < size).unwrap_or(false);
            if tokio::time::timeout(APPLY_TIMEOUT, async { while is_behind() && applied.changed().await.is_ok() {} }).await.is_err() {
                return lagging.into_iter().for_each(|(waiting, pos)| reply(waiting, Err(behind(pos))));
            }
            let posted_by = Instant::now() + RECEIPT_TIMEOUT;
            for (waiting, pos) in lagging {
                let shared = Arc::clone(&shared);
                tokio::spawn(async move {
                    let receipt = shared.receipt(&waiting.intent, pos, posted_by).await;
                    reply(waiting, receipt);
                });
            }
        });
    }

    /// The receipt of an intent that this node has applied.
    async fn receipt(&self, intent: &Intent, pos: u64, posted_by: Instant) -> Result<Receipt, Refusal> {
        let mut applied = self.log.applied();
        let posted = async {
            loop {
                if let Some(receipt) = self.receipt_cache.receipt(intent) {
                    return Ok(receipt);
                }
                applied.changed().await.map_err(|_| crate::mailbox::gone("raft"))?;
            }
        };
        // The state shows an entry shortly before its leaves are durable and its receipts are cached. Waiting is cheaper than rebuilding.
        let turn = async {
            tokio::time::sleep_until(posted_by).await;
            tokio::time::timeout(RECEIPT_TIMEOUT, Arc::clone(&self.rebuilding).acquire_owned()).await.ok()?.ok()
        };
        tokio::select! {
            biased;
            receipt = posted => receipt,
            turn = turn => self.rebuilt(intent, turn.ok_or_else(|| full(NAME))?).await.ok_or_else(|| behind(pos)),
        }
    }

    /// Rebuilds and caches a receipt off the runtime's thread, and passes the turn on after a pause.
    async fn rebuilt(&self, intent: &Intent, turn: OwnedSemaphorePermit) -> Option<Receipt> {
        if let Some(receipt) = self.receipt_cache.receipt(intent) {
            return Some(receipt);
        }
        let (rebuild, intent, began) = (Arc::clone(&self.rebuild), intent.clone(), Instant::now());
        let receipt = dstack_runtime::blocking::spawn(move || rebuild(&intent)).await.ok().flatten();
        self.receipt_cache.post(receipt.iter().cloned().collect());
        let pause = began.elapsed().min(RECEIPT_TIMEOUT).saturating_mul(REBUILD_PAUSE_FACTOR);
        tokio::spawn(async move {
            tokio::time::sleep(pause).await;
            drop(turn);
        });
        receipt
    }
}

fn reply(waiting: Waiting, answer: Result<Receipt, Refusal>) {
    // The caller may have stopped waiting.
    let _ = waiting.reply.send(answer);
}

fn behind(pos: u64) -> Refusal {
    Refusal::new(RefusalCode::NotYet, format!("position {pos} applied"), "this node is behind").retry_after(200)
}
