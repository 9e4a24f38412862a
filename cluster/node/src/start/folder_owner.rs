//! Ownership marker of the data folder: the file `owner`, with cluster and seat.
//!
//! The folder of another cluster, lineage or seat is refused before anything in it is read or written. This guards against a wrong path, not
//! against a hostile host.

use std::path::Path;

use anyhow::{Context as _, bail};
use dstack_protocol::{ClusterId, Seat};
use dstack_threshold::share_file::{FILE_BYTES, name_of};

use crate::adapters::files::write_durably;
use crate::start::identity::NODE_KEY_FILE;

pub(super) const FILE: &str = "owner";

/// Takes `data_dir` for this node, where nobody else has it.
///
/// # Errors
/// The text reports whose data it holds and what to do; nothing in it was changed.
pub(crate) fn claim(data_dir: &Path, cluster_id: &ClusterId, seat: Seat) -> anyhow::Result<()> {
    let own = format!("seat {seat} of cluster {cluster_id}");
    let path = data_dir.join(FILE);
    let owner = match std::fs::read_to_string(&path) {
        Ok(text) => Some(text.trim_end().chars().filter(|char| !char.is_control()).take(200).collect::<String>()),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => sealed_for(data_dir),
        Err(error) => return Err(error).with_context(|| format!("cannot read {}", path.display())),
    };
    match owner {
        Some(owner) if owner != own => bail!(
            "{} holds the data of {owner}, and this node is {own}; name this node's own folder in node.data_dir, or move that one away. \
             A recovery changes this id: its nodes begin with empty folders, and need cluster.recovery at every start",
            data_dir.display()
        ),
        _ if path.exists() => Ok(()),
        _ => write_durably(&path, format!("{own}\n").as_bytes()),
    }
}

/// The owner named by the sealed node key, for a folder without the marker.
fn sealed_for(data_dir: &Path) -> Option<String> {
    let name = name_of(std::fs::read(data_dir.join(NODE_KEY_FILE)).ok()?.get(..FILE_BYTES)?).ok()?;
    Some(format!("seat {} of cluster {}", name.index.0, name.cluster_id))
}

#[cfg(test)]
mod tests {
    use super::*;

    const OURS: ClusterId = ClusterId([1; 32]);

    #[test]
    fn a_folder_belongs_to_one_seat_of_one_cluster() {
        let dir = tempfile::tempdir().unwrap();
        claim(dir.path(), &OURS, Seat(3)).unwrap();
        claim(dir.path(), &OURS, Seat(3)).unwrap();
        for (cluster_id, seat) in [(ClusterId([2; 32]), Seat(3)), (OURS, Seat(2))] {
            let refused = claim(dir.path(), &cluster_id, seat).unwrap_err().to_string();
            assert!(refused.contains(&format!("holds the data of seat 3 of cluster {OURS}")), "{refused}");
            assert!(refused.contains("node.data_dir") && !refused.contains("ClusterId("), "{refused}");
        }
        claim(dir.path(), &OURS, Seat(3)).unwrap();
    }
}
