//! Bounded cache of approvals.
//!
//! A denial answers no later request. It is remembered only so that an earlier approval that arrives late gets no lease.

use dstack_protocol::UnixMillis;
use dstack_protocol::bounded::FifoMap;

use crate::answer::Allowed;

/// Capacity of the cache. The oldest approval is evicted first.
const LEASES_MAX: usize = 8192;

/// Approvals by the digest of their request.
#[derive(Default)]
pub(crate) struct Leases {
    by_question: FifoMap<[u8; 32], Allowed, LEASES_MAX>,
    /// The serial number of each request's latest denial. The map is separate, so that denied guests evict no approval.
    denied: FifoMap<[u8; 32], u64, LEASES_MAX>,
    denials: u64,
}

impl Leases {
    /// The number of denials so far.
    pub(crate) fn denials(&self) -> u64 {
        self.denials
    }

    /// The approval, if its lease is valid. A lease that ends too far in the future is invalid too, because the clock was set back.
    pub(crate) fn get(&self, request_digest: &[u8; 32], now: UnixMillis, lease_ms: u64) -> Option<Allowed> {
        let allowed = self.by_question.get(request_digest)?;
        (now < allowed.until && allowed.until.0 <= now.0.saturating_add(lease_ms)).then(|| allowed.clone())
    }

    /// Stores an approval, unless an equal request was denied meanwhile. `denials_before` is [`Self::denials`] from before it was sent.
    pub(crate) fn put(&mut self, request_digest: [u8; 32], allowed: Allowed, denials_before: u64) {
        if self.denied.get(&request_digest).is_none_or(|denial| *denial <= denials_before) {
            self.by_question.insert(request_digest, allowed);
        }
    }

    /// Ends a lease after a denial.
    pub(crate) fn end(&mut self, request_digest: &[u8; 32]) {
        self.by_question.remove(request_digest);
        self.denials += 1;
        self.denied.insert(*request_digest, self.denials);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn allowed(until: u64) -> Allowed {
        Allowed { current: None, gateway_app_id: String::new(), until: UnixMillis(until) }
    }

    #[test]
    fn a_lease_ends_and_the_store_is_bounded() {
        let mut leases = Leases::default();
        leases.put([1; 32], allowed(100), 0);
        assert!(leases.get(&[1; 32], UnixMillis(99), 100).is_some());
        assert!(leases.get(&[1; 32], UnixMillis(100), 100).is_none(), "over");
        assert!(leases.get(&[1; 32], UnixMillis(0), 50).is_none(), "the clock was set back");
        leases.end(&[1; 32]);
        assert!(leases.get(&[1; 32], UnixMillis(99), 100).is_none());
        for number in 0..=LEASES_MAX as u64 {
            let mut request_digest = [0; 32];
            request_digest[..8].copy_from_slice(&number.to_be_bytes());
            leases.put(request_digest, allowed(100), 0);
        }
        assert!(leases.by_question.count() <= LEASES_MAX);
    }
}
