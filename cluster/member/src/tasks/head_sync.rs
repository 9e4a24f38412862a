//! Periodic exchange of the signatures and cosigned tree heads that were lost on their way.

use std::sync::Arc;
use std::time::Duration;

use crate::member::Member;

const SYNC_EVERY: Duration = Duration::from_secs(1);

pub(crate) async fn run(member: Arc<Member>) {
    loop {
        // The phase is read first, so that `received` is not that of a state from before the confirmation.
        let is_confirmed = member.confirmed();
        let Ok(received) = member.raft.with_state(|machine| machine.received().map(|head| head.size)) else { return };
        let confirmed_above = if is_confirmed { received.unwrap_or(0) } else { u64::MAX };
        tokio::join!(member.heads.fetch_missing(received), member.heads.sign_again(confirmed_above), tokio::time::sleep(SYNC_EVERY));
    }
}
