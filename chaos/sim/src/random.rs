//! The simulator's draws. The generator is SplitMix64, whose state fits into an atomic that `getrandom` can use without a lock.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

pub(crate) struct Stream(AtomicU64);

pub(crate) static SIMULATOR: Stream = Stream::new();

impl Stream {
    pub(crate) const fn new() -> Self {
        Self(AtomicU64::new(0))
    }

    pub(crate) fn seed(&self, seed: u64) {
        self.0.store(seed, Relaxed);
        self.0.store(self.draw(), Relaxed);
    }

    pub(crate) fn draw(&self) -> u64 {
        let z = self.0.fetch_add(0x9e37_79b9_7f4a_7c15, Relaxed);
        let z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }
}

/// A number from `low` to `high`, both included.
pub(crate) fn between(low: u64, high: u64) -> u64 {
    low + SIMULATOR.draw() % (high - low + 1)
}

pub(crate) fn chance(percent: u64) -> bool {
    between(1, 100) <= percent
}

pub(crate) fn pick<T: Clone>(items: &[T]) -> T {
    items[between(1, items.len() as u64) as usize - 1].clone()
}

pub(crate) fn shuffled<T>(mut items: Vec<T>) -> Vec<T> {
    for last in 1..items.len() {
        items.swap(last, between(0, last as u64) as usize);
    }
    items
}

pub(crate) fn bytes<const N: usize>() -> [u8; N] {
    std::array::from_fn(|_| SIMULATOR.draw() as u8)
}
