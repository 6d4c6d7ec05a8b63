//! Measures the wall-clock time during which at least one read was in flight. Overlapping reads count only once.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// A clock that runs while at least one of its [`ReadingGuard`]s is alive. Clones share the same clock.
#[derive(Clone, Debug, Default)]
pub struct ReadClock(Arc<Mutex<ReadClockState>>);

#[derive(Debug, Default)]
struct ReadClockState {
    under_way: usize,
    /// When the clock last started to run, or `None` while no read is in flight.
    since: Option<Instant>,
    before: Duration,
}

/// Keeps the clock running.
#[derive(Debug)]
pub struct ReadingGuard(ReadClock);

impl ReadClock {
    /// Records the start of a read. The read ends when the returned guard is dropped.
    pub fn start(&self) -> ReadingGuard {
        let mut state = self.0.lock();
        state.under_way += 1;
        state.since.get_or_insert_with(Instant::now);
        ReadingGuard(self.clone())
    }

    /// Returns the total time for which the clock has run.
    pub fn elapsed(&self) -> Duration {
        let state = self.0.lock();
        state.before + state.since.map_or(Duration::ZERO, |since| since.elapsed())
    }
}

impl Drop for ReadingGuard {
    fn drop(&mut self) {
        let mut state = self.0.0.lock();
        state.under_way -= 1;
        if state.under_way == 0
            && let Some(since) = state.since.take()
        {
            state.before += since.elapsed();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::thread::sleep;

    use super::*;

    #[test]
    fn overlapping_readings_count_once_and_pauses_not_at_all() {
        let step = Duration::from_millis(20);
        let (clock, started) = (ReadClock::default(), Instant::now());
        let first = clock.start();
        let second = clock.start();
        sleep(step);
        drop(first);
        sleep(step);
        drop(second);
        let (read, all) = (clock.elapsed(), started.elapsed());
        assert!(read >= 2 * step && read <= all, "{read:?} of {all:?}");
        sleep(step);
        assert_eq!(clock.elapsed(), read);
    }
}
