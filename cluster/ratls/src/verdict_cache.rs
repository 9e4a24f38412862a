//! Bounded cache of successful evidence verifications.
//!
//! The trust material is part of the key. Refusals are not cached, because they must not outlive new collateral.
//! Source: threshold.md §2.2 (verdicts cached until earliest expiry or a change of collateral).

use std::sync::Arc;

use dstack_protocol::UnixMillis;
use dstack_protocol::bounded::LruMap;

/// Capacity of the cache. An identity takes a few KiB.
pub const VERDICTS_MAX: usize = 1024;

type Key = [u8; 32];

/// Verdicts in two generations. One that was used in neither is evicted.
pub(crate) struct VerdictCache<V> {
    entries: LruMap<Key, Kept<V>, VERDICTS_MAX>,
}

struct Kept<V> {
    verdict: Arc<V>,
    expiry: UnixMillis,
}

impl<V> Default for VerdictCache<V> {
    fn default() -> Self {
        Self { entries: LruMap::default() }
    }
}

impl<V> VerdictCache<V> {
    /// The verdict of `key`, unless it has expired. The end of a TCB grace period counts as an expiry.
    pub(crate) fn find(&mut self, key: &Key, now: UnixMillis) -> Option<Arc<V>> {
        let kept = self.entries.get(key)?;
        if kept.expiry > now {
            return Some(Arc::clone(&kept.verdict));
        }
        self.entries.remove(key);
        None
    }

    /// Caches a verdict until `expiry`, and returns the number of cached verdicts.
    pub(crate) fn keep(&mut self, key: Key, verdict: &Arc<V>, expiry: UnixMillis) -> usize {
        self.entries.insert(key, Kept { verdict: Arc::clone(verdict), expiry });
        self.entries.count()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(number: usize) -> Key {
        let mut key = [0; 32];
        key[..8].copy_from_slice(&number.to_be_bytes());
        key
    }

    #[test]
    fn a_verdict_is_kept_to_its_expiry_and_not_beyond() {
        let mut verdicts = VerdictCache::default();
        verdicts.keep(key(1), &Arc::new(7), UnixMillis(100));
        assert_eq!(verdicts.find(&key(1), UnixMillis(99)).as_deref(), Some(&7));
        assert_eq!(verdicts.find(&key(2), UnixMillis(99)), None);
        assert_eq!(verdicts.find(&key(1), UnixMillis(100)), None);
        assert_eq!(verdicts.find(&key(1), UnixMillis(99)), None, "what expired is gone");
    }

    #[test]
    fn what_is_used_stays_and_the_rest_gives_way() {
        let mut verdicts = VerdictCache::default();
        let most = (0..10 * VERDICTS_MAX).map(|number| {
            let kept = verdicts.keep(key(number), &Arc::new(number), UnixMillis(100));
            assert!(verdicts.find(&key(0), UnixMillis(1)).is_some(), "{number}");
            kept
        });
        let most = most.max().unwrap_or_default();
        assert!((VERDICTS_MAX / 2..=VERDICTS_MAX).contains(&most), "{most}");
        assert!(verdicts.find(&key(1), UnixMillis(1)).is_none());
        assert!(verdicts.find(&key(10 * VERDICTS_MAX - 1), UnixMillis(1)).is_some());
    }
}
