//! An allocator that counts the heap of the simulated processes, without that of the simulator and of their disks.
#![expect(unsafe_code, reason = "a global allocator is an unsafe trait")]

use std::alloc::{GlobalAlloc, Layout, System};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

#[global_allocator]
static ALLOCATOR: Counting = Counting;

static IS_COUNTING: AtomicBool = AtomicBool::new(false);
static ALLOCATIONS: AtomicU64 = AtomicU64::new(0);
static LIVE_BYTES: AtomicU64 = AtomicU64::new(0);

/// Runs `work`, and counts its allocations or not.
pub(crate) fn counted<T>(counts: bool, work: impl FnOnce() -> T) -> T {
    let before = IS_COUNTING.swap(counts, Relaxed);
    let result = work();
    IS_COUNTING.store(before, Relaxed);
    result
}

pub(crate) fn allocations() -> u64 {
    ALLOCATIONS.load(Relaxed)
}

pub(crate) fn live_bytes() -> u64 {
    LIVE_BYTES.load(Relaxed)
}

/// Each block ends with one more byte, which tells whether it was counted.
struct Counting;

fn with_tag(layout: Layout) -> Option<Layout> {
    Layout::from_size_align(layout.size() + 1, layout.align()).ok()
}

// SAFETY: every block comes from `System` with the caller's alignment and one more byte, and goes back with the same layout.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the size is not zero.
        let block = with_tag(layout).map_or(std::ptr::null_mut(), |tagged| unsafe { System.alloc(tagged) });
        if !block.is_null() {
            let counts = IS_COUNTING.load(Relaxed);
            // SAFETY: this is the block's last byte.
            unsafe { block.add(layout.size()).write(counts.into()) };
            if counts {
                ALLOCATIONS.fetch_add(1, Relaxed);
                LIVE_BYTES.fetch_add(layout.size() as u64, Relaxed);
            }
        }
        block
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: `alloc` wrote this byte, which lies beyond what the caller may use.
        if unsafe { block.add(layout.size()).read() } != 0 {
            LIVE_BYTES.fetch_sub(layout.size() as u64, Relaxed);
        }
        if let Some(tagged) = with_tag(layout) {
            // SAFETY: `alloc` made the block with this layout.
            unsafe { System.dealloc(block, tagged) };
        }
    }
}
