//! Sends each request of a trace at its scheduled time, whether or not earlier requests have completed.

use std::time::Duration;

use tokio::task::{JoinError, JoinSet};
use tokio::time::Instant;

use crate::harness::paced::{ClockStopped, paced};

/// Why a trace was not played to its end.
#[derive(Debug, thiserror::Error)]
pub enum PlayError {
    #[error("a request panicked: {0}")]
    Panicked(#[from] JoinError),
    #[error(transparent)]
    ClockStopped(#[from] ClockStopped),
}

/// The response to one request, with its latency.
#[derive(Debug)]
pub struct TimedAnswer<T> {
    /// The index of the request in the trace.
    pub index: usize,
    /// The time from when the request was scheduled until its response was complete. It includes any delay in sending.
    pub response: Duration,
    /// The value that the request returned.
    pub answer: T,
}

/// Calls `ask` with each request's index at its offset in `due`, and returns the responses in request order. The offsets
/// count from now, and must be ascending. `answered` is called after each response.
///
/// Fails if a request panicked, or if the pacing thread stopped before all requests were sent.
pub async fn play<T, F>(due: &[Duration], ask: impl Fn(usize) -> F, answered: impl Fn()) -> Result<Vec<TimedAnswer<T>>, PlayError>
where
    T: Send + 'static,
    F: Future<Output = T> + Send + 'static,
{
    let mut under_way = JoinSet::new();
    let mut answers = Vec::with_capacity(due.len());
    let mut dues = paced(Instant::now(), Vec::from(due).into_iter());
    let mut asked_so_far = 0;
    loop {
        tokio::select! {
            // Sending a request that is due takes priority over collecting responses.
            biased;
            due = dues.next() => {
                let Some(due) = due? else { break };
                let index = asked_so_far;
                asked_so_far += 1;
                let asked = ask(index);
                under_way.spawn(async move {
                    let answer = asked.await;
                    TimedAnswer { index, response: due.elapsed(), answer }
                });
            }
            Some(answer) = under_way.join_next() => {
                answers.push(answer?);
                answered();
            }
        }
    }
    while let Some(answer) = under_way.join_next().await {
        answers.push(answer?);
        answered();
    }
    answers.sort_by_key(|answer| answer.index);
    Ok(answers)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio::sync::Notify;

    use super::*;

    const STEP: Duration = Duration::from_millis(20);

    #[tokio::test]
    async fn a_slow_answer_delays_no_request() {
        let last_asked = Arc::new(Notify::new());
        let ask = |index| {
            let last_asked = Arc::clone(&last_asked);
            async move {
                // The first request completes only after the last request has been sent.
                match index {
                    0 => last_asked.notified().await,
                    2 => last_asked.notify_one(),
                    _ => {}
                }
                index
            }
        };
        let due = [Duration::ZERO, STEP, 2 * STEP];
        let played = play(&due, ask, || ());
        let answers =
            tokio::time::timeout(Duration::from_secs(30), played).await.expect("the first answer was waited for").unwrap();
        assert_eq!(answers.iter().map(|answered| answered.answer).collect::<Vec<_>>(), [0, 1, 2]);
        assert!(answers[0].response >= 2 * STEP, "{answers:?}");
    }

    #[tokio::test]
    async fn a_late_start_counts() {
        let ask = |index| async move {
            if index == 0 {
                // Blocks the only thread, which delays the start of the second request.
                std::thread::sleep(3 * STEP);
            }
        };
        let answers = play(&[Duration::ZERO, STEP], ask, || ()).await.unwrap();
        assert!(answers[1].response >= STEP, "{answers:?}");
    }

    #[tokio::test]
    async fn nothing_is_asked_before_its_time() {
        let start = Instant::now();
        let answers = play(&[STEP, 3 * STEP], |_| async move { start.elapsed() }, || ()).await.unwrap();
        assert!(answers[0].answer >= STEP && answers[1].answer >= 3 * STEP, "{answers:?}");
    }

    #[tokio::test]
    async fn a_panic_is_an_error() {
        let ask = |index| async move { assert_ne!(index, 1, "made to fail") };
        let error = play(&[Duration::ZERO, Duration::ZERO], ask, || ()).await.unwrap_err();
        assert!(matches!(&error, PlayError::Panicked(error) if error.is_panic()), "{error}");
    }
}
