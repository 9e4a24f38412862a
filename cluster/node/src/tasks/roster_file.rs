//! Reading of the operators' `roster.bin` whenever it changes, so that a node which knows no running seat needs no restart.

use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use dstack_member::known_seats::KnownSeats;
use dstack_protocol::Wire as _;
use dstack_protocol::roster::RosterProof;
use tracing::warn;

const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Adds the records of the file to `known`, unless it is missing or equals `last`.
pub(crate) fn learn(path: &Path, known: &KnownSeats, last: &mut Option<Vec<u8>>) {
    let mut bytes = Vec::new();
    let read = File::open(path).and_then(|file| file.take(RosterProof::BYTES_MAX as u64 + 1).read_to_end(&mut bytes));
    if read.is_err() || last.as_ref() == Some(&bytes) {
        return;
    }
    if let Err(code) = known.learn(&bytes) {
        warn!(%code, path = %path.display(), "these records are not signed by this cluster's operators, and are ignored");
    }
    *last = Some(bytes);
}

pub(crate) async fn follow(path: PathBuf, known: Arc<KnownSeats>) {
    let mut last = None;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        learn(&path, &known, &mut last);
    }
}
