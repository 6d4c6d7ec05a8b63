//! Tests of the allocator without the allocation error hook. `../../tests/guard.rs` has the tests with the hook.
//!
//! Accounts are global to the process, so the tests run one at a time.

use std::alloc::System;
use std::hint::black_box;
use std::sync::{Arc, Mutex, MutexGuard, mpsc};
use std::time::{Duration, Instant};

use crate::account::Account;
use crate::watchdog::ResidentGuard;
use crate::{Accounted, Allowance, Job, Purpose, Stop, Threads, allocated_bytes, confine, is_enforced, lock, open_jobs};

const MIB: usize = 1 << 20;

#[global_allocator]
static ALLOCATOR: Accounted<System> = Accounted::new(System, None);

fn turn() -> MutexGuard<'static, ()> {
    static TURN: Mutex<()> = Mutex::new(());
    let turn = lock(&TURN);
    until("earlier jobs have ended", || open_jobs() == 0 && allocated_bytes() == 0);
    turn
}

fn until(what: &str, is_true: impl Fn() -> bool) {
    let started = Instant::now();
    while !is_true() {
        assert!(started.elapsed() < Duration::from_mins(1), "{what}");
        std::thread::yield_now();
    }
}

fn block(bytes: usize) -> Vec<u8> {
    black_box(Vec::with_capacity(bytes))
}

#[test]
fn without_the_hook_a_job_over_its_limit_fails_at_once_and_ends_with_its_poll() {
    let _turn = turn();
    let _allowance = Allowance::new(64 * MIB);
    assert!(!is_enforced());
    let (resume, resumed) = mpsc::channel();
    let (report, steps) = mpsc::channel();
    let job =
        Job::new(Threads::lease(Purpose::Statement, 2).unwrap(), Arc::new(crate::Share::new("ann", 1.0, None)), String::new());
    let work = Box::pin(async move {
        let _held = block(200 * MIB);
        resumed.recv().unwrap();
        report.send("the poll goes on").unwrap();
        tokio::task::yield_now().await;
        report.send("it is polled again").unwrap();
    });
    assert_eq!(tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(job.run(work)), Err(Stop::Memory));
    until("the block is counted", || job.guard().bytes() >= 200 * MIB);
    resume.send(()).unwrap();
    assert_eq!(steps.iter().collect::<Vec<_>>(), ["the poll goes on"]);
    until("its memory is free", || allocated_bytes() < MIB);
    assert_eq!(confine(Duration::from_hours(1), || block(200 * MIB).capacity()), Err(Stop::Memory));
}

#[test]
fn a_large_resident_set_stops_one_job_at_a_time() {
    let _turn = turn();
    let accounts = [(); 4].map(|()| Account::open(None));
    let charges: Vec<_> = accounts.iter().zip([31, 50, 90, 100]).map(|(account, mib)| account.charge(mib * MIB)).collect();
    crate::Declared(Arc::clone(&accounts[3])).grow(80 * MIB);
    let start = Instant::now();
    let mut guard = ResidentGuard::default();
    let mut stopped_after = |ms, resident_bytes: Option<u64>| {
        guard.look(start + Duration::from_millis(ms), || Some((resident_bytes?, 1_000)));
        accounts.each_ref().map(|account| account.cause() == Some(Stop::Memory))
    };
    assert_eq!(stopped_after(0, None), [false; 4], "no reading");
    assert_eq!(stopped_after(0, Some(1_000)), [false; 4], "at the limit");
    assert_eq!(stopped_after(0, Some(1_001)), [false, false, true, false], "the most undeclared bytes");
    assert_eq!(stopped_after(1_999, Some(1_001)), [false, false, true, false], "its memory may still return");
    assert_eq!(stopped_after(2_000, Some(1_001)), [false, true, true, false]);
    assert_eq!(stopped_after(4_000, Some(1_001)), [false, true, true, true]);
    assert_eq!(stopped_after(6_000, Some(1_001)), [false, true, true, true], "a small job is never the cause");
    drop(charges);
    accounts.iter().for_each(Account::close);
}

#[cfg(target_os = "linux")]
mod pauses {
    use std::sync::Once;

    use super::*;
    use crate::armed::arm;
    use crate::kernel::{self, SLEEPS, ThreadClock};
    use crate::{Guard, exempt, pause, throttle_stuck_jobs};

    /// Runs work for a stuck job, and counts how often the thread sleeps.
    fn sleeps(work: impl FnOnce()) -> usize {
        let _turn = turn();
        throttle_stuck_jobs();
        let guard = Guard::open(None, None, None);
        guard.stop(Stop::Timeout);
        guard.account.set_stuck();
        // Consume any pause that is still due from earlier work.
        arm(&guard, || block(8));
        let before = SLEEPS.get();
        arm(&guard, work);
        SLEEPS.get() - before
    }

    /// Sends the pause signal to the current thread, which runs the handler before this function returns.
    fn signal() {
        kernel::pause(kernel::thread_id().unwrap());
    }

    fn compute() {
        let clock = ThreadClock::current();
        let end = clock.read() + pause::QUIET;
        while clock.read() < end {}
    }

    fn compute_between_signals() {
        signal();
        compute();
        signal();
    }

    #[test]
    fn a_thread_that_only_computes_sleeps_where_it_is() {
        assert_eq!(sleeps(compute_between_signals), 1);
    }

    #[test]
    fn exempt_work_and_other_jobs_never_sleep() {
        let work = || {
            compute_between_signals();
            signal();
            block(MIB);
        };
        assert_eq!(sleeps(|| exempt(work)), 0);
        assert_eq!(sleeps(|| arm(&Guard::open(None, None, None), work)), 0);
    }

    /// Simulates dropping a record batch with cached buffers, which frees memory and then locks the cache. The thread must not
    /// be paused while it holds that lock.
    #[test]
    fn a_thread_that_frees_memory_and_takes_a_lock_sleeps_at_its_next_allocation() {
        let cache = Mutex::new(());
        let release = || {
            let batch = block(8);
            signal();
            compute();
            drop(batch);
            let _locked = lock(&cache);
            signal();
            signal();
        };
        assert_eq!(sleeps(release), 0);
        let release_and_allocate = || {
            release();
            block(8);
            block(8);
        };
        assert_eq!(sleeps(release_and_allocate), 1);
    }

    #[test]
    fn an_initializer_that_others_wait_for_does_not_sleep() {
        let initialize = || {
            block(8);
            signal();
            block(8);
        };
        assert_eq!(sleeps(|| Once::new().call_once(initialize)), 0);
        assert_eq!(sleeps(initialize), 1);
    }
}
