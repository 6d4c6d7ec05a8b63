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
