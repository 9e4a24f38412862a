//! The choice of dstack's key epochs for a request.
//!
//! Source: dstack/0.6.7.md §4, §5.

use dstack_protocol::authorization::KeyEpochs;
use dstack_prpc::RpcError;

/// Refuses an epoch after the current one with upstream's text. A request that names no epoch means the current one.
pub(super) fn select(root_epoch: Option<u32>, app_epoch: Option<u32>, current: KeyEpochs) -> Result<KeyEpochs, RpcError> {
    let (root, app) = (root_epoch.unwrap_or(current.root), app_epoch.unwrap_or(current.app));
    if root > current.root {
        return Err(RpcError::refused(format!("root epoch {root} is not active; the current one is {}", current.root)));
    }
    if app > current.app {
        return Err(RpcError::refused(format!("requested app epoch is not active: expected {}, got {app}", current.app)));
    }
    Ok(KeyEpochs { root, app })
}
