//! Which job the current thread works for. A thread is *armed* while its allocations are charged to that job, and may be refused.

use std::cell::Cell;
use std::pin::pin;
use std::ptr;
use std::sync::Arc;

use crate::guard::Guard;

type Slot = Cell<*const Arc<Guard>>;

thread_local! {
    /// The job that this thread's allocations are charged to, or null. A call of [`arm`] further up the stack keeps the pointer
    /// valid.
    static ARMED: Slot = const { Cell::new(ptr::null()) };
    /// The job that this thread is running, or null. Unlike `ARMED`, it stays set while memory accounting is disabled on the
    /// thread.
    static WORKS_FOR: Slot = const { Cell::new(ptr::null()) };
}

/// Restores a thread-local slot's previous value when a scope returns or unwinds.
struct Restore(&'static std::thread::LocalKey<Slot>, *const Arc<Guard>);

impl Restore {
    #[inline]
    fn replacing(slot: &'static std::thread::LocalKey<Slot>, guard: *const Arc<Guard>) -> Self {
        Self(slot, slot.replace(guard))
    }
}

impl Drop for Restore {
    #[inline]
    fn drop(&mut self) {
        self.0.set(self.1);
    }
}

pub(crate) fn arm<T>(guard: &Arc<Guard>, work: impl FnOnce() -> T) -> T {
    let _armed = Restore::replacing(&ARMED, guard);
    let _works_for = Restore::replacing(&WORKS_FOR, guard);
    work()
}

/// Runs `work` without charging or refusing its allocations, and without waiting at a checkpoint. Use this for state that jobs
/// share, such as a cache or the contents of a lock.
#[inline]
pub fn exempt<T>(work: impl FnOnce() -> T) -> T {
    let _armed = Restore::replacing(&ARMED, ptr::null());
    work()
}

/// Runs a future with memory accounting disabled during each poll. See [`exempt`].
pub async fn exempt_future<T>(work: impl Future<Output = T>) -> T {
    let mut work = pin!(work);
    std::future::poll_fn(|cx| exempt(|| work.as_mut().poll(cx))).await
}

/// Calls `look` with the guard of the job that this thread's allocations are charged to. Returns `None` if there is no such
/// job.
#[inline]
pub(crate) fn with_armed<T>(look: impl FnOnce(&Arc<Guard>) -> T) -> Option<T> {
    with(ARMED.get(), look)
}

/// Returns the guard of the job that the thread works for, even while its allocations are exempt from the job's limits.
pub(crate) fn works_for() -> Option<Arc<Guard>> {
    with(WORKS_FOR.get(), Arc::clone)
}

#[inline]
#[allow(unsafe_code)]
fn with<T>(guard: *const Arc<Guard>, look: impl FnOnce(&Arc<Guard>) -> T) -> Option<T> {
    // SAFETY: the thread-local pointer is set only during a call of `arm`, which borrows the guard. That call is further up the
    // stack, so it outlives this call.
    unsafe { guard.as_ref() }.map(look)
}
