//! Paces the requests of an open loop, by delivering each scheduled instant when it is reached.

use std::thread;
use std::time::Duration;

use futures::StreamExt as _;
use futures::channel::mpsc;
use tokio::time::Instant;

/// The pacing thread ended before it had delivered all scheduled instants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the clock stopped before all requests were sent")]
pub struct ClockStopped;

/// A stream of scheduled instants, each of which is delivered when it is reached.
#[derive(Debug)]
pub(crate) struct PacedInstants {
    /// Receives `None` after the last instant. If the channel closes without that marker, the pacing thread has panicked.
    instants: mpsc::UnboundedReceiver<Option<Instant>>,
}

impl PacedInstants {
    /// Waits for the next instant and returns it, or returns `None` after the last. This method is cancel safe.
    pub(crate) async fn next(&mut self) -> Result<Option<Instant>, ClockStopped> {
        self.instants.next().await.ok_or(ClockStopped)
    }
}

/// Returns a stream that yields `started + offset` for each offset in `due`, as soon as that time is reached.
///
/// A dedicated thread does the sleeping, because Tokio's timer has a resolution of a millisecond, which is as long as a
/// whole request can take.
pub(crate) fn paced(started: Instant, due: impl Iterator<Item = Duration> + Send + 'static) -> PacedInstants {
    let (sender, instants) = mpsc::unbounded();
    // The thread ends after the last instant, or at the first instant after the receiver was dropped.
    thread::spawn(move || {
        for due in due.map(|due| started + due) {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            if sender.unbounded_send(Some(due)).is_err() {
                return;
            }
        }
        // The receiver may already have been dropped.
        let _ = sender.unbounded_send(None);
    });
    PacedInstants { instants }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STEP: Duration = Duration::from_millis(5);

    #[tokio::test]
    async fn all_instants_come_in_order_and_not_before_their_time() {
        let started = Instant::now();
        let mut paced = paced(started, [Duration::ZERO, STEP, STEP, 2 * STEP].into_iter());
        for due in [Duration::ZERO, STEP, STEP, 2 * STEP] {
            let instant = paced.next().await.unwrap().unwrap();
            assert_eq!(instant, started + due);
            assert!(Instant::now() >= instant);
        }
        assert_eq!(paced.next().await, Ok(None));
    }

    #[tokio::test]
    async fn a_clock_that_gives_up_is_an_error_and_no_end() {
        let due = (0..3).map(|request| if request < 2 { STEP } else { panic!("made to fail") });
        let mut paced = paced(Instant::now(), due);
        assert!(paced.next().await.unwrap().is_some() && paced.next().await.unwrap().is_some());
        assert_eq!(paced.next().await, Err(ClockStopped));
    }
}
