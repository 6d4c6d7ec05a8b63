//! Replays a fixed list of requests (a *pass*), and measures how many of the requested bytes were cache hits.

use std::sync::Arc;
use std::time::{Duration, Instant};

use flightcache_traces::Trace;
use futures::{StreamExt as _, TryStreamExt as _};

use crate::commands::replay::side::{AskError, ObjectRead, Read, Side};

/// Number of requests in a step. The bytes read from the store are counted after each step.
const STEP_REQUESTS: usize = 10;
/// Number of requests in flight.
const AT_A_TIME: usize = 4;
/// Number of consecutive request groups over which cache hits are summed to decide whether a cache has recovered. A single
/// group may have only one or two hits.
const WINDOW: usize = 3;

/// The requests of one pass. Each request reads a whole object, and is paired with that object's size in bytes.
#[derive(Debug)]
pub(super) struct Pass(Vec<(Arc<Read>, u64)>);

/// The measurements of one group of consecutive requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RequestGroup {
    /// When the last request of the group completed, relative to the `since` that was passed to `Pass::play`.
    pub(super) ended: Duration,
    pub(super) asked_bytes: u64,
    pub(super) store_bytes: u64,
}

impl RequestGroup {
    fn hit_bytes(&self) -> u64 {
        // The store's bytes include footers, so they can exceed the requested bytes.
        self.asked_bytes.saturating_sub(self.store_bytes)
    }
}

impl Pass {
    pub(super) fn new(trace: &Trace) -> Self {
        let read = |url: &str| Read { objects: vec![ObjectRead { name: url.to_owned(), columns: None }] };
        Self(trace.accesses.iter().map(|access| (Arc::new(read(&access.url)), access.bytes.iter().sum())).collect())
    }

    /// Sends all requests to `side`, and returns the measurements of each group of consecutive requests. Times are relative to
    /// `since`.
    pub(super) async fn play(&self, side: &dyn Side, since: Instant) -> Result<Vec<RequestGroup>, AskError> {
        // Discard the counts from before this pass.
        side.take_counts().await?;
        let mut steps = Vec::new();
        for requests in self.0.chunks(STEP_REQUESTS) {
            let asked = futures::stream::iter(requests).map(|(read, _)| side.ask(read)).buffer_unordered(AT_A_TIME);
            asked.try_for_each(|_| std::future::ready(Ok(()))).await?;
            let ended = since.elapsed();
            let store_bytes = side.take_counts().await?.bytes;
            steps.push(RequestGroup { ended, asked_bytes: requests.iter().map(|(_, bytes)| bytes).sum(), store_bytes });
        }
        Ok(steps)
    }
}

/// Returns the fraction of the requested bytes that did not come from the store, from 0 to 1.
pub(super) fn hit_rate(steps: &[RequestGroup]) -> f64 {
    let sum = |of: fn(&RequestGroup) -> u64| steps.iter().map(of).sum::<u64>() as f64;
    sum(RequestGroup::hit_bytes) / sum(|step| step.asked_bytes)
}

/// Returns how long a restarted cache took to recover, or `None` if it never did. It has recovered when its hit bytes in
/// `after` reach the fraction `share` of the hit bytes for the same requests in `before`. `after` may span several replays of
/// the request list.
pub(super) fn recovered(before: &[RequestGroup], after: &[RequestGroup], share: f64) -> Option<Duration> {
    let hits = |at: usize| {
        let before = before[at % before.len()].hit_bytes();
        // A group of requests may get more cache hits after the restart than before. Ignore those extra hits, because in a sum
        // they would hide the misses of another group.
        (before, after[at].hit_bytes().min(before))
    };
    let has_recovered = |end: usize| {
        let window = (end + 1).saturating_sub(WINDOW)..=end;
        let (before, after) = window.map(hits).fold((0, 0), |sum, hits| (sum.0 + hits.0, sum.1 + hits.1));
        before > 0 && after as f64 >= share * before as f64
    };
    (0..after.len()).find(|end| has_recovered(*end)).map(|end| after[end].ended)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds steps that each request 100 bytes and take one second, with the given hit bytes.
    fn steps(hits: &[u64]) -> Vec<RequestGroup> {
        let step = |(ended, hit): (u64, &u64)| RequestGroup {
            ended: Duration::from_secs(ended),
            asked_bytes: 100,
            store_bytes: 100 - hit,
        };
        (1..).zip(hits).map(step).collect()
    }

    #[test]
    fn it_has_recovered_when_the_same_requests_hit_as_before() {
        let before = steps(&[0, 80, 60, 100, 80]);
        let at = |hits: &[u64]| recovered(&before, &steps(hits), 0.95).map(|time| time.as_secs());
        assert_eq!(at(&[0, 80, 60, 100, 80]), Some(2), "nothing was found before in the first step");
        assert_eq!(at(&[100, 0, 0, 100, 72]), None);
        assert_eq!(at(&[0, 0, 50, 100, 80]), Some(5), "the steps before count as well");
        assert_eq!(at(&[0, 0, 0, 0, 0, 0, 80]), None);
        assert_eq!(at(&[0, 0, 0, 0, 0, 0, 80, 60]), Some(8), "in the second pass");
        assert!((hit_rate(&before) - 0.64).abs() < 1e-9);
    }
}
