//! Bounded cache of approvals.
//!
//! Denials are not cached.

use dstack_protocol::UnixMillis;
use dstack_protocol::bounded::FifoMap;

use crate::answer::Allowed;

/// Capacity of the cache. The oldest approval is evicted first.
const LEASES_MAX: usize = 8192;

/// Approvals by the digest of their request.
#[derive(Default)]
pub(crate) struct Leases {
    by_question: FifoMap<[u8; 32], Allowed, LEASES_MAX>,
}

impl Leases {
    /// The approval, if its lease is valid. A lease that ends too far in the future is invalid too, because the clock was set back.
    pub(crate) fn get(&self, request_digest: &[u8; 32], now: UnixMillis, lease_ms: u64) -> Option<Allowed> {
        let allowed = self.by_question.get(request_digest)?;
        (now < allowed.until && allowed.until.0 <= now.0.saturating_add(lease_ms)).then(|| allowed.clone())
    }

    pub(crate) fn put(&mut self, request_digest: [u8; 32], allowed: Allowed) {
        self.by_question.insert(request_digest, allowed);
    }

    /// Ends a lease after a denial.
    pub(crate) fn end(&mut self, request_digest: &[u8; 32]) {
        self.by_question.remove(request_digest);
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
        leases.put([1; 32], allowed(100));
        assert!(leases.get(&[1; 32], UnixMillis(99), 100).is_some());
        assert!(leases.get(&[1; 32], UnixMillis(100), 100).is_none(), "over");
        assert!(leases.get(&[1; 32], UnixMillis(0), 50).is_none(), "the clock was set back");
        leases.end(&[1; 32]);
        assert!(leases.get(&[1; 32], UnixMillis(99), 100).is_none());
        for number in 0..=LEASES_MAX as u64 {
            let mut request_digest = [0; 32];
            request_digest[..8].copy_from_slice(&number.to_be_bytes());
            leases.put(request_digest, allowed(100));
        }
        assert!(leases.by_question.count() <= LEASES_MAX);
    }
}
