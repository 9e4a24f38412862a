//! dstack's key epochs. The cluster rotates neither its roots nor an app's keys, so epoch 0 is the only one of each.
//!
//! Source: dstack/0.6.7.md §4, §5; ADR 0047.

use dstack_prpc::RpcError;

use super::GENERATION;

pub(super) const ROOT_EPOCH: u32 = GENERATION.0;
pub(super) const APP_EPOCH: u32 = 0;

/// Refuses a request for another epoch with upstream's text. A request that names no epoch means the current one.
pub(super) fn check(root_epoch: Option<u32>, app_epoch: Option<u32>) -> Result<(), RpcError> {
    if let Some(other) = root_epoch.filter(|epoch| *epoch != ROOT_EPOCH) {
        return Err(RpcError::refused(format!("root epoch {other} is not active; the current one is {ROOT_EPOCH}")));
    }
    if let Some(other) = app_epoch.filter(|epoch| *epoch != APP_EPOCH) {
        return Err(RpcError::refused(format!("requested app epoch is not active: expected {APP_EPOCH}, got {other}")));
    }
    Ok(())
}
