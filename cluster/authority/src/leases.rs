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
    /// Each approval has the serial number of its request.
    by_question: FifoMap<[u8; 32], (u64, Allowed), LEASES_MAX>,
    /// The serial number of the latest denial. The map is separate, so that denied guests evict no approval. If they evict a denial, a late
    /// approval counts for the rest of its lease.
    denied: FifoMap<[u8; 32], u64, LEASES_MAX>,
    serial: u64,
}

impl Leases {
    /// Numbers a request before it is sent, because answers can arrive in another order.
    pub(crate) fn next_serial(&mut self) -> u64 {
        self.serial += 1;
        self.serial
    }

    /// The approval, if its lease is valid. A lease that ends too far in the future is invalid too, because the clock was set back.
    pub(crate) fn get(&self, request_digest: &[u8; 32], now: UnixMillis, lease_ms: u64) -> Option<Allowed> {
        let (_, allowed) = self.by_question.get(request_digest)?;
        (now < allowed.until && allowed.until.0 <= now.0.saturating_add(lease_ms)).then(|| allowed.clone())
    }

    /// Stores an approval, unless a denial or a later request's approval has overtaken it.
    pub(crate) fn put(&mut self, request_digest: [u8; 32], allowed: Allowed, serial: u64) {
        let approved = self.by_question.get(&request_digest).map(|(serial, _)| serial);
        if approved.max(self.denied.get(&request_digest)) < Some(&serial) {
            self.by_question.insert(request_digest, (serial, allowed));
        }
    }

    /// Ends a lease after a denial.
    pub(crate) fn end(&mut self, request_digest: &[u8; 32]) {
        self.by_question.remove(request_digest);
        let serial = self.next_serial();
        self.denied.insert(*request_digest, serial);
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
