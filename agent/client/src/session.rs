//! Client session: a TLS key with evidence over a recent beacon.
//!
//! Owns: the session's connections, the beacon for the next request, and the expiry of session and beacon.
//! Source: threshold.md §2.2. Nodes refuse a session after 3600 s of log time.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use dstack_protocol::UnixMillis;
use dstack_protocol::rpc::BeaconAnswer;
use dstack_ratls::CertifiedIdentity;
use tokio::time::Instant;

use crate::channel::Channel;

/// How long a session is used, of the 3600 s of log time that nodes accept.
pub(crate) const SESSION_USE: Duration = Duration::from_secs(50 * 60);
/// Validity of a session's certificate.
pub(crate) const SESSION_LIFETIME: Duration = Duration::from_secs(3600);
/// How long a beacon is used after it was fetched. It may be 30 s old by then, and older if the node lags; nodes accept 120 s.
const BEACON_USE: Duration = Duration::from_secs(45);

/// A session with its connections.
pub(crate) struct Session {
    pub(crate) identity: Arc<CertifiedIdentity>,
    pub(crate) channel: Channel,
    made_at: UnixMillis,
    beacon: Mutex<Option<CachedBeacon>>,
}

/// A beacon, when it was fetched, and the index of the node that sent it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CachedBeacon {
    pub(crate) beacon: BeaconAnswer,
    pub(crate) fetched: Instant,
    pub(crate) from: usize,
}

impl Session {
    pub(crate) fn new(identity: Arc<CertifiedIdentity>, channel: Channel, beacon: CachedBeacon, now: UnixMillis) -> Self {
        Self { identity, channel, made_at: now, beacon: Mutex::new(Some(beacon)) }
    }

    /// Whether the session may begin another request. A clock that jumped back ends it as well.
    pub(crate) fn is_usable(&self, now: UnixMillis) -> bool {
        now >= self.made_at && u128::from(now.since(self.made_at)) < SESSION_USE.as_millis()
    }

    /// The stored beacon, if it is recent enough for a new request.
    pub(crate) fn beacon(&self) -> Option<BeaconAnswer> {
        let kept = *self.kept();
        kept.filter(|kept| kept.fetched.elapsed() < BEACON_USE).map(|kept| kept.beacon)
    }

    pub(crate) fn keep_beacon(&self, beacon: CachedBeacon) {
        *self.kept() = Some(beacon);
    }

    /// Drops the stored beacon; returns the index of the node that sent it.
    pub(crate) fn forget_beacon(&self) -> Option<usize> {
        self.kept().take().map(|kept| kept.from)
    }

    fn kept(&self) -> MutexGuard<'_, Option<CachedBeacon>> {
        // Plain data, consistent even if a thread panicked while it held the lock.
        self.beacon.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
