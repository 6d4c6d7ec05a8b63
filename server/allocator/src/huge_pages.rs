//! Asks Linux to back the most recent large allocations with transparent huge pages.
//!
//! With 4 KiB pages, page faults take longer than loading data or building a hash table in that memory. But each `madvise` call
//! splits a mapping in three, and Linux allows a process only 65,530 mappings. A block needs the advice only until it is
//! filled, and keeps its huge pages afterwards. The advice is therefore temporary:
//!
//! 1. jemalloc marks all of its mappings `MADV_NOHUGEPAGE` (`thp:never`).
//! 2. A new block is advised, and noted in one of the few slots of the core that allocates it. Only the huge pages that lie
//!    wholly within the block are advised, so nothing beyond the requested bytes becomes resident.
//! 3. When the block is freed, or a newer one takes its slot, it is marked as in step 1 again. Its mapping then merges with its
//!    neighbours.

use std::alloc::{GlobalAlloc, Layout};

pub(crate) struct HugePages<A>(pub(crate) A);

// SAFETY: each call is forwarded unchanged to the inner allocator. `advise` may zero a block's last byte, and is called only
// when that byte is zero or uninitialised.
#[allow(unsafe_code)]
unsafe impl<A: GlobalAlloc> GlobalAlloc for HugePages<A> {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        unsafe { advise(self.0.alloc(layout), layout.size()) }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        unsafe { advise(self.0.alloc_zeroed(layout), layout.size()) }
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        withdraw(block, layout.size());
        unsafe { self.0.dealloc(block, layout) }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        withdraw(block, layout.size());
        let block = unsafe { self.0.realloc(block, layout, new_size) };
        if new_size > layout.size() { unsafe { advise(block, new_size) } } else { block }
    }
}

/// Requests huge pages for a newly allocated block with `madvise`, and returns the block.
///
/// # Safety
/// The block is null, or has `bytes` of which the last may be set to zero.
#[inline]
#[allow(unsafe_code)]
#[cfg_attr(not(target_os = "linux"), allow(unused_variables))]
unsafe fn advise(block: *mut u8, bytes: usize) -> *mut u8 {
    #[cfg(target_os = "linux")]
    if let Some(pages) = linux::Pages::within(block, bytes) {
        // Touch the block before `madvise` splits its mapping. Linux can merge the parts again only if they share an
        // `anon_vma`, which the first page fault creates.
        unsafe { block.add(bytes - 1).write_volatile(0) };
        pages.advise();
    }
    block
}

#[inline]
#[cfg_attr(not(target_os = "linux"), allow(unused_variables))]
fn withdraw(block: *mut u8, bytes: usize) {
    #[cfg(target_os = "linux")]
    if let Some(pages) = linux::Pages::within(block, bytes) {
        pages.withdraw();
    }
}

#[cfg(target_os = "linux")]
#[allow(unsafe_code)]
mod linux {
    use std::sync::LazyLock;
    use std::sync::atomic::Ordering::Relaxed;
    use std::sync::atomic::{AtomicU64, AtomicUsize};

    const PAGE_BYTES: usize = 2 << 20;
    /// Number of per-core rows in `SLOTS`, the table of ranges marked for huge pages. On larger machines, several cores share a
    /// row.
    const CORES: usize = 128;
    const SLOTS_PER_CORE: usize = 8;
    const COUNT_BITS: u32 = 28;

    /// The address ranges currently marked `MADV_HUGEPAGE`. Each entry is an encoded [`Pages`], or 0 if empty. The thread that
    /// removes an entry also unmarks its range. If the memory was reallocated by then, the new block merely gets no huge pages.
    static SLOTS: [[AtomicU64; SLOTS_PER_CORE]; CORES] = [const { [const { AtomicU64::new(0) }; SLOTS_PER_CORE] }; CORES];
    static TURN: AtomicUsize = AtomicUsize::new(0);

    /// Whether huge pages are enabled and jemalloc marks its mappings `MADV_NOHUGEPAGE`. Without that mark, an advised range
    /// would never merge with its neighbours again.
    static IS_ON: LazyLock<bool> = LazyLock::new(|| {
        let mode = std::fs::read_to_string("/sys/kernel/mm/transparent_hugepage/enabled");
        let is_overridden =
            std::env::var("_RJEM_MALLOC_CONF").is_ok_and(|settings| settings.split(',').any(|s| s.starts_with("thp:")));
        mode.is_ok_and(|mode| !mode.contains("[never]")) && !is_overridden
    });

    /// A range of huge pages. The high bits hold the number of the first page, and the lowest [`COUNT_BITS`] bits hold the page
    /// count.
    #[derive(Clone, Copy)]
    pub(super) struct Pages(u64);

    impl Pages {
        /// Returns the huge pages that lie wholly within a block and before its last byte, if there are any.
        #[inline]
        pub(super) fn within(block: *mut u8, bytes: usize) -> Option<Self> {
            if bytes <= PAGE_BYTES || block.is_null() {
                return None;
            }
            let first = block.addr().div_ceil(PAGE_BYTES);
            let count = (block.addr() + bytes - 1) / PAGE_BYTES - first;
            (count > 0).then_some(Self((first as u64) << COUNT_BITS | count as u64))
        }

        pub(super) fn advise(self) {
            // Initializing `IS_ON` allocates. Disable accounting, so that the allocation cannot fail if the current job has
            // been stopped.
            if !flightcache_guard::exempt(|| *IS_ON) {
                return;
            }
            self.mark(libc::MADV_HUGEPAGE);
            // SAFETY: the call has no preconditions.
            let slots = &SLOTS[usize::try_from(unsafe { libc::sched_getcpu() }).unwrap_or(0) % CORES];
            let free = slots.iter().find(|slot| slot.load(Relaxed) == 0);
            let older = free.unwrap_or_else(|| &slots[TURN.fetch_add(1, Relaxed) % SLOTS_PER_CORE]).swap(self.0, Relaxed);
            if older != 0 {
                Self(older).mark(libc::MADV_NOHUGEPAGE);
            }
        }

        pub(super) fn withdraw(self) {
            let take =
                |slot: &AtomicU64| slot.load(Relaxed) == self.0 && slot.compare_exchange(self.0, 0, Relaxed, Relaxed).is_ok();
            if SLOTS.as_flattened().iter().any(take) {
                self.mark(libc::MADV_NOHUGEPAGE);
            }
        }

        #[allow(clippy::cast_possible_truncation, reason = "both numbers were a `usize`")]
        fn mark(self, advice: libc::c_int) {
            let first = (self.0 >> COUNT_BITS) as usize;
            let count = (self.0 % (1 << COUNT_BITS)) as usize;
            // SAFETY: neither advice changes any contents, and it does no harm if it is refused.
            unsafe { libc::madvise(std::ptr::without_provenance_mut(first * PAGE_BYTES), count * PAGE_BYTES, advice) };
        }
    }
}
