//! openraft's own storage suite, on every engine.
//!
//! The suite begins some logs at an index above 1, which no running node does: our store refuses that as a gap. [`Gapless`] purges
//! up to there first, so that the suite's further expectations can be checked.

use std::{io, ops::RangeBounds, sync::Arc, time::Duration};

use dstack_ledger::{ClusterDefinition, Effect, KmsMachine, Leaf};
use dstack_protocol::{Wire as _, command::Command};
use dstack_secret::Secret;
use dstack_storage::{EngineKind, LogStore, LogWriter, RecordKey, StoreConfig};
use dstack_test_keys::genesis;
use openraft::{
    LogState, RaftLogReader, StorageError,
    storage::{IOFlushed, RaftLogStorage},
    testing::log::{StoreBuilder, Suite},
};
use tempfile::TempDir;

use crate::{
    AppliedAt, AppliedObserver, LeafSink,
    apply::{State, StateMachine},
    disk::{Disk, LogStorage},
    leaf_writer::LeafWriter,
    types::{Entry, LogId, TypeConfig, Vote},
};

#[derive(Clone)]
struct Gapless(LogStorage);

impl RaftLogReader<TypeConfig> for Gapless {
    async fn try_get_log_entries<R>(&mut self, range: R) -> Result<Vec<Entry>, io::Error>
    where
        R: RangeBounds<u64> + Clone + std::fmt::Debug + Send,
    {
        self.0.try_get_log_entries(range).await
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<Entry>, io::Error> {
        self.0.limited_get_log_entries(start, end).await
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        self.0.read_vote().await
    }
}

impl RaftLogStorage<TypeConfig> for Gapless {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, io::Error> {
        self.0.get_log_state().await
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        self.0.save_vote(vote).await
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        self.0.save_committed(committed).await
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        self.0.read_committed().await
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + Send,
        I::IntoIter: Send,
    {
        let entries: Vec<Entry> = entries.into_iter().collect();
        if let (Some(first), LogState { last_log_id: None, .. }) = (entries.first(), self.0.get_log_state().await?)
            && first.log_id.index > 1
        {
            self.0.purge(LogId::new(first.log_id.leader_id, first.log_id.index - 1)).await?;
        }
        self.0.append(entries, callback).await
    }

    async fn truncate_after(&mut self, kept: Option<LogId>) -> Result<(), io::Error> {
        self.0.truncate_after(kept).await
    }

    async fn purge(&mut self, upto: LogId) -> Result<(), io::Error> {
        self.0.purge(upto).await
    }
}

struct Builder(EngineKind);

impl StoreBuilder<TypeConfig, Gapless, StateMachine, TempDir> for Builder {
    async fn build(&self) -> Result<(TempDir, Gapless, StateMachine), StorageError<TypeConfig>> {
        let dir = tempfile::tempdir().unwrap();
        let key = RecordKey::new(Secret::take(&mut [9; 32]));
        let disk = Disk::open(start_writer(LogStore::open(&StoreConfig::new(self.0, dir.path()), &key).unwrap())).unwrap();
        let state = Arc::new(State::new(machine_at_a_checkpoint(), dstack_protocol::Seat(1), [0; 32], dstack_ledger::start::Phase::Blank));
        let sink = LeafWriter::new(Box::new(Discard), disk.clone());
        let log = LogStorage::new(disk.clone(), state.watch_applied());
        Ok((dir, Gapless(log), StateMachine::new(state, disk, sink, Arc::new(Discard))))
    }
}

/// The suite takes snapshots anywhere. It applies no command, so a machine that is at a checkpoint stays there.
fn machine_at_a_checkpoint() -> KmsMachine {
    let definition = Arc::new(ClusterDefinition::new(&genesis::document(3).encode(), genesis::COLLATERAL).unwrap());
    let mut machine = KmsMachine::new(Arc::clone(&definition));
    machine.apply(&definition.command().encode());
    machine.apply(&Command::Checkpoint.encode());
    machine
}

/// A writer whose flushes run in a task, because the paused clock would jump while a thread works.
fn start_writer(store: LogStore) -> Arc<LogWriter> {
    let (writer, worker) = LogWriter::stepped(Arc::new(store), 1024);
    let writer = Arc::new(writer);
    let in_use = Arc::downgrade(&writer);
    tokio::spawn(async move {
        while in_use.strong_count() > 0 {
            tokio::time::sleep(Duration::from_millis(2)).await;
            while worker.turn() {}
        }
    });
    writer
}

struct Discard;

impl LeafSink for Discard {
    fn append(&mut self, _leaves: &[Leaf]) -> io::Result<()> {
        Ok(())
    }

    fn skip_to(&mut self, _size: u64) -> io::Result<()> {
        Ok(())
    }
}

impl AppliedObserver for Discard {
    fn applied(&self, _at: AppliedAt, _effects: Vec<Effect>) {}

    fn restored(&self, _index: u64) {}
}

async fn passes(engine: EngineKind) {
    Suite::<TypeConfig, Gapless, StateMachine, Builder, TempDir>::test_all(Builder(engine)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn memory_passes_the_storage_suite() {
    passes(EngineKind::Memory).await;
}

#[tokio::test(start_paused = true)]
async fn sled_passes_the_storage_suite() {
    passes(EngineKind::Sled).await;
}

#[tokio::test(start_paused = true)]
async fn redb_passes_the_storage_suite() {
    passes(EngineKind::Redb).await;
}
