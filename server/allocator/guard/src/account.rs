//! The bytes that each job has allocated, their total, and which job is stopped when the total reaches the limit.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicUsize};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use crate::{Share, lock};

/// The memory limit of all jobs together, in bytes, while no [`Allowance`] exists.
const DEFAULT_LIMIT_BYTES: usize = 512 << 20;
/// A job counts as small if it uses at most this many bytes. Small jobs may together exceed the global memory limit by
/// [`SMALL_JOBS_BYTES`]. A large job that fills the limit therefore cannot make small jobs wait or fail.
const SMALL_JOB_BYTES: usize = 8 << 20;
const SMALL_JOBS_BYTES: usize = 64 << 20;
/// One user's jobs may allocate this many eighths of the global memory limit, or `MIN_OWNER_BYTES` if that is more. Memory that
/// the jobs have reserved from another budget does not count. The remainder stays available to other users, even if this user's
/// jobs get stuck.
const OWNER_EIGHTHS: usize = 5;
const MIN_OWNER_BYTES: usize = 512 << 20;
/// Minimum number of bytes by which a user's jobs may exceed the user's memory limit. The headroom is the larger of this value
/// and half of the limit. It covers query plans, copies and the results of expressions.
const MIN_OWNER_HEADROOM_BYTES: usize = 64 << 20;
/// Maximum time that an allocation waits for stopped jobs to free their memory. `WAIT_STEP` is the polling interval.
const MAX_WAIT: Duration = Duration::from_secs(5);
const WAIT_STEP: Duration = Duration::from_millis(2);
/// Flag bit in a job's byte counter that marks its memory account as closed. The bytes of a closed account no longer count
/// towards the total of all jobs.
const CLOSED: usize = 1 << (usize::BITS - 1);

static TOTAL_BYTES: AtomicUsize = AtomicUsize::new(0);
static ALLOWED_BYTES: AtomicUsize = AtomicUsize::new(0);
/// The open memory accounts, keyed by address. The allocator takes this lock too, so a thread must disable memory accounting
/// while it holds the lock, or it could deadlock.
static OPEN: Mutex<BTreeMap<usize, Arc<Account>>> = Mutex::new(BTreeMap::new());

/// Why a job was stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stop {
    /// The job was the largest when memory ran out, or it requested more memory than can be addressed.
    Memory = 1,
    /// The job exceeded its time limit.
    Timeout,
    /// The [`Job`](crate::Job) was dropped, because its result is complete or no longer needed.
    Dropped,
    /// One of the job's tasks panicked.
    Panicked,
}

/// Returns the bytes that all jobs of the process have allocated and not freed.
pub fn allocated_bytes() -> usize {
    TOTAL_BYTES.load(Relaxed)
}

/// Returns the maximum number of bytes that all jobs of the process may allocate together.
pub fn limit_bytes() -> usize {
    match ALLOWED_BYTES.load(Relaxed) {
        0 => DEFAULT_LIMIT_BYTES,
        bytes => bytes,
    }
}

/// Returns the maximum number of bytes that one user's jobs may allocate in addition to the memory that they have reserved from
/// other budgets.
pub fn owner_limit_bytes() -> usize {
    let limit = limit_bytes();
    (limit / 8 * OWNER_EIGHTHS).max(MIN_OWNER_BYTES).min(limit)
}

/// Returns the bytes held by jobs that were stopped but are still computing.
pub fn stuck_bytes() -> usize {
    crate::exempt(|| lock(&OPEN).values().filter(|account| account.is_stuck()).map(|account| account.bytes()).sum())
}

/// Adds bytes to the process-wide memory limit of jobs until it is dropped. Each server in a process holds one allowance.
#[derive(Debug)]
pub struct Allowance(usize);

impl Allowance {
    pub fn new(bytes: usize) -> Self {
        // Cap the value, so that sums of byte counts never reach the flag bit `CLOSED`.
        let bytes = bytes.min(CLOSED >> 12);
        ALLOWED_BYTES.fetch_add(bytes, Relaxed);
        Self(bytes)
    }
}

impl Drop for Allowance {
    fn drop(&mut self) {
        ALLOWED_BYTES.fetch_sub(self.0, Relaxed);
    }
}

/// The memory account of one job. It holds only numbers, because the allocator itself updates and drops it.
#[derive(Debug, Default)]
pub(crate) struct Account {
    /// A hash of the owner's name. All jobs without a name share one owner.
    owner: u64,
    /// The limit on the total bytes of the owner's jobs, if the owner has a limit.
    owner_bytes: Option<usize>,
    is_stuck: AtomicBool,
    /// The [`Stop`] cause as a number, or 0 if the job was not stopped.
    stop: AtomicU8,
    /// Whether the grace period after the job's stop has expired.
    is_overdue: AtomicBool,
    bytes: AtomicUsize,
    bytes_at_stop: AtomicUsize,
    declared_bytes: AtomicUsize,
    /// Total bytes that the job was allowed to allocate after it was stopped, so that a `Once` or `LazyLock` initializer could
    /// finish. Freeing memory does not reduce this total.
    spared_bytes: AtomicUsize,
}

impl Account {
    /// Creates and registers an account. The calling thread must be exempt from accounting.
    pub(crate) fn open(share: Option<&Share>) -> Arc<Self> {
        let with_headroom = |bytes: usize| bytes.saturating_add((bytes / 2).max(MIN_OWNER_HEADROOM_BYTES));
        let owner_bytes = share.and_then(|share| share.memory_bytes).map(with_headroom);
        let account = Arc::new(Self { owner: share.map_or(0, |share| share.key), owner_bytes, ..Self::default() });
        lock(&OPEN).insert(Arc::as_ptr(&account).addr(), Arc::clone(&account));
        account
    }

    /// Removes the account's bytes from the total. Memory that outlives a job belongs to a cache, which has its own budget. The
    /// calling thread must be exempt from accounting.
    pub(crate) fn close(self: &Arc<Self>) {
        lock(&OPEN).remove(&Arc::as_ptr(self).addr());
        TOTAL_BYTES.fetch_sub(self.bytes.fetch_or(CLOSED, Relaxed), Relaxed);
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes.load(Relaxed) & !CLOSED
    }

    /// Returns the bytes that the job has allocated beyond its reservations in other memory budgets.
    fn undeclared_bytes(&self) -> usize {
        self.bytes().saturating_sub(self.declared_bytes.load(Relaxed))
    }

    #[inline]
    pub(crate) fn is_stopped(&self) -> bool {
        self.stop.load(Relaxed) != 0
    }

    pub(crate) fn cause(&self) -> Option<Stop> {
        let stop = self.stop.load(SeqCst);
        [Stop::Memory, Stop::Timeout, Stop::Dropped, Stop::Panicked].into_iter().find(|&cause| cause as u8 == stop)
    }

    /// Marks the job as stopped. If the job is already stopped, the first cause is kept.
    pub(crate) fn stop(&self, cause: Stop) {
        if !self.is_stopped() {
            self.bytes_at_stop.store(self.bytes(), SeqCst);
            let _ = self.stop.compare_exchange(0, cause as u8, SeqCst, SeqCst);
        }
    }

    pub(crate) fn is_overdue(&self) -> bool {
        self.is_overdue.load(Relaxed)
    }

    pub(crate) fn set_overdue(&self) {
        self.is_overdue.store(true, Relaxed);
    }

    pub(crate) fn is_stuck(&self) -> bool {
        self.is_stuck.load(Relaxed)
    }

    pub(crate) fn set_stuck(&self) {
        self.is_stuck.store(true, Relaxed);
    }

    /// Records that a stopped job allocates `bytes` more to finish a `Once` or `LazyLock` initializer. Returns false and
    /// records nothing if the total of such allocations would exceed `max_bytes`.
    pub(crate) fn try_spare(&self, bytes: usize, max_bytes: usize) -> bool {
        self.spared_bytes.try_update(Relaxed, Relaxed, |spared| spared.checked_add(bytes).filter(|&sum| sum <= max_bytes)).is_ok()
    }

    /// Returns how much the job would have grown since it was stopped, if it allocated `bytes` more.
    pub(crate) fn growth_since_stop(&self, bytes: usize) -> usize {
        self.bytes().saturating_add(bytes).saturating_sub(self.bytes_at_stop.load(SeqCst))
    }

    /// Charges `bytes` to this account, subject to the memory limits. `freed_bytes` are about to be released, so only the
    /// difference has to fit. Returns `None` if this account's job is stopped.
    ///
    /// When a limit is reached, the job with the most unreserved memory is stopped. If that is a different job, the calling
    /// thread waits for the memory to be freed. The calling thread must be exempt from accounting.
    ///
    /// If there is still no room after `MAX_WAIT`, the calling thread stops its own job.
    pub(crate) fn try_charge(self: &Arc<Self>, bytes: usize, freed_bytes: usize) -> Option<Charge> {
        let growth = bytes.saturating_sub(freed_bytes);
        let mut waits_since = None;
        while !self.is_stopped() {
            let is_small = self.bytes().saturating_add(growth) <= SMALL_JOB_BYTES;
            let limit = limit_bytes() + if is_small { SMALL_JOBS_BYTES } else { 0 };
            let add = |total: usize| (growth == 0 || total.saturating_add(growth) <= limit).then(|| total + bytes);
            if self.bytes().saturating_add(growth) > limit && growth > 0 {
                self.stop(Stop::Memory);
            } else if is_small || growth == 0 || self.owner_has_room(growth) {
                if TOTAL_BYTES.try_update(Relaxed, Relaxed, add).is_ok() {
                    self.bytes.fetch_add(bytes, Relaxed);
                    return Some(Charge { account: Arc::clone(self), bytes });
                }
                self.make_room(growth, limit, |account| Some(account.bytes()));
            }
            if waits_since.get_or_insert_with(Instant::now).elapsed() > MAX_WAIT {
                self.stop(Stop::Memory);
            }
            if !self.is_stopped() {
                std::thread::sleep(WAIT_STEP);
            }
        }
        None
    }

    fn owner_has_room(self: &Arc<Self>, growth: usize) -> bool {
        let of_owner = |account: &Self| (account.owner == self.owner).then(|| account.bytes());
        if self.owner_bytes.is_some_and(|limit| !self.make_room(growth, limit, of_owner)) {
            return false;
        }
        let limit = owner_limit_bytes();
        // Query operators often reserve memory before they allocate it. This limit applies only to unreserved memory, so
        // subtract the bytes that the job has reserved but not yet allocated.
        let growth = growth.saturating_sub(self.declared_bytes.load(Relaxed).saturating_sub(self.bytes()));
        allocated_bytes() + growth <= limit
            || self.make_room(growth, limit, |account| (account.owner == self.owner).then(|| account.undeclared_bytes()))
    }

    /// Returns whether `growth` more bytes fit within `limit`. Current usage is the sum of the sizes that `counted` returns.
    ///
    /// If the bytes do not fit, this stops the job with the most unreserved memory, unless jobs that are already stopped will
    /// free enough. A stuck job, which keeps computing after it was stopped, is not expected to free anything.
    fn make_room(self: &Arc<Self>, growth: usize, limit: usize, counted: impl Fn(&Self) -> Option<usize>) -> bool {
        let open = lock(&OPEN);
        let members = || open.values().filter_map(|account| Some((account, counted(account)?)));
        let fits = |stays: fn(&Self) -> bool| {
            members().filter(|(account, _)| stays(account)).map(|(_, bytes)| bytes).sum::<usize>() + growth <= limit
        };
        if !fits(|account| !account.is_stopped() || account.is_stuck()) {
            let size = |account: &&Arc<Self>| account.undeclared_bytes() + if Arc::ptr_eq(account, self) { growth } else { 0 };
            let running = members().map(|(account, _)| account).filter(|account| !account.is_stopped());
            running.max_by_key(size).unwrap_or(self).stop(Stop::Memory);
        }
        fits(|_| true)
    }

    /// Charges `bytes` regardless of the limit. The account must be open.
    pub(crate) fn charge(self: &Arc<Self>, bytes: usize) -> Charge {
        // Capping the charge is harmless, because an allocation above the cap cannot succeed anyway.
        let bytes = bytes.min(CLOSED >> 12);
        TOTAL_BYTES.fetch_add(bytes, Relaxed);
        self.bytes.fetch_add(bytes, Relaxed);
        Charge { account: Arc::clone(self), bytes }
    }
}

/// Stops the job with the most unreserved memory among the jobs that hold at least `min_bytes`. Returns whether a job was
/// stopped. The calling thread must be exempt from accounting.
pub(crate) fn stop_largest(min_bytes: usize) -> bool {
    let open = lock(&OPEN);
    let large = open.values().filter(|account| !account.is_stopped() && account.bytes() >= min_bytes);
    large.max_by_key(|account| account.undeclared_bytes()).inspect(|account| account.stop(Stop::Memory)).is_some()
}

/// Bytes that are charged to a job's memory account until this value is dropped.
pub(crate) struct Charge {
    account: Arc<Account>,
    bytes: usize,
}

impl Charge {
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Subtracts the charged bytes from the account now, instead of when this value is dropped.
    pub(crate) fn release(&mut self) {
        let bytes = std::mem::take(&mut self.bytes);
        if self.account.bytes.fetch_sub(bytes, Relaxed) & CLOSED == 0 {
            TOTAL_BYTES.fetch_sub(bytes, Relaxed);
        }
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.release();
    }
}

/// A handle through which a job reports how much memory it has reserved from another budget. These *declared* bytes are ignored
/// when memory runs out and the largest job is chosen to be stopped.
#[derive(Debug)]
pub struct Declared(pub(crate) Arc<Account>);

impl Declared {
    pub fn grow(&self, bytes: usize) {
        self.0.declared_bytes.fetch_add(bytes, Relaxed);
    }

    pub fn shrink(&self, bytes: usize) {
        self.0.declared_bytes.fetch_sub(bytes, Relaxed);
    }
}
