//! Refusals of a node that is not admitted: one that joins, is a spare, or has just been retired.
//!
//! Between nodes they are final. A guest must get a retryable code, because another node can serve it.

use dstack_protocol::{Refusal, RefusalCode};

/// Returns [`RefusalCode::NotReady`] if `refusal` means that this node is not admitted. Other refusals pass unchanged.
pub(crate) fn as_not_ready(refusal: Refusal) -> Refusal {
    match refusal.code {
        RefusalCode::NotAdmitted | RefusalCode::NotTheCoordinator | RefusalCode::SignAuthor => {
            Refusal::new(RefusalCode::NotReady, refusal.expected, format!("{} ({})", refusal.got, refusal.code)).retry_after(500)
        }
        _ => refusal,
    }
}
