//! Whose statement is next: so many run at a time, and of those that wait the one whose caller has the fewest running comes first. Callers
//! with equally many take turns.
//!
//! An eighth more, and at least one, may run for callers that have none running. So one caller cannot make all others wait.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::oneshot;

const SPARE_SHARE: usize = 8;

/// Lets so many statements run at a time.
///
/// The lock guards the queue only. A turn is sent outside it, since dropping an unwanted turn takes the lock.
#[derive(Debug)]
pub(super) struct Turns(Mutex<Queue>);

#[derive(Debug)]
struct Queue {
    at_a_time: usize,
    /// Statements that run, by caller.
    running: HashMap<String, usize>,
    /// In the order in which they came, but those of a caller whose turn ends move to the end.
    waiting: VecDeque<WaitingStatement>,
}

#[derive(Debug)]
struct WaitingStatement {
    caller: String,
    begin: oneshot::Sender<Turn>,
}

/// A statement runs for as long as this is held.
#[derive(Debug)]
pub(super) struct Turn {
    turns: Arc<Turns>,
    caller: String,
}

impl Turns {
    pub(super) fn new(at_a_time: usize) -> Arc<Self> {
        Arc::new(Self(Mutex::new(Queue { at_a_time, running: HashMap::new(), waiting: VecDeque::new() })))
    }

    /// Waits for a turn. Whoever drops this leaves the queue.
    pub(super) async fn next(self: &Arc<Self>, caller: &str) -> Turn {
        let (begin, begun) = oneshot::channel();
        self.lock().waiting.push_back(WaitingStatement { caller: caller.to_owned(), begin });
        self.begin();
        match begun.await {
            Ok(turn) => turn,
            // Who waits is in the queue until it is their turn.
            Err(_) => std::future::pending().await,
        }
    }

    /// Gives away what turns there are.
    fn begin(self: &Arc<Self>) {
        loop {
            let mut queue = self.lock();
            queue.waiting.retain(|waiting| !waiting.begin.is_closed());
            let Queue { at_a_time, running, waiting } = &*queue;
            let taken: usize = running.values().sum();
            let running_of = |waiting: &WaitingStatement| running.get(&waiting.caller).copied().unwrap_or(0);
            let has_room =
                |waiting| taken < at_a_time + if running_of(waiting) == 0 { at_a_time.div_ceil(SPARE_SHARE) } else { 0 };
            let next = waiting.iter().enumerate().min_by_key(|(at, waiting)| (running_of(waiting), *at));
            let next = next.filter(|&(_, waiting)| has_room(waiting)).map(|(at, _)| at);
            let Some(WaitingStatement { caller, begin }) = next.and_then(|next| queue.waiting.remove(next)) else { return };
            *queue.running.entry(caller.clone()).or_default() += 1;
            drop(queue);
            // Who has left meanwhile gives it back at once.
            drop(begin.send(Turn { turns: Arc::clone(self), caller }));
        }
    }

    fn lock(&self) -> MutexGuard<'_, Queue> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        let mut queue = self.turns.lock();
        queue.waiting.make_contiguous().sort_by_key(|waiting| waiting.caller == self.caller);
        if let Some(running) = queue.running.get_mut(&self.caller) {
            *running -= 1;
            if *running == 0 {
                queue.running.remove(&self.caller);
            }
        }
        drop(queue);
        self.turns.begin();
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn who_has_least_running_is_next() {
        let turns = Turns::new(2);
        let (first, second) = (turns.next("etl").await, turns.next("etl").await);
        let spare = turns.next("other").await;
        let [mut etl, mut left, mut bi, mut last] = ["etl", "bi", "bi", "etl"].map(|caller| Box::pin(turns.next(caller)));
        for waiting in [&mut etl, &mut left, &mut bi, &mut last] {
            assert!(waiting.now_or_never().is_none());
        }
        drop(left);
        drop(first);
        assert!((&mut etl).now_or_never().is_none(), "it came first, but one of its caller's runs");
        let of_bi = bi.now_or_never().unwrap();
        drop((second, spare));
        let third = etl.now_or_never().unwrap();
        assert!((&mut last).now_or_never().is_none());
        drop((of_bi, third));
        drop(last.now_or_never().unwrap());
        let queue = turns.lock();
        assert!(queue.running.is_empty() && queue.waiting.is_empty());
    }

    #[test]
    fn one_caller_cannot_take_the_spare_turns() {
        for at_a_time in [1, 4, 8] {
            let turns = Turns::new(at_a_time);
            let etl: Vec<_> = (0..9).filter_map(|_| turns.next("etl").now_or_never()).collect();
            assert_eq!(etl.len(), at_a_time);
            let bi = turns.next("bi").now_or_never();
            assert!(bi.is_some() && turns.next("third").now_or_never().is_none());
        }
    }

    #[tokio::test]
    async fn callers_take_turns_where_one_statement_runs_at_a_time() {
        let turns = Turns::new(1);
        let mut running = turns.next("etl").await;
        let _spare = turns.next("other").await;
        let mut waiting = ["etl", "etl", "bi", "bi"].map(|caller| Box::pin(turns.next(caller)));
        assert!(waiting.iter_mut().all(|waiting| waiting.now_or_never().is_none()));
        for next in [2, 0, 3, 1] {
            drop(running);
            running = (&mut waiting[next]).now_or_never().unwrap();
        }
    }
}
