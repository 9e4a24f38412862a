//! Global allocator that overwrites every block before it is freed ([`Wiping`]).
//!
//! It is for processes whose libraries free secrets without wiping them: our own types wipe themselves, the libraries that make threshold
//! signatures do not do so everywhere (ADR 0017). Does not cover: stack, registers, blocks still in use, a process that is killed.

#![expect(unsafe_code, reason = "a global allocator is an unsafe trait; each block says why it is sound")]

use std::alloc::{GlobalAlloc, Layout, System};
use std::hint::black_box;

/// Passes every call on to `A` and overwrites a block with zeros before it is returned to `A`.
///
/// To grow a block, it allocates a new one and wipes the old one, even where `A` could have grown the block in place.
#[derive(Debug, Clone, Copy, Default)]
pub struct Wiping<A = System>(A);

impl Wiping<System> {
    pub const fn system() -> Self {
        Self(System)
    }
}

impl<A> Wiping<A> {
    pub const fn over(inner: A) -> Self {
        Self(inner)
    }
}

// SAFETY: memory comes from `A`, which keeps the contract; a block is written to only while it is still allocated, within its layout.
// `realloc` is the trait's own: allocate, copy, deallocate.
unsafe impl<A: GlobalAlloc> GlobalAlloc for Wiping<A> {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller's layout is passed on.
        unsafe { self.0.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller's layout is passed on.
        unsafe { self.0.alloc_zeroed(layout) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: the block is allocated with this layout and nobody else uses it any more.
        unsafe { block.write_bytes(0, layout.size()) };
        // The compiler removes stores to memory that is freed right after; `black_box` hides that this pointer is such memory.
        // SAFETY: the same block and layout.
        unsafe { self.0.dealloc(black_box(block), layout) }
    }
}
