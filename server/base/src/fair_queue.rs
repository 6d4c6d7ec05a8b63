//! A semaphore that is fair between users. It limits concurrent statements and store reads.
//!
//! The next permit goes to the waiting user who holds the fewest permits relative to their weight. Tied users take turns. There
//! are also spare permits, an eighth of the regular number and at least one, which only users who hold few permits can get. So
//! one user cannot make all the others wait.
//!
//! One user's waiters are served in order of arrival, except that [`FairQueue::acquire_ranked`] lets short requests pass long
//! requests a bounded number of times.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use flightcache_guard::{Share, exempt};
use parking_lot::Mutex;
use tokio::sync::oneshot;

const SPARE_SHARE: usize = 8;
/// Maximum number of later waiters that may pass a waiter, for each step of its request's rank.
const PASSES_PER_RANK: u64 = 256;

/// A semaphore that shares its permits between users by weight.
///
/// The lock guards only the queue. Permits are sent after the lock is released, because dropping an unwanted permit takes the
/// lock.
#[derive(Debug)]
pub struct FairQueue {
    permits: usize,
    /// The queue reserves spare permits for light users. A user may take one while holding fewer than this many permits.
    spare_for_each: usize,
    queue: Mutex<Queue>,
}

#[derive(Debug, Default)]
struct Queue {
    held: usize,
    users: HashMap<Arc<str>, User>,
    sequence: u64,
}

#[derive(Debug, Default)]
struct User {
    held: usize,
    weight: f64,
    limit: usize,
    /// The queue's sequence number when the user joined or last returned a permit. The lower number wins a tie.
    sequence: u64,
    /// Number of waiters that have joined `waiting` so far.
    arrivals: u64,
    /// The waiters, sorted by their place. A place is the number of the arrival plus the number of waiters that may pass.
    waiting: VecDeque<(u64, oneshot::Sender<FairPermit>)>,
}

/// A permit from a `FairQueue`. Dropping it returns it to the queue.
#[derive(Debug)]
pub struct FairPermit {
    queue: Arc<FairQueue>,
    user: Arc<str>,
}

impl FairQueue {
    pub fn new(permits: usize, spare_for_each: usize) -> Arc<Self> {
        Arc::new(Self { permits, spare_for_each, queue: Mutex::default() })
    }

    /// Returns the number of permits that all users currently hold.
    pub fn held(&self) -> usize {
        self.queue.lock().held
    }

    /// Returns the number of permits that `user` currently holds.
    pub fn held_by(&self, user: &str) -> usize {
        self.queue.lock().users.get(user).map_or(0, |user| user.held)
    }

    /// Waits for a permit for the user of `share`, who may hold at most `limit` permits. Dropping the future gives up its place
    /// in the queue.
    pub async fn acquire(self: &Arc<Self>, share: &Share, limit: Option<usize>) -> FairPermit {
        self.wait(share, limit, 0).await
    }

    /// Like [`Self::acquire`] without a limit, but the user's short requests go ahead of their long requests.
    pub async fn acquire_ranked(self: &Arc<Self>, share: &Share) -> FairPermit {
        self.wait(share, None, share.rank() as u64 * PASSES_PER_RANK).await
    }

    async fn wait(self: &Arc<Self>, share: &Share, limit: Option<usize>, max_passes: u64) -> FairPermit {
        let (sender, permit) = oneshot::channel();
        self.change(|Queue { users, sequence, .. }| {
            let user = users.entry(Arc::clone(&share.user)).or_insert_with(|| User { sequence: *sequence, ..User::default() });
            user.weight = share.weight;
            user.limit = limit.unwrap_or(usize::MAX);
            if user.waiting.len() == user.waiting.capacity() {
                user.waiting.retain(|(_, waiting)| !waiting.is_closed());
            }
            user.arrivals += 1;
            let place = user.arrivals + max_passes;
            user.waiting.insert(user.waiting.partition_point(|(other, _)| *other <= place), (place, sender));
        });
        match permit.await {
            Ok(permit) => permit,
            // This does not happen, because the queue drops a sender only after its future was dropped.
            Err(_) => std::future::pending().await,
        }
    }

    /// Applies `change` to the queue, and then grants all the permits that are available.
    fn change(self: &Arc<Self>, change: impl FnOnce(&mut Queue)) {
        exempt(|| {
            let mut queue = self.queue.lock();
            queue.sequence += 1;
            change(&mut queue);
            let granted: Vec<_> = std::iter::from_fn(|| self.grant(&mut queue)).collect();
            drop(queue);
            for (user, sender) in granted {
                // If the waiter has been dropped in the meantime, the permit is dropped here and returns to the queue.
                drop(sender.send(FairPermit { queue: Arc::clone(self), user }));
            }
        });
    }

    fn grant(&self, Queue { held, users, .. }: &mut Queue) -> Option<(Arc<str>, oneshot::Sender<FairPermit>)> {
        users.retain(|_, user| {
            while user.waiting.pop_front_if(|(_, waiting)| waiting.is_closed()).is_some() {}
            user.held > 0 || !user.waiting.is_empty()
        });
        let has_room = |user: &User| {
            let spare = if user.held < self.spare_for_each { self.permits.div_ceil(SPARE_SHARE) } else { 0 };
            user.held < user.limit && *held < self.permits.saturating_add(spare)
        };
        let load = |user: &User| user.held as f64 / user.weight;
        let ready = users.iter_mut().filter(|(_, user)| !user.waiting.is_empty() && has_room(user));
        let (name, user) = ready.min_by(|(_, a), (_, b)| load(a).total_cmp(&load(b)).then(a.sequence.cmp(&b.sequence)))?;
        let (_, sender) = user.waiting.pop_front()?;
        user.held += 1;
        *held += 1;
        Some((Arc::clone(name), sender))
    }
}

impl Drop for FairPermit {
    fn drop(&mut self) {
        self.queue.change(|Queue { held, users, sequence }| {
            *held -= 1;
            if let Some(user) = users.get_mut(&self.user) {
                user.held -= 1;
                user.sequence = *sequence;
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use futures::future::BoxFuture;

    use super::*;

    /// Requests a permit, and polls the future once so that it joins the queue immediately.
    fn ask(queue: &Arc<FairQueue>, user: &str, weight: f64, limit: Option<usize>) -> BoxFuture<'static, FairPermit> {
        let (queue, share) = (Arc::clone(queue), Share::new(user, weight, None));
        let mut asking = async move { queue.acquire(&share, limit).await }.boxed();
        (&mut asking).now_or_never().map_or(asking, |permit| std::future::ready(permit).boxed())
    }

    fn take(queue: &Arc<FairQueue>, user: &str) -> Option<FairPermit> {
        ask(queue, user, 1.0, None).now_or_never()
    }

    #[test]
    fn the_user_who_holds_the_fewest_is_next() {
        let queue = FairQueue::new(2, 1);
        let [first, second, spare] = ["etl", "etl", "other"].map(|user| take(&queue, user).unwrap());
        let [mut etl, left, bi] = ["etl", "bi", "bi"].map(|user| ask(&queue, user, 1.0, None));
        drop((left, first));
        assert!((&mut etl).now_or_never().is_none(), "it came first, but its user holds one");
        let of_bi = bi.now_or_never().unwrap();
        drop((second, spare));
        drop((etl.now_or_never().unwrap(), of_bi));
        assert!(queue.held() == 0 && queue.queue.lock().users.is_empty());
    }

    #[test]
    fn one_user_cannot_take_the_spare_permits() {
        for (permits, spare_for_each, of_second, of_third) in [(1, 1, 1, 0), (4, 1, 1, 0), (8, 1, 1, 0), (64, 4, 4, 4)] {
            let queue = FairQueue::new(permits, spare_for_each);
            let held = ["etl", "bi", "third"].map(|user| (0..100).filter_map(|_| take(&queue, user)).collect::<Vec<_>>());
            assert_eq!(held.each_ref().map(Vec::len), [permits, of_second, of_third]);
        }
    }

    #[test]
    fn users_take_turns_at_one_permit() {
        let queue = FairQueue::new(1, 1);
        let mut held = take(&queue, "etl").unwrap();
        let _spare = take(&queue, "other");
        let mut waiting = ["etl", "etl", "bi", "bi"].map(|user| ask(&queue, user, 1.0, None));
        for next in [2, 0, 3, 1] {
            drop(held);
            held = (&mut waiting[next]).now_or_never().unwrap();
        }
    }

    #[test]
    fn permits_go_by_weight_and_within_limits() {
        let queue = FairQueue::new(10, 0);
        let all: Vec<_> = (0..10).filter_map(|_| take(&queue, "first")).collect();
        let users = [("light", 1.0, None), ("heavy", 3.0, None), ("limited", 9.0, Some(2))];
        let _waiting = users.map(|(user, weight, limit)| (0..10).map(|_| ask(&queue, user, weight, limit)).collect::<Vec<_>>());
        drop(all);
        assert_eq!(users.map(|(user, ..)| queue.held_by(user)), [2, 6, 2]);
    }

    #[test]
    fn small_requests_pass_a_large_one_a_bounded_number_of_times() {
        let queue = FairQueue::new(1, 0);
        let [small, large] = [(); 2].map(|()| Share::new("etl", 1.0, None));
        large.expect_bytes(100 << 20);
        let mut held = take(&queue, "etl");
        let mut of_large = queue.acquire_ranked(&large).boxed();
        for _ in 0..2 * PASSES_PER_RANK {
            assert!((&mut of_large).now_or_never().is_none());
            let mut of_small = queue.acquire_ranked(&small).boxed();
            assert!((&mut of_small).now_or_never().is_none());
            drop(held);
            held = of_small.now_or_never();
        }
        assert!(held.is_none() && of_large.now_or_never().is_some());
    }
}
