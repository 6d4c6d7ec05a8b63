//! The allocator that charges allocations to the current thread's job, and refuses the allocations of stopped jobs.
//!
//! An allocator must not unwind. It returns null, the caller reports that to `handle_alloc_error`, and the hook there unwinds.

use std::alloc::{GlobalAlloc, Layout};
use std::io::Write as _;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::account::{Account, Charge};
use crate::armed::with_armed;
use crate::blocks::{self, ALIGN, INTERVAL_BYTES};
use crate::{Guard, exempt, initializer};

/// Number of bytes that a stopped job may still allocate, so that it can finish its current poll, before its large allocations
/// fail. `PLAIN_BLOCKS_GROWTH` is the same threshold for strings and small boxes, and `ALL_BLOCKS_GROWTH` for all allocations.
const LARGE_BLOCKS_GROWTH: usize = 4 << 20;
const PLAIN_BLOCKS_GROWTH: usize = 8 << 20;
const ALL_BLOCKS_GROWTH: usize = 32 << 20;
/// Minimum size of an inner node of a `BTreeMap`, in bytes. Failing an allocation of this size or more is risky: if the
/// allocation is such a node, the map's insertion cannot unwind safely.
const MIN_TREE_NODE_BYTES: usize = 120;

/// Total bytes that a stopped job may still allocate inside `Once` and `LazyLock` initializers, including bytes that it frees
/// again. Without a limit, an initializer that processes a SQL statement's input could run forever.
const INITIALIZER_BYTES: usize = 32 << 20;
/// Minimum number of bytes counted for each allocation that a stopped job makes inside a `Once` or `LazyLock` initializer. This
/// bounds the number of such allocations, each of which costs a stack walk.
const MIN_INITIALIZER_BLOCK_BYTES: usize = 256;

static IS_UNWINDING_ON: AtomicBool = AtomicBool::new(true);
/// Whether the allocation error hook is installed, which makes a failed allocation unwind instead of abort. Once installed, the
/// hook is never removed.
static CAN_REFUSE: AtomicBool = AtomicBool::new(false);

/// Sets whether the allocator may refuse memory to a stopped job, which then unwinds. The setting is on by default, and applies
/// to the whole process.
///
/// While the setting is off, a stopped job's allocations succeed until its poll returns. If a program turns it off before its
/// first job, the allocation error hook is never installed, and running out of system memory aborts the program as usual.
pub fn set_unwinding(is_on: bool) {
    IS_UNWINDING_ON.store(is_on, Ordering::Relaxed);
}

/// The type of `std::alloc::set_alloc_error_hook`, which a crate for stable Rust cannot name.
pub type SetHook = fn(fn(Layout));

/// An allocator whose blocks are charged to the jobs that allocate them.
#[derive(Debug)]
pub struct Accounted<A> {
    inner: A,
    set_hook: Option<SetHook>,
}

enum Admission {
    Untracked,
    Tracked(Charge),
    Refused,
}

impl<A> Accounted<A> {
    /// Wraps the allocator `inner`. Without `set_hook`, no allocation is refused, so jobs stop only between polls.
    pub const fn new(inner: A, set_hook: Option<SetHook>) -> Self {
        Self { inner, set_hook }
    }

    /// Decides whether a new block is tracked, untracked or refused. In a reallocation, `old_size` and `old_charge` are the size
    /// and the charged bytes of the replaced block.
    #[inline]
    fn admit(&self, layout: Layout, old_size: usize, old_charge: usize) -> Admission {
        let admission = with_armed(|guard| match blocks::sample(layout.size()) {
            0 if !guard.account.is_stopped() => Admission::Untracked,
            bytes => exempt(|| self.charge(guard, layout, bytes, old_size, old_charge)),
        });
        admission.unwrap_or(Admission::Untracked)
    }

    #[cold]
    fn charge(&self, guard: &Guard, layout: Layout, bytes: usize, old_size: usize, old_charge: usize) -> Admission {
        let account = &guard.account;
        let can_refuse = self.prepare_refusals();
        if let Some(charge) = account.try_charge(bytes, old_charge) {
            return Admission::Tracked(charge);
        }
        // Never fail an allocation while the thread is panicking, because a second panic would abort the process.
        let may_refuse = can_refuse && layout.size() > old_size && !std::thread::panicking();
        let growth = account.growth_since_stop(bytes.saturating_sub(old_charge));
        if may_refuse && is_refused(layout, growth, account.is_overdue()) && !is_spared(account, layout) {
            return Admission::Refused;
        }
        if bytes == 0 { Admission::Untracked } else { Admission::Tracked(account.charge(bytes)) }
    }

    /// Installs the allocation error hook on first use. Returns whether the allocator may fail the allocations of stopped jobs.
    fn prepare_refusals(&self) -> bool {
        let is_on = || IS_UNWINDING_ON.load(Ordering::Relaxed) && initializer::is_recognised();
        let Some(set_hook) = self.set_hook.filter(|_| is_on()) else { return false };
        if !CAN_REFUSE.load(Ordering::Acquire) {
            set_hook(unwind_if_armed);
            CAN_REFUSE.store(true, Ordering::Release);
        }
        true
    }
}

/// Returns whether a stopped job's allocation should succeed anyway, so that a running `Once` or `LazyLock` initializer is not
/// poisoned. The job's first allocation after the initializer fails instead.
fn is_spared(account: &Account, layout: Layout) -> bool {
    initializer::is_running() && account.try_spare(layout.size().max(MIN_INITIALIZER_BLOCK_BYTES), INITIALIZER_BYTES)
}

/// Returns whether to fail an allocation of a job that has grown by `growth` bytes since it was stopped.
///
/// Allocations fail as late as possible. Large buffers fail first, because code that allocates them must already tolerate a
/// capacity overflow panic. Strings and small boxes (*plain* blocks) fail next, and all other allocations last.
fn is_refused(layout: Layout, growth: usize, is_overdue: bool) -> bool {
    let allowed_growth = if layout.size() >= INTERVAL_BYTES {
        LARGE_BLOCKS_GROWTH
    } else if layout.align() == 1 || layout.size() < MIN_TREE_NODE_BYTES {
        PLAIN_BLOCKS_GROWTH
    } else {
        return growth > ALL_BLOCKS_GROWTH;
    };
    is_overdue || growth > allowed_growth
}

/// The panic payload with which a refused allocation unwinds. No panic hook runs for it.
struct Refused;

fn unwind_if_armed(layout: Layout) {
    if with_armed(|guard| guard.account.stop(crate::Stop::Memory)).is_some() && !std::thread::panicking() {
        std::panic::resume_unwind(Box::new(Refused));
    }
    // No job can be unwound here, so the process aborts when this hook returns.
    let _ = writeln!(std::io::stderr(), "memory allocation of {} bytes failed", layout.size());
}

/// Returns whether this program's allocator counts the memory of jobs, and can stop a job in the middle of a call.
pub fn is_enforced() -> bool {
    let guard = Guard::open(None, None, None);
    crate::armed::arm(&guard, || drop(std::hint::black_box(Vec::<u8>::with_capacity(INTERVAL_BYTES))));
    IS_UNWINDING_ON.load(Ordering::Relaxed) && CAN_REFUSE.load(Ordering::Acquire)
}

/// Returns `layout` with the alignment of a tracked block, or `None` if the size would overflow.
fn tracked(layout: Layout) -> Option<Layout> {
    layout.align_to(ALIGN).ok()
}

/// Allocates a block according to `admission`, and records its charge if the block is tracked. Returns null if the block was
/// refused.
#[inline]
fn allocate(admission: Admission, layout: Layout, allocate: impl FnOnce(Layout) -> *mut u8) -> *mut u8 {
    match admission {
        Admission::Untracked => allocate(layout),
        Admission::Refused => std::ptr::null_mut(),
        Admission::Tracked(charge) => {
            let block = tracked(layout).map_or(std::ptr::null_mut(), allocate);
            if !block.is_null() {
                blocks::track(block, charge);
            }
            block
        }
    }
}

// SAFETY: every block is allocated by `inner`, and is freed by `inner` with the same layout. A block has the layout from
// `tracked` if and only if it is registered in `blocks`. That layout has the requested size, and at least the requested
// alignment. No method unwinds.
#[allow(unsafe_code)]
unsafe impl<A: GlobalAlloc> GlobalAlloc for Accounted<A> {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        allocate(self.admit(layout, 0, 0), layout, |layout| unsafe { self.inner.alloc(layout) })
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        allocate(self.admit(layout, 0, 0), layout, |layout| unsafe { self.inner.alloc_zeroed(layout) })
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        let layout = blocks::untrack(block).and_then(|_charge| tracked(layout)).unwrap_or(layout);
        unsafe { self.inner.dealloc(block, layout) }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        let new_layout = unsafe { Layout::from_size_align_unchecked(new_size, layout.align()) };
        let mut old_charge = blocks::untrack(block);
        let old_layout = old_charge.as_ref().and_then(|_| tracked(layout)).unwrap_or(layout);
        let admission = self.admit(new_layout, layout.size(), old_charge.as_ref().map_or(0, Charge::bytes));
        // Subtract the old block from the job's memory usage first, so that the two blocks are not counted together. Both
        // blocks may exist briefly, but the unwritten part of the new block uses no physical memory yet.
        if let (Admission::Tracked(_), Some(charge)) = (&admission, &mut old_charge) {
            charge.release();
        }
        let new_block = allocate(admission, new_layout, |new_layout| unsafe {
            if new_layout.align() == old_layout.align() {
                return self.inner.realloc(block, old_layout, new_size);
            }
            let new_block = self.inner.alloc(new_layout);
            if !new_block.is_null() {
                new_block.copy_from_nonoverlapping(block, layout.size().min(new_size));
                self.inner.dealloc(block, old_layout);
            }
            new_block
        });
        if let Some(charge) = old_charge.filter(|_| new_block.is_null()) {
            blocks::track(block, charge);
        }
        new_block
    }
}
