//! Reading of the operators' `roster.bin` whenever it changes, so that a node which knows no running seat needs no restart.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use dstack_member::known_seats::KnownSeats;
use tracing::warn;

const POLL_INTERVAL: Duration = Duration::from_secs(2);

pub(crate) async fn follow(path: PathBuf, known: Arc<KnownSeats>) {
    // The start has read the file already.
    let mut last = std::fs::read(&path).ok();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let Some(bytes) = std::fs::read(&path).ok().filter(|bytes| Some(bytes) != last.as_ref()) else { continue };
        if let Err(code) = known.learn(&bytes) {
            warn!(%code, path = %path.display(), "these records are not signed by this cluster's operators, and are ignored");
        }
        last = Some(bytes);
    }
}
