//! Asks Linux for huge pages behind large blocks.
//!
//! A page fault for each 4 KiB takes longer than what a load or a hash table then does with that memory. Small blocks get no huge pages: one
//! that is alive would keep 2 MiB resident.

use std::alloc::{GlobalAlloc, Layout};

/// jemalloc's `oversize_threshold` is the same, so these blocks have an arena of their own, and small ones never inherit the advice.
const MIN_BYTES: usize = 2 << 20;

pub(crate) struct HugePages<A>(pub(crate) A);

#[inline]
#[allow(unsafe_code)]
fn advised(block: *mut u8, bytes: usize) -> *mut u8 {
    #[cfg(target_os = "linux")]
    if bytes >= MIN_BYTES && !block.is_null() {
        // SAFETY: the range is a live block, which begins at a page. The advice changes no contents, and it does no harm if it is refused.
        unsafe { libc::madvise(block.cast(), bytes, libc::MADV_HUGEPAGE) };
    }
    block
}

// SAFETY: each call is passed on as it is.
#[allow(unsafe_code)]
unsafe impl<A: GlobalAlloc> GlobalAlloc for HugePages<A> {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        advised(unsafe { self.0.alloc(layout) }, layout.size())
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        advised(unsafe { self.0.alloc_zeroed(layout) }, layout.size())
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        unsafe { self.0.dealloc(block, layout) }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        advised(unsafe { self.0.realloc(block, layout, new_size) }, new_size)
    }
}
