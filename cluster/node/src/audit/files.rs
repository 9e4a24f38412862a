//! Pages and inclusion proofs from the files of the audit log.
//!
//! A proof needs the hashes of all other records. `frontiers/<size>` holds the Merkle frontier every few thousand records, so a proof reads
//! only from the frontier before its record to the cosigned head after it. Every call blocks. Never: vouches for a file; clients verify.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

use anyhow::Context as _;
use dstack_audit::{Frontier, inclusion_proof, leaf_hash};
use dstack_ledger::Leaf;
use dstack_protocol::audit::{AuditPage, AuditProof, PAGE_PART_BYTES, PAGE_RECORDS_MAX};
use dstack_protocol::limits::{CHECKPOINT_EVERY_LEAVES, INTENT_BATCH_MAX};
use dstack_protocol::log::{CosignedTreeHead, RECORD_BYTES, Record, RecordKind};
use dstack_protocol::{Refusal, RefusalCode, Wire as _};
use dstack_raft::audit_log::AuditLog;

use crate::adapters::files::write_durably;

/// Folder of the frontiers in the data folder.
pub(crate) const FRONTIERS: &str = "frontiers";
/// Records between two stored frontiers.
const FRONTIER_EVERY: u64 = 2048;
/// Records that are read for one frontier, and again up to the head of one proof. Heads are at most [`CHECKPOINT_EVERY_LEAVES`] apart.
const SCAN_RECORDS_MAX: u64 = 3 * CHECKPOINT_EVERY_LEAVES;

/// The cosigned tree head of a size, if this node has it.
pub(crate) type HeadAt<'a> = &'a dyn Fn(u64) -> Option<CosignedTreeHead>;

/// The audit log of the present lineage.
pub(crate) struct AuditFiles {
    pub(super) log: AuditLog,
    pub(super) data_dir: PathBuf,
    /// The frontier at which the lineage begins.
    pub(super) start: Frontier,
    /// Sizes of the stored frontiers.
    frontiers: Mutex<BTreeSet<u64>>,
}

impl AuditFiles {
    pub(crate) fn open(log: AuditLog, data_dir: &Path, start: Frontier) -> Self {
        let names = std::fs::read_dir(data_dir.join(FRONTIERS)).into_iter().flatten().flatten();
        let sizes = names.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).filter(|size| *size > start.size()).collect();
        Self { log, data_dir: data_dir.to_owned(), start, frontiers: Mutex::new(sizes) }
    }

    /// The leaf at `pos`, for a receipt.
    pub(crate) fn leaf(&self, pos: u64) -> Option<Leaf> {
        self.log.read_range(pos, 1, 1 << 20).ok()?.into_iter().find(|leaf| leaf.pos == pos)
    }

    /// Position of the oldest record, and size of the log.
    pub(super) fn bounds(&self) -> (u64, u64) {
        let kept = self.log.kept();
        let size = kept.last().map_or(0, |run| run.end);
        (kept.iter().find(|run| run.end > self.start.size()).map_or(size, |run| run.start.max(self.start.size())), size)
    }

    /// At most `count` records from `from` on, with the heads that end at them.
    pub(crate) fn page(&self, from: u64, count: usize, certified_size: u64, head_at: HeadAt<'_>) -> Result<AuditPage, Refusal> {
        let (first_kept, size) = self.bounds();
        let mut page = AuditPage { first_kept, size, certified_size, records: Vec::new(), heads: Vec::new() };
        if count == 0 || from < first_kept {
            return Ok(page);
        }
        let (mut record_bytes, mut head_bytes) = (0, 0);
        self.scan(from, |record, leaf| {
            record_bytes += RECORD_BYTES + 4 + leaf.body.len();
            page.records.push((record, leaf.body));
            if let Some(cosigned) = head_after(&record, head_at) {
                head_bytes += 2 + cosigned.encode().len();
                page.heads.push(cosigned);
            }
            page.records.len() < count.min(PAGE_RECORDS_MAX) && record_bytes.max(head_bytes) < PAGE_PART_BYTES
        })?;
        Ok(page)
    }

    /// The inclusion proof of the record at `pos` under the first cosigned head that covers it.
    pub(crate) fn proof(&self, pos: u64, head_at: HeadAt<'_>) -> Result<AuditProof, Refusal> {
        let mut frontier = self.frontier_at(pos)?;
        let (mut leaves, mut found) = (Vec::new(), None);
        self.scan(pos, |record, leaf| {
            leaves.push(leaf_hash(&leaf.record));
            found = head_after(&record, head_at);
            found.is_none() && record.pos.saturating_sub(pos) < SCAN_RECORDS_MAX
        })?;
        let cosigned = found.ok_or_else(|| not_kept(format!("record {pos} and those up to a cosigned head")))?;
        let nodes = frontier.append_batch(&leaves).map_err(internal)?;
        if (frontier.size(), frontier.root()) != (cosigned.head.size, cosigned.head.log_root) {
            return Err(internal(format!("the records do not lead to the cosigned head of size {}", cosigned.head.size)));
        }
        Ok(AuditProof { path: inclusion_proof(&nodes, pos, frontier.size()).map_err(internal)?, cosigned })
    }

    /// The frontier of the first `size` records, computed from the stored one before it.
    pub(crate) fn frontier_at(&self, size: u64) -> Result<Frontier, Refusal> {
        let missing = || not_kept(format!("the records before {size}, back to a stored frontier"));
        let stored = self.frontiers().range(..=size).next_back().copied();
        let mut frontier = match stored {
            None => self.start.clone(),
            Some(at) => {
                let bytes = std::fs::read(self.frontier_path(at)).map_err(internal)?;
                Frontier::decode(&bytes)
                    .ok()
                    .filter(|read| read.size() == at)
                    .ok_or_else(|| internal(format!("frontier {at} is damaged")))?
            }
        };
        match size.checked_sub(frontier.size()) {
            Some(0) => {}
            Some(1..=SCAN_RECORDS_MAX) => {
                self.scan(frontier.size(), |_, leaf| frontier.append(leaf_hash(&leaf.record)).is_ok() && frontier.size() < size)?;
            }
            Some(_) | None => return Err(missing()),
        }
        if frontier.size() == size { Ok(frontier) } else { Err(missing()) }
    }

    /// Stores `frontier` if the last stored one is far behind, or lies before a gap.
    pub(super) fn note(&self, frontier: &Frontier) -> anyhow::Result<()> {
        let last = self.frontiers().last().copied().unwrap_or(self.start.size());
        let is_before_gap = self.log.kept().last().is_some_and(|run| last < run.start && run.start <= frontier.size());
        if is_before_gap || frontier.size().saturating_sub(last) >= FRONTIER_EVERY { self.store(frontier) } else { Ok(()) }
    }

    pub(super) fn store(&self, frontier: &Frontier) -> anyhow::Result<()> {
        write_durably(&self.frontier_path(frontier.size()), &frontier.encode())?;
        self.frontiers().insert(frontier.size());
        Ok(())
    }

    pub(super) fn remove_frontiers_before(&self, size: u64) -> anyhow::Result<()> {
        let sizes: Vec<u64> = self.frontiers().range(..size).copied().collect();
        for size in sizes {
            self.frontiers().remove(&size);
            let path = self.frontier_path(size);
            std::fs::remove_file(&path).with_context(|| format!("cannot remove {}", path.display()))?;
        }
        Ok(())
    }

    fn scan(&self, from: u64, mut visit: impl FnMut(Record, Leaf) -> bool) -> Result<(), Refusal> {
        let mut decoded = Ok(());
        let each = |leaf: Leaf| Record::decode(&leaf.record).map_err(|error| decoded = Err(error)).is_ok_and(|record| visit(record, leaf));
        self.log.scan(from, each).map_err(internal)?;
        decoded.map_err(internal)
    }

    fn frontier_path(&self, size: u64) -> PathBuf {
        self.data_dir.join(FRONTIERS).join(size.to_string())
    }

    fn frontiers(&self) -> MutexGuard<'_, BTreeSet<u64>> {
        self.frontiers.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The head that ends at `record`. Heads are signed only after a beacon, a checkpoint, or the entry that crosses a multiple of
/// [`CHECKPOINT_EVERY_LEAVES`] (threshold.md §2.6), so no folder is listed and few files are tried.
fn head_after(record: &Record, head_at: HeadAt<'_>) -> Option<CosignedTreeHead> {
    let size = record.pos.saturating_add(1);
    let may_cross = size >= CHECKPOINT_EVERY_LEAVES && size % CHECKPOINT_EVERY_LEAVES <= INTENT_BATCH_MAX as u64 + 1;
    let is_due = may_cross || matches!(record.kind, RecordKind::Beacon | RecordKind::Checkpoint);
    is_due.then(|| head_at(size)).flatten().filter(|cosigned| cosigned.head.size == size)
}

fn not_kept(expected: String) -> Refusal {
    Refusal::new(RefusalCode::RecordNotKept, expected, "they are not on this node's disk")
}

/// The cause may name paths of the host, so it goes to the log only.
fn internal(cause: impl std::fmt::Display) -> Refusal {
    tracing::debug!(reason = %cause, "the audit log cannot be read");
    Refusal::new(RefusalCode::Internal, "readable files of the audit log", "damaged ones, or ones that were pruned just now")
}

#[cfg(test)]
pub(super) mod tests {
    use dstack_audit::{MemoryTree, root_at, verify_inclusion};
    use dstack_protocol::log::{Head, body_hash};
    use dstack_protocol::{Epoch, UnixMillis};

    use super::*;

    /// A log in files of 1000 records, of which every hundredth is a beacon.
    pub(in crate::audit) struct World {
        pub(in crate::audit) dir: tempfile::TempDir,
        pub(in crate::audit) files: AuditFiles,
        pub(in crate::audit) tree: MemoryTree,
    }

    impl World {
        pub(in crate::audit) fn of(size: u64) -> Self {
            let dir = tempfile::tempdir().unwrap();
            let log = AuditLog::with_segment_size(dir.path().join("audit"), None, 4096).unwrap();
            let (files, mut tree) = (AuditFiles::open(log, dir.path(), Frontier::new()), MemoryTree::new());
            for first in (0..size).step_by(1000) {
                let leaves: Vec<Leaf> = (first..first + 1000).map(leaf).collect();
                for leaf in &leaves {
                    tree.append(leaf_hash(&leaf.record)).unwrap();
                }
                files.log.append(&leaves).unwrap();
                files.note(tree.frontier()).unwrap();
            }
            Self { dir, files, tree }
        }

        pub(in crate::audit) fn head(&self, size: u64) -> Option<CosignedTreeHead> {
            let head = Head { members_version: 0, size, log_root: root_at(&self.tree, size).ok()?, state_root: [0; 32] };
            size.is_multiple_of(100).then_some(CosignedTreeHead { head, signatures: Vec::new() })
        }

        pub(in crate::audit) fn proves(&self, pos: u64) -> Result<u64, RefusalCode> {
            let AuditProof { cosigned, path } = self.files.proof(pos, &|size| self.head(size)).map_err(|refusal| refusal.code)?;
            verify_inclusion(&leaf_hash(&leaf(pos).record), pos, cosigned.head.size, &path, &cosigned.head.log_root).unwrap();
            Ok(cosigned.head.size)
        }
    }

    fn leaf(pos: u64) -> Leaf {
        let (kind, body) = (if pos % 100 == 99 { RecordKind::Beacon } else { RecordKind::Intent }, vec![7; 600]);
        let record = Record { pos, log_time: UnixMillis(0), epoch: Epoch(0), kind, outcome: 0, body_hash: body_hash(kind, &body) };
        Leaf { pos, record: record.encode(), body }
    }

    #[test]
    fn a_proof_reads_only_from_the_frontier_before_its_record() {
        let world = World::of(8000);
        assert_eq!([0, 99, 100, 2999, 3000, 7999].map(|pos| world.proves(pos)), [100, 100, 200, 3000, 3100, 8000].map(Ok));
        assert_eq!([8000, u64::MAX].map(|pos| world.proves(pos)), [Err(RefusalCode::RecordNotKept); 2]);
        std::fs::remove_file(world.dir.path().join(format!("audit/{0:020}/audit-{0:020}.seg", 0))).unwrap();
        assert_eq!((world.proves(2999), world.proves(4500)), (Err(RefusalCode::Internal), Ok(4600)));
    }

    #[test]
    fn a_head_is_found_after_the_batch_that_crosses_a_checkpoint_position() {
        let head = |size| Head { members_version: 0, size, log_root: [0; 32], state_root: [1; 32] };
        let any = |size| Some(CosignedTreeHead { head: head(size), signatures: Vec::new() });
        let is_found = |size: u64| head_after(&Record::decode(&leaf(size - 1).record).unwrap(), &any).is_some();
        assert_eq!([7, 9999, 10_001, 20_256, 20_299].map(is_found), [false, false, true, true, false]);
    }

    #[test]
    fn a_page_is_bounded_and_has_its_heads() {
        let world = World::of(2000);
        let page = |from, count| world.files.page(from, count, 0, &|size| world.head(size)).unwrap();
        let sizes = |page: AuditPage| (page.records.len(), page.heads.iter().map(|cosigned| cosigned.head.size).collect::<Vec<_>>());
        assert_eq!(sizes(page(950, 150)), (150, vec![1000, 1100]));
        assert_eq!((sizes(page(5, 0)), sizes(page(u64::MAX, 9))), ((0, vec![]), (0, vec![])));
        assert_eq!(page(0, usize::MAX).records.len(), PAGE_PART_BYTES.div_ceil(RECORD_BYTES + 604));
    }
}
