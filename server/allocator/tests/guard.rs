//! Tests of jobs under the programs' allocator. The memory limit is global to the process, so the tests run one at a time.

use std::collections::{BTreeMap, LinkedList};
use std::hint::black_box;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, Once, OnceLock, PoisonError, mpsc};
use std::time::{Duration, Instant};

use flightcache_allocator as _;
use flightcache_guard::{
    Allowance, Guard, Job, Purpose, Stop, Threads, allocated_bytes, confine, exempt, inherit, is_enforced, open_jobs,
    set_unwinding, stuck_jobs_of,
};

#[allow(dead_code, reason = "its `main` is for Cargo")]
#[path = "../build.rs"]
mod build;

const MIB: usize = 1 << 20;
const HOUR: Duration = Duration::from_hours(1);

/// Holds the lock that serializes the tests, and the current test's memory limit.
struct Limit {
    _allowance: Allowance,
    _turn: MutexGuard<'static, ()>,
}

fn limit(bytes: usize) -> Limit {
    static TURN: Mutex<()> = Mutex::new(());
    let turn = TURN.lock().unwrap_or_else(PoisonError::into_inner);
    until("earlier jobs have ended", || open_jobs() == 0);
    set_unwinding(true);
    assert!(is_enforced(), "this compiler lacks the hook, or its initializers are not recognised");
    Limit { _allowance: Allowance::new(bytes), _turn: turn }
}

fn until(what: &str, is_true: impl Fn() -> bool) {
    let started = Instant::now();
    while !is_true() {
        assert!(started.elapsed() < Duration::from_mins(1), "{what}");
        std::thread::sleep(Duration::from_millis(1));
    }
}

fn job() -> Job {
    job_of("ann", Threads::lease(Purpose::Statement, 2).unwrap())
}

fn job_of(user: &str, threads: Arc<Threads>) -> Job {
    Job::new(threads, Arc::new(flightcache_guard::Share::new(user, 1.0, None)), String::new())
}

fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(future)
}

fn run<T: Send + 'static>(job: &Job, work: impl FnOnce() -> T + Send + 'static) -> Result<T, Stop> {
    block_on(job.run(Box::pin(async move { work() })))
}

fn block(bytes: usize) -> Vec<u8> {
    black_box(Vec::with_capacity(bytes))
}

fn endlessly<T>(mut state: T, step: impl Fn(&mut T)) {
    loop {
        step(black_box(&mut state));
    }
}

#[test]
fn blocks_count_for_their_job_whoever_frees_them() {
    let _limit = limit(256 * MIB);
    let job = job();
    let small = run(&job, || (0..400_000).map(|_| block(176)).collect::<Vec<_>>()).unwrap();
    let bytes = job.guard().bytes();
    assert!((72_000_000..88_000_000).contains(&bytes), "{bytes} for 80 MB");
    drop(small);
    assert!(job.guard().bytes() < MIB, "no debt stays");

    let foreign = block(100 * MIB);
    let own = run(&job, move || {
        drop(foreign);
        (block(10 * MIB), exempt(|| block(300 * MIB)))
    });
    assert_eq!(job.guard().bytes() / MIB, 10, "what others allocated is no credit, and exempt work is no debt");
    drop(job);
    until("what outlives a job is not counted", || allocated_bytes() == 0);
    drop(own);
    assert_eq!(allocated_bytes(), 0);
}

#[test]
fn blocks_keep_their_contents_as_they_grow_and_shrink() {
    let _limit = limit(256 * MIB);
    let job = job();
    let grow = |mut values: Vec<u32>| {
        for value in u32::try_from(values.len()).unwrap()..1_000_000 {
            if value % 5_000 == 0 {
                values.shrink_to_fit();
                values.reserve_exact(5_000);
            }
            values.push(value);
        }
        values
    };
    let mut values = run(&job, move || grow(vec![0, 1, 2])).unwrap();
    assert!(values.iter().copied().eq(0..1_000_000));
    assert_eq!(job.guard().bytes() / MIB, 3);
    values.truncate(10);
    assert!(grow(values).into_iter().eq(0..1_000_000));
    assert!(job.guard().bytes() < MIB);
}

#[test]
fn one_call_cannot_exceed_the_limit() {
    let _limit = limit(64 * MIB);
    let calls: [fn(); 6] = [
        || drop(block(80 * MIB)),
        || drop(block(usize::MAX / 2)),
        || drop(black_box(Vec::<u64>::with_capacity(black_box(usize::MAX)))),
        || endlessly(Vec::new(), |values| values.push(0_u64)),
        || endlessly(LinkedList::new(), |texts| texts.push_back("text".to_owned())),
        || endlessly(LinkedList::new(), |arrays| arrays.push_back([0_u64; 100])),
    ];
    for call in calls {
        assert_eq!(run(&job(), call), Err(Stop::Memory));
        until("its memory is free", || allocated_bytes() == 0);
    }
    assert_eq!(run(&job(), || block(60 * MIB).capacity()), Ok(60 * MIB));
}

#[test]
fn the_job_with_the_most_undeclared_memory_is_stopped() {
    let _limit = limit(100 * MIB);
    let hold = |bytes: usize| {
        let job = job();
        let guard = Arc::clone(job.guard());
        let holder = std::thread::spawn(move || {
            block_on(job.run(Box::pin(async move {
                let _held = block(bytes);
                std::future::pending::<()>().await;
            })))
        });
        until("it holds its block", || guard.bytes() >= bytes);
        (guard, holder)
    };
    let (sorting, sorter) = hold(50 * MIB);
    sorting.declared().grow(50 * MIB);
    let (_, hoarder) = hold(40 * MIB);
    assert_eq!(run(&job(), || block(20 * MIB).capacity()), Ok(20 * MIB));
    assert_eq!(hoarder.join().unwrap(), Err(Stop::Memory));
    assert_eq!(sorting.cause(), None);
    sorting.stop(Stop::Timeout);
    assert_eq!(sorter.join().unwrap(), Err(Stop::Timeout));
}

#[test]
fn one_owner_cannot_take_all_memory() {
    let _limit = limit(1_024 * MIB);
    let first = job();
    let _held = run(&first, || block(300 * MIB)).unwrap();
    assert_eq!(run(&job(), || drop(block(400 * MIB))), Err(Stop::Memory));
    let other = job_of("bob", Threads::lease(Purpose::Statement, 2).unwrap());
    assert_eq!(run(&other, || drop(block(600 * MIB))), Ok(()));
    let joining = job();
    joining.guard().declared().grow(500 * MIB);
    assert_eq!(run(&joining, || drop(block(700 * MIB))), Ok(()), "what is declared does not count");
    assert_eq!(first.guard().cause(), None);
}

#[test]
fn a_call_that_allocates_unwinds_after_its_stop() {
    let _limit = limit(64 * MIB);
    let (alive, ended) = mpsc::channel::<()>();
    let spin = move || {
        let _alive = alive;
        Guard::current().unwrap().stop(Stop::Timeout);
        // The allocator must not fail the allocation of a `BTreeMap` node, because that would abort the process.
        endlessly((), |()| {
            let mut map = BTreeMap::new();
            map.extend((0..200).map(|key| (key, Box::new(key))));
            black_box(map);
        });
    };
    let outcome =
        block_on(job().run(Box::pin(async move { tokio::spawn(inherit::<()>(Box::pin(async move { spin() }))).await.is_ok() })));
    assert_eq!(outcome, Err(Stop::Timeout));
    assert_eq!(ended.recv_timeout(Duration::from_secs(30)), Err(mpsc::RecvTimeoutError::Disconnected), "destructors run");
}

#[test]
fn a_call_that_does_not_allocate_is_demoted_and_holds_up_nobody() {
    let _limit = limit(64 * MIB);
    let threads = Threads::lease(Purpose::Planning, 2).unwrap();
    let is_over = Arc::new(AtomicBool::new(false));
    let over = Arc::clone(&is_over);
    let stuck = job_of("bob", Arc::clone(&threads));
    let outcome = run(&stuck, move || {
        Guard::current().unwrap().stop(Stop::Timeout);
        while !over.load(Ordering::Relaxed) {
            std::hint::spin_loop();
        }
    });
    assert_eq!(outcome, Err(Stop::Timeout));
    until("it is demoted", || threads.is_demoted());
    assert_eq!((stuck_jobs_of("bob"), stuck_jobs_of("ann")), (1, 0));
    drop((stuck, threads));
    assert_eq!(run(&job(), || 1), Ok(1));
    is_over.store(true, Ordering::Relaxed);
    until("it has ended", || stuck_jobs_of("bob") == 0);
    assert!(!Threads::lease(Purpose::Planning, 2).unwrap().is_demoted());
}

#[test]
fn a_confined_call_has_a_deadline_or_belongs_to_its_threads_job() {
    let _limit = limit(64 * MIB);
    assert_eq!(confine(HOUR, || block(MIB).capacity()), Ok(MIB));
    assert_eq!(confine(HOUR, || drop(block(80 * MIB))), Err(Stop::Memory));
    assert_eq!(confine(Duration::ZERO, || endlessly((), |()| drop(block(8)))), Err(Stop::Timeout));
    assert_eq!(run(&job(), || exempt(|| confine(HOUR, || drop(block(80 * MIB))).is_ok())), Err(Stop::Memory));
}

#[test]
fn a_panic_of_any_task_stops_the_job() {
    let _limit = limit(64 * MIB);
    let outcome =
        block_on(job().run(Box::pin(async { tokio::spawn(inherit::<()>(Box::pin(async { panic!("a bug") }))).await.is_ok() })));
    assert_eq!(outcome, Err(Stop::Panicked));
}

#[test]
fn a_compiler_that_refuses_the_hook_causes_only_a_warning() {
    assert_eq!(
        build::instructions("false", "any", "unused"),
        "cargo::warning=statements cannot be stopped within a call: alloc_error_hook.rs: the compiler failed"
    );
}

#[test]
fn without_unwinding_a_job_over_its_limit_fails_at_once_and_its_call_goes_on() {
    let _limit = limit(64 * MIB);
    set_unwinding(false);
    assert!(!is_enforced());
    let (resume, resumed) = mpsc::channel();
    let (report, reported) = mpsc::channel();
    let call = move || {
        let held = block(200 * MIB);
        resumed.recv().unwrap();
        report.send(held.capacity() + block(200 * MIB).capacity()).unwrap();
    };
    assert_eq!(run(&job(), call), Err(Stop::Memory));
    resume.send(()).unwrap();
    assert_eq!(reported.recv(), Ok(400 * MIB));
    until("its memory is free", || allocated_bytes() == 0);
}

#[test]
fn an_initializer_finishes_before_its_job_unwinds() {
    static LAZY: LazyLock<usize> = LazyLock::new(|| block(16 * MIB).capacity());
    static NESTED: LazyLock<usize> = LazyLock::new(|| *LAZY + block(8 * MIB).capacity());
    static ONCE: Once = Once::new();
    static WENT_ON: AtomicBool = AtomicBool::new(false);
    let _limit = limit(64 * MIB);
    let first_uses: [fn(); 2] = [|| _ = black_box(*NESTED), || ONCE.call_once(|| drop(block(16 * MIB)))];
    for first_use in first_uses {
        let call = move || {
            Guard::current().unwrap().stop(Stop::Timeout);
            first_use();
            block(16 * MIB);
            WENT_ON.store(true, Ordering::Relaxed);
        };
        assert_eq!(confine(HOUR, call), Err(Stop::Timeout));
    }
    assert_eq!((*NESTED, ONCE.is_completed(), WENT_ON.load(Ordering::Relaxed)), (24 * MIB, true, false));
}

#[test]
fn an_overdue_job_gets_small_blocks_within_an_initializer() {
    static TEXTS: LazyLock<Vec<String>> = LazyLock::new(|| (0..5_000).map(|number| number.to_string()).collect());
    let _limit = limit(64 * MIB);
    let call = || {
        // Spin until the allocator rejects this job's allocations. `try_reserve` reports the failure without unwinding.
        while black_box(&mut Vec::<u8>::new()).try_reserve(8).is_ok() {}
        TEXTS.len()
    };
    assert_eq!(confine(Duration::ZERO, call), Err(Stop::Timeout));
    assert_eq!(TEXTS.len(), 5_000);
}

#[test]
fn an_initializer_is_no_way_around_the_limits() {
    let _limit = limit(64 * MIB);
    let initialize = |time, initializer: fn()| confine(time, || *OnceLock::new().get_or_init(initializer));
    assert_eq!(initialize(HOUR, || endlessly(Vec::new(), |blocks| blocks.push(block(MIB)))), Err(Stop::Memory));
    assert_eq!(initialize(Duration::ZERO, || endlessly((), |()| drop(block(8)))), Err(Stop::Timeout));
}

#[cfg(target_os = "linux")]
#[test]
fn a_job_that_gets_no_processor_time_is_not_stuck() {
    let _limit = limit(64 * MIB);
    let start = |wait: fn(&mpsc::Receiver<()>)| {
        let threads = Threads::lease(Purpose::Planning, 2).unwrap();
        let (release, released) = mpsc::channel();
        let call = move || {
            // Disable memory accounting. The first use of a channel allocates, and the allocations of a stopped job could
            // otherwise fail.
            exempt(|| {
                Guard::current().unwrap().stop(Stop::Timeout);
                wait(&released);
            });
        };
        assert_eq!(run(&job_of("bob", Arc::clone(&threads)), call), Err(Stop::Timeout));
        (threads, release)
    };
    let (waiting, _release) = start(|released| _ = released.recv());
    until("it has been in its poll for a second", || stuck_jobs_of("bob") == 1);
    let (computing, _release) = start(|released| while released.try_recv() == Err(mpsc::TryRecvError::Empty) {});
    until("the later one is demoted", || computing.is_demoted());
    assert!(!waiting.is_demoted());
}

#[cfg(target_os = "linux")]
#[test]
fn memory_that_no_account_sees_stops_the_largest_job() {
    use std::sync::atomic::AtomicU64;

    static LIMIT_BYTES: AtomicU64 = AtomicU64::new(u64::MAX);
    let _limit = limit(256 * MIB);
    flightcache_guard::limit_resident_bytes(|| LIMIT_BYTES.load(Ordering::Relaxed));
    let jobs = [job(), job()];
    let _held = [run(&jobs[0], || block(MIB)), run(&jobs[1], || block(40 * MIB))];
    let _unseen = black_box(vec![1_u8; 64 * MIB]);
    LIMIT_BYTES.store(64 << 20, Ordering::Relaxed);
    until("the large job is stopped", || jobs[1].guard().cause().is_some());
    LIMIT_BYTES.store(u64::MAX, Ordering::Relaxed);
    assert_eq!(jobs.each_ref().map(|job| job.guard().cause()), [None, Some(Stop::Memory)]);
}
