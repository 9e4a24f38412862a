//! redb 4 as an [`Engine`]: one file, `Durability::Immediate`, integrity check at every open.
//!
//! Never: redb's quick-repair mode, which trusts pages without verifying their checksums and returned corrupt entries in trials (ADR 0001).
//! Limits: redb does not verify page checksums on reads after the open, and a damaged newest commit slot makes it step back one commit
//! silently. [`crate::sealed`] detects both.

use std::fs;
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::{PoisonError, RwLock, RwLockReadGuard};

use redb::{Builder, Database, Durability, ReadableDatabase, ReadableTable, TableDefinition};

use super::{Batch, Engine, EngineConfig, EngineKind, Op, Page, PageBuilder, Record, check_space, guarded, sync_dir};
use crate::error::EngineError;
use crate::tree::Tree;

#[derive(Debug)]
pub struct RedbEngine {
    config: EngineConfig,
    database: RwLock<Option<Database>>,
}

impl RedbEngine {
    /// Opens or creates the database in `config.dir`. Every open verifies all checksums, which takes 18 ms for 24,500 entries of 512
    /// bytes.
    ///
    /// # Errors
    /// [`EngineError`]. A damaged file is refused and never repaired.
    pub fn open(config: &EngineConfig) -> Result<Self, EngineError> {
        let database = guarded(|| open_database(config))?;
        Ok(Self { config: config.clone(), database: RwLock::new(Some(database)) })
    }

    /// Path of the file in `dir`.
    pub fn path(dir: &Path) -> PathBuf {
        dir.join("redb")
    }

    fn with<T>(&self, run: impl FnOnce(&Database) -> Result<T, EngineError>) -> Result<T, EngineError> {
        let database: RwLockReadGuard<'_, Option<Database>> = self.database.read().unwrap_or_else(PoisonError::into_inner);
        let database = database.as_ref().ok_or(EngineError::Closed)?;
        guarded(|| run(database))
    }
}

impl Engine for RedbEngine {
    fn kind(&self) -> EngineKind {
        EngineKind::Redb
    }

    fn get(&self, tree: Tree, key: &[u8]) -> Result<Option<Vec<u8>>, EngineError> {
        self.with(|database| {
            let transaction = database.begin_read().map_err(failed)?;
            let table = transaction.open_table(definition(tree)).map_err(failed)?;
            let value = table.get(key).map_err(failed)?;
            Ok(value.map(|value| value.value().to_vec()))
        })
    }

    fn range(&self, tree: Tree, start: &[u8], end: Option<&[u8]>, page: Page) -> Result<Vec<Record>, EngineError> {
        if end.is_some_and(|end| end <= start) {
            return Ok(Vec::new());
        }
        self.with(|database| {
            let transaction = database.begin_read().map_err(failed)?;
            let table = transaction.open_table(definition(tree)).map_err(failed)?;
            let mut found = PageBuilder::new(page);
            for record in table.range::<&[u8]>(bounds(start, end)).map_err(failed)? {
                if found.is_full() {
                    break;
                }
                let (key, value) = record.map_err(failed)?;
                found.push(key.value().to_vec(), value.value().to_vec());
            }
            Ok(found.records)
        })
    }

    fn last(&self, tree: Tree) -> Result<Option<Record>, EngineError> {
        self.with(|database| {
            let transaction = database.begin_read().map_err(failed)?;
            let table = transaction.open_table(definition(tree)).map_err(failed)?;
            let last = table.last().map_err(failed)?;
            Ok(last.map(|(key, value)| (key.value().to_vec(), value.value().to_vec())))
        })
    }

    fn write(&self, batch: &Batch) -> Result<(), EngineError> {
        batch.check()?;
        check_space(&self.config.dir, batch.size_bytes(), self.config.reserve_bytes)?;
        self.with(|database| {
            let mut transaction = database.begin_write().map_err(failed)?;
            transaction.set_durability(Durability::Immediate).map_err(failed)?;
            for op in batch.ops() {
                match op {
                    Op::Put { tree, key, value } => {
                        let mut table = transaction.open_table(definition(*tree)).map_err(failed)?;
                        table.insert(key.as_slice(), value.as_slice()).map_err(failed)?;
                    }
                    Op::Delete { tree, key } => {
                        let mut table = transaction.open_table(definition(*tree)).map_err(failed)?;
                        table.remove(key.as_slice()).map_err(failed)?;
                    }
                    Op::DeleteRange { end: Some(end), start, .. } if end <= start => {}
                    Op::DeleteRange { tree, start, end } => {
                        let mut table = transaction.open_table(definition(*tree)).map_err(failed)?;
                        table.retain_in::<&[u8], _>(bounds(start, end.as_deref()), |_, _| false).map_err(failed)?;
                    }
                }
            }
            transaction.commit().map_err(failed)
        })
    }

    fn reopen(&self) -> Result<(), EngineError> {
        let mut database = self.database.write().unwrap_or_else(PoisonError::into_inner);
        guarded(|| {
            drop(database.take());
            *database = Some(open_database(&self.config)?);
            Ok(())
        })
    }
}

fn open_database(config: &EngineConfig) -> Result<Database, EngineError> {
    let io = |during| move |error: std::io::Error| EngineError::from_io(during, &error);
    fs::create_dir_all(&config.dir).map_err(io("create directory"))?;
    let path = RedbEngine::path(&config.dir);
    let is_new = !path.exists();
    let database = Builder::new()
        .set_cache_size(usize::try_from(config.cache_bytes).unwrap_or(usize::MAX))
        .set_check_integrity_on_open(true)
        .create(&path)
        .map_err(failed)?;
    // Reading a table that does not exist fails, so the first commit creates all of them.
    let transaction = database.begin_write().map_err(failed)?;
    for tree in Tree::ALL {
        transaction.open_table(definition(tree)).map_err(failed)?;
    }
    transaction.commit().map_err(failed)?;
    if is_new {
        sync_dir(&config.dir).map_err(io("sync directory"))?;
        if let Some(parent) = config.dir.parent() {
            sync_dir(parent).map_err(io("sync directory"))?;
        }
    }
    Ok(database)
}

fn definition(tree: Tree) -> TableDefinition<'static, &'static [u8], &'static [u8]> {
    TableDefinition::new(tree.as_str())
}

fn bounds<'a>(start: &'a [u8], end: Option<&'a [u8]>) -> (Bound<&'a [u8]>, Bound<&'a [u8]>) {
    (Bound::Included(start), end.map_or(Bound::Unbounded, Bound::Excluded))
}

fn failed(error: impl Into<redb::Error>) -> EngineError {
    match error.into() {
        redb::Error::Io(error) if error.kind() == std::io::ErrorKind::InvalidData => EngineError::Corrupt { detail: error.to_string() },
        redb::Error::Io(error) => EngineError::from_io("redb", &error),
        redb::Error::PreviousIo | redb::Error::DatabaseClosed => EngineError::Closed,
        redb::Error::DatabaseAlreadyOpen => EngineError::InUse { detail: redb::Error::DatabaseAlreadyOpen.to_string() },
        error => EngineError::Corrupt { detail: error.to_string() },
    }
}
