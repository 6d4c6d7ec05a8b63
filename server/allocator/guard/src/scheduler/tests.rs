//! Tests of the CPU scheduler's queue, with a simulated clock.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::queue::{Queue, Ticket};
use super::{SLICE, Share, read_charge};

/// A simulated machine with two cores, on which each request keeps one thread busy forever.
struct Machine {
    queue: Queue,
    now: Instant,
    threads: Vec<(Arc<Share>, Arc<Ticket>)>,
}

impl Machine {
    fn new() -> Self {
        Self { queue: Queue::new(2), now: Instant::now(), threads: Vec::new() }
    }

    fn start(&mut self, user: &str, weight: f64, requests: usize) -> Vec<Arc<Share>> {
        let shares: Vec<_> = (0..requests).map(|_| Arc::new(Share::new(user, weight, None))).collect();
        self.threads.extend(shares.iter().map(|share| (Arc::clone(share), self.queue.push(share))));
        self.dispatch();
        shares
    }

    fn dispatch(&mut self) {
        self.queue.dispatch(|| self.now);
        self.threads.iter().filter(|(_, ticket)| ticket.is_granted()).for_each(|(_, ticket)| ticket.begin());
    }

    /// Advances the simulation by `time`. All running work gets an equal part of the cores, as under the kernel's scheduler,
    /// and queues again after each time slice.
    fn run(&mut self, time: Duration) {
        for _ in 0..time.as_millis() / SLICE.as_millis() {
            let holders = self.holders();
            let used = SLICE * 2 / u32::try_from(holders.max(2)).unwrap();
            self.now += SLICE;
            for (share, ticket) in self.threads.iter_mut().filter(|(_, ticket)| ticket.is_granted()) {
                share.used_ns.fetch_add(used.as_nanos().try_into().unwrap(), Ordering::Relaxed);
                self.queue.remove(ticket, used);
                *ticket = self.queue.push(share);
            }
            self.dispatch();
        }
    }

    fn holders(&self) -> usize {
        self.threads.iter().filter(|(_, ticket)| ticket.is_granted()).count()
    }

    fn has_last_begun(&self) -> bool {
        self.threads.last().unwrap().1.is_granted()
    }
}

fn seconds(shares: &[Arc<Share>]) -> f64 {
    shares.iter().map(|share| share.used().as_secs_f64()).sum()
}

#[test]
fn users_share_by_weight_and_not_by_their_number_of_requests() {
    let mut machine = Machine::new();
    let users = [("many", 1.0, 100), ("few", 1.0, 2), ("heavy", 2.0, 2)].map(|(user, weight, n)| machine.start(user, weight, n));
    machine.run(Duration::from_secs(20));
    for (shares, expected) in users.iter().zip([10.0, 10.0, 20.0]) {
        assert!((seconds(shares) - expected).abs() < 0.3, "{} for {expected}", seconds(shares));
    }
}

#[test]
fn cores_that_a_user_leaves_idle_go_to_others() {
    let mut machine = Machine::new();
    let one_thread = machine.start("bi", 100.0, 1);
    let others = machine.start("etl", 1.0, 20);
    machine.run(Duration::from_secs(10));
    assert!(seconds(&one_thread) > 9.5 && seconds(&others) > 9.5, "{} and {}", seconds(&one_thread), seconds(&others));
}

#[test]
fn a_new_request_starts_at_once_beside_long_ones_of_any_user() {
    for user in ["bi", "etl"] {
        let mut machine = Machine::new();
        machine.start("etl", 1.0, 20);
        machine.run(Duration::from_secs(15));
        let panel = machine.start(user, 1.0, 1);
        assert!(machine.has_last_begun());
        machine.run(Duration::from_millis(50));
        assert!(seconds(&panel) > 0.04, "{user} got {}", seconds(&panel));
    }
}

#[test]
fn a_stream_of_short_requests_starves_no_long_one() {
    let mut machine = Machine::new();
    let long = machine.start("etl", 1.0, 1);
    machine.run(Duration::from_secs(2));
    for _ in 0..2_000 {
        machine.start("etl", 1.0, 8);
        machine.run(SLICE);
        machine.threads.drain(1..).for_each(|(_, ticket)| machine.queue.remove(&ticket, Duration::ZERO));
    }
    assert!(seconds(&long) > 2.5, "{}", seconds(&long));
}

#[test]
fn the_cores_of_long_polls_are_lent_only_to_users_without_any() {
    let mut machine = Machine::new();
    let etl = machine.start("etl", 1_000.0, 20);
    let holders_after = |machine: &mut Machine, ms| {
        machine.now += Duration::from_millis(ms);
        machine.dispatch();
        machine.holders()
    };
    assert_eq!(holders_after(&mut machine, 25), 2);
    // With such a weight, `etl` is not outranked.
    machine.start("bi", 1.0, 3);
    assert_eq!(machine.holders(), 4);
    assert_eq!(holders_after(&mut machine, 50), 4, "both users have long polls now");
    machine.start("web", 1.0, 1);
    assert!(machine.has_last_begun());
    let (_, ticket) = machine.threads.pop().unwrap();
    machine.queue.remove(&ticket, Duration::ZERO);
    etl[..2].iter().for_each(|stuck| machine.queue.take_back(stuck));
    assert_eq!(holders_after(&mut machine, 0), 6, "two of these are stuck, at the lowest priority");
}

fn expecting(bytes: u64) -> Share {
    let share = Share::new("etl", 1.0, None);
    share.expect_bytes(bytes);
    share
}

/// Runs queued work items one at a time, each for its CPU time. Returns their labels in the order in which they ran.
fn drain(queue: &mut Queue, mut items: Vec<(char, Arc<Ticket>, Duration)>) -> String {
    let now = Instant::now();
    let run_next = || {
        queue.dispatch(|| now);
        let (label, ticket, used) = items.remove(items.iter().position(|(_, ticket, _)| ticket.is_granted())?);
        queue.remove(&ticket, used);
        Some(label)
    };
    std::iter::from_fn(run_next).collect()
}

#[test]
fn small_requests_pass_large_ones_that_have_not_run_yet() {
    let mut queue = Queue::new(1);
    let requests = [('L', 100 << 20); 5].into_iter().chain([('s', 1 << 20); 16]);
    let items = requests.map(|(label, bytes)| (label, queue.push(&expecting(bytes)), SLICE)).collect();
    let order = drain(&mut queue, items);
    // The lanes' weights are 8 to 1, so 16 small requests leave two turns to the large requests.
    assert_eq!(order.trim_end_matches('L').matches('L').count(), 2, "{order}");
}

#[test]
fn large_reads_start_one_by_one_while_small_requests_wait_for_cores() {
    let mut queue = Queue::new(1);
    let large = expecting(100 << 20);
    let mut items: Vec<_> = (0..7).map(|_| ('L', queue.push_prepaid(&large, read_charge(15_000_000)), Duration::ZERO)).collect();
    items.extend((0..60).map(|_| ('s', queue.push(&expecting(1 << 20)), SLICE)));
    let order = drain(&mut queue, items);
    // A read of 15 ms starts after each 120 ms of the small requests, which take 300 ms. Then all other reads start.
    assert!(order.ends_with("sLLLL") && order.len() == 67, "{order}");
}

#[test]
fn a_rank_follows_bytes_and_cpu_time_and_never_falls() {
    assert_eq!([1 << 20, 10 << 20, 100 << 20, u64::MAX].map(|bytes| expecting(bytes).rank()), [0, 1, 2, 3]);
    let share = expecting(100 << 20);
    share.expect_bytes(1);
    assert_eq!(share.rank(), 2);
    share.used_ns.store(2_000_000_000, Ordering::Relaxed);
    assert_eq!(share.rank(), 3);
}
