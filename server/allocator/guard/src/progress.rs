//! Tracks a job's polls in progress, and the CPU time that they have used since the job was stopped.

use std::time::{Duration, Instant};

use crate::kernel::ThreadClock;

#[derive(Debug, Default)]
pub(crate) struct Progress {
    polls: Vec<Poll>,
    stopped_at: Option<Instant>,
    /// The fewest bytes that the job has held since it was stopped.
    lowest_bytes: Option<usize>,
}

#[derive(Debug)]
struct Poll {
    clock: ThreadClock,
    /// The thread's CPU time when the stopped job's memory usage last fell to a new minimum.
    since: Option<Duration>,
}

impl Progress {
    pub(crate) fn enter(&mut self, clock: ThreadClock) {
        self.polls.push(Poll { clock, since: None });
    }

    pub(crate) fn leave(&mut self, clock: ThreadClock) {
        self.polls.iter().rposition(|poll| poll.clock == clock).map(|at| self.polls.remove(at));
    }

    pub(crate) fn is_in_poll(&self) -> bool {
        !self.polls.is_empty()
    }

    /// Returns the wall time since the watchdog first saw that the job was stopped, which is the first call of [`Self::look`].
    pub(crate) fn stopped_for(&self, now: Instant) -> Duration {
        self.stopped_at.map_or(Duration::ZERO, |stopped_at| now.saturating_duration_since(stopped_at))
    }

    /// Measures whether a stopped job is stuck. `bytes` is the memory that the job holds now.
    ///
    /// Each running poll of the job has a CPU timer, which restarts whenever `bytes` reaches a new minimum. Returns the highest
    /// reading of these timers.
    pub(crate) fn look(&mut self, now: Instant, bytes: usize, read: impl Fn(ThreadClock) -> Duration) -> Duration {
        self.stopped_at.get_or_insert(now);
        if self.lowest_bytes.is_none_or(|lowest| bytes < lowest) {
            self.lowest_bytes = Some(bytes);
            self.polls.iter_mut().for_each(|poll| poll.since = None);
        }
        let used = self.polls.iter_mut().map(|poll| {
            let time = read(poll.clock);
            time.saturating_sub(*poll.since.get_or_insert(time))
        });
        used.max().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_processor_time_without_freeing_counts() {
        let start = Instant::now();
        let clock = ThreadClock::current();
        let mut progress = Progress::default();
        progress.enter(clock);
        let mut look = |wall_s, bytes, processor_s| {
            progress.look(start + Duration::from_secs(wall_s), bytes, |_| Duration::from_secs(processor_s)).as_secs()
        };
        assert_eq!(look(0, 100, 50), 0, "the time before the stop");
        assert_eq!(look(3_600, 100, 50), 0, "an hour without a core");
        assert_eq!(look(3_602, 200, 52), 2);
        assert_eq!(look(3_603, 99, 53), 0, "it has freed memory");
        assert_eq!(look(3_604, 99, 54), 1);
        progress.leave(clock);
        assert_eq!(progress.look(start, 99, |_| Duration::MAX), Duration::ZERO);
    }
}
