//! Execution of the operators' action that prunes the audit log.
//!
//! Every step can be repeated, so a node that crashed in the middle finishes at its next start. Never: deletes a record at or after the
//! action's head, or one of an earlier lineage.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use dstack_audit::{CertifiedHead, SignerSet};
use dstack_protocol::governance::Object;
use dstack_protocol::log::{CosignedTreeHead, Head};
use dstack_protocol::state::State;
use dstack_protocol::{RefusalCode, Wire as _};

use super::files::AuditFiles;

/// Heads of checkpoints that stay although their records go. The stored snapshot and the export are useless without theirs.
const CHECKPOINTS_KEPT: usize = 16;

/// The head in the latest action of the operators, if that action was applied in the lineage that begins at `start`.
pub(super) fn ordered(state: &State, start: u64) -> Option<CosignedTreeHead> {
    let action = &state.governance.proofs.get(&Object::AuditLog)?.action;
    CosignedTreeHead::decode(&action.body).ok().filter(|cosigned| cosigned.head.size > start)
}

/// Verifies that the signers of its time cosigned the head, so that the operators' archives are of this log.
pub(super) fn certify(state: &State, cosigned: &CosignedTreeHead) -> anyhow::Result<CertifiedHead> {
    let Head { members_version, size, .. } = cosigned.head;
    let members = state.members.get(&members_version).filter(|members| (members.from_size..=state.size).contains(&size));
    let members = members.with_context(|| format!("this log has no head of size {size} under members version {members_version}"))?;
    Ok(SignerSet::new(members_version, state.genesis.f, members.signers.clone())?.certify(&state.genesis.cluster_id(), cosigned)?)
}

impl AuditFiles {
    /// Deletes the files that hold only records under `head`, with their frontiers and heads. Heads from `heads_needed` on stay.
    pub(super) fn prune(&self, head: &Head, heads_needed: u64) -> anyhow::Result<()> {
        match self.frontier_at(head.size) {
            // Proofs of the records that stay begin here.
            Ok(frontier) if frontier.root() == head.log_root => self.store(&frontier)?,
            Ok(_) => bail!("the records on this disk do not lead to the root of the cosigned head; keep the disk as evidence"),
            // This node was away at that size.
            Err(refusal) if refusal.code == RefusalCode::RecordNotKept => {}
            Err(refusal) => bail!("{refusal}"),
        }
        self.log.prune(self.start.size()..head.size)?;
        let first_kept = self.bounds().0.min(head.size);
        self.remove_frontiers_before(first_kept)?;
        self.remove_heads_before(first_kept.min(heads_needed))
    }

    fn remove_heads_before(&self, bound: u64) -> anyhow::Result<()> {
        let remove = |path: &Path| std::fs::remove_file(path).with_context(|| format!("cannot remove {}", path.display()));
        let mut checkpoints = BTreeSet::new();
        for (size, path) in self.head_files().filter(|(size, _)| self.start.size() < *size && *size < bound) {
            let cosigned = std::fs::read(&path).ok().and_then(|bytes| CosignedTreeHead::decode(&bytes).ok());
            if cosigned.is_some_and(|cosigned| cosigned.head.state_root == [0; 32]) {
                remove(&path)?;
                continue;
            }
            checkpoints.insert((size, path));
            if checkpoints.len() > CHECKPOINTS_KEPT
                && let Some((_, oldest)) = checkpoints.pop_first()
            {
                remove(&oldest)?;
            }
        }
        Ok(())
    }

    /// The files of the cosigned tree heads with their sizes, in no order.
    pub(super) fn head_files(&self) -> impl Iterator<Item = (u64, PathBuf)> {
        let entries = std::fs::read_dir(self.data_dir.join("certificates")).into_iter().flatten().flatten();
        entries.filter_map(|entry| Some((entry.file_name().to_str()?.strip_suffix(".cert")?.parse().ok()?, entry.path())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::audit::files::tests::World;

    /// Stores a head for every hundredth record. Those up to 2000 are of checkpoints.
    fn with_heads(world: World) -> World {
        let dir = world.dir.path().join("certificates");
        std::fs::create_dir(&dir).unwrap();
        for mut cosigned in (1..=8000).filter_map(|size| world.head(size)) {
            cosigned.head.state_root = [u8::from(cosigned.head.size <= 2000); 32];
            std::fs::write(dir.join(format!("{}.cert", cosigned.head.size)), cosigned.encode()).unwrap();
        }
        world
    }

    fn hundreds(world: &World) -> BTreeSet<u64> {
        world.files.head_files().map(|(size, _)| size / 100).collect()
    }

    #[test]
    fn old_files_go_and_the_rest_can_still_be_proved() {
        let world = with_heads(World::of(8000));
        for _repeated in 0..2 {
            world.files.prune(&world.head(4500).unwrap().head, 3700).unwrap();
            assert_eq!(world.files.bounds(), (4000, 8000));
            assert_eq!(hundreds(&world), (5..=20).chain(37..=80).collect());
            assert_eq!((world.proves(3999), world.proves(4500)), (Err(RefusalCode::RecordNotKept), Ok(4600)));
        }
    }

    #[test]
    fn nothing_goes_under_a_head_of_another_log() {
        let world = with_heads(World::of(8000));
        let other = Head { log_root: [1; 32], ..world.head(4500).unwrap().head };
        assert!(world.files.prune(&other, u64::MAX).unwrap_err().to_string().contains("do not lead to the root"));
        assert_eq!((world.files.bounds(), hundreds(&world).len()), ((0, 8000), 80));
    }
}
