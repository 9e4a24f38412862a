//! Maps with a fixed capacity, for tables whose keys a peer chooses.
//!
//! Owns: the two eviction orders. Never: reads a clock; a user whose entries expire stores the expiry in the value.

use std::borrow::Borrow;
use std::collections::{HashMap, VecDeque};
use std::hash::Hash;

/// Map that keeps the keys of its last `MAX` insertions. Reading or overwriting an entry does not extend its life.
#[derive(Debug)]
pub struct FifoMap<K, V, const MAX: usize> {
    entries: HashMap<K, V>,
    oldest_first: VecDeque<K>,
}

impl<K, V, const MAX: usize> Default for FifoMap<K, V, MAX> {
    fn default() -> Self {
        Self { entries: HashMap::new(), oldest_first: VecDeque::new() }
    }
}

impl<K: Eq + Hash + Clone, V, const MAX: usize> FifoMap<K, V, MAX> {
    /// Returns the value of `key`, unless it was evicted or removed.
    pub fn get(&self, key: &K) -> Option<&V> {
        self.entries.get(key)
    }

    /// Sets the value of `key`. A new key evicts the oldest one from a full map.
    pub fn insert(&mut self, key: K, value: V) {
        self.extend([(key, value)]);
    }

    /// Removes `key` in constant time. Its place in the eviction order remains, so it is evicted early if it is inserted again.
    pub fn remove(&mut self, key: &K) {
        self.entries.remove(key);
    }

    /// Removes entries from the oldest on, while `is_expired` holds.
    pub fn expire(&mut self, is_expired: impl Fn(&V) -> bool) {
        while let Some(key) = self.oldest_first.pop_front_if(|key| self.entries.get(key).is_none_or(&is_expired)) {
            self.entries.remove(&key);
        }
        if self.entries.is_empty() {
            *self = Self::default();
        }
    }

    /// Number of entries, at most `MAX`.
    pub fn count(&self) -> usize {
        self.entries.len()
    }
}

impl<K: Eq + Hash + Clone, V, const MAX: usize> Extend<(K, V)> for FifoMap<K, V, MAX> {
    fn extend<I: IntoIterator<Item = (K, V)>>(&mut self, entries: I) {
        for (key, value) in entries {
            if self.entries.insert(key.clone(), value).is_none() {
                self.oldest_first.push_back(key);
            }
        }
        let excess = self.oldest_first.len().saturating_sub(MAX);
        for key in self.oldest_first.drain(..excess) {
            self.entries.remove(&key);
        }
    }
}

/// Map of at most `MAX` entries (`MAX ≥ 2`) that evicts the least recently used ones.
///
/// Recency is approximated by two generations. Every use moves an entry to the young one. When that has `MAX / 2` entries, it replaces the
/// old one.
#[derive(Debug)]
pub struct LruMap<K, V, const MAX: usize> {
    young: HashMap<K, V>,
    old: HashMap<K, V>,
}

impl<K, V, const MAX: usize> Default for LruMap<K, V, MAX> {
    fn default() -> Self {
        Self { young: HashMap::new(), old: HashMap::new() }
    }
}

impl<K: Eq + Hash, V, const MAX: usize> LruMap<K, V, MAX> {
    /// Returns the value of `key` and marks it as recently used.
    pub fn get<Q: Eq + Hash + ?Sized>(&mut self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        if let Some((key, value)) = self.old.remove_entry(key) {
            self.insert(key, value);
        }
        self.young.get(key)
    }

    /// Sets the value of `key` and marks it as recently used.
    pub fn insert(&mut self, key: K, value: V) {
        if self.young.len() >= MAX / 2 {
            self.old = std::mem::take(&mut self.young);
        }
        self.old.remove(&key);
        self.young.insert(key, value);
    }

    /// Removes `key` from both generations.
    pub fn remove(&mut self, key: &K) {
        self.young.remove(key);
        self.old.remove(key);
    }

    /// Number of entries, at most `MAX`.
    pub fn count(&self) -> usize {
        self.young.len().saturating_add(self.old.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fifo_evicts_the_oldest_key_even_if_it_was_overwritten() {
        let mut map = FifoMap::<u8, char, 2>::default();
        map.extend([(1, 'a'), (2, 'b'), (1, 'c')]);
        assert_eq!(map.get(&1), Some(&'c'));
        map.insert(3, 'd');
        assert_eq!([1, 2, 3].map(|key| map.get(&key).copied()), [None, Some('b'), Some('d')]);
    }

    #[test]
    fn fifo_stays_bounded_when_keys_are_removed_and_inserted_again() {
        let mut map = FifoMap::<u8, (), 4>::default();
        for key in 0..100 {
            map.insert(key % 7, ());
            map.remove(&(key % 3));
            assert!(map.count() <= 4 && map.oldest_first.len() <= 4);
        }
    }

    #[test]
    fn lru_keeps_an_entry_while_it_is_used() {
        let mut map = LruMap::<u8, u8, 8>::default();
        for key in 0..100 {
            map.insert(key, key);
            assert_eq!(map.get(&0), Some(&0));
            assert!(map.count() <= 8);
        }
        map.remove(&0);
        assert_eq!([0, 1, 99].map(|key| map.get(&key).copied()), [None, None, Some(99)]);
    }
}
