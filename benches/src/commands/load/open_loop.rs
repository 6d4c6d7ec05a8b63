//! An open loop, which sends each request at its scheduled time, whether or not earlier requests have completed.

use std::fmt::Display;
use std::time::Duration;

use tokio::task::{JoinError, JoinSet};
use tokio::time::Instant;

use super::tally::{AnswerSize, Tally};
use crate::harness::paced::{ClockStopped, paced};

/// Limits on the outstanding requests of an open loop.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Maximum number of requests in flight. A request that would exceed it is not sent, and counts as refused.
    pub max_outstanding: usize,
    /// Maximum time to wait for responses after the last request.
    pub drain: Duration,
}

/// A completed request: its latency, measured from its scheduled time, and its result.
type EndedRequest<E> = (Duration, Result<AnswerSize, E>);

/// Sends a request at each offset in `due`, and waits for the responses. The offsets count from now, and are below
/// `duration`.
///
/// `ask` is called with the number of the request, starting at 0, and must return immediately. Its future runs in its own
/// task. Latency is measured from the scheduled time, so that neither a stalled server nor a late call of `ask` hides
/// waiting time.
///
/// Each time a request is due, `watch` is called with the results so far and the number of outstanding requests. Fails if
/// the pacing thread stops before all requests were due.
pub async fn open_loop<A, E>(
    rate_per_s: f64,
    duration: Duration,
    due: impl Iterator<Item = Duration> + Send + 'static,
    limits: Limits,
    ask: impl Fn(u64) -> A,
    mut watch: impl FnMut(&Tally, usize),
) -> Result<Tally, ClockStopped>
where
    A: Future<Output = Result<AnswerSize, E>> + Send + 'static,
    E: Display + Send + 'static,
{
    let started = Instant::now();
    let mut tally = Tally::new(rate_per_s);
    let mut outstanding: JoinSet<EndedRequest<E>> = JoinSet::new();
    let mut due = paced(started, due);
    while let Some(due) = due.next().await? {
        while let Some(ended) = outstanding.try_join_next() {
            count(&mut tally, ended);
        }
        let request = tally.requests;
        tally.due(Instant::now() - due);
        if outstanding.len() < limits.max_outstanding {
            let answer = ask(request);
            outstanding.spawn(async move {
                let answer = answer.await;
                (Instant::now() - due, answer)
            });
        } else {
            tally.refuse();
        }
        watch(&tally, outstanding.len());
    }
    let last_answer = tokio::time::timeout(limits.drain, async {
        while let Some(ended) = outstanding.join_next().await {
            count(&mut tally, ended);
        }
    });
    if last_answer.await.is_err() {
        tally.time_out(outstanding.len() as u64, limits.drain);
    }
    tally.end(started.elapsed().max(duration));
    Ok(tally)
}

fn count<E: Display>(tally: &mut Tally, ended: Result<EndedRequest<E>, JoinError>) {
    match ended {
        Ok((latency, Ok(answer))) => tally.answer(latency, answer),
        Ok((_, Err(error))) => tally.fail(&error),
        Err(panic) => tally.fail(&panic),
    }
}
