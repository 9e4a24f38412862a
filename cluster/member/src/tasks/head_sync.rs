//! Periodic fetch of the cosigned tree heads that this node lacks for its beacons.

use std::sync::Arc;
use std::time::Duration;

use crate::tree_heads::TreeHeads;

const FETCH_EVERY: Duration = Duration::from_secs(1);

pub(crate) async fn run(heads: Arc<TreeHeads>) {
    loop {
        heads.fetch_missing().await;
        tokio::time::sleep(FETCH_EVERY).await;
    }
}
