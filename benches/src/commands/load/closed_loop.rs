//! Measures a server's maximum throughput with a closed loop, in which each worker waits for a response before its next
//! request.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::future::try_join_all;
use tokio::time::Instant;

use super::tally::AnswerSize;

/// Returns the responses per second that `workers` workers achieve over about `duration`. Fails on the first failed request.
pub(super) async fn answers_per_s<A, E>(workers: usize, duration: Duration, ask: impl Fn(u64) -> A) -> Result<f64, E>
where
    A: Future<Output = Result<AnswerSize, E>>,
{
    let (started, asked) = (Instant::now(), Arc::new(AtomicU64::new(0)));
    let work = |_| async {
        // Each worker sends at least one request, so that there is a response to count.
        loop {
            ask(asked.fetch_add(1, Ordering::Relaxed)).await?;
            if started.elapsed() >= duration {
                return Ok(());
            }
        }
    };
    try_join_all((0..workers).map(work)).await?;
    Ok(asked.load(Ordering::Relaxed) as f64 / started.elapsed().as_secs_f64())
}
