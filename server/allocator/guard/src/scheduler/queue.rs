//! Decides which work gets the next core, by weighted fair queueing on two levels. The caller passes in the current time.
//!
//! 1. Each user has a *virtual time*, which is their CPU time divided by their weight. The waiting user with the lowest virtual
//!    time goes first.
//! 2. A user's requests are sorted into priority classes, called *lanes*, by the CPU time that they have used, or that their
//!    bytes will take if that is more. Lanes share the user's time in the same way, and lanes of short requests have higher
//!    weights. Within a lane, work runs in order of arrival, so nothing starves.
//! 3. Waiting work *outranks* the running work of a user, or of a lane of longer requests, whose virtual time is much higher.
//!    It then starts immediately, and the outranked work yields its cores as soon as it can.
//! 4. Work that overruns its slice cannot be interrupted. Its core is lent to a user who has no such work, and the kernel shares
//!    the processor meanwhile. So a user's long polls delay only that user's other work.
//! 5. If only one user is active, two work items may run per core, so that no core is idle while one thread wakes the next.
//!
//! For example, user `etl` keeps both cores of a machine busy, and user `bi` has been idle. The virtual time of `bi` starts
//! [`CREDIT`] below that of `etl`, so a statement of `bi` gets both cores for its first 100 ms of CPU time. After that, each
//! user gets one core.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::task::Waker;
use std::time::{Duration, Instant};

use super::{SLICE, Share};

/// Maximum scheduling credit that an idle user or priority class can accumulate, in seconds of CPU time divided by its weight.
const CREDIT: f64 = 0.1;
/// Running work has to yield once its weighted CPU time exceeds that of waiting work by this many seconds. This is longer than
/// a time slice, so equal users take turns.
const SLACK: f64 = 0.01;
/// The priority classes (lanes) of requests. Each has the maximum CPU time that its requests have used or are expected to
/// use, and its scheduling weight.
const LANES: [(Duration, f64); 4] = [
    (Duration::from_millis(10), 1.0),
    (Duration::from_millis(100), 0.5),
    (Duration::from_secs(1), 0.125),
    (Duration::MAX, 0.0625),
];
/// Time after which running work has overrun its slice.
const OVERRUN: Duration = SLICE.saturating_mul(4);
/// Time after which running work no longer delays even its own user, because it may be blocked.
const MAX_HOLD: Duration = Duration::from_secs(10);
/// Time after which the scheduler reclaims a core that was granted but never used. The future that requested the core may never
/// be polled again.
const MAX_UNUSED: Duration = Duration::from_millis(10);
/// A user counts as alone once no other user has been granted a core for this long.
const ALONE_AFTER: Duration = Duration::from_millis(100);
/// Number of tracked users at which idle users are removed.
const MAX_USERS: usize = 64;

/// Returns the lane of a request that takes `cpu_time`.
pub(super) fn lane_of(cpu_time: Duration) -> usize {
    LANES.iter().position(|(limit, _)| cpu_time <= *limit).unwrap_or_default()
}

#[derive(Debug, Default)]
pub(super) struct Ticket {
    user: u64,
    lane: usize,
    /// The address of the request's `Share`, which identifies the request.
    request: usize,
    /// The CPU time that is charged to the lane when the core is granted.
    prepaid: Duration,
    is_granted: AtomicBool,
    has_begun: AtomicBool,
    is_outranked: AtomicBool,
}

impl Ticket {
    pub(super) fn is_granted(&self) -> bool {
        self.is_granted.load(Acquire)
    }

    pub(super) fn begin(&self) {
        self.has_begun.store(true, Relaxed);
    }

    pub(super) fn is_outranked(&self) -> bool {
        self.is_outranked.load(Relaxed)
    }
}

#[derive(Default)]
struct Lane {
    time: f64,
    waiting: VecDeque<(Arc<Ticket>, Option<Waker>)>,
}

#[derive(Default)]
struct User {
    key: u64,
    weight: f64,
    time: f64,
    /// The virtual clock for fair queueing among this user's priority classes. A class's virtual time is its CPU time divided
    /// by its weight. This clock is the highest virtual time that any class had when it was granted a core.
    clock: f64,
    lanes: [Lane; LANES.len()],
    /// Number of the user's work items that are waiting for a core or holding a core.
    tickets: usize,
}

impl User {
    fn next_lane(&self) -> Option<usize> {
        let waiting = self.lanes.iter().enumerate().filter(|(_, lane)| !lane.waiting.is_empty());
        waiting.min_by(|(_, a), (_, b)| a.time.total_cmp(&b.time)).map(|(at, _)| at)
    }
}

pub(super) struct Queue {
    pub(super) cores: usize,
    /// The highest virtual time (CPU time divided by weight) that any user had when they were granted a core.
    clock: f64,
    users: Vec<User>,
    holders: Vec<(Arc<Ticket>, Instant)>,
    waiting: usize,
    last_user: u64,
    /// The last time that two consecutive grants of a core went to different users.
    shared_at: Option<Instant>,
}

impl Queue {
    pub(super) const fn new(cores: usize) -> Self {
        Self { cores, clock: 0.0, users: Vec::new(), holders: Vec::new(), waiting: 0, last_user: 0, shared_at: None }
    }

    pub(super) fn has_waiting(&self) -> bool {
        self.waiting > 0
    }

    pub(super) fn push(&mut self, share: &Share) -> Arc<Ticket> {
        self.push_prepaid(share, Duration::ZERO)
    }

    /// Queues work whose CPU time cannot be measured, and is estimated as `prepaid`.
    pub(super) fn push_prepaid(&mut self, share: &Share, prepaid: Duration) -> Arc<Ticket> {
        let lane = share.rank();
        let request = std::ptr::from_ref(share).addr();
        let ticket = Arc::new(Ticket { user: share.key, lane, request, prepaid, ..Ticket::default() });
        let at = self.users.iter().position(|user| user.key == share.key).unwrap_or_else(|| {
            if self.users.len() >= MAX_USERS {
                self.users.retain(|user| user.tickets > 0);
            }
            self.users.push(User { key: share.key, time: f64::MIN, clock: CREDIT, ..User::default() });
            self.users.len() - 1
        });
        let user = &mut self.users[at];
        user.weight = share.weight;
        user.time = user.time.max(self.clock - CREDIT);
        user.tickets += 1;
        let lane = &mut user.lanes[lane];
        lane.time = lane.time.max(user.clock - CREDIT);
        lane.waiting.push_back((Arc::clone(&ticket), None));
        self.waiting += 1;
        ticket
    }

    /// Sets the waker to call when `ticket` is granted a core. Returns false if the ticket is no longer waiting.
    pub(super) fn set_waker(&mut self, ticket: &Arc<Ticket>, waker: &Waker) -> bool {
        let user = self.users.iter_mut().find(|user| user.key == ticket.user);
        let entry = user.and_then(|user| user.lanes[ticket.lane].waiting.iter_mut().rfind(|(own, _)| Arc::ptr_eq(own, ticket)));
        entry.map(|(_, known)| *known = Some(waker.clone())).is_some()
    }

    pub(super) fn wakers_of(&self, share: &Share) -> Vec<Waker> {
        let lanes = self.users.iter().filter(|user| user.key == share.key).flat_map(|user| &user.lanes);
        let own = lanes.flat_map(|lane| &lane.waiting).filter(|(ticket, _)| ticket.request == std::ptr::from_ref(share).addr());
        own.filter_map(|(_, waker)| waker.clone()).collect()
    }

    pub(super) fn take_back(&mut self, share: &Share) {
        self.holders.retain(|(ticket, _)| ticket.request != std::ptr::from_ref(share).addr());
    }

    /// Removes a work item from the scheduler, and charges the CPU time `spent` to its user and its priority class.
    pub(super) fn remove(&mut self, ticket: &Arc<Ticket>, spent: Duration) {
        let Some(user) = self.users.iter_mut().find(|user| user.key == ticket.user) else { return };
        let lane = &mut user.lanes[ticket.lane];
        user.tickets -= 1;
        user.time += spent.as_secs_f64() / user.weight;
        lane.time += spent.as_secs_f64() / LANES[ticket.lane].1;
        if ticket.is_granted() {
            self.holders.retain(|(own, _)| !Arc::ptr_eq(own, ticket));
        } else {
            lane.waiting.retain(|(own, _)| !Arc::ptr_eq(own, ticket));
            self.waiting -= 1;
        }
    }

    /// Grants cores for as long as the next work may start. Returns the wakers of that work.
    pub(super) fn dispatch(&mut self, now: impl Fn() -> Instant) -> Vec<Waker> {
        let mut wakers = Vec::new();
        while self.has_waiting() {
            let now = now();
            let waiting = self.users.iter().enumerate().filter(|(_, user)| user.tickets > 0);
            let waiting = waiting.filter_map(|(at, user)| Some((at, user.next_lane()?)));
            let next = waiting
                .min_by(|(a, _), (b, _)| self.time_of(&self.users[*a], now).total_cmp(&self.time_of(&self.users[*b], now)));
            let Some((at, lane)) = next.filter(|&(at, lane)| self.make_room(&self.users[at], lane, now)) else { break };
            let user = &mut self.users[at];
            let Some((ticket, waker)) = user.lanes[lane].waiting.pop_front() else { break };
            user.clock = user.clock.max(user.lanes[lane].time);
            user.lanes[lane].time += ticket.prepaid.as_secs_f64() / LANES[lane].1;
            self.clock = self.clock.max(user.time);
            if std::mem::replace(&mut self.last_user, user.key) != user.key {
                self.shared_at = Some(now);
            }
            ticket.is_granted.store(true, Release);
            self.holders.push((ticket, now));
            self.waiting -= 1;
            wakers.extend(waker);
        }
        wakers
    }

    /// Returns a user's virtual time (CPU time divided by weight), including the time of work that is still running. Otherwise,
    /// a user whose work never finishes would never be charged, and would stay first in the queue.
    fn time_of(&self, user: &User, now: Instant) -> f64 {
        let own = self.holders.iter().filter(|(holder, _)| holder.user == user.key && holder.has_begun.load(Relaxed));
        user.time + own.map(|(_, since)| now.duration_since(*since).min(MAX_HOLD)).sum::<Duration>().as_secs_f64() / user.weight
    }

    /// Returns whether the next work item in `user`'s priority class `lane` may start. Also flags any running work that has to
    /// yield to that item.
    fn make_room(&self, user: &User, lane: usize, now: Instant) -> bool {
        if self.holders.len() < self.cores {
            return true;
        }
        let is_alone = self.shared_at.is_none_or(|at| now.duration_since(at) >= ALONE_AFTER);
        let mut may_double = is_alone;
        let mut counted = 0;
        let has_overrun =
            |holder: &Ticket, since| holder.has_begun.load(Relaxed) && (OVERRUN..MAX_HOLD).contains(&now.duration_since(since));
        let may_borrow = !self.holders.iter().any(|(holder, since)| holder.user == user.key && has_overrun(holder, *since));
        for (holder, since) in &self.holders {
            let held = now.duration_since(*since);
            if held >= if holder.has_begun.load(Relaxed) { MAX_HOLD } else { MAX_UNUSED }
                || may_borrow && has_overrun(holder, *since)
            {
                continue;
            }
            let is_own = holder.user == user.key;
            // A long poll shows that its request is long, whatever lane it began in.
            let held_lane = holder.lane.max(lane_of(held));
            let lead = if is_own {
                let time = user.lanes[holder.lane].time + held.as_secs_f64() / LANES[held_lane].1;
                // While other users are active, a user's long polls must not pile up.
                if held_lane > lane && (is_alone || held < OVERRUN) { time - user.lanes[lane].time } else { 0.0 }
            } else {
                let other = self.users.iter().find(|other| other.key == holder.user);
                other.map_or(0.0, |other| other.time + held.as_secs_f64() / other.weight - user.time)
            };
            if lead > SLACK {
                holder.is_outranked.store(true, Relaxed);
            } else {
                counted += 1;
                may_double &= is_own && held_lane >= lane;
            }
        }
        counted < if may_double { 2 * self.cores } else { self.cores }
    }
}
