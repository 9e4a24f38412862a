//! Limits on reads of the audit log, which anybody may ask for.
//!
//! They are apart from all other limits, so readers of the log take nothing from operators or guests. One read runs at a time, off the
//! runtime, and is followed by a pause of its own length: together they use at most half a processor. An answer counts until it is sent.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;

use axum::body::Bytes;
use dstack_protocol::policy::Rate;
use dstack_protocol::{Refusal, RefusalCode, UnixMillis};

use crate::limits::rates::{Budget, network};

const OF_SOURCE: Rate = Rate { per_second: 20, burst: 200 };
/// Reads that wait, run or are being sent: of one source, and of all.
const OPEN_OF_SOURCE_MAX: usize = 4;
const OPEN_MAX: usize = 64;

type OpenReads = Arc<Mutex<HashMap<IpAddr, usize>>>;

pub(crate) struct DiskReads {
    budget: Budget,
    open: OpenReads,
    turn: Arc<tokio::sync::Mutex<()>>,
}

impl Default for DiskReads {
    fn default() -> Self {
        Self { budget: Budget::of_each(OF_SOURCE), open: Arc::default(), turn: Arc::default() }
    }
}

impl DiskReads {
    /// Runs `read` for `source` in its turn.
    ///
    /// # Errors
    /// `RATE_LIMITED` or `OVERLOADED` with a wait, or the refusal of `read`.
    pub(crate) async fn run(
        &self,
        source: IpAddr,
        now: UnixMillis,
        read: impl FnOnce() -> Result<Vec<u8>, Refusal> + Send + 'static,
    ) -> Result<Bytes, Refusal> {
        self.budget.take(source, now)?;
        let mut answer = self.enter(network(source))?;
        let turn = Arc::clone(&self.turn).lock_owned().await;
        let (send, receive) = tokio::sync::oneshot::channel();
        // The thread holds the turn, so a caller who hangs up does not free it early.
        tokio::task::spawn_blocking(move || {
            let (_turn, began) = (turn, Instant::now());
            let _caller_left = send.send(read());
            std::thread::sleep(began.elapsed());
        });
        answer.bytes = receive.await.map_err(|_| Refusal::new(RefusalCode::Internal, "a read of the audit log", "it was aborted"))??;
        Ok(Bytes::from_owner(answer))
    }

    fn enter(&self, source: IpAddr) -> Result<Answer, Refusal> {
        let mut open = self.open.lock().unwrap_or_else(PoisonError::into_inner);
        if open.get(&source).is_some_and(|count| *count >= OPEN_OF_SOURCE_MAX) || open.values().sum::<usize>() >= OPEN_MAX {
            let expected = format!("{OPEN_OF_SOURCE_MAX} reads of the audit log at once of one source, and {OPEN_MAX} of all");
            return Err(Refusal::new(RefusalCode::Overloaded, expected, "more").retry_after(200));
        }
        *open.entry(source).or_default() += 1;
        Ok(Answer { bytes: Vec::new(), source, open: Arc::clone(&self.open) })
    }
}

/// An answer, which counts as an open read for as long as it is in memory.
struct Answer {
    bytes: Vec<u8>,
    source: IpAddr,
    open: OpenReads,
}

impl AsRef<[u8]> for Answer {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Answer {
    fn drop(&mut self) {
        let mut open = self.open.lock().unwrap_or_else(PoisonError::into_inner);
        open.entry(self.source).and_modify(|count| *count -= 1);
        open.retain(|_, count| *count > 0);
    }
}

#[cfg(test)]
mod tests {
    use dstack_test_cluster::run;

    use super::*;

    #[test]
    fn answers_that_are_not_taken_hold_up_their_own_source() {
        run(async {
            let reads = DiskReads::default();
            let ask = |source: u8| reads.run(IpAddr::from([10, 0, 0, source]), UnixMillis(1), || Ok(vec![1]));
            let mut unsent = Vec::new();
            for _ in 0..OPEN_OF_SOURCE_MAX {
                unsent.push(ask(1).await.unwrap());
            }
            assert_eq!(ask(1).await.unwrap_err().code, RefusalCode::Overloaded);
            assert_eq!(ask(2).await.unwrap(), [1].as_slice());
            unsent.pop();
            assert!(ask(1).await.is_ok());
        });
    }
}
