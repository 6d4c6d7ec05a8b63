//! Shares the cores fairly between users. Work acquires a [`Core`] before it runs, and its CPU time is then charged to its
//! user.
//!
//! | work | holds a core |
//! |---|---|
//! | a job's thread | from a poll until the thread parks or its slice ends. A slice ends between polls, or at a [`checkpoint`] |
//! | a [`scheduled`] future | for one poll |
//! | a closure | during [`Core::run`] |
//! | a large read of the store | only to start, in [`Share::admit_read`] |
//!
//! `queue.rs` decides which work runs next. Work on a thread that already holds a core runs immediately.
//!
//! One lock guards the queue. Threads take the lock only while exempt from memory accounting, and release it before calling
//! wakers. Dropping a [`Core`] or a waiting read removes it from the queue, which covers cancellation, errors and panics. The
//! watchdog also checks the queue, so work that blocks while holding a core delays other work only for a bounded time.

mod queue;
#[cfg(test)]
mod tests;

use std::cell::{Cell, RefCell};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Poll, Wake, Waker};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

use self::queue::{Queue, Ticket};
use crate::account::Account;
use crate::armed::with_armed;
use crate::kernel::ThreadClock;
use crate::{exempt, lock, watchdog};

/// How long a job's thread keeps its core before it queues again.
const SLICE: Duration = Duration::from_millis(5);
/// Estimated CPU time to receive one byte from the store, in nanoseconds.
const READ_NS_PER_BYTE: u64 = 1;
/// Estimated CPU time to receive, decode and send one byte, in nanoseconds.
const SCAN_NS_PER_BYTE: u64 = 2;
/// Maximum CPU time that is charged for one read in advance. It bounds how long the read delays the other work of its lane.
const MAX_READ_CHARGE: Duration = Duration::from_millis(20);

static QUEUE: Mutex<Queue> = Mutex::new(Queue::new(usize::MAX / 2));

thread_local! {
    /// The core that this thread holds, if it is a job's thread.
    static HELD: RefCell<Option<Core>> = const { RefCell::new(None) };
    static HAS_CORE: Cell<bool> = const { Cell::new(false) };
}

/// The scheduling state of one request: its user, the user's weight and memory limit, and the CPU time that the request has used.
#[derive(Debug)]
pub struct Share {
    pub user: Arc<str>,
    /// The user's weight. When the cores are contended, users get CPU time in proportion to their weights.
    pub weight: f64,
    /// The limit on the memory of all the user's jobs, if they have one.
    pub memory_bytes: Option<usize>,
    /// A hash of `user`.
    pub(crate) key: u64,
    used_ns: AtomicU64,
    used_by_jobs_ns: AtomicU64,
    expected_bytes: AtomicU64,
}

/// A handle to the request that work is charged to. It stays alive until all of that work has been charged.
pub type Payer = Arc<dyn AsRef<Share> + Send + Sync>;

impl Share {
    pub fn new(user: impl Into<Arc<str>>, weight: f64, memory_bytes: Option<usize>) -> Self {
        let user = user.into();
        let key = BuildHasherDefault::<DefaultHasher>::default().hash_one(&user);
        Self { user, weight, memory_bytes, key, used_ns: 0.into(), used_by_jobs_ns: 0.into(), expected_bytes: 0.into() }
    }

    /// Records that the request will process at least `bytes` in all, so that it ranks as long before it has used any CPU time.
    pub fn expect_bytes(&self, bytes: u64) {
        self.expected_bytes.fetch_max(bytes, Ordering::Relaxed);
    }

    /// Returns the largest value that was passed to [`Self::expect_bytes`].
    pub fn expected_bytes(&self) -> u64 {
        self.expected_bytes.load(Ordering::Relaxed)
    }

    /// Returns the request's priority class, from 0 for the shortest requests to 3 for the longest. The rank never falls.
    pub fn rank(&self) -> usize {
        queue::lane_of(self.used().max(Duration::from_nanos(self.expected_bytes().saturating_mul(SCAN_NS_PER_BYTE))))
    }

    /// Waits until the request may start to read `bytes` from the store. Returns immediately if a core is free.
    ///
    /// The kernel and the HTTP client receive those bytes without holding a core. So the read queues for a core once, and its
    /// lane is charged an estimate. The estimate is not part of [`Self::used`].
    pub async fn admit_read(&self, bytes: u64) {
        let read = QueuedRead(change(|queue| queue.push_prepaid(self, read_charge(bytes))));
        std::future::poll_fn(|cx| poll_granted(&read.0, cx.waker())).await;
    }

    /// Returns the CPU time that the request has used so far.
    pub fn used(&self) -> Duration {
        Duration::from_nanos(self.used_ns.load(Ordering::Relaxed))
    }

    /// Returns the part of [`Self::used`] that was spent on the threads of jobs, where a statement's operators run.
    pub fn used_by_jobs(&self) -> Duration {
        Duration::from_nanos(self.used_by_jobs_ns.load(Ordering::Relaxed))
    }
}

impl AsRef<Self> for Share {
    fn as_ref(&self) -> &Self {
        self
    }
}

/// Returns the CPU time that is charged for a read of `bytes` from the store.
fn read_charge(bytes: u64) -> Duration {
    Duration::from_nanos(bytes.saturating_mul(READ_NS_PER_BYTE)).min(MAX_READ_CHARGE)
}

/// A read's place in the queue, which is given up when this value is dropped.
struct QueuedRead(Arc<Ticket>);

impl Drop for QueuedRead {
    fn drop(&mut self) {
        change(|queue| queue.remove(&self.0, Duration::ZERO));
    }
}

fn poll_granted(ticket: &Arc<Ticket>, waker: &Waker) -> Poll<()> {
    if ticket.is_granted() || exempt(|| !lock(&QUEUE).set_waker(ticket, waker)) {
        return Poll::Ready(());
    }
    exempt(watchdog::wake);
    Poll::Pending
}

/// Sets the number of cores that the scheduler shares out. Until this is called, no work waits.
pub fn set_cores(cores: usize) {
    change(|queue| queue.cores = cores);
}

/// Applies `change` to the queue, and wakes any work that is granted a core as a result.
fn change<T>(change: impl FnOnce(&mut Queue) -> T) -> T {
    exempt(|| {
        let mut queue = lock(&QUEUE);
        let result = change(&mut queue);
        let granted = queue.dispatch(Instant::now);
        drop(queue);
        granted.into_iter().for_each(Waker::wake);
        result
    })
}

/// Grants any cores that have become available, and returns whether work is waiting. The watchdog calls this periodically.
pub(crate) fn tick() -> bool {
    change(|queue| queue.has_waiting())
}

/// Wakes a user's waiting work, so that the threads of a stopped job leave the queue.
pub(crate) fn interrupt(share: &Share) {
    exempt(|| {
        let wakers = lock(&QUEUE).wakers_of(share);
        wakers.into_iter().for_each(Waker::wake);
    });
}

/// Frees the cores of a request whose polls are stuck, and now run at the lowest priority.
pub(crate) fn take_back_cores(share: &Share) {
    change(|queue| queue.take_back(share));
}

/// A request for a core. It waits in the queue until it is granted, and then holds the core until it is dropped.
pub struct Core {
    ticket: Arc<Ticket>,
    payer: Payer,
    is_of_job: bool,
    /// The wall-clock time and the thread's CPU time when the work began.
    began: Option<(Instant, Duration)>,
}

impl Core {
    /// Requests a CPU core by joining the scheduler's queue. The CPU time will be attributed to `payer`.
    pub fn request(payer: Payer) -> Self {
        let ticket = change(|queue| queue.push((*payer).as_ref()));
        Self { ticket, payer, is_of_job: false, began: None }
    }

    pub fn is_granted(&self) -> bool {
        self.ticket.is_granted()
    }

    /// Waits until the scheduler grants the requested CPU core.
    pub async fn granted(self) -> Self {
        std::future::poll_fn(|cx| poll_granted(&self.ticket, cx.waker())).await;
        self
    }

    /// Runs `work` on the current thread, and then releases the core.
    pub fn run<T>(mut self, work: impl FnOnce() -> T) -> T {
        self.begin();
        work()
    }

    fn begin(&mut self) {
        self.ticket.begin();
        self.began = Some((Instant::now(), ThreadClock::current().read()));
        HAS_CORE.set(true);
    }

    fn is_due(&self) -> bool {
        self.ticket.is_outranked() || self.began.is_some_and(|(at, _)| at.elapsed() >= SLICE)
    }
}

impl Drop for Core {
    fn drop(&mut self) {
        let used = self.began.map_or(Duration::ZERO, |(_, began)| {
            HAS_CORE.set(false);
            ThreadClock::current().read().saturating_sub(began)
        });
        let (share, used_ns) = ((*self.payer).as_ref(), used.as_nanos().try_into().unwrap_or(0));
        share.used_ns.fetch_add(used_ns, Ordering::Relaxed);
        if self.is_of_job {
            share.used_by_jobs_ns.fetch_add(used_ns, Ordering::Relaxed);
        }
        change(|queue| queue.remove(&self.ticket, used));
    }
}

/// Runs a future under the fair CPU scheduler. Each poll first waits for a core, and its CPU time is charged to `payer`.
pub async fn scheduled<T>(payer: Payer, work: impl Future<Output = T>) -> T {
    let mut work = pin!(work);
    let mut queued: Option<Core> = None;
    std::future::poll_fn(|cx| {
        let core = queued.take();
        if HAS_CORE.get() {
            drop(core);
            return work.as_mut().poll(cx);
        }
        let core = core.unwrap_or_else(|| Core::request(Arc::clone(&payer)));
        if poll_granted(&core.ticket, cx.waker()).is_pending() {
            queued = Some(core);
            return Poll::Pending;
        }
        core.run(|| work.as_mut().poll(cx))
    })
    .await
}

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

/// Blocks a job's own thread until it holds a core, or the job is stopped.
pub(crate) fn hold(payer: &Payer, account: &Account) {
    if account.is_stopped()
        || HELD.with_borrow(|held| held.as_ref().is_some_and(|core| Arc::ptr_eq(&core.payer, payer) && !core.is_due()))
    {
        return;
    }
    release();
    exempt(|| {
        let mut core = Core::request(Arc::clone(payer));
        if !core.is_granted() {
            let waker = Waker::from(Arc::new(Unpark(thread::current())));
            while poll_granted(&core.ticket, &waker).is_pending() {
                if account.is_stopped() {
                    return;
                }
                thread::park();
            }
        }
        core.is_of_job = true;
        core.begin();
        HELD.set(Some(core));
    });
}

/// Lets other work have this thread's core if its time slice is over, and waits for the next slice. Operators call this between
/// batches, where they hold no lock. It does nothing outside a job, and in exempt work.
pub fn checkpoint() {
    if HELD.with_borrow(|held| held.as_ref().is_some_and(Core::is_due)) {
        with_armed(|guard| guard.payer().map(|payer| hold(payer, &guard.account)));
    }
}

/// Releases the core that the current job thread holds, if any.
pub(crate) fn release() {
    exempt(|| drop(HELD.take()));
}
