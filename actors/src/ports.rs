//! Ports: the interfaces through which the actors reach the rest of a node.
//!
//! The node implements them over Raft, RA-TLS and the TEE device.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use dstack_attest::VerifiedIdentity;
use dstack_protocol::command::{Command, CommandAnswer};
use dstack_protocol::state::State;
use dstack_protocol::{Refusal, RefusalCode, Seat, UnixMillis};
use tokio::sync::watch;

/// A boxed future that may move between threads.
pub type Later<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// The replicated log and the state applied here.
pub trait Log: Send + Sync {
    /// Proposes a command through the current leader, and waits for at most `timeout`.
    fn propose(&self, command: Command, timeout: Duration) -> Later<Result<CommandAnswer, Refusal>>;
    /// Calls `read` with the applied state, which is `None` before genesis. `read` must be short, because it blocks `apply`.
    ///
    /// # Errors
    /// [`RefusalCode::Fork`] or [`RefusalCode::Internal`] once nothing may be decided from the state any more.
    fn show(&self, read: &mut dyn FnMut(Option<&State>)) -> Result<(), Refusal>;
    /// The size of the last snapshot that the state was restored from, or 0. It takes no lock, so it may be called during [`Self::show`].
    fn received_size(&self) -> u64;

    /// Changes with each applied command.
    fn applied(&self) -> watch::Receiver<u64>;
    /// Changes at least with each accepted command that is not a release. Tasks that search all apps wait for this.
    fn changes(&self) -> watch::Receiver<u64> {
        self.applied()
    }
    /// Waits until no crash of this node can lose an applied record.
    fn secure_records(&self) -> Later<Result<(), Refusal>> {
        Box::pin(std::future::ready(Ok(())))
    }
    /// Whether this node leads, as far as it knows.
    fn leads(&self) -> bool;
}

/// Reads a value from the applied state.
///
/// # Errors
/// [`RefusalCode::NoGenesis`], or why the state cannot be read.
pub fn read<T>(log: &dyn Log, read: impl FnOnce(&State) -> T) -> Result<T, Refusal> {
    let mut read = Some(read);
    let mut out = None;
    log.show(&mut |state| {
        if let (Some(state), Some(read)) = (state, read.take()) {
            out = Some(read(state));
        }
    })?;
    out.ok_or_else(|| Refusal::new(RefusalCode::NoGenesis, "an applied genesis", "an empty log").retry_after(500))
}

/// Transport to the other nodes.
pub trait Peers: Send + Sync {
    /// Sends `body` to `path` of the node at `seat`. A refusal of the peer is returned unchanged.
    fn post(&self, seat: Seat, path: &'static str, body: Vec<u8>, timeout: Duration) -> Later<Result<Vec<u8>, Refusal>>;
    /// As [`Self::post`], for a request whose answer waits for a commit. Its response time counts only from `due`.
    fn post_held(
        &self,
        seat: Seat,
        path: &'static str,
        body: Vec<u8>,
        timeout: Duration,
        _due: Later<()>,
    ) -> Later<Result<Vec<u8>, Refusal>> {
        self.post(seat, path, body, timeout)
    }
    /// Smoothed response time of that node; `None` if it was not reached recently.
    fn latency(&self, seat: Seat) -> Option<Duration>;
}

/// The cosigned tree heads that this node has.
pub trait CertifiedHeads: Send + Sync {
    /// Whether a cosigned tree head covers the beacon at leaf `pos`.
    fn certifies_beacon(&self, pos: u64) -> bool;
}

/// This node's TEE device. Calls block, so they are made on a blocking thread.
pub trait Evidence: Send + Sync {
    /// Produces evidence over `report_data`.
    ///
    /// # Errors
    /// The device's error message.
    fn evidence(&self, report_data: [u8; 64]) -> Result<Vec<u8>, String>;
}

/// Verifies untrusted evidence with the collateral bundle of the given id. The implementation must contain panics of the parser.
pub type VerifyEvidence = Arc<dyn Fn(&[u8], &[u8; 32], UnixMillis) -> Result<Arc<VerifiedIdentity>, Refusal> + Send + Sync>;

/// Verifies the evidence of a node: its platform identity for the seat, its measurement, and its binding to `report_data`.
pub type VerifyNodeEvidence = Arc<dyn Fn(Seat, &[u8], &[u8; 64]) -> Result<(), Refusal> + Send + Sync>;

/// The node's clock.
pub type Now = Arc<dyn Fn() -> UnixMillis + Send + Sync>;

/// Fills a buffer from the operating system.
///
/// # Errors
/// [`RefusalCode::Internal`]: without randomness nothing secret is made.
pub(crate) fn random<const N: usize>() -> Result<[u8; N], Refusal> {
    let mut out = [0u8; N];
    getrandom::fill(&mut out)
        .map_err(|error| Refusal::new(RefusalCode::Internal, "randomness of the operating system", error.to_string()))?;
    Ok(out)
}

/// A secret filled from the operating system.
///
/// # Errors
/// [`RefusalCode::Internal`].
pub(crate) fn random_secret<const N: usize>() -> Result<dstack_secret::Secret<N>, Refusal> {
    dstack_secret::Secret::try_from_fn(|bytes: &mut [u8; N]| getrandom::fill(bytes))
        .map_err(|error| Refusal::new(RefusalCode::Internal, "randomness of the operating system", error.to_string()))
}
